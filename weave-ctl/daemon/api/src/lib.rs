//! HTTP API of the daemon (control.md 3).
//!
//! The `v1` module defines the typed routes, each with its access rule, and `metrics` renders the
//! Prometheus page. `http` combines both with Weave Net's routes into one router per listener.
#![forbid(unsafe_code)]

#[cfg(any(test, feature = "testing"))]
pub mod for_tests;
pub mod http;
pub mod launched;
pub mod metrics;
mod v1;
