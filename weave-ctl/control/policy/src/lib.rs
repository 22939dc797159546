//! Network policy (control.md 6). Pure: no sockets, files or clocks.
//!
//! ```text
//! files ── yaml ── parse ──▶ records (gossip) ──┐            ┌── compile ──▶ contents of the BPF maps
//!                                               ├──▶ world ──┤
//! API server ── parse ─────▶ kubernetes ────────┘            └── explain ──▶ answers to `weave policy`
//! ```

mod authority;
#[cfg(test)]
mod authority_tests;
pub mod block;
pub mod compile;
pub mod document;
mod error;
pub mod explain;
mod field;
#[doc(hidden)]
pub mod fuzzing;
pub mod gossip;
#[cfg(test)]
mod image_tests;
pub mod kubernetes;
pub mod netfilter;
mod parse;
pub mod records;
pub mod request;
pub mod rules;
mod selector;
pub mod standing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod verdict_tests;
pub mod workload;
pub mod world;
pub mod yaml;

pub use error::PolicyError;
pub use weave_common::policy::Direction;
