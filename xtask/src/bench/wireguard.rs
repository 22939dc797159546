//! Userspace tunnel as reference for sleeve: Debian's wireguard-go between the hosts, with routes between the
//! containers. It encrypts, uses a TUN device, and carries IP packets instead of Ethernet frames, so it does slightly
//! less work than sleeve.

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use weave_tests::lab::{Container, Host, Lab, netns};
use weave_tests::process::{self, Background, LIMIT};

use super::measure::{Path, warm_up};
use crate::setup;

const PORT: &str = "51820";
/// Default MTU of wireguard-go on an underlay with MTU 1500.
const MTU: &str = "1420";

/// Both daemons of the tunnel; killed when dropped.
pub struct Tunnel {
    ends: [Endpoint; 2],
}

/// Creates a tunnel. Returns `None` if wireguard-go is not installed and cannot be.
pub fn create_tunnel(lab: &Lab) -> Result<Option<Tunnel>> {
    let wanted = [("wireguard-go", "wireguard-go"), ("wg", "wireguard-tools")];
    if let Err(error) = setup::need(&wanted) {
        println!("skipped: wireguard-go: {error:#}");
        return Ok(None);
    }
    let ends = [Endpoint::new(lab.host(1)?)?, Endpoint::new(lab.host(2)?)?];
    let [first, second] = &ends;
    first.add_peer(second)?;
    second.add_peer(first)?;
    Ok(Some(Tunnel { ends }))
}

impl Tunnel {
    /// Returns the path from the container of the first host to that of the second.
    pub fn path(&self) -> Result<Path> {
        let [first, second] = &self.ends;
        warm_up(first.container.netns(), second.address)?;
        let (from, to) = (first.container.netns(), second.container.netns());
        Path::new("wireguard-go", from, to, second.address)
    }

    /// Returns the process IDs of the daemons.
    pub fn pids(&self) -> Vec<i32> {
        let pids = self.ends.iter().map(|end| end.daemon.pid().cast_signed());
        pids.collect()
    }
}

struct Endpoint {
    host: Host,
    container: Container,
    /// Interface name, also used for the daemon's control socket. All labs share the directory of these sockets, so
    /// the name contains this process's ID.
    device: String,
    address: Ipv4Addr,
    key: String,
    daemon: Background,
}

impl Endpoint {
    fn new(host: &Host) -> Result<Self> {
        let number = host.ipv4()?.octets()[3];
        let device = format!("wg{}h{number}", std::process::id());
        let (address, gateway) = (Ipv4Addr::new(10, 78, number, 2), Ipv4Addr::new(10, 78, number, 1));
        let secret = host.run_dir().join("../wireguard");
        let secret = secret.to_str().context("the path of the key file is not UTF-8")?;
        let make = r#"umask 077; wg genkey >"$0" && wg pubkey <"$0""#;
        let key = host.exec(&["sh", "-c", make, secret])?.ok()?.trim().to_owned();
        let daemon = host.spawn(&["wireguard-go", "-f", &device])?;
        process::wait_for("wireguard-go to make its device", LIMIT, || {
            let made = host.exec(&["wg", "show", &device])?;
            Ok(made.success().then_some(()))
        })
        .with_context(|| daemon.printed().unwrap_or_default())?;
        host.exec(&["wg", "set", &device, "private-key", secret, "listen-port", PORT])?
            .ok()?;
        fs::remove_file(secret)?;

        let container = host.container("wg")?;
        let (here, there) = (host.netns(), container.netns());
        #[rustfmt::skip]
        let steps: [&[&str]; 7] = [
            &["-n", here, "link", "set", &device, "mtu", MTU, "up"],
            &["-n", here, "link", "add", "wgc", "mtu", MTU, "type", "veth",
              "peer", "name", "eth0", "mtu", MTU, "netns", there],
            &["-n", here, "address", "add", &format!("{gateway}/24"), "dev", "wgc"],
            &["-n", here, "link", "set", "wgc", "up"],
            &["-n", there, "address", "add", &format!("{address}/24"), "dev", "eth0"],
            &["-n", there, "link", "set", "eth0", "up"],
            &["-n", there, "route", "add", "default", "via", &gateway.to_string()],
        ];
        for step in steps {
            netns::ip(step)?;
        }
        host.exec(&["sysctl", "-qw", "net.ipv4.ip_forward=1"])?.ok()?;
        Ok(Self {
            host: host.clone(),
            container,
            device,
            address,
            key,
            daemon,
        })
    }

    fn add_peer(&self, other: &Self) -> Result<()> {
        let endpoint = format!("{}:{PORT}", other.host.address());
        let number = other.host.ipv4()?.octets()[3];
        let network = format!("10.78.{number}.0/24");
        #[rustfmt::skip]
        let args = ["wg", "set", &self.device, "peer", &other.key, "allowed-ips", &network, "endpoint", &endpoint];
        self.host.exec(&args)?.ok()?;
        #[rustfmt::skip]
        netns::ip(&["-n", self.host.netns(), "route", "add", &network, "dev", &self.device])?;
        Ok(())
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        // A killed daemon leaves its socket behind.
        let socket = format!("/var/run/wireguard/{}.sock", self.device);
        let _not_there = fs::remove_file(socket);
    }
}
