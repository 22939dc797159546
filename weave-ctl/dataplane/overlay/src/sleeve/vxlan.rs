//! VXLAN packets written in userspace, for frames relayed from sleeve to the fast path (wire.md 8.1, 8.4).
//! Each packet is a message of its own, because the kernel segments only packets with a UDP checksum.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use super::NextHop;
use super::shared::ThreadContext;
use super::socket::{MAX_MESSAGES, Message};

/// Length of the VXLAN header, in bytes.
const HEADER_LEN: usize = 8;
/// Maximum UDP payload, in bytes.
const MAX_PAYLOAD: usize = 65507;

/// VXLAN packets of one batch.
pub(crate) struct VxlanOut {
    context: Arc<ThreadContext>,
    buffer: Vec<u8>,
    packets: Vec<(SocketAddr, IpAddr, u8, Range<usize>)>,
}

impl VxlanOut {
    /// Creates an empty batch.
    #[must_use]
    pub(crate) fn new(context: Arc<ThreadContext>) -> Self {
        Self {
            context,
            buffer: Vec::new(),
            packets: Vec::new(),
        }
    }

    /// Reserves space for a frame of `len` bytes. Returns `None` if the next hop is not [`NextHop::Vxlan`],
    /// or if the frame is too long.
    pub(crate) fn reserve_frame(
        &mut self,
        next_hop: NextHop,
        vni: u32,
        class: u8,
        len: usize,
    ) -> Option<&mut [u8]> {
        let NextHop::Vxlan { remote, local, .. } = next_hop else {
            return None;
        };
        if HEADER_LEN + len > MAX_PAYLOAD {
            self.context.counters.drop_too_big.count();
            return None;
        }
        if self.packets.len() >= MAX_MESSAGES {
            self.flush();
        }
        let start = self.buffer.len();
        // VXLAN header (RFC 7348): the flag "VNI is valid", then the 24-bit VNI.
        self.buffer.extend_from_slice(&[8, 0, 0, 0]);
        self.buffer.extend_from_slice(&(vni << 8).to_be_bytes());
        self.buffer.resize(start + HEADER_LEN + len, 0);
        self.packets
            .push((remote, local, class, start..self.buffer.len()));
        self.buffer.get_mut(start + HEADER_LEN..)
    }

    /// Sends all packets.
    pub(crate) fn flush(&mut self) {
        if self.packets.is_empty() {
            return;
        }
        let counters = &self.context.counters;
        let messages: Vec<_> = self
            .packets
            .iter()
            .map(|(remote, local, class, range)| Message {
                remote: *remote,
                local: *local,
                contents: self.buffer.get(range.clone()).unwrap_or_default(),
                segment: None,
                class: *class,
            })
            .collect();
        let mut rest = messages.as_slice();
        while !rest.is_empty() {
            // A packet that the kernel refuses is dropped, and the following ones are sent.
            let done = match self.context.sockets.vxlan.send(rest) {
                Ok(sent) => {
                    counters.sent_packets.add(sent as u64);
                    sent.max(1)
                }
                Err(error) => {
                    match error.raw_os_error() {
                        Some(libc::EMSGSIZE) => counters.drop_path_mtu.count(),
                        Some(libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM) => counters.drop_busy.count(),
                        _ => counters.drop_send_error.count(),
                    }
                    1
                }
            };
            rest = rest.get(done..).unwrap_or_default();
        }
        self.packets.clear();
        self.buffer.clear();
    }
}
