//! Proxy for Docker's API (control.md 4.2 to 4.8), which attaches the containers that are started
//! through it.
//!
//! `serve` accepts connections, `forward` passes requests to Docker, and `intercept` picks the
//! requests to rewrite. The rewrites are pure functions in `create`, `start`, `exec`, `inspect`
//! and `hostname`.
//!
//! # Design
//!
//! ```text
//! client ── hyper ── forward ── hyper ── Docker        (one connection to Docker for each request)
//!                       │
//!                   intercept: create, start, restart, exec; inspect on the way back
//! ```
//!
//! The proxy forwards request and response bodies piece by piece, without storing them. Only the
//! few that it changes are read completely, as objects of raw JSON values (`proxy/object.rs`), so
//! that everything else remains identical byte by byte.
//!
//! - **Streams.** If Docker answers with a stream (status 101, or the older raw stream without an
//!   upgrade), the proxy takes the connection over from hyper, with the data that hyper has already
//!   read, and copies both directions until both have ended.
//! - **Disconnected clients.** During a response the proxy reads ahead to notice when the client
//!   closes the connection (`proxy/shared.rs`). It then closes its connection to Docker, after the
//!   whole request was written, so that Docker cancels the operation.
//! - **Starting containers.** The proxy tells the container tracker about a container before it
//!   asks Docker to start it, and answers the client only once the container is attached.

mod body;
mod create;
mod exec;
mod forward;
mod hijack;
mod hostname;
mod inspect;
mod intercept;
mod listen;
mod object;
mod route;
mod serve;
mod shared;
mod start;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod upstream;

use std::net::IpAddr;
use std::path::Path;

use futures_util::future::BoxFuture;
pub use hostname::{DnsSettings, HostnameRules};
use hyper::StatusCode;
pub use inspect::ContainerAddress;
pub use listen::{InheritedSocket, ListenError, ProxyListeners};
use weave_docker_client::{DockerError, EngineAddress};
use weave_http::client::TransportError;

use super::lifecycle::LifecycleHandle;
pub use super::listen_address::{InvalidListenAddress, ListenAddress};
use super::wait_directories::WaitDirectories;

/// Settings for the changes to containers.
#[derive(Debug, Clone)]
pub struct RewriteSettings {
    /// True if containers without `WEAVE_CIDR` are attached too.
    pub default_ipalloc: bool,
    /// True if containers get a multicast route.
    pub multicast: bool,
    /// DNS settings, or `None` to leave host names and nameservers unchanged.
    pub dns: Option<DnsSettings>,
    /// Rules for host names.
    pub hostname: HostnameRules,
    /// Host directories with the wait helper, the program that delays a container's command until
    /// the container is attached.
    pub directories: WaitDirectories,
    /// True if inspections show the address on the weave network instead of Docker's.
    pub rewrite_inspect: bool,
}

impl RewriteSettings {
    /// Returns the host directory to be mounted into attached containers.
    fn directory(&self) -> &Path {
        if self.multicast {
            &self.directories.wait
        } else {
            &self.directories.wait_nomcast
        }
    }
}

/// Finds the first address on the weave network of a container, given the process ID of its main
/// process.
pub(crate) type FindAddress =
    Box<dyn Fn(u32) -> BoxFuture<'static, Option<ContainerAddress>> + Send + Sync>;

/// Returns the address at which containers reach WeaveDNS at present.
pub(crate) type Nameserver = Box<dyn Fn() -> BoxFuture<'static, Option<IpAddr>> + Send + Sync>;

/// Proxy for the Docker API.
pub struct Proxy {
    /// Address of the Docker engine.
    pub docker: EngineAddress,
    /// Settings for the changes to containers, without the address of WeaveDNS.
    pub settings: RewriteSettings,
    /// Source of the address of WeaveDNS.
    pub nameserver: Nameserver,
    /// Attachments that clients wait for.
    pub(crate) lifecycle: LifecycleHandle,
    /// Source of addresses for `rewrite_inspect`.
    pub find_address: FindAddress,
}

/// Reason why the proxy answers a request itself; the text is for the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProxyFailure {
    #[error("No such container: {0}")]
    NoContainer(String),
    #[error("No such image: {0}")]
    NoImage(String),
    /// Neither the request nor the image names a command.
    #[error("No command specified")]
    NoCommand,
    /// The restrictions of the label `weave.egress` could not be enforced from the container's
    /// start, for the given reason.
    #[error(
        "the proxy cannot apply the label weave.egress to this container, because {0}: give it a weave network with --net, or --net=none"
    )]
    Unconfined(&'static str),
    /// Field of the body with an unexpected type.
    #[error(transparent)]
    WrongType(#[from] object::WrongType),
    /// Invalid JSON in the body or in Docker's response.
    #[error("cannot read JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// Body longer than this limit, in bytes.
    #[error("the body is longer than {0} bytes")]
    TooLong(usize),
    /// Incomplete body.
    #[error("the body is not complete: {0}")]
    Body(String),
    /// Docker does not accept connections.
    #[error("Could not connect to target")]
    Connect(String),
    /// Docker does not respond.
    #[error("Could not make request to target: {0}")]
    Request(String),
    /// Error message of Docker, or the reason why a container could not be attached.
    #[error("{0}")]
    Other(String),
}

impl From<TransportError> for ProxyFailure {
    fn from(error: TransportError) -> Self {
        match error {
            TransportError::Connect(why) => Self::Connect(why),
            TransportError::Request(why) => Self::Request(why),
            TransportError::TooLong(limit) => Self::TooLong(limit),
            TransportError::Body(why) => Self::Body(why),
        }
    }
}

impl From<DockerError> for ProxyFailure {
    fn from(error: DockerError) -> Self {
        match error {
            DockerError::Refused(message) => Self::Other(message),
            DockerError::Invalid(error) => Self::Json(error),
            DockerError::Unreachable(error) => error.into(),
        }
    }
}

impl ProxyFailure {
    fn status(&self) -> StatusCode {
        match self {
            Self::NoContainer(_) | Self::NoImage(_) => StatusCode::NOT_FOUND,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}
