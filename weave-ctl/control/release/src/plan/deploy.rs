//! Plans `up`: makes a release from the sources.

use super::checks;
use super::context::{Context, Server};
use super::data::{DataGuard, Direction};
use super::holdings::{Hindsight, holdings};
use super::images::{self, Supplies};
use super::mounts::settle_mounts;
use super::output::Plan;
use super::recall::{add_what_runs, leave_alone, way_back};
use super::rollout::{Rollout, record_servers};
use crate::Services;
use crate::data::MachineId;
use crate::goal::{Destination, Sources};
use crate::health::Lifetime;
use crate::ledger::{FORMER, Release, ServerRecord};
use crate::refusal::Refusal;
use crate::share::{ServiceShare, Share};
use crate::step::{Action, Reason, Step, Wave};
use crate::text::join;

pub(super) fn plan(context: &Context<'_>, sources: &Sources) -> Result<Plan, Refusal> {
    checks::no_server_is_dropped(context)?;

    let mut supplies = Supplies::default();
    let (mut shares, mut preparation) = settled_shares(context, sources, &mut supplies)?;
    checks::servers_are_connected(context, &shares)?;
    checks::deploy_keys_are_understood(context, &shares)?;

    let mut release = Release {
        servers: absent_servers(context, sources).collect(),
        ..Release::default()
    };
    let holdings = holdings(context, Hindsight::Unwatched, |_| true);
    let kept = DataGuard {
        context,
        holdings: &holdings,
        direction: Direction::Forward,
        release: &release,
    }
    .protect(&mut shares)?;

    describe(context, sources, &mut release, &mut shares);
    note_mortal_services(context, &shares);

    let way_back = match context.history.current() {
        Some(_) => way_back(context, &shares),
        None => before_first_release(context, &shares, &mut preparation),
    };
    let source_server = sources
        .checkout
        .on_server
        .as_ref()
        .and_then(|(host, path)| {
            context
                .servers
                .iter()
                .position(|server| server.host == host && server.directories.project == *path)
        });

    let rollout = Rollout {
        context,
        direction: Direction::Forward,
        destination: Destination {
            release,
            shares,
            ailing: Vec::new(),
        },
        way_back,
        holdings: &holdings,
        listings: &sources.listings,
        preparation,
        source_server,
    };
    Ok(Plan {
        kept,
        ..rollout.plan(supplies)?
    })
}

/// Checks the sources, and returns each server's share with its files and images. The wave notes the
/// servers' own secrets, which were found to be the same as the checkout's.
pub(super) fn settled_shares(
    context: &Context<'_>,
    sources: &Sources,
    supplies: &mut Supplies,
) -> Result<(Vec<Share>, Wave), Refusal> {
    checks::daemons_answer(context)?;
    checks::is_own_project(context)?;
    checks::is_no_second_copy(context)?;

    let mut shares: Vec<Share> = context
        .servers
        .iter()
        .map(|server| share_for(context, sources, server))
        .collect();
    checks::checkout_is_complete(context, sources, &shares)?;

    let mut acknowledgements = Wave::new();
    for (server, share) in context.servers.iter().zip(&mut shares) {
        checks::no_override_is_dropped(server, &sources.checkout)?;

        let own = checks::own_files(server, &sources.checkout)?;
        acknowledgements.extend(
            (!own.is_empty())
                .then(|| Action::new(server.index, Step::Acknowledge(own), Reason::Bookkeeping)),
        );

        settle_mounts(context, sources, server, share)?;
    }

    images::choose(context, sources, &mut shares, supplies)?;
    Ok((shares, acknowledgements))
}

/// Returns a server's share of the sources, together with what it has of the services that stay as they are.
fn share_for(context: &Context<'_>, sources: &Sources, server: &Server<'_>) -> Share {
    let mut share = sources.shares.get(server.host).cloned().unwrap_or_default();
    let released = context
        .current_share(server)
        .filter(|_| !context.history.is_down);

    let mut present = server.services();
    present.extend(
        released
            .into_iter()
            .flat_map(|share| share.services.keys().cloned()),
    );

    for name in present
        .iter()
        .filter(|name| !share.services.contains_key(*name))
    {
        // A service must not vanish because its new server is left out.
        let mut hosts = sources
            .shares
            .iter()
            .filter(|(_, share)| share.places(name))
            .map(|(host, _)| host)
            .peekable();
        let has_no_server =
            hosts.peek().is_some() && hosts.all(|host| context.request.without.contains(host));

        if has_no_server
            || sources
                .selection
                .as_ref()
                .is_some_and(|selection| !selection.contains(name))
        {
            share.left_alone.insert(name.clone());
        }
    }

    share.left_alone.retain(|name| present.contains(name));
    for name in &share.left_alone {
        if let Some(version) = server
            .running_version(name)
            .or_else(|| released?.services.get(name))
        {
            share.services.insert(
                name.clone(),
                ServiceShare {
                    is_dormant: !server.runs(name),
                    ..version.clone()
                },
            );
        }
    }
    share
}

/// Returns the records of the servers that are left out, as far as they are known.
fn absent_servers<'a>(
    context: &'a Context<'_>,
    sources: &'a Sources,
) -> impl Iterator<Item = (MachineId, ServerRecord)> + 'a {
    let known = context
        .history
        .current()
        .into_iter()
        .chain(&context.history.pending)
        .flat_map(|release| &release.servers);

    known
        .filter(|(machine, record)| {
            context.is_away(machine) && context.request.without.contains(&record.host)
        })
        .map(|(machine, record)| {
            let listed = sources.shares.get(&record.host);
            let mut services: Services = listed
                .map(|share| share.services.keys().cloned().collect())
                .unwrap_or_default();

            let is_left_alone = |name: &&String| {
                listed.is_some_and(|share| share.left_alone.contains(*name))
                    || sources
                        .selection
                        .as_ref()
                        .is_some_and(|selection| !selection.contains(*name))
            };
            services.extend(record.services.iter().filter(is_left_alone).cloned());
            (
                machine.clone(),
                ServerRecord {
                    services,
                    ..record.clone()
                },
            )
        })
}

