//! Operations on the containers, addresses, names and services of this host that take more than one
//! request to the daemon. Each module implements a few commands, such as `weave attach`, `expose`
//! or `ps`.
//!
//! They run in the command's own process, because a name such as `pid:7` or `netns:blue` must be
//! resolved in the caller's namespaces, and because some commands must work without a daemon.

#[macro_use]
extern crate weave_client;

pub mod address;
pub mod attach;
pub mod bridges;
pub mod container;
pub mod dns_add;
pub mod dns_lookup;
pub mod expose;
mod names;
pub mod network;
mod podman;
pub mod ps;
pub mod service;

use weave_client::output::note;
use weave_client::{Env, Failure, Outcome, need_root};
