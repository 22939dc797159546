//! Commands about host keys: `init` on a running cluster, `invite`, `scope`, `grant`, `revoke`,
//! `lock` and `recover`.
//!
//! `HostTrust::execute` carries out a `TrustRequest`. Most commands check that this host is an
//! admin, sign a statement and add it to the roster, from where gossip spreads it. Errors are texts
//! for the user.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_api_types::v1::cluster::{
    self, AppliedRevocation, ChangeGrants, HostGrants, InvitationList, Locked, Recovered, Revoked,
};
use weave_ipam::delegations::Delegations;
use weave_membership::lease::MIN_ABSENCE;
use weave_membership::roster::revocation::RevocationProof;
use weave_membership::roster::token::Invitation;
use weave_membership::roster::{
    Credentials, Fingerprint, HostRole, PublicKey, Roster, RosterHost, RosterStatement, SecretKey,
    SignaturePurpose,
};
use weave_mesh::core::Mesh;
use weave_policy::records::PolicyRecords;
use weave_types::name::PeerName;
use weave_types::network::Networks;

use super::{HostKey, HostTrust, grants};
use crate::Reply;

const NO_KEYS: &str = "this cluster has no host keys: see 'weave init --help'";
const NOT_LOCKED: &str = "anyone with the password can still join: run 'weave lock' first";
const ADMIN_HAS_NO_SCOPE: &str =
    "an admin cannot be limited to projects, as it could lift the limit";
const FULL: &str = "the roster is full; only the recovery key can add to it";

/// Request about host keys (control.md 10).
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TrustRequest {
    /// Begins the move from the password to keys, with a new recovery key.
    Create(SecretKey),
    /// Accepts the token whose secret has the fingerprint `id`, for `seconds`.
    Invite {
        id: Fingerprint,
        uses: u32,
        seconds: u32,
        is_admin: bool,
        /// Absence after which the hosts are removed, in seconds; `None` for permanent hosts.
        absence: Option<u32>,
        /// Projects that the invited hosts may run. Empty means no limit.
        #[serde(default)]
        projects: Vec<String>,
        /// Networks that the invited hosts may use in addition to those of their projects.
        #[serde(default)]
        networks: Vec<String>,
    },
    /// Changes the scope or the grants of a host.
    Grant(ChangeGrants),
    Invitations,
    /// Withdraws the token whose ID starts with this prefix.
    Withdraw(String),
    /// Revokes the host with this nickname, peer name or key prefix. If a recovery key is given, it
    /// signs the revocation instead of this host's key.
    Revoke {
        host: String,
        recovery: Option<SecretKey>,
    },
    /// Applies a revocation that `weave revoke` has printed on another host.
    Apply(String),
    /// Disables the password. With `force`, it does so even if some hosts are not enrolled.
    Lock {
        force: bool,
    },
    /// Makes this host an admin, with the recovery key.
    Recover(SecretKey),
}

/// State of the other parts that the commands read.
pub(crate) struct TrustContext<'a> {
    /// Unix seconds.
    pub(crate) now: i64,
    pub(crate) mesh: &'a Mesh,
    /// Peers that own address space.
    pub(crate) owners: BTreeSet<PeerName>,
    pub(crate) policies: &'a PolicyRecords,
    pub(crate) networks: Arc<Networks>,
    /// `None` if address allocation is disabled.
    pub(crate) delegations: Option<&'a Delegations>,
}

