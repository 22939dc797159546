//! Framing of netlink messages (`linux/netlink.h`), for the protocols that weave encodes itself:
//! socket diagnostics, netfilter and Open vSwitch. Headers are in host byte order.

use std::io;

use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader};
use netlink_sys::Socket;

/// Size of `struct nlmsghdr`, in bytes: length, type, flags, sequence number, port.
pub const HEADER_LEN: usize = NetlinkHeader::LEN;
const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;
const NLMSG_DONE: u16 = libc::NLMSG_DONE as u16;
/// Size of the largest datagram that the kernel uses for a dump, in bytes.
const MAX_DUMP_PART: usize = 32 << 10;
/// Mask that removes the flag bits from an attribute's type.
const TYPE_MASK: u16 = 0x3fff;

/// Encodes a request to the kernel, adding `NLM_F_REQUEST` to `flags`. The kernel copies `sequence`
/// into its replies.
#[must_use]
pub fn request(kind: u16, flags: u16, sequence: u32, body: &[u8]) -> Vec<u8> {
    let length = (HEADER_LEN + body.len()) as u32;
    [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &(flags | NLM_F_REQUEST).to_ne_bytes(),
        &sequence.to_ne_bytes(),
        &[0; 4],
        body,
    ]
    .concat()
}

/// Message from the kernel.
#[derive(Debug, PartialEq, Eq)]
pub struct KernelMessage<'a> {
    /// Message type, from the `nlmsg_type` field of the header.
    pub kind: u16,
    /// Sequence number of the request that the message answers.
    pub(crate) sequence: u32,
    /// Bytes after the netlink header.
    pub body: &'a [u8],
    /// The complete message, including its header.
    pub whole: &'a [u8],
}

impl KernelMessage<'_> {
    /// Returns the `nlmsg_flags` field of the header.
    #[must_use]
    pub fn flags(&self) -> u16 {
        let flags = self.whole.get(6..).and_then(<[u8]>::first_chunk);
        flags.map_or(0, |flags| u16::from_ne_bytes(*flags))
    }

    /// Returns the result of the request if this is its last reply: an acknowledgement, an error or
    /// the end of a dump.
    pub fn result(&self) -> Option<io::Result<()>> {
        let code = self
            .body
            .first_chunk()
            .map_or(0, |code| i32::from_ne_bytes(*code));

        matches!(self.kind, NLMSG_DONE | NLMSG_ERROR).then(|| match code {
            0.. => Ok(()),
            code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        })
    }
}

/// Sends a request and passes each reply to `read`, until an acknowledgement or the end of a dump
/// arrives. The request must therefore set `NLM_F_ACK` or `NLM_F_DUMP`.
///
/// # Errors
/// If sending or receiving fails, or the kernel replies with an error.
pub fn exchange(
    socket: &Socket,
    request: &[u8],
    mut read: impl FnMut(KernelMessage<'_>),
) -> io::Result<()> {
    socket.send(request, 0)?;

    // The kernel sizes the parts of a dump by the largest buffer that it has seen, and skips all
    // earlier entries for each part. Small parts would make that quadratic cost dominate.
    socket.recv(&mut vec![0; MAX_DUMP_PART], libc::MSG_PEEK)?;

    loop {
        let (datagram, _) = socket.recv_from_full()?;
        for message in messages(&datagram) {
            match message.result() {
                Some(result) => return result,
                None => read(message),
            }
        }
    }
}

/// Treats the OS error `errno` as success.
///
/// # Errors
/// Returns any other error in `result` unchanged.
pub fn ignore_errno<T>(result: io::Result<T>, errno: i32) -> io::Result<()> {
    match result {
        Err(error) if error.raw_os_error() != Some(errno) => Err(error),
        _ => Ok(()),
    }
}

/// Returns a non-blocking socket that receives the notifications of these multicast groups.
///
/// # Errors
/// If the socket cannot be opened, or cannot join one of the groups.
pub fn subscribe(protocol: i32, groups: &[u32]) -> io::Result<Socket> {
    let socket = Socket::new(protocol)?;
    socket.set_nonblocking(true)?;
    socket.bind_auto()?;
    groups
        .iter()
        .try_for_each(|group| socket.add_membership(*group))?;

    Ok(socket)
}

/// Returns the messages of a datagram, up to the first malformed one.
pub fn messages(mut datagram: &[u8]) -> impl Iterator<Item = KernelMessage<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*datagram.first_chunk()?) as usize;
        let whole = datagram.get(..length)?;
        let (header, body) = whole.split_first_chunk::<HEADER_LEN>()?;
        datagram = datagram
            .get(length.next_multiple_of(4)..)
            .unwrap_or_default();

        Some(KernelMessage {
            kind: u16::from_ne_bytes([header[4], header[5]]),
            sequence: u32::from_ne_bytes([header[8], header[9], header[10], header[11]]),
            body,
            whole,
        })
    })
}

/// Appends an attribute: length, type, value (at most 65531 bytes), and padding to a multiple of
/// four bytes.
pub fn push_attribute(attributes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    attributes.extend(((4 + value.len()) as u16).to_ne_bytes());
    attributes.extend(kind.to_ne_bytes());
    attributes.extend_from_slice(value);
    attributes.resize(attributes.len().next_multiple_of(4), 0);
}

/// Returns the type and the value of each attribute, up to the first malformed one.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let [low, high, kind @ ..] = *bytes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([low, high]));
        let value = bytes.get(4..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes(kind) & TYPE_MASK, value))
    })
}

/// Returns the value of the first attribute of this type.
#[must_use]
pub fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find_map(|(kind, value)| (kind == wanted).then_some(value))
}

/// Returns the first `N` bytes of the first attribute of this type.
#[must_use]
pub fn find_array<const N: usize>(attributes: &[u8], wanted: u16) -> Option<[u8; N]> {
    find(attributes, wanted)?.first_chunk().copied()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_datagram_is_split_into_messages() {
        let first = request(20, 0, 7, b"abcde");
        let last = request(NLMSG_ERROR, 0, 8, &(-libc::EPERM).to_ne_bytes());
        let datagram = [&first[..], &[0; 3], &last].concat();

        let found: Vec<KernelMessage<'_>> = messages(&datagram).collect();
        let [data, error] = &found[..] else {
            panic!("{found:?}")
        };

        assert_eq!(
            (data.kind, data.sequence, data.body),
            (20, 7, &b"abcde"[..])
        );
        assert!(data.result().is_none());
        assert_eq!(
            error.result().unwrap().unwrap_err().raw_os_error(),
            Some(libc::EPERM)
        );

        assert_eq!(
            messages(&datagram[..datagram.len() - 1]).count(),
            1,
            "truncated"
        );
        assert_eq!(messages(&[0; 32]).count(), 0, "a message without a length");
    }
}
