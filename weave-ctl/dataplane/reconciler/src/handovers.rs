//! Finds the pairs of ports that share an address while one container replaces another. No I/O.
//!
//! All facts come from the ports' devices, so a handover outlasts the daemon.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::{Handover, host_ip};
use weave_node::policy::PortInfo;

/// A port, and whether it has the mark of a container that gives its addresses away.
pub(crate) type MarkedPort = (PortInfo, bool);

/// Returns the handover of each address that a marked port shares with another.
///
/// If both are marked, the newer one gives. So a successor can get an address without attracting
/// its traffic, which then moves with the removal of one mark.
pub(crate) fn find(ports: &BTreeMap<u32, MarkedPort>) -> BTreeMap<IpAddr, Handover> {
    let mut found = BTreeMap::new();

    for (giver, _) in ports.values().rev().filter(|(_, is_marked)| *is_marked) {
        let (Some(sender), Some(netns)) = (&giver.sender, giver.netns_id) else {
            continue;
        };
        let own = sender.addresses.iter().find(|address| address.is_ipv4());

        for address in &sender.addresses {
            let others =
                ports.values().filter_map(|(port, is_marked)| {
                    let other = port.sender.as_ref()?;
                    (port.ifindex != giver.ifindex && other.addresses.contains(address))
                        .then_some((*is_marked, port.ifindex, other.mac))
                });

            if let Some((_, taker, taker_mac)) = others.min() {
                found.entry(*address).or_insert(Handover {
                    giver_address: host_ip(*own.unwrap_or(address)),
                    giver: giver.ifindex,
                    taker,
                    giver_netns: netns,
                    giver_mac: sender.mac,
                    taker_mac,
                });
            }
        }
    }

    found
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_node::policy::SenderAddresses;
    use weave_types::sources::Sources;

    use super::*;

    fn port(ifindex: u32, addresses: &[&str], is_marked: bool) -> (u32, MarkedPort) {
        let sender = SenderAddresses {
            mac: [2, 0, 0, 0, 0, ifindex as u8],
            chosen_mac: None,
            addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
            sources: Sources::None,
        };
        let port = PortInfo {
            ifindex,
            netns_id: Some(1),
            sender: Some(sender),
            ..PortInfo::default()
        };
        (ifindex, (port, is_marked))
    }

    #[test]
    fn traffic_moves_only_when_the_successor_loses_its_mark() {
        for (is_old_marked, is_new_marked, expected) in [
            (false, false, None),
            (false, true, Some((8, 7))),
            (true, true, Some((8, 7))),
            (true, false, Some((7, 8))),
        ] {
            let found = find(&BTreeMap::from([
                port(7, &["10.40.0.2"], is_old_marked),
                port(8, &["10.40.0.3", "10.40.0.2"], is_new_marked),
                port(9, &["10.40.0.4"], true),
            ]));

            let pairs = found.values().map(|own| (own.giver, own.taker));
            assert_eq!(Vec::from_iter(pairs), Vec::from_iter(expected));
        }
    }
}
