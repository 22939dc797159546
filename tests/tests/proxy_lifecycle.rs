//! Containers created through the proxy over time (control.md 4.7; cli.md 8.5: 640): short-lived,
//! restarted, paused, removed before they are attached, or changed while the daemon does not
//! respond.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{self, BackgroundProcess, LIMIT, signal, wait_for};
use weave_tests::proxied::ProxiedEngine;

/// Time limit that exceeds the 30 s for which addresses of stopped containers are kept.
const RELEASE_LIMIT: Duration = Duration::from_secs(120);
/// Subnet with 14 addresses, for short-lived containers.
const SMALL_SUBNET: &str = "WEAVE_CIDR=net:10.32.200.0/28";
/// Subnet for the container `kept` alone, so that no other one takes its address after the 30 s.
const KEPT_SUBNET: &str = "WEAVE_CIDR=net:10.32.202.0/28";
/// Subnet for all other containers of these tests.
const OTHER_SUBNET: &str = "WEAVE_CIDR=net:10.32.201.0/28";

/// Checks that fifty short-lived containers can share a subnet of 14 addresses.
fn check_short_lived_containers(world: &ProxiedEngine<'_>) -> Result<()> {
    // Run 50 containers, five at a time. The script prints a line for each one without an address
    // of the subnet.
    let script = r#"
        one() {
            docker run --rm -e "$1" box ip -4 -o address show dev ethwe 2>&1 | grep -q " 10[.]32[.]200[.]" ||
                echo "container $2 had no address"
        }
        n=0
        while [ $n -lt 50 ]; do
            for k in 1 2 3 4 5; do one "$1" "$n-$k" & done
            wait
            n=$((n + 5))
        done"#;

    let mut command = world.proxied_command("sh")?;
    let printed = process::run(
        command.args(["-c", script, "sh", SMALL_SUBNET]),
        2 * RELEASE_LIMIT,
    )?
    .ok()?;
    ensure!(printed.is_empty(), "{printed}");
    Ok(())
}

/// Waits until the address in `cidr` answers a ping from a container.
fn wait_reaches(world: &ProxiedEngine<'_>, from: &str, cidr: &str) -> Result<()> {
    let address = cidr
        .split('/')
        .next()
        .context("an empty address was given")?;
    world.engine.wait_ping(from, address)
}

/// Checks that a container keeps its address when its process is killed from outside Docker and its
/// restart policy applies.
fn check_restart_policy(world: &ProxiedEngine<'_>) -> Result<()> {
    world.run_detached("always", &["--restart", "always", "--env", OTHER_SUBNET])?;
    let (cidr, killed) = (
        world.cidr("always")?,
        world.inspect("always", "{{.State.Pid}}")?,
    );

    process::run(
        world.engine.command("kill")?.args(["-KILL", &killed]),
        LIMIT,
    )?
    .ok()?;
    wait_for(
        "the restart policy to restart the container with the same address",
        RELEASE_LIMIT,
        || {
            let now = world.inspect("always", "{{.State.Pid}}")?;
            Ok((now != killed && world.cidrs("always")? == [cidr.as_str()]).then_some(()))
        },
    )?;
    wait_reaches(world, "always", &world.cidr("witness")?)
}

/// Checks that a paused container keeps its address while the daemon is killed and started again.
fn check_paused_containers(world: &ProxiedEngine<'_>) -> Result<()> {
    for name in ["sleeper", "killed"] {
        world.run_detached(name, &["--env", OTHER_SUBNET])?;
        world.docker(&["pause", name])?.ok()?;
    }
    let cidr = world.cidr("sleeper")?;

    world.engine.host().kill_daemon()?;
    world.launch(&[])?;
    ensure!(
        world.cidr("sleeper")? == cidr,
        "{:?}",
        world.cidrs("sleeper")?
    );

    world.docker(&["unpause", "sleeper"])?.ok()?;
    ensure!(
        world.cidr("sleeper")? == cidr,
        "{:?}",
        world.cidrs("sleeper")?
    );
    wait_reaches(world, "witness", &cidr)?;
    wait_reaches(world, "sleeper", &world.cidr("witness")?)?;

    // `check_owners` later verifies that the address of a container that was killed while paused is
    // released.
    world.docker(&["kill", "killed"])?.ok().map(drop)
}

