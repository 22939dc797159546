//! State of the container's network, read from the kernel through netlink and `ioctl`.

use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

/// Name of the interface that weave adds to a container, NUL-terminated.
const INTERFACE: &[u8] = b"ethwe\0";
/// Address 224.0.0.0 in network byte order.
const MULTICAST: [u8; 4] = [224, 0, 0, 0];
/// Size of the receive buffer, in bytes: larger than any netlink message of the kernel.
const BUFFER: usize = 64 * 1024;
/// Alignment of netlink messages and attributes, in bytes.
const ALIGN: usize = 4;

/// Subscription to changes of interfaces and routes.
pub(crate) struct NetworkSubscription(OwnedFd);

impl NetworkSubscription {
    /// Subscribes to changes.
    pub(crate) fn subscribe() -> io::Result<Self> {
        let groups = libc::RTMGRP_LINK | libc::RTMGRP_IPV4_ROUTE;
        netlink(u32::try_from(groups).unwrap_or(0)).map(Self)
    }

    /// Waits for a change.
    pub(crate) fn wait_for_change(&self) -> Result<(), String> {
        let mut buffer = vec![0; BUFFER];
        loop {
            match receive(&self.0, &mut buffer) {
                Ok(_) => return Ok(()),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                // The kernel dropped notifications, so there was a change.
                Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => return Ok(()),
                Err(e) => return Err(format!("cannot watch the network: {e}")),
            }
        }
    }

    /// Returns true if there is an IPv4 route to 224.0.0.0 with any prefix length.
    pub(crate) fn has_multicast_route(&self) -> Result<bool, String> {
        multicast_route().map_err(|e| format!("cannot read the routes: {e}"))
    }
}

/// Returns true if the interface exists and is up.
pub(crate) fn is_up() -> bool {
    // SAFETY: `socket` and `ioctl` get valid arguments: `ifreq` is plain data, for which zeros are
    // valid, and outlives the call.
    unsafe {
        let socket = libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0);
        if socket < 0 {
            return false;
        }
        let socket = OwnedFd::from_raw_fd(socket);

        let mut request: libc::ifreq = zeroed();
        for (to, from) in request.ifr_name.iter_mut().zip(INTERFACE) {
            *to = *from as libc::c_char;
        }

        let status = libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS, &raw mut request);
        status == 0 && i32::from(request.ifr_ifru.ifru_flags) & libc::IFF_UP != 0
    }
}

fn netlink(groups: u32) -> io::Result<OwnedFd> {
    // SAFETY: `sockaddr_nl` is plain data, for which zeros are valid, and outlives the call.
    unsafe {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
        let socket = libc::socket(libc::AF_NETLINK, kind, libc::NETLINK_ROUTE);
        if socket < 0 {
            return Err(io::Error::last_os_error());
        }
        let socket = OwnedFd::from_raw_fd(socket);

        let mut address: libc::sockaddr_nl = zeroed();
        address.nl_family = libc::AF_NETLINK as libc::sa_family_t;
        address.nl_groups = groups;

        let length = size_of::<libc::sockaddr_nl>() as libc::socklen_t;
        match libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) {
            0 => Ok(socket),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the buffer has the given length and outlives the call.
    let got = unsafe {
        libc::recv(
            socket.as_raw_fd(),
            buffer.as_mut_ptr().cast(),
            buffer.len(),
            0,
        )
    };
    usize::try_from(got).map_err(|_| io::Error::last_os_error())
}

fn multicast_route() -> io::Result<bool> {
    let socket = netlink(0)?;

    // Header of 16 bytes, then a route message of 12 bytes in which only the family is set.
    let mut request = [0; 28];
    let length = u32::try_from(request.len()).unwrap_or(0);
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16;
    put(&mut request, 0, &length.to_ne_bytes());
    put(&mut request, 4, &libc::RTM_GETROUTE.to_ne_bytes());
    put(&mut request, 6, &flags.to_ne_bytes());
    put(&mut request, 16, &[libc::AF_INET as u8]);

    // SAFETY: the request has the given length and outlives the call.
    let sent = unsafe {
        libc::send(
            socket.as_raw_fd(),
            request.as_ptr().cast(),
            request.len(),
            0,
        )
    };
    if sent < 0 {
        return Err(io::Error::last_os_error());
    }

    let mut buffer = vec![0; BUFFER];
    let mut found = false;
    loop {
        let got = match receive(&socket, &mut buffer) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            got => got?,
        };

        let mut rest = buffer.get(..got).unwrap_or_default();
        while let Some(message) = next_message(rest) {
            rest = message.rest;
            match i32::from(message.kind) {
                libc::NLMSG_DONE | libc::NLMSG_ERROR => return Ok(found),
                _ if message.kind == libc::RTM_NEWROUTE => {
                    found |= is_multicast_route(message.body)
                }
                _ => {}
            }
        }

        if got == 0 {
            return Ok(found);
        }
    }
}

fn put(to: &mut [u8], at: usize, bytes: &[u8]) {
    for (to, from) in to.iter_mut().skip(at).zip(bytes) {
        *to = *from;
    }
}

/// Netlink message or attribute that was split off the front of a buffer.
struct NetlinkItem<'a> {
    kind: u16,
    body: &'a [u8],
    /// Bytes that follow the item and its padding.
    rest: &'a [u8],
}

/// Splits off the first message.
fn next_message(bytes: &[u8]) -> Option<NetlinkItem<'_>> {
    let length = u32::from_ne_bytes(bytes.get(..4)?.try_into().ok()?);
    let length = usize::try_from(length).ok()?;
    let kind = u16::from_ne_bytes(bytes.get(4..6)?.try_into().ok()?);
    let body = bytes.get(16..length)?;

    let next = length.next_multiple_of(ALIGN).min(bytes.len());
    let rest = bytes.get(next..)?;
    Some(NetlinkItem { kind, body, rest })
}

fn is_multicast_route(route: &[u8]) -> bool {
    // The attributes follow the 12 bytes of `struct rtmsg`.
    let mut rest = route.get(12..).unwrap_or_default();
    while let Some(attribute) = next_attribute(rest) {
        if attribute.kind == libc::RTA_DST && attribute.body == MULTICAST {
            return true;
        }
        rest = attribute.rest;
    }

    false
}

/// Splits off the first attribute.
fn next_attribute(bytes: &[u8]) -> Option<NetlinkItem<'_>> {
    let length = usize::from(u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?));
    let kind = u16::from_ne_bytes(bytes.get(2..4)?.try_into().ok()?);
    let body = bytes.get(4..length)?;

    let next = length.next_multiple_of(ALIGN).min(bytes.len());
    let rest = bytes.get(next..)?;
    Some(NetlinkItem { kind, body, rest })
}
