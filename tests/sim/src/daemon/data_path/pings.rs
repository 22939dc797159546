//! Pings of containers, which follow the forwarding tables, and the samples of traffic that they
//! cause.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use weave_common::NextHop;
use weave_node::NodeInput;
use weave_paths::sleeve::headers::ETH_LEN;
use weave_paths::{PathInput, SAMPLE_INTERVAL, TrafficSample, TrafficSource};
use weave_types::Now;

use super::DataPathEvent;
use super::kernel::short_id;
use super::packets::{Frame, FrameContent, Packet};
use crate::underlay::Dropped;
use crate::{Daemon, Protocol, World};

/// Time between two pings of a flow.
const FLOW_INTERVAL: Duration = Duration::from_millis(100);

/// Path that a frame has taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FramePath {
    Direct(Protocol),
    /// Through other hosts, of which this was the last.
    Relay(usize),
}

/// Outcome of a ping that has been answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Echo {
    /// Paths of the request and of the reply.
    pub paths: [FramePath; 2],
    pub round_trip: Duration,
    /// Length of the IP packets in bytes, after the containers have obeyed the MTUs in the tables.
    pub len: usize,
}

/// Echo request or reply.
#[derive(Clone, Copy)]
pub(super) struct Ping {
    number: usize,
    sent_at: Now,
    /// In a reply: the path of the request.
    request: Option<FramePath>,
}

impl fmt::Display for Ping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.request.is_some() {
            "PONG"
        } else {
            "PING"
        };
        write!(f, "{kind} {}", self.number)
    }
}

#[derive(Default)]
pub(super) struct Pings {
    sent: usize,
    echoes: BTreeMap<usize, Echo>,
    /// Hosts that containers keep pinging.
    flows: BTreeSet<usize>,
    /// Counters since the last sample. The next one is scheduled while there are any.
    counters: BTreeMap<TrafficSource, TrafficSample>,
}

impl Pings {
    /// Drops what depends on the timers of the last process.
    pub fn restart(&mut self) {
        self.flows.clear();
        self.counters.clear();
    }
}

impl World<Daemon> {
    /// Sends an IP packet of `len` bytes between containers of two hosts. Returns its number for
    /// [`Self::echo`].
    pub fn ping(&mut self, from: usize, to: usize, len: usize) -> usize {
        self.nodes[from].data_path.pings.sent += 1;
        let number = self.nodes[from].data_path.pings.sent;

        let ping = Ping {
            number,
            sent_at: self.now,
            request: None,
        };
        self.forward(
            from,
            Frame::new(from, to, ETH_LEN + len, FrameContent::Ping(ping)),
        );

        number
    }

    /// Sends a packet that gets no answer.
    pub fn send_one_way(&mut self, from: usize, to: usize) {
        // Replies are never answered, so send one, with a number that no ping has.
        let ping = Ping {
            number: 0,
            sent_at: self.now,
            request: Some(FramePath::Relay(from)),
        };
        self.forward(
            from,
            Frame::new(from, to, ETH_LEN + 84, FrameContent::Ping(ping)),
        );
    }

    /// Returns the outcome of a ping; `None` while no reply has arrived.
    #[must_use]
    pub fn echo(&self, from: usize, number: usize) -> Option<Echo> {
        self.nodes[from]
            .data_path
            .pings
            .echoes
            .get(&number)
            .copied()
    }

    /// Starts or ends a flow of pings from containers of one host to those of another.
    pub(crate) fn set_flow(&mut self, from: usize, to: usize, flows: bool) {
        let all = &mut self.nodes[from].data_path.pings.flows;
        if !flows {
            all.remove(&to);
        } else if all.insert(to) && all.len() == 1 {
            self.post_path(from, Duration::ZERO, DataPathEvent::Flows);
        }
    }

    pub(super) fn send_flows(&mut self, node: usize) {
        let flows = self.nodes[node].data_path.pings.flows.clone();
        for &to in &flows {
            self.ping(node, to, 84);
        }
        if !flows.is_empty() {
            self.post_path(node, FLOW_INTERVAL, DataPathEvent::Flows);
        }
    }

    fn forward(&mut self, node: usize, mut frame: Frame) {
        let result = match self.next_hop(node, frame.to) {
            _ if !self.nodes[node].launch.has_fast_path => self.send_by_sleeve(node, frame),
            None => Err("no next hop in the kernel"),
            Some(hop) if hop.flags & NextHop::SLEEVE != 0 => self.send_by_sleeve(node, frame),
            Some(hop) => {
                frame.len = frame.len.min(ETH_LEN + hop.mtu as usize);
                self.count_sent(node, TrafficSource::Kernel(short_id(hop.via)), &frame);
                self.send_vxlan(node, &hop, frame)
            }
        };
        self.log_unsent(node, frame, result);
    }

    /// Handles a container's frame that a host has decrypted.
    pub(super) fn receive_ping(&mut self, node: usize, packet: &Packet) -> Result<(), Dropped> {
        let frame = packet.frame;
        let FrameContent::Ping(mut ping) = frame.content else {
            return Err("not a container's frame");
        };

        if frame.to != node {
            self.forward(node, frame.relayed_by(node)?);
            return Ok(());
        }

        let path = frame
            .relay
            .map_or(FramePath::Direct(packet.header.protocol), |(relay, _)| {
                FramePath::Relay(relay)
            });

        if let Some(request) = ping.request {
            let echo = Echo {
                paths: [request, path],
                round_trip: self.now - ping.sent_at,
                len: frame.len - ETH_LEN,
            };
            self.nodes[node]
                .data_path
                .pings
                .echoes
                .insert(ping.number, echo);
        } else {
            ping.request = Some(path);
            self.forward(
                node,
                Frame::new(node, frame.from, frame.len, FrameContent::Ping(ping)),
            );
        }

        Ok(())
    }

    fn counter(&mut self, node: usize, source: TrafficSource) -> &mut TrafficSample {
        if self.nodes[node].data_path.pings.counters.is_empty() {
            self.post_path(node, SAMPLE_INTERVAL, DataPathEvent::Sample);
        }

        let counters = &mut self.nodes[node].data_path.pings.counters;
        counters.entry(source).or_insert(TrafficSample {
            source,
            sent_packets: 0,
            sent_bytes: 0,
            received_packets: 0,
        })
    }

    pub(super) fn count_sent(&mut self, node: usize, source: TrafficSource, frame: &Frame) {
        if frame.is_ping() {
            let counter = self.counter(node, source);
            counter.sent_packets += 1;
            counter.sent_bytes += frame.len as u64;
        }
    }

    pub(super) fn count_received(&mut self, node: usize, source: TrafficSource, frame: &Frame) {
        if frame.is_ping() {
            self.counter(node, source).received_packets += 1;
        }
    }

    pub(super) fn report_traffic(&mut self, node: usize) {
        let counters = std::mem::take(&mut self.nodes[node].data_path.pings.counters);
        self.tell(
            node,
            NodeInput::Path(PathInput::Traffic(counters.into_values().collect())),
        );
    }
}
