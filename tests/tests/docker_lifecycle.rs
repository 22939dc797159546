//! Containers on a real Docker engine are attached before their command starts, and again after
//! each restart, whether they wait with the program `/w/w` or were attached by `weave attach`
//! (control.md 4.3, 4.4, 4.7; cli.md 8.5).

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{self, Engine};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::{self, Output, wait_for};

/// Time limit for everything that containers do on their own.
const CONTAINER_LIMIT: Duration = Duration::from_secs(90);
/// Subnet with 14 addresses, for short-lived containers.
const SMALL_SUBNET: &str = "10.32.200.0/28";

/// Creates containers whose command waits until they are attached, with the same options that the
/// API proxy uses.
struct WaitingContainers<'a> {
    engine: &'a Engine<'a>,
    directory: String,
}

impl<'a> WaitingContainers<'a> {
    fn new(engine: &'a Engine<'a>, host: &Host, variant: &str) -> Self {
        let directory = host.data_dir().join("wait").join(variant);
        Self {
            engine,
            directory: format!("{}:/w:ro", directory.display()),
        }
    }

    /// Runs `docker ACTION -v …:/w:ro --entrypoint /w/w ARGS…`.
    fn docker(&self, action: &str, args: &[&str]) -> Result<Output> {
        let mut all = vec![
            action,
            "--network",
            "none",
            "-v",
            &self.directory,
            "--entrypoint",
            "/w/w",
        ];
        all.extend(args);
        self.engine.docker(&all)
    }
}

/// Returns address and prefix length of `ethwe` in a running container; `None` if there is no
/// address.
fn address(engine: &Engine<'_>, name: &str) -> Result<Option<String>> {
    let shown = engine.docker(&[
        "exec", name, "ip", "-4", "-o", "address", "show", "dev", "ethwe",
    ])?;
    let mut words = shown
        .stdout
        .split_whitespace()
        .skip_while(|word| *word != "inet");
    Ok(words.nth(1).map(str::to_owned))
}

fn wait_address(engine: &Engine<'_>, name: &str) -> Result<String> {
    wait_for(&format!("{name} to be attached"), CONTAINER_LIMIT, || {
        address(engine, name)
    })
}

/// Imports an image that contains a single static program.
fn import_bare(host: &Host) -> Result<()> {
    let script = r#"cd "$1" && mkdir -p bare && cp "$(command -v busybox)" bare/busybox &&
        tar -C bare -cf bare.tar . && docker import bare.tar bare"#;
    let directory = engine::directory(host)?.display().to_string();
    host.exec(&["sh", "-c", script, "sh", &directory])?
        .ok()
        .map(drop)
}

/// Checks that waiting works without a shell and libraries, for any user, and with a read-only root
/// file system, and that errors have the same texts as in Weave Net.
fn check_any_image(waiting: &WaitingContainers<'_>) -> Result<()> {
    let shown = waiting.docker(
        "run",
        &[
            "--rm",
            "--user",
            "4711",
            "--read-only",
            "bare",
            "/busybox",
            "ip",
            "-4",
            "-o",
            "address",
            "show",
            "dev",
            "ethwe",
        ],
    )?;
    let text = shown.ok()?;
    ensure!(
        text.contains(" inet 10.3"),
        "the command started without an address: {text:?}"
    );

    // `/w/w` reports a command that is absent, not found, or not executable.
    for (args, error) in [
        (&["box"][..], "No command specified\n"),
        (
            &["box", "nope"],
            "exec: \"nope\": executable file not found in $PATH\n",
        ),
        (
            &["box", "/bin/nope"],
            "exec: \"/bin/nope\": stat /bin/nope: no such file or directory\n",
        ),
        (&["box", "/bin"], "exec: \"/bin\": permission denied\n"),
    ] {
        let mut all = vec!["--rm"];
        all.extend(args);
        let message = waiting.docker("run", &all)?.fails_with(1)?;
        ensure!(message == error, "{args:?}: {message:?}");
    }

    // The command's exit status is passed on.
    waiting
        .docker("run", &["--rm", "box", "sh", "-c", "exit 7"])?
        .fails_with(7)?;
    Ok(())
}

/// Checks the two other versions of the waiting program: `w-noop` does not wait, `w-nomcast` does
/// not wait for multicast.
fn check_other_versions(engine: &Engine<'_>, host: &Host) -> Result<()> {
    let noop = WaitingContainers::new(engine, host, "w-noop");
    let unattached = &["--rm", "-e", "WEAVE_CIDR=none", "box", "sh", "-c", ":"];
    noop.docker("run", unattached)?.ok()?;

    let nomcast = WaitingContainers::new(engine, host, "w-nomcast");
    nomcast
        .docker("run", &["--rm", "box", "ip", "link", "show", "ethwe"])?
        .ok()
        .map(drop)
}

