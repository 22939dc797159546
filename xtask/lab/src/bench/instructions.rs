//! `cargo xtask bench instructions`: counts the processor's instructions for a packet on each path,
//! in an emulated machine whose clock advances with each instruction. The results do not depend on
//! the host or its load.
//!
//! One thread sends and receives, so that the machine never waits. Medians leave out interrupts and
//! other processes.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use weave_tests::lab::{Container, Host, Lab, Options, Plan, netns};
use weave_tests::netkit::{interface, wait_linked};
use weave_tests::process::{LIMIT, wait_for};
use xtask::vm::{Arch, Guest, Kernel, Machine, NANOSECONDS_PER_INSTRUCTION, quote};

use super::paths;
use super::rivals::{self, Rival, RivalTunnel};
use crate::released::ensure_release_build_as_root;
use crate::{packages, shell};

/// Number of times that each exchange is measured.
const REPEATS: usize = 301;
/// Size of a large write, in bytes: one GSO packet.
const LARGE: usize = 60_000;
/// Settings of modprobe in the emulated machine.
const MODPROBE_SETTINGS: &str = "/run/modprobe.d";

/// Group of rows.
#[derive(Clone, Copy, ValueEnum)]
enum Rows {
    /// No overlay, and the kernel's VXLAN on a bridge
    Native,
    /// The unencrypted fast path with veth
    Veth,
    /// The unencrypted fast path with netkit
    Netkit,
    /// A named network, with veth and with netkit
    Networks,
    /// Encrypted sleeve
    Sleeve,
    /// The encrypted fast path as IP protocol 50
    Esp,
    /// The same with host keys, which check the addresses of each packet
    EspKeys,
    /// The encrypted fast path where protocol 50 is blocked
    NatT,
    /// ESP to a peer with a low short ID
    EspLowId,
    /// ESP without its offload module
    EspNoOffload,
    /// The kernel's VXLAN with ESP on a bridge
    VxlanEsp,
    /// The same in UDP, with the offload that the kernel has for that
    VxlanNatT,
    /// The kernel's WireGuard, routed
    Wireguard,
}

#[derive(clap::Args)]
pub struct Arguments {
    /// Debian's kernel to boot; netkit needs 6.12 or newest
    #[arg(long, default_value = "6.12")]
    kernel: Kernel,
    /// Count only these rows [default: all]
    #[arg(long, value_delimiter = ',', value_name = "ROWS")]
    only: Vec<Rows>,
    /// Measure the `weave-ctl` beside this program, and build no release. Only the rows of sleeve
    /// need one
    #[arg(long, alias = "built")]
    no_release: bool,
    #[arg(long, hide = true)]
    inside: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if arguments.inside {
        println!(
            "| path | UDP packet, 64 B | TCP round trip, 64 B | TCP, 60 kB and its ACK |\n|---|---|---|---|"
        );
        let selected = if arguments.only.is_empty() {
            Rows::value_variants()
        } else {
            arguments.only.as_slice()
        };
        return selected.iter().copied().try_for_each(print_rows);
    }
    if !ensure_release_build_as_root(arguments.no_release)? {
        return Ok(());
    }

    packages::install(&[rivals::WG])?;
    let current_exe = quote(&std::env::current_exe()?.to_string_lossy());
    let mut machine = Machine::emulate(&Guest::prepare(arguments.kernel, Arch::HOST)?, None, true)?;

    let options: Vec<String> = std::env::args().skip(1).map(|word| quote(&word)).collect();
    // On a real host udev loads the module.
    let command = format!(
        "modprobe -q aesni_intel; {current_exe} {} --inside",
        options.join(" ")
    );
    let status = machine.stream(&command, Duration::from_secs(3600), |line| {
        println!("{line}")
    })?;
    ensure!(status == 0, "the measurement has failed");
    Ok(())
}

fn plan() -> Plan {
    Plan::mesh(2).without_keys().without_firewall()
}

fn print_rows(rows: Rows) -> Result<()> {
    let netkit = Options::new().arg("--ipalloc-default-subnet=10.32.0.0/13");
    let veth = netkit.clone().arg("--no-netkit");
    match rows {
        Rows::Native => native(),
        Rows::Veth => weave(veth, "fastdp", default_network),
        Rows::Netkit => weave(netkit, "fastdp", default_network),
        Rows::Networks => {
            weave(veth, "fastdp", |lab, _| named_network(lab))?;
            weave(netkit, "fastdp", |lab, _| named_network(lab))
        }
        Rows::Sleeve => weave(
            encrypted().arg("--no-esp"),
            "sleeve",
            both_links("sleeve with AES-GCM"),
        ),
        Rows::Esp => weave(encrypted(), "fastdp", both_links("ESP")),
        Rows::EspKeys => {
            let lab = Plan::mesh(2).without_firewall().build("count-keys")?;
            launched(lab, "fastdp", both_links("ESP with host keys"))
        }
        Rows::NatT => nat_t(),
        Rows::EspLowId => low_short_id(),
        Rows::EspNoOffload => without_offload(|| {
            weave(
                encrypted(),
                "fastdp",
                both_links("ESP without esp4_offload"),
            )
        }),
        Rows::VxlanEsp => vxlan_with_esp("kernel vxlan with ESP", None),
        Rows::VxlanNatT => vxlan_with_esp("kernel vxlan with ESP and NAT-T", Some(4500)),
        Rows::Wireguard => wireguard(),
    }
}

