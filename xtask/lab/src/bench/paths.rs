//! Creates the paths that are compared. Each overlay has its own hosts, so that no path is slowed
//! down by the interfaces of another.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::Result;
use weave_os::sockopt;
use weave_tests::endpoints::in_family_of;
use weave_tests::lab::{Container, Host, Lab, Plan, netns};

use super::measure::{MeasuredPath, warm_up};

/// UDP port of the kernel's VXLAN tunnel.
const VXLAN_PORT: &str = "8472";
/// Its VNI, 0x770000. With ESP, some kernels drop GSO packets of a low one
/// (docs/reference/encryption.md).
const VNI: &str = "7798784";

/// Creates the path from host to host over the bare underlay.
pub fn native(name: &'static str, lab: &Lab) -> Result<MeasuredPath> {
    let (first, second) = (lab.host(1)?, lab.host(2)?);
    warm_up(first.netns(), second.address())?;
    MeasuredPath::new(name, first.netns(), second.netns(), second.address())
}

/// Creates a path like those of simple overlays: a VXLAN device on a bridge with static addresses,
/// without learning or flooding.
pub fn kernel_vxlan(lab: &Lab) -> Result<MeasuredPath> {
    let (from, to, address) = kernel_tunnel(lab)?;
    MeasuredPath::new("kernel vxlan", from.netns(), to.netns(), address)
}

/// Returns the containers at both ends of the path of [`kernel_vxlan`], and the address of the
/// second.
pub fn kernel_tunnel(lab: &Lab) -> Result<(Container, Container, Ipv4Addr)> {
    let (first, second) = (
        VxlanTunnelEnd::new(lab.host(1)?)?,
        VxlanTunnelEnd::new(lab.host(2)?)?,
    );
    first.add_peer(&second)?;
    second.add_peer(&first)?;
    warm_up(first.container.netns(), second.address)?;
    Ok((first.container, second.container, second.address))
}

/// As [`kernel_tunnel`], with ESP in transport mode, as in Docker's encrypted overlay networks, and
/// with weave's cipher. With a `port`, ESP travels in UDP, and each host needs [`receive_nat_t`].
pub fn encrypted_kernel_tunnel(
    lab: &Lab,
    port: Option<u16>,
) -> Result<(Container, Container, Ipv4Addr)> {
    let key = "32-bytes-for-AES-256.and.a-salt-of-4";
    let encap = port.map_or_default(|port| format!("encap espinudp {port} {port} 0.0.0.0"));
    let state = format!("proto esp spi 256 aead 'rfc4106(gcm(aes))' {key} 128 {encap}");
    for (here, there) in [(1, 2), (2, 1)] {
        let host = lab.host(here)?;
        let own = host.address();
        let other = lab.host(there)?.address();
        host.sh(&format!(
            "ip xfrm state add src {own} dst {other} {state}
            ip xfrm state add src {other} dst {own} {state}
            ip xfrm policy add dir out src {own} dst {other} proto udp dport {VXLAN_PORT} tmpl proto esp"
        ))?;
    }

    let (from, to, address) = kernel_tunnel(lab)?;
    // ESP needs room for its header, padding and tag.
    let mtu = if port.is_some() { "1408" } else { "1416" };
    for container in [&from, &to] {
        netns::ip(&["-n", container.netns(), "link", "set", "eth0", "mtu", mtu])?;
    }

    Ok((from, to, address))
}

/// Makes a host's kernel receive ESP at a UDP port, with GRO, as long as the socket is open.
pub fn receive_nat_t(host: &Host, port: u16) -> Result<UdpSocket> {
    // From `linux/udp.h`.
    const UDP_ENCAP: i32 = 100;
    const UDP_ENCAP_ESPINUDP: i32 = 2;

    let socket = netns::inside(host.netns(), || Ok(UdpSocket::bind(("0.0.0.0", port))?))?;
    sockopt::set(&socket, libc::SOL_UDP, UDP_ENCAP, UDP_ENCAP_ESPINUDP)?;
    sockopt::set(&socket, libc::SOL_UDP, libc::UDP_GRO, 1)?;
    Ok(socket)
}

/// Launches weave and creates the path between the first and the last host, once each of the two
/// has a connection in `state`.
pub fn weave(name: &'static str, lab: &Lab, state: &str) -> Result<MeasuredPath> {
    let (first, last) = (lab.host(1)?, lab.host(lab.hosts().len())?);
    lab.launch_all(&[])?;
    let (client, _) = first.attached("c1")?;
    let (server, address) = last.attached("c2")?;

    // Containers use the family of their hosts, like the native path that they are compared with.
    let address = in_family_of(first.address(), address);
    client.wait_ping(address)?;
    for host in [first, last] {
        host.wait_connections(1, state)?;
    }

    MeasuredPath::new(name, client.netns(), server.netns(), address)
}

/// Changes the plan of a lab for benchmarks: no firewall on the hosts.
pub fn for_benchmark(plan: Plan) -> Plan {
    // Firewall rules of the machine must not affect any path, and each benchmark chooses its own
    // encryption.
    plan.without_firewall().without_keys()
}

/// End of the kernel's VXLAN tunnel.
struct VxlanTunnelEnd<'a> {
    host: &'a Host,
    container: Container,
    address: Ipv4Addr,
    mac: String,
}

impl<'a> VxlanTunnelEnd<'a> {
    fn new(host: &'a Host) -> Result<Self> {
        let number = host.ipv4()?.octets()[3];
        let (address, mac) = (
            Ipv4Addr::new(10, 77, 0, number),
            format!("02:77:00:00:00:{number:02x}"),
        );
        let container = host.container("vx")?;

        let (here, there, local) = (host.netns(), container.netns(), host.address().to_string());
        #[rustfmt::skip]
        let steps: [&[&str]; 9] = [
            &["-n", here, "link", "add", "vxbr", "type", "bridge"],
            &["-n", here, "link", "add", "vx", "type", "vxlan", "id", VNI, "local", &local,
              "dev", "eth0", "dstport", VXLAN_PORT, "nolearning"],
            &["-n", here, "link", "add", "vxc", "mtu", "1450", "type", "veth",
              "peer", "name", "eth0", "address", &mac, "mtu", "1450", "netns", there],
            &["-n", here, "link", "set", "vx", "master", "vxbr", "up"],
            &["-n", here, "link", "set", "vxc", "master", "vxbr", "up"],
            &["-n", here, "link", "set", "vx", "type", "bridge_slave", "learning", "off"],
            &["-n", here, "link", "set", "vxbr", "up"],
            &["-n", there, "address", "add", &format!("{address}/24"), "dev", "eth0"],
            &["-n", there, "link", "set", "eth0", "up"],
        ];
        for step in steps {
            netns::ip(step)?;
        }

        host.exec(&[
            "bridge", "fdb", "replace", &mac, "dev", "vxc", "master", "static",
        ])?
        .ok()?;

        Ok(Self {
            host,
            container,
            address,
            mac,
        })
    }

    fn add_peer(&self, other: &Self) -> Result<()> {
        let (remote, mac) = (other.host.address().to_string(), other.mac.as_str());
        self.host
            .exec(&["bridge", "fdb", "append", mac, "dev", "vx", "dst", &remote])?
            .ok()?;
        self.host
            .exec(&[
                "bridge", "fdb", "replace", mac, "dev", "vx", "master", "static",
            ])?
            .ok()?;

        let address = other.address.to_string();
        #[rustfmt::skip]
        netns::ip(&["-n", self.container.netns(), "neighbor", "add", &address,
                    "lladdr", mac, "dev", "eth0", "nud", "permanent"])?;
        Ok(())
    }
}
