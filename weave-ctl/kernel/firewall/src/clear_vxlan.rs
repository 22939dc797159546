//! Rules that drop unencrypted VXLAN on a host with a password (docs/reference/encryption.md). They
//! are part of the table of [`crate::mesh_ports`], and so exist before the VXLAN port opens. They
//! remain in effect when another program deletes the IPsec policies, as IKE daemons do when they
//! start.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use weave_types::trusted::TrustedSubnets;

/// Returns the rule that sends incoming unencrypted packets for the VXLAN `ports` to the chain
/// `clear_input`.
pub(super) fn incoming_rule(ports: &str) -> String {
    format!("udp dport {{ {ports} }} meta ipsec missing jump clear_input")
}

/// Returns the rule that sends outgoing unencrypted VXLAN to the chain `clear_output`.
///
/// A peer may use one of the `ports` for sleeve, so the rule also checks that the payload begins
/// like a VXLAN header. Offsets and lengths are in bits.
pub(super) fn outgoing_rule(ports: &str) -> String {
    format!("udp dport {{ {ports} }} @th,64,32 0x08000000 rt ipsec missing jump clear_output")
}

/// Returns the rules that send ICMP errors about VXLAN packets to the chain `clear_output`.
///
/// If the port is closed or a firewall rejects a packet, the error would quote the decrypted
/// packet in the clear. The rules match the quoted protocol (17: UDP) and destination port. Code 4,
/// "fragmentation needed", is exempt.
pub(super) fn icmp_error_rules(ports: &str) -> String {
    format!(
        r#"
        icmp type destination-unreachable icmp code != 4 @th,136,8 17 @th,240,16 {{ {ports} }} jump clear_output
        icmpv6 type destination-unreachable @th,112,8 17 @th,400,16 {{ {ports} }} jump clear_output
        "#
    )
}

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
        let has_ipsec = Path::new("/proc/sys/net/core/xfrm_acq_expires")
            .try_exists()
            .unwrap_or(true);
        has_ipsec.then_some(Self {
            trusted,
            neighbours: BTreeSet::new(),
        })
    }

    /// Returns the chains `clear_input` and `clear_output`, which drop the packets unless the other
    /// host is trusted. A new neighbour changes the chains only if it is in a trusted subnet.
    pub(super) fn chains(&self) -> String {
        self.chain("input", "saddr") + &self.chain("output", "daddr")
    }

    /// Returns the chain for one hook. `field` is the address of the other host: `saddr` or
    /// `daddr`.
    fn chain(&self, hook: &str, field: &str) -> String {
        // A neighbour in a trusted subnet still uses ESP if it does not trust this host in return,
        // so drop its unencrypted packets before the subnet is exempted.
        let drop_esp_neighbours: String = self
            .neighbours
            .iter()
            .map(SocketAddr::ip)
            .filter(|ip: &IpAddr| self.trusted.contains(*ip))
            .map(|ip| rule(field, &ip.to_string(), "drop"))
            .collect();
        let exempt_trusted_subnets: String = self
            .trusted
            .texts()
            .map(|subnet| rule(field, &subnet, "return"))
            .collect();

        format!(
            r#"
            chain clear_{hook} {{
                {drop_esp_neighbours}
                {exempt_trusted_subnets}
                drop
            }}
            "#
        )
    }
}

fn rule(field: &str, address: &str, verdict: &str) -> String {
    let family = if address.contains(':') { "ip6" } else { "ip" };
    format!("{family} {field} {address} {verdict}\n")
}
