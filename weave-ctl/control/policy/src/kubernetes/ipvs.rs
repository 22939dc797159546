//! Rules in nftables for a node whose kube-proxy uses IPVS (control.md 6.6).
//!
//! IPVS translates a packet only after the host has accepted it for one of its own addresses. The
//! BPF programs therefore let pods send to the addresses of Services and to the NodePorts
//! ([`EgressExemption::is_translated`]), and check each packet when it leaves the host again. The
//! chains here cover what those programs cannot see: packets that never leave, and packets that
//! arrive from outside with the address of a pod.

use std::net::IpAddr;

use weave_types::nft_table::TableContent;
use weave_types::text::Append as _;

use super::node_ports::NODE_PORT_RANGE;
use crate::Direction;
use crate::document::join;
use crate::netfilter::family;
use crate::rules::{Decision, RuleSet};
use crate::workload::Workload;
use crate::world::{EgressExemption, World};

/// Priority of a chain that sees packets before IPVS, whose input hooks have priorities 98 and 99.
const BEFORE_IPVS: i32 = 10;
/// Priority of a chain that sees the packets that IPVS delivers locally, with their translated
/// destination.
const AFTER_IPVS: i32 = 200;

/// Writes the chains of an `inet` table, if kube-proxy uses IPVS.
pub(super) fn write(content: &mut TableContent, world: &World, bridge: &str) {
    if !world.has_ipvs() {
        return;
    }

    // Drop requests that arrive from outside with the address of a pod, before IPVS translates them.
    content.chain("ipvs_source", forged_sources(world));
    let select = select_exempt(world, "ipvs_source");
    let rules = format!("iifname {{ \"{bridge}\", \"lo\" }} return\n{select}");
    content.base_chain("before_ipvs", ("filter", "input", BEFORE_IPVS), rules);

    // Apply the egress rules of pods to requests that IPVS delivers to this host itself.
    content.chain("ipvs_delivered", host_backends(world));
    let select = select_exempt(world, "ipvs_delivered");
    let rules = format!("iifname != \"{bridge}\" return\n{select}");
    content.base_chain("after_ipvs", ("filter", "input", AFTER_IPVS), rules);
}

/// Returns rules that go to `chain` for requests whose client has asked for the address of a
/// Service, or for a NodePort.
///
/// A cluster can have thousands of Services, so the rules exclude the host's other addresses
/// instead of listing the Services. Untracked packets, which belong to neighbour discovery, are
/// skipped.
fn select_exempt(world: &World, chain: &str) -> String {
    let (first, last) = NODE_PORT_RANGE.into_inner();

    let mut skip_other_addresses = String::new();
    for address in &world.host {
        if world.exempt.get(address) != Some(&EgressExemption::VirtualServer) {
            let ip = family((*address).into());
            writeln!(
                skip_other_addresses,
                "ct original {ip} daddr {address} return"
            );
        }
    }

    format!(
        r#"
        ct direction reply return
        ct state untracked return
        fib daddr type != local return
        meta l4proto {{ tcp, udp, sctp }} ct original proto-dst {first}-{last} goto {chain}
        {skip_other_addresses}
        goto {chain}
        "#
    )
}

/// Returns rules that drop packets with a forged pod source address, which network policy would
/// otherwise attribute to that pod.
fn forged_sources(world: &World) -> String {
    let mut rules = String::new();
    for subnet in &world.subnets {
        let ip = family(subnet.ip().into());
        writeln!(rules, "{ip} saddr {subnet} counter drop");
    }

    rules
}

/// Returns rules that let each pod with egress rules reach only those endpoints on this host that
/// its rules allow.
fn host_backends(world: &World) -> String {
    let mut rules = String::new();
    for (ifindex, port) in &world.ports {
        let Some(workload) = port
            .workload
            .as_deref()
            .filter(|_| world.restricts_egress(*ifindex))
        else {
            continue;
        };

        for &pod in &port.addresses {
            let ip = family(pod.into());
            let allowed = allowed_backends(world, workload, pod);
            if !allowed.is_empty() {
                let allowed = join(allowed, ", ");
                writeln!(
                    rules,
                    "{ip} saddr {pod} {ip} daddr . meta l4proto . th dport {{ {allowed} }} return"
                );
            }
            writeln!(rules, "{ip} saddr {pod} counter drop");
        }
    }

    rules
}

/// Returns the endpoints on this host that a pod may connect to, as elements of an nftables set.
fn allowed_backends(world: &World, workload: &Workload, pod: IpAddr) -> Vec<String> {
    let rules = RuleSet::for_forwarding(world, workload, Direction::Egress);

    let mut allowed = Vec::new();
    for &(address, port) in &world.host_backends {
        // Clear the exemption. It only applies before translation, but an endpoint may happen to
        // have an exempt address or port.
        let mut server = world.remote(address);
        server.exemption = None;

        let is_denied = matches!(rules.decide_for(&server, port), Decision::Denied(_));
        if address.is_ipv4() == pod.is_ipv4() && !is_denied {
            allowed.push(format!("{address} . {} . {}", port.protocol, port.number));
        }
    }

    allowed
}
