//! Test of `weave move` with podman and CRIU. Both hosts share one PID namespace, so that all containers are killed
//! when the test destroys it.

use std::fmt::Write as _;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use weave_tests::engine::{self, Engine};
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{self, LIMIT, wait_for};

/// Script that gives a host its own podman configuration and storage in the directory `$1`. `$2` is the host's name.
const CONFIGURE: &str = r#"
cd "$1"
weave-ctl cni install --bin-dir "$1/cni" --conf-dir "$1/networks"
printf '#!/bin/sh\nexec runc --root %s/runc.d "$@"\n' "$1" > runc && chmod +x runc
printf '[storage]\ndriver="vfs"\ngraphroot="%s/storage"\nrunroot="/run/docker/%s"\n' "$1" "$2" > storage.conf
cat > containers.conf <<END
[containers]
default_ulimits=["nofile=1024:1024", "nproc=1024:1024"]
[engine]
cgroup_manager="cgroupfs"
events_logger="none"
lock_type="file"
tmp_dir="/run/docker/$2-tmp"
runtime="runc"
[engine.runtimes]
runc=["$1/runc"]
[network]
network_backend="cni"
cni_plugin_dirs=["$1/cni", "/usr/lib/cni"]
network_config_dir="$1/networks"
END
"#;

/// Configures podman, and returns the path of a script that runs a command line on the host, as ssh would.
fn login(host: &Host) -> Result<String> {
    let directory = engine::directory(host)?.display().to_string();
    host.exec(&["sh", "-ec", CONFIGURE, "sh", &directory, &host.name()])?
        .ok()?;
    let mut script = format!(
        "cd {directory}\nexport CONTAINERS_CONF=$PWD/containers.conf CONTAINERS_STORAGE_CONF=$PWD/storage.conf\n"
    );
    for (name, value) in host.command("sh")?.get_envs() {
        writeln!(
            script,
            "export {}='{}'",
            name.display(),
            value.unwrap_or_default().display()
        )?;
    }
    writeln!(
        script,
        "exec nsenter --net={} sh -ec \"$*\"",
        netns::path(host.netns()).display()
    )?;
    let path = format!("{directory}/login");
    fs::write(&path, script)?;
    Ok(path)
}

/// Sends one byte and waits for the server to echo it.
fn echo(mut stream: &TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(LIMIT))?;
    stream.write_all(b"x")?;
    Ok(stream.read_exact(&mut [0])?)
}

#[test]
#[ignore = "needs root, CRIU"]
fn a_running_container_moves_with_its_connections() {
    Plan::mesh(2).test("move", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        engine::need("podman")?;
        if !first.exec(&["sh", "-c", "criu check"])?.success() {
            anyhow::bail!("needs a CRIU that supports its kernel");
        }
        lab.launch_all(&[])?;
        // `here` and `there` are the login scripts of the source and destination host. No Docker is started: the engine
        // only provides the namespaces, and has no bridge ("none").
        let (here, there, namespaces) = (login(first)?, login(second)?, Engine::prepare(first)?);
        let on = |login: &str, line: &str| process::run(namespaces.command("sh")?.args([login, line]), LIMIT);

        // Start an echo server on the first host, export its port, and connect a client to it.
        on(
            &here,
            "mkdir image; cp $(command -v busybox) image; tar -C image -c . | podman import - box",
        )?
        .ok()?;
        let server = "/busybox nc -ll -p 80 -e /busybox cat";
        on(
            &here,
            &format!(
                "podman run -d --name web --network weave --cgroup-parent /{} box {server}",
                first.netns()
            ),
        )?
        .ok()?;
        let address = on(
            &here,
            "podman inspect -f '{{.NetworkSettings.Networks.weave.IPAddress}}' web",
        )?
        .ok()?;
        let address: Ipv4Addr = address.trim().parse()?;
        on(
            &here,
            &format!("weave-ctl dns-add {address} -h web.weave.local; weave-ctl service export 2211 web:80"),
        )?
        .ok()?;
        let client = first.attached("client")?.0;
        let connect = |from: &str, to: (Ipv4Addr, u16)| {
            wait_for("the server", LIMIT, || {
                let stream = netns::inside(from, || Ok(TcpStream::connect(to)?))?;
                echo(&stream).map(|()| Some(stream))
            })
        };
        let stream = connect(client.netns(), (address, 80))?;

        // The move is refused while the destination lacks the image. `--ssh sh` runs the login script instead of ssh.
        let relocate = format!("weave-ctl move --ssh sh web {there}");
        let message = on(&here, &relocate)?.fails_with(1)?;
        ensure!(message.contains("lacks the same image"), "{message}");
        on(&here, &format!("podman save box | sh {there} podman load"))?.ok()?;

        // The client keeps sending, so that packets arrive at every stage.
        let (stop, stopped) = mpsc::channel::<()>();
        let talking = std::thread::spawn(move || {
            while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout) {
                echo(&stream)?;
            }
            echo(&stream)
        });

        // If the transfer is cut off (`dd` passes only 3000 bytes), the container keeps running on the source host.
        let cut_off = format!("{relocate} --remote-command 'dd bs=1 count=3000 | weave-ctl'");
        let message = on(&here, &cut_off)?.fails_with(1)?;
        ensure!(message.contains("continues on this host"), "{message}");

        // A complete move keeps the container's address and the client's TCP connection.
        ensure!(on(&here, &relocate)?.ok()?.trim() == address.to_string());
        drop(stop);
        talking.join().map_err(|_| anyhow!("the client panicked"))??;

        // The container exists only on the destination, and the port exported by the source host still reaches it.
        ensure!(on(&here, "podman ps -aq")?.ok()?.is_empty());
        let attached = on(&there, "weave-ctl ps")?.ok()?;
        ensure!(attached.contains(&format!(" {address}/")), "{attached}");
        connect(second.netns(), (first.ipv4()?, 2211))?;
        on(&there, "podman rm -f -t0 web")?.ok().map(drop)
    });
}
