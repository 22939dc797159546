//! Requests of `weave attach`, `weave detach` and other commands that name a container (cli.md 4.8,
//! 4.9).
//!
//! A command names a container by a `Target`, and may concern several of its interfaces. This
//! module finds their records, and turns the command into one request for each.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_api_types::operation;
use weave_api_types::v1::schema;
use weave_api_types::v1::{Access, Route};
use weave_container_net::ps;
use weave_netlink::NetError;
use weave_node_handle::IfRemoved;
use weave_policy::workload::Labels;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::owner::OwnerId;
use weave_types::sources;

use crate::degraded;
use crate::record::{EndpointContainer, is_runtime_id};
use crate::{Endpoints, Error, InterfaceRequest, Record, Runtime, WantedAddress};

/// Warning that labels and limits won't survive a restart, for containers whose runtime creates a new
/// interface for each run.
const TEMPORARY: &str = "--label and --rate last only until the container restarts, because its runtime reattaches \
                         it. See docs/reference/policy.md and docs/reference/services.md for persistent alternatives.";

/// Maximum number of names that `dns-add` gives to one container.
const MAX_ADDED_NAMES: usize = 1024;

/// Container that a user has named.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    /// The command has found it running; this would be the record of its first interface.
    Running(Box<Record>),
    /// Only this name is known.
    Named(String),
    /// All containers.
    All,
}

/// Request of `weave attach`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Attach {
    /// Record of the container's first interface, with the options of the command.
    pub record: Record,
    /// Addresses that the user has given.
    pub wanted: Vec<WantedAddress>,
    /// Labels that the user has given.
    #[schema(value_type = Option<std::collections::BTreeMap<String, String>>)]
    pub labels: Option<Labels>,
}

/// Request of `weave detach`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Detach {
    /// Container. One that does not run loses all its addresses, unless `wanted` names a network.
    pub target: Target,
    /// Addresses that the user has given.
    pub wanted: Vec<WantedAddress>,
}

/// Request of `weave dns-add` and `weave dns-remove` about an attached container, whose names then hold for its next runs.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = NameEndpoint)]
pub struct Name {
    pub target: Target,
    /// Addresses that the user has given; none for those of the container.
    #[schema(value_type = Vec<schema::Ip>)]
    pub addresses: Vec<IpAddr>,
    /// Fully qualified name; `None` removes all.
    pub name: Option<String>,
    pub is_removal: bool,
}

/// Answer to [`Attach`] and [`Detach`].
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Changed {
    /// Addresses that were asked for, or removed.
    #[schema(value_type = Vec<schema::Network>)]
    pub addresses: Vec<IpNetwork>,
    /// Warnings for the user.
    pub notes: Vec<String>,
}

/// Returns the records of a container's interfaces.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = FindEndpoints)]
pub struct Find {
    pub target: Target,
}

/// Records of interfaces.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = EndpointList)]
pub struct Found {
    pub records: Vec<Record>,
}

/// Result of changing a container's names.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Named {
    /// Whether the daemon knows the container.
    pub is_known: bool,
}

/// Only root may send these requests, because the daemon opens the namespaces and files that they name.
const fn route(path: &'static str) -> Route {
    Route::post(path, Access::Root).with_body_limit(16 << 20)
}

operation!(Find => Found, route("/v1/endpoints/find"));
operation!(Attach => Changed, route("/v1/endpoints/attach"));
operation!(Detach => Changed, route("/v1/endpoints/detach"));
operation!(Name => Named, route("/v1/endpoints/name"));

/// Returns whether a record is that of a plugin interface whose network namespace is not known yet.
fn lacks_namespace(record: &Record) -> bool {
    record.runtime == Runtime::Plugin && record.container.namespace.is_none()
}

