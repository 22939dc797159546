//! Docker API proxy in front of a real Docker engine (control.md 4.2 to 4.8; cli.md 8.5).

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::certificates::Certificates;
use weave_tests::engine::{Engine, GATEWAY, directory};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{self, BackgroundProcess, LIMIT, wait_for};
use weave_tests::proxied::{INTERFACE, ProxiedEngine, SLEEP, raw_with_input};

/// Checks that status, report, `env` and `config` show the proxy's address, and that its socket has
/// the same permissions as Docker's.
fn check_addresses(world: &ProxiedEngine<'_>) -> Result<()> {
    let engine = &world.engine;
    let address = format!("unix://{}", world.socket().display());
    let status = engine.weave(&["status"])?.ok()?;
    ensure!(
        status.contains(&format!("Service: proxy\n        Address: {address}\n")),
        "{status}"
    );

    let report = engine
        .weave(&["report", "-f", "{{range .Proxy.Addresses}}{{.}} {{end}}"])?
        .ok()?;
    ensure!(report == format!("{address} "), "{report}");

    let env = engine.weave(&["env"])?.ok()?;
    let docker = world.files()?.join("docker.sock");
    ensure!(
        env == format!(
            "export DOCKER_HOST={address} ORIG_DOCKER_HOST=unix://{}\n",
            docker.display()
        ),
        "{env}"
    );
    ensure!(engine.weave(&["config"])?.ok()? == format!("-H={address}\n"));

    let (ours, dockers) = (fs::metadata(world.socket())?, fs::metadata(docker)?);
    ensure!(
        ours.permissions().mode() == dockers.permissions().mode() && ours.gid() == dockers.gid()
    );

    world.docker(&["version"])?.ok().map(drop)
}

/// Checks that containers are attached before their command starts, and that `docker inspect` shows
/// address and MAC address.
fn check_attached(world: &ProxiedEngine<'_>) -> Result<()> {
    let shown = world.run(&[], &INTERFACE)?;
    ensure!(shown.contains(" inet 10.3"), "{shown}");

    world.run_detached("c1", &[])?;
    let cidrs = world.cidrs("c1")?;
    let reported = world.inspect(
        "c1",
        "{{.NetworkSettings.IPAddress}}/{{.NetworkSettings.IPPrefixLen}}",
    )?;
    ensure!([reported.clone()] == cidrs[..], "{reported} {cidrs:?}");

    let mac = world.inspect("c1", "{{.NetworkSettings.MacAddress}}")?;
    let line = world.engine.weave(&["ps", "c1"])?.ok()?;
    ensure!(line.split(' ').nth(1) == Some(mac.as_str()), "{mac} {line}");

    // The hosts file contains the container's address, even if the command does not run as root.
    let shown = world.run(&["--user", "4711"], &["busybox", "hostname", "-i"])?;
    ensure!(shown.trim().starts_with("10.3"), "{shown}");
    let shown = world
        .docker(&["exec", "c1", "busybox", "hostname", "-i"])?
        .ok()?;
    ensure!(
        shown.trim() == reported.split('/').next().unwrap_or_default(),
        "{shown}"
    );

    // The proxy adds one read-only mount, `/w`. It contains `/w/w`, which waits until the container
    // is attached.
    let volumes = ["--detach", "--name", "mounts", "-v", "/a", "-v", "/b"];
    world
        .docker(&[&["run"], &volumes[..], &SLEEP].concat())?
        .ok()?;
    ensure!(world.inspect("mounts", "{{len .Mounts}}")? == "3");
    let message = world
        .docker(&["exec", "mounts", "busybox", "touch", "/w/w"])?
        .fails_with(1)?;
    ensure!(message.contains("Read-only file system"), "{message}");

    // `docker exec` does not wait in containers that were created without the proxy.
    world.engine.run("foreign", "none")?;
    world
        .docker(&["exec", "foreign", "busybox", "true"])?
        .ok()?;

    // A container keeps its address when it is restarted through the proxy.
    let restarted = world.docker(&["restart", "--time", "0", "c1"])?;
    restarted.ok()?;
    ensure!(
        world.cidrs("c1")? == cidrs,
        "the container has another address after a restart"
    );
    Ok(())
}

