//! Gratuitous ARP and unsolicited neighbour advertisements: update the neighbour caches of other
//! hosts after an address has moved (control.md 4.5).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, Socket, Type};

use crate::link::Link;
use crate::{Mac, NetError, Netns};

const BROADCAST: Mac = [0xff; 6];
/// All nodes of the link: `ff02::1` and its Ethernet address.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
/// Length of a neighbour advertisement with the option for the Ethernet address, in bytes.
const ADVERTISEMENT_LEN: u8 = 32;
const ICMPV6: u8 = 58;

/// Returns an Ethernet frame with an ARP request from `mac` for its own address.
#[must_use]
pub fn gratuitous(mac: Mac, address: Ipv4Addr) -> Vec<u8> {
    // Ethertype; Ethernet and IPv4 with the lengths of their addresses; request.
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
        // Version 6, length, next header, hop limit.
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
        // Flag "override": replaces the known Ethernet address.
        &[0x20, 0, 0, 0],
        &address.octets(),
        // Option 2 with a length of eight bytes: the Ethernet address.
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

/// Announces each address through a device, which must be up.
pub async fn announce(ns: &Netns, link: &Link, addresses: Vec<IpAddr>) -> Result<(), NetError> {
    let Some(mac) = link.mac else { return Ok(()) };
    let index = link.index;
    let action = format!("announce addresses on {}", link.name);

    let sent = ns.try_run(&action, move || {
        // Protocol 0: the socket receives nothing.
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(0)))?;
        for address in addresses {
            send(&socket, index, mac, address)?;
        }
        Ok(socket)
    });
    let socket = sent.await?;

    // The kernel takes several milliseconds to close a packet socket.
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

/// Returns the address with which a raw packet socket sends through a device. `protocol` is the
/// EtherType, in host byte order.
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
        // Source, destination, length and protocol, followed by the message with its checksum, add
        // up to zero.
        let covered = [&frame[22..54], &[0, 0, 0, 32, 0, 0, 0, 58], &frame[54..]].concat();
        assert_eq!(checksum(&covered), 0);
        assert_eq!(frame[54..62], [136, 0, frame[56], frame[57], 0x20, 0, 0, 0]);
    }
}
