//! IPAM driver: address pools of Docker networks, backed by the weave allocator (control.md 4.9).

use std::net::Ipv4Addr;
use std::str::FromStr;

use weave_types::address::{Address, Cidr};
use weave_types::ipv6_range::Ipv6Range;

use super::ipv6_pool::Ipv6Pool;
use super::messages::{PoolData, Request, RequestAddressResponse, RequestPoolResponse};

/// ID of the only pool before Weave Net 1.2.
const OLD_POOL: &str = "weavepool";

/// Address allocator for Docker networks. Its errors are texts that Docker shows to the user.
pub trait AddressBackend: Clone + Send + Sync + 'static {
    /// True in the standby process, which answers Docker while the daemon does not run. That process neither allocates
    /// addresses nor creates interfaces.
    const STANDBY: bool = false;
    /// Returns the subnet of networks that do not name one, or `None` if address allocation is off.
    fn default_subnet(&self) -> Option<Cidr>;
    /// Returns the range of the IPv6 addresses that the allocated addresses imply; `None` for IPv4 only.
    fn ipv6_range(&self) -> Option<Ipv6Range> {
        None
    }
    /// Waits until network policy applies to a new port (the host end of a container's interface), or refuses the port.
    fn admit(&self, _port: &str) -> impl Future<Output = Result<(), String>> + Send {
        std::future::ready(Ok(()))
    }
    /// Claims a specific address.
    fn claim(&self, cidr: Cidr) -> impl Future<Output = Result<(), String>> + Send;
    /// Allocates an address of a range.
    fn allocate(&self, range: Cidr) -> impl Future<Output = Result<Cidr, String>> + Send;
    /// Releases an address.
    fn release(&self, addr: Address) -> impl Future<Output = Result<(), String>> + Send;
}

/// Subnet of a network, and the range within it to allocate from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pool {
    subnet: Cidr,
    range: Cidr,
}

impl Pool {
    /// Reads the pool of a `RequestPool` request. `default` is the subnet if the request names none.
    ///
    /// # Errors
    /// Fails if the subnet or the range is invalid.
    pub(crate) fn from_request(request: &Request, default: Cidr) -> Result<Self, String> {
        let parse = |text: &str, default| match text {
            "" => Ok(default),
            text => Cidr::parse_subnet(text).map_err(|e| e.to_string()),
        };
        let subnet = parse(&request.pool, default)?;
        let range = parse(&request.sub_pool, subnet)?;
        Ok(Self { subnet, range })
    }

    /// Parses the result of [`Pool::id`].
    ///
    /// # Errors
    /// Fails if the ID is invalid.
    pub(crate) fn from_id(id: &str, default: Cidr) -> Result<Self, String> {
        if id == OLD_POOL {
            return Ok(Self {
                subnet: default,
                range: default,
            });
        }
        let parts = id.strip_prefix("weave-").and_then(|rest| rest.split_once('-'));
        let parsed = parts.and_then(|(subnet, range)| {
            Some(Self {
                subnet: subnet.parse().ok()?,
                range: range.parse().ok()?,
            })
        });
        parsed.ok_or_else(|| format!("Unrecognized pool ID: {id}"))
    }

    /// Returns the ID by which Docker refers to the pool.
    #[must_use]
    pub(crate) fn id(&self) -> String {
        format!("weave-{}-{}", self.subnet, self.range)
    }

    /// Returns the response to `RequestPool`.
    #[must_use]
    pub(crate) fn response(&self) -> RequestPoolResponse {
        RequestPoolResponse {
            error: "",
            pool_id: self.id(),
            pool: self.subnet.to_string(),
            data: PoolData {
                gateway: self.subnet.to_string(),
            },
        }
    }
}

