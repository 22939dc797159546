//! Docker networks as named networks (control.md 4.9).
//!
//! Docker doesn't tell a plugin the name of a network, so that comes from Docker's API. This host
//! holds a named network as long as a Docker network has its name: a bridge with weave's IPAM
//! driver, or a network of Weave Net's drivers whose subnet is in the pool.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use weave_api_types::Notice;
use weave_containers::DockerNetworkId;
use weave_process::problems;
use weave_types::address::Cidr;
use weave_types::network::{
    self, GatewayChoice, Network, NetworkEntry, NetworkReference, NetworkSpec, Networks,
};
use weave_types::usable;

use super::backend::PluginBackend;
use super::driver::Plugin;
use super::ipam::AddressPool;
use super::options::{DockerNetworkKind, DockerNetworkRecord};
use super::server::PluginRequest;
use super::{PluginRefusal, listing, routes};
use crate::{DockerError, availability};

/// Time within which Docker finishes the creation of a network.
const CREATION: Duration = Duration::from_secs(30);
/// Maximum number of offers. Docker asks without end for another pool while it dislikes the answer.
const MAX_OFFERS: usize = 128;
/// Interval at which the networks are compared with Docker's list.
const INTERVAL: Duration = Duration::from_secs(30);
/// The same while a network is refused, so that `doctor` soon stops reporting a refusal that an
/// admin has lifted.
const REFUSED_INTERVAL: Duration = Duration::from_secs(2);
/// Delay of that comparison after `CreateNetwork`. Docker lists a network only after the call.
const SOON: Duration = Duration::from_millis(300);

/// Pool that Docker has got for a network which it has yet to create.
struct PoolOffer {
    pool: AddressPool,
    made: Instant,
}

/// Changes of named networks that are in progress.
#[derive(Default)]
pub(crate) struct PendingNetworkChanges {
    offers: Mutex<Vec<PoolOffer>>,
    /// Keeps a release from coming between a hold and its record.
    holding: tokio::sync::Mutex<()>,
}

impl PendingNetworkChanges {
    fn offers(&self) -> MutexGuard<'_, Vec<PoolOffer>> {
        let mut offers = self.offers.lock().unwrap_or_else(PoisonError::into_inner);
        offers.retain(|offer| offer.made.elapsed() < CREATION);
        offers
    }
}

/// Returns a named network whose subnet overlaps `subnet`.
fn overlapping(table: &Networks, subnet: Cidr) -> Option<&Network> {
    table
        .all()
        .iter()
        .map(|entry| &entry.network)
        .find(|network| network.subnet.range().overlaps(subnet.range()))
}

/// Checks that none of the subnets has an address of a named network.
fn check_disjoint(table: &Networks, subnets: &[Cidr]) -> Result<(), PluginRefusal> {
    let found = subnets
        .iter()
        .find_map(|subnet| overlapping(table, *subnet));
    found.map_or(Ok(()), |network| {
        Err(PluginRefusal::Overlap(network.clone()))
    })
}

impl<B: PluginBackend> Plugin<B> {
    /// Handles `RequestPool` for a network in the style of Weave Net.
    pub(super) fn request_pool(
        &self,
        request: &PluginRequest,
    ) -> Result<AddressPool, PluginRefusal> {
        let default = self
            .backend
            .default_subnet()
            .ok_or(PluginRefusal::NoAllocation)?;
        let pool = AddressPool::from_request(request, default, self.backend.ipv6_range())?;
        let AddressPool::V4(subnet, _) = pool else {
            return Ok(pool);
        };

        if request.pool.is_empty() {
            if B::STANDBY {
                return Err(PluginRefusal::NotRunning);
            }

            // Docker would reject the default subnet, and ask again without end.
            if routes::on_link()
                .iter()
                .any(|route| route.overlaps(default))
            {
                return Err(PluginRefusal::Routed);
            }
        }

        if self.backend.networks().admits(subnet) {
            let mut offers = self.changes.offers();
            if offers.len() >= MAX_OFFERS {
                return Err(PluginRefusal::Routed);
            }

            let made = Instant::now();
            offers.push(PoolOffer { pool, made });
        }

        Ok(pool)
    }

