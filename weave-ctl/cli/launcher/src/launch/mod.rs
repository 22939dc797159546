//! `weave launch` (cli.md 4.3): options, checks, and the start of the daemon in the background or
//! in the foreground.

mod conflicts;
mod dns;
mod entry;
mod flags;
mod issuer;
pub mod layers;
mod migrate;
mod options;
mod password;
mod plan;
pub(super) mod plugin;
mod proxy;
pub(super) mod range;
pub(super) mod saved;
pub(super) mod service;
mod spawn;
mod start;
mod summary;
#[cfg(test)]
mod tests;

pub use entry::{StartArgs, check_invitations, init, join};
pub use flags::{Flags, LaunchArgs, flag_error, normalised};
pub use migrate::Migration;
pub(super) use migrate::parse as parse_weave_net_options;
pub(super) use options::checked;
pub(super) use weave_config::DEFAULT_RANGE;

pub(super) use password::{check as check_password, read as read_password};
pub(super) use plan::with_current_file;
pub(super) use proxy::check_tls;
pub(super) use spawn::in_own_session;
pub use start::launch;
pub(super) use start::{daemon_responds, resume_quietly};
