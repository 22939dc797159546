//! Kubernetes (control.md 5.6): access to the API server, and the membership of a node in the network.
//!
//! [`settings`] reads the variables of the DaemonSet. [`startup`] decides how the daemon of a node starts, and
//! [`agent`] runs beside the daemon. [`policy`] follows the objects that network policy needs. [`secret`] has the password.
//! All use the connection of [`api`].
#![cfg_attr(not(feature = "client"), allow(dead_code))]

#[cfg(feature = "client")]
pub mod agent;
#[cfg(feature = "client")]
pub mod api;
#[cfg(feature = "client")]
mod nodes;
#[cfg(feature = "client")]
mod peer_list;
#[cfg(feature = "client")]
pub mod policy;
#[cfg(feature = "client")]
pub mod secret;
pub mod settings;
#[cfg(feature = "client")]
pub mod startup;
#[cfg(feature = "client")]
mod watch;
