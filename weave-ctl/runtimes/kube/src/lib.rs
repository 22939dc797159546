//! Kubernetes (control.md 5.6): access to the API server, and the membership of a node in the network.
//!
//! [`settings`] reads the variables of the DaemonSet. [`startup`] decides how the daemon of a node starts, and
//! [`agent`] runs beside the daemon. [`policy`] follows the objects that network policy needs. [`secret`] has the password.
//! All use the connection of [`api`].

pub mod agent;
pub mod api;
mod nodes;
mod peer_list;
pub mod policy;
pub mod secret;
pub mod settings;
pub mod startup;
mod watch;
