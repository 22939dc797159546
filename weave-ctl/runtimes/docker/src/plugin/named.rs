//! Maps Docker networks to weave's named networks (control.md 4.9).
//!
//! Docker doesn't tell a plugin the name of a network, so the name is looked up in Docker's API.
//! This host stays registered as a user (`NetworkReference`) of a named network for as long as a
//! Docker network has that name. That can be a bridge with weave's IPAM driver, or a network of
//! Weave Net's drivers whose subnet is in the address pool for named networks.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use weave_api_types::Notice;
use weave_containers::DockerNetworkId;
use weave_docker_client::networks;
use weave_process::problems;
use weave_types::address::Cidr;
use weave_types::network::{
    self, GatewayChoice, Network, NetworkEntry, NetworkReference, NetworkSpec, Networks,
};
use weave_types::usable;

use super::backend::PluginBackend;
use super::driver::Plugin;
use super::ipam::AddressPool;
use super::server::PluginRequest;
use super::{PluginRefusal, listing, routes};
use crate::network_records::{DockerNetworkKind, DockerNetworkRecord};
use crate::{DockerError, availability};

/// Time within which Docker finishes the creation of a network.
const CREATION: Duration = Duration::from_secs(30);
/// Maximum number of pending pool offers. Docker keeps requesting another pool for as long as it
/// rejects the answer, so this limit ends the loop.
const MAX_OFFERS: usize = 128;
/// Interval at which the networks are compared with Docker's list.
const INTERVAL: Duration = Duration::from_secs(30);
/// Shorter interval that applies while a network is refused or Docker's list is unknown, so that
/// `doctor` soon stops reporting that once an admin has fixed its cause.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Pool that was given to Docker for a network that Docker hasn't finished creating.
struct PoolOffer {
    pool: AddressPool,
    made: Instant,
}

/// Changes of named networks that are in progress.
#[derive(Default)]
pub(crate) struct PendingNetworkChanges {
    offers: Mutex<Vec<PoolOffer>>,
    /// Locked while registering for a named network and recording that, so that a concurrent
    /// release cannot run between the two steps.
    registration: tokio::sync::Mutex<()>,
}

impl PendingNetworkChanges {
    fn offers(&self) -> MutexGuard<'_, Vec<PoolOffer>> {
        let mut offers = self.offers.lock();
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

/// Checks that none of the subnets overlaps a named network.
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