/// Resolves a name given by the user to a host's key, preferring members over revoked hosts.
///
/// A host chooses its own nickname, and can announce one that differs from the roster's. It could
/// therefore imitate a victim's name or key prefix, so any text that matches several members is
/// rejected. A text that matches several revoked hosts is rejected too, because each revocation has
/// its own confirmations.
fn find(roster: &Roster, mesh: &Mesh, text: &str) -> Result<PublicKey, String> {
    if let Some(key) = text
        .parse()
        .ok()
        .filter(|key| roster.hosts().contains_key(key))
    {
        return Ok(key);
    }

    let fitting = roster.hosts().iter().filter(|(key, host)| {
        is_called_in_roster(key, host, text)
            || mesh
                .peer(host.name)
                .is_some_and(|peer| peer.nickname == text)
    });
    let (revoked, members): (Vec<_>, Vec<_>) =
        fitting.partition(|(_, host)| host.role == HostRole::Revoked);
    let found = if members.is_empty() { revoked } else { members };

    match found.as_slice() {
        [(key, host)] if !is_called_in_roster(key, host, text) => Err(format!(
            "the host that calls itself {text} has joined as {}. Give that name, or its key: {key}",
            host.nickname
        )),
        [(key, _)] => Ok(**key),
        [] => Err(format!(
            "no host is called {text}: see 'weave hosts'. An ephemeral host that has left can return until its token is withdrawn"
        )),
        _ => {
            let listed: String = found
                .iter()
                .map(|(key, host)| describe_candidate(mesh, key, host))
                .collect();
            Err(format!(
                "several hosts are called {text}. Give the whole key of one:{listed}"
            ))
        }
    }
}

/// Returns whether a text is a host's nickname in the roster, its peer name, or the beginning of
/// its key.
fn is_called_in_roster(key: &PublicKey, host: &RosterHost, text: &str) -> bool {
    let is_key = text.len() >= 8 && key.to_string().starts_with(text);
    is_key || host.nickname == text || host.name.to_string() == text
}

/// Formats one host for the error message that lists the matches of an ambiguous name.
fn describe_candidate(mesh: &Mesh, key: &PublicKey, host: &RosterHost) -> String {
    let state = if host.role == HostRole::Revoked {
        "revoked"
    } else if mesh.peer(host.name).is_some() {
        "up"
    } else {
        "down"
    };
    format!("\n  {key}  joined as {}, {state}", host.nickname)
}

fn check_recovery(roster: &Roster, key: &SecretKey) -> Result<(), String> {
    if key.public() == roster.root() {
        return Ok(());
    }

    let cluster = roster.root().fingerprint();
    Err(format!(
        "this is not the recovery key of the cluster {cluster:.16}"
    ))
}

fn check_admin(ours: &Credentials) -> Result<(), String> {
    if ours.roster.is_admin(ours.key.public()) {
        return Ok(());
    }

    let admins = ours
        .roster
        .admins()
        .map(|host| host.nickname.as_str())
        .collect::<Vec<_>>()
        .join(" or ");
    Err(if admins.is_empty() {
        "only an admin can do this, and none is left: run 'weave recover'".to_owned()
    } else {
        format!(
            "only an admin can do this: run it on {admins}. If no admin is left, restore the backup of one, or run 'weave recover'"
        )
    })
}

fn check_absence(absence: Option<u32>, is_admin: bool) -> Result<(), String> {
    let least = MIN_ABSENCE.as_secs();
    match absence {
        Some(_) if is_admin => Err("an ephemeral host cannot be an admin".to_owned()),
        Some(seconds) if u64::from(seconds) < least => {
            Err(format!("the absence must be at least {least}s"))
        }
        _ => Ok(()),
    }
}

/// Checks, as far as this admin can tell, that a host cannot undo a restriction of its scope by
/// joining again with its token.
fn check_cannot_rejoin(
    around: &TrustContext<'_>,
    ours: &Credentials,
    key: PublicKey,
    host: &RosterHost,
) -> Result<(), String> {
    let nickname = &host.nickname;
    if let Some(Invitation { id, .. }) = valid_tokens_of(around, ours, key).next() {
        return Err(format!(
            "{nickname} could join again with its token, and get that token's scope: first run 'weave invite --withdraw {id:.8}'"
        ));
    }

    match ours.roster.lease_server_of(host) {
        Some(lease_server) if Some(lease_server.name) != ours.own().map(|own| own.name) => {
            Err(format!(
                "{nickname} is ephemeral: run this on {}, which has its token",
                lease_server.nickname
            ))
        }
        _ => Ok(()),
    }
}

