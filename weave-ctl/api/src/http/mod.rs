//! HTTP listeners for control, status and metrics, over TCP or Unix sockets (control.md 3.1).

mod attachments;
mod caller;
mod cni;
mod expose;
mod guard;
mod names;
mod params;
mod policy;
mod quota;
mod reply;
mod routes;
mod serve;
mod services;
#[cfg(test)]
mod tests;

pub use guard::Guard;
pub use routes::{control_router, metrics_router, status_router};
pub use serve::{BindError, CONTROL_SOCKET, Listener, serve};
