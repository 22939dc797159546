//! HTTP API of the daemon: the `/v1` routes, metrics, and the routers that join them with Weave
//! Net's routes (control.md 3).
#![forbid(unsafe_code)]

#[cfg(any(test, feature = "testing"))]
pub mod for_tests;
pub mod http;
pub mod launched;
pub mod metrics;
mod v1;
