//! Ranks records by the standing of their origin: present, absent or stranger (control.md 6.4). The
//! ranking decides whose claim to an address wins, and whose records are evicted when space runs
//! out.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::net::IpAddr;

use weave_membership::roster::Roster;
use weave_mesh::records::OriginStanding;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;

use crate::records::{DAY_MS, Endpoint, PolicyRecords};

/// Result of [`PolicyRecords::review`].
#[derive(Debug, Default)]
pub struct ReviewOutcome {
    /// Whether the standing of any host has changed, which affects the ranking of its containers.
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

    /// Updates the standing of all hosts, and evicts records if unreachable hosts use too much
    /// space.
    ///
    /// Records of strangers are evicted first, documents last, and large records before small ones.
    /// All hosts use this order, so that they do not keep sending each other what they have
    /// evicted.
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

    /// Returns the containers of other hosts, except those of strangers. If two claim the same
    /// address, the winner comes later in the list.
    ///
    /// `owner` returns the host whose address space contains an address. Only containers for which
    /// `counts` returns true are included. With host keys, addresses that are not `allowed` for
    /// their host are removed.
    pub fn credible_endpoints(
        &self,
        now: u64,
        standing: impl Fn(PeerName) -> OriginStanding,
        owner: impl Fn(IpAddr) -> Option<PeerName>,
        allowed: Option<&AllowedAddresses>,
        counts: impl Fn(&Endpoint) -> bool,
    ) -> Vec<Cow<'_, Endpoint>> {
        let limited = self
            .locked()
            .map(Roster::scoped_members)
            .unwrap_or_default();

        let mut all = Vec::new();
        for (host, endpoint) in self.remote_endpoints() {
            let namespace = &endpoint.workload.namespace;
            if !counts(endpoint)
                || standing(host) == OriginStanding::Stranger
                || limited
                    .get(&host)
                    .is_some_and(|host| !host.may_run(namespace))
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
            // Rank a timestamp in the far future lower, or that claim would win forever.
            let is_plausible = endpoint.since <= now.saturating_add(DAY_MS);
            (standing(*host), is_owner, is_plausible, endpoint.since)
        });
        all.into_iter().map(|(_, endpoint)| endpoint).collect()
    }
}
