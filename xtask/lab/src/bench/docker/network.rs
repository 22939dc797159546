//! One Docker network on two hosts, with a client on one host and a server on the other.

use std::fs;
use std::net::IpAddr;
use std::process::Command;

use anyhow::{Context, Result};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Host, netns};
use weave_tests::process::{BackgroundProcess, LIMIT, wait_for};

use super::OUTSIDE_DOMAIN;

const NETWORK: &str = "shop";
/// Name of a container on the client's host, which a bridge resolves too.
pub const NEIGHBOUR: &str = "neighbour";
const HTTP_PORT: u16 = 80;
const IPERF_PORT: u16 = 5201;
/// Length of the body of each HTTP response, in bytes.
const BODY_LEN: usize = 600;

/// Driver and settings of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BenchNetworkKind {
    Bridge,
    Swarm,
    /// The defaults of `init` and `join`, which encrypt.
    Weave,
    /// The same with `--trusted-subnets`.
    Trusted,
}

impl BenchNetworkKind {
    pub const ALL: [Self; 4] = [Self::Bridge, Self::Swarm, Self::Weave, Self::Trusted];

    /// Returns the heading of the kind's column.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bridge => "Docker bridge",
            Self::Swarm => "Swarm overlay",
            Self::Weave => "weave, encrypted",
            Self::Trusted => "weave, trusted subnet",
        }
    }

    pub fn is_weave(self) -> bool {
        matches!(self, Self::Weave | Self::Trusted)
    }
}

/// Running network. The clients and servers are programs of this machine in the containers' network
/// namespaces.
pub struct BenchNetwork<'a> {
    pub kind: BenchNetworkKind,
    /// Network namespace of the client.
    pub client: String,
    /// Name server in the client's `resolv.conf`.
    pub resolver: IpAddr,
    /// Address at which the client reaches the server.
    pub server: IpAddr,
    outside_names: usize,
    _servers: [BackgroundProcess; 2],
    /// Engine of the server.
    pub engine: Engine<'a>,
    _client_engine: Engine<'a>,
}

impl<'a> BenchNetwork<'a> {
    /// Starts the engines, the network and its containers. `outside` is the hosts' router and name
    /// server.
    pub fn create(
        kind: BenchNetworkKind,
        [first, second]: &'a [Host; 2],
        outside: IpAddr,
    ) -> Result<Self> {
        let engine = start_engine(first, outside)?;
        let client_engine = start_engine(second, outside)?;
        connect(kind, &engine, &client_engine)?;

        client_engine.run("client", NETWORK)?;
        client_engine.run(NEIGHBOUR, NETWORK)?;
        let server = start_server_container(kind, &engine)?;
        client_engine.wait_ping("client", server)?;

        Ok(Self {
            kind,
            client: client_engine.netns_of("client")?,
            resolver: resolver_of(&client_engine, "client")?,
            server,
            outside_names: 0,
            _servers: start_servers(&engine)?,
            engine,
            _client_engine: client_engine,
        })
    }

    /// Says how packets travel between the hosts.
    pub fn describe(&self) -> Result<String> {
        let path = match self.kind {
            BenchNetworkKind::Bridge => "the other host is reached at a published port".to_owned(),
            BenchNetworkKind::Swarm => {
                let version = self
                    .engine
                    .sh("docker version --format={{.Server.Version}}")?;
                format!("attachable and unencrypted, on Docker {}", version.trim())
            }
            BenchNetworkKind::Weave | BenchNetworkKind::Trusted => {
                let status = self.engine.weave(&["status", "connections"])?.ok()?;
                let mut words = status.split_whitespace();
                let overlay = words.find(|word| ["fastdp", "sleeve"].contains(word));
                format!("on {}", overlay.context("the hosts are not connected")?)
            }
        };

        Ok(format!("{}: {path}.", self.kind.name()))
    }

    /// Runs a container that ends at once.
    pub fn run_container(&self, options: &[&str]) -> Result<()> {
        let args = [
            &["run", "--rm", "--network", NETWORK],
            options,
            &["box", "true"],
        ]
        .concat();
        self.engine.docker(&args)?.ok().map(drop)
    }

    /// Runs a program as the client, and returns its output.
    pub fn run_client(&self, args: &[&str]) -> Result<String> {
        netns::run_in(&self.client, args)?.ok()
    }

    /// Returns outside names that no cache has seen.
    pub fn new_outside_names(&mut self, count: usize) -> Vec<String> {
        let numbers = self.outside_names..self.outside_names + count;
        self.outside_names = numbers.end;
        numbers
            .map(|number| format!("n{number}.{OUTSIDE_DOMAIN}"))
            .collect()
    }
}

