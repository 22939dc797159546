//! Docker integration: API client, API proxy, network plugin, and attachment of containers (control.md 1.12, 4).

pub mod attach_tracker;
pub mod attachment;
mod client;
pub mod container;
pub mod endpoint;
pub mod events;
pub mod hosts;
pub mod http;
mod image;
mod inspect;
mod lookup;
pub mod plugin;
pub mod process;
pub mod proxy;
pub mod resolver;
pub mod tls;
pub mod wait_folders;

pub use inspect::DockerContainer;
pub use lookup::{
    ContainerState, container_state, find_at, get_from_default_host, has_ended, kill, list_all_at, resolve,
    resolve_at,
};
