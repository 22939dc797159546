//! `cargo xtask demo --docker`: the three ways to connect Docker containers to the network, on two
//! real engines.

use std::net::Ipv4Addr;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{Engine, GATEWAY};
use weave_tests::lab::{Host, Lab};
use weave_tests::process::{self, LIMIT, wait_for};

use crate::shell::heading;

/// Host with its Docker engine and the containers started there.
struct DemoDockerHost<'a> {
    host: &'a Host,
    engine: Engine<'a>,
}

/// Container and its address on the weave network.
struct RunningContainer<'a> {
    on: &'a DemoDockerHost<'a>,
    name: String,
    address: Ipv4Addr,
}

impl<'a> DemoDockerHost<'a> {
    fn start(host: &'a Host) -> Result<Self> {
        let engine = Engine::start(host)?;
        Ok(Self { host, engine })
    }

    fn launch(&self, peers: &[&str]) -> Result<()> {
        let listen = format!("--dns-listen-address={GATEWAY}:53");
        self.engine.launch(&[&[listen.as_str()], peers].concat())
    }

    /// Prints and runs `docker ARGS…`, through the proxy if `through_proxy` is set.
    fn docker(&self, args: &[&str], through_proxy: bool) -> Result<String> {
        let socket = self.host.run_dir().join("weave.sock");
        let (env, prompt) = if through_proxy {
            (
                Some(format!("unix://{}", socket.display())),
                "(weave-ctl env) ",
            )
        } else {
            (None, "")
        };
        println!("{}# {prompt}docker {}", self.host.name(), args.join(" "));

        let mut command: Command = self.host.command("docker")?;
        command
            .args(args)
            .envs(env.map(|host| ("DOCKER_HOST", host)));
        process::run(&mut command, LIMIT)?.ok()
    }

    fn weave(&self, args: &[&str]) -> Result<String> {
        println!("{}# weave-ctl {}", self.host.name(), args.join(" "));
        self.engine.weave(args)?.ok()
    }

    /// Waits until a container has an address on the weave network, prints the address, and returns
    /// both.
    fn wait_for_address(&'a self, name: &str) -> Result<RunningContainer<'a>> {
        let address = wait_for(&format!("the address of {name}"), LIMIT, || {
            let inside = self
                .engine
                .docker(&["exec", name, "ip", "-4", "-o", "address"])?
                .ok()?;
            let line = inside.lines().find(|line| line.contains(" ethwe"));
            let cidr = line.and_then(|line| line.split_whitespace().nth(3));
            Ok(cidr.and_then(|cidr| cidr.split('/').next()?.parse().ok()))
        })?;

        println!("    {name} {address}");
        let name = name.to_owned();
        Ok(RunningContainer {
            on: self,
            name,
            address,
        })
    }
}

/// Runs the demo on hosts without a daemon.
pub fn show(lab: &Lab) -> Result<()> {
    heading("A Docker engine on each");
    let (first, second) = (
        DemoDockerHost::start(lab.host(1)?)?,
        DemoDockerHost::start(lab.host(2)?)?,
    );
    first.launch(&[])?;
    second.launch(&[&first.host.address().to_string()])?;
    first.host.wait_connections(1, "established")?;

    let status = first.engine.weave(&["status"])?.ok()?;
    for service in ["Service: proxy", "Service: plugin"] {
        ensure!(status.contains(service), "no {service} in\n{status}");
    }
    print!("{status}");

    let run = ["run", "--detach", "--name"];
    let sleep = ["box", "sleep", "100000"];

    heading("By hand: weave-ctl attach");
    first.docker(
        &[
            &run[..],
            &["plain", "--hostname", "plain.weave.local"],
            &sleep,
        ]
        .concat(),
        false,
    )?;
    first.weave(&["attach", "plain"])?;
    let mut all = vec![first.wait_for_address("plain")?];

    heading("Through the proxy: the command starts when its interface is up");
    second.docker(&[&run[..], &["proxied"], &sleep].concat(), true)?;
    all.push(second.wait_for_address("proxied")?);

    heading("As a network of Docker's");
    for docker in [&first, &second] {
        let name = format!("member-{}", docker.host.name());
        docker.docker(
            &[&run[..], &[&name, "--net", "weave"], &sleep].concat(),
            false,
        )?;
        all.push(docker.wait_for_address(&name)?);
    }

    heading("Everybody reaches everybody, by name where WeaveDNS is asked");
    for from in &all {
        for to in all.iter().filter(|to| to.name != from.name) {
            let target = to.address.to_string();
            let ping = ["exec", &from.name, "ping", "-c", "1", "-W", "1", &target];
            wait_for(
                &format!("{} to reach {}", from.name, to.name),
                LIMIT,
                || from.on.engine.docker(&ping)?.ok().map(Some),
            )?;
            println!("{} -> {} ok", from.name, to.name);
        }
    }

    let named = wait_for("the name of the proxied container", LIMIT, || {
        let found = first.engine.weave(&["dns-lookup", "proxied"])?.ok()?;
        Ok((!found.trim().is_empty()).then_some(found))
    })?;
    println!("h1# weave-ctl dns-lookup proxied\n{}", named.trim());
    let expected = all
        .iter()
        .find(|container| container.name == "proxied")
        .context("started")?;
    ensure!(
        named.trim() == expected.address.to_string(),
        "another address"
    );

    print!(
        "{}",
        second.docker(&["exec", "proxied", "ping", "-c", "1", "plain"], false)?
    );

    heading("A restart: same address");
    second.docker(&["restart", "--time", "0", "proxied"], true)?;
    let again = second.wait_for_address("proxied")?;
    ensure!(again.address == expected.address, "another address");

    heading("weave-ctl ps, on h2");
    print!("{}", second.weave(&["ps"])?);

    heading("Clean up");
    for docker in [&first, &second] {
        let ids = docker.engine.docker(&["ps", "--quiet"])?.ok()?;
        let ids: Vec<&str> = ids.split_whitespace().collect();
        docker
            .engine
            .docker(&[&["rm", "--force"], &ids[..]].concat())?
            .ok()?;
        docker.weave(&["reset"])?;
    }
    Ok(())
}
