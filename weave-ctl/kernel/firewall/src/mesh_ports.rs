//! Firewall rules that restrict access to the mesh ports to other hosts and to root on this host
//! (docs/reference/isolation.md).
//!
//! VXLAN and sleeve identify a peer by its source address. Local users, and through NAT also
//! containers and networks behind this host, send with the address of this host and could
//! impersonate the peer. The nftables table `inet weave` therefore drops their packets to the mesh
//! ports of this and of other hosts. The table remains while no daemon runs, because the kernel
//! continues to forward packets.
//!
//! The table also drops packets from other hosts to 127.0.0.0/8. The kernel accepts them if
//! `route_localnet` is set, as kube-proxy does, and would expose services that listen only on the
//! loopback interface. Finally, it drops packets that enter the host directly at a port of the
//! weave bridge, because the rules of [`crate::gateway`] match only the bridge itself.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use weave_common::VXLAN_PRIORITY;
use weave_host_net::bridge::{VETH_PREFIX, VXLAN_PREFIX};
use weave_host_net::device_names::PLUGIN_HOST_END;
use weave_host_net::ovs_devices::DATAPATH;
use weave_host_net::{bandwidth, xfrm};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, Netns, underlay};
use weave_types::socket_address::zone;
use weave_types::trusted::TrustedSubnets;

use crate::clear_vxlan::{self, EncryptedVxlan};
use crate::managed::NftTables;
use crate::{nft, refused};

/// Name of the nftables table.
pub(super) const TABLE: &str = "weave";
/// Address family of the table: IPv4 and IPv6.
const FAMILY: &str = "inet";
/// Addresses reserved for documentation (RFC 5737, RFC 3849), used to look up the default routes.
/// No packets are sent to these addresses.
const EXTERNAL_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The table `inet weave`. Its sets of refused senders are ignored when checking for changes.
pub const TABLES: NftTables = NftTables::new(&[(FAMILY, TABLE)]);

/// Parameters of the rules.
#[derive(Clone, Debug)]
pub struct MeshPorts {
    /// TCP and UDP port of the mesh; VXLAN uses the next port.
    pub mesh: u16,
    /// Name of the weave bridge.
    pub bridge: String,
    /// Peer addresses that the operator has configured. An interface that leads to one of them
    /// counts as external, unless it is a bridge for containers.
    pub given: Vec<SocketAddr>,
    /// Addresses of peers in containers, virtual machines or networks behind this host, which may
    /// use the ports.
    pub behind: TrustedSubnets,
    /// VXLAN traffic that must be encrypted; `None` without a password.
    pub encrypted: Option<EncryptedVxlan>,
    /// Whether untrusted users can set up address translation, as with Kubernetes Services. If so,
    /// the rules prevent any translation to or from the mesh ports.
    pub has_tenants: bool,
}

/// Returns the `nft` script that creates the table.
pub async fn script(nl: &Netlink, links: &[Link], ports: &MeshPorts) -> String {
    let mut external = find_external(nl, links, &ports.bridge).await;
    let candidates: Vec<&Link> = links
        .iter()
        .filter(|link| {
            !external.devices.contains(&link.name) && may_lead_to_peers(link, links, &ports.bridge)
        })
        .collect();

    // Skip the route lookups if there is no candidate, as on most hosts.
    if !candidates.is_empty() {
        for peer in &ports.given {
            let flow = underlay::UnderlayFlow {
                zone: zone(*peer),
                ..underlay::UnderlayFlow::to(peer.ip())
            };
            if let Ok(path) = underlay::path_of(nl, flow).await
                && candidates.iter().any(|link| link.index == path.oif)
            {
                external.devices.insert(path.device);
            }
        }
    }

    PortsTable::new(ports, &external).script()
}

/// Returns whether an interface counts as external if the route to a configured peer uses it. An
/// empty bridge never does, because containers may be attached to it later.
fn may_lead_to_peers(link: &Link, links: &[Link], bridge: &str) -> bool {
    match link.kind.as_deref() {
        Some("bridge") => {
            let ports: Vec<&Link> = links
                .iter()
                .filter(|port| port.master == Some(link.index))
                .collect();
            link.name != bridge && !ports.is_empty() && !ports.iter().any(|port| port.is_pair())
        }
        Some("veth" | "netkit" | "tun") => !is_bridge_port(link, links),
        _ => false,
    }
}

