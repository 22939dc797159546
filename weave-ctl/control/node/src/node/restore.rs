//! Catching up after a restore from a backup (control.md 8.8). A restored host may trust keys that
//! have been revoked, and own addresses that it has given away. It therefore stays *on hold* until
//! gossip has corrected both. This module decides when that has happened, by comparing hashes of
//! the roster and the ring with the other hosts.
//!
//! # Invariants
//! - A host on hold allocates nothing, and its containers are disconnected, like an ephemeral host
//!   without a lease.
//! - A host on hold admits no host, confirms no record of another admin, and does not answer other
//!   restored hosts.
//! - The agreement of a single other host never ends the hold, because that host may have been
//!   revoked.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_api_types::v1::restore::RestoreProgress;
use weave_ipam::allocator::Allocator;
use weave_mesh::reconcile::hash;
use weave_mesh::record_set::RecordSet as _;
use weave_types::Now;
use weave_types::name::PeerName;

use super::{Node, NodeStage};
use crate::trust::report_name;
use crate::{NodeRequest, RequestError, Time, TrustRequest};

pub(crate) const CHANNEL: &str = "weave-restore";
/// Maximum length of a message, in bytes.
pub(super) const MAX_MESSAGE: usize = 1024;
/// Interval at which a restored host asks again those hosts whose state has not matched its own
/// yet.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of hosts from the backup whose state must match before a restored host resumes without
/// the user's confirmation.
const MIN_WITNESSES: usize = 2;

/// State of a restored host that has not caught up yet. It stays in the store until the host
/// resumes. The default value lists no hosts that could confirm the state, so only the user can end
/// the wait.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RestoreHold {
    /// Hosts listed in the backup. Only these count as witnesses, because hosts added later could
    /// have been admitted by a revoked admin.
    hosts: BTreeSet<PeerName>,
    #[serde(skip)]
    agreed: BTreeSet<PeerName>,
    #[serde(skip)]
    pub(super) ask_at: Now,
}

impl RestoreHold {
    /// Key of this state in the store.
    pub const KEY: &str = "restore";

    /// Returns the value to store under [`Self::KEY`] after restoring a backup that lists these
    /// `hosts`.
    #[must_use]
    pub fn value(hosts: BTreeSet<PeerName>) -> Value {
        json!(Self {
            hosts,
            agreed: BTreeSet::new(),
            ask_at: Now::ZERO
        })
    }
}

/// Message of the restore channel. `uid` is that of the restored host's process, which
/// distinguishes it from an original that still runs.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
enum RestoreMessage {
    Ask {
        uid: u64,
    },
    /// Hashes of the sender's roster, and of the ranges that its ring assigns to the restored host.
    Answer {
        uid: u64,
        roster: u64,
        space: Option<u64>,
    },
}

impl Node {
    /// Answers the questions of restored hosts. If this host is itself restored, asks the others
    /// for their state, and resumes once they agree with it.
    pub(super) fn serve_restores(&mut self, time: Time) {
        for (from, payload) in std::mem::take(&mut self.gossip.parts.restores.received) {
            if let Ok(message) = serde_json::from_slice(&payload) {
                self.on_restore_message(time, from, &message);
            }
        }

        let Some(hold) = self.hold.as_mut().filter(|hold| hold.ask_at <= time.now) else {
            return;
        };
        hold.ask_at = time.now + ASK_INTERVAL;

        let uid = self.mesh().own().map_or(0, |own| own.uid);
        let (_, awaited) = self.agreed_and_awaited();
        for peer in awaited {
            self.send_restore_message(time, peer, &RestoreMessage::Ask { uid });
        }

        if self.has_caught_up() {
            self.end_hold(time);
        }
    }

    fn on_restore_message(&mut self, time: Time, from: PeerName, message: &RestoreMessage) {
        let own = self.identity.name;

        match *message {
            RestoreMessage::Ask { uid } if self.hold.is_none() && self.has_uid(from, uid) => {
                let answer = RestoreMessage::Answer {
                    uid,
                    roster: self.roster_hash(),
                    space: self.space_fingerprint(from),
                };
                self.send_restore_message(time, from, &answer);
            }
            RestoreMessage::Answer { uid, roster, space } if self.has_uid(own, uid) => {
                let is_same_space = space
                    .zip(self.space_fingerprint(own))
                    .is_none_or(|(theirs, ours)| theirs == ours);
                if is_same_space
                    && self.mesh().peer(from).is_some()
                    && roster == self.roster_hash()
                    && let Some(hold) = &mut self.hold
                {
                    hold.agreed.insert(from);
                }
            }
            RestoreMessage::Ask { .. } | RestoreMessage::Answer { .. } => {}
        }
    }

    /// Returns whether a peer is in the topology with this process UID.
    fn has_uid(&self, peer: PeerName, uid: u64) -> bool {
        self.mesh().peer(peer).is_some_and(|known| known.uid == uid)
    }

