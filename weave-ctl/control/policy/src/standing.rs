//! Weight of a record by the standing of its origin (control.md 6.4): whose claim to an address
//! counts, and whose records go when there is no room.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::net::IpAddr;

use weave_membership::roster::{Roster, RosterHost};
use weave_mesh::records::OriginStanding;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

use crate::records::{DAY_MS, Endpoint, PolicyRecords};

/// Result of [`PolicyRecords::review`].
#[derive(Debug, Default)]
pub struct ReviewOutcome {
    /// Whether the standing of a host has changed, and with it the weight of its containers.
    pub has_changed: bool,
    /// Number of documents that were removed for lack of room.
    pub dropped_documents: usize,
}

impl PolicyRecords {
    /// Returns the standing that an origin had at the last review, or when its last record arrived.
    #[must_use]
    pub fn standing(&self, origin: PeerName) -> OriginStanding {
        self.shares
            .standing(origin)
            .unwrap_or(OriginStanding::Stranger)
    }

    /// Updates the standing of all hosts, and removes records of those that are not present if they
    /// take too much room. Records of strangers go first, documents last, and large ones before
    /// small ones. All hosts use this order, so that they do not keep sending each other what they
    /// have removed.
    pub fn review(&mut self, standing: impl Fn(PeerName) -> OriginStanding) -> ReviewOutcome {
        let mut review = ReviewOutcome {
            has_changed: self.shares.review(standing),
            ..ReviewOutcome::default()
        };
        if self.shares.excess() == 0 {
            return review;
        }

        let mut ranked: Vec<_> = self
            .entries
            .iter()
            .map(|(key, entry)| {
                let kind = (entry.document.is_some(), entry.document_id().is_some());
                let standing = self.standing(entry.record.origin);
                (standing, kind, Reverse(entry.size()), *key)
            })
            .collect();
        ranked.sort_unstable();

        for (_, (is_document, _), _, key) in ranked {
            if self.shares.excess() == 0 {
                break;
            }
            review.dropped_documents += usize::from(is_document);
            self.set(key, None);
        }
        review
    }

    /// Returns the containers that other hosts have published, each with its host.
    pub fn remote_endpoints(&self) -> impl Iterator<Item = (PeerName, &Endpoint)> {
        self.entries
            .values()
            .filter(|entry| entry.record.origin != self.own)
            .flat_map(|entry| {
                let origin = entry.record.origin;
                entry
                    .endpoints()
                    .iter()
                    .map(move |endpoint| (origin, endpoint))
            })
    }

    /// Returns the containers of other hosts without those of strangers. Of two with one address,
    /// the one that has it comes later. `owner` returns the host from whose space an address is
    /// allocated. Only containers for which `counts` returns true are considered. With host keys,
    /// these have only the addresses that their host is `allowed`.
    pub fn credible_endpoints(
        &self,
        now: u64,
        standing: impl Fn(PeerName) -> OriginStanding,
        (owner, allowed): (
            impl Fn(IpAddr) -> Option<PeerName>,
            Option<&AllowedAddresses>,
        ),
        counts: impl Fn(&Endpoint) -> bool,
    ) -> Vec<Cow<'_, Endpoint>> {
        let limited = self
            .locked()
            .map(Roster::scoped_members)
            .unwrap_or_default();

        let mut all = Vec::new();
        for (host, endpoint) in self.remote_endpoints() {
            let may_run = |host: &&RosterHost| host.may_run(&endpoint.workload.namespace);
            if !counts(endpoint)
                || standing(host) == OriginStanding::Stranger
                || !limited.get(&host).is_none_or(may_run)
            {
                continue;
            }

            let is_allowed = |address: &IpAddr| {
                allowed.is_none_or(|allowed| allowed.allows(host, address.to_canonical()))
            };
            let mut endpoint = Cow::Borrowed(endpoint);
            if !endpoint.addresses.iter().all(is_allowed) {
                endpoint.to_mut().addresses.retain(is_allowed);
            }
            all.push((host, endpoint));
        }

        all.sort_by_cached_key(|(host, endpoint)| {
            let owners: Vec<_> = endpoint
                .addresses
                .iter()
                .filter_map(|address| owner(*address))
                .collect();
            let is_owner = !owners.is_empty() && owners.iter().all(|owner| owner == host);
            // A time in the far future would win for ever.
            let is_plausible = endpoint.since <= now.saturating_add(DAY_MS);
            (standing(*host), is_owner, is_plausible, endpoint.since)
        });
        all.into_iter().map(|(_, endpoint)| endpoint).collect()
    }
}