/// Returns the process ID that Docker reports for a container.
fn pid_of(engine: &Engine<'_>, name: &str) -> Result<String> {
    let inspect = ["inspect", "--format", "{{.State.Pid}}", name];
    Ok(engine.docker(&inspect)?.ok()?.trim().to_owned())
}

/// Checks that a container has the same address after each kind of restart.
fn check_restarts(engine: &Engine<'_>, waiting: &WaitingContainers<'_>) -> Result<()> {
    let keep = &[
        "--detach",
        "--restart",
        "always",
        "--name",
        "keep",
        "box",
        "sleep",
        "100000",
    ];
    waiting.docker("run", keep)?.ok()?;
    let cidr = wait_address(engine, "keep")?;

    engine.docker(&["restart", "--time", "0", "keep"])?.ok()?;
    let again = wait_address(engine, "keep")?;
    ensure!(again == cidr, "{again} after docker restart, {cidr} before");

    // Docker's restart policy starts the container again after its process is killed from outside
    // Docker.
    let killed = pid_of(engine, "keep")?;
    let status = engine.command("kill")?.args(["-KILL", &killed]).status()?;
    ensure!(status.success(), "no process {killed}");
    wait_for(
        "the restart policy to restart the container",
        CONTAINER_LIMIT,
        || {
            let now = pid_of(engine, "keep")?;
            // Docker reports PID 0 while the container does not run.
            Ok((now != "0" && now != killed).then_some(()))
        },
    )?;

    let again = wait_address(engine, "keep")?;
    ensure!(
        again == cidr,
        "{again} after its process was killed, {cidr} before"
    );
    Ok(())
}

/// Returns the IPv4 addresses that `weave ps` prints for a container; `None` if there are none.
fn listed_addresses(engine: &Engine<'_>, name: &str) -> Result<Option<Vec<String>>> {
    let line = engine.weave(&["ps", name])?.ok()?;
    let cidrs: Vec<String> = line
        .split_whitespace()
        .skip(2)
        .filter(|cidr| !cidr.contains(':'))
        .map(str::to_owned)
        .collect();
    Ok((!cidrs.is_empty()).then_some(cidrs))
}

/// Checks that a container attached by `weave attach` is attached again after a restart, except for
/// addresses that were detached.
fn check_reattach(engine: &Engine<'_>) -> Result<()> {
    engine.run("plain", "none")?;
    let printed = engine
        .weave(&["attach", "net:default", "10.32.99.7/16", "plain"])?
        .ok()?;
    let before =
        listed_addresses(engine, "plain")?.context("the container plain is not attached")?;
    ensure!(
        before.len() == 2,
        "attach printed {printed:?}, ps {before:?}"
    );

    engine.docker(&["restart", "--time", "0", "plain"])?.ok()?;
    // The daemon adds the addresses one after the other.
    wait_for("plain to be attached again", CONTAINER_LIMIT, || {
        let after = listed_addresses(engine, "plain")?.unwrap_or_default();
        ensure!(
            after == before,
            "{after:?} after a restart, {before:?} before"
        );
        Ok(Some(()))
    })?;

    // A detached address does not return after a restart.
    engine.weave(&["detach", "10.32.99.7/16", "plain"])?.ok()?;
    engine.docker(&["restart", "--time", "0", "plain"])?.ok()?;
    let after = wait_for("plain to be attached once more", CONTAINER_LIMIT, || {
        listed_addresses(engine, "plain")
    })?;
    ensure!(
        after.len() == 1 && before.starts_with(&after),
        "{after:?} after one address was detached"
    );
    engine.docker(&["rm", "--force", "plain"])?.ok().map(drop)
}

/// Checks that fifty short-lived containers can share a subnet of 14 addresses. Half of them are
/// removed while they start.
fn check_short_lived_containers(
    engine: &Engine<'_>,
    waiting: &WaitingContainers<'_>,
    host: &Host,
) -> Result<()> {
    // The script runs `one` 25 times, five at a time. Each call starts a container that must have
    // an address, and one that is removed at once. `$1` is the volume with `/w/w`, `$2` the subnet.
    // Only failures are printed.
    let script = r#"
        one() {
            docker run --rm --network none -v "$1" --entrypoint /w/w -e "WEAVE_CIDR=net:$2" box ip -4 -o address |
                grep -q " 10[.]32[.]200[.]" || echo "container $3 had no address"
            docker run --detach --network none --name "gone$3" -v "$1" --entrypoint /w/w -e "WEAVE_CIDR=net:$2" box sh -c : > /dev/null ||
                echo "gone$3 did not start"
            docker rm --force "gone$3" > /dev/null || echo "gone$3 was not removed"
        }
        n=0
        while [ $n -lt 25 ]; do
            for k in 1 2 3 4 5; do one "$1" "$2" "$n-$k" & done
            wait
            n=$((n + 5))
        done"#;

    let mut command = host.command("sh")?;
    command.args(["-c", script, "sh", &waiting.directory, SMALL_SUBNET]);
    let printed_text = process::run(&mut command, 2 * CONTAINER_LIMIT)?.ok()?;
    ensure!(printed_text.is_empty(), "{printed_text}");

    wait_for("the addresses to be released", CONTAINER_LIMIT, || {
        let owned = engine.owned()?;
        ensure!(!owned.contains("10.32.200."), "{owned}");
        Ok(Some(()))
    })
}

