//! Deploys and controls a project on all its servers from one machine (docs/reference/compose.md).
//!
//! Compose resolves the project once, on the deploying machine (`source`), and `weave-release` decides
//! what to do. Its steps go to the `fleet`: one SSH `connection` to each server, at whose other end an
//! `agent` observes and applies, with stock Compose.

mod agent;
mod arguments;
mod building;
mod commands;
mod connection;
mod cutting;
mod dialect;
mod disk;
mod fleet;
mod forward;
mod frames;
mod link;
mod listing;
mod logins;
mod one_off;
mod process;
mod progress;
mod protocol;
mod references;
mod report;
mod source;
mod supply;
mod target;
mod tunnel;

pub use weave_release::goal::Consent;

pub use self::agent::{forget_secrets, serve};
pub use self::commands::{DownRequest, UpRequest, down, pull, rollback, up};
pub use self::forward::forward;
pub use self::listing::{ps, releases};
pub use self::one_off::run;
pub use self::target::Target;