/// Returns this admin's tokens that the host with `key` has joined with and that are still valid.
fn valid_tokens_of<'a>(
    around: &TrustContext<'_>,
    ours: &'a Credentials,
    key: PublicKey,
) -> impl Iterator<Item = &'a Invitation> + use<'a> {
    let now = around.now;
    ours.invitations.iter().filter(move |invitation| {
        let is_valid = invitation.check(now, &ours.roster).is_ok();
        is_valid
            && ours
                .roster
                .admitted_with(invitation.id)
                .any(|(admitted, _)| *admitted == key)
    })
}

/// Converts a token to its API type, or returns `None` if it is no longer valid. `now` is in Unix
/// seconds.
fn describe_invitation(
    invitation: &Invitation,
    now: i64,
    roster: &Roster,
) -> Option<cluster::Invitation> {
    let uses = invitation.check(now, roster).ok()?;
    Some(cluster::Invitation {
        id: invitation.id.to_string(),
        uses: uses.try_into().unwrap_or(u32::MAX),
        seconds: invitation
            .expires
            .abs_diff(now)
            .try_into()
            .unwrap_or(u32::MAX),
        is_admin: invitation.is_admin,
        absence_seconds: invitation.absence,
        projects: invitation.grants.projects.iter().cloned().collect(),
        networks: invitation.grants.networks.iter().cloned().collect(),
    })
}

/// Returns the nicknames of the members that are unreachable, and so won't learn of a change yet.
fn unreachable(around: &TrustContext<'_>, roster: &Roster) -> Vec<String> {
    roster
        .hosts()
        .values()
        .filter(|host| host.is_member() && around.mesh.peer(host.name).is_none())
        .map(|host| host.nickname.clone())
        .collect()
}

impl HostTrust {
    /// Executes a request.
    pub(crate) fn execute(
        &mut self,
        around: &TrustContext<'_>,
        request: TrustRequest,
    ) -> Result<Reply, String> {
        match &request {
            TrustRequest::Create(recovery) => return self.create(recovery),
            // Allow this even on an excluded host, because the revocation may invalidate the very
            // record that excludes it.
            TrustRequest::Apply(text) => return self.apply(text),
            _ => {}
        }

        let ours = self.credentials().ok_or(NO_KEYS)?.clone();
        if let Some(why) = self.exclusion() {
            return Err(why);
        }

        match request {
            TrustRequest::Create(_) | TrustRequest::Apply(_) => Ok(().into()),
            TrustRequest::Invite {
                id,
                uses,
                seconds,
                is_admin,
                absence,
                projects,
                networks,
            } => {
                check_absence(absence, is_admin)?;
                if is_admin && !projects.is_empty() {
                    return Err(ADMIN_HAS_NO_SCOPE.to_owned());
                }
                check_admin(&ours)?;
                self.locked().ok_or(NOT_LOCKED)?;

                let expires = around.now.saturating_add(seconds.into());
                let new = Invitation {
                    id,
                    uses,
                    expires,
                    is_admin,
                    absence,
                    grants: grants::scope(&projects, &networks)?,
                };
                self.add_invitation(around.now, new)
            }
            TrustRequest::Invitations => {
                let invitations = ours
                    .invitations
                    .iter()
                    .filter_map(|invitation| {
                        describe_invitation(invitation, around.now, &ours.roster)
                    })
                    .collect();
                Ok(InvitationList { invitations }.into())
            }
            TrustRequest::Withdraw(id) => self.withdraw(&id),
            TrustRequest::Revoke { host, recovery } => {
                self.revoke(around, &ours, &host, recovery.as_ref())
            }
            TrustRequest::Grant(change) => self.grant(around, &ours, &change),
            TrustRequest::Lock { force } => self.lock(around, &ours, force),
            TrustRequest::Recover(_) if self.key.is_ephemeral() => {
                Err("an ephemeral host cannot be an admin: run this on a permanent one".to_owned())
            }
            TrustRequest::Recover(recovery) => {
                check_recovery(&ours.roster, &recovery)?;
                let admission = RosterStatement::admit_admin(ours.key.public(), self.own.clone());
                self.add(&[recovery.sign(SignaturePurpose::Roster, &admission)]);
                let nickname = self.own.nickname.clone();
                Ok(Recovered { nickname }.into())
            }
        }
    }

