//! Tests of the Docker API proxy's listen addresses, and of the environment variables that direct
//! clients to it (cli.md 4.5, and 8.5: tests 650, 690).

use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::process::Command;

use anyhow::{Result, ensure};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{self, BackgroundProcess, LIMIT, wait_for};
use weave_tests::proxied::{INTERFACE, ProxiedEngine};

/// Script that sets `DOCKER_HOST` to the proxy, uses it, and restores the original value. It
/// evaluates `env` twice, because the second time must not overwrite the saved `ORIG_DOCKER_HOST`.
const SHELL: &str = r#"
set -e
eval "$(weave-ctl env)"
docker run --rm --network none box "$@"
echo "at $DOCKER_HOST"
weave-ctl env
eval "$(weave-ctl env)"
eval "$(weave-ctl env --restore)"
echo "back at $DOCKER_HOST"
"#;

/// Checks that commands of `weave` which query Docker also work with the proxy in `DOCKER_HOST`.
fn check_commands_through_proxy(world: &ProxiedEngine<'_>) -> Result<()> {
    world.run_detached("c1", &["--network", "none"])?;
    let weave = world.engine.host().binary().display().to_string();
    let proxy = format!("unix://{}", world.socket().display());

    for (args, part) in [
        (&["version"][..], "weave "),
        (&["ps"], "weave:expose "),
        (&["ps", "c1"], "10.32."),
        (&["status"], "Service: proxy\n"),
    ] {
        let mut command = world.engine.command(&weave)?;
        command.env("DOCKER_HOST", &proxy).args(args);
        // The counters in `status` may change between the two commands.
        wait_for("the same output with and without the proxy", LIMIT, || {
            let shown = process::run(&mut command, LIMIT)?.ok()?;
            ensure!(shown.contains(part), "{args:?}: {shown}");
            let direct = world.engine.weave(args)?.ok()?;
            ensure!(shown == direct, "{args:?}: {shown} instead of {direct}");
            Ok(Some(()))
        })?;
    }

    Ok(())
}

/// Checks that `weave env` selects the first of several listen addresses, and that `weave env
/// --restore` restores the original value.
fn check_environment(world: &ProxiedEngine<'_>) -> Result<()> {
    let docker = format!("unix://{}", world.files()?.join("docker.sock").display());
    let socket = format!("unix://{}", world.socket().display());
    let restore = world.engine.weave(&["env", "--restore"])?.fails_with(1)?;
    ensure!(restore.starts_with("Nothing to restore. "), "{restore}");

    for (options, address) in [
        (&["-H=tcp://0.0.0.0:12375"][..], "tcp://127.0.0.1:12375"),
        (
            &["-H=tcp://127.0.0.1:12376", &format!("-H={socket}")],
            "tcp://127.0.0.1:12376",
        ),
        (&[&format!("-H={socket}")], &socket),
    ] {
        world.launch(options)?;
        let env = world.engine.weave(&["env"])?.ok()?;
        ensure!(
            env == format!("export DOCKER_HOST={address} ORIG_DOCKER_HOST={docker}\n"),
            "{env}"
        );
        ensure!(world.engine.weave(&["config"])?.ok()? == format!("-H={address}\n"));

        let mut shell = world.engine.command("sh")?;
        let printed = process::run(shell.args(["-c", SHELL, "sh"]).args(INTERFACE), LIMIT)?.ok()?;
        let expected = format!("at {address}\nexport DOCKER_HOST={address} \nback at {docker}\n");
        ensure!(
            printed.contains(" inet 10.32.") && printed.ends_with(&expected),
            "{printed}"
        );

        // Without a daemon, `env` succeeds and prints nothing.
        world.stop()?;
        let env = world.engine.weave(&["env"])?;
        ensure!(env.success() && env.stdout.is_empty(), "{env}");
    }
    Ok(())
}

/// Listening sockets that a service manager would pass to the daemon, under the names `local`
/// (Unix) and `remote` (TCP).
struct InheritedSockets {
    unix: UnixListener,
    tcp: TcpListener,
}

impl InheritedSockets {
    /// Returns a command that starts the daemon with both sockets, as a service manager does.
    fn daemon_command(&self, engine: &Engine<'_>, options: &[&str]) -> Result<Command> {
        let mut command = engine.command("sh")?;
        // Socket activation (sd_listen_fds(3)): `LISTEN_PID` must be the daemon's process ID, which
        // `exec` keeps.
        let script = r#"export LISTEN_PID=$$ LISTEN_FDS=2 LISTEN_FDNAMES=local:remote
            exec "$0" launch --foreground --plugin=false --name "$@""#;
        command.args(["-c", script, &engine.host().binary().display().to_string()]);
        command.arg(engine.host().peer_name()).args(options);
        process::pass_sockets(&mut command, &[self.unix.as_fd(), self.tcp.as_fd()])?;
        Ok(command)
    }
}

/// Returns a command that runs a container through the proxy at `address` and prints its interface.
fn docker_run_command(address: &str) -> Vec<&str> {
    let mut command = vec![
        "docker",
        "-H",
        address,
        "run",
        "--rm",
        "--network",
        "none",
        "box",
    ];
    command.extend(INTERFACE);
    command
}

