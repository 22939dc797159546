//! The daemon's side of the plugins for container runtimes: CNI (containerd, podman 4, Nomad) and
//! netavark (podman 5). The plugin program forwards each call to `execute::Cni`, which parses it,
//! executes it, and formats the result or error for the runtime (control.md 5).
#![forbid(unsafe_code)]

mod call;
mod config;
pub mod directories;
mod error;
pub mod execute;
pub mod interface_id;
mod netavark;
mod request;
mod result;
mod routes;
mod version;
