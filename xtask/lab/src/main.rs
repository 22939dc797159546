//! Entry point of `xtask-lab`, the program behind the `cargo xtask` commands that depend on weave,
//! such as `demo`, `lab`, `bench`, `sim` and `soak`. `xtask` builds and starts it when one of them
//! is called.

mod bench;
mod demo;
mod demo_docker;
mod demo_map;
mod kubernetes;
mod lab;
mod released;
mod sim;
mod soak;

use std::net::SocketAddr;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
// A dependency only for the sake of its features: see Cargo.toml.
use weave_api as _;
use xtask::packages::AssumeYes;
use xtask::{packages, setup, shell};

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    bin_name = "cargo xtask",
    about = "Shows and measures weave"
)]
struct Cli {
    #[command(subcommand)]
    task: Task,
    #[command(flatten)]
    assume_yes: AssumeYes,
}

#[derive(Subcommand)]
enum Task {
    /// Show two hosts on this machine, a container on each, and traffic between them
    Demo {
        /// Show the three ways to connect Docker containers instead, on two real engines
        #[arg(long)]
        docker: bool,
        /// Show pods and a Service instead, in a real Kubernetes cluster with three nodes
        #[arg(long, conflicts_with = "docker")]
        kubernetes: bool,
        /// Show a small shop on three hosts instead, with its flows and its map
        #[arg(long, conflicts_with_all = ["docker", "kubernetes"])]
        map: bool,
        #[arg(long, hide = true)]
        built: bool,
    },
    /// Create hosts for experiments, kept until `lab down`
    Lab {
        #[command(subcommand)]
        task: lab::Task,
    },
    /// Test sleeve on a bad network and clusters under faults; fails on leaks, errors and lost data
    Soak(soak::Args),
    /// Run the NetworkPolicy tests of Kubernetes against weave
    #[command(subcommand)]
    Judge(kubernetes::judge::ConformanceSuite),
    /// Simulate many peers on a bad virtual network; fails if they do not agree in the end
    Sim(sim::Args),
    /// Measure against the native path, the kernel's VXLAN, WireGuard and Nebula; table and
    /// target/bench.json
    Bench {
        #[command(flatten)]
        arguments: bench::Arguments,
        #[command(subcommand)]
        instead: Option<BenchCommand>,
    },
    #[command(hide = true)]
    PingpongServer { bind: SocketAddr },
    #[command(hide = true)]
    PingpongClient {
        server: SocketAddr,
        milliseconds: u64,
    },
    #[command(hide = true)]
    UdpReceiver { bind: SocketAddr },
    #[command(hide = true)]
    UdpSender {
        receiver: SocketAddr,
        milliseconds: u64,
    },
    #[command(hide = true)]
    HttpLoad {
        task: String,
        addresses: usize,
        connections: usize,
        socket: std::path::PathBuf,
    },
}