    fn send_restore_message(&mut self, time: Time, to: PeerName, message: &RestoreMessage) {
        if self.mesh().peer(to).is_some() {
            let payload = json!(message).to_string().into();
            self.gossip
                .with(time, CHANNEL, |_, out| drop(out.unicast(to, payload)));
        }
    }

    fn roster_hash(&self) -> u64 {
        let keys = self.gossip.parts.trust.keys();
        let bytes: Vec<u8> = keys.into_iter().flat_map(u64::to_be_bytes).collect();
        hash(&bytes)
    }

    /// Returns the hosts that may know of changes made since the backup, as two sets: those whose
    /// state matches this host's, and those still awaited.
    fn agreed_and_awaited(&self) -> (BTreeSet<PeerName>, BTreeSet<PeerName>) {
        let Some(hold) = &self.hold else {
            return Default::default();
        };

        let mut hosts: BTreeSet<_> = self.mesh().peers().map(|peer| peer.name).collect();
        if let Some(members) = self.gossip.parts.trust.locked_members() {
            hosts.retain(|peer| members.get(*peer).is_some());
            let permanent = members.all().filter(|host| host.lease.is_none());
            hosts.extend(permanent.map(|host| host.name));
        } else {
            hosts.extend(&hold.hosts | &self.gossip.owners());
        }

        hosts.retain(|peer| *peer != self.identity.name && !self.mesh().has_left(*peer));
        hosts
            .into_iter()
            .partition(|peer| hold.agreed.contains(peer))
    }

    fn has_caught_up(&self) -> bool {
        let (agreed, awaited) = self.agreed_and_awaited();
        let witnesses = self
            .hold
            .iter()
            .flat_map(|hold| hold.hosts.intersection(&agreed));

        let trust = &self.gossip.parts.trust;
        // Resume only once the corrected state is saved. Otherwise a crash could leave the outdated
        // state on disk, with nothing to mark it as restored.
        let is_roster_saved = trust.credentials().is_none() || trust.is_on_disk;
        let is_saved = is_roster_saved && self.saving.is_idle() && self.saving.failure().is_none();
        let is_running = matches!(self.stage, NodeStage::Running) && trust.exclusion().is_none();
        awaited.is_empty() && witnesses.count() >= MIN_WITNESSES && is_saved && is_running
    }

    fn end_hold(&mut self, time: Time) {
        tracing::info!("the restore is complete");
        self.hold = None;
        self.saving.update([(RestoreHold::KEY.to_owned(), None)]);
        self.gossip.parts.trust.end_hold();
        self.gossip.with_allocator(time, Allocator::end_hold);
    }

    /// Lets a restored host resume because the user has confirmed that its state is current.
    pub(super) fn confirm_restore(&mut self, time: Time, force: bool) -> Result<(), RequestError> {
        let Some(progress) = self.restore_progress() else {
            return Ok(());
        };

        self.saving.check()?;
        if let Some(why) = self.gossip.parts.trust.exclusion() {
            return Err(RequestError::bad(why));
        }
        if !force && progress.needs_force() {
            return Err(refusal(&progress));
        }

        self.end_hold(time);
        Ok(())
    }

    /// Refuses requests that would change the cluster while this host has not caught up after a
    /// restore.
    pub(super) fn check_hold(&self, request: &NodeRequest) -> Result<(), RequestError> {
        let needs_current_state = match request {
            NodeRequest::Trust(request) => matches!(
                request,
                TrustRequest::Create(_) | TrustRequest::Invite { .. } | TrustRequest::Lock { .. }
            ),
            NodeRequest::Depart | NodeRequest::RemovePeer { .. } => true,
            _ => false,
        };

        match self.restore_progress() {
            Some(progress) if needs_current_state => Err(refusal(&progress)),
            _ => Ok(()),
        }
    }

    /// Returns which hosts a restored host is still waiting for; `None` if no restore is in
    /// progress.
    #[must_use]
    pub fn restore_progress(&self) -> Option<RestoreProgress> {
        self.hold.as_ref()?;

        let (agreed, awaited) = self.agreed_and_awaited();
        Some(RestoreProgress {
            answered: agreed
                .into_iter()
                .map(|peer| self.host_nickname(peer))
                .collect(),
            awaited: awaited
                .into_iter()
                .map(|peer| self.host_nickname(peer))
                .collect(),
        })
    }

    /// Returns a host's nickname from the roster, or else its name as the mesh reports it.
    fn host_nickname(&self, peer: PeerName) -> String {
        let members = self.gossip.parts.trust.members();
        match members.and_then(|members| members.get(peer)) {
            Some(host) => host.nickname.clone(),
            None => report_name(self.mesh(), peer),
        }
    }
}

fn refusal(progress: &RestoreProgress) -> RequestError {
    RequestError::bad(format!("{progress}. To go on, {}", progress.advice()))
}