/// Returns whether a container gets its labels from Docker or Kubernetes, so that a command cannot set them.
fn has_runtime_labels(record: &Record) -> bool {
    let is_pod = matches!(&record.container.labels, Some(labels) if labels.pod.is_some());

    is_pod || record.runtime.follows_docker() || record.runtime == Runtime::Plugin
}

/// Keeps only the preferred records, unless there are none.
fn narrow(records: &mut Vec<Record>, is_preferred: impl Fn(&Record) -> bool) {
    if records.iter().any(&is_preferred) {
        records.retain(is_preferred);
    }
}

/// Turns `weave attach` into one request for each interface of the container. `record` describes the
/// command, `present` lists the existing interfaces, and `has_settings` is true if the command sets
/// labels or limits. Only the first request can ask for addresses.
fn interface_requests(
    record: &Record,
    mut wanted: Vec<WantedAddress>,
    mut present: Vec<Record>,
    has_settings: bool,
) -> Vec<InterfaceRequest> {
    let is_change = (has_settings || record.chosen.sources.is_some())
        && present.iter().any(|own| !own.port.is_empty());
    let is_of_runtime = present.iter().any(|other| other.runtime.owns_interface());

    let mut requests = Vec::new();
    if !wanted.is_empty() || !is_of_runtime {
        // Fall back to the default subnet, unless the command only changes settings. That must not
        // add the default subnet to a container that is attached to other subnets.
        if wanted.is_empty() && !is_change {
            wanted.push(WantedAddress::Any(None));
        }

        // Reuse the existing record if the container was attached under another name, such as
        // `pid:N`.
        let own = match present
            .extract_if(.., |other| !other.runtime.owns_interface())
            .next()
        {
            Some(own) if own.owner != record.owner => Record {
                options: record.options.clone(),
                ..own
            },
            _ => record.clone(),
        };
        requests.push(InterfaceRequest {
            wanted,
            ..own.into()
        });
    }

    for mut other in present {
        if other.container.namespace.is_none() && record.runtime == Runtime::Docker {
            other.owner = record.owner.clone();
            other.container = record.container.clone();
        }
        other.options.bandwidth = record.options.bandwidth;
        requests.push(other.into());
    }

    requests
}

impl Endpoints {
    /// Returns the records of a container's interfaces.
    ///
    /// # Errors
    /// If a name matches several containers.
    pub async fn find(&self, target: &Target) -> Result<Vec<Record>, Error> {
        let name = match target {
            Target::All => return Ok(self.records(|_| true).await),
            Target::Running(running) => return self.find_running(running).await,
            Target::Named(name) => name,
        };

        let mut found = self
            .records(|record| record.container.is_called(name))
            .await;

        // If several containers match, prefer a match by name to a match by alias, and then a
        // running container to one that has ended.
        narrow(&mut found, |record| record.container.name == *name);
        narrow(&mut found, |record| record.container.may_run());

        let containers: BTreeSet<_> = found
            .iter()
            .map(|record| record.container.name.clone())
            .collect();
        match containers.len() {
            0 | 1 => Ok(found),
            _ => Err(Error::Ambiguous(
                name.clone(),
                containers.into_iter().collect(),
            )),
        }
    }

    async fn find_running(&self, running: &Record) -> Result<Vec<Record>, Error> {
        // Records from Docker's plugin may not know their namespace yet. Match those by asking the
        // kernel which ports lead into the container.
        let ports = match running.container.namespace.clone() {
            Some(mut namespace) if !self.records(lacks_namespace).await.is_empty() => {
                ps::host_ends(&self.0.nl, &namespace.locate().await?).await?
            }
            _ => Vec::new(),
        };

        let records = self.records(|record: &Record| {
            record.container.shares_namespace(&running.container)
                || ports.iter().any(|port| record.has(port))
                || running.owner == record.key()
        });

        Ok(records.await)
    }

