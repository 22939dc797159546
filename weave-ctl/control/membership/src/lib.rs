//! Cluster membership. A host authenticates with a key that is in the [`roster`], or with one of
//! the cluster's [`passwords`]. This crate does no I/O: `weave-transport` runs the handshakes, and
//! `weave-node` gossips the roster.
//!
//! # Design
//!
//! ```text
//! signed records ──▶ roster: who is a member ──┬─▶ handshakes (TLS 1.3), open connections, next hops, IPsec states
//!                                              └─▶ whose policies and labels count
//! ```
//!
//! The *roster* (`weave-ctl/control/membership/src/roster`) is a set of signed admissions and
//! revocations that only grows. Who is a member is a pure function of that set, so hosts agree as
//! soon as they have the same records. A revocation lists the records of the revoked key that
//! remain valid, so the revoked host gains nothing by backdating new ones, and no clock is needed.
//! `weave-ctl/control/node/src/trust.rs` owns key, roster and tokens, and
//! `weave-ctl/control/node/src/node/members.rs` applies each change before the next message is
//! read. A handshake carries the admissions of both ends, so it needs no third host.
//!
//! **Password changes.** During a change (`passwords.rs`) a host has two passwords. When it dials,
//! it tries the new one first. When it is dialled, the first encrypted message of the other peer
//! shows which password that peer uses. Existing connections keep their keys. Over them, both peers
//! prove which password they have with an HMAC-SHA256 over the connection's key and the direction
//! (TCP tag 18, not sent to Weave Net peers).
#![forbid(unsafe_code)]

#[doc(hidden)]
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod lease;
pub mod members;
pub mod nodes;
pub mod passwords;
pub mod roster;
pub mod tls;
#[cfg(feature = "testing")]
pub mod verified;
