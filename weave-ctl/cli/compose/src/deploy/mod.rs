//! Works on all hosts of a project from one machine (docs/reference/compose.md).
//!
//! That machine needs only `ssh`. It starts an agent on each host, which runs stock Compose there.
//! Nothing travels over the mesh. [`up`] copies the project and starts it step by step; [`forward`]
//! passes any other command of Compose on.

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
