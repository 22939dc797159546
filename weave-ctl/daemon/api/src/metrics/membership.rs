//! Metrics of a cluster with host keys.

use std::collections::BTreeMap;

use weave_api_types::hosts::{Cluster, Host, Role};

use super::GAUGE;
use super::page::MetricsPage;

fn is_reachable(host: &Host) -> bool {
    host.last_seen_seconds == Some(0)
}

pub(super) fn membership(page: &mut MetricsPage, cluster: &Cluster) {
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    for host in &cluster.hosts {
        let reachable = if is_reachable(host) { "yes" } else { "no" };
        *counts
            .entry((reachable, host.role.to_string()))
            .or_default() += 1;
    }

    let counts = counts.iter().map(|((reachable, role), count)| {
        (
            vec![("reachable", *reachable), ("role", role.as_str())],
            count,
        )
    });
    page.samples(
        "weave_hosts",
        "Number of hosts in the roster.",
        GAUGE,
        counts,
    );

    // Leave out ephemeral hosts. They are expected to disappear, and each would leave a stale time
    // series behind.
    let absent: BTreeMap<_, _> = cluster
        .hosts
        .iter()
        .filter(|host| matches!(host.role, Role::Admin | Role::Member) && !is_reachable(host))
        .map(|host| {
            (
                vec![
                    ("nickname", host.nick_name.as_str()),
                    ("peer", host.name.as_str()),
                ],
                1,
            )
        })
        .collect();
    let help = "1 for each permanent member that this host cannot reach.";
    page.samples("weave_host_unreachable", help, GAUGE, absent);

    let help = "1 while the cluster does not accept this host.";
    page.gauge(
        "weave_host_excluded",
        help,
        u8::from(cluster.exclusion.is_some()),
    );

    let help = "1 if only host keys are accepted, 0 while the password is too.";
    page.gauge("weave_cluster_locked", help, u8::from(cluster.locked));

    if let Some(lease) = &cluster.lease {
        let help = "Time until this ephemeral host disconnects its containers, unless its lease is renewed.";
        page.gauge("weave_lease_remaining_seconds", help, lease.seconds_left);
    }
}
