//! Address of the Docker engine.

use std::io;
use std::path::PathBuf;

use tokio::net::{TcpStream, UnixStream};
use weave_os::stream::Stream;

use super::tls;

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
    pub(super) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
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
