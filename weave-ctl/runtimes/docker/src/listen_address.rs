//! Listen addresses of the Docker API proxy: the values of `-H` (control.md 4.2).

use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Address that the proxy listens on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenAddress {
    /// `ADDRESS:PORT`.
    Tcp(String),
    /// Absolute path.
    Unix(PathBuf),
    /// Sockets passed by a service manager: all, or the one with this name or file descriptor.
    Inherited(Option<String>),
}

/// Invalid listen address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidListenAddress {
    /// Unknown scheme.
    #[error("Invalid protocol format: \"{0}\"")]
    Scheme(String),
    /// Relative path of a Unix socket.
    #[error("When launching the proxy, unix sockets must be specified as an absolute path.")]
    Relative,
}

impl ListenAddress {
    fn unix(path: &str) -> Result<Self, InvalidListenAddress> {
        if Path::new(path).is_absolute() {
            Ok(Self::Unix(path.into()))
        } else {
            Err(InvalidListenAddress::Relative)
        }
    }

    /// Creates a TCP address. A port without a host means loopback, as for Docker.
    fn tcp(address: &str) -> Self {
        match address.rsplit_once(':') {
            Some(("", port)) => Self::Tcp(format!("127.0.0.1:{port}")),
            _ => Self::Tcp(address.to_owned()),
        }
    }
}

impl FromStr for ListenAddress {
    type Err = InvalidListenAddress;

    fn from_str(text: &str) -> Result<Self, InvalidListenAddress> {
        match text.split_once("://") {
            Some(("tcp", address)) => Ok(Self::tcp(address)),
            Some(("unix", path)) => Self::unix(path),
            Some(("fd", "" | "*")) => Ok(Self::Inherited(None)),
            Some(("fd", name)) => Ok(Self::Inherited(Some(name.to_owned()))),
            Some(_) => Err(InvalidListenAddress::Scheme(text.to_owned())),
            None if text.starts_with('/') => Self::unix(text),
            None => Ok(Self::tcp(text)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed() {
        let tcp = |t: &str| Ok(ListenAddress::Tcp(t.to_owned()));
        let fd = |t: &str| Ok(ListenAddress::Inherited(Some(t.to_owned())));

        for (text, place) in [
            ("tcp://1.2.3.4:5", tcp("1.2.3.4:5")),
            ("1.2.3.4:5", tcp("1.2.3.4:5")),
            ("[::1]:5", tcp("[::1]:5")),
            (":12375", tcp("127.0.0.1:12375")),
            ("tcp://:12375", tcp("127.0.0.1:12375")),
            ("unix:///a/b", Ok(ListenAddress::Unix("/a/b".into()))),
            ("/a/b", Ok(ListenAddress::Unix("/a/b".into()))),
            ("unix://a/b", Err(InvalidListenAddress::Relative)),
            ("fd://", Ok(ListenAddress::Inherited(None))),
            ("fd://3", fd("3")),
            ("fd://docker", fd("docker")),
            (
                "ssh://x",
                Err(InvalidListenAddress::Scheme("ssh://x".to_owned())),
            ),
        ] {
            assert_eq!(text.parse(), place, "{text}");
        }

        let error = "foo://bar"
            .parse::<ListenAddress>()
            .unwrap_err()
            .to_string();
        assert_eq!(error, "Invalid protocol format: \"foo://bar\"");
    }
}
