//! Client of the address allocator: allocates, claims, lists and releases the addresses of one owner (cli.md 3.1).

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Deserialize;
use weave_net::{Netlink, ipv6, overlap};
use weave_types::address::{Address, Cidr, IpNetwork, ipv4};

use super::address::AddressArg;
use super::client::{Client, DISABLED, segment};
use super::{Failure, Outcome, note};

/// Form field that makes the daemon check with Docker that the container is alive.
pub(super) fn check_alive(in_docker: bool) -> &'static [(&'static str, &'static str)] {
    if in_docker {
        &[("check-alive", "true")]
    } else {
        &[]
    }
}

/// Response of `GET /ip`: the owners of addresses on this host.
#[derive(Default, Deserialize)]
pub(super) struct Owners {
    owned: Vec<OwnerRecord>,
}

#[derive(Deserialize)]
struct OwnerRecord {
    containerid: String,
    addrs: Vec<String>,
}

impl Owners {
    /// IDs of all owners.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.owned.iter().map(|owner| owner.containerid.as_str())
    }

    /// Addresses of the owner with this ID.
    pub fn addresses_of(&self, id: &str) -> Vec<Cidr> {
        let owned = self.owned.iter().filter(|owner| owner.containerid == id);
        let addrs = owned.flat_map(|owner| &owner.addrs);
        addrs.filter_map(|addr| addr.parse().ok()).collect()
    }
}

/// Owner of addresses: a container, or `weave:expose`, which stands for this host.
pub(super) struct Owner {
    client: Client,
    id: String,
    path: String,
    form: Vec<(&'static str, &'static str)>,
    /// Process ID of this command, if the addresses are about to be attached to an interface.
    attaching: Option<String>,
    /// Time limit of the wait for addresses.
    limit: Option<Duration>,
}

impl Owner {
    /// Creates an owner. With `in_docker`, the allocator asks Docker whether the container is alive.
    pub fn new(client: Client, id: &str, in_docker: bool) -> Self {
        Self {
            client,
            id: id.to_owned(),
            path: format!("/ip/{}", segment(id)),
            form: check_alive(in_docker).to_vec(),
            attaching: None,
            limit: None,
        }
    }

    /// Makes the daemon release new addresses if this command dies before the container has them. The wait for them
    /// ends after `limit`, unless that is zero.
    pub fn attaching(self, limit: Duration) -> Self {
        Self {
            limit: Some(limit).filter(|limit| !limit.is_zero()),
            attaching: Some(std::process::id().to_string()),
            ..self
        }
    }

    fn form(&self) -> Vec<(&str, &str)> {
        let attaching = self.attaching.as_deref().map(|pid| ("attaching", pid));
        self.form.iter().copied().chain(attaching).collect()
    }

    /// Allocates or claims the wanted addresses and returns them in the same order.
    pub async fn take(
        &self,
        wanted: Vec<AddressArg>,
        nl: &Netlink,
        bridge: &str,
    ) -> Result<Vec<IpNetwork>, Failure> {
        let taken = self.take_silently(wanted, nl, bridge);
        self.client.waiting_for_addresses(self.limit, taken).await
    }

    async fn take_silently(
        &self,
        wanted: Vec<AddressArg>,
        nl: &Netlink,
        bridge: &str,
    ) -> Result<Vec<IpNetwork>, Failure> {
        let range = ipv6::range(nl, bridge).await;
        let mut addrs = Vec::new();
        for address in wanted {
            match address {
                AddressArg::Net(subnet) => addrs.push(self.allocate(subnet).await?.into()),
                AddressArg::Plain(address) => {
                    if let Some(range) = range {
                        range
                            .check_given(address)
                            .map_err(|e| Failure::new(1, e.to_string()))?;
                    }
                    if let Err(e) = overlap::check_address(nl, address, &[bridge]).await {
                        note(&e.to_string());
                    }
                    // The allocator manages only IPv4 addresses.
                    for cidr in ipv4(&[address]) {
                        self.claim(cidr).await?;
                    }
                    addrs.push(address);
                }
            }
        }
        Ok(addrs)
    }

    fn subnet_path(&self, subnet: Option<Cidr>) -> String {
        subnet.map_or_else(|| self.path.clone(), |subnet| format!("{}/{subnet}", self.path))
    }

    async fn allocate(&self, subnet: Option<Cidr>) -> Result<Cidr, Failure> {
        let body = self
            .client
            .call("POST", &self.subnet_path(subnet), &self.form())
            .await
            .map_err(|failure| {
                if failure.code == DISABLED {
                    no_ipam()
                } else {
                    failure
                }
            })?;
        body.parse()
            .map_err(|_| Failure::new(1, format!("no address was allocated: {body}")))
    }

