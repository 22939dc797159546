//! Blocking generic netlink sockets, and the attributes of their messages (linux/genetlink.h).

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use libc::NETLINK_GENERIC;
use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::SocketAddr;

use crate::raw_netlink::{self, KernelMessage, find_array};

/// Size of the receive buffer in bytes. It has room for a 64 KiB frame and its metadata.
const BUFFER_SIZE: usize = 80 << 10;

/// Generic netlink family that resolves the names of all other families.
const CONTROL: u16 = 16;
/// `struct genlmsghdr` with the command `CTRL_CMD_GETFAMILY` and version 1.
const GET_FAMILY: [u8; 4] = [3, 1, 0, 0];
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// The kind of reply that a request expects from the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedReplies {
    /// A dump of all objects that match the request.
    Dump,
    /// At most one object, and an acknowledgement.
    Single,
}

/// Encoded list of netlink attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    /// Creates a list with one attribute.
    #[must_use]
    pub fn of(kind: u16, value: impl AsRef<[u8]>) -> Self {
        Self::default().with(kind, value)
    }

    /// Appends an attribute. Its value must not be longer than 65531 bytes.
    #[must_use]
    pub fn with(mut self, kind: u16, value: impl AsRef<[u8]>) -> Self {
        raw_netlink::push_attribute(&mut self.0, kind, value.as_ref());
        self
    }

    /// Creates a list with one string attribute.
    pub fn text(kind: u16, text: &str) -> Self {
        Self::of(kind, [text, "\0"].concat())
    }
}

impl AsRef<[u8]> for Attributes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// A generic netlink socket. It belongs to the network namespace of the thread that opened it.
pub(super) struct GenlSocket {
    socket: netlink_sys::Socket,
    /// Netlink address of the socket.
    pub port: u32,
    sequence: u32,
    buffer: Vec<u8>,
}

impl GenlSocket {
    /// Opens a socket in the network namespace of the calling thread.
    ///
    /// # Errors
    /// If the socket cannot be created, bound or connected.
    pub fn open() -> io::Result<Self> {
        let socket = netlink_sys::Socket::new(NETLINK_GENERIC)?;
        let port = socket.bind_auto()?.port_number();
        // Connect to the kernel (port 0), so that other processes cannot send to this socket.
        socket.connect(&SocketAddr::new(0, 0))?;

        Ok(Self {
            socket,
            port,
            sequence: 0,
            buffer: vec![0; BUFFER_SIZE],
        })
    }

    /// Looks up the numeric ID of a generic netlink family by name. The kernel loads the family's
    /// module on demand, so `None` means that no such module is available.
    ///
    /// # Errors
    /// If the netlink request fails.
    pub fn family(&mut self, name: &str) -> io::Result<Option<u16>> {
        let name = Attributes::text(FAMILY_NAME, name);
        let mut id = None;

        match self.request(
            CONTROL,
            ExpectedReplies::Single,
            &[&GET_FAMILY, name.as_ref()],
            |reply| id = find_array(reply.get(4..).unwrap_or_default(), FAMILY_ID),
        ) {
            Err(error) if error.raw_os_error() != Some(libc::ENOENT) => Err(error),
            _ => Ok(id.map(u16::from_ne_bytes)),
        }
    }

    /// Sends a request that consists of `parts`, and passes each reply to `read`, without the
    /// netlink header.
    ///
    /// # Errors
    /// If sending or receiving fails, or the kernel replies with an error.
    pub fn request(
        &mut self,
        family: u16,
        replies: ExpectedReplies,
        parts: &[&[u8]],
        mut read: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let sequence = self.sequence;
        let flags = if replies == ExpectedReplies::Dump {
            NLM_F_DUMP
        } else {
            NLM_F_ACK
        };

        self.socket.send(
            &raw_netlink::request(family, flags, sequence, &parts.concat()),
            0,
        )?;

        loop {
            // The kernel queues its reply before `send` returns, so a non-blocking read finds it.
            for message in self
                .receive()?
                .filter(|message| message.sequence == sequence)
            {
                match message.result() {
                    Some(result) => return result,
                    None => read(message.body),
                }
            }
        }
    }

    /// Returns the messages in the next datagram, without waiting for one.
    pub(super) fn receive(&mut self) -> io::Result<impl Iterator<Item = KernelMessage<'_>>> {
        let length = self.socket.recv(&mut self.buffer, libc::MSG_DONTWAIT)?;
        Ok(raw_netlink::messages(&self.buffer[..length]))
    }
}

impl AsFd for GenlSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::raw_netlink::find;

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
        let mut socket = GenlSocket::open().unwrap();

        assert_eq!(socket.family("no-such-one").unwrap(), None);
        assert_eq!(socket.family("nlctrl").unwrap(), Some(CONTROL));
    }
}
