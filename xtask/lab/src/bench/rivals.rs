//! Encrypted tunnels in userspace, as references for sleeve: the current wireguard-go and Nebula of
//! Debian sid. The containers' traffic is routed through them. They carry IP packets instead of
//! Ethernet frames, so they do slightly less work than sleeve. The kernel's WireGuard is set up in
//! the same way, as a reference for ESP.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::json;
use weave_tests::lab::{Container, Host, Lab, netns};
use weave_tests::process::{self, BackgroundProcess, LIMIT};
use xtask::vm::{Arch, DebianArchive};

use super::measure::{MeasuredPath, warm_up};
use crate::packages::{self, Program};
use crate::shell::{output_of, target};

/// MTU of all tunnels on an underlay with MTU 1500: wireguard-go's default, and more than Nebula's.
const MTU: u32 = 1420;
/// Name of the path through the kernel's WireGuard.
pub const KERNEL_WIREGUARD: &str = "kernel WireGuard";
/// Program that configures WireGuard.
pub const WG: Program = Program::new("wg", "wireguard-tools");

/// Program that is compared with weave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rival {
    WireguardGo,
    Nebula,
    KernelWireguard,
}

/// Downloads and unpacks the rivals, unless an earlier run has. Nothing of sid is installed.
/// Returns their versions.
pub fn download() -> Result<String> {
    packages::install(&[WG])?;

    let (directory, versions) = (directory(), directory().join("versions"));
    if !versions.exists() {
        let _missing = fs::remove_dir_all(&directory);
        let sid = DebianArchive::open(&directory, Arch::HOST, &["sid"])?;
        sid.download(&["wireguard-go", "nebula"].map(str::to_owned))?;

        let mut found = Vec::new();
        for file in fs::read_dir(directory.join("apt/archives"))?.flatten() {
            let file = file.path().display().to_string();
            if file.ends_with(".deb") {
                found.extend(output_of(
                    "dpkg-deb",
                    &["--show", "--showformat=${Package} ${Version}", &file],
                ));
            }
        }

        sid.unpack(&directory, &[])?;
        found.sort();
        fs::write(&versions, found.join(" and "))?;
    }

    Ok(fs::read_to_string(versions)?)
}

/// Returns whether the kernel has WireGuard.
pub fn has_kernel_wireguard(host: &Host) -> Result<bool> {
    let probe = "ip link add wgprobe type wireguard && ip link delete wgprobe";
    Ok(host.exec(&["sh", "-c", probe])?.success())
}

fn directory() -> PathBuf {
    target().join("tools/rivals")
}

/// Returns the path of a rival's program.
pub fn program(name: &str) -> String {
    directory().join("usr/bin").join(name).display().to_string()
}

/// Both daemons of a tunnel; killed when dropped.
pub struct RivalTunnel {
    pub name: &'static str,
    ends: [RivalTunnelEnd; 2],
    daemons: Vec<BackgroundProcess>,
}

impl RivalTunnel {
    /// Creates a tunnel between the two hosts of a lab.
    pub fn create(rival: Rival, lab: &Lab) -> Result<Self> {
        let ends = [
            RivalTunnelEnd::new(rival, lab.host(1)?)?,
            RivalTunnelEnd::new(rival, lab.host(2)?)?,
        ];
        let [first, second] = &ends;
        let pairs = [(first, second), (second, first)];

        let (name, daemons) = match rival {
            Rival::KernelWireguard => {
                ends.iter()
                    .try_for_each(RivalTunnelEnd::create_wireguard_key)?;
                for (end, other) in pairs {
                    end.host
                        .sh(&format!("ip link add {} type wireguard", end.device))?;
                    end.configure_wireguard(other)?;
                }
                return Ok(Self {
                    name: KERNEL_WIREGUARD,
                    ends,
                    daemons: Vec::new(),
                });
            }
            Rival::WireguardGo => {
                ends.iter()
                    .try_for_each(RivalTunnelEnd::create_wireguard_key)?;
                (
                    "wireguard-go",
                    pairs.map(|(end, other)| end.start_wireguard(other)),
                )
            }
            Rival::Nebula => {
                let (cert, ca) = (program("nebula-cert"), format!("{}-ca", first.files));
                first.host.sh(&format!(
                    "{cert} ca -name bench -out-crt {ca}.crt -out-key {ca}.key"
                ))?;
                (
                    "Nebula",
                    pairs.map(|(end, other)| end.start_nebula(other, &ca)),
                )
            }
        };

        let daemons = daemons.into_iter().collect::<Result<_>>()?;
        Ok(Self {
            name,
            ends,
            daemons,
        })
    }

    /// Returns the path from the container of the first host to that of the second.
    pub fn path(&self) -> Result<MeasuredPath> {
        let (from, to, address) = self.wait_connected()?;
        MeasuredPath::new(self.name, from, to, address)
    }

    /// Waits until the containers reach each other. Returns their network namespaces, and the
    /// address of the second.
    pub fn wait_connected(&self) -> Result<(&str, &str, Ipv4Addr)> {
        let [first, second] = &self.ends;
        let (from, to, address) = (
            first.container.netns(),
            second.container.netns(),
            second.address(2),
        );
        warm_up(from, address).with_context(|| {
            self.daemons
                .iter()
                .flat_map(BackgroundProcess::printed)
                .collect::<String>()
        })?;
        Ok((from, to, address))
    }

