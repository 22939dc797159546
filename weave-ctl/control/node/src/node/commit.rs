//! Commit order: changes of the allocator are saved before the answers and messages that depend on
//! them are sent.
//!
//! Until the save completes, that output waits in a `HeldOutput`. If the save fails, the allocator
//! is rolled back and the output is discarded, so that no client or peer ever sees an allocation
//! that a crash could lose.

use weave_ipam::allocator::{CHANNEL, PersistedIpam};
use weave_ipam::delegations;
use weave_ipam::operations::IpamError;
use weave_mesh::ConnId;
use weave_mesh::outgoing::has_local_state;

use super::{Node, NodeStage};
use crate::addresses::{AnswerTiming, HostAllocator};
use crate::parts::NodeGossip;
use crate::saving::{AfterSaveAction, DeferredOutput};
use crate::{ConnectionCommand, NodeOutput, RequestError, Save, SaveFailure, Time};

impl Node {
    /// Sends messages and answers, or delays them until the allocator's changes are saved.
    /// While one save is in progress, further changes wait and are saved together.
    pub(super) fn commit(&mut self, time: Time) {
        // Messages are encoded before the changes are taken, so that the save covers everything
        // they contain.
        let mut messages = self.take_messages(time);
        let is_busy = self.saving.defers_output();

        let mut addresses = self.gossip.parts.addresses.as_mut();
        if let Some(addresses) = &mut addresses {
            let shortages = addresses.allocator_mut().take_shortages();
            self.out
                .extend(shortages.into_iter().map(NodeOutput::Shortage));
        }

        let answers = addresses.as_deref_mut().map(HostAllocator::take_answers);
        for ((id, result), timing) in answers.unwrap_or_default() {
            if timing == AnswerTiming::BeforeSave {
                self.out.push(NodeOutput::Answer(id, result))
            } else {
                self.deferred.answers.push((id, result))
            }
        }

        let is_paused = addresses
            .iter()
            .any(|addresses| addresses.allocator().is_read_only());
        let mut changes = if is_busy {
            None
        } else {
            addresses.and_then(HostAllocator::take_changes)
        };
        if changes.is_some() {
            self.check_layout();
            self.gossip.parts.policy.ring_changed();
            self.addresses_changed(time);
        }

        // A read-only allocator makes no changes of its own, so these came from other peers. No
        // output needs to wait for them.
        if is_paused && let Some(changes) = changes.take() {
            self.saving
                .start(Save::LearntAddresses(changes), AfterSaveAction::Nothing);
        }

        if !is_busy && changes.is_none() {
            let mut held = std::mem::take(&mut self.deferred);
            held.messages.append(&mut messages);
            self.release(held);
            return self.pause_allocator();
        }

        while !messages.is_empty() {
            for (conn, body) in messages {
                self.send_or_delay(time, conn, body);
            }
            messages = self.take_messages(time);
        }

        if let Some(changes) = changes {
            let held = std::mem::take(&mut self.deferred);
            self.saving
                .start(Save::Addresses(changes), AfterSaveAction::Release(held));
        }
    }

    /// Takes messages from the mesh for all connections that have room.
    fn take_messages(&mut self, time: Time) -> Vec<(ConnId, Vec<u8>)> {
        let mut messages = Vec::new();
        if matches!(self.stage, NodeStage::Stopped) {
            return messages;
        }

        for conn in self.links.take_writable() {
            let first = messages.len();
            while self.links.has_room(conn, messages.len() - first)
                && let Some(body) = self.gossip.poll_send(time, conn)
            {
                self.links.enqueue(time.now, conn, body.len());
                messages.push((conn, body));
            }
        }
        messages
    }

    /// Sends a message while the allocator has unsaved changes, or delays it if it could reveal
    /// them. Delayed messages do not count against the connection's send window, so a hanging disk
    /// never blocks a connection.
    fn send_or_delay(&mut self, time: Time, conn: ConnId, body: Vec<u8>) {
        if !NodeGossip::tells_of_addresses(self.identity.name, &body) {
            self.send(conn, body);
        } else if self.links.has_too_many_delayed(conn) {
            // Drop the message. Periodic gossip and repeated requests make up for the loss, as
            // after a broken connection.
            self.links.discard(time.now, conn);
        } else {
            self.deferred.messages.push((conn, body));
            self.links.mark_ready(conn);
        }
    }