fn is_bridge_port(link: &Link, links: &[Link]) -> bool {
    let master = links
        .iter()
        .find(|master| Some(master.index) == link.master);
    master.is_some_and(|master| master.kind.as_deref() == Some("bridge"))
}

/// Returns the names of the interfaces through which packets of other hosts arrive.
pub async fn external_devices(nl: &Netlink, links: &[Link], bridge: &str) -> BTreeSet<String> {
    find_external(nl, links, bridge).await.devices
}

async fn find_external(nl: &Netlink, links: &[Link], bridge: &str) -> ExternalInterfaces {
    let mut default_devices = Vec::new();
    for address in EXTERNAL_ADDRESSES {
        let path = underlay::path_to(nl, address).await;
        default_devices.extend(path.ok().filter(|path| !path.local).map(|path| path.oif));
    }
    external(links, bridge, &default_devices)
}

/// Returns the table in the format of `nft list`, with packet counters and without the refused
/// senders; `None` if the table is missing.
///
/// # Errors
/// If the table may exist, and cannot be listed.
pub async fn list(ns: &Netns) -> Result<Option<String>, NetError> {
    let shown = nft::list(ns, FAMILY, TABLE).await?;
    Ok(shown.as_deref().map(refused::without_sets))
}

/// Returns the number of dropped packets from the output of [`list`] with counters.
#[must_use]
pub fn dropped_packets(shown: &str) -> u64 {
    let counts = shown.split("counter packets ").skip(1);
    counts
        .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
        .sum()
}

/// Deletes the table.
///
/// # Errors
/// If the kernel refuses.
pub async fn clear(ns: &Netns) -> Result<(), NetError> {
    nft::remove_table(ns, FAMILY, TABLE).await
}

/// Names of the interfaces through which packets of other hosts arrive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ExternalInterfaces {
    /// Network cards, tunnels and other devices.
    devices: BTreeSet<String>,
    /// VRF devices. Packets that arrive through a device of a VRF, and packets that this host
    /// sends, have the VRF device as their incoming interface.
    vrfs: BTreeSet<String>,
}

/// Returns all interfaces except those that lead to containers and virtual machines.
///
/// Container runtimes use arbitrary names for bridges and veth pairs. A bridge is external if one
/// of its ports is a network card. If the host is itself a container, its network card is a veth
/// device, which is recognized by its name or by the default route. All other types (tunnels,
/// VLANs, …) are external.
fn external(links: &[Link], bridge: &str, default_devices: &[u32]) -> ExternalInterfaces {
    let mut external = ExternalInterfaces::default();
    for link in links {
        let is_ours =
            link.name == bridge || link.name.starts_with("vxlan-") || bandwidth::is_ifb(link);
        // Skip bridge ports too: their packets have the bridge as their incoming interface.
        if is_ours || link.name == xfrm::device::NAME || is_bridge_port(link, links) {
            continue;
        }

        let is_external = match link.kind.as_deref() {
            _ if default_devices.contains(&link.index) => true,
            Some("bridge") => links
                .iter()
                .any(|port| port.master == Some(link.index) && is_network_card(port)),
            Some("veth" | "netkit") => is_network_card(link),
            // TAP devices belong to virtual machines; TUN devices, which have no Ethernet address,
            // to VPNs.
            Some("tun") => link.mac.is_none() || is_network_card(link),
            _ => true,
        };
        match link.kind.as_deref() {
            Some("vrf") => external.vrfs.insert(link.name.clone()),
            _ => is_external && external.devices.insert(link.name.clone()),
        };
    }

    external
}

/// Returns whether a device is hardware, is built on hardware, or has a name like hardware: `eth0`,
/// `enp3s0`.
fn is_network_card(link: &Link) -> bool {
    match link.kind.as_deref() {
        None | Some("bond" | "team" | "vlan") => true,
        // `eni` is not matched: Amazon's CNI plugin gives this prefix to the interfaces of
        // containers.
        Some("veth" | "netkit" | "tun") => {
            is_named(link, "eth", b"0123456789") || is_named(link, "en", b"opPsx")
        }
        _ => false,
    }
}

/// Returns whether a device's name begins with `prefix`, followed by one of the bytes in `next`.
fn is_named(link: &Link, prefix: &str, next: &[u8]) -> bool {
    link.name
        .strip_prefix(prefix)
        .and_then(|rest| rest.bytes().next())
        .is_some_and(|byte| next.contains(&byte))
}