/// Checks that the daemon catches up after it was frozen (SIGSTOP) while containers were started,
/// killed and removed without the proxy: all that still run must be attached.
fn check_changes_during_a_pause(world: &ProxiedEngine<'_>) -> Result<()> {
    let host = world.engine.host();
    // The mount and the entry point `/w/w` make a container look as if it had been created through
    // the proxy.
    let wait = format!("{}:/w:ro", host.data_dir().join("wait/w").display());
    for n in 0..6 {
        world.run_detached(&format!("old{n}"), &["--network", "none"])?;
    }

    let mut shell = host.command("sh")?;
    let daemons = host.daemon_pids();
    daemons.iter().for_each(|pid| signal(*pid, libc::SIGSTOP));

    // Only old0 to old3 (restarted) and newa0 to newa9 survive this script. The others are killed
    // or removed.
    let script = r#"
        for n in 0 1 2 3; do docker restart --time 0 old$n & done; docker rm --force old4; docker kill old5
        wait
        for n in 0 1 2 3 4 5 6 7 8 9; do
            for k in a b; do
                docker run --detach --network none --name new$k$n -v "$1" --entrypoint /w/w box sleep 100000 &
            done
            wait
            case $n in [0-3]) docker kill newb$n ;; [4-9]) docker rm --force newb$n ;; esac
        done"#;
    let done = process::run(shell.args(["-c", script, "sh", &wait]), 3 * LIMIT);
    daemons.iter().for_each(|pid| signal(*pid, libc::SIGCONT));
    done?.ok()?;

    for name in (0..4)
        .map(|n| format!("old{n}"))
        .chain((0..10).map(|n| format!("newa{n}")))
    {
        wait_for(&format!("{name} to be attached"), LIMIT, || {
            Ok((world.cidrs(&name)?.len() == 1).then_some(()))
        })?;
    }
    Ok(())
}

/// Checks that exactly the running containers own addresses.
fn check_owners(world: &ProxiedEngine<'_>) -> Result<()> {
    let listed = world
        .engine
        .docker(&["ps", "--quiet", "--no-trunc"])?
        .ok()?;
    let mut running: Vec<&str> = listed.lines().collect();
    running.sort_unstable();

    wait_for(
        "the addresses of stopped containers to be released",
        RELEASE_LIMIT,
        || {
            let owned: serde_json::Value = serde_json::from_str(&world.engine.owned()?)?;
            let all = owned["owned"]
                .as_array()
                .context("the daemon reported no list of owners")?;
            let mut owners: Vec<&str> = all
                .iter()
                .filter_map(|owner| owner["containerid"].as_str())
                .collect();
            owners.sort_unstable();
            ensure!(
                owners == running,
                "{owned} are allocated, but these containers run: {listed}"
            );
            Ok(Some(()))
        },
    )
}

/// Runs the checks above on one engine. `witness` runs throughout, for pings; `kept` stays stopped
/// until the end.
#[test]
#[ignore = "needs root"]
fn addresses_follow_the_life_of_containers() {
    Plan::members(1).test("proxylife", |lab: &Lab| {
        let world = ProxiedEngine::start(lab.host(1)?)?;
        world.launch(&[])?;
        world.run_detached("witness", &["--env", OTHER_SUBNET])?;
        world.run_detached("kept", &["--env", KEPT_SUBNET])?;
        let kept = world.cidr("kept")?;
        world.docker(&["stop", "--time", "0", "kept"])?.ok()?;

        check_restart_policy(&world)?;
        check_paused_containers(&world)?;
        check_changes_during_a_pause(&world)?;
        check_short_lived_containers(&world)?;
        check_owners(&world)?;

        // A container whose address was released gets it back, because it is still free.
        world.docker(&["start", "kept"])?.ok()?;
        ensure!(
            world.cidr("kept")? == kept,
            "the address changed from {kept} to {:?}",
            world.cidrs("kept")?
        );
        ensure!(
            world.engine.owned()?.contains(&kept),
            "{}",
            world.engine.owned()?
        );
        Ok(())
    });
}

