//! Creates records for interfaces that have none, because Weave Net created them or because the
//! daemon's data was lost.
//!
//! The kernel reveals which namespace is behind a port, and the allocator knows who owns its
//! addresses.
//!
//! Adoption runs when the daemon starts. It also deletes half-created ports, and passes the labels
//! of all other ports to network policy.

use std::net::IpAddr;

use futures_util::future::join_all;
use weave_container_net::{attach, container, docker_veth, former_addresses, namespaces, ps};
use weave_host_net::bandwidth::{self, BandwidthLimits};
use weave_host_net::bridge::{HOST_END, is_port};
use weave_host_net::device_names::PLUGIN_HOST_END;
use weave_host_net::identity::PortIdentity;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::routes::{self, Route};
use weave_netlink::{NetError, Netns};
use weave_policy::records::Endpoint;
use weave_types::address::{Cidr, IpNetwork, ipv4};
use weave_types::owner::OwnerId;
use weave_types::sources::Sources;

use crate::record::{identity, is_runtime_id};
use crate::{Assigned, Endpoints, EndpointsState, Error, MisnamedPort, Record, Runtime};

impl Endpoints {
    /// Gives each port a record, and passes its labels to network policy if they are missing there.
    pub(crate) async fn adopt(&self) -> Result<(), Error> {
        let state = &self.0;
        let owners = self.control().owners().await?;
        let mut ports = state.nl.links().await?;
        ports.retain(|link| link.is_pair() && is_port(&link.name));

        // Delete the ports that the previous daemon was still creating when it exited. If such a
        // port has a saved record, it is created again later. Docker's veths stay, unless a record
        // describes their inside, because Docker wouldn't replace them.
        let known = state.select(|_| true);
        let can_restore = |port: &Link| {
            !docker_veth::is_adopted(&port.name)
                || known
                    .iter()
                    .any(|record| record.has(port) && record.container.may_run())
        };
        let half_created: Vec<_> = ports
            .extract_if(.., |port| port.is_unfinished() && can_restore(port))
            .collect();
        for port in half_created {
            state.deleter.delete(&port).await?;
        }

        let containers = tokio::sync::OnceCell::new();
        let adopted = ports.iter().map(|port| async {
            let record = match known.iter().find(|record| record.has(port)) {
                Some(record) => Some(record.clone()),
                None => {
                    let containers = containers
                        .get_or_try_init(|| namespaces::by_nsid(&state.nl))
                        .await?;
                    let container = containers.open(port.peer_nsid).await?;
                    state.identify(port, container.as_ref(), &owners).await?
                }
            };

            let record = record.ok_or(NetError::NotAttached)?;
            let port = state.update_inherited_port(&record, port).await?;
            self.adopt_record(record, &port).await
        });

        // Any other failure makes the caller repeat the adoption, which is harmless.
        for (port, adopted) in ports.iter().zip(join_all(adopted).await) {
            match adopted {
                Err(Error::Net(error)) if error.is_gone() => {
                    tracing::info!(%error, port = %port.name, "a port belongs to no known container");
                }
                adopted => adopted?,
            }
        }

        // Forget a plugin record without a port if its container has ended, or if its veth has yet
        // to be adopted. Docker decides about the others.
        let mut detachments = Vec::new();
        for record in state.select(|record| record.runtime == Runtime::Plugin) {
            let port = ports.iter().find(|port| record.has(port));
            let is_kept = port.is_some()
                || (record.container.may_run()
                    && !matches!(
                        state.misnamed_port(&record).await?,
                        Some(MisnamedPort::Unmoved)
                    ));
            if is_kept {
                self.doubt(&record, port);
            } else if let Some(slot) = self.try_lock(record.key()) {
                detachments.push(slot.detach(None));
            }
        }
        for error in join_all(detachments)
            .await
            .into_iter()
            .filter_map(Result::err)
        {
            tracing::warn!(%error, "cannot forget an interface that Docker has removed");
        }

        Ok(())
    }

