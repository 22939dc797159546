//! Creates, changes and restores interfaces (control.md 4.5).
//!
//! All three use the same sequence: validate, get addresses, plug in, register names. After a
//! failure, everything is rolled back.
//!
//! `EndpointSlot::attach` runs the sequence in its own task, so that a caller who gives up cannot
//! leave a half-created interface. The task's `AttachTransaction` keeps the previous record and the
//! addresses taken so far, which is all it needs to undo its work.
//!
//! The submodule `addresses` obtains the addresses, and `port` applies a record to its port.

mod addresses;
mod port;

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tracing::Instrument as _;
use utoipa::ToSchema;
use weave_api_types::v1::schema;
use weave_container_net::{ContainerError, attach, hosts_file, plugin_pair};
use weave_host_net::ipv6;
use weave_netlink::link::{Link, check_name};
use weave_netlink::routes::Route;
use weave_netlink::{NetError, Netns, underlay};
use weave_node::RequestError;
use weave_types::address::{self, Address, Cidr, CidrError, IpNetwork};
use weave_types::network::{self, InvalidName, NetworkName};
use weave_types::sources::Sources;
use weave_types::usable;

use crate::control::Pending;
use crate::degraded::{self, FORMER_ADDRESS, NAMES};
use crate::{EndpointSlot, Endpoints, EndpointsState, Error, Record, Runtime, UserChoices};

/// Maximum number of records.
const MAX_RECORDS: usize = 65_536;

/// Request for one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = AddressRequest)]
pub enum WantedAddress {
    /// This address.
    #[schema(value_type = schema::Network)]
    Exact(IpNetwork),
    /// Any address of this subnet, or of the default subnet.
    #[schema(value_type = Option<schema::Network>)]
    Any(Option<Cidr>),
    /// Any address of this named network, which must exist.
    #[schema(value_type = String)]
    Network(NetworkName),
}

