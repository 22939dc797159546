//! `cargo xtask demo`: two hosts on this machine, a container on each, and traffic between them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Container, Host, Lab, Plan, netns};
use weave_tests::process::{self, LIMIT};

use crate::shell::{heading, rerun_as_root};
use crate::{demo_docker, packages, setup};

const NEXT: &str = "  cargo xtask demo --docker        Docker containers on two hosts
  cargo xtask demo --map           a small shop, with its flows and its map
  cargo xtask lab up 3 --launch    three hosts that stay, for your own experiments
For real hosts, see docs/tutorials/getting-started.md.";

/// Runs the demo. Fails if any step fails.
pub fn run(docker: bool, kubernetes: bool, map: bool, built: bool) -> Result<()> {
    if !built {
        if docker {
            packages::install(&setup::DOCKER)?;
        }
        if kubernetes {
            setup::run(setup::SetupVerbosity::Changes)?;
            xtask::setup_kubernetes::run(None)?;
            xtask::build::programs()?;
        }
    }

    let mut args = vec!["demo".to_owned(), "--built".to_owned()];
    args.extend(docker.then(|| "--docker".to_owned()));
    args.extend(kubernetes.then(|| "--kubernetes".to_owned()));
    args.extend(map.then(|| "--map".to_owned()));
    if rerun_as_root(&args)? {
        return Ok(());
    }

    heading("Hosts");
    let lab = Plan::mesh(if kubernetes || map { 3 } else { 2 })
        .without_keys()
        .build("demo")?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    for host in lab.hosts() {
        println!("{}  {}", host.name(), host.address());
    }

    let result = if docker {
        demo_docker::show(&lab)
    } else if kubernetes {
        crate::kubernetes::demo::show(&lab)
    } else if map {
        crate::demo_map::show(&lab)
    } else {
        show(&lab, first, second)
    };
    if result.is_err() {
        eprintln!("{}", lab.diagnose());
    }
    result?;

    lab.remove()?;
    println!("\nAll of it worked, and the hosts are removed again. Try next:\n{NEXT}");
    Ok(())
}

/// Prints a command of weave, runs it, and returns its output.
fn weave(host: &Host, line: &str) -> Result<String> {
    println!("{}# weave {line}", host.name());
    host.weave(&line.split(' ').collect::<Vec<_>>())?.ok()
}

/// Creates an encrypted cluster. The hosts share this machine's name and service manager, so they
/// need two further options.
fn create_cluster(first: &Host, second: &Host) -> Result<()> {
    println!("h1# weave init");
    first
        .weave(&["init", "--no-restart", "--nickname=h1"])?
        .ok()?;

    let token = weave(first, "invite --token-only")?;
    println!("WEAVE1-…\nh2# weave join WEAVE1-…");

    // A busy machine may need longer than the command waits.
    let joined = second.weave(&["join", "--no-restart", "--nickname=h2", token.trim()])?;
    let connected = second.wait_connections(1, "established encrypted");
    connected.with_context(|| joined.to_string())?;
    print!("{}", weave(second, "hosts")?);
    Ok(())
}

/// Fetches a page from the container `web` by its name.
fn request_by_name(host: &Host, client: &Container, web: &Container) -> Result<()> {
    // A container runtime would give the client its resolver.
    let resolver = weave(host, "expose")?;
    print!("{resolver}");

    let directory = host.run_dir().with_file_name("demo");
    fs::create_dir_all(&directory)?;
    fs::write(
        directory.join("resolv.conf"),
        format!("nameserver {resolver}"),
    )?;
    fs::write(directory.join("index.html"), "Hello from web on h2\n")?;
    let directory = directory.to_string_lossy();
    let _server = web.spawn(&["busybox", "httpd", "-f", "-h", &directory])?;

    println!("client# wget -qO- web.weave.local");
    let script = r#"mount --bind "$0" /etc && exec busybox wget -Y off -qO- web.weave.local"#;
    let page = process::wait_for("the page of web", LIMIT, || {
        client
            .exec(&["unshare", "--mount", "sh", "-c", script, &directory])?
            .ok()
            .map(Some)
    })?;
    print!("{page}");
    Ok(())
}

