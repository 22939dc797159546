//! The mesh, together with the parts of the node that gossip over it.
//!
//! `GossipParts` stores the state behind each gossip channel. A part can send only through a
//! `ChannelContext`, which the mesh provides for the duration of one closure. `NodeGossip` pairs
//! the parts with the mesh, has one helper per part that runs such a closure, and queues the mesh's
//! outputs for the node.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use weave_ipam::allocator::{self, Allocator};
use weave_ipam::delegations;
use weave_ipam::takeover_channel::{self, TakeoverChannel, TakeoverMessage};
use weave_mesh::ConnId;
use weave_mesh::channel::{Channel, ChannelContext, Channels};
use weave_mesh::core::{Mesh, MeshInput, MeshOutput};
use weave_mesh::message::MeshMessage;
use weave_mesh::outgoing::has_local_state;
use weave_names::names;
use weave_networks::NetworkRegistry;
use weave_policy::gossip as policy;
use weave_types::name::PeerName;
use weave_types::network::Networks;

use crate::Time;
use crate::addresses::HostAllocator;
use crate::multicast::{self, MulticastChannel};
use crate::names::NameTable;
use crate::node::{indirect, restore};
use crate::policy::{Policy, PolicyContext};
use crate::trust::{self, HostTrust, TrustContext};
use crate::unicast::{self, UnicastChannel};

/// Parts with a gossip channel.
pub(crate) struct GossipParts {
    /// `None` if address allocation is disabled.
    pub(crate) addresses: Option<HostAllocator>,
    /// `None` if address allocation is disabled.
    pub(crate) networks: Option<NetworkRegistry>,
    /// Messages about takeovers of address space.
    pub(crate) takeovers: TakeoverChannel,
    /// `None` if WeaveDNS is disabled.
    pub(crate) names: Option<NameTable>,
    pub(crate) policy: Policy,
    pub(crate) multicast: MulticastChannel,
    pub(crate) unicast: UnicastChannel,
    /// Messages of indirect peers.
    pub(crate) indirect: UnicastChannel,
    /// Questions of restored hosts, and their answers.
    pub(crate) restores: UnicastChannel,
    pub(crate) trust: HostTrust,
}

impl Channels for GossipParts {
    fn names(&self) -> Vec<&'static str> {
        // The takeover channel is always listed, because a host without address allocation still
        // uses it to announce that it is leaving.
        let mut names = Vec::new();
        names.extend(self.addresses.is_some().then_some(allocator::CHANNEL));
        names.push(takeover_channel::CHANNEL);
        names.extend(self.networks.is_some().then_some(weave_networks::CHANNEL));
        names.extend(self.names.is_some().then_some(names::CHANNEL));
        names.extend([policy::CHANNEL, multicast::CHANNEL]);
        names.extend([unicast::CHANNEL, indirect::CHANNEL, restore::CHANNEL]);

        names.extend(self.trust.is_enabled().then_some(trust::CHANNEL));
        let has_delegations = self.trust.is_enabled() && self.addresses.is_some();
        names.extend(has_delegations.then_some(delegations::CHANNEL));
        names
    }

    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        match (name, &mut self.addresses, &mut self.names) {
            (allocator::CHANNEL, Some(addresses), _) => Some(addresses.allocator_mut()),
            (delegations::CHANNEL, Some(addresses), _) if self.trust.is_enabled() => {
                Some(addresses.allocator_mut().delegations_mut())
            }
            (takeover_channel::CHANNEL, ..) => Some(&mut self.takeovers),
            (names::CHANNEL, _, Some(names)) => Some(names.channel()),
            (weave_networks::CHANNEL, ..) => self.networks.as_mut().map(NetworkRegistry::channel),
            (policy::CHANNEL, ..) => Some(self.policy.channel()),
            (multicast::CHANNEL, ..) => Some(&mut self.multicast),
            (unicast::CHANNEL, ..) => Some(&mut self.unicast),
            (indirect::CHANNEL, ..) => Some(&mut self.indirect),
            (restore::CHANNEL, ..) => Some(&mut self.restores),
            (trust::CHANNEL, ..) if self.trust.is_enabled() => Some(&mut self.trust),
            _ => None,
        }
    }
}

/// Mesh and parts, with the mesh's outputs that the node has not handled yet.
pub(crate) struct NodeGossip {
    pub(crate) mesh: Mesh,
    pub(crate) parts: GossipParts,
    outputs: VecDeque<MeshOutput>,
}

