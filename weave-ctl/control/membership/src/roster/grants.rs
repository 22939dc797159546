//! Permissions that admins set for a host (wire.md 13.9). A *scope* limits the host to certain
//! projects. *Grants* let it use networks, addresses or domains that are not its own. `Grants`
//! stores both, and the roster records each update as a `GrantsChange`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_types::address::IpNetwork;
use weave_types::hostname::strip_domain;
use weave_types::name::PeerName;

use super::{HostRole, PublicKey, Roster, RosterHost, RosterStatement};

/// Scope and grants of a host. By default it may run any project, and use only its own part of the
/// allocation range.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// Projects to which the host is limited, in lower case; empty for no limit.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub projects: BTreeSet<String>,
    /// Named networks that a host with a scope may use besides those of its projects.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub networks: BTreeSet<String>,
    /// Prefixes that the host may use besides its own addresses, without host bits.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<IpNetwork>,
    /// Domains under which the host may register DNS names, in lower case and without a final dot.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub domains: BTreeSet<String>,
    /// Whether the host may own more than half of a subnet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_quota: bool,
}

/// Change to a host's [`Grants`]. It lists only the differences, so that it does not undo a
/// concurrent change by another admin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GrantsChange {
    /// New set of projects to which the host is limited; `None` leaves the set unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    scope: Option<BTreeSet<String>>,
    #[serde(skip_serializing_if = "Grants::is_default")]
    add: Grants,
    #[serde(skip_serializing_if = "Grants::is_default")]
    remove: Grants,
}

impl GrantsChange {
    /// Returns whether the change adds a grant, or lifts the scope.
    pub(super) fn gives_rights(&self) -> bool {
        !self.add.is_default() || self.scope.as_ref().is_some_and(BTreeSet::is_empty)
    }
}

impl Grants {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the grants that are in `self` but not in `other`. The result has no project limit.
    fn without(&self, other: &Self) -> Self {
        Self {
            projects: BTreeSet::new(),
            networks: &self.networks - &other.networks,
            addresses: &self.addresses - &other.addresses,
            domains: &self.domains - &other.domains,
            has_no_quota: self.has_no_quota && !other.has_no_quota,
        }
    }

    /// Applies a change.
    pub(super) fn apply(&mut self, GrantsChange { scope, add, remove }: &GrantsChange) {
        let projects = scope.as_ref().unwrap_or(&self.projects).clone();
        *self = Self {
            projects,
            ..self.without(remove)
        };

        self.networks.extend(add.networks.iter().cloned());
        self.addresses.extend(&add.addresses);
        self.domains.extend(add.domains.iter().cloned());
        self.has_no_quota |= add.has_no_quota;
    }
}

impl RosterHost {
    /// Returns whether the host is limited to certain projects. Always false for an admin, which
    /// could lift the limit itself.
    #[must_use]
    pub fn has_scope(&self) -> bool {
        self.role != HostRole::Admin && !self.grants.projects.is_empty()
    }

    /// Returns whether the host may run containers of `project`, which can also be a policy
    /// namespace.
    #[must_use]
    pub fn may_run(&self, project: &str) -> bool {
        !self.has_scope() || self.grants.projects.contains(project)
    }

    /// Returns whether the host may use the named network. Following Compose, a project owns the
    /// networks `PROJECT` and `PROJECT_NAME`. `NAME` must not contain an underscore, because
    /// `shop_eu_db` could belong to the project `shop_eu` rather than `shop`.
    #[must_use]
    pub fn may_use_network(&self, name: &str) -> bool {
        let project = name.rsplit_once('_').map(|(project, _)| project);
        self.may_run(name)
            || project.is_some_and(|project| self.may_run(project))
            || self.grants.networks.contains(name)
    }

    /// Returns whether the host may register a DNS name that could override a name on the Internet.
    /// `name` is in lower case, and has no final dot.
    #[must_use]
    pub fn may_shadow(&self, name: &str) -> bool {
        let mut domains = self.grants.domains.iter();
        self.role == HostRole::Admin
            || domains.any(|domain| name == domain || strip_domain(name, domain).is_some())
    }

    /// Returns whether the host may own no more than half of a subnet.
    #[must_use]
    pub fn has_quota(&self) -> bool {
        self.role != HostRole::Admin && !self.grants.has_no_quota
    }
}

impl Roster {
    /// Returns the members that have a scope, by peer name.
    #[must_use]
    pub fn scoped_members(&self) -> BTreeMap<PeerName, &RosterHost> {
        let scoped = self
            .hosts()
            .values()
            .filter(|host| host.is_member() && host.has_scope());
        scoped.map(|host| (host.name, host)).collect()
    }

    /// Returns the statement that gives a host this scope and these grants.
    #[must_use]
    pub fn grant(&self, key: PublicKey, new: &Grants) -> RosterStatement {
        let serials = self
            .valid
            .iter()
            .filter_map(|record| match record.statement {
                RosterStatement::Grant {
                    key: other, serial, ..
                } if other == key => Some(serial),
                _ => None,
            });
        let serial = serials.max().unwrap_or_default().saturating_add(1);

        let old = self
            .hosts()
            .get(&key)
            .map(|host| host.grants.clone())
            .unwrap_or_default();
        let change = GrantsChange {
            scope: (new.projects != old.projects).then(|| new.projects.clone()),
            add: new.without(&old),
            remove: old.without(new),
        };

        RosterStatement::Grant {
            key,
            serial,
            change,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::{Applicant, Hex, SecretKey, SignaturePurpose};
    use super::*;

    #[test]
    fn changes_that_admins_make_apart_both_count() {
        let [recovery, admin, member] = [1, 2, 3].map(|seed| SecretKey::from(Hex([seed; 32])));

        let host = |number| Applicant {
            name: PeerName::from_u64(number).unwrap(),
            nickname: format!("host{number}"),
        };
        let add = |roster: &Roster, statement: RosterStatement| {
            let line = admin.sign(SignaturePurpose::Roster, &statement);
            roster.with([line.as_str()].into_iter()).unwrap()
        };

        let created = Roster::create(&recovery, admin.public(), host(1)).unwrap();
        let before = add(
            &created,
            RosterStatement::admit_member(member.public(), host(2)),
        );

        let limited = Grants {
            projects: ["shop".to_owned()].into(),
            ..Grants::default()
        };
        let granted = Grants {
            domains: ["example.com".to_owned()].into(),
            ..Grants::default()
        };

        let [limit, grant] = [&limited, &granted].map(|new| before.grant(member.public(), new));
        let after = add(&add(&before, limit), grant);

        let both = Grants {
            projects: limited.projects,
            ..granted
        };
        assert_eq!(after.member(member.public()).unwrap().grants, both);
    }
}
