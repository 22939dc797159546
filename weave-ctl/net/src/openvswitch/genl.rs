//! Blocking generic netlink sockets, and the attributes of their messages (linux/genetlink.h).

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR};
use netlink_sys::{SocketAddr, protocols::NETLINK_GENERIC};

/// Size of the netlink header in bytes: length, type, flags, sequence number, port.
const HEADER_LEN: usize = 16;
/// Size of the receive buffer in bytes: a frame of 64 KiB, and its metadata.
const BUFFER_SIZE: usize = 80 << 10;
/// Bits of an attribute's type that are not flags.
const TYPE_MASK: u16 = 0x3fff;

/// Generic netlink family that resolves the names of all other families.
const CONTROL: u16 = 16;
const GET_FAMILY: [u8; 4] = [3, 1, 0, 0];
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// Encoded list of netlink attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    /// Creates a list with one attribute.
    #[must_use]
    pub fn of(kind: u16, value: impl AsRef<[u8]>) -> Self {
        Self::default().with(kind, value)
    }

    /// Appends an attribute, whose value has at most 65531 bytes.
    #[must_use]
    pub fn with(mut self, kind: u16, value: impl AsRef<[u8]>) -> Self {
        let value = value.as_ref();
        self.0.extend(((4 + value.len()) as u16).to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Creates a list with one string attribute.
    pub(super) fn text(kind: u16, text: &str) -> Self {
        Self::of(kind, [text, "\0"].concat())
    }
}

impl AsRef<[u8]> for Attributes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the value of the first attribute of this type.
#[must_use]
pub fn find(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let [low, high, kind @ ..] = *attributes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([low, high]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes(kind) & TYPE_MASK == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// Returns the first `N` bytes of the first attribute of this type.
#[must_use]
pub fn find_array<const N: usize>(attributes: &[u8], wanted: u16) -> Option<[u8; N]> {
    find(attributes, wanted)?.first_chunk().copied()
}

/// Socket in the network namespace of the thread that has opened it.
pub(super) struct Socket {
    socket: netlink_sys::Socket,
    /// Netlink address of the socket.
    pub(super) port: u32,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    pub(super) fn open() -> io::Result<Self> {
        let mut socket = netlink_sys::Socket::new(NETLINK_GENERIC)?;
        let port = socket.bind_auto()?.port_number();
        // A connected socket receives only from the kernel.
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self {
            socket,
            port,
            sequence: 0,
            buffer: Vec::with_capacity(BUFFER_SIZE),
        })
    }

    /// Returns the ID of a family; `None` if the kernel has no module for it. The kernel loads modules on demand.
    pub(super) fn family(&mut self, name: &str) -> io::Result<Option<u16>> {
        let (name, mut id) = (Attributes::text(FAMILY_NAME, name), None);
        let read = |reply: &[u8]| id = find_array(reply.get(4..).unwrap_or_default(), FAMILY_ID);
        match self.request(CONTROL, false, &[&GET_FAMILY, name.as_ref()], read) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
            _ => Ok(id.map(u16::from_ne_bytes)),
        }
    }

    /// Sends a request that consists of `parts`, and passes each reply to `read`, without the netlink header.
    pub(super) fn request(
        &mut self,
        family: u16,
        is_dump: bool,
        parts: &[&[u8]],
        mut read: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let (body, sequence) = (parts.concat(), self.sequence.to_ne_bytes());
        let length = ((HEADER_LEN + body.len()) as u32).to_ne_bytes();
        let flags = NLM_F_REQUEST | if is_dump { NLM_F_DUMP } else { NLM_F_ACK };
        let (family, flags) = (family.to_ne_bytes(), flags.to_ne_bytes());
        self.socket.send(
            &[&length[..], &family, &flags, &sequence, &[0; 4], &body].concat(),
            0,
        )?;
        loop {
            // The kernel has already replied when `send` returns, so there is nothing to wait for.
            for (header, body) in self.receive()?.filter(|(header, _)| header[8..12] == sequence) {
                if !matches!(
                    u16::from_ne_bytes([header[4], header[5]]),
                    NLMSG_ERROR | NLMSG_DONE
                ) {
                    read(body);
                    continue;
                }
                return match body.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
                    0.. => Ok(()),
                    code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                };
            }
        }
    }

    /// Returns header and body of the messages in the next datagram, without waiting for one.
    pub(super) fn receive(&mut self) -> io::Result<impl Iterator<Item = (&[u8; HEADER_LEN], &[u8])>> {
        self.buffer.clear();
        self.socket.recv(&mut self.buffer, libc::MSG_DONTWAIT)?;
        let mut rest = self.buffer.as_slice();
        Ok(std::iter::from_fn(move || {
            let length = u32::from_ne_bytes(*rest.first_chunk()?) as usize;
            let message = rest.get(..length)?.split_first_chunk()?;
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            Some(message)
        }))
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn attributes() {
        let Attributes(body) = Attributes::of(7, b"abcde").with(8 | 0x8000, [1, 2]);
        assert_eq!(body.len(), 12 + 8);
        assert_eq!(find(&body, 7), Some(&b"abcde"[..]));
        assert_eq!(find(&body, 8), Some(&[1, 2][..]));
        assert_eq!(find(&body, 9), None);
        assert!(
            (0..body.len()).all(|end| find(&body[..end], 9).is_none()),
            "cut off"
        );
        assert_eq!(find(&[0; 8], 9), None, "an attribute without a length");
    }

    #[test]
    fn family_ids_are_resolved() {
        let mut socket = Socket::open().unwrap();
        assert_eq!(socket.family("no-such-one").unwrap(), None);
        assert_eq!(socket.family("nlctrl").unwrap(), Some(CONTROL));
    }
}
