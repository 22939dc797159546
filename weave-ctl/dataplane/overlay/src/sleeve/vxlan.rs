//! VXLAN packets written in userspace, for frames relayed from sleeve to the fast path (wire.md
//! 8.1, 8.4). Each packet is a message of its own, because the kernel segments only packets with a
//! UDP checksum.
//!
//! If the next hop uses one of the numbered ESP tunnels, `VxlanOut` writes the frame to the VXLAN
//! device instead. Its BPF program then gives the packet the source port that selects the tunnel.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use socket2::Socket;
use weave_common::esp::EspFrameTrailer;
use weave_common::{MAX_PEERS, NextHop as KernelHop, host_ip};
use weave_netlink::arp::packet_address;

use super::NextHop;
use super::shared::ThreadContext;
use super::socket::{MAX_MESSAGES, UdpMessage};
use crate::fastdp::datapath::vxlan_name;
use crate::fastdp::sender::packet_socket;

/// Length of the VXLAN header, in bytes.
const HEADER_LEN: usize = 8;
/// Maximum UDP payload, in bytes.
const MAX_PAYLOAD: usize = 65507;

/// A queued VXLAN packet.
struct VxlanPacket {
    remote: SocketAddr,
    local: IpAddr,
    /// Traffic class of the outer header.
    class: u8,
    /// Position of the UDP payload in the batch's buffer.
    range: Range<usize>,
}

/// VXLAN packets of one batch.
pub(crate) struct VxlanOut {
    context: Arc<ThreadContext>,
    buffer: Vec<u8>,
    packets: Vec<VxlanPacket>,
    /// Frames for ESP tunnels, each with the position of its bytes in `buffer`.
    tunnelled: Vec<(EspFrameTrailer, Range<usize>)>,
    /// Packet socket that writes those frames to the VXLAN device. It is opened on first use.
    device: Option<Socket>,
}

impl VxlanOut {
    /// Creates an empty batch.
    #[must_use]
    pub(crate) fn new(context: Arc<ThreadContext>) -> Self {
        Self {
            context,
            buffer: Vec::new(),
            packets: Vec::new(),
            tunnelled: Vec::new(),
            device: None,
        }
    }

    /// Reserves space for a frame of `len` bytes. Returns `None` if the next hop is not
    /// [`NextHop::Vxlan`], or if the frame is too long.
    pub(crate) fn reserve_frame(
        &mut self,
        next_hop: NextHop,
        vni: u32,
        class: u8,
        len: usize,
    ) -> Option<&mut [u8]> {
        let NextHop::Vxlan {
            remote,
            local,
            tunnel,
            ..
        } = next_hop
        else {
            return None;
        };

        if HEADER_LEN + len > MAX_PAYLOAD {
            self.context.counters.drop_too_big.count();
            return None;
        }

        if self.packets.len() + self.tunnelled.len() >= MAX_MESSAGES {
            self.flush();
        }

        let start = self.buffer.len();
        if tunnel != 0 {
            let family = if remote.is_ipv6() { KernelHop::IPV6 } else { 0 };
            let hop = KernelHop {
                flags: KernelHop::ENCRYPTED | family,
                // Use a short ID that no neighbour has, so that the BPF program does not count the
                // frame a second time.
                via: MAX_PEERS,
                remote_ip: host_ip(remote.ip()),
                local_ip: host_ip(local),
                port: remote.port(),
                tunnel,
                ..KernelHop::default()
            };

            self.buffer.resize(start + len, 0);
            self.tunnelled.push((
                EspFrameTrailer {
                    hop,
                    macs: [0; 12],
                    vni,
                },
                start..self.buffer.len(),
            ));
            return self.buffer.get_mut(start..);
        }

        // VXLAN header (RFC 7348): the flag "VNI is valid", then the 24-bit VNI.
        self.buffer.extend_from_slice(&[8, 0, 0, 0]);
        self.buffer.extend_from_slice(&(vni << 8).to_be_bytes());
        self.buffer.resize(start + HEADER_LEN + len, 0);
        self.packets.push(VxlanPacket {
            remote,
            local,
            class,
            range: start..self.buffer.len(),
        });
        self.buffer.get_mut(start + HEADER_LEN..)
    }

    /// Sends all packets.
    pub(crate) fn flush(&mut self) {
        if self.packets.is_empty() && self.tunnelled.is_empty() {
            return;
        }

        if self.flush_tunnelled().is_err() {
            self.context
                .counters
                .drop_send_error
                .add(self.tunnelled.len() as u64);
        }
        self.tunnelled.clear();

        let counters = &self.context.counters;
        let messages: Vec<_> = self
            .packets
            .iter()
            .map(
                |VxlanPacket {
                     remote,
                     local,
                     class,
                     range,
                 }| UdpMessage {
                    remote: *remote,
                    local: *local,
                    contents: self.buffer.get(range.clone()).unwrap_or_default(),
                    segment: None,
                    class: *class,
                },
            )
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
                        Some(libc::EAGAIN | libc::ENOBUFS | libc::ENOMEM) => {
                            counters.drop_busy.count()
                        }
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

    /// Sends the frames for ESP tunnels. Only fails if none of them can be sent.
    fn flush_tunnelled(&mut self) -> io::Result<()> {
        let Some((first, _)) = self.tunnelled.first() else {
            return Ok(());
        };

        // All ESP tunnels use this host's own VXLAN port, so one device serves them all. Look its
        // index up each time, because it changes when the device is recreated.
        let ifindex = nix::net::if_::if_nametoindex(vxlan_name(first.hop.port).as_str())?;
        let address = packet_address(ifindex, 0)?;
        let socket = match &mut self.device {
            Some(socket) => socket,
            none => none.insert(packet_socket()?),
        };

        let counters = &self.context.counters;
        for (trailer, range) in &self.tunnelled {
            let frame = self.buffer.get(range.clone()).unwrap_or_default();
            match with_trailer(frame, *trailer) {
                Some(bytes) if socket.send_to(&bytes, &address).is_ok() => {
                    counters.sent_packets.count()
                }
                _ => counters.drop_send_error.count(),
            }
        }

        Ok(())
    }
}

/// Returns a frame in the format that the VXLAN device's program expects. Returns `None` if the
/// program would mistake the frame for a heartbeat, and so obey a next hop in its payload.
fn with_trailer(frame: &[u8], trailer: EspFrameTrailer) -> Option<Vec<u8>> {
    let (macs, rest) = frame.split_first_chunk::<12>()?;
    if *rest.first_chunk::<2>()? == [0; 2] {
        return None;
    }

    let trailer = EspFrameTrailer {
        macs: *macs,
        ..trailer
    };
    Some([&[0; 12][..], rest, trailer.as_bytes()].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_frame_passes_for_a_heartbeat_of_the_daemon() {
        let trailer = EspFrameTrailer {
            hop: KernelHop::default(),
            macs: [0; 12],
            vni: 1,
        };
        let mut frame = [2; 200];

        assert!(with_trailer(&frame, trailer).is_some());
        assert!(with_trailer(&frame[..13], trailer).is_none());

        frame[12..14].fill(0);
        assert!(with_trailer(&frame, trailer).is_none());
    }
}
