//! IPv6 pools of Docker networks (`docker network create --ipv6`). The allocator knows only IPv4 addresses: an
//! allocated IPv4 address stands for the IPv6 address at the same offset in the pool, so that no two hosts use the same
//! IPv6 address.

use std::net::Ipv6Addr;

use weave_types::address::Cidr;
use weave_types::ipv6_range::Ipv6Range;

use super::ipam::AddressBackend;
use super::messages::{PoolData, Request, RequestAddressResponse, RequestPoolResponse};

/// Start of the pool's ID; the allocation range and the prefix follow.
const ID: &str = "weave6-";

/// Subnet of a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ipv6Pool(Ipv6Range);

impl Ipv6Pool {
    /// Reads the pool of a `RequestPool` request; `default` is the pool if the request names none. The IPv4 addresses
    /// that stand for the pool come from the range of `default`, or else from `allocated`.
    ///
    /// # Errors
    /// If the subnet is invalid, or there is no default.
    pub(crate) fn from_request(
        request: &Request,
        allocated: Cidr,
        default: Option<Ipv6Range>,
    ) -> Result<Self, String> {
        if !request.sub_pool.is_empty() {
            return Err(
                "weave allocates IPv6 addresses of the whole subnet: omit --ip-range for IPv6".to_owned(),
            );
        }
        let range = match (request.pool.as_str(), default) {
            ("", None) => {
                return Err(
                    "name the IPv6 subnet with --subnet: weave was launched without --ipalloc-range6"
                        .to_owned(),
                );
            }
            ("", Some(default)) => default,
            (pool, default) => {
                let allocated = default.map_or(allocated, |default| default.range());
                Ipv6Range::new(allocated, pool).map_err(|e| e.to_string())?
            }
        };
        Ok(Self(range))
    }

    /// Parses the result of [`Ipv6Pool::id`]; `None` for the ID of an IPv4 pool.
    pub(crate) fn from_id(id: &str) -> Option<Self> {
        let (range, prefix) = id.strip_prefix(ID)?.split_once('-')?;
        Ipv6Range::new(range.parse().ok()?, prefix).ok().map(Self)
    }

    fn id(self) -> String {
        format!("{ID}{}-{}", self.0.range(), self.0.prefix())
    }

    /// Returns the response to `RequestPool`.
    pub(crate) fn response(self) -> RequestPoolResponse {
        let pool = self.0.prefix().to_string();
        RequestPoolResponse {
            error: "",
            pool_id: self.id(),
            data: PoolData {
                gateway: pool.clone(),
            },
            pool,
        }
    }

    /// Allocates an address, or claims the given one.
    ///
    /// # Errors
    /// If there is no free address, or the given one is in use or outside the allocated part of the pool.
    pub(crate) async fn request<A: AddressBackend>(
        self,
        backend: &A,
        wanted: Option<Ipv6Addr>,
    ) -> Result<RequestAddressResponse, String> {
        let range = self.0.range();
        let taken = match wanted {
            Some(wanted) => {
                let addr = self.0.implied_by(wanted).ok_or_else(|| {
                    let last = Cidr {
                        addr: range.range().end - 1,
                        ..range
                    };
                    let last = self.0.implied(last).map(|last| last.ip().to_string());
                    format!(
                        "{wanted} cannot be allocated: the last address of {} that can is {}",
                        self.0.prefix(),
                        last.unwrap_or_default()
                    )
                })?;
                let cidr = Cidr { addr, ..range };
                backend.claim(cidr).await.map(|()| cidr)?
            }
            None => {
                let allocated = backend.allocate(range).await?;
                Cidr {
                    addr: allocated.addr,
                    ..range
                }
            }
        };
        let address = self.0.implied(taken);
        let address = address.ok_or_else(|| format!("{taken} is outside {range}"))?;
        Ok(RequestAddressResponse {
            error: "",
            address: address.to_string(),
            data: None,
        })
    }

    /// Releases an address. The pool's first address stands for a gateway, and was never allocated.
    ///
    /// # Errors
    /// If the address was not allocated.
    pub(crate) async fn release<A: AddressBackend>(
        self,
        backend: &A,
        released: Option<Ipv6Addr>,
    ) -> Result<(), String> {
        let released = released.filter(|address| *address != self.0.prefix().ip());
        match released.and_then(|address| self.0.implied_by(address)) {
            Some(addr) => backend.release(addr).await,
            None => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn pool(pool: &str, default: bool) -> Result<String, String> {
        let allocated = "10.32.0.0/12".parse().unwrap();
        let default = default.then(|| Ipv6Range::new(allocated, "fd77::/64").unwrap());
        let request = Request {
            pool: pool.to_owned(),
            ..Request::default()
        };
        Ipv6Pool::from_request(&request, allocated, default).map(|pool| pool.id())
    }

    #[test]
    fn pools_survive_the_way_through_their_id() {
        for (given, id) in [
            ("", "weave6-10.32.0.0/12-fd77::/64"),
            ("fd00:2::/64", "weave6-10.32.0.0/12-fd00:2::/64"),
        ] {
            assert_eq!(pool(given, true).as_deref(), Ok(id));
            assert_eq!(Ipv6Pool::from_id(id).unwrap().id(), id);
        }
        assert!(pool("fd00:2::/64", false).is_ok());
        assert!(pool("", false).unwrap_err().contains("--subnet"));
        assert!(pool("fd00:2::/120", true).unwrap_err().contains("too small"));
        for other in [
            "weave-10.32.0.0/12-10.32.0.0/12",
            "weave6-x-fd77::/64",
            "weave6-10.32.0.0/12",
        ] {
            assert_eq!(Ipv6Pool::from_id(other), None);
        }
    }
}
