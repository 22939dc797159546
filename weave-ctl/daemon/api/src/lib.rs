//! HTTP API of the daemon: control routes, status pages, report and metrics (control.md 3).

#[cfg(any(test, feature = "testing"))]
pub mod for_tests;
pub mod http;
pub mod launched;
pub mod metrics;
mod service_status;
pub mod status;
pub mod template;
mod views;
