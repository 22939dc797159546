//! Two clusters with separate address rings are connected: connections remain, and one cluster can
//! adopt the other's ring.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::wait_for;

const LIMIT: Duration = Duration::from_secs(120);

/// Returns the output of `weave status <page>`.
fn page(host: &Host, page: &str) -> Result<String> {
    host.weave(&["status", page])?.ok()
}

/// Makes the host adopt the other ring, with the command that `doctor` suggests.
fn adopt(host: &Host) -> Result<String> {
    host.sh("curl --silent --fail-with-body -d {} --unix-socket $WEAVE_RUN_DIR/control.sock weave/v1/ipam/adopt")
}

/// Returns whether the host has logged that it closed a connection because of the address ring.
fn has_closed_for_conflict(host: &Host) -> bool {
    host.log()
        .lines()
        .any(|line| line.contains("connection closed") && line.contains("IP allocation"))
}

#[test]
#[ignore = "needs root"]
fn hosts_with_different_rings_stay_connected_and_merge() {
    Plan::mesh(2)
        .without_keys()
        .test("ring-conflict", |lab: &Lab| {
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            // Each host seeds an address ring of its own.
            for host in [first, second] {
                host.launch(&["--ipalloc-init", &format!("seed={}", host.peer_name())])?;
            }
            let ((container, _), two) = (first.attached("c1")?, second.container("c2")?);
            // The first host has not allocated this address.
            let other: Ipv4Addr = "10.33.0.7".parse()?;
            second.attach(&two, &[&format!("{other}/12")])?;

            // Once connected, both hosts report the conflict on two status pages.
            second
                .weave(&["connect", &first.address().to_string()])?
                .ok()?;
            for (host, shown, conflict) in [first, second].into_iter().flat_map(|host| {
                [
                    (
                        host,
                        "ipam",
                        "conflict: IP allocation was seeded by different peers",
                    ),
                    (
                        host,
                        "connections",
                        "IP allocation was seeded by different peers (received: [",
                    ),
                ]
            }) {
                wait_for(&format!("the conflict in status {shown}"), LIMIT, || {
                    Ok(page(host, shown)?.contains(conflict).then_some(()))
                })?;
            }

            // The conflict closes no connection and does not affect traffic.
            first.wait_connections(1, "established fastdp")?;
            container.wait_ping(other)?;
            ensure!(
                !has_closed_for_conflict(first) && !has_closed_for_conflict(second),
                "a connection was closed because of the conflict"
            );

            // The second host adopts the first host's ring and keeps its container's address. The
            // response would list an address as `lost` if it were in use elsewhere, or as `waiting`
            // if its new owner had not replied.
            let answer = adopt(second)?;
            ensure!(
                answer.contains(&format!("{other}/12")) && answer.contains("kept"),
                "{answer}"
            );
            ensure!(answer.contains(r#""lost":[],"waiting":[]"#), "{answer}");

            for host in [first, second] {
                wait_for("a common address ring", LIMIT, || {
                    let text = page(host, "ipam")?;
                    // The page has one such line for each peer that owns addresses.
                    let lines = text.lines().filter(|l| l.contains("% of total")).count();
                    let resolved = !text.contains("conflict")
                        && !page(host, "connections")?.contains("conflict");
                    Ok((lines == 2 && resolved).then_some(()))
                })?;
            }
            container.wait_ping(other)?;

            // Both hosts now allocate from the common ring.
            let (three, third) = second
                .attached("c3")
                .context("no address was allocated from the common ring")?;
            three.wait_ping(other)?;
            container.wait_ping(third)
        });
}
