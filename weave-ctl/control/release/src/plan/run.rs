//! Plans the preparation for `run`, which gets the service as it is in the sources, and changes nothing
//! that a running container sees.

use std::collections::BTreeSet;
use std::path::Path;

use super::context::{Context, Server};
use super::data::{DataGuard, Direction};
use super::deploy::settled_shares;
use super::files::FileUpdates;
use super::holdings::{Hindsight, holdings};
use super::images::Supplies;
use super::output::Plan;
use super::rollout::networks_of;
use crate::data::Presence;
use crate::goal::Sources;
use crate::refusal::Refusal;
use crate::step::{Action, Reason, Step};
use crate::tree::{is_within, spelled};

pub(super) fn plan(context: &Context<'_>, sources: &Sources, name: &str) -> Result<Plan, Refusal> {
    let mut supplies = Supplies::default();
    let (mut shares, mut wave) = settled_shares(context, sources, &mut supplies)?;

    let release = context.history.current().cloned().unwrap_or_default();
    let holdings = holdings(context, Hindsight::Unwatched, |_| true);
    DataGuard {
        context,
        holdings: &holdings,
        direction: Direction::Forward,
        release: &release,
    }
    .protect(&mut shares)?;

    for (server, mut share) in context
        .servers
        .iter()
        .zip(shares)
        .filter(|(_, share)| share.managed().next().is_some())
    {
        let services = share.managed().map(|(name, _)| name.clone()).collect();

        for (name, service) in &mut share.services {
            if !share.left_alone.contains(name) && !supplies.provide(context, server, service, true)
            {
                return Err(Refusal::ImageRemoved {
                    host: server.host.to_owned(),
                    service: name.clone(),
                });
            }
        }

        let networks = networks_of(server, &share, release.number);
        if !server.outdated_networks(&networks).is_empty() {
            return Err(Refusal::NetworkChanged);
        }
        let allowed = &server.services() | &networks.placed;
        let mut steps = vec![
            Step::Stage {
                share: share.clone(),
                services,
            },
            Step::CreateNetworks { networks, allowed },
        ];

        let mut copies = BTreeSet::new();
        for update in (FileUpdates {
            context,
            server,
            share: &share,
            listings: &sources.listings,
            always_keeps: false,
        })
        .plan()?
        {
            let has_edits =
                update.tree.is_some() && (!update.deletions.is_empty() || update.has_new_content());

            match viewer_of(server, &update.root).filter(|_| has_edits) {
                None => steps.push(Step::WriteFiles(update)),
                Some(viewer)
                    if server.presence(viewer, &server.place(&spelled(&update.root)))
                        == Presence::Data =>
                {
                    return Err(Refusal::EditsReachService {
                        path: update.root,
                        viewer: viewer.clone(),
                    });
                }
                Some(_) => drop(copies.insert(update.root)),
            }
        }

        steps.push(Step::PrepareRun {
            name: name.to_owned(),
            share,
            copies,
        });
        wave.extend(
            steps
                .into_iter()
                .map(|step| Action::new(server.index, step, Reason::Requested)),
        );
    }

    Ok(Plan {
        supplies: supplies.into_wave(),
        preparation: vec![wave],
        clean_up: context.clean(context.history),
        ..Plan::default()
    })
}

/// Returns a running service that sees a live path.
fn viewer_of<'a>(server: &'a Server<'_>, root: &Path) -> Option<&'a String> {
    let mut running = server
        .containers
        .iter()
        .filter(|container| container.state.is_running());

    let viewer = running.find(|container| {
        // A container of unknown origin may mount anything.
        server.version_of(container).is_none_or(|version| {
            version.files.iter().any(|(path, mount)| {
                mount.is_live && (is_within(path, root) || is_within(root, path))
            })
        })
    });
    viewer.map(|container| &container.service)
}
