//! Addresses of the weave bridge (`weave expose`): saved, restored at start, and changed on request
//! (control.md 7.4).
//!
//! The saved list of addresses determines both the addresses on the bridge and the firewall rules
//! between this host and the weave network. The rules are installed before an address is added, and
//! a change that fails is undone. Periodic checks restore whatever another program has removed.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use weave_api_types::service::HostAddress;
use weave_firewall::barrier;
use weave_firewall::barrier::{MarkingSupport, SourceHiding};
use weave_firewall::expose::{self, ExposedAddress, Forwarding};
use weave_firewall::gateway::{self, GatewayBridges, Use};
use weave_firewall::managed::ManagedTable;
use weave_host_net::ipv6;
use weave_host_net::weave_link::secondary_devices;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_node::{AddressUse, RequestError};
use weave_node_handle::NodeHandle;
use weave_store::Store;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;

use crate::{Config, Repairs, TrafficRules};

/// Delay before a retry, if the rules for changed named networks could not be installed or saved.
const RETRY: Duration = Duration::from_secs(5);

/// Reason for installing a list of exposed addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InstallStep {
    /// A change has failed, and the earlier list is restored.
    Undo,
    /// The list is new.
    Apply,
}

/// Exposed addresses and their firewall rules.
pub(crate) struct Exposure {
    nl: Netlink,
    node: NodeHandle,
    bridges: GatewayBridges,
    store: Arc<Store>,
    traffic_rules: TrafficRules,
    /// Range that gives the bridge IPv6 addresses.
    ipv6: Option<Ipv6Range>,
    /// Addresses that this host may use. Any other exposed address stays in `list`, but is taken
    /// off the bridge.
    allowed: watch::Sender<AddressUse>,
    /// Exposed addresses, without the IPv6 addresses that are derived from the IPv4 ones.
    list: Mutex<Vec<ExposedAddress>>,
    /// Whether `weave expose` routes for other machines without being asked to, as in Weave Net.
    always_routes: AtomicBool,
    /// Copy of `list` for readers that must not wait for the firewall.
    published: watch::Sender<Vec<ExposedAddress>>,
    /// Address ranges of this host for which traffic from outside is not masqueraded
    /// (`--no-masq-local`).
    local: Mutex<Vec<Cidr>>,
    /// Devices that lead to the other interfaces of attached containers.
    secondary: Mutex<BTreeSet<String>>,
    gateway: Mutex<ManagedTable>,
    marking: Mutex<ManagedTable>,
    /// The gateway's rules as the firewall listed them after the last attempt to install them. Kept
    /// here for readers that must not wait for the firewall.
    rules: Mutex<Option<String>>,
    /// Whether the latest installation has failed, so that `rules` may not be the wanted ones.
    has_failed: AtomicBool,
    support: Mutex<BarrierSupport>,
}

/// Which parts of the [`barrier`] have worked on this host; `None` before the first attempt. The
/// barrier keeps the host closed to containers even if another program flushes the firewall.
#[derive(Default)]
struct BarrierSupport {
    filter: Option<bool>,
    marking: Option<bool>,
}

/// Records whether a part of the barrier could be installed. A failure is ignored if that part has
/// never worked on this kernel, in which case the host relies on the nftables rules alone. A lack of
/// descriptors or memory says nothing about the kernel.
fn tolerate_unsupported(
    has_worked: &mut Option<bool>,
    result: Result<(), NetError>,
) -> Result<(), NetError> {
    match (result, *has_worked) {
        (Ok(()), _) => *has_worked = Some(true),
        (Err(error), Some(true)) => return Err(error),
        (Err(error), None) if error.is_exhausted() => return Err(error),
        (Err(_), Some(false)) => {}
        (Err(error), None) => {
            tracing::warn!(%error, "a flush of the firewall would open this host to the weave network");
            *has_worked = Some(false);
        }
    }

    Ok(())
}

