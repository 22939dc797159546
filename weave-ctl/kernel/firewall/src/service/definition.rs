//! Definition of a service, in the notation of `weave service`.
//!
//! A [`Service`] consists of a [`ListenSpec`], which says where clients connect, and the
//! [`ServiceTarget`]s that their connections go to. Both are parsed from and printed in the form
//! that the command line uses.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weave_netlink::link::check_name;

use crate::nft::is_safe_name;

/// Maximum length of a DNS name (RFC 1035, 2.3.4).
const MAX_NAME: usize = 253;

/// Port of this host whose connections are forwarded to one or more targets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Whether the service is exported, imported or routed.
    pub kind: ServiceDirection,
    /// Where clients connect.
    pub listen: ListenSpec,
    /// Servers that share the connections; at least one.
    pub targets: Vec<ServiceTarget>,
    /// Whether the targets get health checks.
    pub check: bool,
    /// Whether the client's address is replaced even where it could be kept.
    pub masquerade: bool,
}

/// Direction of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceDirection {
    /// From other machines to containers.
    Export,
    /// From containers to other machines.
    Import,
    /// From other machines to the import of another host.
    Route,
}

impl ServiceDirection {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Export, Self::Import, Self::Route];

    /// Returns the name of the command that creates such a service.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Export => "export",
            Self::Import => "import",
            Self::Route => "route",
        }
    }
}

/// Transport protocol, with its number in the IP header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    /// TCP.
    Tcp = 6,
    /// UDP.
    Udp = 17,
}

impl Protocol {
    pub(super) const ALL: [Self; 2] = [Self::Tcp, Self::Udp];
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

/// Addresses of this host at which a service accepts clients.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ListenScope {
    /// Addresses of the weave bridge; written as a port alone.
    Bridge,
    /// All addresses except those of the weave bridge; written as `*`.
    Everywhere,
    /// Whatever addresses the interface with this name currently has.
    Interface(String),
    /// One address. The unspecified address is [`ListenScope::Everywhere`] for one address family.
    Address(IpAddr),
}

/// Listening side of a service, which also identifies it: `[PLACE:]PORT[/PROTOCOL]`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ListenSpec {
    /// Addresses at which the port is open.
    pub place: ListenScope,
    /// Port to which clients connect.
    pub port: u16,
    /// Protocol of the port; `None` for both TCP and UDP.
    pub protocol: Option<Protocol>,
}

impl ListenSpec {
    /// Returns the protocols of the service.
    pub fn protocols(&self) -> impl Iterator<Item = Protocol> + Clone + use<> {
        let only = self.protocol;
        Protocol::ALL
            .into_iter()
            .filter(move |protocol| only.is_none_or(|only| only == *protocol))
    }

    /// Returns whether both have the same port and a common protocol, regardless of their
    /// addresses.
    #[must_use]
    pub fn shares_port(&self, other: &Self) -> bool {
        self.port == other.port
            && self
                .protocol
                .zip(other.protocol)
                .is_none_or(|(a, b)| a == b)
    }
}

/// Error in the text of a service's port or target.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidService {
    /// The text is not a valid [`ListenSpec`].
    #[error(
        "invalid port {0:?}: expected a form like 2211, eth0:2211, 192.0.2.1:53/udp or [2001:db8::1]:80/tcp"
    )]
    Listen(String),
    /// The text is not a valid [`ServiceTarget`].
    #[error(
        "invalid target {0:?}: expected a form like web:80, 192.0.2.1:80 or [2001:db8::1]:80 (/tcp and /udp belong to the first port)"
    )]
    Target(String),
    /// The target's address cannot be that of a server.
    #[error("invalid target: {0}")]
    Address(#[from] weave_types::usable::UnusableValue),
}

impl FromStr for ListenSpec {
    type Err = InvalidService;

    fn from_str(text: &str) -> Result<Self, InvalidService> {
        parse_listen(text).ok_or_else(|| InvalidService::Listen(text.to_owned()))
    }
}

fn parse_listen(text: &str) -> Option<ListenSpec> {
    let (rest, protocol) = match text.split_once('/') {
        Some((rest, name)) => {
            let protocol = Protocol::ALL
                .into_iter()
                .find(|protocol| protocol.to_string() == name)?;
            (rest, Some(protocol))
        }
        None => (text, None),
    };

    let (place, number) = match rest.rsplit_once(':') {
        None => (ListenScope::Bridge, rest),
        Some(("*", number)) => (ListenScope::Everywhere, number),
        Some((name, number)) => match rest.parse::<SocketAddr>() {
            Ok(address) => (ListenScope::Address(address.ip()), number),
            Err(_) if is_safe_name(name) && check_name(name).is_ok() => {
                (ListenScope::Interface(name.to_owned()), number)
            }
            Err(_) => return None,
        },
    };

    Some(ListenSpec {
        place,
        port: port(number)?,
        protocol,
    })
}

impl fmt::Display for ListenSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            ListenScope::Bridge => write!(f, "{}", self.port),
            ListenScope::Everywhere => write!(f, "*:{}", self.port),
            ListenScope::Interface(name) => write!(f, "{name}:{}", self.port),
            ListenScope::Address(ip) => write!(f, "{}", SocketAddr::new(*ip, self.port)),
        }?;

        self.protocol
            .map_or(Ok(()), |protocol| write!(f, "/{protocol}"))
    }
}

/// Server behind a service: `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTarget {
    /// IP address without brackets, DNS name, or container as in `weave attach`.
    pub host: String,
    /// Port at which the target listens.
    pub port: u16,
}

impl FromStr for ServiceTarget {
    type Err = InvalidService;

    fn from_str(text: &str) -> Result<Self, InvalidService> {
        let target = parse_target(text).ok_or_else(|| InvalidService::Target(text.to_owned()))?;
        target
            .host
            .parse()
            .map_or(Ok(()), weave_types::usable::server)?;
        Ok(target)
    }
}

fn parse_target(text: &str) -> Option<ServiceTarget> {
    let (host, number) = text.rsplit_once(':')?;
    let container = host.strip_prefix("netns:").or(host.strip_prefix("pid:"));
    let name = container.unwrap_or(host);

    let host = match text.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_canonical().to_string(),
        Err(_) if is_safe_name(name) && name.len() <= MAX_NAME => host.to_owned(),
        Err(_) => return None,
    };

    Some(ServiceTarget {
        host,
        port: port(number)?,
    })
}

impl fmt::Display for ServiceTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.parse::<Ipv6Addr>() {
            Ok(ip) => write!(f, "[{ip}]:{}", self.port),
            Err(_) => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

fn port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port != 0)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn notation_round_trips() {
        for text in ["80", "*:80", "eth0.7:53/udp", "192.0.2.1:80/tcp", "[::]:80"] {
            assert_eq!(text.parse::<ListenSpec>().unwrap().to_string(), text);
        }

        for text in [
            "web:80",
            "netns:blue:80",
            "db.example.com.:1",
            "[2001:db8::1]:65535",
        ] {
            assert_eq!(text.parse::<ServiceTarget>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_notation_is_refused() {
        for text in [
            "",
            ":80",
            "a:0",
            "a:65536",
            "a:80/sctp",
            "a\" drop:80",
            "2001:db8::1:80",
            "web",
        ] {
            assert!(
                text.parse::<ListenSpec>().is_err() && text.parse::<ServiceTarget>().is_err(),
                "{text}"
            );
        }

        assert!("0.0.0.0:80".parse::<ServiceTarget>().is_err());
    }
}
