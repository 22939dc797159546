//! The weave daemon.
//!
//! `run` starts all parts in order and stops them again, as configured by `LaunchOptions`. At its
//! centre is the event loop in `daemon`, which connects the node's state machine to sockets, timers
//! and the disk. `standby` and `watchdog` keep the host working when the daemon crashes or hangs.

mod admission;
mod attachments;
mod connections;
mod daemon;
pub mod data_loss;
mod endpoints;
pub mod host_key;
pub mod inventory;
mod known_addresses;
mod kubernetes;
pub mod last_error;
mod log_limit;
mod logging;
#[cfg(target_env = "gnu")]
mod memory;
mod option_warnings;
pub mod options;
mod peer_name;
mod report;
pub mod restore;
pub mod saved_password;
mod saver;
pub mod standby;
mod start;
pub mod watchdog;

pub use option_warnings::{AbsentAddress, absent_addresses, absent_resolv_conf, unusable_values};
pub use start::{STOP_FILE, check_options, raise_file_limit, run};
pub use weave_store as store;
