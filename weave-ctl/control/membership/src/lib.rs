//! Who belongs to a cluster. A host authenticates with a key that is in the [`roster`], or with one of the cluster's
//! [`passwords`]. This crate does no I/O: `weave-transport` runs the handshakes, and `weave-node` gossips the roster.

#[doc(hidden)]
pub mod fuzzing;
pub mod passwords;
pub mod roster;