/// Returns the rules that drop packets which enter the host at a port of the weave bridge. A bridge
/// delivers frames for the group addresses of IEEE 802.1D that way, as if the port were a
/// standalone interface.
///
/// VXLAN devices of other programs may have the same name prefix as weave's, so on VXLAN devices
/// only frames for those group addresses are dropped.
fn bridge_port_rules() -> String {
    format!(
        r#"
        iifname "{VETH_PREFIX}*" drop
        iifname "{PLUGIN_HOST_END}*" drop
        iifname "{DATAPATH}" drop
        iifname "{VXLAN_PREFIX}*" ether daddr 01:80:c2:00:00:00-01:80:c2:00:00:0f drop
        "#
    )
}

/// Returns the elements of a set of interfaces, which always includes the loopback interface.
fn interface_set<'a>(names: impl Iterator<Item = &'a String>) -> String {
    // Names that are unsafe in a script are ignored; they do not occur in practice.
    names
        .filter(|name| nft::is_safe_name(name) && *name != "lo")
        .fold(r#""lo""#.to_owned(), |set, name| {
            format!(r#"{set}, "{name}""#)
        })
}

/// Returns a rule for each subnet of peers behind this host. `address` is `saddr` or `daddr`.
fn behind_rules(ports: &MeshPorts, prefix: &str, address: &str, verdict: &str) -> String {
    ports
        .behind
        .texts()
        .map(|subnet| {
            let family = nft::family(subnet.contains(':'));
            format!("{prefix}{family} {address} {subnet} {verdict}\n")
        })
        .collect()
}

/// Returns the elements of the set of VXLAN ports.
fn vxlan_ports(ports: &MeshPorts) -> String {
    // Include the neighbours' VXLAN ports, which may differ from this host's, because the kernel
    // encrypts any packet that is sent to them.
    let all: BTreeSet<String> = ports
        .encrypted
        .iter()
        .flat_map(|encrypted| &encrypted.neighbours)
        .map(SocketAddr::port)
        .chain([ports.mesh.saturating_add(1)])
        .map(|port| port.to_string())
        .collect();

    all.into_iter().collect::<Vec<_>>().join(", ")
}

/// Rule that exempts TCP replies. A client on another host may happen to use the mesh port as its
/// local port, and a reply cannot open a connection. A fragment too short to contain the flags does
/// not match.
const EXEMPT_REPLIES: &str = "tcp flags & (ack | rst) != 0x0 return";

/// Chain that drops packets from other hosts to the loopback addresses.
const LOOPBACK_CHAIN: &str = r#"
    chain prerouting {
        type filter hook prerouting priority -300; policy accept;
        ip daddr 127.0.0.0/8 iifname != "lo" fib saddr type != local counter drop
    }
"#;

/// Returns the rule that accepts the kernel's own VXLAN packets. It recognises them by their
/// priority, because their socket's owner is whichever user sent the inner packet.
fn own_vxlan_rule() -> String {
    format!("meta priority {:x}:0 accept", VXLAN_PRIORITY >> 16)
}

/// Everything that is needed to generate the table. The strings are elements of nftables sets.
///
/// Every ESP segment passes the hooks, so to keep the overlay fast each hook has only one filter
/// chain, which accepts the overlay's packets early.
struct PortsTable<'a> {
    ports: &'a MeshPorts,
    /// VXLAN ports of this host and its neighbours.
    vxlan: String,
    /// External interfaces.
    devices: String,
    /// External interfaces and VRF devices.
    with_vrfs: String,
    /// External interfaces except the Open vSwitch datapath.
    cards: String,
}

impl<'a> PortsTable<'a> {
    fn new(ports: &'a MeshPorts, external: &ExternalInterfaces) -> Self {
        Self {
            ports,
            vxlan: vxlan_ports(ports),
            devices: interface_set(external.devices.iter()),
            with_vrfs: interface_set(external.devices.iter().chain(&external.vrfs)),
            cards: interface_set(external.devices.iter().filter(|name| *name != DATAPATH)),
        }
    }