    /// Stores a new invitation token. `now` is in Unix seconds.
    fn add_invitation(&mut self, now: i64, new: Invitation) -> Result<Reply, String> {
        let is_added = self
            .change()
            .is_some_and(|ours| new.add_to(&mut ours.invitations, now, &ours.roster));
        if !is_added {
            return Err("this host has too many valid tokens: withdraw some".to_owned());
        }
        Ok(().into())
    }

    /// Withdraws the invitation tokens whose ID starts with `id`, which needs at least 8
    /// characters.
    fn withdraw(&mut self, id: &str) -> Result<Reply, String> {
        let withdrawn = self.change().map_or(0, |ours| {
            ours.invitations
                .extract_if(.., |invitation| {
                    id.len() >= 8 && invitation.id.to_string().starts_with(id)
                })
                .count()
        });
        if withdrawn == 0 {
            let why = "this host has issued no such token: see 'weave invite --list' on each admin";
            return Err(why.to_owned());
        }
        Ok(().into())
    }

    fn create(&mut self, recovery: &SecretKey) -> Result<Reply, String> {
        let key = match &self.key {
            HostKey::Spare(key) => key.public(),
            HostKey::Saved(_) => {
                return Err("this cluster has host keys already: see 'weave hosts'".to_owned());
            }
            HostKey::None => {
                let why = "only a cluster with a password can move to host keys while it runs, and not in Kubernetes or with \
                           --host-key=false. To create a new cluster, run 'weave stop' first";
                return Err(why.to_owned());
            }
        };

        let roster = Roster::create_unlocked(recovery, key, self.own.clone())
            .ok_or("the nickname is not valid")?;
        self.unsent = self.replace(roster);
        Ok(().into())
    }

    fn revoke(
        &mut self,
        around: &TrustContext<'_>,
        ours: &Credentials,
        text: &str,
        recovery: Option<&SecretKey>,
    ) -> Result<Reply, String> {
        let roster = &ours.roster;
        recovery.map_or_else(|| check_admin(ours), |key| check_recovery(roster, key))?;
        self.locked().ok_or(NOT_LOCKED)?;

        let key = find(roster, around.mesh, text)?;
        let host = roster.hosts().get(&key).ok_or(NO_KEYS)?;
        if key == ours.key.public() {
            return Err("a host cannot revoke itself: run this on another admin".to_owned());
        }

        let changed = host.role != HostRole::Revoked || recovery.is_some();
        if changed {
            let mut keeps = around.policies.signed_by(key);
            keeps.extend(
                around
                    .delegations
                    .into_iter()
                    .flat_map(|all| all.signed_by(key)),
            );
            let revocation = roster.revocation(key, keeps, |name| {
                around.mesh.peer(name).is_some()
                    || around.mesh.remembered(name).is_some()
                    || around.owners.contains(&name)
            });
            self.add(&[recovery
                .unwrap_or(&ours.key)
                .sign(SignaturePurpose::Roster, &revocation)]);
        }

        let after = self.roster().ok_or(NO_KEYS)?;
        let proof = after.proof_of_revocation(key);
        let excluded = roster.hosts().iter().filter(|(other, host)| {
            **other != key && host.is_member() && after.member(**other).is_none()
        });
        let ended = valid_tokens_of(around, ours, key);
        let sharing = after.sharing_token_with(key).into_iter();
        let same_token = sharing.map(|(key, host)| cluster::JoinedHost {
            nickname: host.nickname.clone(),
            key: key.to_string(),
        });

        Ok(Revoked {
            same_token: same_token.collect(),
            nickname: host.nickname.clone(),
            key: key.to_string(),
            changed,
            ended_invitations: ended.map(|invitation| invitation.id.to_string()).collect(),
            also_excluded: excluded.map(|(_, host)| host.nickname.clone()).collect(),
            unconfirmed: unreachable(around, after),
            record: proof.ok_or(FULL)?.encode(),
        }
        .into())
    }

