//! HTTP listeners for control, status and metrics, over TCP or Unix sockets (control.md 3.1).

mod addresses;
mod caller;
pub mod endpoints;
mod expose;
mod guard;
mod names;
mod params;
mod peers;
mod policy;
mod quota;
mod reply;
mod routes;
mod serve;
mod services;
mod status;
#[cfg(test)]
mod tests;

pub use caller::Caller;
pub use guard::Guard;
pub use routes::{Control, DnsAddress, HasEnded, control_router, host_routes, metrics_router, status_router};
pub use serve::{BindError, CONTROL_SOCKET, Listener, serve};
pub use status::{Readiness, Status};