/// Checks entry points and commands from requests and images, and the texts of errors.
fn check_commands(world: &ProxiedEngine<'_>) -> Result<()> {
    let message = world.docker(&["create", "box"])?.fails_with(1)?;
    ensure!(
        message == "Error response from daemon: No command specified\n",
        "{message}"
    );

    // `/w/w` reports a missing program in the same words as Docker.
    let message = world
        .docker(&["run", "--rm", "box", "nope"])?
        .fails_with(1)?;
    ensure!(
        message.contains("exec: \"nope\": executable file not found in $PATH"),
        "{message}"
    );

    // The Docker client tries to pull a missing image. This registry does not exist.
    let message = world
        .docker(&["run", "--rm", "127.0.0.1:1/nope"])?
        .fails_with(125)?;
    ensure!(
        message.contains("Unable to find image '127.0.0.1:1/nope:latest' locally"),
        "{message}"
    );

    // `docker build` works through the proxy, and requests override the image's entry point and
    // command as usual.
    let context = world.files()?.join("context");
    fs::create_dir_all(&context)?;
    fs::write(context.join("large"), "x".repeat(300_000))?;
    let dockerfile = "FROM box\nCOPY large /large\nRUN busybox wc -c /large\n\
                      ENTRYPOINT [\"busybox\", \"echo\", \"entry\"]\nCMD [\"cmd\"]\n";
    fs::write(context.join("Dockerfile"), dockerfile)?;
    let built = world
        .docker(&["build", "--tag", "both", &context.display().to_string()])?
        .ok()?;
    ensure!(built.contains("300000 /large"), "{built}");

    let echo = ["--entrypoint", "busybox", "both", "echo", "given"];
    for (args, printed) in [
        (&["both"][..], "entry cmd\n"),
        (&["both", "x", "y"], "entry x y\n"),
        (&echo, "given\n"),
    ] {
        let got = world.docker(&[&["run", "--rm"], args].concat())?.ok()?;
        ensure!(got == printed, "{args:?}: {got}");
    }

    // A container from a committed image starts the same command, and the waiting program is
    // inserted only once.
    world.docker(&["create", "--name", "first", "both"])?.ok()?;
    world.docker(&["commit", "first", "again"])?.ok()?;
    ensure!(world.docker(&["run", "--rm", "again"])?.ok()? == "entry cmd\n");
    world
        .docker(&["create", "--name", "second", "again"])?
        .ok()?;
    ensure!(world.inspect("second", "{{.Config.Entrypoint}}")? == "[/w/w busybox echo entry]");

    // A request without an API version is intercepted too, and its integers are kept exactly. A
    // 64-bit floating-point number cannot represent 9007199254740993 (2^53 + 1).
    let (status, body) = world.post(
        "/containers/create?name=raw",
        r#"{"Image":"both","HostConfig":{"Memory":67108865,"Unknown":9007199254740993}}"#,
    )?;
    ensure!(status == 201, "{status} {body}");
    ensure!(
        world.inspect("raw", "{{.HostConfig.Memory}} {{.Config.Entrypoint}}")?
            == "67108865 [/w/w busybox echo entry]"
    );

    // Starting an unknown container fails with status 404.
    let (status, body) = world.post("/v1.41/containers/nope/start", "")?;
    ensure!(
        (status, body.as_str()) == (404, "No such container: nope\n"),
        "{status} {body}"
    );
    Ok(())
}

