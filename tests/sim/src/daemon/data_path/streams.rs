//! Simulated TCP streams of sleeve.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weave_paths::PathInput;
use weave_types::Now;

use super::DataPathEvent;
use crate::underlay::{Dropped, Header};
use crate::{Daemon, Interface, Protocol, World, name};

/// Time after which a dial without an answer fails.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// TCP stream. The value is the same at both ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Stream {
    pub(super) target: SocketAddr,
    pub(super) interface: Interface,
    ticket: u64,
    dialled_at: Now,
}

/// Streams and tickets of a daemon, by the other host.
#[derive(Default)]
pub(super) struct Streams {
    dialling: BTreeMap<usize, Stream>,
    open: BTreeMap<usize, Stream>,
    tickets: BTreeMap<usize, u64>,
}

impl World<Daemon> {
    pub(super) fn stream(&self, node: usize, peer: usize) -> Option<Stream> {
        self.nodes[node].data_path.streams.open.get(&peer).copied()
    }

    pub(super) fn expect_stream(&mut self, node: usize, peer: usize, ticket: u64) {
        self.nodes[node]
            .data_path
            .streams
            .tickets
            .insert(peer, ticket);
    }

    pub(super) fn dial_stream(
        &mut self,
        node: usize,
        peer: usize,
        local: IpAddr,
        target: SocketAddr,
        ticket: u64,
    ) {
        self.close_stream(node, peer);

        let interface = self.underlay.interface(node, target.ip());
        let stream = Stream {
            target,
            interface,
            ticket,
            dialled_at: self.now,
        };
        self.nodes[node]
            .data_path
            .streams
            .dialling
            .insert(peer, stream);

        let header = Header {
            local: Some(local),
            ..Header::new(Protocol::Tcp, target)
        };
        let reached = self.underlay.connect(self.now, node, &header);
        if reached.is_ok_and(|(other, _)| other == peer)
            && self.nodes[node].group == self.nodes[peer].group
        {
            let delay = self.underlay.link(node, peer, interface).delay;
            self.post_path(node, delay * 3, DataPathEvent::Ticket(peer, stream));
        } else {
            self.post_path(node, DIAL_TIMEOUT, DataPathEvent::Reset(peer, stream));
        }
    }

    pub(super) fn on_ticket(&mut self, node: usize, peer: usize, stream: Stream) {
        if self.nodes[node].data_path.streams.dialling.get(&peer) != Some(&stream) {
            return;
        }

        if !self.nodes[peer].up
            || self.nodes[peer].data_path.streams.tickets.get(&node) != Some(&stream.ticket)
        {
            self.on_reset(node, peer, stream);
            return;
        }

        self.nodes[node].data_path.streams.dialling.remove(&peer);
        self.nodes[peer].data_path.streams.tickets.remove(&node);
        for (here, there) in [(node, peer), (peer, node)] {
            self.nodes[here]
                .data_path
                .streams
                .open
                .insert(there, stream);
            self.report(
                here,
                PathInput::Stream {
                    peer: name(there),
                    is_open: true,
                },
            );
        }
    }

    pub(super) fn close_stream(&mut self, node: usize, peer: usize) {
        let streams = &mut self.nodes[node].data_path.streams;
        streams.tickets.remove(&peer);
        streams.dialling.remove(&peer);
        if let Some(stream) = streams.open.remove(&peer) {
            self.send_reset(node, peer, stream);
        }
    }

    fn send_reset(&mut self, from: usize, to: usize, stream: Stream) {
        if let Ok(link) = self.underlay.tcp_link(from, to, stream.interface) {
            self.post_path(to, link.delay, DataPathEvent::Reset(from, stream));
        }
    }

    pub(super) fn on_reset(&mut self, node: usize, peer: usize, stream: Stream) {
        let streams = &mut self.nodes[node].data_path.streams;
        if streams.open.get(&peer).or(streams.dialling.get(&peer)) == Some(&stream) {
            streams.open.remove(&peer);
            streams.dialling.remove(&peer);
            self.report(
                node,
                PathInput::Stream {
                    peer: name(peer),
                    is_open: false,
                },
            );
        }
    }

    /// Resets a stream in which a packet arrives after the receiver has closed it.
    pub(super) fn check_stream(
        &mut self,
        from: usize,
        to: usize,
        stream: Stream,
    ) -> Result<(), Dropped> {
        if self.nodes[to].up && self.stream(to, from) == Some(stream) {
            return Ok(());
        }

        self.send_reset(to, from, stream);
        Err("the receiver has closed the stream")
    }
}