fn native() -> Result<()> {
    let plain = plan().build("count-plain")?;
    let (first, second) = (plain.host(1)?, plain.host(2)?);
    row("native", first.netns(), second.netns(), second.address())?;
    let (from, to, address) = paths::kernel_tunnel(&plain)?;
    row("kernel vxlan", from.netns(), to.netns(), address.into())?;
    plain.remove()
}

fn default_network(lab: &Lab, from: &Container) -> Result<()> {
    path("weave", from, lab.host(2)?)?;
    path("weave on one host", from, lab.host(1)?)
}

/// Prints the rows of the paths within a named network.
fn named_network(lab: &Lab) -> Result<()> {
    let (from, _) = join_named_network(lab.host(1)?, "member")?;
    for (name, host) in [("named network", 2), ("named network on one host", 1)] {
        let (to, address) = join_named_network(lab.host(host)?, "other")?;
        between(name, &from, &to, address)?;
    }
    Ok(())
}

fn join_named_network(host: &Host, name: &str) -> Result<(Container, Ipv4Addr)> {
    host.weave(&["network", "create", "bench"])?.ok()?;
    container(host, name, &["--network", "bench"])
}

fn encrypted() -> Options {
    Options::new().password(super::PASSWORD)
}

/// Returns a measurement of two rows: the link carries GSO packets first, and then single segments.
fn both_links(name: &'static str) -> impl Fn(&Lab, &Container) -> Result<()> {
    move |lab, from| {
        path(name, from, lab.host(2)?)?;
        lab.segment_on_the_link()?;
        path(&format!("{name}, segments and GRO"), from, lab.host(2)?)
    }
}

fn nat_t() -> Result<()> {
    let lab = plan().options(encrypted()).build("count-nat-t")?;
    // The rule stays although its instructions count too, because weave would return to protocol 50.
    let _blocked = lab.block_esp()?;
    launched(lab, "ESP uses NAT-T", both_links("ESP with NAT-T"))
}

fn low_short_id() -> Result<()> {
    let lab = plan().options(encrypted()).build("count-low-id")?;
    lab.host(2)?.preset_short_id(0)?;
    launched(lab, "fastdp", |lab, from| {
        wait_for("segments before VXLAN", LIMIT, || {
            Ok(lab.host(1)?.refuses_gso()?.then_some(()))
        })?;
        both_links("ESP to a low short ID")(lab, from)
    })
}

/// Calls `measure` while the kernel cannot load `esp4_offload`. This machine exists only for the
/// measurement.
fn without_offload(measure: impl FnOnce() -> Result<()>) -> Result<()> {
    if Path::new("/sys/module/esp4_offload").exists() {
        wait_for("the end of the last ESP state", LIMIT, || {
            let removed = Command::new("rmmod").arg("esp4_offload").output()?;
            Ok(removed.status.success().then_some(()))
        })?;
    }

    let file = Path::new(MODPROBE_SETTINGS).join("weave-bench.conf");
    fs::create_dir_all(MODPROBE_SETTINGS)?;
    fs::write(&file, "install esp4_offload /bin/false\n")?;

    let result = measure();
    fs::remove_file(file)?;
    result
}

/// Creates hosts that track connections, as those of every container runtime do. Their link carries
/// single segments.
fn rival_lab() -> Result<Lab> {
    let lab = plan().build("count-rival")?;
    lab.segment_on_the_link()?;
    for host in lab.hosts() {
        host.sh("nft 'table inet host { chain i { type filter hook input priority 0; ct state established accept; }; }'")?;
        // Bridged frames need not pass the firewall.
        host.sh("sysctl -qw net.bridge.bridge-nf-call-iptables=0")?;
    }
    Ok(lab)
}

fn vxlan_with_esp(name: &str, port: Option<u16>) -> Result<()> {
    shell::run(Command::new("modprobe").arg("esp4_offload"))?;
    let lab = rival_lab()?;
    let hosts = lab.hosts().iter();
    let _sockets = hosts
        .filter_map(|host| Some(paths::receive_nat_t(host, port?)))
        .collect::<Result<Vec<_>>>()?;

    let (from, to, address) = paths::encrypted_kernel_tunnel(&lab, port)?;
    row(
        &format!("{name}, segments and GRO"),
        from.netns(),
        to.netns(),
        address.into(),
    )?;
    lab.remove()
}

