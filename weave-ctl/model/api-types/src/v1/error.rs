//! Errors of the API.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    pub code: ErrorCode,
    /// Explanation for people. The wording may change.
    pub message: String,
}

/// Kind of error. Codes are stable; later versions may add more.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::VariantArray,
)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The body is not valid JSON, or does not match the schema.
    InvalidRequest,
    /// The request is well-formed, but not possible with these values or in this state.
    Rejected,
    /// The caller lacks the privilege.
    Forbidden,
    /// This listener has no such route.
    NotFound,
    MethodNotAllowed,
    /// The body did not arrive in time.
    RequestTimeout,
    /// The body exceeds the route's limit.
    TooLarge,
    /// All connections in the caller's quota are busy.
    TooManyConnections,
    /// The kernel or another part of the host has failed.
    Internal,
    /// The host cannot attach containers yet.
    NotReady,
    /// The change could not be written to disk.
    NotSaved,
    /// No address became available in time.
    AddressTimeout,
    /// The daemon is stopping; the next one may answer.
    Stopping,
}

impl ErrorCode {
    /// All codes.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns the HTTP status.
    #[must_use]
    pub fn status(self) -> u16 {
        match self {
            Self::InvalidRequest | Self::Rejected => 400,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::MethodNotAllowed => 405,
            Self::RequestTimeout => 408,
            Self::TooLarge => 413,
            Self::TooManyConnections => 429,
            Self::Internal => 500,
            Self::NotReady | Self::NotSaved | Self::AddressTimeout | Self::Stopping => 503,
        }
    }

    /// Creates an error with this code.
    pub fn error(self, message: impl fmt::Display) -> Error {
        Error {
            code: self,
            message: message.to_string(),
        }
    }
}