/// Checks that the proxy at `address` attaches a new container to the network.
fn check_attaches(host: &Host, address: &str) -> Result<()> {
    let shown = host.exec(&docker_run_command(address))?.ok()?;
    ensure!(shown.contains(" inet 10.32."), "{address}: {shown}");
    Ok(())
}

/// Checks that sockets are selected by name, and that the daemon does not remove them.
fn check_inherited_sockets(world: &ProxiedEngine<'_>) -> Result<()> {
    let (engine, host) = (&world.engine, world.engine.host());
    let path = world.files()?.join("local.sock");
    let sockets = InheritedSockets {
        unix: UnixListener::bind(&path)?,
        tcp: netns::inside(host.netns(), || Ok(TcpListener::bind("127.0.0.1:4243")?))?,
    };
    let (local, remote) = (format!("unix://{}", path.display()), "tcp://127.0.0.1:4243");

    let start = |options: &[&str], shown: &str| -> Result<BackgroundProcess> {
        let daemon = BackgroundProcess::start(&mut sockets.daemon_command(engine, options)?)?;
        let shown = format!("Service: proxy\n        Address: {shown}\n");
        wait_for(&shown, LIMIT, || {
            let status = engine.weave(&["status"])?.ok()?;
            ensure!(status.contains(&shown), "{status}");
            Ok(Some(()))
        })?;
        Ok(daemon)
    };

    // `fd://` without a name selects all inherited sockets.
    let daemon = start(&["-H=fd://"], &format!("{local}, {remote}"))?;
    check_attaches(host, &local)?;
    check_attaches(host, remote)?;
    engine.weave(&["stop"])?.ok()?;
    daemon.finish(LIMIT)?.ok()?;

    // The proxy listens on one socket only. Requests to the other wait until a daemon uses it.
    let daemon = start(&["-H=fd://remote"], remote)?;
    check_attaches(host, remote)?;
    host.kill_daemon()?;
    drop(daemon);
    let waiting = host.spawn(&docker_run_command(&local))?;
    let daemon = start(&["-H=fd://local"], &local)?;
    let shown = waiting.finish(LIMIT)?.ok()?;
    ensure!(shown.contains(" inet 10.32."), "{shown}");
    engine.weave(&["stop"])?.ok()?;
    daemon.finish(LIMIT)?.ok()?;
    ensure!(
        path.exists(),
        "the daemon removed a socket of the service manager"
    );

    // The launch fails if no inherited socket has the name.
    let refused = process::run(
        &mut sockets.daemon_command(engine, &["-H=fd://nope"])?,
        LIMIT,
    )?
    .fails_with(1)?;
    let expected = "Cannot listen on fd://nope: no such socket was passed to us";
    ensure!(refused.contains(expected), "{refused}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn clients_use_the_proxy_through_env_and_sockets() {
    Plan::mesh(1).test("proxyenv", |lab: &Lab| {
        let world = ProxiedEngine::start(lab.host(1)?)?;
        world.launch(&[])?;
        check_commands_through_proxy(&world)?;
        world.stop()?;
        check_environment(&world)?;
        check_inherited_sockets(&world)
    });
}

/// If Docker listens on TCP, the proxy does so as well, unless its listen address is configured.
#[test]
#[ignore = "needs root"]
fn the_proxy_listens_on_tcp_if_docker_does() {
    Plan::mesh(1).test("proxytcp", |lab: &Lab| {
        let host = lab.host(1)?;
        let world = ProxiedEngine {
            engine: Engine::start_with_tcp(host, "127.0.0.1:2375")?,
        };
        let (engine, socket) = (&world.engine, world.socket());
        let unix = format!("unix://{}", socket.display());
        let docker =
            |address: &str, args: &[&str]| host.exec(&[&["docker", "-H", address], args].concat());
        let run = [&["run", "--rm", "--network", "none", "box"], &INTERFACE[..]].concat();

        // Each case has the options, the address in `status` and the address in `env`.
        for (options, shown, reached) in [
            (&[][..], unix.as_str(), unix.as_str()),
            (
                &["-H=tcp://127.0.0.1:12399"],
                &format!("tcp://127.0.0.1:12399, {unix}"),
                "tcp://127.0.0.1:12399",
            ),
            (&[&format!("-H={unix}")], &unix, &unix),
        ] {
            engine.launch(options)?;
            let status = engine.weave(&["status"])?.ok()?;
            ensure!(
                status.contains(&format!("Service: proxy\n        Address: {shown}\n")),
                "{status}"
            );

            let env = engine.weave(&["env"])?.ok()?;
            ensure!(
                env == format!(
                    "export DOCKER_HOST={reached} ORIG_DOCKER_HOST=tcp://127.0.0.1:2375\n"
                ),
                "{env}"
            );

            // The proxy doesn't listen on Weave Net's port.
            let message = docker("tcp://127.0.0.1:12375", &["version"])?.fails_with(1)?;
            ensure!(message.contains("Cannot connect"), "{message}");

            let attached = docker(reached, &run)?.ok()?;
            ensure!(attached.contains(" inet 10.32."), "{attached}");
            world.stop()?;
        }

        ensure!(
            directory(host)?.join("docker.sock").exists(),
            "Docker's own socket was removed"
        );
        Ok(())
    });
}