    /// Returns whether Docker is creating the first network with this pool.
    pub(super) fn is_creating(&self, pool: AddressPool) -> bool {
        let is_offered = self.changes.offers().iter().any(|offer| offer.pool == pool);
        is_offered && self.networks.with_pool(pool).is_empty()
    }

    /// Handles `ReleasePool`, which ends an offer if the creation has failed.
    pub(super) fn release_pool(&self, id: &str) {
        self.networks.forget_pool(id);

        let mut offers = self.changes.offers();

        if let Some(position) = offers.iter().position(|offer| offer.pool.to_string() == id) {
            offers.remove(position);
        }
    }

    /// Checks a new Docker network, and saves it.
    pub(super) fn add_network(
        &self,
        id: &DockerNetworkId,
        mut known: DockerNetworkRecord,
    ) -> Result<(), PluginRefusal> {
        if matches!(
            known.kind,
            DockerNetworkKind::Unchecked | DockerNetworkKind::Foreign
        ) {
            check_disjoint(&self.backend.networks(), &known.subnets)?;
        }

        let mut offers = self.changes.offers();
        if let Some(position) = offers.iter().rposition(|offer| known.has_pool(offer.pool)) {
            offers.remove(position);
        }

        let notice = self.not_isolated(&known);
        if let Some(Notice::NotIsolated(text)) = &notice {
            tracing::warn!(error = %text, "new Docker network");
        }
        problems::set_notice(id.as_str(), notice);

        known.created = Some(Instant::now());
        self.networks.add(id, known);
        self.networks.list_changed.notify_one();

        Ok(())
    }

    /// Handles `DeleteNetwork`.
    pub(super) async fn delete_network(&self, id: &DockerNetworkId) {
        problems::set_notice(id.as_str(), None);
        if let Some(DockerNetworkRecord {
            name: Some(name),
            held: Some(_),
            ..
        }) = self.networks.remove(id)
        {
            self.release_unused(&name).await;
        }
    }

    /// Releases a named network, unless a Docker network needs it.
    async fn release_unused(&self, name: &str) {
        let _holding = self.changes.holding.lock().await;
        if self.networks.has_named(name) {
            return;
        }

        if let Err(error) = self.backend.release_network(name).await {
            tracing::info!(%error, network = name, "cannot release a network yet");
        }
    }

    /// Returns the subnet of the named network that a Docker network stands for, and makes sure
    /// that this host holds it. Returns `None` for a part of the default network.
    pub(super) async fn settle(&self, id: &DockerNetworkId) -> Result<Option<Cidr>, PluginRefusal> {
        if self
            .networks
            .get(id)
            .is_some_and(|known| known.needs_lookup())
        {
            self.look_up().await?;
        }

        let Some(known) = self.networks.get(id) else {
            return Ok(None);
        };
        match known.kind {
            DockerNetworkKind::Default | DockerNetworkKind::Foreign => Ok(None),
            DockerNetworkKind::Unchecked => Err(PluginRefusal::Undescribed),
            DockerNetworkKind::Duplicating => Err(PluginRefusal::DockerAllocator(
                known.name.unwrap_or_default(),
            )),
            DockerNetworkKind::Named => self.hold(id, &known, GatewayChoice::NoneIfNew).await,
            DockerNetworkKind::Bridge => self.hold(id, &known, self.check_bridge(&known)?).await,
        }
    }

    /// Checks that a bridge doesn't have the subnet of another network, and returns its gateway.
    fn check_bridge(&self, known: &DockerNetworkRecord) -> Result<GatewayChoice, PluginRefusal> {
        let &[subnet] = known.subnets.as_slice() else {
            return Err(PluginRefusal::SeveralSubnets);
        };

        let table = self.backend.networks();
        let is_own_subnet = table.all().iter().any(|entry: &NetworkEntry| {
            entry.network.subnet == subnet
                && known.name.as_deref() == Some(entry.network.name.as_str())
        });
        if !is_own_subnet && let Some(other) = overlapping(&table, subnet) {
            return Err(PluginRefusal::SubnetOf(
                other.subnet,
                other.name.to_string(),
            ));
        }

        // Older engines list only a gateway that the user has given.
        let gateway = known
            .gateway
            .unwrap_or_else(|| self.gateway_in(subnet).addr);
        Ok(GatewayChoice::At(gateway))
    }

