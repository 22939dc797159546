//! Hosts that reach each other over IPv6, and hosts of which some have only IPv4 and some only
//! IPv6.

use std::fs;

use anyhow::ensure;
use weave_tests::endpoints::{
    attach_all, bulk_tcp_both_ways, first_and_last, implied_ipv6, keep_busy, wait_all_pings,
    wait_broadcast_answers, wait_large_ping,
};
use weave_tests::lab::{Lab, Plan, Underlay, netns};

const BULK: usize = 8 << 20;
const FAST: &str = "established unencrypted fastdp";
const SLEEVE: &str = "established unencrypted sleeve";

/// The second host has two interfaces, so that only the zone identifies the link of a link-local
/// address.
#[test]
#[ignore = "needs root"]
fn hosts_connect_by_link_local_addresses() {
    Plan::line(3)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Ipv4)
        .test("link-local", |lab: &Lab| {
            let (first, middle, last) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
            for (host, device, address) in [
                (first, "eth0", "fe80::1/64"),
                (middle, "eth0", "fe80::2/64"),
                (middle, "eth1", "fe80::2/64"),
                (last, "eth0", "fe80::1/64"),
            ] {
                host.exec(&["ip", "address", "flush", "dev", device])?
                    .ok()?;
                host.exec(&["ip", "address", "add", address, "dev", device, "nodad"])?
                    .ok()?;
            }

            let init = "--ipalloc-init=consensus=3";
            first.launch(&[init])?;
            last.launch(&[init])?;
            middle.launch(&[init, "fe80::1%eth0", "[fe80::1%eth1]:6783"])?;
            middle.wait_connections(2, SLEEVE)?;
            last.wait_connection_to(middle, &[SLEEVE, "link-local"])?;

            // Containers at both ends of the line reach each other through the second host.
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;
            let (first_end, last_end) = first_and_last(&ends)?;
            bulk_tcp_both_ways(first_end, last_end, 1 << 20)?;
            wait_large_ping(&first_end.container, last_end.ip)
        });
}

/// The second host has both families, and relays between the other two.
#[test]
#[ignore = "needs root"]
fn hosts_with_ipv4_and_hosts_with_ipv6_are_joined() {
    let plan = Plan::mesh(3)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Ipv4)
        .host_underlay(2, Underlay::Both)
        .host_underlay(3, Underlay::Ipv6);
    plan.test("mixed", |lab: &Lab| {
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        lab.host(2)?.wait_connections(2, FAST)?;

        let (first, last) = first_and_last(&ends)?;
        bulk_tcp_both_ways(first, last, BULK)?;
        bulk_tcp_both_ways(last, first, BULK)?;
        wait_large_ping(&first.container, last.ip)?;
        wait_large_ping(&last.container, first.ip)?;
        wait_broadcast_answers(&ends, 0)?;
        wait_large_ping(&first.container, implied_ipv6(last.ip))?;

        // No host dials addresses of a family that it lacks, until it gets one. Addresses of the
        // bridge do not count.
        for host in [lab.host(1)?, lab.host(3)?] {
            host.weave(&["expose"])?.ok()?;
            wait_all_pings(&ends)?;
            let page = host.weave(&["status", "connections"])?.ok()?;
            let direct = page.lines().filter(|line| !line.contains("relayed"));
            ensure!(direct.count() == 1, "{page}");
        }

        let add = ["ip", "address", "add", "172.30.0.3/24", "dev", "eth0"];
        lab.host(3)?.exec(&add)?.ok()?;
        lab.host(3)?.wait_connections(2, FAST)
    });
}

/// The first host has a private `/etc/hosts`, which gives the second host an IPv6 and an IPv4
/// address.
#[test]
#[ignore = "needs root"]
fn a_dual_stack_peer_name_falls_back_from_ipv6_to_ipv4() {
    let plan = Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Both);
    plan.test("names", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (ipv4, ipv6) = (second.ipv4()?, second.ipv6()?);
        let hosts = first.data_dir().join("hosts");
        fs::write(
            &hosts,
            format!("{ipv6} second.weave.test\n{ipv4} second.weave.test\n"),
        )?;

        second.launch(&[])?;
        first.launch_with_hosts_file(&hosts, &["second.weave.test"])?;
        // IPv6 is preferred, and no second connection is opened over IPv4.
        first.wait_connection_to(second, &[FAST, &format!("-> [{ipv6}]:6783")])?;
        first.wait_connections(1, FAST)?;

        // When the IPv6 address disappears, the hosts reconnect over IPv4.
        netns::ip(&[
            "-n",
            second.netns(),
            "address",
            "del",
            &format!("{ipv6}/64"),
            "dev",
            "eth0",
        ])?;
        first.wait_connection_to(second, &[FAST, &format!("{ipv4}:")])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)
    });
}

#[test]
#[ignore = "needs root"]
fn hosts_find_each_other_over_ipv6() {
    Plan::mesh(4)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Ipv6)
        .test("ipv6-discovery", |lab: &Lab| {
            // Each host is given only one peer.
            lab.launch_all(&[])?;
            for host in lab.hosts() {
                host.wait_connections(3, FAST)?;
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn the_fast_path_adapts_to_a_smaller_path_mtu_over_ipv6() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(Underlay::Ipv6)
        .test("ipv6-lowmtu", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;

            // The default MTU leaves room for ESP, and for an IPv6 header, which is 20 bytes
            // longer.
            first.wait_connection_to(second, &[FAST, "mtu=1388"])?;

            // Both hosts detect a smaller path MTU and stay on the fast path: 1330 = 1400 - 70
            // (VXLAN over IPv6).
            let (near, far) = first_and_last(&ends)?;
            let _traffic = keep_busy(near, far)?;
            let _block = lab.drop_longer_than(1400)?;
            let mtu_limit = [FAST, "mtu=1330", "mtu-limited=\"the path's MTU is 1400\""];
            first.wait_connection_to(second, &mtu_limit)?;
            second.wait_connection_to(first, &mtu_limit)?;
            wait_large_ping(&near.container, far.ip)
        });
}
