//! Probes, with which weave peers test each path between them (wire.md 14.7).
//!
//! `encode` and `decode` convert a probe to and from its frame. `ProbePacket` sends it over UDP,
//! over the peer's TCP stream, or through a relay.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use super::packet::{self, Df, SleeveHeaders};
use super::reassembly::FragmentContent;
use super::send_queue::SendQueue;
use super::shared::ThreadContext;
use super::snapshot::WorkerConnection;
use super::socket::path_mtu;
use super::{PathEvent, Probe, SpecialFrame};

// Bits of the first byte.
const PROBE: u8 = 0x80;
const REPLY: u8 = 1;
const OBSERVED_IPV4: u8 = 2;
const OBSERVED_IPV6: u8 = 4;

/// Returns the frame of a probe, without padding.
pub(crate) fn encode(probe: Probe) -> Vec<u8> {
    let direction = if probe.is_reply { REPLY } else { 0 };
    let (family, address) = match probe.observed {
        None => (0, Vec::new()),
        Some(SocketAddr::V4(observed)) => (OBSERVED_IPV4, observed.ip().octets().to_vec()),
        Some(SocketAddr::V6(observed)) => (OBSERVED_IPV6, observed.ip().octets().to_vec()),
    };
    let token = probe.token.to_be_bytes();

    let mut frame = vec![PROBE | direction | family, probe.tunnels];
    frame.extend_from_slice(&token[..4]);
    // The source MAC address is zero. No container may use that, so none can forge a probe.
    frame.extend_from_slice(&[0; 6]);
    frame.extend_from_slice(&token[4..]);
    frame.extend(address);
    if let Some(observed) = probe.observed {
        frame.extend(observed.port().to_be_bytes());
    }

    frame
}

/// Reads a frame; `None` if it is not a complete probe.
pub(crate) fn decode(frame: &[u8]) -> Option<Probe> {
    let (head, rest) = frame.split_first_chunk::<16>()?;
    let [
        flags @ PROBE..=u8::MAX,
        tunnels,
        a,
        b,
        c,
        d,
        0,
        0,
        0,
        0,
        0,
        0,
        e,
        f,
        g,
        h,
    ] = *head
    else {
        return None;
    };

    let observed = match flags & (OBSERVED_IPV4 | OBSERVED_IPV6) {
        0 => None,
        OBSERVED_IPV4 => Some(read_address::<4>(rest)?),
        OBSERVED_IPV6 => Some(read_address::<16>(rest)?),
        _ => return None,
    };

    Some(Probe {
        token: u64::from_be_bytes([a, b, c, d, e, f, g, h]),
        is_reply: flags & REPLY != 0,
        mtu: 0,
        tunnels,
        observed,
    })
}

fn read_address<const LEN: usize>(bytes: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; LEN]>,
{
    let (ip, rest) = bytes.split_first_chunk::<LEN>()?;
    let port = u16::from_be_bytes(*rest.first_chunk()?);
    Some(SocketAddr::new(IpAddr::from(*ip), port))
}

/// Packet with one probe, ready to be sent.
pub(crate) struct ProbePacket<'a> {
    context: &'a ThreadContext,
    connection: &'a WorkerConnection,
    bytes: Vec<u8>,
    is_padded: bool,
}

impl<'a> ProbePacket<'a> {
    pub(crate) fn new(
        context: &'a ThreadContext,
        connection: &'a WorkerConnection,
        probe: Probe,
    ) -> io::Result<Self> {
        if !connection.has_probes() {
            return Err(io::ErrorKind::Unsupported.into());
        }

        // Number probes in the sequence for packets without DF, which weave peers rarely send. In
        // the other sequence, frames on a fast route would push a slow probe out of the replay
        // window.
        let bytes =
            connection.special_packet(context.own_name, SpecialFrame::Probe(probe), Df::Clear)?;
        if bytes.len() > usize::from(packet::MAX_PAYLOAD) {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        Ok(Self {
            context,
            connection,
            bytes,
            is_padded: probe.mtu != 0,
        })
    }

    /// Sends the packet over UDP with DF set. If it exceeds the path MTU known to the kernel, this
    /// reports `PathEvent::TooBig` instead of returning an error.
    pub(crate) fn send_udp(
        &self,
        to: SocketAddr,
        local: Option<IpAddr>,
        ttl: Option<u8>,
    ) -> io::Result<()> {
        match self
            .context
            .socket(Df::Set)
            .send_with_ttl(&self.bytes, to, local, ttl)
        {
            Ok(()) => self.record_sent(),
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => {}
            Err(error) => return Err(error),
        }

        let headers = SleeveHeaders {
            ipv6: to.is_ipv6(),
            sealed: self.connection.sealed(),
        };
        let local = local.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        if self.is_padded
            && let Ok(path_mtu) = path_mtu(local, to)
            && usize::from(path_mtu) < self.bytes.len() + usize::from(headers.ip_udp())
        {
            (self.context.events)(self.connection.id, PathEvent::TooBig { path_mtu });
        }

        Ok(())
    }

    pub(crate) fn send_tcp(&self) -> io::Result<()> {
        if !self.connection.peer.stream.push_probe(&self.bytes) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.record_sent();
        Ok(())
    }

    /// Sends the packet through a relay, as fragments on the connection `next`.
    pub(crate) fn send_through(&self, next: &Arc<WorkerConnection>) -> io::Result<()> {
        if !self.connection.sealed() {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let mut queue = SendQueue::new(Arc::new(self.context.clone()));
        queue.push_packet(
            next,
            self.connection.remote,
            FragmentContent::Probe,
            &self.bytes,
        );
        queue.flush();
        Ok(())
    }

    fn record_sent(&self) {
        self.connection
            .peer
            .traffic
            .record_sent(1, self.bytes.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::super::packet::{SleeveFrameKind, kind, special_len};
    use super::*;

    #[test]
    fn probes_have_the_bytes_of_the_specification() {
        let reply = Probe {
            token: 0x0123_4567_89ab_cdef,
            is_reply: true,
            mtu: 0,
            tunnels: 5,
            observed: Some(SocketAddr::from(([192, 0, 2, 1], 6783))),
        };

        let expected = weave_testkit::unhex("83050123456700000000000089abcdefc00002011a7f");
        assert_eq!(encode(reply), expected);
    }

    #[test]
    fn probes_may_be_padded_but_not_truncated() {
        for (observed, len) in [("none", 16), ("192.0.2.1:1", 22), ("[2001:db8::1]:2", 34)] {
            let probe = Probe {
                observed: observed.parse().ok(),
                ..Probe::default()
            };

            let mut frame = encode(probe);
            assert_eq!(frame.len(), len);
            assert_eq!(decode(&frame[..len - 1]), None);

            frame.resize(1414, 0);
            assert_eq!(
                kind(&frame),
                SleeveFrameKind::Special(SpecialFrame::Probe(probe))
            );
            assert_eq!(
                special_len(SpecialFrame::Probe(Probe { mtu: 1400, ..probe })),
                1414
            );
        }
    }
}
