//! Addresses of the weave bridge (`weave expose`): saved, restored at start, and changed on request (control.md 7.4).

use std::sync::Arc;

use tokio::sync::{Mutex, watch};
use weave_api::backend::BackendError;
use weave_api::http::expose::ExposeCalls;
use weave_net::expose::{self, Exposed};
use weave_net::gateway::{self, Bridges, Use};
use weave_net::{NetError, Netlink, ipv6};
use weave_report::service::HostAddress;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;

use super::event::{CallPhase, Events};
use super::handle::Handle;
use super::repairs::Repairs;
use super::traffic_rules::TrafficRules;

/// Exposed addresses and their firewall rules. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Exposure {
    nl: Netlink,
    bridges: Arc<Bridges>,
    traffic_rules: TrafficRules,
    /// Range that gives the bridge IPv6 addresses.
    ipv6: Option<Ipv6Range>,
    /// Exposed addresses, without the IPv6 addresses that are derived from the IPv4 ones.
    list: Arc<Mutex<Vec<Exposed>>>,
    /// Copy of `list` for readers that must not wait for the firewall.
    published: watch::Sender<Vec<Exposed>>,
    /// Address ranges of this host for which traffic from outside is not masqueraded (`--no-masq-local`).
    local: Arc<Mutex<Vec<Cidr>>>,
    /// Firewall rules as the kernel listed them after they were installed.
    rules: Arc<Mutex<Option<String>>>,
}

impl ExposeCalls for Handle {
    async fn expose(
        &self,
        cidrs: Vec<IpNetwork>,
        purpose: Use,
        masquerade: bool,
    ) -> Result<(), BackendError> {
        let add = |list: &mut _, cidr| expose::add_use(list, cidr, purpose, masquerade);
        // Other uses are asked for with each container or service, and cost nothing if they exist.
        if self
            .exposure
            .change(&cidrs, add, purpose == Use::Expose, &self.events)
            .await?
        {
            self.enforce_policy_again().await?;
        }
        Ok(())
    }

    async fn hide(&self, cidrs: Vec<IpNetwork>, purpose: Option<Use>) -> Result<(), BackendError> {
        let remove = |list: &mut _, cidr| expose::remove_use(list, cidr, purpose);
        self.exposure
            .change(&cidrs, remove, purpose.is_none(), &self.events)
            .await
            .map(drop)
    }
}

impl Exposure {
    /// Restores the saved addresses and their rules. Errors are only logged.
    pub(crate) async fn restore(
        nl: Netlink,
        bridges: Bridges,
        traffic_rules: TrafficRules,
        list: Vec<Exposed>,
        ipv6: Option<Ipv6Range>,
    ) -> Self {
        let exposure = Self {
            nl,
            bridges: Arc::new(bridges),
            traffic_rules,
            ipv6,
            list: Arc::new(Mutex::new(list.clone())),
            published: watch::Sender::new(list.clone()),
            local: Arc::default(),
            rules: Arc::default(),
        };
        if !list.is_empty()
            && let Err(error) = exposure.apply(&list).await
        {
            tracing::warn!("cannot install the firewall rules for exposed addresses: {error}");
        }
        for cidr in exposure.wanted_addresses(&list).await {
            if let Err(error) = expose::add_address(&exposure.nl, &exposure.bridges.weave, cidr).await {
                tracing::warn!("cannot restore the exposed address {cidr}: {error}");
            }
        }
        exposure
    }

    /// Returns the addresses that the bridge should have. Without its rules, an address would admit everybody.
    async fn wanted_addresses(&self, list: &[Exposed]) -> Vec<IpNetwork> {
        let rules = self.rules.lock().await.clone().unwrap_or_default();
        let all = expose::complete(list, self.ipv6).into_iter();
        all.filter(|one| {
            one.uses.contains(&Use::Expose) || !gateway::listed_uses(&rules, one.cidr).is_empty()
        })
        .map(|one| one.cidr)
        .collect()
    }

    /// Returns the addresses that have this use or a wider one.
    pub(crate) fn addresses(&self, purpose: Use) -> Vec<IpNetwork> {
        let list = self.published.borrow();
        list.iter()
            .filter(|one| one.uses.last() >= Some(&purpose))
            .map(|one| one.cidr)
            .collect()
    }

    /// Returns the addresses for the report.
    pub(crate) fn status(&self) -> Vec<HostAddress> {
        let describe = |one: &Exposed| HostAddress {
            address: one.cidr.to_string(),
            uses: one.uses.iter().map(|purpose| purpose.name().to_owned()).collect(),
            admits: one
                .uses
                .last()
                .map(|widest| widest.admits())
                .unwrap_or_default()
                .to_owned(),
        };
        self.published.borrow().iter().map(describe).collect()
    }

    /// Sets the address ranges for which traffic from outside is not masqueraded.
    pub(crate) async fn set_local_ranges(&self, local: Vec<Cidr>, repairs: &mut Repairs) {
        // The lock may be held by a call that waits for the loop. The next reconciliation tries again.
        let Ok(list) = self.list.try_lock() else { return };
        let before = std::mem::replace(&mut *self.local.lock().await, local.clone());
        if before == local || list.is_empty() {
            return;
        }
        if let Err(error) = self.apply(&list).await {
            *self.local.lock().await = before;
            let what = "the firewall rules of --no-masq-local are out of date".to_owned();
            repairs.add("rules", what, Err(error));
        }
    }

