//! Deploys and controls a project on all its hosts from one machine (docs/reference/compose.md).
//!
//! The deploying machine needs only `ssh`. It starts an agent on each host, which runs unmodified
//! Compose there. Nothing travels over the mesh. [`up`] copies the project and starts it step by
//! step, and [`forward`] relays any other Compose command.

mod agent;
mod checkout;
mod connection;
mod forward;
mod plan;
mod protocol;
mod services;
mod sync;
mod up;

pub use self::agent::{run_compose, serve};
pub use self::forward::forward;
pub use self::up::up;
