//! Identity of hosts: cloned machines get different peer names, disconnected peers are detected,
//! and peers are found at new addresses.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::wait_for;

const LIMIT: Duration = Duration::from_secs(90);

/// Launches a daemon without `--name`. All hosts of a lab have the same machine ID, like cloned
/// machines, so their default peer names are the same.
fn launch_with_default_name(host: &Host, args: &[&str]) -> Result<()> {
    let nick = host.name();
    let mut all = vec!["launch", "--nickname", &nick];
    all.extend(args);
    host.weave(&all)?.ok().map(drop)
}

fn wait_renamed(host: &Host, from: &str) -> Result<String> {
    wait_for(
        &format!("a new peer name instead of {from} on {}", host.name()),
        LIMIT,
        || {
            let name = host.reported_name()?;
            Ok((!name.is_empty() && name != from).then_some(name))
        },
    )
}

#[test]
#[ignore = "needs root"]
fn the_cloned_host_without_containers_is_renamed() {
    Plan::mesh(2).without_keys().test("clones", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        launch_with_default_name(first, &[])?;
        let shared = first.reported_name()?;
        let (first_container, address) = first.attached("c1")?;

        // The second host starts with the same peer name. It has no containers, so it takes a new
        // name.
        let target = first.address().to_string();
        launch_with_default_name(second, &[&target])?;
        let other = wait_renamed(second, &shared)?;
        first.wait_connections(1, "established fastdp")?;
        second.wait_connections(1, "established fastdp")?;

        let (second_container, _) = second.attached("c2")?;
        second_container.wait_ping(address)?;
        let log = second.log();
        ensure!(log.contains(&format!("renamed from {shared}")), "{log}");

        // Peer names and container addresses remain the same after a restart.
        for host in [first, second] {
            host.weave(&["stop"])?.ok()?;
        }
        launch_with_default_name(first, &[])?;
        launch_with_default_name(second, &[&target])?;
        first.wait_connections(1, "established fastdp")?;

        ensure!(
            (first.reported_name()?, second.reported_name()?) == (shared, other),
            "peer names have changed"
        );

        second_container.wait_ping(address)?;
        let (_, fresh) = first.attached("c3")?;
        ensure!(fresh != address, "{address} was allocated twice");
        first_container.wait_ping(fresh)
    });
}

/// Two hosts have the same peer name and state. With `--no-discovery`, each connects only to the
/// third host.
#[test]
#[ignore = "needs root"]
fn a_third_peer_detects_a_copied_data_directory() {
    Plan::mesh(3).without_keys().test("copied", |lab: &Lab| {
        let (first, second, third) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let target = third.address().to_string();
        let options = ["--no-discovery", &target];
        third.launch(&[])?;

        launch_with_default_name(first, &options)?;
        let shared = first.reported_name()?;
        let (_, address) = first.attached("c1")?;
        first.weave(&["stop"])?.ok()?;
        copy(&first.data_dir(), &second.data_dir())?;

        // The copy, which has no containers, takes a new name and does not allocate the first
        // host's address again.
        launch_with_default_name(first, &options)?;
        // The first host must be connected before the copy starts: the host that joins the cluster
        // earlier keeps the name, whichever of them has containers.
        first.wait_connections(1, "established")?;
        launch_with_default_name(second, &options)?;
        wait_renamed(second, &shared)?;
        ensure!(
            first.reported_name()? == shared,
            "the host with the container was renamed"
        );

        third.wait_connections(2, "established fastdp")?;
        let (second_container, fresh) = second.attached("c2")?;
        ensure!(fresh != address, "{address} was allocated twice");
        second_container.wait_ping(address)
    });
}

/// Copies all files of a directory. Its subdirectories do not contain the peer name.
fn copy(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        if path.is_dir() {
            continue;
        }
        let name = path.file_name().context("a path without a file name")?;
        fs::copy(&path, to.join(name))?;
    }

    Ok(())
}

/// The connection is idle, so no data is sent whose missing acknowledgement could reveal the
/// failure. TCP keepalives must do so.
#[test]
#[ignore = "needs root"]
fn tcp_keepalives_detect_a_disconnected_host() {
    Plan::mesh(2).trusted().test("cut-off", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        lab.launch_all(&[])?;
        first.wait_connections(1, "established unencrypted fastdp")?;
        second.wait_connections(1, "established unencrypted fastdp")?;

        let _cut = lab.block_all(first, second)?;
        for host in [first, second] {
            let line = wait_for("the connection to be removed", LIMIT, || {
                let log = host.log();
                let line = log.lines().find(|line| line.contains("connection removed"));
                Ok(line.map(str::to_owned))
            })?;
            // The daemon's own limit of 60 s without a message would be logged as "i/o timeout".
            let by_tcp = ["connection timed out", "no route to host"];
            ensure!(by_tcp.iter().any(|text| line.contains(text)), "{line}");
        }

        Ok(())
    });
}

/// The first host resolves the peer's name through its own hosts file, which changes during the
/// test.
#[test]
#[ignore = "needs root"]
fn a_peer_given_by_name_is_found_at_its_new_address() {
    Plan::mesh(2).trusted().test("moved", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        second.launch(&[])?;

        let [a, b, c, _] = second.ipv4()?.octets();
        let nobody = Ipv4Addr::from([a, b, c, 99]);
        let hosts = first.data_dir().join("hosts");
        let set = |address: Ipv4Addr| fs::write(&hosts, format!("{address} second.weave.test\n"));
        set(nobody)?;
        first.launch_with_hosts_file(&hosts, &["second.weave.test"])?;

        // At first the name resolves to an unused address, so the connection fails.
        let target = format!("-> {nobody}:6783");
        wait_for("a failed attempt", LIMIT, || {
            let page = first.weave(&["status", "connections"])?.ok()?;
            let has_failed = page
                .lines()
                .any(|line| line.starts_with(&target) && line.contains("retry"));
            Ok(has_failed.then_some(()))
        })?;

        // A retry resolves the name again, and the old address is forgotten.
        set(second.ipv4()?)?;
        first.wait_connections(1, "established unencrypted fastdp")?;
        let page = first.weave(&["status", "connections"])?.ok()?;
        ensure!(
            !page.contains(&target),
            "the old address is still tried\n{page}"
        );

        let targets = first.weave(&["status", "targets"])?.ok()?;
        ensure!(targets.trim() == "second.weave.test", "{targets}");
        Ok(())
    });
}
