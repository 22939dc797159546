//! HTTP listener, over TCP or a Unix socket (control.md 3.1).
//!
//! It asks the kernel who is at the other end of each connection, refuses containers and web pages,
//! and limits the connections of each caller. Each request that reaches the router has the caller's
//! [`Access`](weave_api_types::v1::Access) as an extension.
//!
//! [`client`] is the other end of a connection.
#![forbid(unsafe_code)]

mod caller;
pub mod client;
mod guard;
mod quota;
pub mod reply;
mod serve;

pub use caller::{Caller, CallerProcess};
pub use guard::{HttpGuard, operator_advice};
pub use serve::{BindError, CONTROL_SOCKET, Listener, serve};
