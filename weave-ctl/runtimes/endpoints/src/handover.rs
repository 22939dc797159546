//! Passes addresses to a running container of the same service (control.md 4.14).
//!
//! [`Endpoints::hand_over`] does so while the old container still runs. Both then have the address,
//! and the marks on their ports tell the BPF programs which one gets new connections.
//! [`Endpoints::inherit`] does so for addresses that no container has any more.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weave_container_net::former_addresses;
use weave_host_net::marks::DeviceMark;
use weave_netlink::NetError;
use weave_types::address::{IpNetwork, ipv4};

use crate::replicas::{ComposeService, HandOver, HandedOver, InheritAddresses, Replicas};
use crate::{Endpoints, EndpointsState, Error, InterfaceRequest, Record, Runtime};

/// Number of former addresses at which a container gives up the oldest for another. It only gains
/// one if its service loses a replica.
const MAX_FORMER: usize = 16;
/// Time limit for another host to give up an address.
const CLAIM_TIME: Duration = Duration::from_secs(20);
/// Time limit for Docker to describe a container that has just started.
const DESCRIPTION_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Chooses the interface that is to answer at an address: the one that has it, else one whose own
/// address no client knows yet, else the listed one with the fewest.
fn heir_of(address: IpNetwork, candidates: Vec<Record>) -> Option<Record> {
    let is_on_network = |record: &Record| {
        let own = record.networks();
        record.is_described() && own.iter().any(|own| own.contains(address.ip()))
    };

    candidates
        .into_iter()
        .filter(is_on_network)
        .min_by_key(|record| {
            (
                !record.has_address(address.ip()),
                !record.is_newcomer,
                record.container.is_unlisted,
                record.inherited.len(),
            )
        })
}

impl Endpoints {
    /// Returns the addresses at which clients may know the containers of a project.
    pub async fn replicas(&self, project: &str) -> Replicas {
        let is_own = |service: &ComposeService| service.project == project;
        let records = self
            .records(|record| record.container.replica_of.as_ref().is_some_and(is_own))
            .await;

        let mut addresses = BTreeMap::<String, Vec<IpNetwork>>::new();
        let present = records
            .iter()
            .filter(|record| record.runtime == Runtime::Plugin && record.is_described())
            .map(|record| (record.container.id.clone(), record.known_addresses()));
        for (id, known) in present.chain(self.0.past_addresses(is_own)) {
            addresses.entry(id).or_default().extend(known);
        }

        Replicas {
            addresses,
            held: (self.0.holds.lock().keys())
                .filter(|service| is_own(service))
                .map(|service| service.name.clone())
                .collect(),
            retry_times: self.0.retry_times(project),
        }
    }

    /// Gives a service's containers the addresses that none of them has.
    ///
    /// # Errors
    /// The first failure, such as an address that is in use. The other addresses are still tried.
    pub async fn inherit(&self, request: InheritAddresses) -> Result<(), Error> {
        let mut result = Ok(());

        for address in ipv4(&request.addresses).map(IpNetwork::from) {
            let inherited = async {
                let heir = self.find_heir(&request.service, address, &[]).await?;
                match heir.filter(|heir| !heir.has_address(address.ip())) {
                    Some(_) if self.0.is_attached(address.ip()).await? => {
                        Err(Error::NotVacant(address.ip()))
                    }
                    Some(heir) => self.bequeath(&heir, address).await,
                    None => Ok(()),
                }
            };
            result = result.and(inherited.await);
        }

        result
    }

    /// Sends the new connections of some containers to the other containers of their services.
    ///
    /// # Errors
    /// If a container has ended, the kernel refuses, or the daemon stops.
    pub async fn hand_over(&self, request: HandOver) -> Result<HandedOver, Error> {
        let ids = &request.containers;
        let givers = self.records(|record| ids.contains(&record.container.id));
        let mut transfers = Vec::new();
        for giver in givers.await {
            let addresses = giver.known_addresses().into_iter();
            transfers.extend(addresses.map(|address| (giver.clone(), address)));
        }

        if !transfers.is_empty() && self.control().host.check_isolation().await.is_err() {
            return Ok(HandedOver { is_done: false });
        }

        // A marked heir gets an address without attracting its traffic.
        let (mut yielding, mut heirs) = (BTreeSet::new(), BTreeSet::new());
        for (giver, address) in &transfers {
            let Some(service) = &giver.container.replica_of else {
                continue;
            };
            let Some(heir) = self.find_heir(service, *address, ids).await? else {
                continue;
            };

            if !heir.has_address(address.ip()) {
                self.set_yielding(heir.key(), true).await?;
                self.bequeath(&heir, *address).await?;
            }
            yielding.insert(giver.key());
            heirs.insert(heir.key().to_owned());
        }

        for key in yielding {
            self.set_yielding(key, true).await?;
        }
        for key in &heirs {
            self.set_yielding(key, false).await?;
        }
        for heir in self.0.select(|record| heirs.contains(record.key())) {
            self.0.announce(&heir).await?;
        }

        Ok(HandedOver { is_done: true })
    }

