//! Reason why requests for addresses wait, for every way of attaching a container.

use crate::{Ipam, Report};

/// Advice for a host that has lost its data, until it has an address ring.
pub const DATA_LOST: &str = "The data of this host are lost. It waits for the address ring of its cluster. A new ring is \
    created only when all known hosts are connected and none has one, and not by observers: add a host with 'weave \
    connect', or drop one that will not return with 'weave forget'. If this is the only host, run 'weave stop', and launch \
    with '--ipalloc-init seed=NAME', the name in 'weave status'; containers keep their addresses";

/// Explanation of a wait for an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    /// Cause and remedy, beginning in lower case.
    pub reason: String,
    /// Whether the wait lasts until another host connects.
    pub needs_peer: bool,
}

impl Report {
    /// Returns the reason why this host cannot give out an address, on the assumption that a request is waiting.
    #[must_use]
    pub fn address_wait(&self) -> Wait {
        let none = Ipam::default();
        let ipam = self.ipam.as_ref().unwrap_or(&none);
        let undivided = "the address range is not divided yet";
        let unreachable = ipam.entries.iter().filter(|entry| !entry.is_known_peer);
        let mut unreachable: Vec<&str> = unreachable
            .map(|entry| {
                if entry.nickname.is_empty() {
                    &*entry.peer
                } else {
                    &entry.nickname
                }
            })
            .collect();
        unreachable.sort_unstable();
        unreachable.dedup();
        let (reason, needs_peer) = match (&ipam.paxos, ipam.pending_claims.first()) {
            _ if self
                .process
                .iter()
                .flat_map(|process| &process.trouble)
                .any(|one| one == DATA_LOST) =>
            {
                (format!("this host has no address ring. {DATA_LOST}"), true)
            }
            // The vote has no quorum until it begins.
            (Some(paxos), _) if paxos.elector && paxos.quorum == 0 => (
                format!("{undivided}: the vote on that waits for the other hosts"),
                true,
            ),
            (Some(paxos), _) if paxos.elector && paxos.known_nodes < paxos.quorum => {
                let (quorum, known) = (paxos.quorum, paxos.known_nodes);
                (
                    format!(
                        "{undivided}: {quorum} hosts must agree on that, and only {known} can be reached"
                    ),
                    true,
                )
            }
            (Some(paxos), _) if paxos.elector => {
                ("the hosts are dividing the address range".to_owned(), false)
            }
            _ if ipam.entries.is_empty() => (format!("{undivided}, or no peer has told this host how"), true),
            _ if ipam.entries.iter().all(|entry| !entry.is_known_peer) => (
                format!(
                    "all addresses belong to hosts that cannot be reached: {}",
                    unreachable.join(", ")
                ),
                true,
            ),
            (None, Some(claim)) if ipam.pending_allocates.is_empty() => (
                format!("the host that owns {} has not handed it over", claim.cidr.addr),
                false,
            ),
            _ if ipam.pending_allocates.is_empty() => {
                ("addresses are free, but another step is slow".to_owned(), false)
            }
            _ if unreachable.is_empty() => ("no address of the subnet is free".to_owned(), false),
            _ => (
                format!(
                    "no address of the subnet is free, except perhaps on hosts that cannot be reached: {}",
                    unreachable.join(", ")
                ),
                false,
            ),
        };
        let mut connections = self.router.connections.iter().filter(|_| needs_peer);
        let failed =
            connections.find_map(|one| Some(format!(" ({}: {})", one.address, one.attempt.as_ref()?.error)));
        Wait {
            reason: format!(
                "{reason}{}; 'weave doctor' says what to do",
                failed.unwrap_or_default()
            ),
            // Hosts that are connected may soon decide without the missing ones.
            needs_peer: needs_peer && self.router.peers.len() <= 1,
        }
    }
}