    /// Restores exposed addresses and their routes that another program has removed.
    pub(crate) async fn repair_addresses(&self, repairs: &mut Repairs) {
        // The lock may be held by a call that waits for the loop and updates the bridge itself.
        let Ok(list) = self.list.try_lock() else { return };
        if list.is_empty() {
            return;
        }
        let (nl, name) = (&self.nl, &self.bridges.weave);
        let state = async {
            let bridge = nl.link(name).await?;
            let present = expose::addresses(nl, &bridge).await?;
            Ok::<_, NetError>((bridge, present))
        };
        // The bridge is missing and must be restored first.
        let Ok((bridge, present)) = state.await else {
            return;
        };
        for cidr in self.wanted_addresses(&list).await {
            if cidr.is_ipv6() && bridge.mtu < ipv6::MIN_MTU {
                continue;
            }
            if !present.contains(&cidr) {
                let what = format!("{name} had lost its address {cidr}");
                repairs.add("exposed", what, expose::add_address(nl, name, cidr).await);
                continue;
            }
            let restored = expose::restore_route(nl, &bridge, cidr).await;
            if !matches!(restored, Ok(false)) {
                let what = format!(
                    "the route to {} through {name} was gone",
                    expose::network_of(cidr)
                );
                repairs.add("exposed", what, restored.map(drop));
            }
        }
    }

    /// Reinstalls the rules if another program has changed or deleted them.
    pub(crate) async fn repair_rules(&self, repairs: &mut Repairs) {
        let list = self.list.lock().await;
        let wanted = self.rules.lock().await.clone();
        if !list.is_empty() && (wanted.is_none() || gateway::rules(self.nl.ns()).await != wanted) {
            let what = "the firewall rules for exposed addresses had been changed".to_owned();
            repairs.add("rules", what, self.apply(&list).await);
        }
    }

    /// Changes the entries of addresses in the list, on the disk and in the kernel. `always`: also if the list stays as it
    /// is. Returns whether the list has changed.
    ///
    /// # Errors
    /// Fails if the kernel or the disk refuses the change, which is then undone.
    async fn change(
        &self,
        cidrs: &[IpNetwork],
        edit: impl Fn(&mut Vec<Exposed>, IpNetwork),
        always: bool,
        events: &Events,
    ) -> Result<bool, BackendError> {
        let mut list = self.list.lock().await;
        let mut new = list.clone();
        cidrs.iter().for_each(|cidr| edit(&mut new, *cidr));
        if new == *list && !always {
            return Ok(false);
        }
        save(&new, events).await?;
        if let Err(error) = self.install(cidrs, &new, false).await {
            // The first error is reported.
            let _ = self.install(cidrs, &list, true).await;
            let _ = save(&list, events).await;
            return Err(error);
        }
        self.published.send_replace(new.clone());
        Ok(std::mem::replace(&mut *list, new) != *list)
    }

    /// Installs the rules of a list, and adds or removes addresses accordingly. An address never exists without its
    /// rules.
    async fn install(
        &self,
        cidrs: &[IpNetwork],
        list: &[Exposed],
        is_undo: bool,
    ) -> Result<(), BackendError> {
        let (nl, name) = (&self.nl, &self.bridges.weave);
        let (mut wanted, gone): (Vec<_>, Vec<_>) = cidrs
            .iter()
            .partition(|cidr| list.iter().any(|one| one.cidr == **cidr));
        for address in ipv6::complete(self.ipv6, &gone) {
            expose::remove_address(nl, name, address)
                .await
                .map_err(internal)?;
        }
        let applied = self.apply(list).await;
        if is_undo {
            // The firewall may still fail, and then has the rules from before the change.
            let protected = self.wanted_addresses(list).await;
            wanted.retain(|cidr| protected.contains(cidr));
        } else {
            applied?;
        }
        let bridge = nl.find_link(name).await;
        let mtu_allows_ipv6 = bridge.is_ok_and(|found| found.is_some_and(|link| link.mtu >= ipv6::MIN_MTU));
        for address in ipv6::complete(self.ipv6.filter(|_| mtu_allows_ipv6), &wanted) {
            expose::add_address(nl, name, address).await.map_err(internal)?;
        }
        Ok(())
    }

    async fn apply(&self, list: &[Exposed]) -> Result<(), BackendError> {
        let list = &expose::complete(list, self.ipv6);
        let local: Vec<IpNetwork> = self.local.lock().await.iter().copied().map(Into::into).collect();
        let local = ipv6::complete(self.ipv6, &local);
        let applied = gateway::apply(self.nl.ns(), &self.bridges, list, &local).await;
        *self.rules.lock().await = gateway::rules(self.nl.ns()).await;
        applied.map_err(internal)?;
        self.traffic_rules
            .expose(gateway::subnets(list))
            .await
            .map_err(internal)
    }
}

fn internal(error: NetError) -> BackendError {
    BackendError::Internal(error.to_string())
}

/// Saves through the event loop, which owns all writes to the store.
async fn save(list: &[Exposed], events: &Events) -> Result<(), BackendError> {
    let list = list.to_vec();
    events
        .ask(CallPhase::AtOnce, move |daemon, answer| {
            daemon.save_exposed(&list, answer)
        })
        .await
}
