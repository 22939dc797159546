//! HTTP listeners for control, status and metrics, over TCP or Unix sockets (control.md 3.1).

pub mod addresses;
mod caller;
pub mod endpoints;
pub mod expose;
mod guard;
pub mod names;
mod params;
pub mod peers;
pub mod policy;
mod quota;
mod reply;
mod routes;
mod serve;
pub mod services;
pub mod status;
#[cfg(test)]
mod tests;

pub use guard::Guard;
pub use routes::{control_router, metrics_router, status_router};
pub use serve::{BindError, CONTROL_SOCKET, Listener, serve};
