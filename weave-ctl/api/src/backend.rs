//! Interface between the HTTP API and the daemon. Each module of [`crate::http`] declares its calls in a trait beside
//! its routes. The daemon implements these traits, and so does a test double.

use crate::http::addresses::AddressCalls;
use crate::http::expose::ExposeCalls;
use crate::http::names::NameCalls;
use crate::http::peers::PeerCalls;
use crate::http::policy::PolicyCalls;
use crate::http::services::ServiceCalls;
use crate::http::status::StatusCalls;

/// Failed request, with the text for the body of the response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// Status 400.
    #[error("{0}")]
    BadRequest(String),
    /// Status 500: the host refused the change.
    #[error("{0}")]
    Internal(String),
    /// Status 503: the change could not be written to disk.
    #[error("{0}")]
    NotSaved(String),
    /// Status 200 with the body `cancelled` (control.md 1.10).
    #[error("cancelled")]
    Cancelled,
    /// Status 503: the daemon is stopping.
    #[error("weave is stopping")]
    Stopping,
}

/// Pending call to the daemon with a result of type `T`. Dropping the future cancels the call.
pub trait Call<T>: Future<Output = Result<T, BackendError>> + Send {}
impl<T, F: Future<Output = Result<T, BackendError>> + Send> Call<T> for F {}

/// All calls behind the routes of control.md 3.2.
pub trait Backend:
    AddressCalls
    + PeerCalls
    + NameCalls
    + ExposeCalls
    + ServiceCalls
    + PolicyCalls
    + StatusCalls
    + Clone
    + Send
    + Sync
    + 'static
{
}
