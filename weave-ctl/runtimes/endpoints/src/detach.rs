//! Removes addresses from an interface, and deletes the interface with its last address (control.md
//! 4.5).

use std::net::IpAddr;

use futures_util::future::{join_all, try_join_all};
use tracing::Instrument as _;
use weave_container_net::detach;
use weave_firewall::multicast;
use weave_host_net::identity::PortIdentity;
use weave_types::address::{IpNetwork, ipv4};

use crate::{EndpointSlot, Error, Record, Runtime};
use weave_node::RequestError;

/// Returns whether an address stays on the interface when the addresses `gone` are removed; `None`
/// removes all.
fn stays(ip: IpAddr, gone: Option<&[IpNetwork]>) -> bool {
    gone.is_some_and(|gone| gone.iter().all(|address| address.ip() != ip))
}

impl EndpointSlot {
    /// Removes the addresses `gone`, or all, from the interface, and releases them with their
    /// names. When this returns, the container can no longer send from them. Succeeds if there is
    /// nothing to do, and runs to its end if the future is dropped. Returns warnings.
    ///
    /// # Errors
    /// If the kernel refuses the change, in which case nothing is released. Also if the release
    /// cannot be saved, in which case the call can be repeated.
    pub async fn detach(self, gone: Option<Vec<IpNetwork>>) -> Result<Vec<String>, Error> {
        let span = tracing::info_span!("detach", interface = %self.key);
        let detached = tokio::spawn(async move { self.detach_now(gone).instrument(span).await });
        detached.await.unwrap_or(Err(RequestError::Stopping.into()))
    }

    async fn detach_now(&self, gone: Option<Vec<IpNetwork>>) -> Result<Vec<String>, Error> {
        let Some(before) = self.record() else {
            return self.release(None, gone).await.map(|()| Vec::new());
        };

        let mut after = before.clone();
        after
            .addresses
            .retain(|own| stays(own.cidr.ip(), gone.as_deref()));
        after
            .network_names
            .retain(|ip, _| stays(*ip, gone.as_deref()));
        let after = Some(after).filter(|after| !after.addresses.is_empty());

        self.unplug(&before, after.as_ref()).await?;
        if after.is_none() && before.runtime.owns_interface() {
            self.state.remember(&before).await;
        }

        let files = &before.container.files;
        let note = if after.is_none() {
            files.remove_nameserver()
        } else {
            None
        };

        // A failed release must be reported, because the address stays allocated.
        let ((), released) = tokio::join!(
            self.store_eventually(after),
            self.release(Some(&before), gone)
        );

        // If the container is still running, release its secondary ports too. CNI runtimes only
        // detach containers that have ended. After a failure, the periodic check tries again.
        let release_others = async {
            let links = self.state.nl.links().await?;
            self.state.release_secondary_ports(&links).await
        };
        if before.runtime != Runtime::Cni
            && before.container.may_run()
            && let Err(error) = release_others.await
        {
            tracing::info!(%error, "a detached container's other interfaces keep their filters");
        }

        released.map(|()| note.into_iter().collect())
    }

    /// Changes the interface from `before` to `after`, which must not have any additional
    /// addresses. If `after` is `None`, deletes the interface.
    pub(crate) async fn unplug(
        &self,
        before: &Record,
        after: Option<&Record>,
    ) -> Result<(), Error> {
        let state = &self.state;
        let Some(port) = self.port().await? else {
            return Ok(());
        };

        let ns = match &before.container.namespace {
            Some(namespace) if after.is_some() || before.interface.multicast_filter => {
                namespace.open().await?
            }
            _ => None,
        };

        let Some(after) = after else {
            state.deleter.delete(&port).await?;
            if let Some(ns) = ns {
                multicast::clear(&ns, &before.interface.name).await;
            }
            return Ok(());
        };

        let mut gone = state.complete(&before.networks());
        let kept = state.all_addresses(after);
        gone.retain(|address| !kept.contains(address));
        if !gone.is_empty() || before.sources() != after.sources() {
            let mac = after.interface.mac.unwrap_or_default();
            let identity = PortIdentity::new(mac, kept.iter().map(IpNetwork::ip))
                .seen_as(after.interface.substitute_mac)
                .allowing(after.sources().clone());
            detach::remove_addresses(&state.nl, &port, ns.as_ref(), &identity, &gone).await?;
        }

        match state.enforce(after, None).await {
            // Only warn if network policy cannot be enforced. Source validation has already been
            // updated, so the addresses are safe to release.
            Err(Error::Control(RequestError::Internal(why))) => tracing::warn!(
                error = %why,
                "network policy is not up to date"
            ),
            enforced => drop(enforced?),
        }

        Ok(())
    }

    /// Releases the addresses in `gone`, or all of the owner's addresses, and removes their DNS
    /// names.
    pub(crate) async fn release(
        &self,
        record: Option<&Record>,
        gone: Option<Vec<IpNetwork>>,
    ) -> Result<(), Error> {
        let control = &self.state.control;
        let owner = record.map_or(self.key.as_str(), |record| &record.owner);

        // For a plugin interface, only remove names: Docker releases its addresses itself. Limit
        // that to this interface's addresses, because the container may have other interfaces.
        let of_plugin = record.filter(|record| record.runtime == Runtime::Plugin);
        let (addresses, named): (Vec<_>, Vec<_>) = match (of_plugin.map(Record::networks), gone) {
            (Some(own), _) => (
                Vec::new(),
                own.iter().map(|address| Some(address.ip())).collect(),
            ),
            (None, Some(gone)) => (
                ipv4(&gone).map(|address| Some(address.addr)).collect(),
                gone.iter().map(|address| Some(address.ip())).collect(),
            ),
            (None, None) => (vec![None], vec![None]),
        };

        let names = join_all(
            named
                .into_iter()
                .map(|ip| control.remove_names(owner, ip, None)),
        );
        let addresses = try_join_all(
            addresses
                .into_iter()
                .map(|addr| control.release(owner, addr)),
        );

        // Removing names fails only if the disk does. Releasing the addresses then fails too, so
        // that error is enough.
        tokio::join!(names, addresses).1?;

        // The container's next run may take these at once, so their names must be gone by now.
        for second in ipv4(record.map_or(&[][..], |record| &record.inherited)).collect::<Vec<_>>() {
            self.state
                .release_unless_kept(second.addr, &self.key)
                .await?;
        }
        Ok(())
    }
}