/// Checks which containers are attached, and with which addresses, depending on network mode and
/// `WEAVE_CIDR`.
fn check_attach_options(world: &ProxiedEngine<'_>) -> Result<()> {
    // This command succeeds only if the container has no interface `ethwe`.
    let none = ["busybox", "sh", "-c", "! ip link show ethwe 2>/dev/null"];
    world.run(&["--network", "host"], &none)?;
    world.run(&["--env", "WEAVE_CIDR=none"], &none)?;
    world.run(&["--network", "container:c1"], &INTERFACE)?;

    // `WEAVE_CIDR` lists addresses and subnets; an empty value selects the default subnet.
    // `expected` has the beginning of each address.
    for (name, network, cidr, expected) in [
        ("w1", "none", "10.48.9.1/24", &["10.48.9.1/24"][..]),
        (
            "w2",
            "bridge",
            "net:10.32.7.0/24 ip:10.49.1.1/16",
            &["10.32.7.", "10.49.1.1/16"],
        ),
        ("w3", "default", "", &["10.3"]),
    ] {
        let variable = format!("WEAVE_CIDR={cidr}");
        world.run_detached(name, &["--network", network, "--env", &variable])?;
        let cidrs = world.cidrs(name)?;
        let fits = cidrs.len() == expected.len()
            && cidrs
                .iter()
                .zip(expected)
                .all(|(cidr, start)| cidr.starts_with(start));
        ensure!(fits, "{cidr:?} gives {cidrs:?}");
    }

    // An address without a prefix length is refused, and the container is killed.
    let all = [
        &[
            "run",
            "--detach",
            "--name",
            "bad",
            "--env",
            "WEAVE_CIDR=10.1.1.1",
        ],
        &SLEEP[..],
    ]
    .concat();
    let message = world.docker(&all)?.fails_with(125)?;
    let reason = "Error response from daemon: for \"10.1.1.1\": invalid CIDR address: 10.1.1.1";
    ensure!(message.contains(reason), "{message}");
    wait_for(
        "the container with the invalid address to be killed",
        LIMIT,
        || Ok((world.inspect("bad", "{{.State.Running}}")? == "false").then_some(())),
    )
}

/// Checks host names, DNS names and name servers of containers.
fn check_names(world: &ProxiedEngine<'_>) -> Result<()> {
    // The host name comes from the container's name or label, and WeaveDNS resolves it.
    world.run_detached("ant", &["--add-host", "old:10.0.0.8"])?;
    world.run_detached("bee", &["--label", "hostname=labelled"])?;
    ensure!(
        world.inspect("ant", "{{.Config.Hostname}}.{{.Config.Domainname}}")? == "ant.weave.local"
    );
    ensure!(world.inspect("bee", "{{.Config.Hostname}}")? == "labelled");
    ensure!(
        world.inspect("ant", "{{.HostConfig.Dns}} {{.HostConfig.DnsSearch}}")?
            == format!("[{GATEWAY}] [.]")
    );
    for (from, name) in [("bee", "ant"), ("ant", "labelled.weave.local")] {
        wait_for(&format!("{name} in {from}"), LIMIT, || {
            let asked = world.docker(&["exec", from, "ping", "-c", "1", "-W", "1", name])?;
            asked.ok().map(Some)
        })?;
    }

    // If a host name contains a subdomain, short names are resolved in this subdomain.
    for name in ["cow", "dog"] {
        world.run_detached(
            name,
            &["--hostname", &format!("host-{name}.sub.weave.local")],
        )?;
    }
    ensure!(world.inspect("cow", "{{.HostConfig.DnsSearch}}")? == "[sub.weave.local]");
    wait_for("host-dog in cow", LIMIT, || {
        let asked = world.docker(&["exec", "cow", "ping", "-c", "1", "-W", "1", "host-dog"])?;
        asked.ok().map(Some)
    })?;
    check_name_servers_after_attach(world)?;

    // The rewritten hosts file has the container's own names and the entries from `--add-host`.
    let hosts = world
        .docker(&["exec", "ant", "busybox", "cat", "/etc/hosts"])?
        .ok()?;
    ensure!(
        hosts.contains("ant.weave.local ant\n") && hosts.contains("10.0.0.8         old\n"),
        "{hosts}"
    );
    Ok(())
}