    /// Executes `weave attach`. Limits and labels apply to all interfaces of the container. If its runtime
    /// has already attached it, it gets an additional interface only if the user gives addresses.
    ///
    /// # Errors
    /// If the request is invalid, or a step fails. Nothing is changed then.
    pub async fn attach(&self, request: Attach) -> Result<Changed, Error> {
        let Attach {
            mut record,
            wanted,
            labels,
        } = request;

        let mut present = self.find_running(&record).await?;
        present.retain(|other| {
            other.container.shares_namespace(&record.container) || record.owner != other.key()
        });

        let name = record.container.name.clone();
        if record.options.rewrite_hosts && record.container.files.hosts.is_none() {
            return Err(Error::NoHostsFile(name));
        }
        if labels.is_some() && present.iter().chain([&record]).any(has_runtime_labels) {
            return Err(Error::LabelledByRuntime(name));
        }

        // An additional interface gets the labels and limits of the existing one, so that the
        // container can't use it to bypass them.
        if let Some(other) = present.iter().find(|other| other.runtime.owns_interface()) {
            record.container.labels = other.container.labels.clone().or(record.container.labels);
            record.container.limits = record.container.limits.or(Some(other.limits()));
        }

        if let Some(sources) = labels
            .as_ref()
            .and_then(|labels| labels.get(sources::LABEL))
        {
            record.chosen.sources.get_or_insert(sources.parse()?);
        }

        let has_settings = labels.is_some() || record.options.bandwidth.is_some();
        let is_temporary =
            has_settings && present.iter().any(|other| other.runtime.owns_interface());

        let mut requests = interface_requests(&record, wanted, present, has_settings);
        for request in &mut requests {
            request.is_explicit = true;
            request
                .record
                .chosen
                .sources
                .clone_from(&record.chosen.sources);
            if let Some(labels) = &labels {
                let container = &mut request.record.container;
                container.set_labels(labels.clone(), &BTreeSet::new())?;
            }
        }

        let mut changed = self.attach_all(requests).await?;
        changed
            .notes
            .extend(is_temporary.then(|| TEMPORARY.to_owned()));
        Ok(changed)
    }

    /// Executes requests for several interfaces. Only the first request may ask for addresses. It runs
    /// last, so that after a failure only limits and labels have to be rolled back.
    async fn attach_all(&self, requests: Vec<InterfaceRequest>) -> Result<Changed, Error> {
        let mut changed = Changed::default();
        let mut done = Vec::<Record>::new();

        for request in requests.into_iter().rev() {
            let slot = self.lock(request.record.key()).await;
            let before = slot.record();
            let wanted = request.wanted.clone();

            let attached = match slot.attach(request).await {
                Ok(attached) => attached,
                Err(error) => {
                    for mut before in done {
                        before.options.bandwidth = Some(before.limits());
                        before.chosen.sources = Some(before.sources().clone());
                        // The caller gets the original error, and `doctor` that of the rollback.
                        let port = before.port.clone();
                        let restored = self.lock(before.key()).await.attach(before.into()).await;
                        degraded::ROLLBACK.record(&port, restored.map(drop));
                    }
                    return Err(error);
                }
            };

            done.extend(before);
            changed.notes.extend(attached.notes);
            changed
                .notes
                .extend(self.leave_outdated(&attached.record, &wanted).await);
            if attached.addresses.is_empty() {
                changed.addresses.extend(attached.record.networks())
            } else {
                changed.addresses = attached.addresses;
            }
        }

        Ok(changed)
    }

    /// After an interface has joined named networks, removes its addresses on superseded or blocked
    /// networks with the same names. Returns warnings.
    async fn leave_outdated(&self, record: &Record, wanted: &[WantedAddress]) -> Vec<String> {
        let networks = self.control().node.networks();
        let mut outdated = Vec::new();
        for request in wanted {
            if matches!(request, WantedAddress::Network(_)) {
                outdated.extend(record.fulfilling(request).iter().map(|own| own.cidr));
            }
        }
        outdated.retain(|address| record.is_outdated(*address, &networks));
        if outdated.is_empty() {
            return Vec::new();
        }

        let detached = self.lock(record.key()).await.detach(Some(outdated)).await;
        detached.unwrap_or_else(|error| {
            vec![format!(
                "cannot remove the container's earlier address: {error}"
            )]
        })
    }

