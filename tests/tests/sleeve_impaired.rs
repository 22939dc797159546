//! Sleeve on impaired networks: small or changing MTU, dropped fragments, packet loss, and new
//! addresses.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{
    Endpoint, attach_all, bulk_tcp_between, bulk_tcp_both_ways, connection_address, first_and_last,
    wait_all_pings, wait_large_ping,
};
use weave_tests::impair::{Impairments, Relay};
use weave_tests::lab::{Lab, Options, Plan, netns};
use weave_tests::sleeve::{ENCRYPTED, cases};
use weave_tests::soak::Soak;

/// Launches all daemons, attaches a container on each host, and waits until all connections have
/// the given state.
fn launch_and_attach(lab: &Lab, state: &str) -> Result<Vec<Endpoint>> {
    lab.launch_all(&[])?;
    let ends = attach_all(lab)?;
    wait_all_pings(&ends)?;
    for host in lab.hosts() {
        host.wait_connections(1, state)?;
    }
    Ok(ends)
}

#[test]
#[ignore = "needs root"]
fn traffic_passes_if_packets_over_700_bytes_are_dropped() {
    let sealed = Plan::mesh(2).options(Options::new().arg("--no-esp"));
    for (name, plan, state) in [
        (
            "lowmtu",
            Plan::mesh(2).trusted(),
            "established unencrypted fastdp",
        ),
        ("lowmtu-sealed", sealed, ENCRYPTED),
    ] {
        plan.test(name, |lab: &Lab| {
            let block = lab.drop_longer_than(700)?;
            let ends = launch_and_attach(lab, state)?;

            let (near, far) = first_and_last(&ends)?;
            wait_large_ping(&near.container, far.ip)?;
            wait_large_ping(&far.container, near.ip)?;
            ensure!(block.dropped()? > 0, "the firewall dropped no packets");
            bulk_tcp_both_ways(near, far, 1 << 20)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn sleeve_adapts_to_a_smaller_path_mtu_without_notification() {
    for (name, plan, state) in cases("shrink", Plan::mesh(2)) {
        plan.test(&name, |lab: &Lab| {
            lab.disable_offloads()?;
            let ends = launch_and_attach(lab, state)?;
            let (near, far) = first_and_last(&ends)?;
            bulk_tcp_both_ways(near, far, 1 << 20)?;

            // Halfway through a transfer, the path starts to drop long packets without sending ICMP
            // errors.
            let mut block = None;
            bulk_tcp_between(near, far, 16 << 20, || {
                block = Some(lab.drop_longer_than(1300)?);
                Ok(())
            })?;
            wait_large_ping(&near.container, far.ip)?;
            let dropped = block
                .context("the firewall rule was not added")?
                .dropped()?;
            ensure!(dropped > 0, "the firewall dropped no packets");
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs root"]
fn sleeve_adapts_to_a_smaller_mtu_of_the_interface() {
    for (name, plan, state) in cases("shrink-link", Plan::mesh(2)) {
        plan.test(&name, |lab: &Lab| {
            let ends = launch_and_attach(lab, state)?;
            let (near, far) = first_and_last(&ends)?;
            bulk_tcp_both_ways(near, far, 1 << 20)?;

            // Halfway through a transfer, the MTU of both underlay interfaces shrinks.
            bulk_tcp_between(near, far, 16 << 20, || {
                for host in lab.hosts() {
                    netns::ip(&["-n", host.netns(), "link", "set", "eth0", "mtu", "1300"])?;
                }
                Ok(())
            })?;
            wait_large_ping(&near.container, far.ip)?;
            bulk_tcp_both_ways(near, far, 1 << 20)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn sleeve_works_if_fragments_are_dropped() {
    for (name, plan, state) in cases("fragments", Plan::mesh(2)) {
        plan.test(&name, |lab: &Lab| {
            let block = lab.drop_fragments()?;
            let ends = launch_and_attach(lab, state)?;

            let (near, far) = first_and_last(&ends)?;
            wait_large_ping(&near.container, far.ip)?;
            wait_large_ping(&far.container, near.ip)?;
            bulk_tcp_both_ways(near, far, 4 << 20)?;

            // Sleeve need not send any fragment, so a ping between the hosts shows that the rule
            // works.
            let other = lab.host(2)?.address().to_string();
            lab.host(1)?
                .exec(&["ping", "-c", "1", "-W", "0.2", "-s", "3000", &other])?;
            ensure!(block.dropped()? > 0, "the firewall dropped no fragments");
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs root"]
fn sleeve_continues_after_an_underlay_address_changed() {
    for (name, plan, state) in cases("roam", Plan::mesh(2)) {
        plan.test(&name, |lab: &Lab| {
            let ends = launch_and_attach(lab, state)?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);

            netns::ip(&["-n", second.netns(), "addr", "flush", "dev", "eth0"])?;
            netns::ip(&[
                "-n",
                second.netns(),
                "addr",
                "add",
                "172.30.0.102/24",
                "dev",
                "eth0",
            ])?;

            first.wait_connection_to(second, &["172.30.0.102:", state])?;
            wait_all_pings(&ends)?;
            let (near, far) = first_and_last(&ends)?;
            bulk_tcp_both_ways(near, far, 1 << 20)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn sleeve_works_with_lost_reordered_and_duplicated_packets() {
    for (name, plan, state) in cases("rough", Plan::mesh(2)) {
        plan.test(&name, |lab: &Lab| {
            // The three rates are percentages of packets.
            let impairments = Impairments {
                loss: 5,
                reorder: 10,
                duplicate: 5,
                seed: 11,
            };
            let relay = Relay::start(lab, lab.host(1)?, impairments)?;
            let ends = launch_and_attach(lab, state)?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            let connection = connection_address(first, second)?;

            let (near, far) = first_and_last(&ends)?;
            bulk_tcp_both_ways(near, far, 4 << 20)?;
            wait_large_ping(&near.container, far.ip)?;

            let now = connection_address(first, second)?;
            ensure!(
                now == connection,
                "the connection was replaced: {connection} before, {now} after"
            );

            let counts = relay.counts();
            ensure!(
                counts.lost > 0 && counts.reordered > 0 && counts.duplicated > 0,
                "the network was not impaired: {counts:?}"
            );

            for host in lab.hosts() {
                // Late and duplicated packets must not be taken for forged or malformed ones.
                let counters = host.report()?.sleeve.unwrap().counters;
                ensure!(
                    counters["drop_forged"] == 0 && counters["drop_malformed"] == 0,
                    "{}: {counters:?}",
                    host.name()
                );
            }
            Ok(())
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_short_soak_test_finds_no_problem() {
    // The unencrypted and the encrypted test run at the same time, as in the long version (`cargo
    // xtask soak`).
    std::thread::scope(|scope| {
        for (name, is_encrypted) in [("soak", false), ("soak-sealed", true)] {
            scope.spawn(move || {
                let mut soak = Soak::new(is_encrypted, Duration::from_secs(15));
                // Allow 16 MB of memory growth instead of 4, because buffers are still filling up
                // in such a short run.
                soak.growth = 16.0;
                soak.plan(Plan::mesh(2))
                    .test(name, |lab: &Lab| soak.run(lab).map(drop));
            });
        }
    });
}
