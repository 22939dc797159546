//! Address of the Docker engine.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::net::{TcpStream, UnixStream};
use weave_http::client::TransportError;
use weave_os::stream::Stream;

use crate::tls;

/// Docker's default socket.
pub const DEFAULT_HOST: &str = "unix:///var/run/docker.sock";

/// Address of a Docker engine as the user has written it, in `DOCKER_HOST` or `--docker-api`.
///
/// An invalid address is reported only when it is used; see [`EngineAddress::parse`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EngineUrl(String);

impl EngineUrl {
    /// Wraps the value of an option. Returns `None` if it is empty, which turns Docker off.
    #[must_use]
    pub fn new(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| Self(text.to_owned()))
    }

    /// Returns the address of Docker's default socket.
    #[must_use]
    pub fn default_socket() -> Self {
        Self(DEFAULT_HOST.to_owned())
    }

    /// Returns `DOCKER_HOST`, or the default socket.
    #[must_use]
    pub fn from_environment() -> Self {
        std::env::var_os("DOCKER_HOST")
            .and_then(|host| Self::new(&host.to_string_lossy()))
            .unwrap_or_else(Self::default_socket)
    }

    /// Returns the address as the user has written it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this is a Unix socket that is known not to exist.
    #[must_use]
    pub fn is_missing_socket(&self) -> bool {
        let socket = self.0.strip_prefix("unix://");
        socket.is_some_and(|socket| matches!(Path::new(socket).try_exists(), Ok(false)))
    }
}

impl fmt::Display for EngineUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// A request needs the engine, but `--docker-api` is empty. Counts as a failure to connect.
#[derive(Debug, thiserror::Error)]
#[error("weave was launched with an empty --docker-api")]
pub struct NoEngine;

/// Address of the Docker engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAddress {
    /// `unix://PATH`
    Unix(PathBuf),
    /// `tcp://ADDRESS:PORT`, or `ADDRESS:PORT` without a scheme.
    Tcp(String),
}

impl EngineAddress {
    /// Parses the value of `DOCKER_HOST` or `--docker-api`. Returns `None` for an unknown scheme.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        match text.split_once("://") {
            Some(("unix", path)) => Some(Self::Unix(path.into())),
            Some(("tcp" | "http", address)) => {
                Some(Self::Tcp(address.trim_end_matches('/').to_owned()))
            }
            Some(_) => None,
            None => Some(Self::Tcp(text.to_owned())),
        }
    }

    /// Connects. Over TCP, uses TLS if `DOCKER_TLS_VERIFY` is set, as Docker's own client does.
    ///
    /// # Errors
    /// If the engine does not accept the connection, or the TLS handshake fails.
    pub async fn connect(&self) -> Result<Box<dyn Stream>, TransportError> {
        let connected = self.try_connect().await;

        connected.map_err(|error| TransportError::Connect(error.to_string()))
    }

    async fn try_connect(&self) -> io::Result<Box<dyn Stream>> {
        match self {
            Self::Unix(path) => Ok(Box::new(UnixStream::connect(path).await?)),
            Self::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                match tls::client_directory_if_enabled() {
                    None => Ok(Box::new(stream)),
                    Some(directory) => tls::connect(&directory, address, stream).await,
                }
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn addresses_with_and_without_a_scheme_are_parsed() {
        for (text, engine) in [
            (
                "unix:///a/b.sock",
                Some(EngineAddress::Unix("/a/b.sock".into())),
            ),
            (
                "tcp://1.2.3.4:5/",
                Some(EngineAddress::Tcp("1.2.3.4:5".to_owned())),
            ),
            (
                "host:2375",
                Some(EngineAddress::Tcp("host:2375".to_owned())),
            ),
            ("ssh://host", None),
        ] {
            assert_eq!(EngineAddress::parse(text), engine, "{text}");
        }
    }
}
