//! The network configuration inside containers, whichever runtime has created them.
//!
//! [`container`] resolves a container to its network namespace. [`attach`] gives it an interface
//! on the bridge, with addresses and routes, and [`detach`] removes those. [`plugin_pair`] and
//! [`docker_veth`] do the same for interfaces that Docker sets up itself. [`container_guard`] and
//! [`secondary`] keep a container from bypassing network policy through its other interfaces.

pub mod attach;
pub mod bridge_probe;
pub mod connections;
pub mod container;
mod container_file;
pub mod container_guard;
pub mod detach;
pub mod docker_veth;
mod error;
pub mod former_addresses;
pub mod gwbridge;
pub mod hosts_file;
pub mod listeners;
pub mod namespaces;
pub mod plugin_pair;
pub mod ps;
pub mod range_change;
pub mod reply_route;
pub mod resolv_conf;
pub mod restricted;
pub mod secondary;

pub use error::ContainerError;