fn wireguard() -> Result<()> {
    let lab = rival_lab()?;
    let tunnel = RivalTunnel::create(Rival::KernelWireguard, &lab)?;
    let (from, to, address) = tunnel.wait_connected()?;
    row(
        &format!("{}, segments and GRO", tunnel.name),
        from,
        to,
        address.into(),
    )?;
    lab.remove()
}

/// Launches two hosts, and calls `measure` with a container of the first once they use this
/// overlay.
fn weave(
    options: Options,
    overlay: &str,
    measure: impl Fn(&Lab, &Container) -> Result<()>,
) -> Result<()> {
    launched(
        plan().options(options).build("count-weave")?,
        overlay,
        measure,
    )
}

/// As [`weave`], for a lab that exists already.
fn launched(
    lab: Lab,
    overlay: &str,
    measure: impl Fn(&Lab, &Container) -> Result<()>,
) -> Result<()> {
    lab.launch_all(&[])?;
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    first.wait_connection_to(second, &["established", overlay])?;
    second.wait_connection_to(first, &["established", overlay])?;

    measure(&lab, &container(first, "from", &[])?.0)?;

    first.wait_connection_to(second, &["established", overlay])?;
    lab.remove()
}

fn container(host: &Host, name: &str, options: &[&str]) -> Result<(Container, Ipv4Addr)> {
    let container = host.container(name)?;
    let address = host
        .attach(&container, options)?
        .pop()
        .context("attach printed no address")?;
    if host.weave(&["status"])?.ok()?.contains("Attach: tcx") {
        wait_linked(host, &container)?;
    }

    Ok((container, address))
}

/// Prints the row of the path to a new container on a host.
fn path(name: &str, from: &Container, host: &Host) -> Result<()> {
    let (to, address) = container(host, &format!("to{}", name.len()), &[])?;
    between(name, from, &to, address)
}

/// Prints the row of the path between two containers.
fn between(name: &str, from: &Container, to: &Container, address: Ipv4Addr) -> Result<()> {
    from.wait_ping(address)?;
    row(
        &format!("{name}, {}", interface(from)?.0),
        from.netns(),
        to.netns(),
        address.into(),
    )
}

/// Measures the path between two network namespaces, and prints its row.
fn row(name: &str, from: &str, to: &str, address: IpAddr) -> Result<()> {
    let target = (address, 5400);
    let (receiver, listener) = netns::inside(to, || {
        Ok((UdpSocket::bind(target)?, TcpListener::bind(target)?))
    })?;
    // Nothing reads during a write, and single segments would fill the default buffer.
    super::udp::enlarge_receive_buffer(&listener);
    let (sender, client) = netns::inside(from, || {
        Ok((UdpSocket::bind("0.0.0.0:0")?, TcpStream::connect(target)?))
    })?;
    let (server, _) = listener.accept()?;
    sender.connect(target)?;
    receiver.set_read_timeout(Some(LIMIT))?;
    client.set_nodelay(true)?;

    let (mut small, mut large) = ([0; 64], vec![0; LARGE]);
    let udp = count(|| {
        sender.send(&small)?;
        Ok(receiver.recv(&mut small).map(drop)?)
    })?;

    let round_trip = count(|| {
        for (mut from, mut to) in [(&client, &server), (&server, &client)] {
            from.write_all(&small)?;
            to.read_exact(&mut small)?;
        }
        Ok(())
    })?;

    let bulk = count(|| {
        (&client).write_all(&large)?;
        // The receiver discards the data, as its copy is the same on all paths.
        let flags = libc::MSG_TRUNC | libc::MSG_WAITALL;
        // SAFETY: the buffer has the given length.
        let received =
            unsafe { libc::recv(server.as_raw_fd(), large.as_mut_ptr().cast(), LARGE, flags) };
        ensure!(
            received == LARGE as isize,
            "the connection on the path {name:?} has failed"
        );
        Ok(())
    })?;

    println!("| {name} | {udp} | {round_trip} | {bulk} |");
    Ok(())
}

/// Returns the median number of instructions of `work`, without those that read the clock.
fn count(work: impl FnMut() -> Result<()>) -> Result<u128> {
    Ok(median(work)?.saturating_sub(median(|| Ok(()))?).as_nanos() / NANOSECONDS_PER_INSTRUCTION)
}

fn median(mut work: impl FnMut() -> Result<()>) -> Result<Duration> {
    let mut times = Vec::with_capacity(REPEATS);
    for _ in 0..REPEATS {
        let start = Instant::now();
        work()?;
        times.push(start.elapsed());
    }

    Ok(*times.select_nth_unstable(REPEATS / 2).1)
}
