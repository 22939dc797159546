//! Network policy: parses policy documents, gossips them, and compiles them into the tables that
//! the kernel enforces (control.md 6). The central type is `World`, a snapshot of documents and
//! containers. The crate uses no sockets, files or clocks.
//!
//! ```text
//! files ── yaml ── parse ──▶ records (gossip) ──┐            ┌── compile ──▶ contents of the BPF maps
//!                                               ├──▶ world ──┤
//! API server ── parse ─────▶ kubernetes ────────┘            └── explain ──▶ answers to `weave policy`
//! ```
//!
//! # Design
//!
//! ```text
//! documents, labels, pods ──▶ World ── compile ──▶ unused bank of the maps ── switch ──▶ reset forbidden connections
//! ```
//!
//! **Hooks.** `weave_port` checks the sender's rules, and each program that redirects into a
//! container checks the receiver's rules. While policies exist, each port also has two clsact
//! filters with the same code, for frames from the bridge and the host, and for hosts without the
//! fast path. The policy maps are versioned separately, so the rules stay in force while the fast
//! path is replaced. Without policies, a packet costs one array lookup.
//!
//! **Rules.** One longest-prefix map gives the *identity* of the other end: addresses that no rule
//! distinguishes share one. A second gives the verdict for rule set, identity, protocol and port.
//! The daemon resolves tiers and priorities, so the number of look-ups does not depend on the
//! rules. A per-CPU cache stores the verdict for flows that were allowed in the last eight ticks of
//! the kernel.
//!
//! **Replies** are always checked against the current rules of the opposite direction (control.md
//! 6.3). An incoming packet counts as a reply if it matches one of the container's own sockets. A
//! container could fake sockets, so an outgoing reply instead needs a table entry that the request
//! has created. Each container has its own tables (`weave-ebpf/src/policy/table.rs`).
//!
//! **The host's packets** are marked at their origin, by a rule in the output hook
//! (`weave-ctl/kernel/firewall/src/gateway.rs`). Only marked packets pass without an ingress rule.
//! Connections that the host translates or masquerades are checked in nftables, using the real
//! endpoints from connection tracking (`weave-ctl/control/policy/src/netfilter.rs`). The service
//! relay checks its clients itself.
//!
//! **Changes.** The maps have two banks. A background task compiles a snapshot, writes its
//! differences into the unused bank, and switches with one write. Changes that arrive meanwhile
//! form the next snapshot. A container that comes or goes changes only the identities of its
//! addresses, unless it needs a new identity or rule set.
//!
//! **New containers.** The sequence that attaches a container calls `admit` before the port comes
//! up. It returns when this host enforces the container's rules, and the hosts whose rules can
//! select it have confirmed its labels. Labels are gossiped even without policies, so that the
//! first policy finds them complete.
#![forbid(unsafe_code)]

mod authority;
#[cfg(test)]
mod authority_tests;
pub mod block;
pub mod compile;
pub mod document;
pub mod domains;
mod error;
#[cfg(test)]
mod exit_tests;
pub mod explain;
mod field;
#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod gossip;
#[cfg(test)]
mod image_tests;
pub mod kubernetes;
pub mod netfilter;
mod parse;
pub mod published;
pub mod quarantine;
pub mod records;
pub mod rules;
pub mod sandbox;
mod selector;
pub mod standing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod verdict_tests;
pub mod workload;
pub mod world;
pub mod yaml;

pub use error::PolicyError;
pub use weave_common::policy::Direction;
