//! The configuration of a host (docs/reference/configuration.md).
//!
//! [`Config`] defines each option once. Its flag, its key in the file, its default, its line in
//! `weave options` and its entry in the file's template all follow from that field.
//!
//! Each source of values yields a [`Layer`], which knows where every value was set. [`resolve`]
//! merges layers into a `Config`. This crate checks single values; it knows nothing of the kernel,
//! Docker or the daemon.

mod duration;
pub mod file;
mod layer;
mod options;
mod schema;
#[cfg(test)]
mod tests;
mod values;

pub use duration::{Interval, InvalidDuration, duration};
pub use layer::{ConfigProblem, Error, Layer, OptionEntry, OptionOrigin, ResolvedConfig, resolve};
pub use options::{
    Config, DEFAULT_RANGE, FIXED, NO_PREFIX, POLICY_DIR, ProxyTls, STICKY, VARIABLES,
};
pub use schema::{NotBoolean, accept_boolean_value, boolean, choices_hint, key_of};
pub use values::{DatapathChoice, InvalidMtu, LogFormat, Mtu, XdpPolicy};