    /// Claims a given address. Without IPAM, or without a daemon, the address is used unchecked.
    async fn claim(&self, cidr: Cidr) -> Outcome {
        match self
            .client
            .request("PUT", &self.subnet_path(Some(cidr)), &self.form())
            .await
        {
            Ok(reply) if reply.status == 404 => Ok(()),
            // Success has status 204. Status 200 comes with the text "cancelled".
            Ok(reply) if reply.status == 200 => Err(Failure::new(1, reply.body)),
            Err(_) => Ok(()),
            response => self.client.outcome(response).map(drop),
        }
    }

    /// Addresses of the owner in the subnet, or in the default subnet.
    pub async fn lookup(&self, subnet: Option<Cidr>) -> Result<Vec<Cidr>, Failure> {
        let body = match self.client.call("GET", &self.subnet_path(subnet), &[]).await {
            Err(failure) if failure.code == DISABLED => return Err(no_ipam()),
            response => response?,
        };
        let cidrs: Result<Vec<Cidr>, _> = body.split_whitespace().map(str::parse).collect();
        cidrs.map_err(|e| Failure::new(1, e.to_string()))
    }

    /// Addresses of the owner in all subnets; `None` without an allocator or a daemon.
    pub async fn all(&self) -> Option<BTreeSet<Address>> {
        let reply = self.client.request("GET", "/ip", &[]).await.ok()?;
        let owners: Owners = serde_json::from_str(&reply.body).ok()?;
        Some(
            owners
                .addresses_of(&self.id)
                .iter()
                .map(|cidr| cidr.addr)
                .collect(),
        )
    }

    /// Releases an address. It is not an error if the address is not allocated.
    ///
    /// # Errors
    /// If the daemon cannot save the change: the address stays allocated, and can be released later.
    pub async fn free(&self, cidr: Cidr) -> Outcome {
        let path = format!("{}/{}", self.path, std::net::Ipv4Addr::from(cidr.addr));
        match self.client.request("DELETE", &path, &[]).await {
            Ok(reply) if reply.status == 503 => Err(Failure::new(1, reply.body)),
            _ => Ok(()),
        }
    }
}

fn no_ipam() -> Failure {
    Failure::new(1, "IP address allocation must be enabled to use 'net:'")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_api::double::Double;
    use weave_testkit::golden;

    use super::super::tests::control;
    use super::*;

    fn owner(server: &super::super::tests::Control, id: &str) -> Owner {
        Owner::new(server.client(), id, true)
    }

    #[tokio::test]
    async fn requests_to_the_allocator() {
        let double = Double::new(golden::report("04-three-dns.h1"));
        double.own("x1", "10.32.0.2/12");
        let server = control(&double).await;
        let x1 = owner(&server, "x1");
        assert_eq!(x1.allocate(None).await.unwrap().to_string(), "10.32.0.2/12");
        let subnet = "10.99.0.0/24".parse().unwrap();
        let failure = x1.allocate(Some(subnet)).await.unwrap_err();
        assert_eq!(
            failure,
            Failure::new(1, "range 10.99.0.0/24 out of bounds: 10.32.0.0/12\n")
        );
        assert_eq!(x1.lookup(None).await.unwrap().len(), 1);
        x1.claim("10.33.1.1/12".parse().unwrap()).await.unwrap();
        x1.free("10.33.1.1/12".parse().unwrap()).await.unwrap();
        let taken = owner(&server, "x3")
            .claim("10.33.7.7/12".parse().unwrap())
            .await
            .unwrap_err();
        assert_eq!(
            taken.text,
            "Unable to claim: address 10.33.7.7/12 is already owned by x2\n"
        );
        let cancelled = owner(&server, "cancelled").allocate(None).await.unwrap_err();
        assert_eq!(cancelled, Failure::new(1, "no address was allocated: cancelled"));
        assert_eq!(
            double.calls(),
            [
                "allocate x1 None true",
                "allocate x1 Some(Cidr { addr: 174260224, prefix_len: 24 }) true",
                "claim x1 10.33.1.1/12 true false",
                "free x1 10.33.1.1",
                "claim x3 10.33.7.7/12 true false",
                "allocate cancelled None true",
            ]
        );
    }

    #[tokio::test]
    async fn without_ipam_only_given_addresses_work() {
        let server = control(&Double::without_ipam()).await;
        let owner = owner(&server, "c");
        owner.claim("10.33.1.1/12".parse().unwrap()).await.unwrap();
        let text = "IP address allocation must be enabled to use 'net:'";
        assert_eq!(owner.allocate(None).await.unwrap_err(), Failure::new(1, text));
        assert_eq!(owner.lookup(None).await.unwrap_err(), Failure::new(1, text));
    }
}
