//! The commands that a new user runs first: what they print at a terminal, how they explain a wait,
//! and how they change the options of a host.

use std::net::TcpListener;

use anyhow::{Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Block, Host, Lab, Plan, netns};
use weave_tests::process::{BackgroundProcess, LIMIT, wait_for};

/// An unused address on the hosts' network.
const NOBODY: &str = "172.30.0.99";

fn plan(hosts: u8) -> Plan {
    Plan::mesh(hosts).without_keys()
}

fn contains_all(text: &str, parts: &[&str]) -> Result<()> {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(
        parts.iter().all(|part| text.contains(part)),
        "{parts:?} are not all in: {text}"
    );
    Ok(())
}

/// Launches at a terminal, and checks that the output has all `parts`. Leaves the host stopped.
fn launch_shows(host: &Host, args: &str, parts: &[&str]) -> Result<()> {
    let line = format!(
        "weave-ctl launch --name {} --nickname {} {args}",
        host.peer_name(),
        host.name()
    );
    let shown = host.at_terminal(&line)?.ok()?;
    contains_all(&shown, parts)?;
    host.weave(&["reset"])?.ok().map(drop)
}

fn connection_limit(host: &Host) -> Result<u64> {
    Ok(host.report()?.process.unwrap_or_default().connection_limit)
}

/// Returns the output of `weave options`, with single spaces between its columns.
fn option_values(host: &Host) -> Result<String> {
    host.sh("weave-ctl options | tr -s ' '")
}

#[test]
#[ignore = "needs root"]
fn launch_says_what_came_of_it() {
    plan(3).test("summary", |lab: &Lab| {
        let (first, second, new) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let peer = first.address().to_string();
        launch_shows(
            new,
            &peer,
            &[
                "has not joined",
                "refuses connections",
                "To do: start weave on that host",
            ],
        )?;

        first.launch(&[])?;
        second.launch(&[&peer])?;
        first.wait_connection_to(second, &["established fastdp"])?;
        launch_shows(
            new,
            &peer,
            &[
                "one of 3 hosts",
                "fast path (in the kernel) to h1, h2",
                "Encryption: none",
            ],
        )?;

        let with_password = format!("--password=kT3vX9qLm2ZpW7rB4yNc {peer}");
        launch_shows(new, &with_password, &["has not joined", "password"])?;
        launch_shows(
            new,
            &format!("{peer}:6790"),
            &["does not answer", "allow TCP 6790"],
        )?;

        let _streams = lab.block_streams()?;
        let inbound = [
            lab.block_one_way(first, new, 6783)?,
            lab.block_one_way(first, new, 6784)?,
        ];
        launch_shows(new, &peer, &["does not get through"])?;
        inbound.into_iter().try_for_each(Block::unblock)?;

        let _blocks = (lab.block_vxlan(new, first)?, lab.block_sleeve(new, first)?);
        launch_shows(
            new,
            &peer,
            &["does not get through", "allow UDP 6783 and 6784"],
        )
    });
}