    async fn hold(
        &self,
        id: &DockerNetworkId,
        known: &DockerNetworkRecord,
        gateway: GatewayChoice,
    ) -> Result<Option<Cidr>, PluginRefusal> {
        let subnet = known.subnets.first().copied();
        let name = known.name.clone().ok_or(PluginRefusal::Undescribed)?;
        let spec = NetworkSpec {
            name: name.parse()?,
            subnet,
            internal: Some(known.internal),
            gateway,
        };

        let table = self.backend.networks();
        let holder = NetworkReference::Docker(name.clone());
        let is_held = table
            .all()
            .iter()
            .any(|entry| Some(entry.network.subnet) == known.held && entry.local.contains(&holder));
        if is_held {
            return Ok(known.held);
        }

        // As with Weave Net, a Docker network may share its subnet with containers that have
        // `WEAVE_CIDR`.
        if let Some(subnet) = subnet
            && known.kind == DockerNetworkKind::Named
            && known.held.is_none()
            && table.named(&name).is_none()
            && overlapping(&table, subnet).is_none()
            && self.backend.is_shared(subnet).await?
        {
            return Ok(None);
        }

        let _holding = self.changes.holding.lock().await;
        if self.networks.get(id).is_none() {
            return Err(PluginRefusal::Undescribed);
        }

        let subnet = self.backend.hold(spec).await?.subnet;
        self.networks.change(id, |known| known.held = Some(subnet));

        // An earlier refusal no longer applies.
        problems::set_notice(id.as_str(), self.not_isolated(known));

        Ok(Some(subnet))
    }

    /// Checks that these addresses put an endpoint on the network that its Docker network stands
    /// for, and on no other.
    pub(super) async fn check_endpoint(
        &self,
        id: &DockerNetworkId,
        addresses: &[Cidr],
    ) -> Result<(), PluginRefusal> {
        let may_be_named = addresses
            .iter()
            .any(|own| self.backend.networks().admits(*own));
        if may_be_named && self.can_look_up() && self.networks.get(id).is_none() {
            self.look_up().await?;
        }

        let expected = self.settle(id).await?;
        let table = self.backend.networks();
        for address in addresses {
            match table.at(address.ip()) {
                Some(entry) if Some(entry.network.subnet) != expected => {
                    return Err(PluginRefusal::Overlap(entry.network.clone()));
                }
                None if expected.is_some() => return Err(PluginRefusal::Outside(address.ip())),
                _ => {}
            }
        }

        Ok(())
    }

    /// Returns whether the plugin can query Docker's API.
    pub(crate) fn can_look_up(&self) -> bool {
        self.docker.is_some() && self.v2_multicast.is_none()
    }

    /// Reads Docker's list of networks during a call from Docker, which is silent while it starts.
    pub(super) async fn look_up(&self) -> Result<(), PluginRefusal> {
        if !self.can_look_up() {
            return Err(DockerError::Refused("Docker cannot be asked".to_owned()).into());
        }

        match availability::during_call(self.learn()).await {
            Err(DockerError::Unreachable(_)) => Err(PluginRefusal::Undescribed),
            learnt => Ok(learnt.map(drop)?),
        }
    }

    /// Completes the saved networks from Docker's list. Returns the IDs in the list.
    async fn learn(&self) -> Result<BTreeSet<DockerNetworkId>, DockerError> {
        let removals = self.networks.removals();
        let table = self.backend.networks();
        let pool = table.pool();
        let listed = listing::list(self.engine()?).await?;

        let open_gateway = listed
            .iter()
            .find_map(listing::ListedDockerNetwork::open_gateway);
        problems::set_notice(listing::GATEWAY_BRIDGE, pool.and(open_gateway));
        let bridges =
            listing::local_bridges(&listed, &self.drivers, |name| table.named(name).is_some());
        problems::set_notice("local bridges", bridges);

        for network in &listed {
            let saved = self.networks.get(&network.id);
            if !network.is_of(&self.drivers)
                || saved.as_ref().is_some_and(|known| known.name.is_some())
            {
                continue;
            }

            let mut described = network
                .describe(self.engine()?, &self.drivers, &table)
                .await?;
            if saved.is_some() {
                self.networks
                    .change(&network.id, |known| known.complete(described));
                continue;
            }

            // Once Docker has restarted, a given subnet looks like one that it has chosen.
            if described.kind == DockerNetworkKind::Duplicating {
                described.kind = DockerNetworkKind::Foreign;
            }

            // If a network was removed in the meantime, it may be this one, which must not be added
            // again.
            if self.networks.removals() == removals {
                self.networks.add(&network.id, described);
            }
        }

        Ok(listed.into_iter().map(|network| network.id).collect())
    }

