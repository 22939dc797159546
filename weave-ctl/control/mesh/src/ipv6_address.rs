//! Encoding of IPv6 addresses in topology gossip that stops Weave Net 2 from dialling them, which
//! would always fail (wire.md 3.5.3). Weave Net 2 skips an inbound connection whose address has
//! more than one colon and no brackets. So these connections are reported as inbound and written as
//! `ADDRESS/PORT`, with `>` in front if they are really outbound.

use std::net::{SocketAddr, SocketAddrV6};

use crate::summary::ConnectionSummary;

/// Encodes the connection's IPv6 address; the caller must then send `Outbound` as false. Returns
/// `None` for other addresses, and for those that [`decode`] would not restore exactly.
pub(crate) fn encode(connection: &ConnectionSummary) -> Option<String> {
    let text = connection.remote_addr.strip_prefix('[')?;
    let (ip, port) = text.split_once("]:")?;
    let dialled = if connection.outbound { ">" } else { "" };
    let encoded = format!("{dialled}{ip}/{port}");
    let restored = decode(&encoded)?;
    (restored == (connection.remote_addr.clone(), connection.outbound)).then_some(encoded)
}

/// Returns the address `[IP]:PORT`, and whether the reporting peer has dialled; `None` for other
/// texts.
pub(crate) fn decode(text: &str) -> Option<(String, bool)> {
    let (ip, port) = text.split_once('/')?;
    let (ip, dialled) = ip.strip_prefix('>').map_or((ip, false), |ip| (ip, true));
    let address = SocketAddrV6::new(ip.parse().ok()?, port.parse().ok()?, 0, 0);
    Some((SocketAddr::V6(address).to_string(), dialled))
}

#[cfg(test)]
mod tests {
    use weave_types::name::PeerName;

    use super::*;

    fn encoded(remote_addr: &str, outbound: bool) -> Option<String> {
        encode(&ConnectionSummary {
            name: PeerName::from_u64(1)?,
            remote_addr: remote_addr.to_owned(),
            outbound,
            established: true,
            on_demand: false,
        })
    }

    #[test]
    fn only_ipv6_addresses_are_written_differently() {
        for (address, outbound, text) in [
            ("[2001:db8::1]:6783", true, ">2001:db8::1/6783"),
            ("[2001:db8::1]:40000", false, "2001:db8::1/40000"),
            ("[::]:0", false, "::/0"),
        ] {
            assert_eq!(encoded(address, outbound).as_deref(), Some(text));
            assert_eq!(decode(text), Some((address.to_owned(), outbound)));
            assert!(text.matches(':').count() > 1 && !text.starts_with('['));
        }

        for other in [
            "10.0.0.1:6783",
            "",
            "[",
            "[x]:1",
            "[2001:DB8::1]:1",
            "[::1]:99999",
            "[fe80::1%3]:6783",
        ] {
            assert_eq!(encoded(other, true), None, "{other}");
            assert_eq!(decode(other), None, "{other}");
        }
    }
}
