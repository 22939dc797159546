//! Docker integration (control.md 1.12, 4). Containers join the weave network through the network
//! `plugin`, through the API `proxy`, or with `weave attach`. The crate follows the engine's
//! events, inspects each container as a `DockerContainer`, and translates that into the record of
//! its interface. `service` starts these parts in the daemon.
#![forbid(unsafe_code)]

mod availability;
mod client;
pub mod container;
mod empty_as_none;
pub mod engine;
mod events;
pub mod http;
mod image;
mod inspect;
mod internals;
mod labels;
mod lifecycle;
mod lookup;
pub mod options;
pub mod placement;
pub mod plugin;
pub mod proxy;
mod sandbox;
pub mod service;
pub mod tls;
pub mod wait_directories;

pub use client::{
    ContainerAction, DEFAULT_HOST, DockerError, act_on_container, copy_into, has_container,
    inspect_container,
};
pub use engine::{EngineUrl, NoEngine};
pub use inspect::DockerContainer;
pub use lookup::{
    delete_from_default_host, get_from_default_host, has_ended, post_to_default_host,
};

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