#[test]
#[ignore = "needs root"]
fn attach_and_docker_run_end_with_the_reason_for_their_wait() {
    plan(2).test("waits", |lab: &Lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[NOBODY])?;
        let proxy = format!(
            "--host=unix://{}",
            host.run_dir().join("weave.sock").display()
        );
        let mut proxied =
            BackgroundProcess::start(host.command("docker")?.args([&proxy, "run", "box", "true"]))?;

        let reason = "the address range is not divided yet";
        let container = host.container("c")?.id();
        let shown = host.at_terminal(&format!("weave-ctl attach --timeout 5s {container}"))?;
        ensure!(shown.code == 1, "{shown}");
        contains_all(
            &shown.stdout,
            &["Waiting for an address", "No address after", reason],
        )?;

        wait_for("Docker's network", LIMIT, || {
            engine
                .docker(&["network", "inspect", "weave"])?
                .ok()
                .map(Some)
        })?;

        let refused = engine
            .docker(&["run", "--net=weave", "box", "true"])?
            .fails_with(125)?;
        contains_all(&refused, &[reason, NOBODY])?;

        // The proxy waits for the ring, as Weave Net's does.
        ensure!(proxied.is_running()?, "{}", proxied.printed()?);
        lab.host(2)?.launch(&[&host.address().to_string()])?;
        proxied.finish(LIMIT)?.ok().map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_terminal_gets_names_and_a_script_gets_the_output_of_weave_net() {
    plan(2).test("terminal", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        contains_all(
            &host.at_terminal("weave-ctl status")?.stdout,
            &["weave is not running on this host"],
        )?;
        contains_all(
            &host.weave(&["status"])?.stderr,
            &["weave container is not present"],
        )?;
        contains_all(
            &host.weave(&["hosts"])?.stderr,
            &["weave is not running on this host"],
        )?;

        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        other.launch(&[&host.address().to_string()])?;
        wait_for("Docker's network", LIMIT, || {
            engine
                .docker(&["network", "inspect", "weave"])?
                .ok()
                .map(Some)
        })?;
        engine.run_with("box", &["--net=weave", "--name=web"])?;

        wait_for("the names of container and host", LIMIT, || {
            let shown = other.at_terminal("weave-ctl status dns")?.ok()?;
            contains_all(&shown, &["NAME ADDRESS CONTAINER HOST", " web h1"]).map(Some)
        })?;
        contains_all(
            &other.weave(&["status", "dns"])?.ok()?,
            &[&host.peer_name()],
        )?;

        contains_all(
            &host.at_terminal("weave-ctl ps")?.ok()?,
            &["CONTAINER ADDRESSES MAC LIMIT web 10."],
        )?;
        let listed = engine.weave(&["ps"])?.ok()?;
        ensure!(
            listed.starts_with("weave:expose ")
                && !listed.contains("web")
                && !listed.contains("::"),
            "{listed}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn options_are_changed_and_a_change_that_fails_is_undone() {
    plan(2).test("options", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        contains_all(&host.weave(&["restart"])?.fails_with(1)?, &["not running"])?;
        lab.launch_all(&[
            "--password=kT3vX9qLm2ZpW7rB4yNc",
            "--no-fastdp",
            "--conn-limit=7",
        ])?;
        other.wait_connections(1, "established encrypted sleeve")?;

        // The password and the peers outlast a change. Sleeve does not, and the command says so.
        let changed = host.weave(&["options", "set", "--conn-limit", "9"])?;
        ensure!(
            changed.success() && connection_limit(host)? == 9,
            "{changed}"
        );
        contains_all(&changed.stderr, &["needs the daemon", "h2"])?;
        other.wait_connections(1, "established encrypted sleeve")?;
        let saved = host.weave(&["options"])?.ok()?;
        contains_all(
            &option_values(host)?,
            &["conn-limit 9 command line", "no-fastdp true"],
        )?;

        // Wrong changes are refused before the daemon is touched.
        let daemon = host.daemon_pids();
        for wrong in [
            "set --no-password",
            "set --mtu=x",
            "set --log-level=loud",
            "set h2",
            "set --weave-bridge=other",
            "set --ipalloc-range=10.50.0.0/16",
            "unset --mtu",
        ] {
            host.exec(&["sh", "-c", &format!("weave-ctl options {wrong}")])?
                .fails_with(1)?;
        }
        ensure!(host.daemon_pids() == daemon);

        let _taken = netns::inside(host.netns(), || Ok(TcpListener::bind("127.0.0.1:7782")?))?;
        let failed = host
            .weave(&["options", "set", "--status-addr=127.0.0.1:7782"])?
            .fails_with(1)?;
        contains_all(&failed, &["runs with its previous options"])?;
        ensure!(host.weave(&["options"])?.ok()? == saved && connection_limit(host)? == 9);

        // Two changes at the same time both apply.
        host.sh(
            "weave-ctl options set --no-discovery & weave-ctl options set --dns-ttl=7; wait $!",
        )?;
        contains_all(&option_values(host)?, &["no-discovery true", "dns-ttl 7"])?;

        host.weave(&["options", "unset", "--conn-limit"])?.ok()?;
        ensure!(connection_limit(host)? == 200);
        contains_all(&host.weave(&["logs"])?.ok()?, &["INFO: ", "is encrypted"])?;
        ensure!(host.weave(&["logs", "-n", "1"])?.ok()?.lines().count() == 1);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_plain_launch_keeps_the_range_and_names_the_options_that_it_drops() {
    plan(1).test("dropped", |lab: &Lab| {
        let host = lab.host(1)?;
        host.sh("weave-ctl launch --ipalloc-range=10.99.0.0/16 --conn-limit=7; weave-ctl stop")?;
        contains_all(
            &host.weave(&["launch"])?.stderr,
            &["are dropped: --conn-limit=7"],
        )?;
        contains_all(&host.weave(&["status"])?.ok()?, &["Range: 10.99.0.0/16"])
    });
}

#[test]
#[ignore = "needs root"]
fn a_restart_that_is_interrupted_or_fails_leaves_a_daemon() {
    plan(1).test("restarts", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--no-restart=false", "--password=kT3vX9qLm2ZpW7rB4yNc"])?;
        let daemon = || host.reported_pid();
        let wait_for_other_than =
            |old| wait_for("a new daemon", LIMIT, || Ok((daemon()? != old).then_some(())));

        // The command's process group is killed as soon as the old daemon has ended.
        let old = daemon()?;
        host.sh(&format!(
            "setsid weave-ctl restart & while kill -0 {old} 2>/dev/null; do :; done; kill -KILL -$! || true"
        ))?;
        wait_for_other_than(old)?;

        // An interrupted restart holds the lock until it is complete, because it would overwrite
        // other changes with the old options. The test suspends the daemon to delay the restart.
        let (old, lock) = (daemon()?, "$WEAVE_RUN_DIR/weave-restart.lock");
        host.sh(&format!(
            "flock {lock} true; kill -STOP {old}; setsid weave-ctl restart &
             until pgrep -P $! -f replace; do :; done
             kill -KILL -$!; wait $! || true
             is_free=$(flock -n {lock} echo yes || true); kill -CONT {old}; flock {lock} test -z \"$is_free\""
        ))?;
        ensure!(daemon()? != old);

        // A port that is in use for a while stops the new daemon only for that time.
        let taken = netns::inside(host.netns(), || Ok(TcpListener::bind("127.0.0.1:7782")?))?;
        let old = daemon()?;
        std::fs::write(host.config_file(), "status-addr = '127.0.0.1:7782'")?;
        host.weave(&["restart"])?.fails_with(1)?;
        drop(taken);
        wait_for_other_than(old)?;

        // A daemon whose successor could not start is left alone.
        let old = daemon()?;
        host.sh("rm $WEAVE_RUN_DIR/weave-password $WEAVE_DATA_DIR/weave-password")?;
        contains_all(&host.weave(&["restart"])?.fails_with(1)?, &["password"])?;
        ensure!(daemon()? == old);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_daemon_in_another_pid_namespace_is_not_signalled() {
    plan(1).test("pidns", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        // The new namespace contains only the command, so that a wrong signal could hit nothing.
        let refused = host.exec(&[
            "unshare",
            "--pid",
            "--fork",
            "--mount-proc",
            "weave-ctl",
            "stop",
        ])?;

        contains_all(&refused.fails_with(1)?, &["another PID namespace"])?;
        host.report().map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn only_an_explicit_launch_opens_a_cluster() {
    plan(1).test("advice", |lab: &Lab| {
        let host = lab.host(1)?;
        for command in ["status", "invite", "doctor", "options", "setup", "start", "attach-bridge"] {
            let shown = host.at_terminal(&format!("weave-ctl {command}"))?.stdout;
            contains_all(&shown, &["weave init", "weave join"])?;
            ensure!(!shown.contains("launch"), "{shown}");
        }

        let starts = [&["launch", "--resume"][..], &["launch", "--foreground", "--service", "--log-level=debug"]];
        for start in starts {
            contains_all(&host.weave(start)?.fails_with(78)?, &["weave init"])?;
        }

        // After a reboot, only the options of a member are left.
        host.sh("weave-ctl init && weave-ctl stop && ip link delete weave")?;
        host.sh("rm $WEAVE_DATA_DIR/weave.redb $WEAVE_DATA_DIR/weave-credentials.json $WEAVE_RUN_DIR/weave-*.json")?;
        for start in starts {
            contains_all(&host.weave(start)?.fails_with(1)?, &["the key of this host is lost"])?;
        }
        Ok(())
    });
}
