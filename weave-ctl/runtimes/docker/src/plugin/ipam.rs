//! IPAM driver: address pools of Docker networks, backed by the weave allocator (control.md 4.9).
//!
//! The allocator knows only IPv4 addresses. In an IPv6 pool (`docker network create --ipv6`), an allocated IPv4 address
//! stands for the IPv6 address at the same offset, so that no two hosts use the same one.

use std::fmt;
use std::net::IpAddr;

use weave_types::address::{Address, Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;

use super::Refusal;
use super::backend::Backend;
use super::server::Request;

/// Addresses of a Docker network. Its text is the ID by which Docker refers to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pool {
    /// Subnet, and the range within it to allocate from.
    V4(Cidr, Cidr),
    V6(Ipv6Range),
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4(subnet, range) => write!(f, "weave-{subnet}-{range}"),
            Self::V6(range) => write!(f, "weave6-{}-{}", range.range(), range.prefix()),
        }
    }
}

impl Pool {
    /// Reads the pool of `RequestPool`. The defaults stand in for a subnet that the request does not name.
    pub(super) fn from_request(
        request: &Request,
        default: Cidr,
        default6: Option<Ipv6Range>,
    ) -> Result<Self, Refusal> {
        let parse = |text: &str, default| match text {
            "" => Ok(default),
            text => Cidr::parse_subnet(text),
        };
        let pool = request.pool.as_str();
        if !request.v6 {
            let subnet = parse(pool, default)?;
            return Ok(Self::V4(subnet, parse(&request.sub_pool, subnet)?));
        }
        if !request.sub_pool.is_empty() {
            return Err(Refusal::Ipv6Range);
        }
        if pool.is_empty() {
            return default6.map(Self::V6).ok_or(Refusal::NoIpv6Subnet);
        }
        let range = default6.map_or(default, |all| all.range());
        Ok(Self::V6(Ipv6Range::new(range, pool)?))
    }

    /// Parses the ID of a pool.
    pub(super) fn from_id(id: &str, default: Cidr) -> Result<Self, Refusal> {
        let parse = || match Vec::from_iter(id.split('-'))[..] {
            // The only pool before Weave Net 1.2.
            ["weavepool"] => Some(Self::V4(default, default)),
            ["weave", subnet, range] => Some(Self::V4(subnet.parse().ok()?, range.parse().ok()?)),
            ["weave6", range, prefix] => Ipv6Range::new(range.parse().ok()?, prefix).ok().map(Self::V6),
            _ => None,
        };
        parse().ok_or_else(|| Refusal::Pool(id.to_owned()))
    }

    /// Returns the subnet. Docker gets it in place of a gateway, so that it allocates no address for one.
    pub(super) fn subnet(self) -> IpNetwork {
        match self {
            Self::V4(subnet, _) => subnet.into(),
            Self::V6(range) => IpNetwork::V6(range.prefix()),
        }
    }

    /// Returns the allocator's address for an address of the pool; `None` if it has none.
    fn to_allocator(self, ip: IpAddr) -> Option<Address> {
        match (self, ip) {
            (Self::V4(..), IpAddr::V4(ip)) => Some(ip.into()),
            (Self::V6(range), IpAddr::V6(ip)) => range.implied_by(ip),
            _ => None,
        }
    }

    /// Returns the address of the pool for which an address of the allocator stands.
    fn to_docker(self, addr: Address) -> Option<IpNetwork> {
        let within = |subnet| Cidr { addr, ..subnet };
        match self {
            Self::V4(subnet, _) => Some(within(subnet).into()),
            Self::V6(range) => range.implied(within(range.range())).map(IpNetwork::V6),
        }
    }

