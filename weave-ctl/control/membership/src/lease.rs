//! Leases of ephemeral hosts (wire.md 13.7). Such a host may use its addresses only while it has a
//! lease from its *lease server*, the admin that admitted it. The lease server removes the host
//! once it has been silent for a configured time, called the *absence*. This module has the state
//! of both sides, and the `LeaseMessage` that they exchange.
//!
//! # Invariants
//! - A lease always ends before the host is removed, without any comparison of clocks. The host
//!   counts the lease from its request, while the lease server counts the longer absence from its
//!   answer.
//! - A host that has asked to leave accepts no further lease.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_types::Now;

use crate::roster::PublicKey;

/// Lower limit for the time that an ephemeral host can be silent before it is removed.
pub const MIN_ABSENCE: Duration = Duration::from_secs(30);
/// Interval between requests while none is answered.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a request counts as lost.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
/// Longest interval between renewals.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies a request for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequestId {
    /// Random number that identifies the requesting process.
    run: u64,
    /// Time of the request, on the requesting host's clock.
    at: Duration,
}

/// Message between an ephemeral host and its lease server. The sender signs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "kind")]
pub enum LeaseMessage {
    /// Asks for a lease.
    Renew { asked: LeaseRequestId },
    /// Grants a lease. `ticket` is a random number that is valid until the next grant. `space` is a
    /// hash of the addresses that the host owns, or `None` if the lease server allocates no
    /// addresses.
    Grant {
        asked: LeaseRequestId,
        ticket: u64,
        space: Option<u64>,
    },
    /// Reports that the host has stopped using its addresses. It quotes the ticket of the latest
    /// grant, so that the message cannot be replayed later.
    Leave { ticket: u64 },
    /// Confirms that the host is about to be removed.
    Left,
}

/// Lease state of an ephemeral host. All times come from a clock that keeps running while the
/// machine is suspended.
#[derive(Debug, Default)]
pub struct Lessee {
    run: u64,
    until: Duration,
    next_request: Duration,
    /// Time of the first request since the last grant.
    unanswered_since: Option<Duration>,
    is_leaving: bool,
}

impl Lessee {
    /// Creates the state of a process without a lease. `run` is a random number.
    #[must_use]
    pub fn new(run: u64) -> Self {
        Self {
            run,
            ..Self::default()
        }
    }

    /// Continues the lease of an earlier process.
    pub fn inherit(&mut self, until: Duration) {
        self.until = until;
    }

    /// Returns the end of the lease, which may have passed.
    #[must_use]
    pub fn until(&self) -> Duration {
        self.until
    }

    /// Ends the lease permanently. The host answers the lease server's next grant with `Leave`.
    pub fn leave(&mut self) {
        self.is_leaving = true;
        self.until = Duration::ZERO;
        self.next_request = Duration::ZERO;
    }

    /// Sends a request if one is due. `send` returns whether there is a route to the lease server.
    pub fn renew(&mut self, now: Duration, send: impl FnOnce(LeaseMessage) -> bool) {
        let asked = LeaseRequestId {
            run: self.run,
            at: now,
        };
        if self.next_request <= now && send(LeaseMessage::Renew { asked }) {
            self.next_request = now + RETRY_INTERVAL;
            self.unanswered_since.get_or_insert(now);
        }
    }

    /// Returns whether a request, or its grant, was lost on the way.
    #[must_use]
    pub fn is_overdue(&self, now: Duration) -> bool {
        self.unanswered_since
            .is_some_and(|since| since + OVERDUE_AFTER <= now)
    }

    /// Handles a grant, and returns the answer to send, if any. `agrees` says whether this host and
    /// the lease server agree on which addresses this host owns.
    pub fn on_grant(
        &mut self,
        now: Duration,
        asked: LeaseRequestId,
        ticket: u64,
        absence: Duration,
        agrees: bool,
    ) -> Option<LeaseMessage> {
        if asked.run != self.run || asked.at > now {
            return None;
        }

        self.unanswered_since = None;
        if self.is_leaving {
            return Some(LeaseMessage::Leave { ticket });
        }

        // While the lease was expired, the lease server may have taken back addresses that this
        // host still considers its own. Accept a new lease only once both sides agree on the
        // addresses.
        if now < self.until || agrees {
            self.until = self.until.max(asked.at + absence - absence / 10);
            self.next_request = asked.at + MAX_RENEWAL_INTERVAL.min(absence / 6);
        }

        None
    }
}

/// Lease state of an admin. Maps each ephemeral host to its latest grant, or to `None` once the
/// host has left.
#[derive(Debug, Default)]
pub struct LeaseServer(BTreeMap<PublicKey, Option<LatestGrant>>);