    /// Returns the script that replaces the table.
    fn script(&self) -> String {
        let content: [String; 12] = [
            refused::sets(),
            self.pin_chains(),
            self.local_delivery_chain(),
            self.transit_chain(),
            Self::local_sender_chain(),
            self.after_nat_chain(),
            self.ports
                .encrypted
                .iter()
                .map(EncryptedVxlan::chains)
                .collect(),
            self.input_chain(),
            self.forward_chain(),
            self.output_chain(),
            self.postrouting_chain(),
            LOOPBACK_CHAIN.to_owned(),
        ];

        nft::replace_table(FAMILY, TABLE, &content.concat())
    }

    /// Returns the chains that keep tenants' NAT rules from translating packets to the mesh ports.
    ///
    /// A connection is translated only once, so these chains translate it to its own destination
    /// first. kube-proxy's chains run at priority -110 or later.
    fn pin_chains(&self) -> String {
        if !self.ports.has_tenants {
            return String::new();
        }

        let mesh = self.ports.mesh;
        let vxlan = &self.vxlan;

        format!(
            r#"
            chain pin_prerouting {{
                type nat hook prerouting priority -150; policy accept;
                udp dport {{ {mesh}, {vxlan} }} meta nfproto ipv4 fib daddr type local dnat ip to ip daddr
                tcp dport {mesh} meta nfproto ipv4 fib daddr type local dnat ip to ip daddr
                udp dport {{ {mesh}, {vxlan} }} meta nfproto ipv6 fib daddr type local dnat ip6 to ip6 daddr
                tcp dport {mesh} meta nfproto ipv6 fib daddr type local dnat ip6 to ip6 daddr
            }}
            chain pin_output {{
                type nat hook output priority -150; policy accept;
                udp dport {{ {mesh}, {vxlan} }} meta nfproto ipv4 dnat ip to ip daddr
                tcp dport {mesh} meta nfproto ipv4 dnat ip to ip daddr
                udp dport {{ {mesh}, {vxlan} }} meta nfproto ipv6 dnat ip6 to ip6 daddr
                tcp dport {mesh} meta nfproto ipv6 dnat ip6 to ip6 daddr
            }}
            "#
        )
    }

    /// Returns the chain for packets to this host's mesh ports. It allows other hosts and the peers
    /// behind this host, and records the senders that it drops.
    fn local_delivery_chain(&self) -> String {
        let with_vrfs = &self.with_vrfs;
        let drop_translated = self.translated_rule();
        let exempt_peers_behind = behind_rules(self.ports, "", "saddr", "return");
        let record_sender = refused::rules(&self.ports.bridge);

        format!(
            r#"
            chain to_host {{
                {EXEMPT_REPLIES}
                {drop_translated}
                iifname {{ {with_vrfs} }} return
                {exempt_peers_behind}
                {record_sender}
                counter drop
            }}
            "#
        )
    }

    /// Returns the chain that keeps containers and virtual machines from reaching the mesh ports of
    /// other peers through this host. Traffic between containers is not restricted.
    fn transit_chain(&self) -> String {
        let devices = &self.devices;
        let with_vrfs = &self.with_vrfs;
        let drop_translated = self.translated_rule();
        let exempt_peers_behind = behind_rules(self.ports, "", "saddr", "return");
        let drop_to_peers_behind = behind_rules(self.ports, "", "daddr", "counter drop");

        format!(
            r#"
            chain through_host {{
                {EXEMPT_REPLIES}
                {drop_translated}
                {exempt_peers_behind}
                iifname {{ {with_vrfs} }} return
                oifname {{ {devices} }} counter drop
                {drop_to_peers_behind}
            }}
            "#
        )
    }

    /// Returns the chain that keeps local users other than root from sending to mesh ports.
    fn local_sender_chain() -> String {
        format!(
            r#"
            chain from_host {{
                {EXEMPT_REPLIES}
                meta skuid != 0 counter drop
            }}
            "#
        )
    }

    /// Returns the chain for forwarded packets after source NAT. Networks behind this host may use
    /// the ports with their own addresses, but not with an address of this host.
    fn after_nat_chain(&self) -> String {
        let devices = &self.devices;
        // After NAT, only connection tracking knows the original source. Without peers behind this
        // host there is no such rule, which avoids the cost of connection tracking.
        let exempt_peers_behind = behind_rules(self.ports, "ct original ", "saddr", "return");

        format!(
            r#"
            chain after_nat {{
                {EXEMPT_REPLIES}
                meta skuid 0 return
                {exempt_peers_behind}
                iifname {{ {devices} }} fib saddr type local counter drop
            }}
            "#
        )
    }

