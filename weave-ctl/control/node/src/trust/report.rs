//! The part of the report about host keys.

use std::time::Duration;

use weave_api_types::hosts::{self, Cluster, Host, LeaseStatus};
use weave_api_types::v1::cluster::Grants;
use weave_membership::roster::{AdmissionRefusal, HostRole};
use weave_types::name::PeerName;

use super::commands::{TrustContext, report_name};
use super::{HostTrust, grants};

const CLONE: &str = "this host is a clone: another one has its key, and was there first. Run 'weave reset', and 'weave join' with a new token";

impl HostTrust {
    /// Returns the reason why this host is excluded from its cluster, together with the remedy.
    pub(crate) fn exclusion(&self) -> Option<String> {
        match self.credentials()?.own()?.role {
            HostRole::Revoked => Some(AdmissionRefusal::Revoked.to_string()),
            HostRole::Void => Some("the admin who invited this host was revoked: run 'weave reset', and 'weave join' with a new token".to_owned()),
            HostRole::Member | HostRole::Admin => self.is_clone.then(|| CLONE.to_owned()),
        }
    }

    pub(crate) fn report(
        &self,
        around: &TrustContext<'_>,
        lease_left: Duration,
    ) -> Option<Cluster> {
        let ours = self.credentials()?;
        let roster = &ours.roster;

        let admitted = roster.hosts().iter().map(|(key, host)| {
            let role = match host.role {
                HostRole::Admin => hosts::Role::Admin,
                HostRole::Member if host.lease.is_some() => hosts::Role::Ephemeral,
                HostRole::Member => hosts::Role::Member,
                HostRole::Revoked => hosts::Role::Revoked,
                HostRole::Void => hosts::Role::Void,
            };
            let nickname = host.nickname.clone();
            let lease = if host.is_member() { host.lease } else { None };
            Host {
                lease_server: lease.map(|lease| lease.lease_server.to_string()),
                projects: if host.has_scope() {
                    host.grants.projects.iter().cloned().collect()
                } else {
                    Vec::new()
                },
                grants: grants::describe(&host.grants),
                ..host_row(around, nickname, host.name, key.to_string(), role)
            }
        });
        let others = self.not_enrolled(around).into_iter().map(|name| {
            host_row(
                around,
                report_name(around.mesh, name),
                name,
                String::new(),
                hosts::Role::NotEnrolled,
            )
        });
        let mut hosts: Vec<_> = admitted.chain(others).collect();
        hosts.sort_by(|a, b| a.nick_name.cmp(&b.nick_name));

        let mut warnings = Vec::new();
        for host in roster.spared() {
            warnings.push(format!(
                "a revocation of {} is void, because its signer was revoked: revoke it again to exclude it",
                host.nickname
            ));
        }
        if !ours.is_locked() {
            warnings.push("anyone with the password can still join: run 'weave lock' on an admin when all hosts are enrolled".to_owned());
        } else if roster.admins().next().is_none() {
            let advice = "no admin is left: run 'weave recover' on a member, and then apply the policies again";
            warnings.push(advice.to_owned());
        }

        Some(Cluster {
            fingerprint: roster.root().fingerprint().to_string(),
            key: ours.key.public().to_string(),
            locked: ours.is_locked(),
            exclusion: self.exclusion(),
            lease: ours.own().and_then(|own| {
                Some(LeaseStatus {
                    lease_server: roster.lease_server_of(own)?.nickname.clone(),
                    absence_seconds: own.lease?.absence().as_secs(),
                    seconds_left: lease_left.as_secs(),
                })
            }),
            warnings,
            refused: Vec::new(),
            hosts,
        })
    }
}

/// Returns a host's row of the report, without its lease and grants.
fn host_row(
    around: &TrustContext<'_>,
    nick_name: String,
    name: PeerName,
    key: String,
    role: hosts::Role,
) -> Host {
    let mesh = around.mesh;
    let is_in = !role.is_excluded();
    let known = if is_in { mesh.remembered(name) } else { None };
    let addresses = known.iter().flat_map(|peer| &peer.addresses);

    Host {
        nick_name,
        name: name.to_string(),
        key,
        role,
        lease_server: None,
        projects: Vec::new(),
        grants: Grants::default(),
        addresses: addresses.map(ToString::to_string).collect(),
        last_seen_seconds: if is_in && mesh.peer(name).is_some() {
            Some(0)
        } else {
            let lost = known.and_then(|peer| peer.lost);
            lost.map(|lost| around.now.saturating_sub(lost).max(1).unsigned_abs())
        },
    }
}