impl Exposure {
    /// Updates the firewall rules whenever the named networks change. Starts only once the node has
    /// loaded all networks.
    pub(crate) async fn follow_networks(&self) {
        let mut changes = self.node.network_changes();
        changes.mark_changed();
        if self.node.started().await.is_err() {
            return;
        }

        let mut is_pending = false;
        while changes.changed().await.is_ok() {
            is_pending |= self.update_named().await;
            is_pending |= self.follow_host_keys();
            if is_pending && let Err(error) = self.apply_and_save().await {
                tracing::warn!(%error, "cannot update the firewall rules between this host and named networks");
                tokio::time::sleep(RETRY).await;
                changes.mark_changed();
            } else {
                is_pending = false;
            }
        }
    }

    /// Restores the saved addresses and their rules. Fails only if the devices cannot be listed;
    /// other errors are logged.
    pub(crate) async fn restore(
        nl: &Netlink,
        node: &NodeHandle,
        config: &Config,
        traffic_rules: &TrafficRules,
        store: &Arc<Store>,
        list: Vec<ExposedAddress>,
    ) -> Result<Self, NetError> {
        let links = nl.links().await?;
        let exposure = Self {
            nl: nl.clone(),
            node: node.clone(),
            bridges: GatewayBridges {
                weave: config.options.weave_bridge.clone(),
                docker: config.options.docker_bridge.clone(),
                is_kubernetes: config.is_kubernetes,
                ranges: ipv6::complete(config.ipv6, config.range.map(IpNetwork::from).as_slice()),
            },
            traffic_rules: traffic_rules.clone(),
            store: Arc::clone(store),
            ipv6: config.ipv6,
            allowed: watch::Sender::new(AddressUse::Unlimited),
            list: Mutex::new(list.clone()),
            always_routes: AtomicBool::new(config.is_kubernetes || !config.has_host_key),
            published: watch::Sender::new(list.clone()),
            local: Mutex::default(),
            secondary: Mutex::new(secondary_devices(&links, &config.options.docker_bridge)),
            gateway: Mutex::new(ManagedTable::new(gateway::TABLES)),
            marking: Mutex::new(ManagedTable::new(barrier::MARKING)),
            rules: Mutex::default(),
            has_failed: AtomicBool::new(false),
            support: Mutex::default(),
        };

        if let Err(error) = exposure.apply(&list).await {
            tracing::warn!(
                %error, "cannot install the firewall rules between this host and the weave network"
            );
        }

        for cidr in exposure.wanted_addresses(&list).await {
            if let Err(error) =
                expose::add_address(&exposure.nl, &exposure.bridges.weave, cidr).await
            {
                tracing::warn!(%error, %cidr, "cannot restore an exposed address");
            }
        }

        Ok(exposure)
    }

    /// Returns saved entries as they take effect.
    fn effective(&self, list: &[ExposedAddress]) -> Vec<ExposedAddress> {
        let mut list = list.to_vec();
        for exposed in &mut list {
            exposed.is_routed |= self.always_routes.load(Ordering::Relaxed);
        }
        list
    }

    /// Stops routing by default once a running cluster has moved to host keys. Returns whether that
    /// has just happened.
    fn follow_host_keys(&self) -> bool {
        !self.bridges.is_kubernetes
            && self.node.networks().has_host_keys()
            && self.always_routes.swap(false, Ordering::Relaxed)
    }

    /// Returns the entries, of both IP families, whose addresses the bridge should have.
    async fn wanted(&self, list: &[ExposedAddress]) -> Vec<ExposedAddress> {
        let rules = self.rules.lock().await;
        let mut all = expose::complete(&self.effective(list), self.ipv6);
        all.retain(|exposed| may_exist(exposed, rules.as_deref().unwrap_or_default()));
        all
    }

    async fn wanted_addresses(&self, list: &[ExposedAddress]) -> Vec<IpNetwork> {
        let usable: Vec<_> = list
            .iter()
            .filter(|exposed| self.may_use(exposed.cidr))
            .cloned()
            .collect();
        let mut wanted: Vec<_> = self
            .wanted(&usable)
            .await
            .iter()
            .map(|exposed| exposed.cidr)
            .collect();

        if !self.mtu_allows_ipv6().await {
            wanted.retain(IpNetwork::is_ipv4);
        }
        wanted
    }