impl NodeGossip {
    pub(crate) fn new(mut mesh: Mesh, parts: GossipParts) -> Self {
        mesh.register_channels(parts.names());
        Self {
            mesh,
            parts,
            outputs: VecDeque::new(),
        }
    }

    pub(crate) fn allocator(&self) -> Option<&Allocator> {
        self.parts.addresses.as_ref().map(HostAllocator::allocator)
    }

    pub(crate) fn handle(&mut self, time: Time, input: MeshInput) {
        self.outputs.extend(
            self.mesh
                .handle(time.now, time.unix_s(), input, &mut self.parts),
        );
    }

    /// Sends a message to a neighbour, bypassing the channels.
    pub(crate) fn send(&mut self, time: Time, conn: ConnId, message: MeshMessage) {
        self.handle(time, MeshInput::Send { conn, message });
    }

    pub(crate) fn next_output(&mut self) -> Option<MeshOutput> {
        self.outputs.pop_front()
    }

    /// Returns the next encoded message for a connection.
    pub(crate) fn poll_send(&mut self, time: Time, conn: ConnId) -> Option<Vec<u8>> {
        self.mesh.poll_send(conn, time.unix_s(), &mut self.parts)
    }

    /// Returns whether a message of the peer `own` may reveal changes of the allocator.
    pub(crate) fn tells_of_addresses(own: PeerName, body: &[u8]) -> bool {
        [
            allocator::CHANNEL,
            delegations::CHANNEL,
            takeover_channel::CHANNEL,
        ]
        .iter()
        .any(|channel| has_local_state(body, own, channel))
    }

    /// Runs `act` with the parts and a context that sends on `channel`, and queues the resulting
    /// outputs of the mesh.
    pub(crate) fn with<R>(
        &mut self,
        time: Time,
        channel: &'static str,
        act: impl FnOnce(&mut GossipParts, &mut dyn ChannelContext) -> R,
    ) -> R {
        let (result, outputs) =
            self.mesh
                .with_context(time.now, time.unix_s(), channel, &mut self.parts, act);
        self.outputs.extend(outputs);
        result
    }

