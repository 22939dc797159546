//! Typed client of Docker's API, for Docker 20.10 to 29 and for Podman.
//!
//! A lookup returns `Result<Option<T>, DockerError>`, which has three outcomes: the engine has
//! described the object, it has said that there is none, or it could not tell.
//!
//! The replies have only the fields that weave reads. One that every engine sends is required, so
//! that a reply without it is an error, and never an empty list or a stopped container.
//!
//! The types are not those of `bollard`. Nearly all of its fields are optional, one unknown state
//! fails a whole list, and it lacks fields of older engines. Its client also reads replies of any
//! size, although an untrusted image decides how large they are.
#![forbid(unsafe_code)]

mod address;
pub mod containers;
pub mod events;
mod fields;
pub mod images;
pub mod networks;
pub mod registry;
mod request;
pub mod system;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
pub mod tls;
pub mod volumes;

pub use address::{DEFAULT_HOST, EngineAddress, EngineUrl, NoEngine};
pub use request::{DockerError, Filter, MAX_RESPONSE};

/// Labels by their keys.
pub type Labels = std::collections::BTreeMap<String, String>;
