//! Neighbours that share an address, and neighbours behind interfaces that look like those of
//! containers.

use anyhow::{Result, ensure};
use weave_tests::endpoints::{attach_all, wait_all_pings, wait_broadcast_answers};
use weave_tests::lab::{Host, Lab, Nat, Plan, SiteLink, Underlay, Wiring, netns};
use weave_tests::process::{LIMIT, wait_for};

const FAST: &str = "established unencrypted fastdp";
const INIT: &str = "--ipalloc-init=consensus=3";

/// Checks that all containers reach each other, by unicast and by broadcast.
fn check_traffic(lab: &Lab) -> Result<()> {
    let ends = attach_all(lab)?;
    wait_all_pings(&ends)?;
    (0..ends.len()).try_for_each(|from| wait_broadcast_answers(&ends, from))
}

/// Only the host to which the ports are forwarded has the fast path. The relay used to take the one
/// with the higher name for both.
#[test]
#[ignore = "needs root"]
fn hosts_behind_one_nat_address_reach_each_other_through_a_relay() {
    Plan::mesh(3)
        .trusted()
        .underlay(Underlay::Ipv4)
        .test("one-address", |lab: &Lab| {
            let (public, first, second) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
            let _site = lab.site(&[first, second], Wiring::default().nat(Nat::ForwardsPorts))?;

            public.launch(&[INIT])?;
            for (host, state) in [(first, FAST), (second, "established unencrypted sleeve")] {
                // With discovery, the two would connect over their LAN.
                host.launch(&[INIT, "--no-discovery", &public.address().to_string()])?;
                public.wait_connection_to(host, &[state])?;
            }
            check_traffic(lab)
        });
}

#[test]
#[ignore = "needs root"]
fn hosts_with_one_address_and_two_ports_both_have_the_fast_path() {
    let plan = Plan::mesh(3)
        .trusted()
        .underlay(Underlay::Ipv4)
        .without_firewall();
    plan.test("two-ports", |lab: &Lab| {
        let (public, first, second) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let site = lab.site(&[first, second], Wiring::default().nat(Nat::ForwardsPorts))?;
        let ports = "meta l4proto { tcp, udp } th dport { 7783, 7784 }";
        let rule = format!(
            "add rule inet nat arriving iifname wan {ports} dnat ip to {}",
            second.address()
        );
        netns::run_in(site.router(), &["nft", &rule])?.ok()?;

        first.launch(&[INIT, "--no-discovery"])?;
        second.launch(&[INIT, "--no-discovery", "--port=7783"])?;
        let address = site.public_address(first);
        public.launch(&[INIT, &address.to_string(), &format!("{address}:7783")])?;
        public.wait_connections(2, FAST)?;
        check_traffic(lab)
    });
}

/// Waits until `status` and `doctor` name a dropped sender, or until neither does.
fn wait_dropped(host: &Host, sender: &str, is_dropped: bool) -> Result<()> {
    let text = format!("own firewall rules drop what {sender} sends");
    wait_for("status and doctor", LIMIT, || {
        for command in ["status", "doctor"] {
            let printed = host.weave(&[command])?.stdout;
            ensure!(
                !printed.is_empty() && printed.contains(&text) == is_dropped,
                "{printed}"
            );
        }
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn a_peer_behind_a_tap_is_named_while_it_is_dropped_and_admitted_once_it_is_given() {
    let tap = Wiring::default().link(SiteLink::Tap);
    for (name, underlay, wiring) in [
        ("tap", Underlay::Ipv4, tap),
        ("tap-bridged", Underlay::Ipv6, tap.bridged()),
    ] {
        Plan::mesh(2)
            .trusted()
            .dual_stack()
            .underlay(underlay)
            .test(name, |lab: &Lab| {
                let (inside, outside) = (lab.host(1)?, lab.host(2)?);
                let _site = lab.site(&[inside], wiring)?;

                let peer = outside.address().to_string();
                inside.launch(&["--ipalloc-init=consensus=2"])?;
                outside.launch(&[&inside.address().to_string()])?;
                wait_dropped(inside, &peer, true)?;

                inside.weave(&["connect", &peer])?.ok()?;
                inside.wait_connection_to(outside, &[FAST])?;
                wait_dropped(inside, &peer, false)?;
                check_traffic(lab)?;
                let log = inside.log();
                ensure!(!log.contains("had been changed"), "{log}");

                inside.weave(&["forget", &peer])?.ok()?;
                wait_for("the interface to be closed again", LIMIT, || {
                    let rules = inside.sh("nft list chain inet weave to_host")?;
                    Ok((!rules.contains("vpn0") && !rules.contains("vmbr0")).then_some(()))
                })
            });
    }
}
