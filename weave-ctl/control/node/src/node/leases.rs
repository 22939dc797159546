//! Leases of ephemeral hosts (wire.md 13.7).
//!
//! On an ephemeral host, this module renews the lease with the *lease server*, the admin that
//! admitted the host, and disconnects the containers when the lease ends. On an admin, it grants
//! leases and removes the hosts that stop renewing.

use std::net::Ipv4Addr;
use std::time::Duration;

use rand::RngExt as _;
use weave_ipam::allocator::Allocator;
use weave_membership::lease::{LeaseMessage, LeaseServer, Lessee};
use weave_membership::roster::{Credentials, PublicKey, SignaturePurpose};
use weave_types::name::PeerName;

use super::Node;
use crate::{AddressUse, NodeOutput, RequestId, Time};

/// State of the leases.
pub(super) struct HostLeases {
    pub(super) lessee: Lessee,
    lease_server: LeaseServer,
    /// Content of the last [`NodeOutput::AddressUse`].
    announced: Option<AddressUse>,
    /// Requests that wait until the lease server knows that this host is leaving.
    leaving: Vec<RequestId>,
}

impl HostLeases {
    pub(super) fn new(run: u64) -> Self {
        Self {
            lessee: Lessee::new(run),
            lease_server: LeaseServer::default(),
            announced: None,
            leaving: Vec::new(),
        }
    }

    pub(super) fn take_waiting(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.leaving)
    }
}

impl Node {
    /// Returns the name of this host's lease server; `None` if this host is permanent.
    fn lease_server(&self) -> Option<PeerName> {
        let ours = self.gossip.parts.trust.credentials()?;
        Some(ours.roster.lease_server_of(ours.own()?)?.name)
    }

    /// Returns what is left of this host's lease.
    pub(super) fn lease_left(&self, time: Time) -> Duration {
        self.leases.lessee.until().saturating_sub(time.since_boot)
    }

    /// Pauses the allocator if the lease has ended, and resumes it if there is a new one.
    pub(super) fn check_lease(&mut self, time: Time) {
        if self.allocator().is_some_and(Allocator::is_ephemeral) {
            let has_lease = !self.lease_left(time).is_zero();
            self.gossip.with_allocator(time, |allocator, out| {
                allocator.set_has_lease(out, has_lease)
            });
        }
    }

    /// Handles received lease messages, renews this host's lease, and tells the kernel which
    /// addresses the host may use.
    pub(super) fn serve_leases(&mut self, time: Time) {
        for (signer, message) in self.gossip.parts.trust.take_lease_messages() {
            if self.hold.is_none()
                && let Some(ours) = self.gossip.parts.trust.credentials().cloned()
                && let Some(sender) = ours.roster.member(signer)
                && let Some(answer) = self.on_lease_message(time, &ours, signer, message)
            {
                self.gossip.send_lease_message(time, sender.name, answer);
            }
        }

        let given_up = self.allocator().map(Allocator::given_up_addresses);
        let mut allowed = given_up
            .filter(|given_up| !given_up.is_empty())
            .map_or(AddressUse::Unlimited, AddressUse::AllBut);
        if self.hold.is_some() {
            allowed = AddressUse::Forbidden;
        } else if let Some(lease_server) = self.lease_server() {
            self.leases.lessee.renew(time.since_boot, |request| {
                self.gossip.send_lease_message(time, lease_server, request)
            });
            if self.leases.lessee.is_overdue(time.since_boot) {
                // The renewal is overdue, so connect to the lease server directly. A host on the
                // route may have failed, and its neighbours can take longer to notice that than the
                // lease lasts.
                self.paths
                    .require_connection(time.now, &self.gossip.mesh, lease_server);
            }

            self.check_lease(time);
            allowed = if self.lease_left(time).is_zero() {
                AddressUse::Forbidden
            } else {
                AddressUse::Leased {
                    until: self.leases.lessee.until(),
                    ranges: self
                        .allocator()
                        .map(Allocator::our_ranges)
                        .unwrap_or_default(),
                    managed: self.allocator().map(Allocator::managed).unwrap_or_default(),
                }
            };
        }

        if self.leases.announced.as_ref() != Some(&allowed) {
            log_change(self.leases.announced.as_ref(), &allowed);
            self.leases.announced = Some(allowed.clone());
            self.out.push(NodeOutput::AddressUse(allowed));
        }
    }

