//! Deploys and controls a project on all its servers from one machine (docs/reference/compose.md).
//!
//! Compose resolves the project once, on the deploying machine (`source`). Each server gets its
//! `share` of the result over one SSH `connection`, at whose other end an `agent` drives stock
//! Compose. The shares of all servers make a release, which every server records in its `ledger`.
//!
//! A deployment `checks` all servers, puts images and files in place (`staging`), and only then
//! changes containers (`rollout`). Restoring the previous release after a failure, and `rollback`,
//! are the same rollout with shares that the servers have kept.

mod agent;
mod checks;
mod commands;
mod connection;
mod data;
mod deployment;
mod forward;
mod frames;
mod health;
mod images;
mod ledger;
mod order;
mod protocol;
mod rollout;
mod servers;
mod share;
mod source;
mod staging;
mod summary;
mod tree;

pub use self::agent::serve;
pub use self::commands::{UpRequest, pull, rollback, run, up};
pub use self::forward::forward;