    async fn adopt_record(&self, mut record: Record, port: &Link) -> Result<(), Error> {
        let settings = self.settings();
        let node = &self.control().node;
        let in_force: Option<Endpoint> = node.port_labels(port.index).await?;

        let container = &mut record.container;
        if in_force.is_none() && settings.is_kubernetes && record.runtime == Runtime::Cni {
            // A pod that was attached while policies were ignored was recorded as a container
            // without labels. Discard that, so that its real labels are looked up.
            container
                .labels
                .take_if(|labels| labels.pod.is_none() && labels.workload.labels.is_empty());
        }

        let awaits_docker = match record.runtime {
            Runtime::Unknown => settings.follows_docker && is_runtime_id(&container.id),
            runtime => runtime == Runtime::Plugin || runtime.follows_docker(),
        };
        match (&container.labels, &in_force) {
            (None, Some(labels)) => {
                container.name = match labels.pod {
                    Some(_) => labels.workload.to_string(),
                    None => labels.workload.name.clone(),
                };
                container.labels = Some(labels.clone());
            }
            (None, None)
                if !awaits_docker
                    && !settings.is_kubernetes
                    && !port.has_mark(DeviceMark::Labelled) =>
            {
                container.set_no_labels();
            }
            _ => {}
        }

        let slot = self.slot(record.key(), self.lock_of(record.key()).lock_owned().await);
        slot.store_eventually(Some(record.clone())).await;

        if in_force.is_none() || port.is_unfinished() {
            // Don't wait for the result. The first rule set is only compiled once all ports have
            // reported their labels, so waiting here would block adoption.
            let state = self.0.clone();
            tokio::spawn(async move {
                // Docker's next description of the container repeats the request. Until then the
                // port stays as it is, and `doctor` reports it.
                if let Err(error) = state.enforce(&record, None).await {
                    tracing::info!(%error, port = %record.port, "an adopted port has no rules yet");
                }
            });
        }

        Ok(())
    }

    /// Applies bandwidth limits to the container at `address`, if Weave Net attached it and it has
    /// no limits yet.
    ///
    /// # Errors
    /// If the kernel refuses, or the daemon stops.
    pub async fn limit_inherited(
        &self,
        address: IpAddr,
        limits: BandwidthLimits,
    ) -> Result<(), Error> {
        let matching = self
            .records(|record: &Record| record.addresses.iter().any(|own| own.cidr.ip() == address))
            .await;

        for found in matching {
            let slot = self.lock(found.key()).await;
            let (Some(mut record), Some(port)) = (slot.record(), slot.port().await?) else {
                continue;
            };

            if record.runtime == Runtime::Unknown && !record.limits().is_set() {
                record.container.limits = Some(limits);
                bandwidth::set(&self.0.nl, &port, limits).await?;
                slot.store(Some(record)).await?;
            }
        }

        Ok(())
    }

    /// Reconciles the records with `ids`, the list of all of Docker's containers, running or not.
    ///
    /// Forgets the containers that Docker has removed. An attached container that isn't listed
    /// belongs to another runtime, so it stops waiting for labels from Docker.
    pub async fn docker_has(&self, ids: &[OwnerId]) {
        self.0
            .forget_choices(|id: &str| ids.iter().all(|known| known != id))
            .await;

        let absent = self
            .records(|record: &Record| {
                !record.runtime.owns_interface()
                    && is_runtime_id(&record.owner)
                    && !ids.contains(&record.owner)
            })
            .await;

        for found in absent {
            let slot = self.lock(found.key()).await;
            // Forget only records without a port. A container that has one may have been created
            // after the list was fetched.
            match (slot.record(), slot.port().await) {
                (Some(record), Ok(None)) if record.runtime.follows_docker() => slot.forget().await,
                (Some(mut record), Ok(Some(port)))
                    if record.container.labels.is_none()
                        && !port.has_mark(DeviceMark::Labelled)
                        && !self.settings().is_kubernetes =>
                {
                    record.container.set_no_labels();
                    if let Err(error) = slot.attach(record.into()).await {
                        let name = found.container.name;
                        tracing::warn!(
                            %error,
                            container = %name,
                            "cannot tell network policy about a container"
                        );
                    }
                }
                _ => {}
            }
        }
    }
}

impl EndpointsState {
    /// Upgrades a port that Weave Net created for a pod to the settings of a new port, and returns
    /// its new state.
    ///
    /// Most importantly, the port gets its [`PortIdentity`]. The BPF programs use that to check the
    /// pod's source addresses, and to recognise its packets after kube-proxy has translated them.
    /// Outside Kubernetes, ports stay unchanged, because any of Weave Net's containers might be a
    /// router that needs other source addresses.
    async fn update_inherited_port(&self, record: &Record, port: &Link) -> Result<Link, NetError> {
        let is_inherited_pod = self.settings.is_kubernetes && identity(port).is_none();
        let Some(mac) = record.interface.mac.filter(|_| is_inherited_pod) else {
            return Ok(port.clone());
        };

        if let Some(namespace) = &record.container.namespace
            && let Some(ns) = namespace.open().await?
            && let Err(error) = attach::update_inherited_pair(&self.nl, port, &ns).await
        {
            tracing::warn!(%error, port = %port.name, "a pod keeps the slower settings of Weave Net");
        }

        // Write the identity last. It marks the port as upgraded, so an earlier crash leads to a
        // retry.
        let addresses = self.complete(&record.networks());
        let identity = PortIdentity::new(mac, addresses.iter().map(IpNetwork::ip));
        identity.write(&self.nl, port.index).await?;

        self.nl.link(&port.name).await
    }