    /// Like [`heir_of`], among the containers of a service other than `givers`.
    async fn find_heir(
        &self,
        service: &ComposeService,
        address: IpNetwork,
        givers: &[String],
    ) -> Result<Option<Record>, Error> {
        let is_awaited = |record: &Record| {
            let own = record.networks();
            !record.is_described() && own.iter().any(|own| own.contains(address.ip()))
        };

        let deadline = Instant::now() + DESCRIPTION_TIME;
        while !self.records(is_awaited).await.is_empty() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }

        let mut candidates = self.0.attached_replicas(service).await?;
        candidates.retain(|record| !givers.contains(&record.container.id));
        Ok(heir_of(address, candidates))
    }

    async fn bequeath(&self, heir: &Record, address: IpNetwork) -> Result<(), Error> {
        let slot = self.lock(heir.key()).await;

        let extra = heir
            .inherited
            .iter()
            .find(|own| Some(**own) != heir.lasting);
        if let Some(oldest) = extra.filter(|_| heir.inherited.len() >= MAX_FORMER) {
            slot.give_up_former(&[*oldest]).await?;
        }

        let request = InterfaceRequest {
            inherits: Some(address),
            timeout: Some(CLAIM_TIME),
            ..slot.record().ok_or(NetError::NotAttached)?.into()
        };
        slot.attach(request).await?.log();
        Ok(())
    }

    /// Returns when the BPF programs act on the mark. A container that has ended needs none.
    async fn set_yielding(&self, key: &str, is_yielding: bool) -> Result<(), Error> {
        let slot = self.lock(key).await;
        let (Some(record), Some(port)) = (slot.record(), slot.port().await?) else {
            return Ok(());
        };

        DeviceMark::Yielding
            .set(&self.0.nl, &port, is_yielding)
            .await?;
        self.control().host.settle().await?;
        self.0.enforce(&record, None).await.map(drop)
    }
}

impl EndpointsState {
    /// Returns the plugin's interfaces of a service whose ports exist.
    pub(crate) async fn attached_replicas(
        &self,
        service: &ComposeService,
    ) -> Result<Vec<Record>, NetError> {
        self.attached(|record| {
            record.runtime == Runtime::Plugin
                && record.container.replica_of.as_ref() == Some(service)
        })
        .await
    }

    /// Returns whether an interface whose port exists has an address.
    pub(crate) async fn is_attached(&self, ip: IpAddr) -> Result<bool, NetError> {
        let owners = self.attached(|record| record.has_address(ip)).await?;
        Ok(!owners.is_empty())
    }

    async fn attached(&self, is_wanted: impl Fn(&Record) -> bool) -> Result<Vec<Record>, NetError> {
        let mut attached = Vec::new();

        for record in self.select(|record| !record.port.is_empty() && is_wanted(record)) {
            let port = self.nl.find_link(&record.port).await?;
            attached.extend(port.is_some_and(|port| record.has(&port)).then_some(record));
        }
        Ok(attached)
    }

    /// Draws the traffic for the addresses of an ended container to those that have shared them.
    pub(crate) async fn reclaim_shared(&self, ended: &Record) {
        let addresses = ended.networks();
        let sharers = self.select(|other| {
            other.key() != ended.key() && addresses.iter().any(|own| other.has_address(own.ip()))
        });

        for sharer in sharers {
            if let Err(error) = self.announce(&sharer).await {
                tracing::debug!(%error, "cannot announce an address that was shared");
            }
        }
    }

    async fn announce(&self, record: &Record) -> Result<(), NetError> {
        let Some(namespace) = &record.container.namespace else {
            return Ok(());
        };
        let ns = namespace.open().await?.ok_or(NetError::NotAttached)?;

        let addresses = self.all_addresses(record);
        let addresses = addresses.iter().map(IpNetwork::ip).collect();
        former_addresses::announce(&ns, &self.nl.link(&record.port).await?, addresses).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Assigned;

    fn replica(name: &str, address: &str, is_newcomer: bool) -> Record {
        let mut record = Record {
            is_newcomer,
            ..Record::default()
        };
        name.clone_into(&mut record.container.id);
        record.assign(Assigned::given(address.parse().unwrap()));
        record
    }

    #[test]
    fn addresses_go_to_newcomers_first_and_return_to_the_container_that_has_them() {
        let old: IpNetwork = "10.40.0.2/22".parse().unwrap();
        let mut candidates = vec![
            replica("elsewhere", "10.40.4.2/22", true),
            replica("listed", "10.40.0.3/22", false),
            replica("new", "10.40.0.4/22", true),
            replica("owner", "10.40.0.2/22", false),
        ];

        for expected in ["owner", "new", "listed"] {
            let heir = heir_of(old, candidates.clone()).unwrap();
            assert_eq!(heir.container.id, expected);
            candidates.pop();
        }
        assert_eq!(heir_of(old, candidates), None);
    }
}
