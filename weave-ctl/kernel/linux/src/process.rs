//! Finds weave's own processes on this host, for both the daemon and its clients.

pub mod exiting;
pub mod helper;
pub mod kill;
pub mod lock;
pub mod stderr;
