//! Traffic between containers on different hosts: full mesh, relayed paths, XDP, MTU, and address
//! changes of the underlay.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use weave_tests::endpoints::{
    attach_all, bulk_tcp_both_ways, first_and_last, ping_size, wait_all_pings,
    wait_broadcast_answers,
};
use weave_tests::lab::{Container, Host, Lab, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::traffic::bulk_tcp;

/// Bytes that each TCP test sends.
const TCP_BYTES: usize = 64 << 20;

#[test]
#[ignore = "needs root"]
fn containers_on_two_hosts_reach_each_other() {
    Plan::mesh(2).trusted().test("two-hosts", |lab: &Lab| {
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        for host in lab.hosts() {
            host.wait_connections(1, "established unencrypted fastdp")?;
        }

        let [near, far] = ends.as_slice() else {
            anyhow::bail!("the lab does not have two hosts")
        };
        bulk_tcp_both_ways(near, far, TCP_BYTES)?;

        // `status peers` lists both hosts with peer name and nickname.
        let peers = lab.host(1)?.weave(&["status", "peers"])?.ok()?;
        for host in lab.hosts() {
            let expected = format!("{}({})", host.peer_name(), host.name());
            ensure!(
                peers.contains(&expected),
                "{expected} is missing in\n{peers}"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn containers_run_their_own_tunnel_through_the_overlay() {
    for (options, overlay) in [(&[][..], "fastdp"), (&["--no-fastdp"], "sleeve")] {
        Plan::mesh(2).trusted().test("nested", |lab: &Lab| {
            lab.launch_all(options)?;
            let ends = attach_all(lab)?;
            for host in lab.hosts() {
                host.wait_connections(1, &format!("established unencrypted {overlay}"))?;
            }
            wait_all_pings(&ends)?;

            // Each container creates a VXLAN tunnel to the other, so TCP is encapsulated twice.
            for (index, end) in ends.iter().enumerate() {
                let (remote, number) = (ends[1 - index].ip, index + 1);
                let script = format!(
                    "ip link add inner up type vxlan id 5 remote {remote} dstport 4789 dev ethwe
                     ip address add 192.168.7.{number}/24 dev inner"
                );
                end.container.exec(&["sh", "-ec", &script])?.ok()?;
            }

            bulk_tcp(
                ends[0].container.netns(),
                ends[1].container.netns(),
                Ipv4Addr::new(192, 168, 7, 2),
                2 << 20,
            )
        });
    }
}

#[test]
#[ignore = "needs root"]
fn containers_on_one_host_reach_each_other() {
    Plan::mesh(1).test("one-host", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;

        let (near, far) = (host.endpoint("c1")?, host.endpoint("c2")?);
        ensure!(
            near.ip != far.ip,
            "both containers got the address {}",
            near.ip
        );
        near.container.wait_ping(far.ip)?;
        bulk_tcp_both_ways(&near, &far, TCP_BYTES)
    });
}

#[test]
#[ignore = "needs root"]
fn five_hosts_connect_and_allocate_distinct_addresses() {
    Plan::mesh(5).trusted().test("five", |lab: &Lab| {
        // Each host is given the address of one other host only.
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        let distinct: BTreeSet<Ipv4Addr> = ends.iter().map(|end| end.ip).collect();
        ensure!(
            distinct.len() == 5,
            "an address was allocated twice: {ends:?}"
        );

        for host in lab.hosts() {
            host.wait_connections(4, "established unencrypted fastdp")?;
        }
        wait_all_pings(&ends)
    });
}

#[test]
#[ignore = "needs root"]
fn packets_between_the_ends_of_a_line_are_relayed() {
    Plan::line(3).trusted().test("line", |lab: &Lab| {
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        lab.host(1)?
            .wait_connections(1, "established unencrypted fastdp")?;
        lab.host(2)?
            .wait_connections(2, "established unencrypted fastdp")?;

        let [first, _, last] = ends.as_slice() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        bulk_tcp_both_ways(first, last, TCP_BYTES)?;
        wait_broadcast_answers(&ends, 0)
    });
}

#[test]
#[ignore = "needs root"]
fn traffic_passes_with_xdp() {
    for mode in ["generic", "native"] {
        Plan::line(3)
            .trusted()
            .test(&format!("xdp-{mode}"), |lab: &Lab| {
                lab.launch_all(&[&format!("--xdp={mode}")])?;
                let ends = attach_all(lab)?;
                wait_all_pings(&ends)?;
                lab.host(2)?.sh("ip link show eth0 | grep xdp")?;

                let [first, middle, last] = ends.as_slice() else {
                    anyhow::bail!("the lab does not have three hosts")
                };
                bulk_tcp(
                    first.container.netns(),
                    middle.container.netns(),
                    middle.ip,
                    8 << 20,
                )?;
                bulk_tcp(
                    first.container.netns(),
                    last.container.netns(),
                    last.ip,
                    8 << 20,
                )
            });
    }
}

#[test]
#[ignore = "needs root"]
fn traffic_resumes_when_a_link_is_up_again() {
    Plan::mesh(2).trusted().test("cut", |lab: &Lab| {
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        let [near, far] = ends.as_slice() else {
            anyhow::bail!("the lab does not have two hosts")
        };

        lab.link(lab.host(2)?, false)?;
        near.container.no_ping(far.ip)?;
        lab.link(lab.host(2)?, true)?;
        wait_all_pings(&ends)
    });
}

fn mtu_of(container: &Container) -> Result<u32> {
    let link = netns::ip(&["-n", container.netns(), "-o", "link", "show", "ethwe"])?;
    let mtu = link
        .split(" mtu ")
        .nth(1)
        .and_then(|rest| rest.split(' ').next());
    mtu.and_then(|mtu| mtu.parse().ok())
        .with_context(|| format!("{link:?} contains no MTU"))
}

#[test]
#[ignore = "needs root"]
fn packets_above_the_mtu_are_refused_or_fragmented() {
    Plan::mesh(2).trusted().test("mtu", |lab: &Lab| {
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;

        // Wait for the fast path: the pings below are sent only once, and on sleeve a stalled
        // daemon could lose them.
        for host in lab.hosts() {
            host.wait_connections(1, "established unencrypted fastdp")?;
        }

        let (first, last) = first_and_last(&ends)?;
        let (near, far, target) = (&first.container, &last.container, &last.ip);

        // A packet as large as the MTU passes with the DF flag (`do`).
        let mtu = mtu_of(near)?;
        ensure!(
            (1300..1500).contains(&mtu),
            "the overlay MTU is {mtu} with an underlay MTU of 1500"
        );
        ping_size(near, *target, mtu, "do")?
            .ok()
            .context("a packet as large as the MTU was lost")?;

        // The container raises its MTU above that of the overlay. Its large packets are refused if
        // they have the DF flag, and fragmented otherwise.
        netns::ip(&["-n", near.netns(), "link", "set", "ethwe", "mtu", "3000"])?;
        let refused = ping_size(near, *target, 2500, "do")?;
        ensure!(
            !refused.success(),
            "a packet of 2500 bytes passed despite its DF flag"
        );
        ensure!(
            refused.stdout.contains("Frag needed") || refused.stderr.contains("too long"),
            "{refused}"
        );

        ping_size(near, *target, 2500, "dont")?
            .ok()
            .context("a packet without the DF flag was not fragmented")?;
        bulk_tcp(near.netns(), far.netns(), *target, 1 << 20)
            .context("TCP did not learn the path MTU")?;
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_overlay_mtu_follows_the_underlay_or_the_option() {
    // Jumbo frames in the underlay raise the overlay MTU.
    Plan::mesh(2)
        .trusted()
        .mtu(9000)
        .test("jumbo", |lab: &Lab| {
            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;

            // Wait for the fast path: the pings below are sent only once, and on sleeve a stalled
            // daemon could lose them.
            for host in lab.hosts() {
                host.wait_connections(1, "established unencrypted fastdp")?;
            }

            let [near, far] = ends.as_slice() else {
                anyhow::bail!("the lab does not have two hosts")
            };
            let mtu = mtu_of(&near.container)?;
            ensure!(
                (8500..9000).contains(&mtu),
                "the overlay MTU is {mtu} with an underlay MTU of 9000"
            );
            ping_size(&near.container, far.ip, mtu, "do")?.ok()?;
            bulk_tcp_both_ways(near, far, TCP_BYTES)
        });

    // `--mtu` overrides the detected MTU.
    Plan::mesh(1).trusted().test("mtu-chosen", |lab: &Lab| {
        let host: &Host = lab.host(1)?;
        host.launch(&["--mtu", "1200"])?;
        let (container, _) = host.attached("c")?;
        let mtu = mtu_of(&container)?;
        ensure!(mtu == 1200, "the MTU is {mtu} despite --mtu 1200");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn traffic_resumes_after_an_underlay_address_changed() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("readdress", |lab: &Lab| {
            lab.launch_all(&[])?;
            let ends = attach_all(lab)?;
            wait_all_pings(&ends)?;

            // The second host's address is replaced. `nodad` makes an IPv6 address usable at once.
            let host = lab.host(2)?;
            netns::ip(&[
                "-n",
                host.netns(),
                "addr",
                "flush",
                "dev",
                "eth0",
                "scope",
                "global",
            ])?;

            let (new, shown) = if host.address().is_ipv4() {
                ("172.30.0.102/24", "172.30.0.102:")
            } else {
                ("2001:db8::102/64", "[2001:db8::102]:")
            };
            netns::ip(&[
                "-n",
                host.netns(),
                "addr",
                "add",
                new,
                "dev",
                "eth0",
                "nodad",
            ])?;

            wait_for("a connection from the new address", LIMIT, || {
                let status = lab.host(1)?.weave(&["status", "connections"])?;
                let found = status.stdout.lines().any(|line| {
                    line.contains(shown) && line.contains("established unencrypted fastdp")
                });
                Ok(found.then_some(()))
            })?;
            wait_all_pings(&ends)
        });
}
