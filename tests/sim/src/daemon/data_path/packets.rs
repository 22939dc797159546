//! Packets of the overlays on the wire: their delivery, their costs, and a log of their fates.
//!
//! A `Frame` travels between two hosts in one `Packet` for each link. Each host's `Capture` records
//! what has happened to its packets, so that a failed test can print them.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use weave_common::Heartbeat;
use weave_paths::sleeve::{SleeveRoute, SpecialFrame};
use weave_types::Now;

use super::pings::Ping;
use super::streams::Stream;
use super::{DataPathEvent, kernel, sleeve};
use crate::underlay::{Dropped, Header, Transit};
use crate::{Daemon, Protocol, SentTotals, World, daemon};

/// Number of packets that each host's log keeps.
const LOG_LEN: usize = 10_000;
/// Number of packets that a failure shows, unless `WEAVE_SIM_PACKETS` names another.
const SHOWN: usize = 100;
/// Time that TCP needs to repair a loss.
const RETRANSMISSION: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
pub(super) enum FrameContent {
    Heartbeat(Heartbeat),
    Special(SpecialFrame),
    Ping(Ping),
}

/// Frame between two hosts, however many relays it passes.
#[derive(Clone, Copy)]
pub(super) struct Frame {
    pub from: usize,
    pub to: usize,
    /// Length with the Ethernet header, in bytes.
    pub len: usize,
    pub content: FrameContent,
    /// Latest relay, and the number of relays so far.
    pub relay: Option<(usize, u8)>,
}

impl Frame {
    pub fn new(from: usize, to: usize, len: usize, content: FrameContent) -> Self {
        Self {
            from,
            to,
            len,
            content,
            relay: None,
        }
    }

    pub fn is_ping(&self) -> bool {
        matches!(self.content, FrameContent::Ping(_))
    }

    pub fn relayed_by(self, node: usize) -> Result<Self, Dropped> {
        let count = self.relay.map_or(0, |(_, count)| count);
        if count == 16 {
            return Err("routing loop");
        }

        Ok(Self {
            relay: Some((node, count + 1)),
            ..self
        })
    }
}

pub(super) enum PacketWrapping {
    Vxlan(kernel::VxlanSeal),
    Sleeve(sleeve::SleeveSeals),
}

/// Packet on one link.
pub(super) struct Packet {
    pub sender: usize,
    pub header: Header,
    /// Length of the IP packet, or of the longest fragment, in bytes.
    pub len: usize,
    pub wrapping: PacketWrapping,
    pub frame: Frame,
}

enum Carrier {
    Datagram(Transit),
    /// TCP stream to this host.
    Stream(usize, Stream),
}

/// Packet that has yet to arrive.
pub struct InFlight {
    packet: Packet,
    sent_at: Now,
    carrier: Carrier,
}

struct PacketLogEntry {
    sent_at: Now,
    sender: usize,
    /// Header and length in bytes; `None` if the frame has not left the host.
    wire: Option<(Header, usize)>,
    source: Option<SocketAddr>,
    frame: Frame,
    fate: Result<(), Dropped>,
}

impl fmt::Display for PacketLogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:9.3} {}>{} ",
            self.sent_at.as_secs_f64(),
            self.frame.from,
            self.frame.to
        )?;

        if self.sender != self.frame.from {
            write!(f, "at relay {} ", self.sender)?;
        }
        if let Some((header, len)) = self.wire {
            write!(f, "{:?} {len} B to {} ", header.protocol, header.to)?;
        }
        if let Some(source) = self.source {
            write!(f, "from {source} ")?;
        }

        match self.frame.content {
            FrameContent::Heartbeat(heartbeat) => {
                write!(f, "heartbeat {:016x}", heartbeat.conn_uid)?
            }
            FrameContent::Special(SpecialFrame::Probe(probe)) => {
                let kind = if probe.is_reply { "reply" } else { "probe" };
                write!(f, "{kind} {:x} tunnels={:b}", probe.token, probe.tunnels)?;
            }
            FrameContent::Special(other) => write!(f, "{other:?}")?,
            FrameContent::Ping(ping) => write!(f, "{ping}")?,
        }

        write!(f, ": {}", self.fate.err().unwrap_or("ok"))
    }
}

/// Record of the packets that a host has sent.
#[derive(Default)]
pub(super) struct Capture {
    /// Its own probes, replies and heartbeats, by peer, destination and protocol.
    probes: BTreeMap<(usize, IpAddr, Protocol), SentTotals>,
    log: VecDeque<PacketLogEntry>,
}

impl super::DataPath {
    /// Returns the size of all IP packets with probes and replies that the host has sent, in bytes.
    pub(crate) fn probe_bytes(&self) -> u64 {
        self.capture.probes.values().map(|sent| sent.bytes).sum()
    }
}

impl World<Daemon> {
    /// Returns the IP packets with probes and replies that a host has sent for a peer, of those
    /// destinations and protocols that `selects` accepts.
    pub fn probes(
        &self,
        from: usize,
        to: usize,
        selects: impl Fn(IpAddr, Protocol) -> bool,
    ) -> SentTotals {
        let mut total = SentTotals::default();
        for (&(peer, ip, protocol), sent) in &self.nodes[from].data_path.capture.probes {
            if peer == to && selects(ip, protocol) {
                total.messages += sent.messages;
                total.bytes += sent.bytes;
            }
        }

        total
    }