    /// Returns the base chain for packets to this host. IP protocol 50 is ESP.
    fn input_chain(&self) -> String {
        let mesh = self.ports.mesh;
        let vxlan = &self.vxlan;
        let cards = &self.cards;

        let accept_sleeve = if self.ports.has_tenants {
            String::new()
        } else {
            format!("udp dport {mesh} iifname {{ {cards} }} accept")
        };
        let accept_esp = self.if_encrypted(format!("meta l4proto 50 iifname {{ {cards} }} accept"));
        let drop_from_bridge_ports = bridge_port_rules();
        let check_encryption = self.if_encrypted(clear_vxlan::incoming_rule(vxlan));

        format!(
            r#"
            chain input {{
                type filter hook input priority -10; policy accept;
                {accept_sleeve}
                {accept_esp}
                {drop_from_bridge_ports}
                udp dport {{ {mesh}, {vxlan} }} jump to_host
                tcp dport {mesh} jump to_host
                {check_encryption}
            }}
            "#
        )
    }

    /// Returns the base chain for forwarded packets.
    fn forward_chain(&self) -> String {
        let mesh = self.ports.mesh;
        let vxlan = &self.vxlan;

        format!(
            r#"
            chain forward {{
                type filter hook forward priority -10; policy accept;
                udp dport {{ {mesh}, {vxlan} }} jump through_host
                tcp dport {mesh} jump through_host
            }}
            "#
        )
    }

    /// Returns the base chain for packets from this host. It runs after all chains that can change
    /// the route.
    fn output_chain(&self) -> String {
        let mesh = self.ports.mesh;
        let vxlan = &self.vxlan;
        let check_encryption = self.if_encrypted(clear_vxlan::outgoing_rule(vxlan));
        let accept_own_vxlan = own_vxlan_rule();
        let check_icmp_errors = self.if_encrypted(clear_vxlan::icmp_error_rules(vxlan));

        format!(
            r#"
            chain output {{
                type filter hook output priority 1000; policy accept;
                {check_encryption}
                {accept_own_vxlan}
                udp dport {{ {mesh}, {vxlan} }} jump from_host
                tcp dport {mesh} jump from_host
                {check_icmp_errors}
            }}
            "#
        )
    }

    /// Returns the base chain that runs directly after source NAT, whose priority is 100.
    fn postrouting_chain(&self) -> String {
        let mesh = self.ports.mesh;
        let vxlan = &self.vxlan;
        let accept_own_vxlan = own_vxlan_rule();

        format!(
            r#"
            chain postrouting {{
                type filter hook postrouting priority 101; policy accept;
                {accept_own_vxlan}
                udp dport {{ {mesh}, {vxlan} }} jump after_nat
                tcp dport {mesh} jump after_nat
            }}
            "#
        )
    }