    /// Runs `act` with the allocator and a context for its channel. Returns `None` if address
    /// allocation is disabled.
    pub(crate) fn addresses<R>(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut HostAllocator, &mut dyn ChannelContext) -> R,
    ) -> Option<R> {
        self.with(time, allocator::CHANNEL, |parts, out| {
            Some(act(parts.addresses.as_mut()?, out))
        })
    }

    /// Same as [`Self::addresses`], for work that needs only the allocator and has no result.
    pub(crate) fn with_allocator(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut Allocator, &mut dyn ChannelContext),
    ) {
        self.addresses(time, |addresses, out| act(addresses.allocator_mut(), out));
    }

    /// Has the allocator apply the delegations that have arrived, and broadcasts those that it has
    /// signed.
    pub(crate) fn follow_delegations(&mut self, time: Time) {
        if self
            .allocator()
            .is_some_and(|allocator| allocator.delegations().has_news())
        {
            self.with_allocator(time, Allocator::follow_delegations);
        }

        if self
            .allocator()
            .is_some_and(|allocator| allocator.delegations().has_unsent())
        {
            self.with(time, delegations::CHANNEL, |parts, out| {
                if let Some(addresses) = &mut parts.addresses {
                    addresses.allocator_mut().delegations_mut().send(out);
                }
            });
        }
    }

    /// Runs `act` with the table of names and a context for its channel. Returns `None` if WeaveDNS
    /// is disabled.
    pub(crate) fn names<R>(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut NameTable, &mut dyn ChannelContext) -> R,
    ) -> Option<R> {
        self.with(time, names::CHANNEL, |parts, out| {
            Some(act(parts.names.as_mut()?, out))
        })
    }

    /// Returns the named networks.
    pub(crate) fn networks(&self) -> Arc<Networks> {
        let registry = self.parts.networks.as_ref();
        registry.map_or_else(Arc::default, |registry| Arc::clone(registry.table()))
    }

    /// Runs `act` with the network registry and a context for its channel, unless address
    /// allocation is disabled.
    pub(crate) fn with_networks(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut NetworkRegistry, &mut dyn ChannelContext),
    ) {
        self.with(time, weave_networks::CHANNEL, |parts, out| {
            if let Some(networks) = &mut parts.networks {
                act(networks, out);
            }
        });
    }

    /// Runs `act` with the multicast state and a context for its channel.
    pub(crate) fn multicast(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut MulticastChannel, &mut dyn ChannelContext),
    ) {
        self.with(time, multicast::CHANNEL, |parts, out| {
            act(&mut parts.multicast, out)
        });
    }

    /// Runs `act` with this host's key and roster, and a context for the roster's channel.
    pub(crate) fn trust<R>(
        &mut self,
        time: Time,
        act: impl FnOnce(&mut HostTrust, &mut dyn ChannelContext) -> R,
    ) -> R {
        self.with(time, trust::CHANNEL, |parts, out| {
            act(&mut parts.trust, out)
        })
    }

    /// Returns this host's key and roster, with read-only access to the state that they need from
    /// the other parts.
    pub(crate) fn trust_with_surroundings(
        &mut self,
        time: Time,
    ) -> (&mut HostTrust, TrustContext<'_>) {
        let networks = self.networks();
        let now = time.unix_s();
        let owners = self.owners();
        let mesh = &self.mesh;
        let policies = &self.parts.policy.channel().records;

        let around = TrustContext {
            networks,
            now,
            mesh,
            owners,
            policies,
            delegations: self
                .parts
                .addresses
                .as_ref()
                .map(|addresses| addresses.allocator().delegations()),
        };
        (&mut self.parts.trust, around)
    }

    /// Returns the peers that own address space.
    pub(crate) fn owners(&self) -> BTreeSet<PeerName> {
        self.allocator()
            .map(|allocator| allocator.ring().owners())
            .unwrap_or_default()
    }

    /// Sends a message to the unicast channel of a peer, if a route leads there.
    pub(crate) fn send_unicast(&mut self, time: Time, to: PeerName, message: Vec<u8>) {
        self.with(time, unicast::CHANNEL, |_, out| {
            drop(out.unicast(to, message))
        });
    }

    /// Returns the network policy state, with read-only access to the state that it needs from the
    /// other parts.
    pub(crate) fn policy(&mut self, time: Time) -> (&mut Policy, PolicyContext<'_>) {
        let context = PolicyContext {
            time,
            mesh: &self.mesh,
            allocator: self.parts.addresses.as_ref().map(HostAllocator::allocator),
            names: self.parts.names.as_ref().map(NameTable::names),
            roster: self.parts.trust.roster(),
        };
        (&mut self.parts.policy, context)
    }

    /// Sends the changed records and the receipts of network policy.
    pub(crate) fn send_policy(&mut self, time: Time) {
        if self.parts.policy.has_unsent() {
            self.with(time, policy::CHANNEL, |parts, out| parts.policy.send(out));
        }
    }

    /// Passes received takeover messages to the allocator, and sends its own.
    pub(crate) fn relay_takeovers(&mut self, time: Time) {
        for (from, message) in self.parts.takeovers.take_received() {
            self.forget_departed(time, &message);
            self.with_allocator(time, |allocator, out| {
                allocator.on_takeover_message(out, from, message)
            });
        }

        let allocator = self
            .parts
            .addresses
            .as_mut()
            .map(HostAllocator::allocator_mut);
        for (to, message) in allocator.map_or_else(Vec::new, Allocator::take_takeover_messages) {
            self.send_takeover(time, to, &message);
        }
    }

    /// Sends a takeover message to one peer, or to all.
    pub(crate) fn send_takeover(
        &mut self,
        time: Time,
        to: Option<PeerName>,
        message: &TakeoverMessage,
    ) {
        self.forget_departed(time, message);
        self.with(time, takeover_channel::CHANNEL, |_, out| match to {
            None if out.locked_keys().is_some() => {
                for peer in out.membership().peers {
                    #[expect(
                        clippy::let_underscore_must_use,
                        reason = "the list includes this host, to which there is no route"
                    )]
                    let _ = out.unicast(peer, message.encode());
                }
            }
            None => out.broadcast(Arc::new(message.encode())),
            // Ignore errors, because the recipient may have disconnected.
            Some(to) => drop(out.unicast(to, message.encode())),
        });
    }

    /// Forgets a peer that has left the cluster for good, and its containers.
    fn forget_departed(&mut self, time: Time, message: &TakeoverMessage) {
        if let TakeoverMessage::Left { peer } = message {
            self.mesh.mark_left(&peer.to_string());
            self.names(time, |names, out| names.channel().mark_departed(out, *peer));
            // With host keys, keep the labels of the peer's containers. Another host's message is
            // not enough to withdraw them, because the peer may still be there.
            if self.parts.trust.locked().is_none() {
                self.parts.policy.forget_host(time, *peer);
            }
        }
    }
}
