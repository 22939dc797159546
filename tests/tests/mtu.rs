//! Hosts and paths with different MTUs use the fast path, and packets of containers are never
//! silently dropped for their size.

use anyhow::{Result, ensure};
use weave_tests::endpoints::{
    Endpoint, attach_all, first_and_last, keep_busy, ping_size, wait_all_pings,
};
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::traffic::bulk_tcp;

const FAST: &str = "established unencrypted fastdp";

/// Checks that pings of 3,000 bytes arrive, with and without fragmentation by the sender, and that
/// TCP works.
fn check_all_sizes(from: &Container, to: &Endpoint) -> Result<()> {
    for df in ["want", "dont"] {
        let what = format!(
            "responses to large pings from {} to {} ({df})",
            from.netns(),
            to.ip
        );
        wait_for(&what, LIMIT, || {
            ping_size(from, to.ip, 3000, df)?.ok().map(Some)
        })?;
    }

    bulk_tcp(from.netns(), to.container.netns(), to.ip, 1 << 20)
}

/// Checks that `doctor` does not mistake a small MTU for a firewall that blocks packets.
fn no_firewall_finding(host: &Host) -> Result<()> {
    // `doctor` also suspects a firewall until the peers' reports of their established connections
    // have arrived.
    wait_for("doctor to suspect no firewall", LIMIT, || {
        let printed = host.weave(&["doctor"])?.findings()?;
        ensure!(!printed.contains("firewall"), "{printed}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn hosts_with_different_mtus() {
    Plan::mesh(3).trusted().test("unequal", |lab: &Lab| {
        for (host, mtu) in lab.hosts().iter().zip([9000, 1500, 1400]) {
            lab.set_mtu(host, mtu)?;
        }
        lab.disable_offloads()?;
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;

        // All connections use the fast path, and packets of every size pass between all containers.
        for host in lab.hosts() {
            host.wait_connections(2, FAST)?;
            no_firewall_finding(host)?;
        }
        for from in &ends {
            for to in ends.iter().filter(|to| to.ip != from.ip) {
                check_all_sizes(&from.container, to)?;
            }
        }

        // The host with jumbo frames shows why its connection has a smaller MTU.
        let first = lab.host(1)?;
        first.wait_connection_to(
            lab.host(2)?,
            &["mtu=1408", "mtu-limited=\"the peer's overlay MTU is 1408\""],
        )?;

        // Large packets of the host itself also arrive, although they take the bridge.
        first.weave(&["expose"])?.ok()?;
        let (_, Endpoint { ip: target, .. }) = first_and_last(&ends)?;
        wait_for("responses to large pings from the host", LIMIT, || {
            let words = [
                "ping",
                "-c",
                "2",
                "-i",
                "0.2",
                "-W",
                "1",
                "-s",
                "3000",
                &target.to_string(),
            ];
            first.exec(&words)?.ok().map(Some)
        })?;
        Ok(())
    });
}

/// The first and the middle host have an MTU of 9000, the last has 1500. The first reaches the last
/// only by relay.
#[test]
#[ignore = "needs root"]
fn packets_are_relayed_to_a_host_with_a_smaller_mtu() {
    Plan::mesh(3).trusted().test("unequal-relay", |lab: &Lab| {
        let [first, middle, last] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        lab.set_mtu(first, 9000)?;
        lab.set_mtu(middle, 9000)?;
        lab.disable_offloads()?;
        let _block = lab.block_all(first, last)?;

        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        middle.wait_connections(2, FAST)?;

        let (near, far) = first_and_last(&ends)?;
        check_all_sizes(&near.container, far)?;
        check_all_sizes(&far.container, near)
    });
}

#[test]
#[ignore = "needs root"]
fn the_fast_path_adapts_to_a_smaller_path_mtu() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("lowmtu", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;

            let (near, far) = first_and_last(&ends)?;
            for (host, other) in [(first, second), (second, first)] {
                host.wait_connection_to(other, &[FAST, "mtu=1408"])?;
            }

            // The path starts to drop packets above 1400 bytes silently, and both hosts detect
            // this. VXLAN needs 50 of these bytes over IPv4, and 70 over IPv6.
            let mtu = if first.address().is_ipv4() {
                "mtu=1350"
            } else {
                "mtu=1330"
            };
            let _traffic = keep_busy(near, far)?;
            let block = lab.drop_longer_than(1400)?;
            for (host, other) in [(first, second), (second, first)] {
                host.wait_connection_to(
                    other,
                    &[FAST, mtu, "mtu-limited=\"the path's MTU is 1400\""],
                )?;
                no_firewall_finding(host)?;
            }
            ensure!(block.dropped()? > 0, "the firewall dropped nothing");

            check_all_sizes(&near.container, far)?;
            check_all_sizes(&far.container, near)?;

            // The check is repeated, because a late heartbeat moves the connection to sleeve for a
            // while, and `doctor` does not report the path MTU meanwhile.
            wait_for("doctor to report the path MTU", LIMIT, || {
                let printed = first.weave(&["doctor"])?.findings()?;
                ensure!(printed.contains("path MTU of 1400 to h2"), "{printed}");
                Ok(Some(()))
            })?;
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn the_fast_path_adapts_to_a_smaller_mtu_of_an_interface() {
    Plan::mesh(2).trusted().test("lowmtu-link", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        lab.disable_offloads()?;
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        let (near, far) = first_and_last(&ends)?;
        let _traffic = keep_busy(near, far)?;

        // One host's kernel knows the new MTU. The other host measures it; its port may pass the
        // length of a VLAN tag more.
        lab.set_mtu(second, 1300)?;
        let mtu = if first.address().is_ipv4() {
            "mtu=125"
        } else {
            "mtu=123"
        };
        second.wait_connection_to(first, &[FAST, mtu])?;
        first.wait_connection_to(second, &[FAST, mtu])?;

        check_all_sizes(&near.container, far)?;
        check_all_sizes(&far.container, near)
    });
}
