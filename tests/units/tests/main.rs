//! Unit tests of small crates, with one module for each crate.
//!
//! Tests inside a crate make Cargo compile that crate a second time. The crates here have few
//! tests, which need only their public items, so they share this program and set `test = false`.
#![allow(clippy::unwrap_used)]

mod weave_api_types;
mod weave_common;
mod weave_node_handle;
mod weave_sockets;