/// Starts a container that cannot be attached yet, because no address can be allocated.
fn start_waiting(world: &ProxiedEngine<'_>, name: &str) -> Result<BackgroundProcess> {
    let args = ["run", "--detach", "--name", name, "box", "sleep", "100000"];
    let client = BackgroundProcess::start(&mut world.command(&args)?)?;

    wait_for("the container to wait", LIMIT, || {
        let format = ["inspect", "--format", "{{.State.Running}}", name];
        let running = world.engine.docker(&format)?.ok()? == "true\n";
        let status = world.engine.weave(&["status"])?.ok()?;
        ensure!(
            running && status.contains("awaiting consensus"),
            "running: {running}\n{status}\n{}\n{}",
            client.printed()?,
            world.engine.log()?
        );
        Ok(Some(()))
    })?;

    Ok(client)
}

/// Waits until no container is attached and no address is allocated.
fn wait_nothing_left(world: &ProxiedEngine<'_>) -> Result<()> {
    wait_for("all containers and addresses to be released", LIMIT, || {
        let (ps, owned) = (world.engine.weave(&["ps"])?.ok()?, world.engine.owned()?);
        let ipam = world.engine.weave(&["status", "ipam"])?.ok()?;
        // The only remaining line of `ps` is `weave:expose`.
        ensure!(
            ps.lines().count() == 1 && !owned.contains("containerid"),
            "{ps}{owned}"
        );
        ensure!(ipam.trim().is_empty(), "{ipam}");
        Ok(Some(()))
    })
}

/// Containers are removed or killed before they have an address. The client's request must be
/// answered, and nothing may remain.
#[test]
#[ignore = "needs root"]
fn containers_may_end_before_they_are_attached() {
    Plan::mesh(1).without_keys().test("proxywait", |lab: &Lab| {
        let world = ProxiedEngine::start(lab.host(1)?)?;
        // In an open cluster, a single peer never reaches a consensus of three, so no address can
        // be allocated.
        world.launch(&["--ipalloc-init=consensus=3"])?;
        for how in [&["rm", "--force"][..], &["kill"]] {
            let name = how.concat();
            let client = start_waiting(&world, &name)?;
            world.engine.docker(&[how, &[&name]].concat())?.ok()?;
            client.finish(LIMIT)?;
            wait_nothing_left(&world)?;
        }
        world.stop()
    });
}

/// Relays one connection to Docker, and removes `start` from the events that the client subscribes
/// to.
fn relay_without_start_events(mut client: UnixStream, docker: &Path) -> io::Result<()> {
    let mut to_docker = UnixStream::connect(docker)?;
    let (mut from_docker, mut from_client) =
        (to_docker.try_clone()?, BufReader::new(client.try_clone()?));
    thread::spawn(move || {
        io::copy(&mut from_docker, &mut client).and(client.shutdown(Shutdown::Both))
    });

    while let data @ [_, ..] = from_client.fill_buf()? {
        let length = data.len();
        // The filter is URL-encoded JSON: `%22start%22%2C` is `"start",`.
        to_docker.write_all(
            String::from_utf8_lossy(data)
                .replace("%22start%22%2C", "")
                .as_bytes(),
        )?;
        from_client.consume(length);
    }

    to_docker.shutdown(Shutdown::Write)
}

/// Docker can drop events under load without closing the stream. A relay between the daemon and
/// Docker simulates this.
#[test]
#[ignore = "needs root"]
fn containers_are_attached_if_docker_loses_their_start_event() {
    Plan::mesh(1).test("proxylost", |lab: &Lab| {
        let world = ProxiedEngine::start(lab.host(1)?)?;
        let (relay, docker) = (
            world.files()?.join("relay.sock"),
            world.files()?.join("docker.sock"),
        );
        let listener = UnixListener::bind(&relay)?;
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let docker = docker.clone();
                thread::spawn(move || relay_without_start_events(client, &docker));
            }
        });

        world.launch(&[&format!("--docker-api=unix://{}", relay.display())])?;
        let has_logged = |text| world.engine.host().log().contains(text);

        // Start the container only after the daemon has listed the running ones, or it would be
        // found without any event.
        wait_for("the subscription to events", LIMIT, || {
            Ok(has_logged("running containers of Docker count=0").then_some(()))
        })?;

        world.run_detached("unannounced", &[])?;
        ensure!(world.cidr("unannounced")? == "10.32.0.1/12");
        ensure!(
            has_logged("without a start event"),
            "the event was not lost"
        );
        Ok(())
    });
}
