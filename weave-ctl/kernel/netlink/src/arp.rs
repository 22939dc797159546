//! Sends gratuitous ARP requests and unsolicited IPv6 neighbour advertisements, so that other hosts
//! update their neighbour caches after an address has moved (control.md 4.5).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

use crate::link::Link;
use crate::{Mac, NetError, Netns};

const BROADCAST: Mac = [0xff; 6];
/// The IPv6 multicast address that reaches all nodes on a link, `ff02::1`.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The Ethernet multicast address that corresponds to `ALL_NODES`.
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
/// Length in bytes of a neighbour advertisement, including the option that carries the MAC address.
const ADVERTISEMENT_LEN: u8 = 32;
const ICMPV6: u8 = 58;

/// Builds a gratuitous ARP frame, which tells all neighbours that `address` belongs to `mac`.
#[must_use]
pub fn gratuitous(mac: Mac, address: Ipv4Addr) -> Vec<u8> {
    // The ARP EtherType, the hardware type (Ethernet), the protocol type (IPv4), the lengths of
    // both kinds of address, and the operation (request).
    let header = [0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1];
    let ip = address.octets();
    [&BROADCAST[..], &mac, &header, &mac, &ip, &[0; 6], &ip].concat()
}

/// Returns an Ethernet frame in which `mac` advertises its address to all nodes (RFC 4861, 7.2.6).
#[must_use]
pub(crate) fn advertisement(mac: Mac, address: Ipv6Addr) -> Vec<u8> {
    let ip = address.octets();
    let to = ALL_NODES.octets();
    let pseudo_header = [&ip[..], &to, &[0, 0, 0, ADVERTISEMENT_LEN, 0, 0, 0, ICMPV6]].concat();
    let checksum = checksum(&[pseudo_header, advertisement_message(mac, address, 0)].concat());

    let header: [&[u8]; 7] = [
        &ALL_NODES_MAC,
        &mac,
        &[0x86, 0xdd],
        // The IPv6 header starts with the version, payload length, next header and hop limit.
        &[0x60, 0, 0, 0, 0, ADVERTISEMENT_LEN, ICMPV6, 255],
        &ip,
        &to,
        &advertisement_message(mac, address, checksum),
    ];
    header.concat()
}

/// Returns the ICMPv6 part of a neighbour advertisement.
fn advertisement_message(mac: Mac, address: Ipv6Addr, checksum: u16) -> Vec<u8> {
    let parts: [&[u8]; 6] = [
        &[136, 0],
        &checksum.to_be_bytes(),
        // The "override" flag makes receivers replace the MAC address that they have cached.
        &[0x20, 0, 0, 0],
        &address.octets(),
        // The "target link-layer address" option has type 2 and is one 8-byte unit long.
        &[2, 1],
        &mac,
    ];
    parts.concat()
}

/// Returns the Internet checksum of an even number of bytes (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes);
    let sum: u32 = words.map(u32::from).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded + (folded >> 16)) as u16)
}

/// Tells the neighbours of a device that these IP addresses belong to its MAC address. The device
/// must be up. Does nothing if the device has no MAC address.
///
/// # Errors
/// If the namespace cannot be entered, or a frame cannot be sent.
pub async fn announce(ns: &Netns, link: &Link, addresses: Vec<IpAddr>) -> Result<(), NetError> {
    let Some(mac) = link.mac else { return Ok(()) };
    let index = link.index;
    let action = format!("announce addresses on {}", link.name);

    let sent = ns.try_run(&action, move || {
        // The socket is only for sending. With protocol 0, the kernel delivers no frames to it.
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(0)))?;
        for address in addresses {
            send(&socket, index, mac, address)?;
        }
        Ok(socket)
    });
    let socket = sent.await?;

    // Closing a packet socket blocks for several milliseconds, so do it in the background.
    tokio::task::spawn_blocking(move || drop(socket));
    Ok(())
}

/// Sends the announcement of one address.
fn send(socket: &Socket, index: u32, mac: Mac, address: IpAddr) -> io::Result<()> {
    let (frame, protocol) = match address {
        IpAddr::V4(address) => (gratuitous(mac, address), libc::ETH_P_ARP),
        IpAddr::V6(address) => (advertisement(mac, address), libc::ETH_P_IPV6),
    };
    socket
        .send_to(&frame, &packet_address(index, protocol as u16)?)
        .map(drop)
}

/// Returns the socket address that makes a raw packet socket send through the device with this
/// index. `protocol` is the EtherType, in host byte order.
///
/// # Errors
/// If the index is invalid.
pub fn packet_address(index: u32, protocol: u16) -> io::Result<SockAddr> {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: sockaddr_ll is one of the address types that a sockaddr_storage has room and
    // alignment for, and all its bit patterns are valid.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?;
    address.sll_protocol = protocol.to_be();
    address.sll_ifindex = i32::try_from(index).map_err(io::Error::other)?;

    let length =
        libc::socklen_t::try_from(size_of::<libc::sockaddr_ll>()).map_err(io::Error::other)?;
    // SAFETY: the storage holds a complete sockaddr_ll of that length.
    Ok(unsafe { SockAddr::new(storage, length) })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn frame_layout() {
        let frame = gratuitous([2, 0, 0, 0, 0, 9], Ipv4Addr::new(10, 32, 0, 7));
        let hex: String = frame.iter().map(|b| format!("{b:02x}")).collect();

        assert_eq!(
            hex,
            "ffffffffffff020000000009080600010800060400010200000000090a200007000000000000\
             0a200007"
        );
    }

    #[test]
    fn advertisements_have_a_valid_checksum() {
        let frame = advertisement([2, 0, 0, 0, 0, 9], "fd77:6561:7665::7".parse().unwrap());
        let hex: String = frame.iter().map(|b| format!("{b:02x}")).collect();

        let (ethernet, ip) = hex.split_at(28);
        assert_eq!(ethernet, "33330000000102000000000986dd");
        assert!(
            ip.starts_with("6000000000203affFD77656176650000".to_lowercase().as_str()),
            "{ip}"
        );

        // The checksum is valid if it comes out as zero when computed over the pseudo-header
        // (source, destination, length and protocol) and the finished message.
        let covered = [&frame[22..54], &[0, 0, 0, 32, 0, 0, 0, 58], &frame[54..]].concat();
        assert_eq!(checksum(&covered), 0);
        assert_eq!(frame[54..62], [136, 0, frame[56], frame[57], 0x20, 0, 0, 0]);
    }
}