    /// Returns whether the bridge can have IPv6 addresses, which the kernel refuses below a minimum
    /// MTU.
    async fn mtu_allows_ipv6(&self) -> bool {
        let bridge = self.nl.find_link(&self.bridges.weave).await;
        bridge.is_ok_and(|found| found.is_some_and(|link| link.mtu >= ipv6::MIN_MTU))
    }

    fn may_use(&self, address: IpNetwork) -> bool {
        self.allowed.borrow().allows(address.ip())
    }

    /// Removes the addresses from the bridge that an ephemeral host's lease no longer covers, and
    /// restores those that it covers again.
    pub(crate) async fn follow_lease(&self, allowed: AddressUse) -> Result<(), NetError> {
        let list = self.published.borrow().clone();
        let had = self.wanted_addresses(&list).await;
        self.allowed.send_replace(allowed);

        let forbidden: Vec<_> = list
            .iter()
            .map(|exposed| exposed.cidr)
            .filter(|cidr| !self.may_use(*cidr))
            .collect();
        for address in ipv6::complete(self.ipv6, &forbidden) {
            expose::remove_address(&self.nl, &self.bridges.weave, address).await?;
        }

        for address in self.wanted_addresses(&list).await {
            if !had.contains(&address) {
                expose::add_address(&self.nl, &self.bridges.weave, address).await?;
            }
        }

        Ok(())
    }

    /// Returns the addresses that are exposed for `purpose`, or for a use that admits more traffic.
    pub(crate) fn addresses(&self, purpose: Use) -> Vec<IpNetwork> {
        let list = self.published.borrow();
        list.iter()
            .filter(|exposed| exposed.uses.last() >= Some(&purpose))
            .map(|exposed| exposed.cidr)
            .collect()
    }

    /// Returns the addresses that containers have as their gateway.
    pub(crate) fn gateways(&self) -> Vec<IpNetwork> {
        let list = self.published.borrow();
        list.iter()
            .filter(|exposed| exposed.uses.contains(&Use::Gateway))
            .map(|exposed| exposed.cidr)
            .collect()
    }

    /// Returns the address at which the host's resolver should query WeaveDNS.
    pub(crate) fn dns_address(&self) -> Option<Ipv4Addr> {
        let list = self.published.borrow();

        list.iter().find_map(|exposed| match exposed.cidr {
            IpNetwork::V4(address) if exposed.with_dns => Some(address.ip()),
            _ => None,
        })
    }

    /// Marks exposed addresses as the ones at which the host's resolver queries WeaveDNS.
    pub(crate) async fn add_dns(&self, cidrs: &[IpNetwork]) -> Result<(), RequestError> {
        self.change(cidrs, |list, cidr| mark_for_dns(list, cidr), false)
            .await
            .map(drop)
    }

    /// Returns the addresses for the report.
    pub(crate) fn status(&self) -> Vec<HostAddress> {
        self.effective(&self.published.borrow())
            .iter()
            .map(|exposed| HostAddress {
                address: exposed.cidr.to_string(),
                uses: exposed
                    .uses
                    .iter()
                    .map(|purpose| purpose.name().to_owned())
                    .collect(),
                admits: exposed.admits().to_owned(),
            })
            .collect()
    }

    /// Sets the address ranges for which traffic from outside is not masqueraded.
    pub(crate) async fn set_local_ranges(&self, local: Vec<Cidr>) -> Result<(), NetError> {
        if *self.local.lock().await == local {
            return Ok(());
        }

        let list = self.list.lock().await;
        let before = std::mem::replace(&mut *self.local.lock().await, local);
        if list.is_empty() {
            return Ok(());
        }

        let applied = self.apply(&list).await;
        if applied.is_err() {
            *self.local.lock().await = before;
        }
        applied
    }

