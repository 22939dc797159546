//! Hosts behind different NATs do not depend on a third host (wire.md 14.8).

use anyhow::Result;
use weave_tests::endpoints::Endpoint;
use weave_tests::lab::{Host, HostPlacement, Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Waits until a host's topology has this many peers, and both ends of a connection over UDP.
fn wait_topology(host: &Host, count: usize) -> Result<()> {
    wait_for(
        &format!("{count} peers, two of them connected over UDP"),
        LIMIT,
        || {
            let peers = host.report()?.router.peers;
            let links = peers.iter().flat_map(|peer| &peer.connections);
            let ends = links
                .filter(|link| link.address == "udp" && link.established)
                .count();
            Ok((peers.len() == count && ends == 2).then_some(()))
        },
    )
}

fn check_new_name(from: &Host, to: &Host, name: &str, container: &Endpoint) -> Result<()> {
    let address = container.ip.to_string();
    from.weave(&["dns-add", &address, "-h", name])?.ok()?;
    wait_for(name, LIMIT, || {
        let found = to.weave(&["dns-lookup", name])?;
        Ok(found.stdout.contains(&address).then_some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn hosts_behind_nat_need_no_hub_even_after_a_reboot() {
    Plan::mesh(3).test("nat-no-hub", |lab: &Lab| {
        let internet = lab.internet(&[
            HostPlacement::Public,
            HostPlacement::Filtering,
            HostPlacement::Filtering,
        ])?;
        let [hub, left, right] = lab.hosts() else {
            unreachable!()
        };

        internet.launch_all(&[])?;
        let near = left.endpoint("c")?;
        let far = right.endpoint("c")?;
        near.container.wait_ping(far.ip)?;
        wait_topology(left, 3)?;

        hub.kill_daemon()?;
        wait_topology(left, 2)?;
        // Its kernel would go on relaying.
        hub.sh("ip link set eth1 down")?;
        check_new_name(left, right, "first.weave.local", &near)?;
        near.container.wait_ping(far.ip)?;

        for host in [left, right] {
            host.weave(&["stop"])?.ok()?;
        }

        // Each router keeps its address, and forgets its mappings.
        for host in [left, right] {
            internet.renumber(host, 2)?;
        }
        for host in [left, right] {
            host.launch(&["--resume"])?;
        }

        check_new_name(right, left, "second.weave.local", &far)?;
        near.container.wait_ping(far.ip)
    });
}