/// Checks that `attach` changes the name servers of a running container only with `--with-dns`, and
/// that this remains so after a restart.
fn check_name_servers_after_attach(world: &ProxiedEngine<'_>) -> Result<()> {
    let ours = format!("nameserver {GATEWAY}\n");
    // `--no-multicast-route` stands for any option that is unrelated to DNS.
    for (option, expects_weave_dns) in [("--no-multicast-route", false), ("--with-dns", true)] {
        world.engine.run_with("box", &["--name", "elk"])?;
        world.engine.weave(&["attach", option, "elk"])?.ok()?;
        let uses_weave_dns = || -> Result<bool> {
            let file = ["exec", "elk", "busybox", "cat", "/etc/resolv.conf"];
            Ok(world.engine.docker(&file)?.ok()?.contains(&ours))
        };
        ensure!(uses_weave_dns()? == expects_weave_dns, "{option}");
        world
            .engine
            .docker(&["restart", "--time", "0", "elk"])?
            .ok()?;
        wait_for("elk to be attached again", LIMIT, || {
            let attached = !world.cidrs("elk")?.is_empty();
            Ok((attached && uses_weave_dns()? == expects_weave_dns).then_some(()))
        })?;
        world.engine.docker(&["rm", "--force", "elk"])?.ok()?;
    }
    Ok(())
}