    /// Handles `RequestAddress`: claims the address `wanted`, or allocates one if that is empty. `docker` is the
    /// address of the engine.
    pub(super) async fn take(
        self,
        backend: &impl Backend,
        wanted: &str,
        docker: &str,
    ) -> Result<IpNetwork, Refusal> {
        let (subnet, range, docker) = match self {
            Self::V4(subnet, range) => (subnet, range, docker),
            Self::V6(range) => (range.range(), range.range(), ""),
        };
        let addr = match parse_address(wanted)? {
            Some(ip) => {
                let last = self.to_docker(subnet.range().end - 1).unwrap_or(self.subnet());
                let addr = self.to_allocator(ip).ok_or(Refusal::Beyond(ip, last.ip()))?;
                backend.claim(Cidr { addr, ..subnet }).await.map(|()| addr)?
            }
            None => backend.allocate(range, docker).await?.addr,
        };
        self.to_docker(addr)
            .ok_or_else(|| Refusal::Pool(self.to_string()))
    }

    /// Handles `ReleaseAddress`. The subnet's own address stands for the gateway, and was never allocated.
    pub(super) async fn release(self, backend: &impl Backend, address: &str) -> Result<(), Refusal> {
        let released = parse_address(address)?.filter(|ip| *ip != self.subnet().ip());
        match released.and_then(|ip| self.to_allocator(ip)) {
            Some(addr) => backend.release(addr).await,
            None => Ok(()),
        }
    }
}

/// Parses an address, to which Docker may append a prefix length.
fn parse_address(text: &str) -> Result<Option<IpAddr>, Refusal> {
    let invalid = |_| Refusal::Address("IP", text.to_owned());
    let bare = text.split('/').next().filter(|bare| !bare.is_empty());
    bare.map(str::parse).transpose().map_err(invalid)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn default() -> Cidr {
        "10.32.0.0/12".parse().unwrap()
    }

    fn pool(pool: &str, sub_pool: &str, v6: bool, has_default6: bool) -> Result<String, String> {
        let request = Request {
            pool: pool.to_owned(),
            sub_pool: sub_pool.to_owned(),
            v6,
            ..Request::default()
        };
        let default6 = has_default6.then(|| Ipv6Range::new(default(), "fd77::/64").unwrap());
        let pool = Pool::from_request(&request, default(), default6);
        pool.map(|pool| pool.to_string())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn pools_survive_the_way_through_their_id() {
        for (given, sub, v6, id) in [
            ("", "", false, "weave-10.32.0.0/12-10.32.0.0/12"),
            ("10.40.0.0/24", "", false, "weave-10.40.0.0/24-10.40.0.0/24"),
            (
                "10.40.0.0/24",
                "10.40.0.128/25",
                false,
                "weave-10.40.0.0/24-10.40.0.128/25",
            ),
            ("", "", true, "weave6-10.32.0.0/12-fd77::/64"),
            ("fd00:2::/64", "", true, "weave6-10.32.0.0/12-fd00:2::/64"),
        ] {
            assert_eq!(pool(given, sub, v6, true).unwrap(), id);
            assert_eq!(
                Pool::from_id(id, "10.0.0.0/8".parse().unwrap())
                    .unwrap()
                    .to_string(),
                id
            );
        }
        assert_eq!(
            Pool::from_id("weavepool", default()).unwrap(),
            Pool::V4(default(), default())
        );
    }

    #[test]
    fn invalid_pools_are_refused() {
        assert!(pool("10.40.0.1/24", "", false, false).is_err());
        assert!(pool("fd00::/64", "", false, false).is_err());
        assert!(pool("fd00:2::/64", "", true, false).is_ok());
        assert!(pool("", "", true, false).unwrap_err().contains("--subnet"));
        assert!(
            pool("fd00:2::/120", "", true, true)
                .unwrap_err()
                .contains("too small")
        );
        for bad in [
            "",
            "weave-",
            "weave-10.0.0.0/8",
            "weave-x-10.0.0.0/8",
            "weave6-x-fd77::/64",
            "other",
        ] {
            let error = Pool::from_id(bad, default()).unwrap_err();
            assert_eq!(error.to_string(), format!("Unrecognized pool ID: {bad}"));
        }
    }
}
