//! Client of the address allocator: allocates, claims, lists and releases the addresses of one owner (cli.md 3.1).

use serde::Deserialize;
use weave_client::client::{Client, segment};
use weave_endpoints::Wanted;
use weave_linux::{Netlink, ipv6, overlap};
use weave_types::address::{Cidr, IpNetwork, ipv4};

use super::subnets::Subnets;
use super::{Failure, Outcome, note};

/// Response of `GET /ip`: the owners of addresses on this host.
#[derive(Default, Deserialize)]
struct Owners {
    owned: Vec<OwnerRecord>,
}

#[derive(Deserialize)]
struct OwnerRecord {
    containerid: String,
    addrs: Vec<String>,
}

impl Owners {
    /// Addresses of the owner with this ID.
    pub fn addresses_of(&self, id: &str) -> Vec<Cidr> {
        let owned = self.owned.iter().filter(|owner| owner.containerid == id);
        let addrs = owned.flat_map(|owner| &owner.addrs);
        addrs.filter_map(|addr| addr.parse().ok()).collect()
    }
}

/// Prints a warning for each given address that overlaps a route of the host.
pub(super) async fn warn_of_overlaps(wanted: &[Wanted], nl: &Netlink, bridge: &str) {
    // An address that is about to be refused needs no warning.
    for wanted in wanted.iter().filter(|wanted| wanted.check().is_ok()) {
        if let Wanted::Exact(address) = wanted
            && let Err(overlap) = overlap::check_address(nl, *address, &[bridge]).await
        {
            note(&overlap.to_string());
        }
    }
}

/// Owner of addresses that are on no container's interface: `weave:expose`, which stands for this host, or a reservation.
pub(super) struct Owner {
    client: Client,
    id: String,
    path: String,
}

impl Owner {
    pub fn new(client: Client, id: &str) -> Self {
        Self {
            client,
            id: id.to_owned(),
            path: format!("/ip/{}", segment(id)),
        }
    }