/// Checks requests with streams: interactive commands, large files, events and logs.
fn check_streams(world: &ProxiedEngine<'_>) -> Result<()> {
    // The end of the input must reach `cat` without closing the connection, on which the output
    // follows.
    let input = "0123456789abcdef".repeat(20_000);
    let exec = [
        "exec",
        "--interactive",
        "c1",
        "busybox",
        "sh",
        "-c",
        "busybox cat; echo end",
    ];
    let output = world.with_input(&exec, &input)?.ok()?;
    ensure!(
        output == format!("{input}end\n"),
        "only {} bytes were returned",
        output.len()
    );

    let run = ["run", "--rm", "--interactive", "box", "busybox", "wc", "-c"];
    let output = world.with_input(&run, &input)?.ok()?;
    ensure!(output.trim() == input.len().to_string(), "{output}");

    let script = ["busybox", "sh", "-c", "busybox cat; exit 3"];
    let run = [
        &["run", "--interactive", "--name", "status", "box"],
        &script[..],
    ]
    .concat();
    world.with_input(&run, "x")?.fails_with(3)?;

    // Old clients send no `Upgrade` header, and the input follows the request immediately.
    let exec = r#"{"AttachStdin":true,"AttachStdout":true,"Cmd":["busybox","cat"]}"#;
    let (status, body) = world.post("/v1.41/containers/c1/exec", exec)?;
    ensure!(status == 201, "{body}");

    // The body is `{"Id":"…"}`.
    let id = body
        .split('"')
        .nth(3)
        .context("the response contains no exec ID")?;
    let answer = raw_with_input(
        &world.socket(),
        &format!(
            "POST /v1.41/exec/{id}/start HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\n\
         Content-Length: 28\r\n\r\n{{\"Detach\":false,\"Tty\":false}}hello"
        ),
    )?;
    // The response must be a raw stream, not "chunked" or "Chunked". Docker's frame header ends
    // with the length, 5.
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n";
    ensure!(
        answer.starts_with(head) && !answer.contains("hunked") && answer.ends_with("\u{5}hello"),
        "{answer:?}"
    );

    // The output contains a chunk of more than 64 KiB.
    let script = ["busybox", "sh", "-c", "busybox seq 1 60000"];
    world
        .docker(&[&["run", "--name", "much", "box"], &script[..]].concat())?
        .ok()?;
    let logs = world.docker(&["logs", "much"])?.ok()?;
    ensure!(logs.ends_with("\n60000\n") && logs.lines().count() == 60_000);

    // Large archives pass in both directions: `save`, `load` and `cp`. The file `large` is from
    // `check_commands`.
    let files = world.files()?;
    let (saved, copied) = (files.join("saved.tar"), files.join("copied"));
    world
        .docker(&["save", "--output", &saved.display().to_string(), "box"])?
        .ok()?;
    ensure!(fs::metadata(&saved)?.len() > 500_000);
    world
        .docker(&["load", "--input", &saved.display().to_string()])?
        .ok()?;

    let large = files.join("context/large");
    world
        .docker(&["cp", &large.display().to_string(), "c1:/copied"])?
        .ok()?;
    world
        .docker(&["cp", "c1:/copied", &copied.display().to_string()])?
        .ok()?;
    ensure!(
        fs::read(&copied)? == fs::read(&large)?,
        "the copied file has changed"
    );

    // Endless streams must be passed on without delay.
    let events =
        BackgroundProcess::start(&mut world.command(&["events", "--filter", "event=create"])?)?;
    wait_for("an event", LIMIT, || {
        world.run(
            &["--network", "none", "--env", "WEAVE_CIDR=none"],
            &["busybox", "true"],
        )?;
        Ok(events.printed()?.contains("container create").then_some(()))
    })?;

    // `logs --follow` shows each line at once. The container prints its second line only when `/go`
    // exists. It keeps running afterwards: its end would kill `touch`, and could make Docker 20.10
    // drop the last line.
    let script =
        "echo ready; while [ ! -e /go ]; do busybox usleep 20000; done; echo gone; sleep 100000";
    let ticker = [
        "run", "--detach", "--name", "ticker", "box", "busybox", "sh", "-c", script,
    ];
    world.docker(&ticker)?.ok()?;

    let logs = BackgroundProcess::start(&mut world.command(&["logs", "--follow", "ticker"])?)?;
    wait_for("the first line", LIMIT, || {
        Ok((logs.printed()? == "ready\n").then_some(()))
    })?;

    world
        .docker(&["exec", "ticker", "busybox", "touch", "/go"])?
        .ok()?;
    wait_for("the last line", LIMIT, || {
        Ok((logs.printed()? == "ready\ngone\n").then_some(()))
    })?;

    // A followed log ends with the container.
    world.docker(&["kill", "ticker"])?.ok()?;
    logs.finish(LIMIT)?.ok()?;
    let follow = world.docker(&["logs", "--follow", "ticker"])?.ok()?;
    ensure!(follow == "ready\ngone\n", "{follow}");
    Ok(())
}

/// Creates a container with API version 1.21.
fn create_with_old_api(world: &ProxiedEngine<'_>, name: &str) -> Result<()> {
    let body = r#"{"Image":"box","Cmd":["sleep","100000"]}"#;
    let (status, text) = world.post(&format!("/v1.21/containers/create?name={name}"), body)?;
    ensure!(status == 201, "{status} {text}");
    Ok(())
}