/// Handles `RequestAddress`.
///
/// # Errors
/// Fails if the range has no free address, or the requested address is in use.
pub(crate) async fn request<A: AddressBackend>(
    backend: &A,
    request: &Request,
) -> Result<RequestAddressResponse, String> {
    if let Some(pool) = Ipv6Pool::from_id(&request.pool_id) {
        return pool.request(backend, address(&request.address)?).await;
    }
    let pool = Pool::from_id(&request.pool_id, default_subnet(backend)?)?;
    let wanted: Option<Ipv4Addr> = address(&request.address)?;
    let prefix_len = pool.subnet.prefix_len;
    let taken = match wanted {
        Some(addr) => {
            let cidr = Cidr {
                addr: addr.into(),
                prefix_len,
            };
            backend.claim(cidr).await?;
            cidr
        }
        None => Cidr {
            prefix_len,
            ..backend.allocate(pool.range).await?
        },
    };
    Ok(RequestAddressResponse {
        error: "",
        address: taken.to_string(),
        data: None,
    })
}

/// Handles `ReleaseAddress`.
///
/// # Errors
/// Fails if the address was not allocated.
pub(crate) async fn release<A: AddressBackend>(backend: &A, request: &Request) -> Result<(), String> {
    if let Some(pool) = Ipv6Pool::from_id(&request.pool_id) {
        return pool.release(backend, address(&request.address)?).await;
    }
    let pool = Pool::from_id(&request.pool_id, default_subnet(backend)?)?;
    let released: Option<Ipv4Addr> = address(&request.address)?;
    // Docker was given the subnet's own address as a gateway. That address was never allocated.
    let placeholder = Ipv4Addr::from(pool.subnet.addr);
    match released {
        Some(addr) if addr != placeholder => backend.release(addr.into()).await,
        _ => Ok(()),
    }
}

/// Returns the default subnet.
///
/// # Errors
/// Fails if address allocation is off.
pub(crate) fn default_subnet<A: AddressBackend>(backend: &A) -> Result<Cidr, String> {
    let subnet = backend.default_subnet();
    subnet.ok_or_else(|| "IP address allocation is disabled".to_owned())
}

/// Parses an address, to which Docker may append a prefix length.
fn address<T: FromStr>(text: &str) -> Result<Option<T>, String> {
    let bare = text.split('/').next().unwrap_or_default();
    match bare {
        "" => Ok(None),
        bare => bare
            .parse()
            .map(Some)
            .map_err(|_| format!("invalid IP address: {text}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn cidr(text: &str) -> Cidr {
        text.parse().unwrap()
    }

    fn pool(pool: &str, sub_pool: &str) -> Result<String, String> {
        let request = Request {
            pool: pool.to_owned(),
            sub_pool: sub_pool.to_owned(),
            ..Request::default()
        };
        Pool::from_request(&request, cidr("10.32.0.0/12")).map(|pool| pool.id())
    }

    #[test]
    fn pools_survive_the_way_through_their_id() {
        for (given, sub, id) in [
            ("", "", "weave-10.32.0.0/12-10.32.0.0/12"),
            ("10.40.0.0/24", "", "weave-10.40.0.0/24-10.40.0.0/24"),
            (
                "10.40.0.0/24",
                "10.40.0.128/25",
                "weave-10.40.0.0/24-10.40.0.128/25",
            ),
        ] {
            assert_eq!(pool(given, sub).as_deref(), Ok(id));
            assert_eq!(Pool::from_id(id, cidr("10.0.0.0/8")).unwrap().id(), id);
        }
        assert!(pool("10.40.0.1/24", "").is_err());
        assert!(pool("fd00::/64", "").is_err());
        let old = Pool::from_id("weavepool", cidr("10.32.0.0/12")).unwrap();
        assert_eq!(old.range, cidr("10.32.0.0/12"));
        for bad in ["", "weave-", "weave-10.0.0.0/8", "weave-x-10.0.0.0/8", "other"] {
            let error = Pool::from_id(bad, cidr("10.32.0.0/12")).unwrap_err();
            assert_eq!(error, format!("Unrecognized pool ID: {bad}"));
        }
    }
}