    /// Adapts the rules to the secondary ports among the host's devices. [`Self::repair_rules`]
    /// retries after a failure.
    pub(crate) async fn adapt(&self, links: &[Link]) -> Result<(), NetError> {
        let devices = secondary_devices(links, &self.bridges.docker);
        if *self.secondary.lock().await == devices {
            return Ok(());
        }

        let list = self.list.lock().await;
        *self.secondary.lock().await = devices;
        if list.is_empty() {
            return Ok(());
        }

        self.apply(&list).await
    }

    /// Updates the named networks that each exposed address leads to. The node must have loaded all
    /// networks. Returns whether anything has changed.
    async fn update_named(&self) -> bool {
        let mut list = self.list.lock().await;
        let networks = self.node.networks();
        for exposed in &mut *list {
            exposed.named = expose::named_subnets(exposed.cidr, &networks);
        }

        let before = self.published.send_replace(list.clone());
        before != *list
    }

    /// Installs the rules and saves the list. The list is saved even if the installation fails.
    async fn apply_and_save(&self) -> Result<(), RequestError> {
        let list = self.list.lock().await;
        let applied = self.apply(&list).await;
        self.save(&list).await?;
        applied.map_err(RequestError::internal)
    }

    /// Adds a use to addresses. Returns whether anything has changed.
    pub(crate) async fn expose(
        &self,
        cidrs: &[IpNetwork],
        purpose: Use,
        forwarding: Forwarding,
    ) -> Result<bool, RequestError> {
        let add = |list: &mut _, cidr| expose::add_use(list, cidr, purpose, forwarding);
        // Only `weave expose` reinstalls the rules when nothing has changed. The other uses are
        // requested for every container or service, so they have to be cheap.
        self.change(cidrs, add, purpose == Use::Expose).await
    }

    /// Removes one use from addresses, or all uses if `purpose` is `None`.
    pub(crate) async fn hide(
        &self,
        cidrs: &[IpNetwork],
        purpose: Option<Use>,
    ) -> Result<bool, RequestError> {
        let remove = |list: &mut _, cidr| expose::remove_use(list, cidr, purpose);
        self.change(cidrs, remove, purpose.is_none()).await
    }

    async fn save(&self, list: &[ExposedAddress]) -> Result<(), RequestError> {
        let list = list.to_vec();
        self.store
            .write(move |store| store.save_exposed(&list))
            .await
            .map_err(|error| RequestError::NotSaved(error.to_string()))
    }

    /// Restores exposed addresses and their routes that another program has removed.
    pub(crate) async fn repair_addresses(&self, repairs: &mut Repairs) {
        // Skip this check if the list is locked. The holder may wait a long time for the firewall,
        // and updates the bridge itself.
        let Ok(list) = self.list.try_lock() else {
            return;
        };

        self.repair_barrier(&list, repairs).await;
        if list.is_empty() {
            return;
        }

        let nl = &self.nl;
        let name = &self.bridges.weave;
        // A missing bridge must be restored first.
        let Ok(bridge) = nl.link(name).await else {
            return;
        };
        let present = match expose::addresses(nl, &bridge).await {
            Ok(present) => present,
            Err(error) => {
                return repairs.add("exposed", format!("the addresses of {name}"), Err(error));
            }
        };

        for cidr in self.wanted_addresses(&list).await {
            // An interface can have the same IPv4 address with several prefix lengths, but an IPv6
            // address only once, so ignore the prefix length for IPv6.
            let is_present = present
                .iter()
                .any(|address| *address == cidr || (cidr.is_ipv6() && address.ip() == cidr.ip()));
            if !is_present {
                let what = format!("{name} had lost its address {cidr}");
                repairs.add("exposed", what, expose::add_address(nl, name, cidr).await);
                continue;
            }

            let restored = expose::restore_route(nl, &bridge, cidr).await;
            if !matches!(restored, Ok(false)) {
                let network = expose::network_of(cidr);
                let what = format!("the route to {network} through {name} was gone");
                repairs.add("exposed", what, restored.map(drop));
            }
        }
    }

