//! Version 1 of the HTTP API (docs/reference/api.md).
//!
//! Each request type implements [`Operation`], which gives its route, who may send it, and the type
//! of its response. The daemon's router, the client and the OpenAPI description are all derived
//! from that. Responses are data; their `Display` is the text that the `weave` command prints.

pub mod addresses;
pub mod cluster;
mod error;
pub mod networks;
pub mod paths;
pub mod policy;
pub mod restore;
pub mod schema;
pub mod services;

pub use error::{Error, ErrorCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Version of this API, as in its paths (docs/reference/versions.md).
pub const VERSION: u32 = 1;

/// Returns whether a URL path belongs to this API.
#[must_use]
pub fn contains(path: &str) -> bool {
    path == "/v1" || path.starts_with("/v1/")
}

/// Request to the daemon. A GET request is a unit struct; a POST request is sent as a JSON object.
pub trait Operation: Serialize + DeserializeOwned + ToSchema + Send + 'static {
    /// Body of a response with status 200.
    type Response: Serialize + DeserializeOwned + ToSchema;
    /// Where the request goes, and who may send it.
    const ROUTE: Route;
}

/// Implements [`Operation`]: `operation!(Request => Response, route)`.
#[macro_export]
macro_rules! operation {
    ($request:ty => $response:ty, $route:expr) => {
        impl $crate::v1::Operation for $request {
            type Response = $response;
            const ROUTE: $crate::v1::Route = $route;
        }
    };
}

/// HTTP method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    Post,
}

impl Method {
    /// Returns the name in upper case.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
        }
    }
}

/// Privilege of a caller. Each level includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// Every caller that the listener accepts.
    Reader,
    /// Any user who can open the Unix socket, which belongs to the group `weave`.
    Operator,
    /// Root of this host, on the Unix socket.
    Root,
}

/// Route of an [`Operation`]. Each path has one method.
#[derive(Debug, Clone, Copy)]
pub struct Route {
    pub method: Method,
    pub path: &'static str,
    /// Least privilege that the caller needs.
    pub access: Access,
    /// Whether requests may contain keys, tokens or passwords. The client sends them only over the Unix socket, and the
    /// daemon never quotes them in an error.
    pub is_secret: bool,
    /// Maximum size of the request body, in bytes.
    pub body_limit: usize,
}

impl Route {
    /// Creates a route without a request body.
    #[must_use]
    pub const fn get(path: &'static str, access: Access) -> Self {
        Self {
            method: Method::Get,
            ..Self::post(path, access)
        }
    }

    /// Creates a route with a request body of up to 64 KiB.
    #[must_use]
    pub const fn post(path: &'static str, access: Access) -> Self {
        Self {
            method: Method::Post,
            path,
            access,
            is_secret: false,
            body_limit: 64 << 10,
        }
    }

    /// Sets [`Self::is_secret`].
    #[must_use]
    pub const fn secret(self) -> Self {
        Self {
            is_secret: true,
            ..self
        }
    }

    /// Sets [`Self::body_limit`], in bytes.
    #[must_use]
    pub const fn with_body_limit(self, body_limit: usize) -> Self {
        Self { body_limit, ..self }
    }
}

/// Response of a request that has no result.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
pub struct Done {}

/// Succeeds if this host can attach a container now, and fails with `not_ready` otherwise.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CheckReady;
operation!(CheckReady => Done, Route::get("/v1/ready", Access::Reader));
