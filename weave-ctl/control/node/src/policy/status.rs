//! Network policy in the report, and in explanations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_api_types::policy as report;
use weave_api_types::v1::policy::OverriddenFile;
use weave_policy::records::PublishedDocument;
use weave_types::name::PeerName;

use super::{Labelling, ONLY_KUBECTL, Policy, PolicyContext, PolicyView, UnknownLabels};

impl Policy {
    /// Returns the report without the kernel's counters; `None` while network policy is not in use.
    pub(crate) fn report(&self) -> Option<report::Policy> {
        let mut problems = self.document_problems();
        let closed = self.closed_containers();
        for container in &closed {
            problems.push(format!(
                "{}/{}: {}",
                container.namespace,
                container.name,
                report::TOO_LARGE
            ));
        }

        if self.is_kubernetes && !self.cluster.has_synced() {
            problems.push(
                "the API server has not listed pods and policies yet; the stored ones apply"
                    .to_owned(),
            );
        }
        problems.extend(self.port_problems());

        let report = report::Policy {
            documents: self.policies().count(),
            audited: self.policies().filter(|document| document.is_audit).count(),
            failure: self.last.result.first_error().cloned(),
            problems,
            closed,
            quarantines: self.quarantines(),
            errors: self.errors + self.channel.refused,
            usage: report::PolicyUsage::default(),
        };
        (self.is_kubernetes || self.has_rules() || report != report::Policy::default())
            .then_some(report)
    }

    /// Describes the problems with policy documents and their sources.
    fn document_problems(&self) -> Vec<String> {
        let mut problems: Vec<_> = self
            .directory
            .iter()
            .flat_map(|directory| directory.problems.clone())
            .collect();
        if let Some(why) = self
            .directory
            .as_ref()
            .and_then(|directory| directory.missing.as_ref())
            && self
                .channel
                .records
                .documents()
                .any(|published| published.origin == self.own && published.file.is_some())
        {
            problems.push(format!(
                "{why}; its documents stay in force until it is back, or 'weave policy delete' withdraws them"
            ));
        }

        // A file can't be refused for this, as its containers may start at any time.
        for (path, document) in self
            .directory
            .iter()
            .flat_map(|directory| &directory.without_namespace)
        {
            let error = weave_policy::explain::check_namespace(&self.last.world, document).err();
            problems.extend(error.map(|error| format!("{path}: {error}")));
        }

        if let count @ 1.. = self.members.dropped_documents() {
            problems.push(format!("{count} documents of unreachable hosts were dropped for lack of room; delete those that are forged"));
        }
        problems.extend(self.cluster.problems());
        if self.is_kubernetes
            && let count @ 1.. = self.channel.records.documents().count()
        {
            problems.push(format!(
                "{count} documents from 'weave policy apply' or a policy directory are ignored, because {ONLY_KUBECTL}, \
                 and 'weave policy delete' for these"
            ));
        }

        problems
    }

    /// Describes the problems with the rules or labels of individual containers.
    fn port_problems(&self) -> Vec<String> {
        let of_ports: BTreeSet<_> = self
            .ports
            .iter()
            .flat_map(|(ifindex, _)| self.problems_of(ifindex))
            .collect();
        let mut problems: Vec<_> = of_ports.into_iter().collect();

        if self.last.world.closes_unknown() {
            problems.extend(self.ports.unlabelled().map(|(_, name, labelling)| {
                let why = if let Labelling::Unknown(why) = labelling { why } else { &UnknownLabels::NoPod };
                format!("traffic of the container on interface {name} is denied, because its labels are unknown: {why}")
            }));
        }

        if self.has_policies() {
            let unpublished = self
                .unpublished
                .iter()
                .filter_map(|ifindex| self.ports.get(*ifindex)?.workload());
            problems.extend(unpublished.map(|workload| {
                format!(
                    "traffic of {workload} is denied, because this host cannot publish its labels: remove containers that have \
                     many long labels"
                )
            }));
        }

        problems
    }

    /// Returns the containers whose ports are closed, because their rules do not fit into the
    /// kernel.
    fn closed_containers(&self) -> Vec<report::ClosedContainer> {
        self.last
            .result
            .too_large
            .iter()
            .filter_map(|ifindex| {
                let endpoint = self.ports.get(*ifindex)?.endpoint.as_ref()?;
                Some(report::ClosedContainer {
                    namespace: endpoint.workload.namespace.clone(),
                    name: endpoint.workload.name.clone(),
                    pod: endpoint.pod.clone(),
                })
            })
            .collect()
    }

    fn quarantines(&self) -> Vec<report::Quarantine> {
        self.last
            .quarantined
            .iter()
            .filter_map(|(ifindex, hosts)| {
                let workload = self.ports.get(*ifindex)?.workload()?;
                Some(report::Quarantine {
                    container: format!("{}/{}", workload.namespace, workload.name),
                    hosts: hosts.iter().map(ToString::to_string).collect(),
                })
            })
            .collect()
    }

    /// Returns the names of the containers of all hosts, by host and address.
    pub(crate) fn container_names(&self) -> BTreeMap<(PeerName, IpAddr), &str> {
        let ports = self.ports.iter().map(|(_, port)| port);
        let local =
            ports.filter_map(|port| Some((self.own, port.addresses(), port.endpoint.as_ref()?)));
        let remote = self.channel.records.remote_endpoints();
        let remote = remote.map(|(host, endpoint)| (host, endpoint.addresses.clone(), endpoint));
        let all = local.chain(remote).flat_map(|(host, addresses, endpoint)| {
            let name = endpoint.workload.name.as_str();
            addresses
                .into_iter()
                .map(move |address| ((host, address), name))
        });
        all.collect()
    }

    pub(super) fn view(&self, context: &PolicyContext<'_>) -> PolicyView {
        let records = &self.channel.records;
        let mut world = self.world(context);
        self.add_quarantines(context, &mut world);
        self.cluster.add_services(&mut world);
        world.include_unjoined();

        let owners = records.remote_endpoints().flat_map(|(host, endpoint)| {
            endpoint
                .addresses
                .iter()
                .filter(|address| {
                    world.workload(**address) == Some(&endpoint.workload)
                        && world.port_of(**address).is_none()
                })
                .map(move |address| (*address, host))
        });

        PolicyView {
            hosts: owners.collect(),
            ended: self.ended_ports(&world),
            world,
            sources: records
                .documents()
                .map(|published| {
                    (
                        published.document.id.clone(),
                        describe_source(context, &published),
                    )
                })
                .collect(),
            of_cluster: self
                .cluster
                .documents()
                .map(|document| document.id.clone())
                .collect(),
            overridden: records
                .overridden_files()
                .map(|file| OverriddenFile {
                    document: (&file.document.id).into(),
                    source: describe_source(context, &file),
                })
                .collect(),
        }
    }
}

/// Says where a document comes from: `FILE on HOST` or `applied on HOST`.
fn describe_source(context: &PolicyContext<'_>, published: &PublishedDocument<'_>) -> String {
    let host = context.nickname(published.origin);
    format!("{} on {host}", published.file.unwrap_or("applied"))
}
