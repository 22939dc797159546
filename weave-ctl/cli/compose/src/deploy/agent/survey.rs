//! Describes a server, as each command needs it.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::Report;
use weave_endpoints::replicas::Replicas;
use weave_release::container::Container;
use weave_release::data::MachineId;
use weave_release::ledger::Ledger;
use weave_release::share::Share;
use weave_release::snapshot::{ClusterView, Survey};

use super::context::Agent;
use super::{blobs, former, snapshots};
use crate::engine::{self, ServiceContainer};
use crate::{Failure, host_networks};

/// Bytes below which a disk counts as full.
const SPACE_TO_GO_BACK: u64 = 64 << 10;

pub(super) async fn survey(agent: &Agent<'_>) -> Result<Survey, Failure> {
    let ask_daemon = async {
        let report = host_networks::report(agent.env).await?;
        let is_allowed = !agent.env.client().is_read_only();
        let known = if is_allowed {
            agent.keeper.replicas().await?
        } else {
            Replicas::default()
        };
        Ok::<_, Failure>((report, known))
    };
    let (answers, containers, architecture) = tokio::join!(
        ask_daemon,
        engine::containers(agent.project),
        engine::architecture()
    );
    let (containers, architecture) = (containers?, architecture?);
    let (ledger, state) = (agent.store.ledger()?, agent.store.state()?);
    let shares = agent.store.releases()?;

    // Logs and `down` work without the daemon.
    let (machine, mut cluster, known) = match answers {
        Ok((report, known)) => (
            MachineId(report.router.name.clone()),
            cluster_view(&report, agent.project),
            known,
        ),
        Err(failure) => (
            machine_on_record(&ledger, &agent.host),
            ClusterView {
                problem: Some(failure.text),
                ..ClusterView::default()
            },
            Replicas::default(),
        ),
    };
    if agent.env.client().is_read_only() {
        cluster.problem = Some(
            "Your user there may not change weave's networks. Add it to the group weave."
                .to_owned(),
        );
    }

    Ok(Survey {
        containers: containers
            .iter()
            .map(|container| describe(agent, container, &known))
            .collect(),
        directories: agent.directories().await?.clone(),
        edited_snapshots: snapshots::edited(&agent.store, shares.values().flat_map(Share::trees))?,
        is_disk_full: blobs::free_space(&agent.store).is_some_and(|bytes| bytes < SPACE_TO_GO_BACK),
        installed: state.installed,
        machine,
        architecture,
        cluster,
        ledger,
        shares,
    })
}

fn describe(agent: &Agent<'_>, container: &ServiceContainer, known: &Replicas) -> Container {
    let snapshots = agent.store.root.join("snapshots");
    let mut sources = container
        .mounts
        .iter()
        .map(|mount| &mount.source)
        .filter(|source| source.starts_with(&snapshots));

    let addresses = known.addresses.get(&container.facts.id);

    Container {
        addresses: addresses.into_iter().flatten().copied().collect(),
        has_lost_files: sources.any(|source| matches!(source.try_exists(), Ok(false))),
        override_files: former::override_files(container),
        ..container.facts.clone()
    }
}

fn machine_on_record(ledger: &Ledger, host: &str) -> MachineId {
    let mut servers = ledger
        .latest()
        .into_iter()
        .flat_map(|release| &release.servers);

    servers.find(|(_, record)| record.host == host).map_or_else(
        || MachineId(host.to_owned()),
        |(machine, _)| machine.clone(),
    )
}

fn cluster_view(report: &Report, project: &str) -> ClusterView {
    let peers = || report.router.peers.iter();
    let names: Vec<&String> = match &report.cluster {
        Some(cluster) => cluster
            .hosts
            .iter()
            .filter(|host| !host.role.is_excluded())
            .map(|host| &host.name)
            .collect(),
        None => peers().map(|peer| &peer.name).collect(),
    };

    let mut members: BTreeSet<MachineId> = names.into_iter().cloned().map(MachineId).collect();
    if report
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.exclusion.is_some())
    {
        members.remove(&MachineId(report.router.name.clone()));
    }

    let entries = report.dns.iter().flat_map(|dns| &dns.entries);
    let live =
        entries.filter(|entry| entry.tombstone == 0 && entry.namespace.as_deref() == Some(project));
    let origins: BTreeSet<&String> = live.map(|entry| &entry.origin).collect();

    let with_containers = peers()
        .filter(|peer| origins.contains(&peer.name))
        .map(|peer| (MachineId(peer.name.clone()), peer.nick_name.clone()));
    let peers_with_containers: BTreeMap<_, _> = with_containers
        .filter(|(machine, _)| members.contains(machine))
        .collect();

    ClusterView {
        problem: None,
        reachable: peers().map(|peer| MachineId(peer.name.clone())).collect(),
        members,
        peers_with_containers,
    }
}
