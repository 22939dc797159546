//! Checks that the overlay's MTU fits the path to each neighbour and is the same on all hosts.

use std::collections::BTreeMap;

use weave_api_types::OverlayInUse;
use weave_common::IPV6_MIN_MTU;
use weave_host_net::bridge::WEAVE_NET_MTU;

use super::{CheckInput, Finding, FindingCode, list};

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    let Some(fast) = &view.report.fast_datapath else {
        return found;
    };

    let ours = fast.mtu.bytes;
    let mut different: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    let mut path_too_small: BTreeMap<(u32, u32), Vec<String>> = BTreeMap::new();
    for (connection, remote) in view.report.router.remotes() {
        let overhead = if connection.is_over_ipv6() {
            weave_common::OVERHEAD_IPV6
        } else {
            weave_common::OVERHEAD
        };
        let name = view.names.display(&remote.name);

        // Don't report a difference that is due to Weave Net's default MTU. Hosts use it during a
        // migration, and keep it for containers that are still running.
        if let Some(mtu) = remote
            .mtu
            .filter(|mtu| *mtu != ours && ours.min(*mtu) != WEAVE_NET_MTU)
        {
            different.entry(mtu).or_default().push(name.clone());
        }

        // Sleeve, the overlay in userspace, splits frames to fit the path, so a small path MTU does
        // no harm there.
        if remote.overlay != OverlayInUse::Sleeve
            && let Some(mtu) = remote.path_mtu
            && ours + overhead > mtu
        {
            path_too_small
                .entry((mtu, overhead))
                .or_default()
                .push(name);
        }
    }

    for ((mtu, overhead), names) in path_too_small {
        let what = format!(
            "the overlay's MTU is {ours}; with {overhead} bytes of headers, it exceeds the path MTU of {mtu} to {}",
            list(&names)
        );
        let finding = Finding::note(FindingCode::MtuTooLarge, what)
            .why("larger packets to these hosts are rejected as too big, and the sender retries with smaller ones; or they are fragmented in userspace, which is slow")
            .run("raise the MTU of routers, tunnels and switches between the hosts, if it is smaller than that of the hosts");
        // Only suggest a smaller MTU if it is large enough for IPv6. Otherwise containers would
        // lose their IPv6 addresses.
        found.push(match mtu.saturating_sub(overhead) {
            fits @ IPV6_MIN_MTU.. => {
                finding.run(format!("or: weave options set --mtu {fits} on all hosts"))
            }
            _ => finding,
        });
    }

    if let Some(&smallest) = different.keys().next() {
        let groups = different
            .iter()
            .map(|(mtu, names)| format!("{mtu} on {}", list(names)));
        let what = format!(
            "the overlay's MTU is {ours} here, and {}",
            groups.collect::<Vec<_>>().join("; ")
        );
        found.push(
            Finding::note(FindingCode::MtuDiffers, what)
                .why("each pair of hosts uses the smaller MTU; larger packets are rejected as too big, and the sender retries with smaller ones")
                .run(format!("to use the same MTU everywhere: weave options set --mtu {} on all hosts", ours.min(smallest))),
        );
    }

    found
}