/// Text that is not a [`WantedAddress`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// The address or subnet is invalid.
    #[error(transparent)]
    Address(#[from] CidrError),
    /// The name of the network is invalid.
    #[error(transparent)]
    Network(#[from] InvalidName),
}

impl std::str::FromStr for WantedAddress {
    type Err = InvalidRequest;

    /// Parses `[ip:]CIDR`, `net:CIDR`, `net:default` or `network:NAME` (cli.md 3.1).
    fn from_str(text: &str) -> Result<Self, InvalidRequest> {
        if let Some(name) = text.strip_prefix("network:") {
            return Ok(Self::on_network(name)?);
        }

        Ok(match text.strip_prefix("net:") {
            Some("default") => Self::Any(None),
            Some(subnet) => Self::Any(Some(Cidr::parse_subnet(subnet)?)),
            None => Self::Exact(address::parse(text.strip_prefix("ip:").unwrap_or(text))?),
        })
    }
}

impl WantedAddress {
    /// Returns the request for any address of a network; `weave` is the default network.
    ///
    /// # Errors
    /// If no network can have this name.
    pub fn on_network(name: &str) -> Result<Self, InvalidName> {
        if name == network::DEFAULT {
            return Ok(Self::Any(None));
        }
        name.parse().map(Self::Network)
    }

    /// Checks that an interface can work with such an address.
    ///
    /// # Errors
    /// If the address or subnet is unusable for an interface.
    pub fn check(&self) -> usable::Checked {
        match *self {
            Self::Exact(address) => usable::interface_address(address),
            Self::Any(subnet) => subnet.map_or(Ok(()), usable::pool),
            Self::Network(_) => Ok(()),
        }
    }
}

/// Function that gives the routes for an interface with these addresses.
type PlanRoutes = Box<dyn Fn(&[IpNetwork]) -> Vec<Route> + Send + Sync>;

/// Request for an interface.
#[derive(Default)]
pub struct InterfaceRequest {
    /// Desired state of the interface. An existing interface keeps its port and addresses, and also its
    /// labels and limits unless they are set here.
    pub record: Record,
    /// The record's network namespace, already opened. It is set if only the runtime can open the
    /// namespace by its path.
    pub ns: Option<Netns>,
    /// Host end of a veth that Docker has made for a named network. It becomes the port, in place of a new pair.
    pub veth: Option<Link>,
    /// Addresses to assign to the interface.
    pub wanted: Vec<WantedAddress>,
    /// Address that another container of the same service has, or has had, and at which this one is to
    /// answer too.
    pub inherits: Option<IpNetwork>,
    /// Routes, if they depend on the addresses.
    pub routes: Option<PlanRoutes>,
    /// Time limit for obtaining the addresses.
    pub timeout: Option<Duration>,
    /// Whether a user made this request directly. If so, DNS names that the user removed earlier are
    /// registered again.
    pub is_explicit: bool,
    /// Whether `wanted` may come from the container's image, which must not choose a named network.
    pub is_from_image: bool,
}

impl From<Record> for InterfaceRequest {
    fn from(record: Record) -> Self {
        Self {
            record,
            ..Self::default()
        }
    }
}

/// Interface that was made or changed.
#[derive(Debug)]
pub struct AttachOutcome {
    /// Its record.
    pub record: Record,
    /// Addresses for [`InterfaceRequest::wanted`], in the same order.
    pub addresses: Vec<IpNetwork>,
    /// Warnings for the user.
    pub notes: Vec<String>,
}

impl AttachOutcome {
    /// Logs the warnings and returns the record. This is for requests with no user to show them to.
    pub fn log(self) -> Record {
        for note in &self.notes {
            let name = &self.record.container.name;
            tracing::warn!(container = %name, %note, "attached with a warning");
        }
        self.record
    }
}

/// One run of the sequence, with what is needed to undo it.
struct AttachTransaction {
    slot: EndpointSlot,
    before: Option<Record>,
    /// Existing port, if the transaction changes it instead of creating a new one.
    port: Option<Link>,
    ns: Option<Netns>,
    /// Addresses that the owner had before.
    owned: Vec<Cidr>,
    /// Pending disk writes of newly allocated addresses.
    unsaved: parking_lot::Mutex<Vec<Pending>>,
    /// Addresses that were taken for [`Record::inherited`].
    second: parking_lot::Mutex<Vec<Address>>,
    /// Reasons why earlier addresses could not be taken again.
    lost: parking_lot::Mutex<Vec<String>>,
}

impl EndpointSlot {
    /// Creates, changes or restores the interface. Dropping the future cancels a wait for addresses, but
    /// all other steps run to completion.
    ///
    /// # Errors
    /// If a step fails. The earlier ones are then undone.
    pub async fn attach(self, mut request: InterfaceRequest) -> Result<AttachOutcome, Error> {
        let (mut answer, answered) = oneshot::channel();
        let span = tracing::info_span!("attach", container = %request.record.container.name);

        tokio::spawn(async move {
            let result = async {
                let attaching =
                    AttachTransaction::validate(self, &mut request.record, request.ns.take())
                        .await?;
                let is_adoption = request.veth.is_some();
                let attached = attaching.act(request, answer.closed()).await;

                // Docker starts the container whatever becomes of its veth, and makes no other. So
                // keep the port, which stays down until an update of the container succeeds.
                if is_adoption && attaching.slot.record().is_some() {
                    return attached;
                }

                // Roll back after a failure. That is expected to fail while the node is stopping,
                // so don't warn then; the next daemon continues from the saved record.
                if attached.is_err()
                    && let Err(error) = attaching.undo().await
                    && !error.is_stopping()
                {
                    tracing::warn!(%error, interface = %attaching.slot.key, "cannot undo an attachment");
                }
                attached
            };

            let result = result.instrument(span).await;
            answer.send(result).is_ok()
        });

        answered.await.unwrap_or(Err(RequestError::Stopping.into()))
    }

    /// Applies the labels of a container that is about to start to its port, and waits until network
    /// policy is enforced with them. The record stays unchanged, and warnings are dropped: a later
    /// [`Self::attach`] for the running container takes care of both.
    ///
    /// # Errors
    /// If there is no such port, or its rules cannot be enforced.
    pub async fn admit_as(&self, container: crate::EndpointContainer) -> Result<(), Error> {
        let mut record = self.record().ok_or(NetError::NotAttached)?;
        let port = self.port().await?.ok_or(NetError::NotAttached)?;
        record.container = container;
        self.state.admit(&record, &port, None).await.map(drop)
    }
}

impl AttachTransaction {
    /// Runs all checks that need no changes, and fills in `record` from the previous record.
    async fn validate(
        slot: EndpointSlot,
        record: &mut Record,
        ns: Option<Netns>,
    ) -> Result<Self, Error> {
        let state = &slot.state;
        let before = slot.record();
        let mut port = slot.port().await?;
        let ns = match &mut record.container.namespace {
            Some(namespace) if ns.is_none() => Some(namespace.locate().await?),
            _ => ns,
        };

        if ns.as_ref().is_some_and(|ns| ns.id() == state.nl.ns().id()) {
            return Err(ContainerError::HostNamespace.into());
        }
        if before.is_none() && state.records.lock().len() >= MAX_RECORDS {
            return Err(Error::Full);
        }

        let same = before.as_ref().filter(|before| {
            before.container.shares_namespace(&record.container)
                || (port.is_some() && before.container.namespace.is_none())
        });
        if let Some(same) = same {
            keep_interface(record, same);
        } else {
            port = None;
            keep_user_choices(record, before.as_ref());
            if record.container.labels.is_none() && record.runtime != Runtime::Plugin {
                record.container.set_no_labels();
            }
        }

        let earlier = same
            .map(|same| same.chosen.clone())
            .filter(|own| *own != UserChoices::default())
            .unwrap_or_else(|| state.choices_for(&record.container.id));
        record.chosen = UserChoices {
            sources: record.chosen.sources.take().or(earlier.sources),
            ..earlier
        };

        if !weave_host_net::bridge::is_port(&record.port) {
            return Err(Error::ForeignPort(record.port.clone()));
        }
        check_name(&record.interface.name)?;
        usable::mtu(record.interface.mtu)?;

        state.choose_macs(record, same.is_none());

        if let (Runtime::Plugin, Some(port), Some(ns)) = (record.runtime, &port, &ns) {
            state.read_interface(record, port, Some(ns)).await?;
        }

        Ok(Self {
            owned: state.control.lookup(&slot.key).await?,
            unsaved: parking_lot::Mutex::default(),
            lost: parking_lot::Mutex::default(),
            second: parking_lot::Mutex::default(),
            slot,
            before,
            port,
            ns,
        })
    }

    /// Returns the previous record, if the transaction changes its interface instead of creating a new
    /// one.
    fn changed(&self) -> Option<&Record> {
        self.port.as_ref().and(self.before.as_ref())
    }

    /// Returns whether `record` is the first that names the container of an interface of the plugin.
    fn is_described_now(&self, record: &Record) -> bool {
        record.runtime == Runtime::Plugin
            && record.is_described()
            && !self.before.as_ref().is_some_and(Record::is_described)
    }

    /// Makes the changes. `cancelled` completes when nobody waits for the result any more.
    async fn act(
        &self,
        mut request: InterfaceRequest,
        cancelled: impl Future<Output = ()>,
    ) -> Result<AttachOutcome, Error> {
        let state = &self.slot.state;
        let mut record = std::mem::take(&mut request.record);
        let endpoints = Endpoints(state.clone());

        let gains_addresses = self.is_described_now(&record) || request.inherits.is_some();
        let _turn = match &record.container.replica_of {
            Some(service)
                if state.verdict_for(&record.container).is_some()
                    || (gains_addresses && state.has_past(service)) =>
            {
                Some(endpoints.turn_of(service).await)
            }
            _ => None,
        };

        let addresses = tokio::select! {
            taken = endpoints.within(request.timeout, self.take_all(&mut record, &request)) => taken?,
            () = cancelled => return Err(RequestError::Cancelled.into()),
        };

        // Inheriting cannot be cancelled, which would leave an address taken but unrecorded.
        if let Some(address) = request.inherits {
            self.inherit_requested(&mut record, address, request.timeout)
                .await?;
        }
        // Docker identifies the container only after its plugin has allocated an address, so the
        // predecessor's can only be added now.
        if self.is_described_now(&record) && !record.container.has_fixed_address {
            self.inherit_second(&mut record).await?;
        }
        record.is_newcomer &= record.container.is_unlisted;

        if let Some(plan) = request.routes {
            record.interface.routes = plan(&record.networks());
        }

        // If the interface from the container's previous run still exists, delete it so that it
        // stops using the addresses.
        if self.port.is_none()
            && let Some(stale) = self.slot.port().await?
        {
            state.deleter.delete(&stale).await?;
        }

        if gains_addresses || self.port.is_none() {
            state.make_way(&record, self.ns.as_ref()).await?;
        }

        let (saved, plugged) = tokio::join!(
            self.slot.store(Some(record.clone())),
            self.plug_in(&record, request.veth.as_ref(), request.is_explicit)
        );
        let mut notes = plugged?;

        let unsaved = std::mem::take(&mut *self.unsaved.lock());
        try_join_all(unsaved).await?;
        notes.extend(
            saved.err().map(|why| {
                format!("this host may forget the container when weave restarts: {why}")
            }),
        );

        if record.is_described() {
            state.succeed(&record).await;
        }
        if self.port.is_none() || request.is_explicit {
            FORMER_ADDRESS.record(&record.port, degraded::outcome(&self.lost.lock()));
        }

        let unregistered = state
            .register(self.changed(), &record, request.is_explicit)
            .await;
        NAMES.record(&record.port, degraded::outcome(&unregistered));
        notes.extend(unregistered);

        let shared = state.not_isolated(&addresses).into_iter();
        notes.extend(shared.map(|text| {
            format!("{text}: use a named network ('weave network create'); see docs/reference/isolation.md")
        }));

        if let Some(ns) = &self.ns
            && record.container.may_route
        {
            let clamped = weave_firewall::segment_size::clamp_forwarded(ns).await;
            degraded::SEGMENT_SIZE.record(&record.port, clamped);
        }
        if let Some(ns) = &self.ns
            && record.options.nameserver
        {
            notes.extend(state.add_nameserver(&record, ns).await);
        }

        Ok(AttachOutcome {
            record,
            addresses,
            notes,
        })
    }

    /// Creates or changes the veth pair, and returns warnings. The container can use new addresses only
    /// once its rules are enforced.
    async fn plug_in(
        &self,
        record: &Record,
        veth: Option<&Link>,
        is_explicit: bool,
    ) -> Result<Vec<String>, Error> {
        let EndpointsState { nl, settings, .. } = &*self.slot.state;
        let state = &self.slot.state;
        if let Some(veth) = veth {
            return state.adopt_veth(record, veth).await;
        }

        let earlier = self.changed();
        let mut notes: Vec<_> = earlier
            .and_then(|before| lost_labels(before, record))
            .into_iter()
            .collect();
        let has_other_sources = earlier.map_or(&Sources::None, Record::sources) != record.sources();
        match (&self.ns, &self.port) {
            (Some(ns), Some(port)) if record.runtime == Runtime::Plugin => {
                let warnings = state
                    .update_plugin_interface(record, ns, port, has_other_sources)
                    .await?;
                notes.extend(warnings);
            }
            (Some(ns), _) => {
                let request = state.attach_request(record, ns);
                let pair = attach::prepare(nl, &request).await?;
                notes.extend(state.admit(record, pair.port(), Some(ns)).await?);

                // Rewrite the hosts file before the interface comes up, because a container that is
                // waiting for its interface may read the file immediately.
                if record.options.rewrite_hosts {
                    let addresses = ipv6::complete(state.ipv6_range_of(record), &request.addrs);
                    let files = &record.container.files;
                    match files.rewrite_hosts(&addresses, &record.options.add_hosts) {
                        Err(error) if is_explicit => return Err(error.into()),
                        rewritten => hosts_file::FEATURE.record(&record.port, rewritten),
                    }
                }

                pair.configure().await?;
                if !record.inherited.is_empty() {
                    state.allow_former(record).await?;
                    state.add_former(record, ns).await?;
                }
            }
            (None, port) => {
                if port.is_none() {
                    let mac = record.interface.mac.unwrap_or_default();
                    plugin_pair::create(
                        nl,
                        &settings.bridge,
                        &record.port,
                        mac,
                        record.interface.substitute_mac,
                        &record.networks(),
                    )
                    .await?;
                }
                notes.extend(state.enforce(record, None).await?);
            }
        }

        if has_other_sources {
            state.control.host.settle().await?;
        }

        Ok(notes)
    }

    /// Restores the interface, the record and the addresses to their previous state.
    async fn undo(&self) -> Result<(), Error> {
        let slot = &self.slot;
        let control = &self.slot.state.control;

        if let Some(failed) = slot
            .record()
            .filter(|record| Some(record) != self.changed())
        {
            slot.unplug(&failed, self.changed()).await?;
        }

        slot.store_eventually(self.before.clone()).await;

        let second = std::mem::take(&mut *self.second.lock());
        for addr in second {
            slot.state.release_unless_kept(addr, "").await?;
        }

        let owned = control.lookup(&slot.key).await?;
        for new in owned.into_iter().filter(|cidr| !self.owned.contains(cidr)) {
            control.release(&slot.key, Some(new.addr)).await?;
        }

        Ok(())
    }
}

/// Completes a record from the earlier one of the same interface, which keeps its port and addresses.
fn keep_interface(record: &mut Record, same: &Record) {
    record.port = same.port.clone();
    record.interface = same.interface.clone();

    record.container.labels = record
        .container
        .labels
        .take()
        .or(same.container.labels.clone());
    record.container.limits = record.container.limits.or(same.container.limits);
    record.options.bandwidth = record.options.bandwidth.or(same.options.bandwidth);

    record.addresses.clone_from(&same.addresses);
    record.inherited.clone_from(&same.inherited);
    (record.lasting, record.is_newcomer) = (same.lasting, same.is_newcomer);
    record.network_names.clone_from(&same.network_names);
}

/// Fills in the record of a new interface. The addresses and bandwidth limits that the user chose for
/// a Docker container carry over to its next run.
fn keep_user_choices(record: &mut Record, before: Option<&Record>) {
    let chosen = before.filter(|before| before.runtime == Runtime::Docker);
    record.addresses = chosen
        .map(|chosen| chosen.addresses.clone())
        .unwrap_or_default();

    let bandwidth = chosen.and_then(|chosen| chosen.options.bandwidth);
    record.options.bandwidth = record.options.bandwidth.or(bandwidth);
}

/// Returns a warning if a container loses labels, because policies may then stop selecting it.
fn lost_labels(before: &Record, after: &Record) -> Option<String> {
    let [old, new] =
        [before, after].map(|record| Some(&record.container.labels.as_ref()?.workload.labels));
    let (old, new) = old.zip(new)?;

    let lost = old
        .iter()
        .filter(|(key, _)| !new.contains_key(*key))
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(", ");
    let why = "--namespace and --label replace all earlier ones";
    (!lost.is_empty()).then(|| format!("the container no longer has {lost}: {why}"))
}

impl Endpoints {
    /// Checks that an address which an image requests for the container `id` isn't in use. The allocator
    /// can't tell, because it knows only the addresses in its own range.
    ///
    /// # Errors
    /// If this host, one of its containers, or a known container on another host uses the address.
    pub async fn check_unused(&self, id: &str, address: IpAddr) -> Result<(), Error> {
        let EndpointsState { nl, control, .. } = &*self.0;

        let others = self
            .records(|record: &Record| {
                let all = self.0.complete(&record.networks());
                record.container.id != id && all.iter().any(|own| own.ip() == address)
            })
            .await;
        let links = if others.is_empty() {
            Vec::new()
        } else {
            nl.links().await?
        };
        let is_attached = others
            .iter()
            .any(|other| links.iter().any(|port| other.has(port)));
        if is_attached || control.node.is_used_remotely(address).await? {
            return Err(Error::InUse("another container"));
        }

        let of_host = underlay::addresses(nl).await?;
        if of_host.iter().any(|(_, own)| *own == address) {
            Err(Error::InUse("this host"))
        } else {
            Ok(())
        }
    }
}
