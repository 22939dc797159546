//! Docker integration: API client, API proxy, network plugin, and the translation of its containers into interfaces (control.md 1.12, 4).
#![forbid(unsafe_code)]

mod availability;
mod client;
pub mod container;
pub mod engine;
mod events;
pub mod http;
mod image;
mod inspect;
mod known;
mod lookup;
mod notices;
pub mod options;
pub mod plugin;
pub mod proxy;
pub mod service;
pub mod tls;
mod tracker;
pub mod wait_directories;
mod watcher;

pub use client::{DEFAULT_HOST, DockerError, copy_into, has_container};
pub use inspect::DockerContainer;
pub use lookup::{get_from_default_host, has_ended};