#[derive(Subcommand)]
enum BenchCommand {
    /// Measure the control plane: allocations, joining, gossip, memory; table and
    /// target/bench-control.json
    Control(bench::control::Arguments),
    /// Measure many real daemons: time to launch, first pings, CPU at rest, memory
    Cluster(bench::cluster::Arguments),
    /// Simulate clusters of up to a thousand hosts: idle traffic, spread of a name, recovery from
    /// failures
    Scale(bench::scale::Arguments),
    /// Measure given builds of weave-ctl against each other and the native path; builds no release
    Compare(bench::compare::Arguments),
    /// Count instructions per packet in an emulated machine: weave's paths, and the kernel's VXLAN,
    /// ESP and WireGuard
    Instructions(bench::instructions::Arguments),
    /// Measure the run time of the BPF programs, and only the fast path beside the kernel's VXLAN
    Programs(bench::programs::Arguments),
    /// Measure network policy with 1 to 10,000 rules, beside nftables
    Policy(bench::policy::Arguments),
    /// Measure the CNI plugin against bridge and host-local: ADD, DEL, pods a second; fails on
    /// leaks
    Cni(bench::cni::Arguments),
    /// Measure the time until three Kubernetes nodes enforce a new NetworkPolicy
    Kubernetes(kubernetes::bench::Arguments),
    /// Measure scrapes of the metrics of a peer with many neighbours and DNS names
    Metrics(bench::metrics::Arguments),
    /// Measure the start of containers with and without the proxy, and of many at once
    Proxy(bench::proxy::Arguments),
    /// Compare weave with a Docker bridge and Swarm's overlay: starts of containers, lookups, HTTP
    /// and TCP
    Docker(bench::docker::Arguments),
    /// Compare `weave compose up` with plain Compose and with Swarm
    Deploy(bench::deploy::Arguments),
    /// Count the requests that an update loses, beside plain Compose and Swarm
    Updates(bench::deploy::Arguments),
    /// Measure weave and Nebula behind NAT routers: direct pairs, time until then, throughput
    Nat(bench::nat::Arguments),
    /// Measure WeaveDNS against dnsmasq: queries per second, latencies; table and
    /// target/bench-dns.json
    Dns(bench::dns::Arguments),
    /// Measure the accuracy of bandwidth limits, and the time until a moved address is reached
    Services(bench::services::Arguments),
    /// Time commands, API routes and starts of containers, in a small cluster and in one with ten
    /// times the containers, networks, names, exports and rules
    Wide(bench::wide::Arguments),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    cli.assume_yes.apply();

    let result = match cli.task {
        Task::Demo {
            docker,
            kubernetes,
            map,
            built,
        } => demo::run(docker, kubernetes, map, built),
        Task::Lab { task } => lab::run(task),
        Task::Judge(judge) => kubernetes::judge::run(judge),
        Task::Soak(args) => soak::run(&args),
        Task::Bench {
            instead: Some(instead),
            ..
        } => match instead {
            BenchCommand::Control(arguments) => bench::control::run(arguments),
            BenchCommand::Cluster(arguments) => bench::cluster::run(&arguments),
            BenchCommand::Scale(arguments) => bench::scale::run(&arguments),
            BenchCommand::Compare(arguments) => bench::compare::run(&arguments),
            BenchCommand::Kubernetes(arguments) => kubernetes::bench::run(&arguments),
            BenchCommand::Instructions(arguments) => bench::instructions::run(&arguments),
            BenchCommand::Programs(arguments) => bench::programs::run(&arguments),
            BenchCommand::Cni(arguments) => bench::cni::run(&arguments),
            BenchCommand::Metrics(arguments) => bench::metrics::run(&arguments),
            BenchCommand::Policy(arguments) => bench::policy::run(&arguments),
            BenchCommand::Nat(arguments) => bench::nat::run(&arguments),
            BenchCommand::Dns(arguments) => bench::dns::run(&arguments),
            BenchCommand::Services(arguments) => bench::services::run(&arguments),
            BenchCommand::Wide(arguments) => bench::wide::run(&arguments),
            BenchCommand::Proxy(arguments) => bench::proxy::run(&arguments),
            BenchCommand::Docker(arguments) => bench::docker::run(&arguments),
            BenchCommand::Deploy(arguments) => bench::deploy::run(&arguments),
            BenchCommand::Updates(arguments) => bench::updates::run(&arguments),
        },
        Task::Bench { arguments, .. } => bench::run(&arguments),
        Task::Sim(args) => sim::run(&args),
        Task::PingpongServer { bind } => bench::pingpong::serve(bind),
        Task::PingpongClient {
            server,
            milliseconds,
        } => bench::pingpong::measure(server, milliseconds),
        Task::UdpReceiver { bind } => bench::udp::receive(bind),
        Task::UdpSender {
            receiver,
            milliseconds,
        } => bench::udp::search(receiver, milliseconds),
        Task::HttpLoad {
            task,
            addresses,
            connections,
            socket,
        } => bench::control::load(&task, addresses, connections, &socket),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
