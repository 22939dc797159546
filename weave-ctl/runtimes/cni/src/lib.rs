//! Messages of container runtimes that attach containers through a plugin: CNI (containerd, podman
//! 4, Nomad) and netavark (podman 5). Parses their requests, has them executed, and formats results
//! and errors (control.md 5).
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