    /// Executes `weave dns-add`, or takes added names out of the records for `weave dns-remove`. Returns whether the
    /// container is known.
    ///
    /// # Errors
    /// If a name is invalid, there are too many, or the disk fails.
    pub async fn name(&self, request: Name) -> Result<bool, Error> {
        let addresses = request.addresses;
        let name = request.name;
        let is_removal = request.is_removal;

        self.control().check_disk().map_err(Error::CannotSave)?;
        let records = self.find(&request.target).await?;

        // The container may get a different address in its next run. So if the user names one of
        // its own addresses, tie the name to that address's subnet.
        let own: Vec<_> = records.iter().flat_map(Record::networks).collect();
        let mut places: Vec<Option<IpNetwork>> = addresses
            .iter()
            .map(|ip| {
                own.iter()
                    .copied()
                    .find(|own| own.ip() == *ip)
                    .or(Some((*ip).into()))
            })
            .collect();
        if addresses.is_empty() {
            places.push(None);
        }

        for found in &records {
            let slot = self.lock(found.key()).await;
            let Some(mut record) = slot.record() else {
                continue;
            };

            let mut names = std::mem::take(&mut record.chosen.names);
            match &name {
                Some(_) if !is_removal && names.len() >= MAX_ADDED_NAMES => {
                    return Err(Error::TooManyNames(record.container.name));
                }
                Some(name) if !is_removal => {
                    // A record from Docker's plugin has no owner until the container has started.
                    // In that case only save the name, so that it is registered later.
                    let node = &self.control().node;
                    let scope = record.scope();
                    let ips = places.iter().flat_map(|place| record.addresses_at(*place));
                    if !record.owner.is_empty() {
                        for ip in ips {
                            node.add_name(
                                &record.owner,
                                Some(&scope),
                                ip,
                                name,
                                IfRemoved::Restore,
                            )
                            .await?;
                        }
                    }
                    names.extend(places.iter().map(|place| (name.clone(), *place)));
                }
                _ => names.retain(|(added, place)| {
                    let there = record.addresses_at(*place);
                    let is_there =
                        addresses.is_empty() || there.iter().any(|ip| addresses.contains(ip));
                    !(is_there
                        && name
                            .as_ref()
                            .is_none_or(|name| name.eq_ignore_ascii_case(added)))
                }),
            }

            record.chosen.names = names;
            slot.store(Some(record)).await?;
        }

        if is_removal && let Target::Named(container) = &request.target {
            return Ok(
                self.0.remove_past_names(container, name.as_deref()).await || !records.is_empty()
            );
        }

        Ok(!records.is_empty())
    }

    /// Executes `weave detach`.
    ///
    /// # Errors
    /// If the container has no interface that the command may change, or the addresses cannot be released.
    pub async fn detach(&self, Detach { target, wanted }: Detach) -> Result<Changed, Error> {
        let records = self.find(&target).await?;
        let changed = self.remove_addresses(&target, &records, wanted).await?;
        let running = match &target {
            Target::Running(running) => Some(&running.container),
            Target::Named(_) | Target::All => None,
        };

        let recorded = records.iter().map(|record| &record.container);
        let descriptions: Vec<&EndpointContainer> = running.into_iter().chain(recorded).collect();
        let stays_restricted = descriptions
            .iter()
            .any(|container| container.is_permanent_sandbox());

        if let Some(container) = descriptions.first().filter(|_| !stays_restricted) {
            self.0.lift_restriction(container).await?;
        }

        Ok(changed)
    }

