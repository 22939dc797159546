//! Docker integration (control.md 1.12, 4). Containers join the weave network through the network
//! `plugin`, through the API `proxy`, or with `weave attach`. The crate follows the engine's
//! events, inspects each container as a `DockerContainer`, and translates that into the record of
//! its interface. `service` starts these parts in the daemon.
//!
//! `service` imports `plugin` and `proxy`, and those import `lifecycle`. The other modules are
//! shared by these four. Requests to the engine are in `weave-docker-client`.
#![forbid(unsafe_code)]

mod availability;
pub mod bridge_options;
pub mod container;
mod container_dns;
mod empty_as_none;
mod image;
mod inspect;
mod internals;
mod labels;
mod lifecycle;
mod listen_address;
mod lookup;
pub mod named_network;
pub mod network;
pub mod network_records;
pub mod options;
pub mod placement;
pub mod plugin;
pub mod proxy;
mod sandbox;
pub mod service;
pub mod wait_directories;
mod weave_cidr;

pub use inspect::DockerContainer;
pub use lookup::has_ended;
pub use weave_docker_client::{DEFAULT_HOST, DockerError, EngineUrl, NoEngine};

/// Sanitizes the text of an error. Docker's client prints it verbatim, and parts of it may come
/// from an untrusted image.
fn printable(error: &impl std::fmt::Display) -> String {
    let text = error.to_string();
    let lines: Vec<_> = text
        .split('\n')
        .map(|line| weave_mesh::sanitize::printable(line.as_bytes()))
        .collect();

    lines.join("\n")
}