/// Completes the record of a release. It is a new one, unless it only repeats the current one.
fn describe(context: &Context<'_>, sources: &Sources, release: &mut Release, shares: &mut [Share]) {
    let Context {
        request, history, ..
    } = context;
    let checkout = &sources.checkout;

    record_servers(context, release, shares);
    let repeated = history.current().filter(|current| {
        let mut servers = context.servers.iter().zip(&*shares);
        current.placement() == release.placement()
            && servers.all(|(server, share)| is_repeated(current, server, share))
    });

    match repeated {
        Some(current) => {
            *release = Release {
                servers: std::mem::take(&mut release.servers),
                ..current.clone()
            };

            // What has stopped since the release was made still belongs to it.
            for (server, share) in context.servers.iter().zip(&mut *shares) {
                for (name, service) in &mut share.services {
                    let released = server
                        .share_of(current)
                        .and_then(|share| share.services.get(name));
                    service.is_dormant &= released.is_none_or(|released| released.is_dormant);
                }
            }
        }
        None => {
            // If the ledger is lost, the shares still hold their numbers.
            let numbers = context
                .servers
                .iter()
                .flat_map(|server| server.shares.keys());
            let last_number = numbers.copied().fold(history.last_number, u64::max);

            (release.number, release.created) = (last_number + 1, request.now);
            (release.user, release.commit) = (request.user.clone(), checkout.commit.clone());
            release.settings = history
                .latest()
                .map(|latest| latest.settings.clone())
                .unwrap_or_default();
        }
    }

    // After an interruption, nobody knows what a server that is left out has got.
    for (_, record) in release
        .servers
        .iter_mut()
        .filter(|(machine, _)| context.server(machine).is_none())
    {
        record.is_behind |= repeated.is_none() || history.pending.is_some() || history.is_down;
    }
    if let Some(settings) = &checkout.settings {
        release.settings = &(&release.settings & &settings.unneeded) | &settings.present;
    }
    if checkout.settings.is_some() || repeated.is_none() {
        (release.origin, release.has_own_name) =
            (request.project.origin.clone(), request.project.has_own_name);
    }
    record_servers(context, release, shares);
}

/// Returns whether a server's share from the sources is its share of the current release.
fn is_repeated(current: &Release, server: &Server<'_>, share: &Share) -> bool {
    match server.share_of(current) {
        Some(released) => released.is_equivalent(share),
        None => current.is_behind_on(&server.machine),
    }
}

/// Names the new services that Docker will not start after a reboot.
fn note_mortal_services(context: &Context<'_>, shares: &[Share]) {
    let known = context
        .history
        .current()
        .map(Release::services)
        .unwrap_or_default();

    let services = shares
        .iter()
        .flat_map(Share::managed)
        .filter(|(name, service)| {
            !known.contains(*name)
                && !service.definition().always_restarts()
                && service.lifetime(true) == Lifetime::Daemon
        });
    let names: Services = services.map(|(name, _)| name.clone()).collect();

    if !names.is_empty() {
        context.note(format!("NOTE: After a reboot, these stay down: {}. Give each that should run again 'restart: always'.", join(&names, ", ")));
    }
}

/// Saves what runs before the first release as a share, and returns the way back to it.
fn before_first_release(
    context: &Context<'_>,
    shares: &[Share],
    preparation: &mut Wave,
) -> Option<Destination> {
    let mut former = Vec::new();

    for (server, target) in context.servers.iter().zip(shares) {
        // Once a deployment has replaced a container, only the saved share knows what it was.
        let is_begun = context.history.pending.is_some();
        if let Some(share) = server.shares.get(&FORMER).filter(|_| is_begun) {
            former.push(share.clone());
            continue;
        }

        let has_foreign = server
            .containers
            .iter()
            .any(|container| container.revision.is_none());
        let mut share = match has_foreign.then(|| server.former()).flatten() {
            Some(Ok(share)) => share.clone(),
            Some(Err(problem)) => {
                context.note(format!("WARNING: {}: if the deployment fails, what runs now cannot be restored. {problem}", server.host));
                Share::default()
            }
            None => Share::default(),
        };

        // Weave has made some of these if it has restored them, or if the records are lost.
        let released = server
            .containers
            .iter()
            .filter(|container| container.revision.is_some());
        add_what_runs(
            server,
            &mut share,
            released
                .map(|container| container.service.clone())
                .collect(),
        );

        // Even a server without containers needs to know the networks that it has to give up.
        share.outline = target.outline.clone();
        for (name, service) in &mut share.services {
            service.is_dormant = !server.runs(name);
        }
        preparation.push(Action::new(
            server.index,
            Step::SaveShare {
                number: FORMER,
                share: share.clone(),
            },
            Reason::Bookkeeping,
        ));
        former.push(share);
    }

    for (server, share) in context.servers.iter().zip(&mut former) {
        leave_alone(server, share, FORMER);
    }
    let has_former =
        former.iter().any(|share| !share.services.is_empty()) && !context.history.is_down;
    has_former.then(|| Destination {
        shares: former,
        ..Destination::default()
    })
}