    async fn remove_addresses(
        &self,
        target: &Target,
        records: &[Record],
        mut wanted: Vec<WantedAddress>,
    ) -> Result<Changed, Error> {
        let control = self.control();
        let own = records
            .iter()
            .find(|record| !record.runtime.owns_interface());
        if let (None, Some(other)) = (own, records.first()) {
            return Err(Error::OwnedByRuntime(other.container.name.clone()));
        }

        let owner = match (own, target) {
            (Some(own), _) => own.owner.clone(),
            (None, Target::Running(running)) => running.owner.clone(),
            (None, Target::Named(name)) => self.owner_named(name).await?,
            (None, Target::All) => return Ok(Changed::default()),
        };

        let slot = self.lock(&owner).await;
        let owned = control.lookup(&owner).await?;
        if !owned.is_empty() {
            // Fail early if the release can't be saved. Otherwise the container would be
            // disconnected, but keep its addresses.
            control.check_disk().map_err(Error::CannotSave)?;
        }

        let is_by_name = wanted
            .iter()
            .any(|request| matches!(request, WantedAddress::Network(_)));
        if !matches!(target, Target::Running(_)) && !is_by_name {
            let addresses = match own {
                Some(own) => own.networks(),
                None => owned.into_iter().map(IpNetwork::from).collect(),
            };
            let notes = slot.detach(None).await?;
            return Ok(Changed { addresses, notes });
        }

        if wanted.is_empty() {
            wanted.push(WantedAddress::Any(None));
        }

        let mut addresses = Vec::new();
        for wanted in wanted {
            addresses.extend(self.matching_addresses(wanted, own, &owned)?);
        }

        let notes = slot.detach(Some(addresses.clone())).await?;
        Ok(Changed { addresses, notes })
    }

    /// Returns the allocator's owner for a container that has no record. `name` is either `netns:NAME` or
    /// a prefix of the container's ID. Returns an empty ID if nothing matches.
    async fn owner_named(&self, name: &str) -> Result<OwnerId, Error> {
        let owners = self.control().owners().await?;
        if name.starts_with("netns:") {
            return Ok(name.into());
        }

        Ok(owners
            .into_iter()
            .map(|(owner, _)| owner)
            .find(|owner| name.len() >= 12 && is_runtime_id(owner) && owner.starts_with(name))
            .unwrap_or_default())
    }

    /// Returns the addresses that one argument of `weave detach` refers to. `own` is the container's
    /// record, if it has one, and `owned` lists its addresses in the allocator.
    fn matching_addresses(
        &self,
        wanted: WantedAddress,
        own: Option<&Record>,
        owned: &[Cidr],
    ) -> Result<Vec<IpNetwork>, Error> {
        // Addresses that the interface has are not validated, because Weave Net may have accepted
        // ones that are now invalid.
        if let WantedAddress::Exact(address) = &wanted
            && own.is_none_or(|own| own.networks().iter().all(|cidr| cidr.ip() != address.ip()))
        {
            wanted.check()?;
        }

        match wanted {
            WantedAddress::Exact(address)
                if own.is_none() && owned.iter().all(|cidr| cidr.ip() != address.ip()) =>
            {
                Err(NetError::NotAttached.into())
            }
            WantedAddress::Exact(address) => Ok(vec![address]),
            WantedAddress::Network(ref name) => {
                let found = own.map(|own| own.fulfilling(&wanted)).unwrap_or_default();
                if found.is_empty()
                    && self
                        .control()
                        .node
                        .networks()
                        .named(name.as_str())
                        .is_none()
                {
                    return Err(Error::NoNetwork(name.clone()));
                }
                Ok(found.iter().map(|own| own.cidr).collect())
            }
            WantedAddress::Any(subnet) => {
                let default = self.settings().default_subnet.ok_or(Error::NoAllocation)?;
                let range = subnet.unwrap_or(default).range();
                let inside = owned.iter().filter(|cidr| range.contains(cidr.addr));
                Ok(inside.copied().map(IpNetwork::from).collect())
            }
        }
    }
}