    /// Returns the rule that drops packets which a tenant's NAT rule has directed to a mesh port,
    /// unless they go to a container. Returns nothing if there are no tenants.
    fn translated_rule(&self) -> String {
        if !self.ports.has_tenants {
            return String::new();
        }

        let bridge = &self.ports.bridge;
        format!(r#"ct status dnat oifname != "{bridge}" counter drop"#)
    }

    /// Returns `rules` if VXLAN must be encrypted, and nothing otherwise.
    fn if_encrypted(&self, rules: String) -> String {
        match self.ports.encrypted {
            Some(_) => rules,
            None => String::new(),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::new_host;

    fn link(index: u32, name: &str, kind: &str, master: u32) -> Link {
        Link {
            index,
            name: name.to_owned(),
            kind: Some(kind.to_owned()).filter(|kind| !kind.is_empty()),
            master: Some(master).filter(|master| *master != 0),
            mac: (name != "tun0").then_some([2, 0, 0, 0, 0, 1]),
            ..Link::default()
        }
    }

    fn ports(behind: &str) -> MeshPorts {
        MeshPorts {
            mesh: 6783,
            bridge: "weave".to_owned(),
            given: Vec::new(),
            has_tenants: true,
            behind: behind.parse().unwrap(),
            encrypted: EncryptedVxlan::outside("192.0.2.0/24,2001:db8::/32".parse().unwrap()),
        }
    }

    #[test]
    fn interfaces_that_lead_to_other_hosts() {
        let links = [
            link(1, "lo", "", 0),
            link(2, "enp3s0", "", 0),
            link(3, "br0", "bridge", 0),
            link(4, "enp4s0", "", 3),
            link(5, "vnet0", "tun", 3),
            link(6, "docker0", "bridge", 0),
            link(7, "veth1234567", "veth", 6),
            link(8, "virbr0", "bridge", 0),
            link(9, "vnet1", "tun", 8),
            link(10, "weave", "bridge", 0),
            link(11, "vxlan-6784", "vxlan", 10),
            link(12, "vethwepl1", "veth", 10),
            link(13, "cali0123", "veth", 0),
            link(40, "lxc0123", "netkit", 0),
            link(14, "eni0123", "veth", 0),
            link(15, "eth0", "veth", 0),
            link(16, "host0", "veth", 0),
            link(17, "wg0", "wireguard", 0),
            link(18, "tun0", "tun", 0),
            link(19, "tap0", "tun", 0),
            link(20, "br-empty", "bridge", 0),
            link(21, "blue", "vrf", 0),
            link(22, "eth1", "veth", 21),
        ];

        let found = external(&links, "weave", &[16]);
        let devices: Vec<&str> = found.devices.iter().map(String::as_str).collect();
        assert_eq!(
            devices,
            [
                "br0", "enp3s0", "eth0", "eth1", "host0", "lo", "tun0", "wg0"
            ]
        );
        assert_eq!(found.vrfs, ["blue".to_owned()].into());
    }

    #[test]
    fn a_given_peer_makes_no_bridge_of_containers_external() {
        let links = [
            link(1, "zt0", "tun", 0),
            link(2, "host0", "veth", 0),
            link(3, "br-vpn", "bridge", 0),
            link(4, "zt1", "tun", 3),
            link(5, "docker0", "bridge", 0),
            link(6, "veth1234567", "veth", 5),
            link(7, "tap0", "tun", 5),
            link(8, "br-empty", "bridge", 0),
            link(9, "weave", "bridge", 0),
            link(10, "vxlan-6784", "vxlan", 9),
        ];

        let found: Vec<u32> = links
            .iter()
            .filter(|link| may_lead_to_peers(link, &links, "weave"))
            .map(|link| link.index)
            .collect();
        assert_eq!(found, [1, 2, 3]);
    }

    #[test]
    fn counters_of_dropped_packets_are_added() {
        let shown = "chain a {\n counter packets 3 bytes 84 drop\n}\n iifname \"x\" counter packets 4 bytes 1 drop";
        assert_eq!(dropped_packets(shown), 7);
        assert_eq!(dropped_packets(""), 0);
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn the_kernel_accepts_repeated_installation() {
        let nl = new_host().await;
        let links = [
            link(1, "lo", "", 0),
            link(2, "eth0", "veth", 0),
            link(3, "blue", "vrf", 0),
        ];

        for behind in ["", "10.0.0.0/8,10.1.0.0/16,fd00::/64"] {
            let script = script(&nl, &links, &ports(behind)).await;
            for _ in 0..2 {
                nft::run_script(nl.ns(), script.clone()).await.unwrap();
            }

            let shown = list(nl.ns()).await.unwrap().unwrap();
            assert_eq!(
                shown.matches("ip6 saddr fd00::/64").count(),
                if behind.is_empty() { 0 } else { 3 },
                "{shown}"
            );
            assert!(
                shown.contains("udp dport { 6783, 6784 } jump to_host"),
                "{shown}"
            );
            assert_eq!(dropped_packets(&shown), 0);
        }

        // Add neighbours with other VXLAN ports, one of which equals this host's mesh port.
        let mut ports = ports("");
        let neighbours = [6783, 7001].map(|port| SocketAddr::from(([198, 51, 100, 1], port)));
        if let Some(encrypted) = &mut ports.encrypted {
            encrypted.neighbours = neighbours.into();
        }

        nft::run_script(nl.ns(), script(&nl, &links, &ports).await)
            .await
            .unwrap();
        let shown = TABLES.list(nl.ns()).await.unwrap().unwrap();
        assert!(
            ports.encrypted.is_none() || shown.contains("6784, 7001 } jump from_host"),
            "{shown}"
        );

        clear(nl.ns()).await.unwrap();
        clear(nl.ns()).await.unwrap();
        assert_eq!(list(nl.ns()).await.unwrap(), None);
    }
}