fn start_engine(host: &Host, outside: IpAddr) -> Result<Engine<'_>> {
    host.sh(&format!("ip route replace default via {outside}"))?;
    let engine = Engine::start(host)?;
    let file = directory(host)?.join("resolv.conf");
    fs::write(&file, format!("nameserver {outside}\n"))?;
    engine.sh(&format!("mount --bind {} /etc/resolv.conf", file.display()))?;
    Ok(engine)
}

/// Forms a cluster of two engines, and creates the network.
pub fn connect(kind: BenchNetworkKind, first: &Engine<'_>, second: &Engine<'_>) -> Result<()> {
    let address = first.host().address().to_string();
    let (create, creators) = match kind {
        BenchNetworkKind::Bridge => ("docker network create", vec![first, second]),
        BenchNetworkKind::Swarm => {
            first.sh(&format!("docker swarm init --advertise-addr {address}"))?;
            let token = first.sh("docker swarm join-token --quiet worker")?;
            second.sh(&format!(
                "docker swarm join --token {} {address}",
                token.trim()
            ))?;
            (
                "docker network create --driver overlay --attachable",
                vec![first],
            )
        }
        BenchNetworkKind::Weave | BenchNetworkKind::Trusted => {
            start_weave(kind, first, second.host(), &["init"])?;
            let token = first
                .weave(&["invite", "--token-only", "--address", &address])?
                .ok()?;
            start_weave(kind, second, first.host(), &["join", token.trim()])?;
            ("weave-ctl network create", vec![first, second])
        }
    };

    for engine in creators {
        engine.sh(&format!("{create} {NETWORK}"))?;
    }
    Ok(())
}

/// Runs `init` or `join`. The hosts of a lab share a machine ID, so each needs a name.
fn start_weave(
    kind: BenchNetworkKind,
    engine: &Engine<'_>,
    other: &Host,
    command: &[&str],
) -> Result<()> {
    let name = engine.host().peer_name();
    let trusted = format!("--trusted-subnets={}/32", other.address());
    let mut args = [command, &["--no-restart", "--name", &name]].concat();
    if kind == BenchNetworkKind::Trusted {
        args.push(&trusted);
    }
    engine.weave(&args)?.ok().map(drop)
}

/// Returns the address at which containers of the other host reach the new one.
fn start_server_container(kind: BenchNetworkKind, engine: &Engine<'_>) -> Result<IpAddr> {
    if kind == BenchNetworkKind::Bridge {
        let [http, iperf] = [HTTP_PORT, IPERF_PORT].map(|port| format!("--publish={port}:{port}"));
        engine.run_with(
            "box",
            &["--name=server", "--network", NETWORK, &http, &iperf],
        )?;
        return Ok(engine.host().address());
    }

    engine.run("server", NETWORK)?;
    let format = format!("--format={{{{.NetworkSettings.Networks.{NETWORK}.IPAddress}}}}");
    let address = engine.docker(&["inspect", &format, "server"])?.ok()?;
    Ok(address.trim().parse()?)
}

fn resolver_of(engine: &Engine<'_>, container: &str) -> Result<IpAddr> {
    let file = engine.sh(&format!(
        "docker exec {container} busybox cat /etc/resolv.conf"
    ))?;
    let address = file
        .lines()
        .find_map(|line| line.strip_prefix("nameserver "));
    Ok(address
        .context("the container has no name server")?
        .parse()?)
}

/// Starts nginx and iperf3.
fn start_servers(engine: &Engine<'_>) -> Result<[BackgroundProcess; 2]> {
    let netns = engine.netns_of("server")?;
    let file = directory(engine.host())?
        .join("nginx.conf")
        .display()
        .to_string();
    let body = "x".repeat(BODY_LEN);
    let config = format!(
        "daemon off; master_process off; pid {file}.pid; events {{}}
        http {{ access_log off; keepalive_requests 1000000; server {{ listen {HTTP_PORT}; return 200 {body}; }} }}"
    );
    fs::write(&file, config)?;

    Ok([
        serve(
            &netns,
            HTTP_PORT,
            Command::new("nginx").args(["-e", "stderr", "-c", &file]),
        )?,
        serve(&netns, IPERF_PORT, Command::new("iperf3").arg("--server"))?,
    ])
}

fn serve(netns: &str, port: u16, command: &mut Command) -> Result<BackgroundProcess> {
    netns::enter(command, netns)?;
    let server = BackgroundProcess::start(command)?;
    let listening = wait_for(&format!("a server on port {port}"), LIMIT, || {
        Ok(netns::listens(server.pid(), port).then_some(()))
    });
    listening.with_context(|| server.printed().unwrap_or_default())?;
    Ok(server)
}