fn show(lab: &Lab, first: &Host, second: &Host) -> Result<()> {
    heading("Create a cluster, and join it");
    create_cluster(first, second)?;

    heading("A request by name, over the encrypted path");
    let (client, client_address) = first.attached("client")?;
    let (web, web_address) = second.attached("web")?;
    println!(
        "h1# weave attach netns:client\n{client_address}\nh2# weave attach netns:web\n{web_address}"
    );
    println!("h2# weave dns-add netns:web -h web.weave.local");
    second
        .weave(&["dns-add", &web.id(), "-h", "web.weave.local"])?
        .ok()?;
    request_by_name(first, &client, &web)?;

    heading("On a LAN that you trust: the fast path without encryption");
    for (host, other) in [(first, second), (second, first)] {
        weave(
            host,
            &format!("options set --trusted-subnets={}/32", other.ipv4()?),
        )?;
        weave(host, "restart")?;
    }
    for host in lab.hosts() {
        host.wait_connections(1, "established unencrypted fastdp")?;
    }
    client.wait_ping(web_address)?;
    print!("{}", weave(first, "hosts")?);
    println!("Path:     BPF programs in the kernel, over VXLAN");

    let ping = client
        .exec(&[
            "ping",
            "-n",
            "-c",
            "4",
            "-i",
            "0.2",
            &web_address.to_string(),
        ])?
        .ok()?;
    let average = ping
        .rsplit(" = ")
        .next()
        .and_then(|times| times.split('/').nth(1));
    println!("ping:     {} ms", average.context("ping gave no summary")?);

    println!(
        "iperf3:   {} Gb/s",
        iperf3(&client, &web, &web_address.to_string())?
    );
    println!("bpftool:  {}", map_entries(first)?);

    for host in [second, first] {
        host.weave(&["reset", "--force"])?.ok()?;
    }
    Ok(())
}

/// Returns the rate of one TCP stream, in Gb/s.
fn iperf3(from: &Container, to: &Container, address: &str) -> Result<String> {
    let server = to.spawn(&["iperf3", "-s", "-1"])?;
    process::wait_for("iperf3 to listen", LIMIT, || {
        Ok(netns::listens(server.pid(), 5201).then_some(()))
    })?;

    let report = from
        .exec(&["iperf3", "-c", address, "-t", "3", "-f", "g"])?
        .ok()?;

    let summary = report.lines().find(|line| line.ends_with("receiver"));
    let rate = summary.and_then(|line| line.split(" Gbits/sec").next()?.rsplit(' ').next());
    Ok(rate
        .with_context(|| format!("iperf3 gave no summary:\n{report}"))?
        .to_owned())
}

/// Counts the entries that bpftool shows in the two maps through which a frame finds its host.
fn map_entries(host: &Host) -> Result<String> {
    let mut pins = Vec::new();
    files(host.bpf_dir(), &mut pins)?;

    Ok(format!(
        "on h1, the map MACS knows the hosts of {} addresses, and PEERS the path to {}",
        count_entries(&pins, "MACS")?,
        count_entries(&pins, "PEERS")?
    ))
}

/// Returns the number of entries in the pinned map with this name.
fn count_entries(pins: &[PathBuf], name: &str) -> Result<usize> {
    let pin = pins
        .iter()
        .find(|pin| pin.ends_with(name))
        .with_context(|| format!("no map {name} is pinned"))?;
    let dump = process::run(
        Command::new("bpftool")
            .args(["map", "dump", "pinned"])
            .arg(pin),
        LIMIT,
    )?
    .ok()?;

    // Only maps with BTF are shown with named fields.
    ensure!(
        dump.contains("\"key\":"),
        "bpftool shows no named fields in {name}:\n{dump}"
    );
    Ok(dump.matches("\"key\":").count())
}

fn files(directory: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in
        fs::read_dir(directory).with_context(|| format!("no pins in {}", directory.display()))?
    {
        let path = entry?.path();
        if path.is_dir() {
            files(&path, found)?;
        } else {
            found.push(path);
        }
    }
    Ok(())
}