    fn grant(
        &mut self,
        around: &TrustContext<'_>,
        ours: &Credentials,
        change: &ChangeGrants,
    ) -> Result<Reply, String> {
        check_admin(ours)?;
        let roster = &ours.roster;
        let key = find(roster, around.mesh, &change.host)?;
        let host = roster
            .member(key)
            .ok_or_else(|| format!("{} is no longer a member", change.host))?;

        let new = grants::changed(host.grants.clone(), change)?;
        if host.role == HostRole::Admin
            && change
                .projects
                .as_ref()
                .is_some_and(|projects| !projects.is_empty())
        {
            return Err(ADMIN_HAS_NO_SCOPE.to_owned());
        }

        let is_narrowed = (new.projects != host.grants.projects && !new.projects.is_empty())
            || !new.networks.is_superset(&host.grants.networks);
        if is_narrowed {
            check_cannot_rejoin(around, ours, key, host)?;
        }

        let changed = RosterHost {
            grants: new.clone(),
            ..host.clone()
        };
        let used = around
            .networks
            .disjoint()
            .filter(|entry| entry.users.iter().any(|user| user.peer == host.name))
            .map(|entry| entry.network.name.to_string());
        let answer = HostGrants {
            refused_networks: used
                .filter(|network| !changed.may_use_network(network))
                .collect(),
            nickname: host.nickname.clone(),
            key: key.to_string(),
            projects: if host.role == HostRole::Admin {
                Vec::new()
            } else {
                new.projects.iter().cloned().collect()
            },
            grants: grants::describe(&new),
            unreachable: unreachable(around, roster),
        };

        if new != host.grants && !self.sign(&roster.grant(key, &new)) {
            return Err(FULL.to_owned());
        }
        Ok(answer.into())
    }

    fn apply(&mut self, text: &str) -> Result<Reply, String> {
        self.credentials().ok_or(NO_KEYS)?;
        let proof = RevocationProof::decode(text).map_err(|error| error.to_string())?;
        let changed = self.add(&proof.lines);
        let Some(roster) = self.roster().filter(|roster| roster.enforces(proof.digest)) else {
            return Err(
                "the revocation does not count here: it is of another cluster, or its signer is no admin. \
                        Revoke the host with --recovery-key-file, and apply that revocation"
                    .to_owned(),
            );
        };

        let host = roster.hosts().get(&proof.key);
        let nickname = host.map_or_else(
            || format!("{:.16}", proof.key),
            |host| host.nickname.clone(),
        );
        Ok(AppliedRevocation { nickname, changed }.into())
    }

    fn lock(
        &mut self,
        around: &TrustContext<'_>,
        ours: &Credentials,
        force: bool,
    ) -> Result<Reply, String> {
        if ours.is_locked() {
            let unreachable = unreachable(around, &ours.roster);
            return Ok(Locked {
                changed: false,
                unreachable,
            }
            .into());
        }
        check_admin(ours)?;

        let left: Vec<_> = self
            .not_enrolled(around)
            .into_iter()
            .map(|name| report_name(around.mesh, name))
            .collect();
        if !left.is_empty() && !force {
            return Err(format!(
                "these hosts are not enrolled, and would be locked out: {}\nStart or upgrade them, or remove them with 'weave rmpeer'. \
                 After 'weave lock --force' they need 'weave join'.",
                left.join(", ")
            ));
        }

        let keeps = around.policies.unauthorised(&ours.roster);
        self.sign(&RosterStatement::Lock { keeps })
            .then_some(())
            .ok_or(FULL)?;
        Ok(Locked {
            changed: true,
            unreachable: unreachable(around, &ours.roster),
        }
        .into())
    }

    /// Returns the peers that take part in the cluster, or own addresses in it, and have no key in
    /// the roster.
    pub(super) fn not_enrolled(&self, around: &TrustContext<'_>) -> BTreeSet<PeerName> {
        let Some(ours) = self.credentials() else {
            return BTreeSet::new();
        };

        let owners = around
            .owners
            .iter()
            .copied()
            .filter(|owner| !around.mesh.has_left(*owner));
        let mut peers: BTreeSet<_> = around
            .mesh
            .peers()
            .map(|peer| peer.name)
            .chain(owners)
            .collect();

        for host in ours.roster.hosts().values() {
            peers.remove(&host.name);
        }
        if !ours.is_locked() {
            peers.extend(self.mismatched.iter());
        }
        peers
    }
}