    async fn repair_barrier(&self, list: &[ExposedAddress], repairs: &mut Repairs) {
        let name = &self.bridges.weave;
        let is_supported = self.support.lock().await.filter == Some(true);
        if is_supported && !matches!(barrier::exists(&self.nl, name).await, Ok(true)) {
            // The bridge has probably been recreated, and so has also lost the nftables chain that
            // was bound to it. Mark the rules as failed, so that they are installed again.
            self.has_failed
                .fetch_or(!list.is_empty(), Ordering::Relaxed);

            let restored = self.apply_barrier(list).await;
            repairs.add("rules", format!("{name} had lost its filter"), restored);
        }
    }

    async fn apply_barrier(&self, list: &[ExposedAddress]) -> Result<(), NetError> {
        let wanted = self.wanted(list).await;
        let mut support = self.support.lock().await;
        let marking = match support.marking {
            Some(true) => MarkingSupport::Supported,
            Some(false) | None => MarkingSupport::Unsupported,
        };

        let applied = barrier::apply(&self.nl, &self.bridges, &wanted, marking).await;
        tolerate_unsupported(&mut support.filter, applied)
    }

    async fn apply_rules(&self, addresses: &[ExposedAddress]) -> Result<(), NetError> {
        let local: Vec<IpNetwork> = self
            .local
            .lock()
            .await
            .iter()
            .copied()
            .map(Into::into)
            .collect();
        let local = ipv6::complete(self.ipv6, &local);

        let secondary = self.secondary.lock().await.clone();
        let ns = self.nl.ns();
        let script = gateway::script(ns, &self.bridges, addresses, &local, &secondary).await?;

        let mut table = self.gateway.lock().await;
        // Always rewrite the table. Addresses are about to rely on it, and another program may have
        // flushed it unnoticed.
        table.invalidate();
        let written = table.set(ns, Some(script)).await;

        // If `nft` cannot list the rules, keep what it has listed last.
        if let Ok(listed) = gateway::rules(ns).await {
            *self.rules.lock().await = listed;
        }
        written?;

        let installed = self.apply_marking(addresses).await;
        if addresses.is_empty() {
            // Without addresses the table was only removed, which does not show whether the kernel
            // supports marking. So record nothing.
            return installed;
        }
        tolerate_unsupported(&mut self.support.lock().await.marking, installed)
    }

    async fn apply_marking(&self, addresses: &[ExposedAddress]) -> Result<(), NetError> {
        let ns = self.nl.ns();
        let mut table = self.marking.lock().await;
        table.invalidate();

        let script = barrier::marking_script(&self.bridges, addresses, SourceHiding::On);
        let Err(error) = table.set(ns, script).await else {
            return Ok(());
        };

        tracing::warn!(%error, "a flush of only some families of nftables may open this host to the weave network");
        let script = barrier::marking_script(&self.bridges, addresses, SourceHiding::Off);
        table.set(ns, script).await.map(drop)
    }

