//! Tests of a cluster: peers that join and leave, and the division of the address range.

use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::wait_for;

/// Returns the non-empty lines of `weave status PAGE`.
fn status_lines(host: &Host, page: &str) -> Result<Vec<String>> {
    let text = host.weave(&["status", page])?.ok()?;
    Ok(text
        .lines()
        .filter(|line| !line.trim().is_empty())
        .map(str::to_owned)
        .collect())
}

#[test]
#[ignore = "needs root"]
fn connect_replace_and_forget() {
    Plan::mesh(3).trusted().test("connect", |lab: &Lab| {
        let [first, second, third] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };

        // Without discovery, hosts connect only to the targets that they are given.
        for host in lab.hosts() {
            host.launch(&["--no-discovery"])?;
        }
        let (two, three) = (second.address().to_string(), third.address().to_string());

        // `connect` adds a target and connects to it.
        first.weave(&["connect", &two])?.ok()?;
        ensure!(
            status_lines(first, "targets")? == [two.clone()],
            "{:?}",
            status_lines(first, "targets")?
        );
        first.wait_connections(1, "established unencrypted fastdp")?;
        second.wait_connections(1, "established unencrypted fastdp")?;

        // `connect --replace` drops the previous targets.
        first.weave(&["connect", "--replace", &three])?.ok()?;
        ensure!(
            status_lines(first, "targets")? == [three.clone()],
            "{:?}",
            status_lines(first, "targets")?
        );
        third.wait_connections(1, "established unencrypted fastdp")?;

        // `forget` removes a target.
        first.weave(&["forget", &three])?.ok()?;
        ensure!(
            status_lines(first, "targets")?.is_empty(),
            "{:?}",
            status_lines(first, "targets")?
        );

        // Forgetting an unknown peer succeeds. Connecting to a name that cannot be resolved fails.
        first.weave(&["forget", "172.30.0.77"])?.ok()?;
        let message = first
            .weave(&["connect", "no.such.host.invalid"])?
            .fails_with(1)?;
        ensure!(message.contains("no.such.host.invalid"), "{message}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn connection_to_a_peer_that_starts_later_is_retried() {
    Plan::mesh(2).trusted().test("absent", |lab: &Lab| {
        let [first, second] = lab.hosts() else {
            anyhow::bail!("the lab does not have two hosts")
        };

        // The second host has its address, but no daemon listens there yet.
        first.launch(&[&second.address().to_string()])?;
        let target = format!("-> {}:6783", second.address());
        wait_for(
            "the failed attempt in status connections",
            Duration::from_secs(60),
            || {
                let page = status_lines(first, "connections")?;
                let shown = page
                    .iter()
                    .any(|line| line.starts_with(&target) && line.contains("retry"));
                ensure!(shown, "{page:?}");
                Ok(Some(()))
            },
        )?;

        // A retry succeeds once the second daemon runs.
        second.launch(&[])?;
        first.wait_connections(1, "established unencrypted fastdp")
    });
}

/// `weave prime` blocks until the address ring (the division of the range among peers) exists,
/// which needs two peers.
#[test]
#[ignore = "needs root"]
fn prime_waits_for_the_ring() {
    Plan::mesh(2).without_keys().test("prime", |lab: &Lab| {
        let [first, second] = lab.hosts() else {
            anyhow::bail!("the lab does not have two hosts")
        };

        let mode = ["--ipalloc-init", "consensus=2"];
        first.launch(&mode)?;
        let mut prime = first.spawn(&["weave-ctl", "prime"])?;
        wait_for(
            "the allocator to wait for other peers",
            Duration::from_secs(60),
            || {
                let status = first.weave(&["status"])?.ok()?;
                ensure!(status.contains("awaiting consensus (quorum: 2"), "{status}");
                Ok(Some(()))
            },
        )?;
        ensure!(
            status_lines(first, "ipam")?.is_empty(),
            "an address ring exists without a quorum"
        );
        ensure!(prime.is_running()?, "prime has ended without a ring");

        // The second peer completes the quorum, and `prime` returns.
        let address = first.address().to_string();
        second.launch(&["--ipalloc-init", "consensus=2", &address])?;
        let output = prime.finish(Duration::from_secs(60))?;
        ensure!(output.success() && output.stdout.is_empty(), "{output}");
        ensure!(
            !status_lines(first, "ipam")?.is_empty(),
            "no address ring exists after prime"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn rmpeer_takes_over_the_addresses_of_a_lost_peer() {
    Plan::mesh(2).trusted().test("rmpeer", |lab: &Lab| {
        let [first, second] = lab.hosts() else {
            anyhow::bail!("the lab does not have two hosts")
        };

        // Each peer owns one half of the address range from the start.
        let seed = format!("seed={},{}", first.peer_name(), second.peer_name());
        lab.launch_all(&["--ipalloc-init", &seed])?;
        first.wait_connections(1, "established unencrypted fastdp")?;

        // `rmpeer` refuses to remove a connected peer.
        let refused = first.weave(&["rmpeer", &second.name()])?.fails_with(1)?;
        ensure!(refused.contains("is still connected"), "{refused}");

        // Once the peer is unreachable, `rmpeer` takes over its half of the default range: 2^19
        // addresses of a /12.
        second.kill_daemon()?;
        wait_for(
            "the lost peer to be shown as unreachable",
            Duration::from_secs(120),
            || {
                let page = status_lines(first, "ipam")?;
                ensure!(
                    page.iter().any(|line| line.contains("unreachable!")),
                    "{page:?}"
                );
                Ok(Some(()))
            },
        )?;
        let took = first.weave(&["rmpeer", &second.name()])?.ok()?;
        ensure!(took.trim() == "524288 IPs taken over from h2", "{took}");
        let page = status_lines(first, "ipam")?;
        ensure!(
            page.len() == 1 && page.iter().all(|line| line.contains("100.0% of total")),
            "{page:?}"
        );

        // Removing an unknown peer succeeds and takes over nothing.
        let nobody = first.weave(&["rmpeer", "nobody"])?.ok()?;
        ensure!(nobody.trim() == "0 IPs taken over from nobody", "{nobody}");
        Ok(())
    });
}

/// For some time, the other peers still regard a failed host as connected. `rmpeer` waits until
/// they have noticed the failure.
#[test]
#[ignore = "needs root"]
fn rmpeer_waits_until_a_failed_host_is_disconnected() {
    Plan::mesh(3).trusted().test("rmdead", |lab: &Lab| {
        let [first, second, dead] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        let names = lab.hosts().iter().map(Host::peer_name).collect::<Vec<_>>();
        lab.launch_all(&["--ipalloc-init", &format!("seed={}", names.join(","))])?;
        for host in lab.hosts() {
            host.wait_connections(2, "established unencrypted fastdp")?;
        }

        // Packets are dropped first, so that the other hosts do not see the connections close.
        let _cut = [lab.block_all(first, dead)?, lab.block_all(second, dead)?];
        dead.kill_daemon()?;
        ensure!(
            status_lines(second, "peers")?
                .concat()
                .contains(&dead.name()),
            "a peer has already noticed the failure"
        );

        let took = first.weave(&["rmpeer", &dead.name()])?.ok()?;
        ensure!(
            took.ends_with(" IPs taken over from h3\n") && !took.starts_with("0 "),
            "{took}"
        );
        Ok(())
    });
}