/// Returns the nickname of a peer, or its name if that is unknown.
pub(crate) fn report_name(mesh: &Mesh, name: PeerName) -> String {
    match mesh
        .peer(name)
        .map(|peer| &peer.nickname)
        .or_else(|| Some(&mesh.remembered(name)?.nickname))
    {
        Some(nickname) if !nickname.is_empty() => nickname.clone(),
        _ => name.to_string(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_membership::roster::{Applicant, Hex};
    use weave_mesh::core::Config;
    use weave_types::Now;

    use super::*;

    fn mesh_of(name: PeerName, nickname: &str) -> Mesh {
        let config = Config {
            name,
            nickname: nickname.to_owned(),
            uid: 1,
            short_id: Default::default(),
            port: 6783,
            conn_limit: 0,
            discovery: true,
            seed: 1,
        };
        Mesh::new(config, Now::ZERO)
    }

    fn applicant(number: u64, nickname: &str) -> Applicant {
        Applicant {
            name: PeerName::from_u64(number).unwrap(),
            nickname: nickname.to_owned(),
        }
    }

    fn add(roster: &Roster, signer: &SecretKey, statement: &RosterStatement) -> Roster {
        let line = signer.sign(SignaturePurpose::Roster, statement);
        roster.with([line.as_str()].into_iter()).unwrap()
    }

    fn admit_db(roster: &Roster, signer: &SecretKey, key: &SecretKey) -> Roster {
        let admission = RosterStatement::admit_member(key.public(), applicant(3, "db"));
        add(roster, signer, &admission)
    }

    fn revoke(roster: &Roster, signer: &SecretKey, key: &SecretKey) -> Roster {
        let revocation = roster.revocation(key.public(), BTreeSet::new(), |_| true);
        add(roster, signer, &revocation)
    }

    #[test]
    fn a_name_that_several_revoked_hosts_had_means_no_host() {
        let [recovery, admin, first, second] =
            [1, 2, 3, 4].map(|seed| SecretKey::from(Hex([seed; 32])));
        let mesh = mesh_of(applicant(2, "admin").name, "admin");
        let roster = Roster::create(&recovery, admin.public(), applicant(2, "admin")).unwrap();

        let roster = revoke(&admit_db(&roster, &recovery, &first), &recovery, &first);
        assert_eq!(find(&roster, &mesh, "db"), Ok(first.public()));

        let roster = admit_db(&roster, &recovery, &second);
        assert_eq!(find(&roster, &mesh, "db"), Ok(second.public()));

        let roster = revoke(&roster, &recovery, &second);
        let error = find(&roster, &mesh, "db").unwrap_err();
        for key in [first.public(), second.public()] {
            assert!(
                error.contains(&format!("{key}  joined as db, revoked")),
                "{error}"
            );
            assert_eq!(find(&roster, &mesh, &format!("{key:.16}")), Ok(key));
        }
    }

    #[test]
    fn a_name_that_another_host_has_copied_means_no_host() {
        let [recovery, victim, attacker] = [1, 2, 3].map(|seed| SecretKey::from(Hex([seed; 32])));
        let [victim_name, name] = [2, 3].map(|number| PeerName::from_u64(number).unwrap());
        let find_beside = |joined_as: &str, announced: &str, text: &str| {
            let roster = Roster::create(&recovery, victim.public(), applicant(2, "db")).unwrap();
            let admission =
                RosterStatement::admit_member(attacker.public(), applicant(3, joined_as));
            let roster = add(&roster, &recovery, &admission);
            find(&roster, &mesh_of(name, announced), text).ok()
        };

        let whole_key = victim.public().to_string();
        for copied in ["db", &victim_name.to_string(), &whole_key[..16]] {
            assert_eq!(find_beside("web", "web", copied), Some(victim.public()));
            assert_eq!(find_beside(copied, "web", copied), None);
            assert_eq!(find_beside("web", copied, copied), None);
        }

        assert_eq!(
            find_beside("web", &whole_key, &whole_key),
            Some(victim.public())
        );
    }
}