/// Checks host configurations in requests that start a container, as in old versions of the Docker
/// API.
fn check_old_start_requests(world: &ProxiedEngine<'_>) -> Result<()> {
    let oldest = world
        .docker(&["version", "--format", "{{.Server.MinAPIVersion}}"])?
        .ok()?;
    let minor = oldest.trim().rsplit('.').next().context("no version")?;
    if minor.parse::<u32>()? > 21 {
        // This engine no longer supports API version 1.21.
        return Ok(());
    }

    // A container is attached unless the request selects the network of the host or of another
    // container.
    for (name, body, attached) in [
        ("old-empty", "", true),
        ("old-null", "null", true),
        ("old-nothing", "{}", true),
        ("old-config", r#"{"HostConfig":{}}"#, true),
        ("old-dns", r#"{"Dns":["192.0.2.53"]}"#, true),
        (
            "old-host",
            r#"{"HostConfig":{"NetworkMode":"host"}}"#,
            false,
        ),
        ("old-shared", r#"{"NetworkMode":"container:c1"}"#, false),
    ] {
        create_with_old_api(world, name)?;
        let (status, text) = world.post(&format!("/v1.21/containers/{name}/start"), body)?;
        ensure!(status == 204, "{name}: {status} {text}");

        // `exec` succeeds only in a running container, whether it is attached or not.
        let exec = ["exec", name, "busybox", "true"];
        world.engine.docker(&exec)?.ok()?;
        let mode = world.inspect(name, "{{.HostConfig.NetworkMode}}")?;
        ensure!(attached == (mode == "default"), "{name}: {mode}");
        if attached {
            ensure!(world.cidrs(name)?.len() == 1, "{name} is not attached");
        }
    }

    // The proxy appends WeaveDNS to the name servers in the request.
    let servers = world.inspect("old-dns", "{{.HostConfig.Dns}}")?;
    ensure!(servers == format!("[192.0.2.53 {GATEWAY}]"), "{servers}");
    Ok(())
}

/// Checks TLS over TCP, a symbolic link to the socket, and all options that switch features off.
fn check_other_options(world: &ProxiedEngine<'_>) -> Result<()> {
    let tls = Certificates::make(world.engine.host(), &world.files()?.join("tls"))?;
    let link = world.files()?.join("link.sock");
    let link_option = format!("-H=unix://{}", link.display());
    let mut options = vec![
        "-H=tcp://0.0.0.0:12375",
        &link_option,
        "--tlsverify",
        "--no-default-ipalloc",
        "--without-dns",
        "--no-rewrite-hosts",
        "--no-multicast-route",
    ];
    let server = tls.server_options();
    options.extend(server.iter().map(String::as_str));
    world.launch(&options)?;

    let status = world.engine.weave(&["status"])?.ok()?;
    let shown = format!(
        "Address: tcp://0.0.0.0:12375, unix://{}, unix://{}\n",
        link.display(),
        world.socket().display()
    );
    ensure!(status.contains(&shown), "{status}");
    ensure!(world.engine.weave(&["config"])?.ok()? == "-H=tcp://127.0.0.1:12375\n");

    // With `--tlsverify`, clients need TLS and a certificate.
    let docker = |certificate: bool, args: &[&str]| {
        let mut all = vec!["docker".to_owned(), "-H=tcp://127.0.0.1:12375".to_owned()];
        if certificate {
            all.push("--tlsverify".to_owned());
            all.extend(tls.client_options());
        }
        all.extend(args.iter().map(|arg| (*arg).to_owned()));
        world
            .engine
            .host()
            .exec(&all.iter().map(String::as_str).collect::<Vec<_>>())
    };
    ensure!(
        !docker(false, &["version"])?.success(),
        "the proxy accepted a client without TLS"
    );
    ensure!(
        !docker(false, &["--tls", "version"])?.success(),
        "the proxy accepted a client without a certificate"
    );
    docker(true, &["version"])?.ok()?;

    // With `--no-default-ipalloc`, a container without `WEAVE_CIDR` is not attached.
    let plain = [
        "run",
        "--rm",
        "box",
        "busybox",
        "sh",
        "-c",
        "! ip link show ethwe 2>/dev/null",
    ];
    docker(true, &plain)?.ok()?;

    // A container with `WEAVE_CIDR` is attached, but gets no multicast route, no rewritten hosts
    // file (marked "created by Weave"), no WeaveDNS and no host name from its container name.
    let script =
        "ip -o -4 address show dev ethwe; ip route; busybox cat /etc/hosts /etc/resolv.conf";
    let asked = [
        "run",
        "--rm",
        "--name=quiet",
        "--env=WEAVE_CIDR=",
        "box",
        "busybox",
        "sh",
        "-c",
        script,
    ];
    let shown = docker(true, &asked)?.ok()?;
    ensure!(shown.contains(" inet 10.3"), "{shown}");
    let nameserver = format!("nameserver {GATEWAY}\n");
    for unwanted in ["224.0.0.0", "Weave", &nameserver, "quiet"] {
        ensure!(!shown.contains(unwanted), "{unwanted} was found in {shown}");
    }

    // The additional Unix address works.
    let through = world.engine.host().exec(&[
        "docker",
        &format!("-H=unix://{}", link.display()),
        "version",
    ])?;
    through.ok()?;

    // `w3` (from `check_attach_options`) was created when the proxy still added a multicast route.
    // It must not wait for this route now.
    world.engine.docker(&["stop", "--time", "0", "w3"])?.ok()?;
    docker(true, &["start", "w3"])?.ok()?;
    let routes = docker(true, &["exec", "w3", "ip", "route"])?.ok()?;
    ensure!(
        routes.contains("dev ethwe") && !routes.contains("224.0.0.0"),
        "{routes}"
    );

    // `stop` removes the symbolic link.
    world.stop()?;
    ensure!(
        fs::symlink_metadata(&link).is_err(),
        "the link still exists"
    );
    Ok(())
}

/// Checks that a launch with these arguments fails with `text`, and leaves no socket.
fn launch_fails(world: &ProxiedEngine<'_>, args: &[&str], text: &str) -> Result<()> {
    let message = world
        .engine
        .weave(&[&["launch"], args].concat())?
        .fails_with(1)?;
    ensure!(message.contains(text), "{args:?}: {message}");
    ensure!(!world.socket().exists());
    Ok(())
}

/// Checks the errors that prevent the proxy from starting.
fn check_refusals(world: &ProxiedEngine<'_>) -> Result<()> {
    launch_fails(
        world,
        &["-H", "foo://bar"],
        "FATA: Invalid protocol format: \"foo://bar\"",
    )?;
    launch_fails(
        world,
        &["-H", "unix://relative"],
        "When launching the proxy, unix sockets must be specified as an absolute path.",
    )?;
    launch_fails(
        world,
        &["--hostname-match", "("],
        "FATA: Could not start proxy: Incorrect hostname match '('",
    )?;
    launch_fails(
        world,
        &["-H=:12376", "--tlsverify", "--tlscacert=/nope"],
        "Could not configure tls for proxy: Couldn't read CA certificate: ",
    )?;
    // 192.0.2.1 is a documentation address (RFC 5737), which the host does not have.
    launch_fails(
        world,
        &["-H=tcp://192.0.2.1:1", "--no-detect-tls"],
        "Cannot listen on tcp://192.0.2.1:1: ",
    )?;
    launch_fails(
        world,
        &["--proxy", "--docker-api=unix:///nope.sock"],
        "Could not start proxy: ",
    )
}

/// Runs all checks on one Docker engine. Their order matters: later ones use containers and files
/// of earlier ones.
#[test]
#[ignore = "needs root"]
fn containers_can_be_created_through_the_proxy() {
    Plan::members(1).test("proxy", |lab: &Lab| {
        let world = ProxiedEngine::start(lab.host(1)?)?;
        ensure!(
            world.engine.weave(&["env"])?.stdout.is_empty(),
            "env printed something although no daemon runs"
        );
        world.launch(&["--rewrite-inspect", "--hostname-from-label=hostname"])?;
        check_addresses(&world)?;
        check_attached(&world)?;
        check_commands(&world)?;
        check_attach_options(&world)?;
        check_names(&world)?;
        check_streams(&world)?;
        check_old_start_requests(&world)?;
        world.stop()?;
        check_refusals(&world)?;
        check_other_options(&world)
    });
}

/// The daemon starts without Docker. The proxy starts as soon as Docker runs.
#[test]
#[ignore = "needs root"]
fn the_proxy_starts_after_docker() {
    Plan::mesh(1).test("proxylate", |lab: &Lab| {
        let host = lab.host(1)?;
        let mut engine = Engine::prepare(host)?;

        // Without Docker there is no proxy, and WeaveDNS does not listen on Docker's bridge.
        engine.launch(&[])?;
        let socket = host.run_dir().join("weave.sock");
        ensure!(!socket.exists());
        ensure!(engine.weave(&["config"])?.fails_with(1)?.is_empty());
        ensure!(!engine.weave(&["dns-args"])?.ok()?.contains(GATEWAY));

        // The proxy starts by itself once Docker runs.
        Engine::make_bridge(host)?;
        engine.start_dockerd()?;
        wait_for("the proxy", Duration::from_secs(90), || {
            Ok(socket.exists().then_some(()))
        })?;

        // WeaveDNS now also answers at the address of Docker's bridge.
        wait_for("WeaveDNS at Docker's bridge", LIMIT, || {
            let args = engine.weave(&["dns-args"])?.ok()?;
            Ok(args.contains(&format!("--dns={GATEWAY} ")).then_some(()))
        })?;

        let through = |args: &[&str]| {
            let option = format!("-H=unix://{}", socket.display());
            host.exec(&[&["docker", option.as_str()], args].concat())
        };
        through(&["version"])?.ok()?;

        // The proxy reports an error while Docker is stopped, and works again after Docker's next
        // start.
        engine.stop_dockerd()?;
        let message = through(&["version"])?.fails_with(1)?;
        ensure!(message.contains("Could not connect to target"), "{message}");
        engine.start_dockerd()?;
        through(&["version"])?.ok()?;
        engine.weave(&["stop"])?.ok()?;
        ensure!(!Path::new(&socket).exists());
        Ok(())
    });
}

/// Docker accepts only connections over TCP with TLS, configured by `DOCKER_HOST` and related
/// variables.
#[test]
#[ignore = "needs root"]
fn the_proxy_connects_to_docker_with_tls() {
    Plan::mesh(1).test("dockertls", |lab: &Lab| {
        let host = lab.host(1)?;
        let files = directory(host)?;
        let tls = Certificates::make(host, &files.join("tls"))?;
        let engine = Engine::start_with_tls(host, "127.0.0.1:2376", &tls)?;
        let listen = format!("-H=unix://{}", host.run_dir().join("weave.sock").display());

        let world = ProxiedEngine { engine };
        world.engine.launch(&[&listen])?;
        let shown = world.run(&["--network", "none"], &INTERFACE)?;
        ensure!(shown.contains(" inet 10.3"), "{shown}");

        // The commands and the daemon's subscription to Docker's events use the same connection
        // settings.
        world.engine.run("plain", "none")?;
        let address = world.engine.attach("plain")?;
        world
            .engine
            .docker(&["restart", "--time", "0", "plain"])?
            .ok()?;
        let again = wait_for("plain to be attached again", LIMIT, || {
            Ok(world.cidrs("plain")?.pop())
        })?;
        ensure!(
            again.starts_with(&format!("{address}/")),
            "the address changed from {address} to {again}"
        );

        // The network plugin works, too.
        world
            .engine
            .docker(&[
                "run",
                "--detach",
                "--network",
                "weave",
                "box",
                "sleep",
                "100000",
            ])?
            .ok()?;
        world.stop()?;

        // The launch fails with certificates from another certificate authority.
        let other = Certificates::make(host, &files.join("other"))?;
        let mut command = world.engine.command(&host.binary().display().to_string())?;
        command
            .args([
                "launch",
                "--proxy",
                &listen,
                "--docker-api=tcp://127.0.0.1:2376",
            ])
            .env("DOCKER_TLS_VERIFY", "1")
            .env("DOCKER_CERT_PATH", other.client_directory());
        let message = process::run(&mut command, LIMIT)?.fails_with(1)?;
        let expected =
            "Could not start proxy: no Docker at tcp://127.0.0.1:2376: invalid peer certificate";
        ensure!(message.contains(expected), "{message}");
        Ok(())
    });
}