    /// Unpublishes the DNS names of addresses that this host may not use, because clients would
    /// reach the wrong container.
    pub(super) fn withhold_names(&mut self, time: Time) {
        let addresses = self
            .allocator()
            .map(Allocator::unusable_addresses)
            .into_iter()
            .flatten()
            .map(|address| Ipv4Addr::from(address).into())
            .collect();
        self.gossip
            .names(time, |names, out| names.channel().withhold(out, addresses));
    }

    /// Returns the hash of the ranges that the ring assigns to a peer; `None` if address allocation
    /// is disabled.
    pub(super) fn space_fingerprint(&self, peer: PeerName) -> Option<u64> {
        self.allocator()
            .map(|allocator| allocator.fingerprint_of(peer))
    }

    fn on_lease_message(
        &mut self,
        time: Time,
        ours: &Credentials,
        signer: PublicKey,
        message: LeaseMessage,
    ) -> Option<LeaseMessage> {
        let Some(lease) = ours.own()?.lease else {
            let host = ours.roster.member(signer)?;
            host.lease
                .filter(|lease| lease.lease_server == ours.key.public())?;
            let space = self.space_fingerprint(host.name);
            let ticket = self.rng.random();
            return self
                .leases
                .lease_server
                .on_message(time.now, signer, message, ticket, space);
        };

        match message {
            _ if signer != lease.lease_server => None,
            LeaseMessage::Grant {
                asked,
                ticket,
                space,
            } => {
                // A lease server without an allocator sends no hash. It never takes addresses over,
                // so that counts as agreement.
                let both = space.zip(self.space_fingerprint(self.identity.name));
                let agrees = both.is_none_or(|(theirs, ours)| theirs == ours);
                let lessee = &mut self.leases.lessee;
                lessee.on_grant(time.since_boot, asked, ticket, lease.absence(), agrees)
            }
            LeaseMessage::Left => {
                let waiting = self.leases.take_waiting();
                self.answer_all(waiting, Ok(()));
                None
            }
            LeaseMessage::Renew { .. } | LeaseMessage::Leave { .. } => None,
        }
    }

    /// Gives up this host's lease. Answers the request once the lease server has confirmed, or
    /// immediately if the lease server is unreachable.
    pub(super) fn leave(&mut self, id: RequestId) {
        self.leases.lessee.leave();
        if self
            .lease_server()
            .is_some_and(|lease_server| self.mesh().peer(lease_server).is_some())
        {
            self.leases.leaving.push(id);
        } else {
            self.answer_all([id], Ok(()));
        }
    }

    /// Removes the hosts whose leases from this admin have ended. The allocator then takes their
    /// addresses over.
    pub(super) fn expire_leases(&mut self, time: Time) {
        let trust = &mut self.gossip.parts.trust;
        if trust.exclusion().is_some() || trust.is_on_hold {
            return;
        }

        let Some(ours) = trust.credentials() else {
            return;
        };

        let lessees = ours.roster.lessees(ours.key.public());
        let lessees = lessees.map(|(key, lease)| (key, lease.absence()));
        let expired = self.leases.lease_server.expired(time.now, lessees);
        if !expired.is_empty() {
            trust.expire(&expired);
            self.follow_roster(time);
        }
    }
}

fn log_change(old: Option<&AddressUse>, new: &AddressUse) {
    match (old, new) {
        (Some(AddressUse::Leased { .. }), AddressUse::Forbidden) => {
            tracing::warn!(
                "the lease of this ephemeral host has ended: disconnecting its containers"
            );
        }
        (Some(AddressUse::Forbidden), AddressUse::Leased { .. }) => {
            tracing::info!("this ephemeral host has a lease")
        }
        (_, AddressUse::AllBut(lost)) => {
            tracing::warn!(
                count = lost.len(),
                "disconnecting addresses that other nodes have taken over"
            );
        }
        _ => {}
    }
}

impl crate::parts::NodeGossip {
    /// Signs and sends a message about a lease. Returns whether a route leads to the peer.
    fn send_lease_message(&mut self, time: Time, to: PeerName, message: LeaseMessage) -> bool {
        self.mesh.peer(to).is_some()
            && self.trust(time, |trust, out| {
                let line = trust
                    .credentials()
                    .map(|ours| ours.key.sign(SignaturePurpose::Lease, &message));
                line.is_some_and(|line| out.unicast(to, line.into()).is_ok())
            })
    }
}