/// Checks that `weave run` works like `docker run --detach`, but with an address before the command
/// starts.
fn check_weave_run(engine: &Engine<'_>) -> Result<()> {
    let none = ["--network", "none"];
    let run = |before: &[&str], after: &[&str]| {
        engine.weave(&[&["run"][..], before, &none, after].concat())
    };
    let show = [
        "--rm", "box", "ip", "-4", "-o", "address", "show", "dev", "ethwe",
    ];
    let shown = run(&["--detach=false"], &show)?.ok()?;
    ensure!(
        shown.contains(" inet 10.3"),
        "the command started without an address: {shown:?}"
    );

    // The exit status is that of the command, or 125 if `docker run` itself fails.
    run(&["--detach=false"], &["--rm", "box", "sh", "-c", "exit 7"])?.fails_with(7)?;
    run(&[], &["--rm", "no-such-image"])?.fails_with(125)?;

    // It prints only the container ID (64 digits), because scripts use `C=$(weave run ADDR -t -i
    // IMAGE ...)`.
    let id = run(
        &["--with-dns", "10.32.77.7/12"],
        &["-t", "-i", "--name", "c1", "box", "sleep", "100000"],
    )?
    .ok()?;
    ensure!(id.trim().len() == 64, "run printed {id:?}");
    let cidr = address(engine, "c1")?;
    ensure!(cidr.as_deref() == Some("10.32.77.7/12"), "{cidr:?}");

    // `--with-dns` puts a container into the domain of WeaveDNS, and `--without-dns` does not.
    run(
        &["--without-dns"],
        &["--name", "c2", "box", "sleep", "100000"],
    )?
    .ok()?;
    for (name, domain) in [("c1", "weave.local\n"), ("c2", "\n")] {
        let inspect = ["inspect", "--format", "{{.Config.Domainname}}", name];
        let found = engine.docker(&inspect)?.ok()?;
        ensure!(found == domain, "{name} is in the domain {found:?}");
    }

    engine
        .docker(&["rm", "--force", "c1", "c2"])?
        .ok()
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn containers_are_attached_before_their_command_starts() {
    Plan::members(1)
        .dual_stack()
        .test("dockerlife", |lab: &Lab| {
            let host = lab.host(1)?;
            let mut engine = Engine::start(host)?;
            import_bare(host)?;
            engine.launch(&[])?;
            {
                let waiting = WaitingContainers::new(&engine, host, "w");
                check_any_image(&waiting)?;
                check_other_versions(&engine, host)?;
                check_restarts(&engine, &waiting)?;
                check_reattach(&engine)?;
                check_weave_run(&engine)?;
                check_short_lived_containers(&engine, &waiting, host)?;
            }

            // `check_restarts` has left the container `keep` running, with the restart policy
            // `always`.
            let cidr = address(&engine, "keep")?.context("keep has no address")?;

            // The command of a container that starts without a daemon waits until a new daemon
            // attaches the container.
            host.kill_daemon()?;
            engine.docker(&["restart", "--time", "0", "keep"])?.ok()?;
            ensure!(
                address(&engine, "keep")?.is_none(),
                "the container was attached without a daemon"
            );
            engine.launch(&[])?;
            let again = wait_address(&engine, "keep")?;
            ensure!(
                again == cidr,
                "{again} after the daemon was restarted, {cidr} before"
            );

            // The container keeps its address across a restart of Docker.
            engine.stop_dockerd()?;
            engine.start_dockerd()?;
            let again = wait_address(&engine, "keep")?;
            ensure!(
                again == cidr,
                "{again} after a restart of Docker, {cidr} before"
            );

            // Removing the container releases its address.
            engine.docker(&["rm", "--force", "keep"])?.ok()?;
            wait_for("the address to be released", CONTAINER_LIMIT, || {
                Ok((!engine.owned()?.contains(&cidr)).then_some(()))
            })?;

            // `reset` empties the data directory, which includes the waiting programs.
            engine.weave(&["reset"])?.ok()?;
            let left: Vec<_> = fs::read_dir(host.data_dir())?
                .flatten()
                .map(|e| e.path())
                .collect();
            ensure!(left.is_empty(), "reset leaves {left:?}");
            Ok(())
        });
}