    /// Returns the process IDs of the daemons.
    pub fn pids(&self) -> Vec<i32> {
        self.daemons
            .iter()
            .map(|daemon| daemon.pid().cast_signed())
            .collect()
    }
}

/// Host with a container behind it.
struct RivalTunnelEnd {
    host: Host,
    container: Container,
    /// First three bytes of the container's subnet.
    subnet: [u8; 3],
    /// Name of the tunnel's interface. wireguard-go names its control socket after it, in a
    /// directory that all labs share, so the name contains this process's ID.
    device: String,
    /// Beginning of the paths of keys and settings.
    files: String,
}

impl RivalTunnelEnd {
    fn new(rival: Rival, host: &Host) -> Result<Self> {
        let (kind, number) = (rival as u8, host.ipv4()?.octets()[3]);
        let device = format!("t{kind}p{}h{number}", std::process::id());
        let end = Self {
            host: host.clone(),
            container: host.container(&format!("t{kind}"))?,
            subnet: [10, 78 + kind, number],
            files: host.run_dir().with_file_name(&device).display().to_string(),
            device,
        };

        let (there, gateway, address) = (end.container.netns(), end.address(1), end.address(2));
        host.sh(&format!(
            "ip link add c{kind} mtu {MTU} type veth peer name eth0 mtu {MTU} netns {there}
            ip address add {gateway}/24 dev c{kind}; ip link set c{kind} up; sysctl -qw net.ipv4.ip_forward=1"
        ))?;

        netns::ip(&[
            "-n",
            there,
            "address",
            "add",
            &format!("{address}/24"),
            "dev",
            "eth0",
        ])?;
        netns::ip(&["-n", there, "link", "set", "eth0", "up"])?;
        netns::ip(&[
            "-n",
            there,
            "route",
            "add",
            "default",
            "via",
            &gateway.to_string(),
        ])?;

        Ok(end)
    }

    fn address(&self, last: u8) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, last)
    }

    fn network(&self) -> String {
        format!("{}/24", self.address(0))
    }

    fn create_wireguard_key(&self) -> Result<()> {
        let files = &self.files;
        let script = format!("umask 077; wg genkey | tee {files}.key | wg pubkey >{files}.pub");
        self.host.sh(&script).map(drop)
    }

    fn start_wireguard(&self, other: &Self) -> Result<BackgroundProcess> {
        let Self { host, device, .. } = self;
        let daemon = host.spawn(&[&program("wireguard-go"), "-f", device])?;
        let made = process::wait_for("wireguard-go to make its device", LIMIT, || {
            Ok(host.exec(&["wg", "show", device])?.success().then_some(()))
        });
        made.with_context(|| daemon.printed().unwrap_or_default())?;

        self.configure_wireguard(other)?;
        Ok(daemon)
    }

    fn configure_wireguard(&self, other: &Self) -> Result<()> {
        let Self {
            host,
            device,
            files,
            ..
        } = self;
        let (key, network, remote) = (&other.files, other.network(), other.host.address());
        host.sh(&format!(
            "wg set {device} private-key {files}.key listen-port 51820 \
                peer $(cat {key}.pub) allowed-ips {network} endpoint {remote}:51820
            ip link set {device} mtu {MTU} up; ip route add {network} dev {device}"
        ))?;
        Ok(())
    }

    fn start_nebula(&self, other: &Self, ca: &str) -> Result<BackgroundProcess> {
        let Self {
            host,
            device,
            files,
            ..
        } = self;
        let [own, remote] = [self, other].map(|end| format!("10.77.99.{}", end.subnet[2]));
        host.sh(&format!(
            "{} sign -ca-crt {ca}.crt -ca-key {ca}.key -name {device} -networks {own}/24 -unsafe-networks {} \
                -out-crt {files}.crt -out-key {files}.key",
            program("nebula-cert"),
            self.network()
        ))?;

        let all =
            json!([{"port": "any", "proto": "any", "host": "any", "local_cidr": "0.0.0.0/0"}]);
        let settings = json!({
            "pki": {"ca": format!("{ca}.crt"), "cert": format!("{files}.crt"), "key": format!("{files}.key")},
            "static_host_map": {&remote: [format!("{}:4242", other.host.address())]},
            "listen": {"host": "0.0.0.0", "port": 4242},
            "tun": {"dev": device, "mtu": MTU, "unsafe_routes": [{"route": other.network(), "via": remote}]},
            "firewall": {"outbound": all, "inbound": all},
        });

        let path = format!("{files}.yml");
        fs::write(&path, settings.to_string())?;
        host.spawn(&[&program("nebula"), "-config", &path])
    }
}

impl Drop for RivalTunnelEnd {
    fn drop(&mut self) {
        // A killed wireguard-go leaves its socket behind.
        let _not_there = fs::remove_file(format!("/var/run/wireguard/{}.sock", self.device));
    }
}
