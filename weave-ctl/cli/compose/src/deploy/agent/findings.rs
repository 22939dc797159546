//! Answers the planner's questions about a server.

use std::collections::BTreeMap;
use std::path::PathBuf;

use weave_docker::placement;
use weave_release::data::{DataPlace, Presence};
use weave_release::ledger::Release;
use weave_release::manifest;
use weave_release::snapshot::{Findings, Query};
use weave_release::tree::in_project;

use super::context::Agent;
use super::store::Store;
use super::{former, live, networks};
use crate::deploy::disk::private_hash;
use crate::{Failure, cannot_change, engine};

pub(super) async fn answer(agent: &Agent<'_>, query: Query) -> Result<Findings, Failure> {
    let state = agent.store.state()?;
    let directories = agent.directories().await?;
    let mut findings = Findings::default();

    for reference in query.images {
        // Not every builder labels its images.
        let mut image = engine::image(&reference).await?;
        if let Some(image) = &mut image {
            image.is_built |= state.builds.values().any(|id| *id == image.id);
        }
        findings.images.insert(reference, image);
    }

    for name in query.tag_ages {
        findings
            .tag_ages
            .insert(name.clone(), engine::tag_age(&name).await?);
    }

    if !query.listening.is_empty() {
        let containers = engine::containers(agent.project).await?;

        for id in query.listening {
            let container = containers.iter().find(|container| container.facts.id == id);
            let ports = container.map(|container| container.with_ports().listening);
            findings.listening.insert(id, ports.unwrap_or_default());
        }
    }

    for place in query.presence {
        let presence = match &place {
            DataPlace::Volume(name) if !engine::has_volume(name).await? => Presence::Missing,
            DataPlace::Volume(_) | DataPlace::Anonymous(_) => Presence::Data,
            DataPlace::Path(path) => live::presence(
                &state.manifest,
                &directories.locate(path),
                &in_project(path).unwrap_or_else(|| PathBuf::from(path)),
            ),
        };
        findings.presence.push((place, presence));
    }

    for hash in query.listings {
        findings
            .listings
            .insert(hash.clone(), agent.store.listing(&hash)?);
    }
    for (root, paths) in query.scans {
        findings.scans.insert(
            root.clone(),
            live::scan(&state.manifest, directories, &root, paths),
        );
    }
    for path in query.private_files {
        let hash = private_hash(&directories.live(&path))?
            .filter(|hash| !manifest::has(&state.manifest, &path, hash));
        findings.private_files.insert(path, hash);
    }

    if let Some(networks) = &query.outdated_networks {
        findings.outdated_networks = Some(networks::outdated(agent, networks).await?);
    }
    if query.former {
        findings.former = Some(former::read(agent).await.map_err(|failure| failure.text));
    }
    if query.other_projects {
        findings.other_projects = Some(other_projects(agent.project)?);
    }
    if query.volumes {
        findings.volumes = Some(engine::volumes(agent.project).await?.into_keys().collect());
    }
    Ok(findings)
}

fn other_projects(own: &str) -> Result<BTreeMap<String, Release>, Failure> {
    let names = placement::projects().map_err(cannot_change(&placement::root()))?;
    let mut releases = BTreeMap::new();

    for name in names.into_iter().filter(|name| {
        name != own && placement::directory_of(name).is_some_and(|path| path.is_dir())
    }) {
        // Damage to another project's record is for that project's commands to report.
        if let Ok(ledger) = Store::of(&name)?.ledger()
            && (!ledger.is_down || !ledger.data.is_empty())
        {
            releases.extend(ledger.latest().map(|release| (name, release.clone())));
        }
    }
    Ok(releases)
}
