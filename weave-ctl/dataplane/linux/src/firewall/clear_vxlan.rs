//! Rules that drop unencrypted VXLAN on a host with a password (docs/encryption.md). They are part of the table of
//! [`super::mesh_ports`], and so exist before the VXLAN port opens. They remain in effect when another program deletes
//! the IPsec policies, as IKE daemons do when they start.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use weave_types::trusted::TrustedSubnets;

/// Incoming packets that are not encrypted. `PORTS` stands for the ports of VXLAN.
const INCOMING: [&str; 1] = ["udp dport { PORTS } meta ipsec missing"];
/// Outgoing packets that reveal VXLAN. Offsets and lengths are in bits.
const OUTGOING: [&str; 3] = [
    // The first word of the payload distinguishes VXLAN from sleeve to a peer with another port.
    "udp dport { PORTS } @th,64,32 0x08000000 rt ipsec missing",
    // If the port is closed or a firewall rejects a decrypted packet, the ICMP error quotes that packet. The rules
    // match the quoted protocol (17: UDP) and destination port. Code 4, "fragmentation needed", is exempt.
    "icmp type destination-unreachable icmp code != 4 @th,136,8 17 @th,240,16 { PORTS }",
    "icmpv6 type destination-unreachable @th,112,8 17 @th,400,16 { PORTS }",
];

/// VXLAN traffic that must be encrypted.
#[derive(Clone, Debug)]
pub struct Encrypted {
    /// Subnets that are exempt, except for `neighbours` in them.
    trusted: TrustedSubnets,
    /// Addresses and VXLAN ports of the neighbours that use ESP.
    pub neighbours: BTreeSet<SocketAddr>,
}

impl Encrypted {
    /// Requires encryption outside the `trusted` subnets. Returns `None` if the kernel was built without IPsec, so that
    /// it would refuse the rules.
    #[must_use]
    pub fn outside(trusted: TrustedSubnets) -> Option<Self> {
        let has_ipsec = Path::new("/proc/sys/net/core/xfrm_acq_expires").exists();
        has_ipsec.then_some(Self {
            trusted,
            neighbours: BTreeSet::new(),
        })
    }

    /// Returns the chains for the `ports` of VXLAN, a list with commas. A new neighbour changes them only if it is in a
    /// trusted subnet.
    pub(super) fn chains(&self, ports: &str) -> String {
        let chains = |hook: &str, unencrypted: &[&str], field: &str| {
            let rule = |address: String, verdict: &str| {
                let family = if address.contains(':') { "ip6" } else { "ip" };
                format!("{family} {field} {address} {verdict}\n")
            };
            // A neighbour in a trusted subnet uses ESP if it does not trust this host in return.
            let addresses = self.neighbours.iter().map(SocketAddr::ip);
            let distrusting = addresses.filter(|ip: &IpAddr| self.trusted.contains(*ip));
            let rules: String = distrusting
                .map(|ip| rule(ip.to_string(), "drop"))
                .chain(self.trusted.texts().map(|subnet| rule(subnet, "return")))
                .collect();
            let jump = |packets: &&str| format!("{} jump clear_{hook}\n", packets.replace("PORTS", ports));
            let jumps: String = unencrypted.iter().map(jump).collect();
            // The chain runs after all chains that can change the route.
            format!(
                "chain clear_{hook} {{\n{rules}drop\n}}\n\
                 chain vxlan_{hook} {{\ntype filter hook {hook} priority 1000; policy accept;\n{jumps}}}\n"
            )
        };
        chains("input", &INCOMING, "saddr") + &chains("output", &OUTGOING, "daddr")
    }
}