/// The most recent lease granted to a host.
#[derive(Debug, Clone, Copy)]
struct LatestGrant {
    at: Now,
    /// Number that the host must quote in order to leave; 0 if this process has issued none.
    ticket: u64,
}

impl LeaseServer {
    /// Handles a message of a host that this admin has admitted, and returns the answer. `ticket`
    /// is a random number.
    pub fn on_message(
        &mut self,
        now: Now,
        host: PublicKey,
        message: LeaseMessage,
        ticket: u64,
        space: Option<u64>,
    ) -> Option<LeaseMessage> {
        match message {
            LeaseMessage::Renew { asked } => {
                self.0.insert(host, Some(LatestGrant { at: now, ticket }));
                Some(LeaseMessage::Grant {
                    asked,
                    ticket,
                    space,
                })
            }
            LeaseMessage::Leave { ticket } => {
                let grant = self.0.get_mut(&host)?;
                grant.take_if(|latest| latest.ticket == ticket && ticket != 0)?;
                Some(LeaseMessage::Left)
            }
            LeaseMessage::Grant { .. } | LeaseMessage::Left => None,
        }
    }

    /// Returns the `hosts` whose leases have certainly ended. Each host is passed with the time
    /// that it may stay silent. For a host that this process has not seen yet, that time starts
    /// now, because the previous process may just have granted it a lease.
    pub fn expired(
        &mut self,
        now: Now,
        hosts: impl Iterator<Item = (PublicKey, Duration)>,
    ) -> Vec<PublicKey> {
        let earlier = std::mem::take(&mut self.0);
        let mut expired = Vec::new();

        for (host, absence) in hosts {
            let assumed = LatestGrant { at: now, ticket: 0 };
            match earlier.get(&host).copied().unwrap_or(Some(assumed)) {
                Some(grant) if now < grant.at + absence => {
                    self.0.insert(host, Some(grant));
                }
                _ => expired.push(host),
            }
        }

        expired
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;

    const HOST: PublicKey = PublicKey::from_bytes([1; 32]);
    const ABSENCE: Duration = Duration::from_secs(100);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Requests a lease at the time `now`, and returns the request ID and ticket of the resulting
    /// grant.
    fn grant(
        lessee: &mut Lessee,
        lease_server: &mut LeaseServer,
        now: u64,
        ticket: u64,
    ) -> (LeaseRequestId, u64) {
        let mut answer = None;
        lessee.renew(at(now), |request| {
            answer = lease_server.on_message(at(now), HOST, request, ticket, None);
            true
        });

        match answer {
            Some(LeaseMessage::Grant { asked, ticket, .. }) => (asked, ticket),
            other => panic!("{other:?}"),
        }
    }

    fn is_expired(lease_server: &mut LeaseServer, now: u64) -> bool {
        !lease_server
            .expired(at(now), [(HOST, ABSENCE)].into_iter())
            .is_empty()
    }

    #[test]
    fn a_late_grant_does_not_outlast_the_absence() {
        let (lessee, lease_server) = (&mut Lessee::new(1), &mut LeaseServer::default());
        let (asked, ticket) = grant(lessee, lease_server, 10, 5);

        lessee.on_grant(at(80), asked, ticket, ABSENCE, false);
        assert_eq!(lessee.until(), at(0), "the rings differ");

        lessee.on_grant(at(80), asked, ticket, ABSENCE, true);
        assert_eq!(lessee.until(), at(100));
        assert!(!is_expired(lease_server, 109) && is_expired(lease_server, 110));

        let restarted = &mut LeaseServer::default();
        assert!(!is_expired(restarted, 500) && !is_expired(restarted, 599));
    }

    #[test]
    fn messages_of_an_earlier_process_have_no_effect() {
        let (lessee, lease_server) = (&mut Lessee::new(1), &mut LeaseServer::default());
        lessee.leave();
        let (asked, ticket) = grant(lessee, lease_server, 10, 5);

        let leave = lessee
            .on_grant(at(10), asked, ticket, ABSENCE, true)
            .unwrap();
        assert_eq!(lessee.until(), at(0));
        assert_eq!(
            lease_server.on_message(at(10), HOST, leave, 0, None),
            Some(LeaseMessage::Left)
        );

        let next = &mut Lessee::new(2);
        next.on_grant(at(11), asked, ticket, ABSENCE, true);
        assert_eq!(next.until(), at(0));

        grant(next, lease_server, 12, 6);
        assert_eq!(lease_server.on_message(at(13), HOST, leave, 0, None), None);
        assert!(!is_expired(lease_server, 14));
    }
}