    /// Describes the packets of a pair up to a time. A ping is left out if it has fared like the
    /// one before.
    #[must_use]
    pub fn packet_log(&self, [a, b]: [usize; 2], until: Now) -> String {
        let sent = |from: usize, to: usize| {
            let log = self.nodes[from].data_path.capture.log.iter();
            log.filter(move |record| record.frame.to == to && record.sent_at <= until)
        };
        let mut records: Vec<_> = sent(a, b).chain(sent(b, a)).collect();
        records.sort_by_key(|record| record.sent_at);

        let mut previous = BTreeMap::new();
        let mut lines = Vec::new();
        for record in records {
            if record.frame.is_ping() {
                let outcome = (
                    record
                        .wire
                        .map(|(header, len)| (header.protocol, header.to, len)),
                    record.fate,
                );
                let earlier = previous.insert((record.frame.from, record.sender), outcome);
                if earlier == Some(outcome) {
                    continue;
                }
            }
            lines.push(record.to_string());
        }

        let shown = std::env::var("WEAVE_SIM_PACKETS").map_or(SHOWN, |text| text.parse().unwrap());
        lines[lines.len().saturating_sub(shown)..].join("\n")
    }

    fn log_record(&mut self, record: PacketLogEntry) {
        if self.underlay.is_routed {
            let log = &mut self.nodes[record.frame.from].data_path.capture.log;
            if log.len() == LOG_LEN {
                log.pop_front();
            }
            log.push_back(record);
        }
    }

    fn log_packet(
        &mut self,
        packet: &Packet,
        sent_at: Now,
        source: Option<SocketAddr>,
        fate: Result<(), Dropped>,
    ) {
        self.log_record(PacketLogEntry {
            sent_at,
            sender: packet.sender,
            wire: Some((packet.header, packet.len)),
            source,
            frame: packet.frame,
            fate,
        });
    }

    /// Logs a frame if it has not left a host.
    pub(super) fn log_unsent(&mut self, sender: usize, frame: Frame, fate: Result<(), Dropped>) {
        if fate.is_err() {
            self.log_record(PacketLogEntry {
                sent_at: self.now,
                sender,
                wire: None,
                source: None,
                frame,
                fate,
            });
        }
    }

    pub(super) fn send_datagram(&mut self, packet: Packet) {
        let passage = self.datagram_passage(&packet);
        self.transmit(packet, passage);
    }

    fn datagram_passage(&mut self, packet: &Packet) -> Result<(Duration, Carrier), Dropped> {
        let transit = self
            .underlay
            .depart(self.now, packet.sender, &packet.header)?;
        let link = &transit.link;

        if packet.len > usize::from(link.mtu) {
            return Err("longer than the link's MTU");
        }
        if link.loss_percent > 0 && self.rng.random_ratio(link.loss_percent, 100) {
            return Err("random loss");
        }

        let mut delay = link.delay;
        if !link.jitter.is_zero() {
            delay += self.delay(link.jitter.as_micros() as u64);
        }
        Ok((delay, Carrier::Datagram(transit)))
    }

    pub(super) fn send_in_stream(&mut self, packet: Packet, to: usize, stream: Stream) {
        let passage = match self.underlay.tcp_link(packet.sender, to, stream.interface) {
            Ok(link) => {
                let is_lost = self.rng.random_ratio(link.loss_percent, 100);
                let delay = link.delay + RETRANSMISSION * u32::from(is_lost);
                Ok((delay, Carrier::Stream(to, stream)))
            }
            Err(why) => Err(why),
        };
        self.transmit(packet, passage);
    }

    fn transmit(&mut self, packet: Packet, passage: Result<(Duration, Carrier), Dropped>) {
        let sender = packet.sender;
        if !packet.frame.is_ping() && packet.frame.from == sender {
            let key = (
                packet.frame.to,
                packet.header.to.ip(),
                packet.header.protocol,
            );
            let sent = self.nodes[sender]
                .data_path
                .capture
                .probes
                .entry(key)
                .or_default();
            sent.messages += 1;
            sent.bytes += packet.len as u64;
        }

        match passage {
            Ok((delay, carrier)) => {
                let event = DataPathEvent::Packet(Box::new(InFlight {
                    packet,
                    sent_at: self.now,
                    carrier,
                }));
                self.post_to_host(sender, delay, daemon::DaemonEvent::DataPath(event));
            }
            Err(why) => self.log_packet(&packet, self.now, None, Err(why)),
        }
    }

    pub(super) fn on_packet(&mut self, flight: &InFlight) {
        let source = match &flight.carrier {
            Carrier::Datagram(transit) => Some(transit.source),
            Carrier::Stream(..) => None,
        };
        let fate = self.deliver(flight, source);
        self.log_packet(&flight.packet, flight.sent_at, source, fate);
    }

    fn deliver(&mut self, flight: &InFlight, source: Option<SocketAddr>) -> Result<(), Dropped> {
        let packet = &flight.packet;
        let node = match &flight.carrier {
            Carrier::Datagram(transit) => {
                self.underlay.arrive(self.now, &packet.header, transit)?
            }
            Carrier::Stream(to, stream) => {
                self.check_stream(packet.sender, *to, *stream)?;
                *to
            }
        };

        if self.nodes[node].group != self.nodes[packet.sender].group {
            return Err("partition");
        }

        match &packet.wrapping {
            PacketWrapping::Vxlan(seal) => {
                self.receive_vxlan(node, packet, seal, source.unwrap().ip())
            }
            PacketWrapping::Sleeve(seals) => self.receive_sleeve(
                node,
                packet,
                seals,
                source.map_or(SleeveRoute::Tcp, SleeveRoute::Udp),
            ),
        }
    }
}