    /// Allocates or claims the wanted addresses, and runs `then` with them, in the same order. If anything fails, those
    /// that the owner did not have before are released.
    pub async fn take<T>(
        &self,
        wanted: &[Wanted],
        bridge: &str,
        then: impl AsyncFnOnce(Vec<IpNetwork>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let nl = Netlink::current().await?;
        let before = self.all().await?;
        warn_of_overlaps(wanted, &nl, bridge).await;
        let range = ipv6::range(&nl, bridge).await;
        let take = async {
            let mut addresses = Vec::new();
            for wanted in wanted {
                addresses.push(match *wanted {
                    Wanted::Any(subnet) => self.allocate(subnet).await?.into(),
                    Wanted::Network(ref name) => {
                        let subnet = Subnets::read(&self.client).await?.active(name)?;
                        self.allocate(Some(subnet)).await?.into()
                    }
                    Wanted::Exact(address) => {
                        let checked = range.map_or(Ok(()), |range| range.check_given(address));
                        checked.map_err(Failure::error)?;
                        // The allocator manages only IPv4 addresses.
                        for cidr in ipv4(&[address]) {
                            self.claim(cidr).await?;
                        }
                        address
                    }
                });
            }
            Ok(addresses)
        };
        let done = async { then(self.client.waiting_for_addresses(None, take).await?).await }.await;
        if done.is_err() {
            let after = self.all().await.unwrap_or_default();
            for new in after.into_iter().filter(|cidr| !before.contains(cidr)) {
                // The first error is reported.
                let _ = self.free(new).await;
            }
        }
        done
    }

    fn subnet_path(&self, subnet: Option<Cidr>) -> String {
        subnet.map_or_else(|| self.path.clone(), |subnet| format!("{}/{subnet}", self.path))
    }

    /// Sends a request about a subnet, which needs the allocator.
    async fn call(&self, method: &str, subnet: Option<Cidr>) -> Result<String, Failure> {
        let body = self
            .client
            .call_optional(method, &self.subnet_path(subnet))
            .await?;
        Ok(body.ok_or(weave_endpoints::Error::NoAllocation)?)
    }

    async fn allocate(&self, subnet: Option<Cidr>) -> Result<Cidr, Failure> {
        let body = self.call("POST", subnet).await?;
        body.parse()
            .map_err(|_| failure!("no address was allocated: {body}"))
    }

    /// Claims a given address. Without IPAM the address is used unchecked.
    async fn claim(&self, cidr: Cidr) -> Outcome {
        let path = self.subnet_path(Some(cidr));
        match self.client.request("PUT", &path, &[]).await {
            Ok(reply) if reply.status == 404 => Ok(()),
            // Success has status 204. Status 200 comes with the text "cancelled".
            Ok(reply) if reply.status == 200 => Err(Failure::error(reply.body)),
            response => self.client.outcome(response).map(drop),
        }
    }

    /// Addresses of the owner in the subnet, or in the default subnet.
    pub async fn lookup(&self, subnet: Option<Cidr>) -> Result<Vec<Cidr>, Failure> {
        let body = self.call("GET", subnet).await?;
        let cidrs: Result<Vec<Cidr>, _> = body.split_whitespace().map(str::parse).collect();
        cidrs.map_err(Failure::error)
    }

    /// Addresses of the owner in all subnets; none without an allocator.
    async fn all(&self) -> Result<Vec<Cidr>, Failure> {
        let body = self.client.call_optional("GET", "/ip").await?;
        let owners = body.and_then(|body| serde_json::from_str::<Owners>(&body).ok());
        Ok(owners.unwrap_or_default().addresses_of(&self.id))
    }

    /// Releases an address. It is not an error if the address is not allocated.
    ///
    /// # Errors
    /// If the daemon cannot save the change: the address stays allocated, and can be released later.
    pub async fn free(&self, cidr: Cidr) -> Outcome {
        let path = format!("{}/{}", self.path, std::net::Ipv4Addr::from(cidr.addr));
        match self.client.request("DELETE", &path, &[]).await {
            Ok(reply) if reply.status == 503 => Err(Failure::error(reply.body)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tempfile::TempDir;
    use weave_api::for_tests::{bare_config, config, router, start};
    use weave_http::{Listener, serve};

    use super::*;

    /// Serves the routes until the test ends. Returns the run directory, which has the socket.
    async fn control(routes: axum::Router) -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        let listener = Listener::bind(&socket(&directory)).await.unwrap().unwrap();
        tokio::spawn(serve(listener, routes, std::future::pending()));
        directory
    }

    fn socket(server: &TempDir) -> String {
        server.path().join("s").display().to_string()
    }

    fn owner(server: &TempDir, id: &str) -> Owner {
        Owner::new(Client::new(&socket(server), server.path()), id)
    }

    #[tokio::test]
    async fn requests_to_the_allocator() {
        let server = control(router(&start(config()))).await;
        let x1 = owner(&server, "x1");
        assert_eq!(x1.allocate(None).await.unwrap().to_string(), "10.32.0.1/12");
        let subnet = "10.99.0.0/24".parse().unwrap();
        let failure = x1.allocate(Some(subnet)).await.unwrap_err();
        assert_eq!(
            failure,
            Failure::new(1, "range 10.99.0.0/24 out of bounds: 10.32.0.0/12\n")
        );
        assert_eq!(x1.lookup(None).await.unwrap().len(), 1);
        x1.claim("10.33.1.1/12".parse().unwrap()).await.unwrap();
        x1.free("10.33.1.1/12".parse().unwrap()).await.unwrap();
        owner(&server, "x2")
            .claim("10.33.7.7/12".parse().unwrap())
            .await
            .unwrap();
        let taken = owner(&server, "x3")
            .claim("10.33.7.7/12".parse().unwrap())
            .await
            .unwrap_err();
        assert_eq!(
            taken.text,
            "Unable to claim: address 10.33.7.7/12 is already owned by x2\n"
        );
    }

    #[tokio::test]
    async fn without_ipam_only_given_addresses_work() {
        let server = control(router(&start(bare_config()))).await;
        let owner = owner(&server, "c");
        owner.claim("10.33.1.1/12".parse().unwrap()).await.unwrap();
        let text = "IP address allocation must be enabled to use 'net:'";
        assert_eq!(owner.allocate(None).await.unwrap_err(), Failure::new(1, text));
        assert_eq!(owner.lookup(None).await.unwrap_err(), Failure::new(1, text));
    }
}
