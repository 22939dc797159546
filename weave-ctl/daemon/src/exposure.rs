//! Addresses of the weave bridge (`weave expose`): saved, restored at start, and changed on request (control.md 7.4).

use std::sync::Arc;

use tokio::sync::Mutex;
use weave_api::backend::BackendError;
use weave_api::http::expose::ExposeCalls;
use weave_net::expose::{self, Bridges, Exposed};
use weave_net::{NetError, Netlink, ipv6};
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
    /// Address ranges of this host for which traffic from outside is not masqueraded (`--no-masq-local`).
    local: Arc<Mutex<Vec<Cidr>>>,
    /// Firewall rules as the kernel listed them after they were installed.
    rules: Arc<Mutex<Option<String>>>,
}

impl ExposeCalls for Handle {
    async fn expose(&self, cidr: IpNetwork, masquerade: bool) -> Result<(), BackendError> {
        self.exposure
            .expose(Exposed { cidr, masquerade }, &self.events)
            .await
    }

    async fn hide(&self, cidr: IpNetwork) -> Result<(), BackendError> {
        self.exposure.hide(cidr, &self.events).await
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
        for exposed in &expose::complete(&list, ipv6) {
            if let Err(error) = expose::add_address(&nl, &bridges.weave, exposed.cidr).await {
                tracing::warn!("cannot restore the exposed address {}: {error}", exposed.cidr);
            }
        }
        let exposure = Self {
            nl,
            bridges: Arc::new(bridges),
            traffic_rules,
            ipv6,
            list: Arc::new(Mutex::new(list.clone())),
            local: Arc::default(),
            rules: Arc::default(),
        };
        if !list.is_empty()
            && let Err(error) = exposure.apply(&list).await
        {
            tracing::warn!("cannot install the firewall rules for exposed addresses: {error}");
        }
        exposure
    }

    /// Returns the exposed addresses.
    pub(crate) async fn addresses(&self) -> Vec<IpNetwork> {
        self.list
            .lock()
            .await
            .iter()
            .map(|exposed| exposed.cidr)
            .collect()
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
        for cidr in expose::complete(&list, self.ipv6)
            .iter()
            .map(|exposed| exposed.cidr)
        {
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
        if !list.is_empty() && wanted.is_some() && expose::rules(self.nl.ns()).await != wanted {
            let what = "the firewall rules for exposed addresses had been changed".to_owned();
            repairs.add("rules", what, self.apply(&list).await);
        }
    }

    /// Adds an address to the bridge, with its firewall rules. An existing address is updated.
    ///
    /// # Errors
    /// Fails if the kernel or the disk refuses the change, which is then undone.
    pub(crate) async fn expose(&self, exposed: Exposed, events: &Events) -> Result<(), BackendError> {
        let mut list = self.list.lock().await;
        let mut new: Vec<Exposed> = list.clone();
        match new.iter_mut().find(|e| e.cidr == exposed.cidr) {
            Some(known) => *known = exposed,
            None => new.push(exposed),
        }
        save(&new, events).await?;
        // The rules come first: they fail if a program is missing on the host.
        let mut done = self.apply(&new).await;
        if done.is_ok() {
            let bridge = self.nl.find_link(&self.bridges.weave).await;
            let mtu_allows_ipv6 =
                bridge.is_ok_and(|found| found.is_some_and(|link| link.mtu >= ipv6::MIN_MTU));
            for one in expose::complete(&[exposed], self.ipv6.filter(|_| mtu_allows_ipv6)) {
                let added = expose::add_address(&self.nl, &self.bridges.weave, one.cidr).await;
                done = done.and(added.map_err(internal));
            }
        }
        if done.is_err() {
            // Undoes the change; the first error is reported.
            let _ = self.apply(&list).await;
            let _ = save(&list, events).await;
            return done;
        }
        *list = new;
        Ok(())
    }

    /// Removes an address from the bridge, and the rules of its subnet unless another address needs them.
    ///
    /// # Errors
    /// Fails if the kernel or the disk refuses the change. If only the update of the firewall rules fails, the removal
    /// of the address is not undone.
    pub(crate) async fn hide(&self, cidr: IpNetwork, events: &Events) -> Result<(), BackendError> {
        let mut list = self.list.lock().await;
        let new: Vec<Exposed> = list.iter().copied().filter(|e| e.cidr != cidr).collect();
        save(&new, events).await?;
        for address in ipv6::complete(self.ipv6, &[cidr]) {
            if let Err(error) = expose::remove_address(&self.nl, &self.bridges.weave, address).await {
                let _ = save(&list, events).await;
                return Err(internal(error));
            }
        }
        if new != *list {
            self.apply(&new).await?;
            *list = new;
        }
        Ok(())
    }

    async fn apply(&self, list: &[Exposed]) -> Result<(), BackendError> {
        let list = &expose::complete(list, self.ipv6);
        let local: Vec<IpNetwork> = self.local.lock().await.iter().copied().map(Into::into).collect();
        let local = ipv6::complete(self.ipv6, &local);
        let applied = expose::apply(self.nl.ns(), &self.bridges, list, &local).await;
        *self.rules.lock().await = expose::rules(self.nl.ns()).await;
        applied.map_err(internal)?;
        let subnets = expose::subnets(list).into_keys().collect();
        self.traffic_rules.expose(subnets).await.map_err(internal)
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