    fn send(&mut self, conn: ConnId, body: Vec<u8>) {
        if self.links.release(conn) {
            self.connection(ConnectionCommand::Send(conn, body));
        }
    }

    fn release(&mut self, held: DeferredOutput) {
        for (id, result) in held.answers {
            self.out.push(NodeOutput::Answer(id, result));
        }
        for (conn, body) in held.messages {
            self.send(conn, body);
        }
    }

    pub(super) fn on_saved(&mut self, time: Time, result: Result<(), SaveFailure>) {
        let why = result.as_ref().err().map(|failure| failure.why.clone());
        let done = why.clone().map(RequestError::NotSaved).map_or(Ok(()), Err);
        match (self.saving.finish(), result) {
            (AfterSaveAction::Release(held), Ok(())) => self.release(held),
            (AfterSaveAction::Release(held), Err(failure)) => {
                self.roll_back(time, held, failure.addresses)
            }
            (AfterSaveAction::Updated(waiting) | AfterSaveAction::Retried(waiting), _) => {
                self.answer_all(waiting, done)
            }
            (AfterSaveAction::Retarget(id, change), result) => {
                if result.is_ok() && !matches!(self.stage, NodeStage::Stopped) {
                    self.retarget(time, change);
                }
                self.answer_all((id != super::members::INTERNAL).then_some(id), done);
            }
            (AfterSaveAction::Credentials(waiting), _) => {
                self.on_credentials_saved(time, waiting, why)
            }
            (AfterSaveAction::Tell(id, reply), result) => {
                let result = result.map(|()| reply).map_err(|failure| {
                    RequestError::Internal(format!(
                        "the change is in force but cannot be saved, so this host may accept the previous password after a \
                         restart; repeat the command once this is fixed: {}",
                        failure.why
                    ))
                });
                self.out.push(NodeOutput::Answer(id, result));
            }
            (AfterSaveAction::Member, result) => self.is_member_saved = result.is_ok(),
            (AfterSaveAction::Nothing, _) => {}
        }
    }

    /// Undoes the allocator's unsaved changes, and refuses all requests to it. Their clients repeat
    /// them, and those that need no disk then succeed.
    fn roll_back(&mut self, time: Time, first: DeferredOutput, on_disk: Option<PersistedIpam>) {
        let second = std::mem::take(&mut self.deferred);
        let addresses = self.gossip.parts.addresses.as_mut();
        let waiting = addresses.map(|addresses| addresses.roll_back(on_disk));
        self.gossip.mesh.discard_unsent(CHANNEL);
        self.gossip.mesh.discard_unsent(delegations::CHANNEL);
        self.pause_allocator();

        let answered = first
            .answers
            .into_iter()
            .chain(second.answers)
            .map(|(id, _)| id);
        let refused = answered.chain(waiting.into_iter().flatten());
        self.answer_all(refused, Err(IpamError::NotSaved.into()));

        for (conn, body) in first.messages.into_iter().chain(second.messages) {
            let tells_of_addresses = [CHANNEL, delegations::CHANNEL]
                .into_iter()
                .any(|channel| has_local_state(&body, self.identity.name, channel));
            if !tells_of_addresses {
                self.send(conn, body);
            } else {
                self.links.discard(time.now, conn);
            }
        }
    }

    /// Pauses the allocator while nothing can be saved. All of its changes must be on disk.
    fn pause_allocator(&mut self) {
        if self.saving.failure().is_some()
            && let Some(addresses) = &mut self.gossip.parts.addresses
        {
            addresses.allocator_mut().set_read_only(true);
        }
    }

    pub(super) fn on_disk(&mut self, time: Time, failure: Option<String>) {
        let allocator = self
            .gossip
            .parts
            .addresses
            .as_mut()
            .map(HostAllocator::allocator_mut);
        if let Some(allocator) =
            allocator.filter(|allocator| failure.is_none() && allocator.is_read_only())
        {
            allocator.set_read_only(false);
            // Look for attached containers again, because their addresses could not be recorded
            // while the disk was failing.
            self.out.push(NodeOutput::FindAttached);
        }

        self.saving.set_failure(time.now, failure);
    }
}
