//! Manages the daemon on this host: its configuration and keys, its start, supervision and stop,
//! and the removal of everything that it has created.
//!
//! Most modules implement one command, such as `launch`, `stop`, `reset` or `backup`. They share
//! the saved configuration, `launch::layers::ConfigLayers`. This code runs in the command's own
//! process, because it must work when no daemon is running.

#[macro_use]
extern crate weave_client;

pub mod backup;
pub mod cni;
mod command_lock;
mod config_file;
mod for_weave_net;
pub mod kube;
pub mod launch;
pub mod logs;
mod losses;
pub mod options;
mod own_address;
pub mod password;
mod plugin_v2;
pub mod reset;
pub mod restart;
pub mod stop;
mod supervision;
pub mod trust;

use weave_client::output::{note, out};
use weave_client::{Env, Failure, Outcome, block_on, need_root};
use weave_daemon::standby;
use weave_types::paths::Paths;

/// Runs the helper process that the first argument names: the standby process, the supervisor, or
/// the entry point of Docker's managed plugin. Returns `None` for any other command.
#[must_use]
pub fn run_helper(args: &[String], env: &Env) -> Option<Outcome> {
    Some(match args.first()?.as_str() {
        standby::COMMAND => {
            standby::run(env.paths.clone(), &env.plugin_dir).map_err(|error| failure!("{error:#}"))
        }
        supervision::supervisor::COMMAND => supervision::supervisor::run(args, &env.paths),
        plugin_v2::COMMAND => plugin_v2::launch(),
        _ => return None,
    })
}
