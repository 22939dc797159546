//! What an admin has allowed a host, and the scope to which it has limited it (wire.md 13.9).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weave_types::address::IpNetwork;
use weave_types::hostname::strip_domain;

use super::{Host, PublicKey, Role, Roster, Statement};

/// Scope and grants of a host. By default it may run any project, and use only its own part of the allocation range.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// Projects to which the host is limited, in lower case; empty for no limit.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub projects: BTreeSet<String>,
    /// Named networks that a host with a scope may use besides those of its projects.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub networks: BTreeSet<String>,
    /// Prefixes that it may use besides its own addresses, without host bits.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<IpNetwork>,
    /// Domains in which it may have names with dots, in lower case and without a final dot.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub domains: BTreeSet<String>,
    /// Whether it may own more than half of a subnet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_quota: bool,
}

impl Grants {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Host {
    /// Returns whether the host is limited to some projects. An admin never is, as it could lift the limit.
    #[must_use]
    pub fn has_scope(&self) -> bool {
        self.role != Role::Admin && !self.grants.projects.is_empty()
    }

    /// Returns whether the host may run a project, or another namespace of network policy.
    #[must_use]
    pub fn may_run(&self, project: &str) -> bool {
        !self.has_scope() || self.grants.projects.contains(project)
    }

    /// Returns whether the host may use a named network. A project has the networks `PROJECT` and `PROJECT_NAME`, as Compose
    /// calls them. `NAME` has no underscore: `shop_eu_db` may belong to another project than `shop`.
    #[must_use]
    pub fn may_use_network(&self, name: &str) -> bool {
        let project = name.rsplit_once('_').map(|(project, _)| project);
        self.may_run(name)
            || project.is_some_and(|project| self.may_run(project))
            || self.grants.networks.contains(name)
    }

    /// Returns whether the host is trusted with a name that could also be one of the Internet. `name` is in lower case, and has
    /// no final dot.
    #[must_use]
    pub fn may_shadow(&self, name: &str) -> bool {
        let mut domains = self.grants.domains.iter();
        self.role == Role::Admin
            || domains.any(|domain| name == domain || strip_domain(name, domain).is_some())
    }

    /// Returns whether the host may own no more than half of a subnet.
    #[must_use]
    pub fn has_quota(&self) -> bool {
        self.role != Role::Admin && !self.grants.has_no_quota
    }
}

impl Roster {
    /// Returns the statement that replaces the scope and the grants of a host.
    #[must_use]
    pub fn grant(&self, key: PublicKey, grants: Grants) -> Statement {
        let serials = self.valid.iter().filter_map(|one| match one.statement {
            Statement::Grant {
                key: other, serial, ..
            } if other == key => Some(serial),
            _ => None,
        });
        let serial = serials.max().unwrap_or_default().saturating_add(1);
        Statement::Grant { key, serial, grants }
    }
}
