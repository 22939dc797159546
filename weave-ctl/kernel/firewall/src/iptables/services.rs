//! Rules of iptables that accept the translated connections of services.
//!
//! iptables has no sets, and cannot see the mark that nftables gives these packets. So the rules are
//! in chains that only translated packets enter, and grow with ports plus addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_types::text::Append as _;

use crate::service::Protocol;
use crate::service::rules::Listener;

/// Chain for all translated packets.
pub(super) const SERVICES: &str = "WEAVE-SERVICES";
/// Chain with the ports of the addresses that have the most services in common.
pub(super) const PORTS: &str = "WEAVE-SERVICE-PORTS";

/// Returns both chains as input for `iptables-restore`.
pub(super) fn chains<'a>(listeners: impl Iterator<Item = &'a Listener>) -> String {
    let mut groups = BTreeMap::<&BTreeSet<IpAddr>, BTreeSet<(Protocol, u16)>>::new();
    for listener in listeners {
        let ports = groups.entry(&listener.addresses).or_default();
        ports.insert((listener.protocol, listener.port));
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(addresses, ports)| addresses.len() * ports.len());

    let mut text = format!(":{SERVICES} - [0:0]\n:{PORTS} - [0:0]\n");
    let translated = "-m conntrack --ctstate DNAT";
    if let Some((addresses, ports)) = groups.pop() {
        for ip in addresses {
            writeln!(
                text,
                "-A {SERVICES} {translated} --ctorigdst {ip} -j {PORTS}"
            );
        }
        for ports in port_options(ports) {
            writeln!(text, "-A {PORTS} {translated} {ports} -j ACCEPT");
        }
    }

    for (addresses, ports) in groups {
        for ports in port_options(ports) {
            for ip in addresses {
                writeln!(
                    text,
                    "-A {SERVICES} {translated} --ctorigdst {ip} {ports} -j ACCEPT"
                );
            }
        }
    }

    text
}

/// Returns the options that match each run of consecutive ports.
fn port_options(ports: BTreeSet<(Protocol, u16)>) -> Vec<String> {
    let ports: Vec<_> = ports.into_iter().collect();

    ports
        .chunk_by(|a, b| a.0 == b.0 && a.1 + 1 == b.1)
        .filter_map(|run| run.first().zip(run.last()))
        .map(|((protocol, first), (_, last))| {
            format!("--ctproto {protocol} --ctorigdstport {first}:{last}")
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_grow_with_ports_plus_addresses() {
        let listener = |addresses: std::ops::Range<u8>, port| Listener {
            addresses: addresses.map(|last| [192, 0, 2, last].into()).collect(),
            port,
            protocol: Protocol::Tcp,
        };
        let everywhere = [80, 81, 82, 443].map(|port| listener(1..11, port));
        let text = chains(everywhere.iter().chain([&listener(5..6, 22)]));

        assert_eq!(text.matches("-A ").count(), 10 + 2 + 1, "{text}");
        assert!(text.contains("--ctorigdstport 80:82 -j ACCEPT"), "{text}");
        assert!(
            text.contains("192.0.2.5 --ctproto tcp --ctorigdstport 22:22"),
            "{text}"
        );
    }
}
