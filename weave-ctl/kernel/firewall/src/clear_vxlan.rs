//! Rules that drop unencrypted VXLAN on a host with a password (docs/reference/encryption.md). They
//! are part of the table of [`crate::mesh_ports`], and so exist before the VXLAN port opens. They
//! remain in effect when another program deletes the IPsec policies, as IKE daemons do when they
//! start.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use weave_types::trusted::TrustedSubnets;

/// Rule for incoming packets that are not encrypted. `PORTS` stands for the ports of VXLAN.
pub(super) const INCOMING: &str = "udp dport { PORTS } meta ipsec missing jump clear_input\n";
/// Rule for outgoing VXLAN that is not encrypted. The first word of the payload distinguishes it
/// from sleeve to a peer with another port. Offsets and lengths are in bits.
pub(super) const OUTGOING: &str =
    "udp dport { PORTS } @th,64,32 0x08000000 rt ipsec missing jump clear_output\n";
/// Rules for ICMP errors, which quote a decrypted packet if the port is closed or a firewall
/// rejects it. They match the quoted protocol (17: UDP) and destination port. Code 4,
/// "fragmentation needed", is exempt.
pub(super) const QUOTING: &str = "\
    icmp type destination-unreachable icmp code != 4 @th,136,8 17 @th,240,16 { PORTS } jump clear_output\n\
    icmpv6 type destination-unreachable @th,112,8 17 @th,400,16 { PORTS } jump clear_output\n";

/// VXLAN traffic that must be encrypted.
#[derive(Clone, Debug)]
pub struct EncryptedVxlan {
    /// Subnets that are exempt, except for `neighbours` in them.
    trusted: TrustedSubnets,
    /// Addresses and VXLAN ports of the neighbours that use ESP.
    pub neighbours: BTreeSet<SocketAddr>,
}

impl EncryptedVxlan {
    /// Requires encryption outside the `trusted` subnets. Returns `None` if the kernel was built
    /// without IPsec, so that it would refuse the rules.
    #[must_use]
    pub fn outside(trusted: TrustedSubnets) -> Option<Self> {
        let has_ipsec = Path::new("/proc/sys/net/core/xfrm_acq_expires").exists();
        has_ipsec.then_some(Self {
            trusted,
            neighbours: BTreeSet::new(),
        })
    }

    /// Returns the chains to which the rules jump. A new neighbour changes them only if it is in a
    /// trusted subnet.
    pub(super) fn chains(&self) -> String {
        self.chain("input", "saddr") + &self.chain("output", "daddr")
    }

    /// Returns the chain for one hook. `field` is the address of the other host: `saddr` or
    /// `daddr`.
    fn chain(&self, hook: &str, field: &str) -> String {
        // A neighbour in a trusted subnet uses ESP if it does not trust this host in return.
        let rules: String = self
            .neighbours
            .iter()
            .map(SocketAddr::ip)
            .filter(|ip: &IpAddr| self.trusted.contains(*ip))
            .map(|ip| rule(field, &ip.to_string(), "drop"))
            .chain(
                self.trusted
                    .texts()
                    .map(|subnet| rule(field, &subnet, "return")),
            )
            .collect();

        format!("chain clear_{hook} {{\n{rules}drop\n}}\n")
    }
}

fn rule(field: &str, address: &str, verdict: &str) -> String {
    let family = if address.contains(':') { "ip6" } else { "ip" };
    format!("{family} {field} {address} {verdict}\n")
}
