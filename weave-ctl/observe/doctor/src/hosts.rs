//! Checks of a cluster with host keys.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use weave_api_types::hosts::{Cluster, LeaseStatus, Role};

use super::{CheckInput, Finding, FindingCode, list, seconds};

/// Time in seconds that a new daemon may take to get a lease.
const FIRST_LEASE: u64 = 10;

pub(super) const RESTART_EARLIER_CONTAINERS: &str = "restart the containers that ran before this host joined, as their addresses belong to a revoked host";

impl CheckInput<'_> {
    /// Returns whether the roster has a host with this peer name, and all such hosts have one of
    /// these roles.
    fn has_role(&self, name: &str, roles: &[Role]) -> bool {
        let all = self.roles.get(name);
        all.is_some_and(|all| all.iter().all(|role| roles.contains(role)))
    }

    /// Returns whether a peer is permanently excluded from the cluster.
    pub(super) fn is_revoked(&self, name: &str) -> bool {
        self.has_role(name, &[Role::Revoked, Role::Void])
    }

    /// Returns the number of addresses that an admin has yet to take over from revoked hosts.
    pub(super) fn addresses_of_revoked_hosts(&self) -> u64 {
        self.report
            .ipam
            .iter()
            .flat_map(|ipam| &ipam.entries)
            .filter(|entry| !entry.is_known_peer && self.is_revoked(&entry.peer))
            .map(|entry| entry.size)
            .sum()
    }

    /// Returns whether an address is in space that an admin has yet to take over from a revoked
    /// host.
    pub(super) fn is_of_revoked_host(&self, address: IpAddr) -> bool {
        let IpAddr::V4(address) = address else {
            return false;
        };
        let mut entries = self.report.ipam.iter().flat_map(|ipam| &ipam.entries);

        entries.any(|entry| {
            let offset = entry
                .token
                .parse()
                .ok()
                .and_then(|start: Ipv4Addr| address.to_bits().checked_sub(start.to_bits()));
            offset.is_some_and(|offset| u64::from(offset) < entry.size)
                && self.is_revoked(&entry.peer)
        })
    }

    /// Returns the command that removes a host, with a placeholder for its name. The command
    /// depends on whether the cluster uses host keys.
    pub(super) fn removal_command(&self) -> &'static str {
        match self.report.cluster {
            Some(_) => "weave revoke NAME, on an admin",
            None => "weave rmpeer NAME, on exactly one host",
        }
    }

    /// Returns whether a peer's absence is expected, because it is revoked or ephemeral.
    pub(super) fn may_be_absent(&self, name: &str) -> bool {
        self.has_role(name, &[Role::Revoked, Role::Void, Role::Ephemeral])
    }
}

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let Some(cluster) = &view.report.cluster else {
        return Vec::new();
    };

    let exclusion = cluster.exclusion.iter().map(|why| {
        Finding::problem(FindingCode::NotAMember, why.clone())
            .why("no other host exchanges traffic with this one")
    });
    let lease = match &cluster.lease {
        Some(lease) if cluster.exclusion.is_none() => overdue_lease(view, lease),
        _ => None,
    };

    exclusion
        .chain(lease)
        .chain(absent_lease_servers(cluster))
        .chain(missing_grants(view, cluster))
        .chain(
            cluster
                .warnings
                .iter()
                .map(|what| Finding::warning(FindingCode::HostKeys, what).run("weave hosts")),
        )
        .collect()
}

/// Reports what the other hosts refuse from this one, with the commands that allow it.
fn missing_grants(view: &CheckInput<'_>, cluster: &Cluster) -> Option<Finding> {
    if cluster.refused.is_empty() {
        return None;
    }

    let what: BTreeSet<_> = cluster
        .refused
        .iter()
        .map(|refused| refused.what.clone())
        .collect();
    let what: Vec<_> = what.into_iter().collect();
    let commands: BTreeSet<_> = cluster
        .refused
        .iter()
        .filter_map(|refused| refused.command.as_deref())
        .collect();

    let verb = if cluster.locked {
        "refuse"
    } else {
        "will refuse after 'weave lock':"
    };
    let mut finding = Finding::warning(
        FindingCode::NoGrant,
        format!("other hosts {verb} {}", list(&what)),
    )
    .why("a member may use only its own addresses, names without dots, and the projects of its scope; an admin can name any address with 'weave dns-add'");

    // Containers that still have a revoked host's addresses only need a restart, so don't suggest a
    // permanent grant.
    let mut owners = view.facts.owners.keys();
    if owners.any(|address| view.is_of_revoked_host(*address)) {
        return Some(finding.run(RESTART_EARLIER_CONTAINERS));
    }

    for command in commands {
        finding = finding.run(format!("on an admin: {command}"));
    }

    Some(finding)
}

/// Reports unreachable admins that are the lease servers of ephemeral hosts. Ephemeral hosts skip
/// this check, because they report their own overdue lease instead.
fn absent_lease_servers(cluster: &Cluster) -> Vec<Finding> {
    let mut found = Vec::new();
    let is_permanent = cluster.lease.is_none();
    for admin in cluster.hosts.iter().filter(|host| host.role == Role::Admin) {
        let lessees = cluster.lessees_of(&admin.key);
        if is_permanent && admin.last_seen_seconds != Some(0) && !lessees.is_empty() {
            let name = &admin.nick_name;
            let what = format!(
                "{name} is unreachable, and renews the leases of {}",
                list(&lessees)
            );
            found.push(
                Finding::warning(FindingCode::NoLease, what)
                    .why("an ephemeral host that cannot reach its admin disconnects its containers when its lease ends")
                    .run(format!("start weave on {name}, or restore the connection to it"))
                    .run(format!("if it is gone for good: weave revoke {name}, and have its hosts join anew with a token of another admin")),
            );
        }
    }

    found
}

fn overdue_lease(view: &CheckInput<'_>, lease: &LeaseStatus) -> Option<Finding> {
    let lease_server = &lease.lease_server;
    let finding = match lease.seconds_left {
        0 => Finding::problem(
            FindingCode::NoLease,
            format!("this ephemeral host has no lease from {lease_server}"),
        ),
        left if left < lease.absence_seconds / 2 => {
            let what = format!(
                "{lease_server} does not renew the lease of this ephemeral host, which ends in {}",
                seconds(left)
            );
            Finding::warning(FindingCode::NoLease, what)
        }
        _ => return None,
    };

    let finding = finding
        .why("without a lease its containers are disconnected, because other hosts may get their addresses")
        .run(format!("start weave on {lease_server}, or restore the connection to it; this host then continues by itself"))
        .run("if 'weave status connections' shows that the token is refused: weave reset, and weave join with a new one");

    let process = view.report.process.as_ref();
    let is_starting = process.is_some_and(|process| process.uptime_seconds < FIRST_LEASE);
    Some(if is_starting {
        finding.temporary()
    } else {
        finding
    })
}