            // Docker rejects a subnet that overlaps one of the host's routes, and then asks again
            // forever. Fail with a clear error instead.
            if routes::on_link()
                .map_err(PluginRefusal::Routes)?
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
        is_offered && self.networks_with(pool).is_empty()
    }

    /// Handles `ReleasePool`. If the network's creation failed, this also withdraws the pending
    /// offer.
    pub(super) fn release_pool(&self, id: &str) {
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
        if let Some(position) = offers.iter().rposition(|offer| offer.pool.is_of(&known)) {
            offers.remove(position);
        }

        let notice = self.not_isolated(&known);
        if let Some(Notice::NotIsolated(text)) = &notice {
            tracing::warn!(error = %text, "new Docker network");
        }
        problems::set_notice(id.as_str(), notice);

        known.created = Some(Instant::now());
        self.networks.add(id, known);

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
        let _registration = self.changes.registration.lock().await;
        if self.networks.has_named(name) {
            return;
        }

        if let Err(error) = self.backend.release_network(name).await {
            tracing::info!(%error, network = name, "cannot release a network yet");
        }
    }

    /// Registers this host as a user of the named network that a Docker network represents, and
    /// returns its subnet. Returns `None` if the Docker network is part of the default network.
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
            DockerNetworkKind::Named => self.register(id, &known, GatewayChoice::NoneIfNew).await,
            DockerNetworkKind::Bridge => {
                self.register(id, &known, self.check_bridge(&known)?).await
            }
        }
    }

    /// Checks that a bridge doesn't have the subnet of another network or an option without
    /// effect, and returns its gateway.
    fn check_bridge(&self, known: &DockerNetworkRecord) -> Result<GatewayChoice, PluginRefusal> {
        if let Some(option) = &known.unsupported {
            return Err(PluginRefusal::Unsupported(option.clone()));
        }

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

        // Older engines list the gateway only if the user specified it, so fall back to weave's
        // choice.
        let gateway = known
            .gateway
            .unwrap_or_else(|| self.gateway_in(subnet).addr);
        Ok(GatewayChoice::At(gateway))
    }

    /// Registers this host as a user of the named network that `known` describes, unless it already
    /// is one, and returns the subnet.
    async fn register(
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
        let is_registered = table
            .all()
            .iter()
            .any(|entry| Some(entry.network.subnet) == known.held && entry.local.contains(&holder));
        if is_registered {
            return Ok(known.held);
        }

        // Weave Net lets a Docker network share its subnet with containers that use `WEAVE_CIDR`.
        // If there are such containers, leave the subnet in the default network.
        if let Some(subnet) = subnet
            && known.kind == DockerNetworkKind::Named
            && known.held.is_none()
            && table.named(&name).is_none()
            && overlapping(&table, subnet).is_none()
            && self.backend.is_shared(subnet).await?
        {
            return Ok(None);
        }

        let _registration = self.changes.registration.lock().await;
        if self.networks.get(id).is_none() {
            return Err(PluginRefusal::Undescribed);
        }

        let subnet = self.backend.hold(spec).await?.subnet;
        self.networks.change(id, |known| known.held = Some(subnet));

        // An earlier refusal no longer applies.
        problems::set_notice(id.as_str(), self.not_isolated(known));

        Ok(Some(subnet))
    }

    /// Checks that these addresses put an endpoint on the network that its Docker network
    /// represents, and on no other.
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

    /// Reads Docker's list of networks while handling a call from Docker. This can fail, because
    /// Docker's API doesn't answer while Docker is starting.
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
        let listed = networks::list(self.engine()?).await?;

        let open_gateway = listed.iter().find_map(listing::open_gateway);
        problems::set_notice(listing::GATEWAY_BRIDGE, pool.and(open_gateway));
        let bridges =
            listing::local_bridges(&listed, &self.drivers, |name| table.named(name).is_some());
        problems::set_notice("local bridges", bridges);

        let containers = self.containers.as_ref();
        let weave_bridge =
            containers.map(|containers| containers.host.endpoints.settings().bridge.as_str());
        for network in &listed {
            let saved = self.networks.get(&network.id);
            if !listing::is_of(network, &self.drivers)
                || saved.as_ref().is_some_and(|known| known.name.is_some())
            {
                continue;
            }

            let mut described =
                listing::describe(network, self.engine()?, &self.drivers, &table, weave_bridge)
                    .await?;
            if saved.is_some() {
                self.networks
                    .change(&network.id, |known| known.complete(described));
                continue;
            }

            // After Docker restarts, a subnet that the user specified looks the same as one that
            // Docker chose. Assume the former for a network whose creation this plugin didn't see.
            if described.kind == DockerNetworkKind::Duplicating {
                described.kind = DockerNetworkKind::Foreign;
            }

            // If any network was removed while the list was being fetched, it may have been this
            // one. Don't add it back in that case.
            if self.networks.removals() == removals {
                self.networks.add(&network.id, described);
            }
        }

        if self.networks.removals() == removals {
            self.networks.mark_complete();
        }

        Ok(listed.into_iter().map(|network| network.id).collect())
    }

    /// Deletes the saved networks that Docker no longer lists. Returns false if Docker doesn't
    /// answer.
    pub(super) async fn forget_removed(&self) -> bool {
        let asked = Instant::now();
        let before = self.networks.all();

        let Ok(learnt) = tokio::time::timeout(INTERVAL / 2, self.learn()).await else {
            return false;
        };
        availability::report("cannot list Docker's networks", learnt.as_ref().map(drop));
        let Ok(listed) = learnt else {
            return false;
        };

        for (id, known) in &before {
            if !listed.contains(id) && !is_new(known, asked) {
                self.delete_network(id).await;
            }
        }

        true
    }

    /// Keeps this host's registrations for named networks in sync with Docker's networks. Never
    /// returns.
    pub(crate) async fn follow_networks(&self) {
        loop {
            // Register the saved networks first, so that an unresponsive Docker doesn't delay that.
            let mut has_refusal = self.settle_all().await;
            let is_listed = self.forget_removed().await;
            if is_listed {
                has_refusal = self.settle_all().await;
                self.release_all_unused().await;
            }

            let interval = if has_refusal || (!is_listed && availability::is_serving()) {
                RETRY_INTERVAL
            } else {
                INTERVAL
            };
            tokio::select! {
                () = self.networks.list_changed.notified() => {}
                () = tokio::time::sleep(interval) => {}
            }
        }
    }

    /// Registers all networks whose names are known, and reports the faulty ones to `doctor`.
    /// Returns whether any network was refused.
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
                // weave refuses to create an internal network inside the default network, but Weave
                // Net may have created this one. Keep it working, and warn.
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
        if !self.networks.is_complete() {
            return;
        }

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

/// Returns whether Docker may still be creating the network, in which case it isn't listed yet.
fn is_new(known: &DockerNetworkRecord, now: Instant) -> bool {
    known
        .created
        .is_some_and(|created| now.saturating_duration_since(created) < CREATION)
}