    /// Compares the saved networks with Docker's list. Returns false if Docker doesn't answer.
    pub(super) async fn forget_removed(&self) -> bool {
        let asked = Instant::now();
        let before = self.networks.all();

        let Ok(Ok(listed)) = tokio::time::timeout(INTERVAL / 2, self.learn()).await else {
            return false;
        };

        for (id, known) in &before {
            if !listed.contains(id) && !is_new(known, asked) {
                self.delete_network(id).await;
            }
        }

        true
    }

    /// Keeps the holders of this host in step with Docker's networks. Never returns.
    pub(crate) async fn follow_networks(&self) {
        loop {
            let asked = Instant::now();

            // This comes first, as it must not wait for Docker.
            let mut has_refusal = self.settle_all().await;
            if self.forget_removed().await {
                has_refusal = self.settle_all().await;
                self.release_all_unused().await;
            }

            let awaits_name = self
                .networks
                .all()
                .values()
                .any(|known| known.name.is_none() && is_new(known, asked));
            if !awaits_name {
                let interval = if has_refusal {
                    REFUSED_INTERVAL
                } else {
                    INTERVAL
                };
                let _ = tokio::time::timeout(interval, self.networks.list_changed.notified()).await;
            }

            tokio::time::sleep(SOON).await;
        }
    }

    /// Holds the networks whose names are known, and tells `doctor` which ones are at fault.
    /// Returns whether any is refused.
    async fn settle_all(&self) -> bool {
        let mut has_refusal = false;

        for (id, known) in self.networks.all() {
            let Some(name) = &known.name else { continue };
            let checked = match known.kind {
                DockerNetworkKind::Foreign => {
                    check_disjoint(&self.backend.networks(), &known.subnets).map(|()| None)
                }
                _ => self.settle(&id).await,
            };
            has_refusal |= checked.is_err();

            let notice = match checked {
                _ if self.networks.get(&id).is_none() => None,
                // Only a new network of this kind is refused. Weave Net may have created this one.
                Ok(None) if known.internal => Some(Notice::NotInternal(format!(
                    "Docker's network {name} is not isolated despite --internal, because it is a part of the default network"
                ))),
                Ok(_) => self.not_isolated(&known),
                Err(why) => Some(Notice::FaultyNetwork(format!(
                    "containers cannot start on Docker's network {name}: {why}"
                ))),
            };
            problems::set_notice(id.as_str(), notice);
        }

        has_refusal
    }

    async fn release_all_unused(&self) {
        let table = self.backend.networks();
        for entry in table.all() {
            for holder in &entry.local {
                if let NetworkReference::Docker(name) = holder {
                    self.release_unused(name).await;
                }
            }
        }
    }

    /// Returns a warning if a Docker network other than `weave` has addresses of the default
    /// subnet.
    fn not_isolated(&self, known: &DockerNetworkRecord) -> Option<Notice> {
        let default = self.backend.default_subnet()?;
        let text = match known.name.as_deref() {
            Some(network::DEFAULT) => return None,
            Some(name) if known.subnets.contains(&default) => {
                format!(
                    "Docker's network {name} is not isolated, because it has the default subnet {default}"
                )
            }
            _ => known
                .subnets
                .iter()
                .find_map(|subnet| usable::not_isolated(*subnet, default))?,
        };

        Some(Notice::NotIsolated(text))
    }
}

/// Returns whether Docker may still be creating a network, so that its list lacks it.
fn is_new(known: &DockerNetworkRecord, now: Instant) -> bool {
    known
        .created
        .is_some_and(|created| now.saturating_duration_since(created) < CREATION)
}
