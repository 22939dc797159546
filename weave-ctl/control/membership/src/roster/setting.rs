//! Settings that all hosts of a cluster share. A join token can set these, and no others, on the
//! joining host (wire.md 13.4).

use std::fmt;

use weave_types::address::{Cidr, Ipv6Network};
use weave_types::hostname::Hostname;
use weave_types::trusted::TrustedSubnets;

/// Shared setting with its value. As text it is `NAME=VALUE`, with the name of its launch option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterSetting {
    /// TCP port of the mesh.
    Port(u16),
    /// Allocation range; `None` if allocation is disabled.
    Range(Option<Cidr>),
    DefaultSubnet(Cidr),
    Ipv6Prefix(Ipv6Network),
    /// Domain of WeaveDNS.
    Domain(Hostname),
    TrustedSubnets(TrustedSubnets),
}

impl ClusterSetting {
    /// Returns `None` if no shared setting has this name, or if the value is not of its type.
    #[must_use]
    pub fn parse(name: &str, value: &str) -> Option<Self> {
        Some(match name {
            "port" => Self::Port(value.parse().ok()?),
            "ipalloc-range" if value.is_empty() => Self::Range(None),
            "ipalloc-range" => Self::Range(Some(Cidr::parse_subnet(value).ok()?)),
            "ipalloc-default-subnet" => Self::DefaultSubnet(Cidr::parse_subnet(value).ok()?),
            "ipalloc-range6" => Self::Ipv6Prefix(value.parse().ok()?),
            "dns-domain" => Self::Domain(value.parse().ok()?),
            "trusted-subnets" if !value.is_empty() => Self::TrustedSubnets(value.parse().ok()?),
            _ => return None,
        })
    }

    /// Returns the name that [`Self::parse`] accepts.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Port(_) => "port",
            Self::Range(_) => "ipalloc-range",
            Self::DefaultSubnet(_) => "ipalloc-default-subnet",
            Self::Ipv6Prefix(_) => "ipalloc-range6",
            Self::Domain(_) => "dns-domain",
            Self::TrustedSubnets(_) => "trusted-subnets",
        }
    }

    /// Returns the value that [`Self::parse`] accepts.
    #[must_use]
    pub fn value(&self) -> String {
        match self {
            Self::Port(port) => port.to_string(),
            Self::Range(None) => String::new(),
            Self::Range(Some(subnet)) | Self::DefaultSubnet(subnet) => subnet.to_string(),
            Self::Ipv6Prefix(prefix) => prefix.to_string(),
            Self::Domain(domain) => domain.to_string(),
            Self::TrustedSubnets(subnets) => subnets.texts().collect::<Vec<_>>().join(","),
        }
    }
}

impl fmt::Display for ClusterSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name(), self.value())
    }
}