    /// Builds the record of a port. Returns `None` if neither its container nor the owner of its
    /// addresses is known.
    async fn identify(
        &self,
        port: &Link,
        found: Option<&container::Container>,
        owners: &[(OwnerId, Vec<Cidr>)],
    ) -> Result<Option<Record>, NetError> {
        let mut record = match found {
            Some(found) => Record::of_namespace(found).await?,
            None => Record::default(),
        };
        self.read_interface(&mut record, port, found.map(|found| &found.ns))
            .await?;

        record.container.limits = Some(port.bandwidth());
        record.options.dns = true;
        let sources = identity(port).map(|identity| identity.sources);
        record.chosen.sources = sources.filter(|sources| *sources != Sources::None);

        if port.name.starts_with(PLUGIN_HOST_END) {
            record.runtime = Runtime::Plugin;

            // Remove the addresses that the container inherited from its predecessor. Only the lost
            // record reserved them, so the allocator could now give them to another container.
            if let Some((found, own)) = found.zip(record.own_ipv4()) {
                let range = self.settings.ipv6;
                former_addresses::remove(&self.nl, &found.ns, port, own, range).await?;

                let port = self.nl.link(&port.name).await?;
                self.read_interface(&mut record, &port, Some(&found.ns))
                    .await?;
            }
            return Ok(Some(record));
        }

        record.runtime = Runtime::Unknown;
        self.identify_owner(&mut record, port, owners);

        if let ["cni", _, id, _] = record.owner.split(':').collect::<Vec<_>>()[..] {
            record.runtime = Runtime::Cni;
            record.container.id = id.to_owned();
        }

        // If `weave attach` left a saved record for this owner, take its options from there.
        let saved = self
            .select(|saved: &Record| {
                record.owner == saved.key() && saved.runtime == Runtime::Docker
            })
            .pop();
        if let Some(saved) = saved {
            for address in &mut record.addresses {
                address.allocated &= !saved.addresses.contains(&Assigned::given(address.cidr));
            }
            record.runtime = saved.runtime;
            record.options = saved.options;
        }

        Ok(Some(record).filter(|record| !record.owner.is_empty()))
    }

    /// Sets the record's owner to the one that the allocator lists for its addresses, and marks
    /// those addresses as allocated.
    fn identify_owner(&self, record: &mut Record, port: &Link, owners: &[(OwnerId, Vec<Cidr>)]) {
        let own: Vec<_> = ipv4(&record.networks()).map(|cidr| cidr.addr).collect();

        // Several owners match if the container has configured a neighbour's address. Prefer the
        // owner whose ID is in the port's name.
        let candidates = owners
            .iter()
            .filter(|(_, owned)| owned.iter().any(|cidr| own.contains(&cidr.addr)));
        let port_id = port.name.trim_start_matches(HOST_END);
        let Some((owner, owned)) = candidates.min_by_key(|(owner, _)| !owner.starts_with(port_id))
        else {
            return;
        };

        record.owner.clone_from(owner);
        for address in &mut record.addresses {
            address.allocated = owned.iter().any(|cidr| cidr.ip() == address.cidr.ip());
        }

        // Network policy identifies a pod by its addresses, so drop any that the pod has configured
        // itself.
        if self.settings.is_kubernetes && identity(port).is_none() {
            record.addresses.retain(|address| address.allocated);
        }
    }

    /// Reads the container end of a port and its addresses from the kernel into a record.
    pub(crate) async fn read_interface(
        &self,
        record: &mut Record,
        port: &Link,
        ns: Option<&Netns>,
    ) -> Result<(), NetError> {
        let inside = ps::behind(&self.nl, port).await?;

        let interface = &mut record.interface;
        record.port.clone_from(&port.name);
        let mac = identity(port).map(|identity| identity.mac);
        interface.mac = mac.or(inside.as_ref().map(|inside| inside.mac));
        interface.substitute_mac = identity(port).and_then(|identity| identity.substitute);
        interface.hairpin = port.port.is_none_or(|port| port.hairpin);

        let Some(inside) = inside else { return Ok(()) };

        let own = inside.cidrs.iter().copied().map(IpNetwork::from);
        let ipv4_networks: Vec<_> = own.chain(record.inherited.iter().copied()).collect();
        let implied = self.complete(&ipv4_networks);
        record.addresses = inside
            .addresses()
            .into_iter()
            .filter(|cidr| cidr.is_ipv4() || !implied.contains(cidr))
            .map(Assigned::given)
            .collect();
        for cidr in record.inherited.clone() {
            record.assign(Assigned {
                cidr,
                allocated: true,
            });
        }
        record.note_networks(&self.control.node.networks());

        let interface = &mut record.interface;
        interface.name = inside.ifname;
        if inside.mtu < self.nl.link(&self.settings.bridge).await?.mtu {
            interface.mtu = inside.mtu;
        }

        if let Some(ns) = ns {
            interface.routes = routes::list(ns, port.peer).await?;
            record.options.multicast_route = interface.routes.contains(&Route::MULTICAST);
        }

        Ok(())
    }
}