    /// Returns whether the latest installation of the rules has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    async fn was_changed(&self) -> bool {
        let ns = self.nl.ns();
        self.gateway.lock().await.was_changed(ns).await
            || self.marking.lock().await.was_changed(ns).await
    }

    /// Reinstalls the rules if their installation has failed, or another program has changed or
    /// deleted them.
    pub(crate) async fn repair_rules(&self, repairs: &mut Repairs) {
        let list = self.list.lock().await;
        let is_listed = self.rules.lock().await.is_some();

        if list.is_empty() && !is_listed {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "`doctor` reports a host without nftables"
            )]
            let _ = self.apply(&list).await;
        } else if self.has_failed() {
            let what =
                "the firewall rules between this host and the weave network were out of date";
            repairs.add("rules", what, self.apply(&list).await);
        } else if !is_listed || self.was_changed().await {
            let what =
                "the firewall rules between this host and the weave network had been changed"
                    .to_owned();
            repairs.add("rules", what, self.apply(&list).await);
        }
    }

    /// Applies `edit` to each of the addresses, then saves and installs the resulting list. With
    /// `always`, this is done even if the list is unchanged. Returns whether the list has changed.
    ///
    /// # Errors
    /// Fails if the kernel or the disk refuses the change, which is then undone.
    async fn change(
        &self,
        cidrs: &[IpNetwork],
        edit: impl Fn(&mut Vec<ExposedAddress>, IpNetwork),
        always: bool,
    ) -> Result<bool, RequestError> {
        let mut list = self.list.lock().await;
        let mut new = list.clone();
        for cidr in cidrs {
            edit(&mut new, *cidr);
        }

        // Only add named networks here, because the node may not have loaded all of them yet.
        // `update_named` removes those that are gone.
        let networks = self.node.networks();
        for exposed in &mut new {
            exposed
                .named
                .extend(expose::named_subnets(exposed.cidr, &networks));
        }

        if new == *list && !always {
            return Ok(false);
        }

        self.save(&new).await?;
        if let Err(error) = self.install(cidrs, &new, InstallStep::Apply).await {
            // Roll back. If that fails too, the caller still gets the original error. The repair of
            // the firewall installs the rules again, and the node retries the disk.
            if let Err(error) = self.install(cidrs, &list, InstallStep::Undo).await {
                tracing::warn!(%error, "cannot undo a change of the exposed addresses");
                self.has_failed.store(true, Ordering::Relaxed);
            }
            if let Err(error) = self.save(&list).await {
                tracing::warn!(%error, "the earlier exposed addresses are not saved yet");
            }
            return Err(RequestError::internal(error));
        }

        self.published.send_replace(new.clone());
        Ok(std::mem::replace(&mut *list, new) != *list)
    }

    /// Installs the rules of a list, and adds or removes addresses accordingly. An address never
    /// exists without its rules.
    async fn install(
        &self,
        cidrs: &[IpNetwork],
        list: &[ExposedAddress],
        step: InstallStep,
    ) -> Result<(), NetError> {
        let nl = &self.nl;
        let name = &self.bridges.weave;

        let (mut wanted, gone): (Vec<_>, Vec<_>) = cidrs
            .iter()
            .partition(|cidr| list.iter().any(|exposed| exposed.cidr == **cidr));
        for address in ipv6::complete(self.ipv6, &gone) {
            expose::remove_address(nl, name, address).await?;
        }

        let applied = self.apply(list).await;
        if step == InstallStep::Undo {
            // The firewall may have failed again, so only restore the addresses that its current
            // rules protect.
            let protected = self.wanted_addresses(list).await;
            wanted.retain(|cidr| protected.contains(cidr));
        } else {
            applied?;
        }

        wanted.retain(|cidr| self.may_use(*cidr));
        let range = if self.mtu_allows_ipv6().await {
            self.ipv6
        } else {
            None
        };
        for address in ipv6::complete(range, &wanted) {
            expose::add_address(nl, name, address).await?;
        }

        Ok(())
    }

    async fn apply(&self, list: &[ExposedAddress]) -> Result<(), NetError> {
        let addresses = expose::complete(&self.effective(list), self.ipv6);
        let applied = self.apply_rules(&addresses).await;
        let has_failed = !matches!(applied, Ok(()) | Err(NetError::NoProgram(_)));
        self.has_failed.store(has_failed, Ordering::Relaxed);

        self.apply_barrier(list).await?;
        match applied {
            // `hide` must work without nftables.
            Err(NetError::NoProgram(_)) if list.is_empty() => {}
            applied => applied?,
        }

        self.traffic_rules
            .expose(gateway::subnets(&addresses))
            .await
    }
}

fn mark_for_dns(list: &mut [ExposedAddress], cidr: IpNetwork) {
    for exposed in list {
        exposed.with_dns |= exposed.cidr == cidr;
    }
}

/// Returns whether it is safe for the bridge to have an address, given the installed firewall
/// `rules`. A restricted address without its rules would accept traffic from everybody.
fn may_exist(address: &ExposedAddress, rules: &str) -> bool {
    let is_open = address.access() == Some(Use::Expose) && !address.leads_to_named_network();
    is_open || !gateway::listed_uses(rules, address.cidr).is_empty()
}
