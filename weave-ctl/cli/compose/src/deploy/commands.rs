//! The commands that work with releases: `up`, `rollback`, `run` and `pull`.

use std::collections::BTreeSet;

use jiff::Timestamp;
use weave_client::output::{note, out};

use super::data::DataPlace;
use super::deployment::Deployment;
use super::forward;
use super::images::Renewal;
use super::ledger::{FORMER, Release, ServerRecord};
use super::protocol::{Change, Request, ServerState};
use super::rollout::{Rollout, describe_spared};
use super::servers::Servers;
use super::source::{self, Source};
use super::{checks, staging, summary};
use crate::project::{Services, join, quoted};
use crate::{Failure, Outcome, ProjectSelection};

/// Options of [`up`].
#[derive(Clone, Debug, Default)]
pub struct UpRequest {
    /// Services to deploy, with their dependencies. If there are none, all of the active profiles.
    pub services: Vec<String>,
    /// Services that may start without the data that they had.
    pub new_volumes: Services,
    /// Whether to build images even if none of their files has changed.
    pub rebuilds: bool,
    /// Whether to only show what would change.
    pub is_dry_run: bool,
}

/// Deploys a project to all its servers as one release.
///
/// # Errors
/// If a check fails, nothing has changed. If a container fails, the previous release is restored.
pub async fn up(selection: &ProjectSelection, request: &UpRequest) -> Outcome {
    let source = Source::resolve(selection, &request.services).await?;
    let mut servers = Servers::open(source.name(), &source.host_names())
        .await
        .map_err(unchanged)?;

    let (rollout, previous) = prepare(&source, &mut servers, request)
        .await
        .map_err(unchanged)?;
    if request.is_dry_run {
        return Ok(());
    }

    let states = carry_out(&rollout, &mut servers, previous).await?;
    for (server, clients) in summary::stale_clients(&rollout.plans, &states, |name| {
        source.possible_clients_of(name)
    }) {
        note(&format!(
            "NOTE: {server} has another address now. If one of {} looks its name up only once, as nginx does, run '{} restart SERVICE'.",
            join(&clients, ", "),
            selection.command()
        ));
    }

    // The rest of the project may not be running.
    let subject = match request.services.as_slice() {
        [] => source.name().to_owned(),
        named => format!("{} ({})", source.name(), join(named, ", ")),
    };
    confirm(&subject, &rollout, &mut servers, &Services::new()).await
}

fn unchanged(failure: Failure) -> Failure {
    failure!("{}\nNothing has changed.", failure.text)
}

/// Does all that comes before the first change. Also returns the release to which a failure goes
/// back, if there is one.
async fn prepare(
    source: &Source,
    servers: &mut Servers,
    request: &UpRequest,
) -> Result<(Rollout, Option<Release>), Failure> {
    checks::servers_are_connected(source, servers)?;
    checks::no_server_is_dropped(source.name(), servers)?;

    let mut bundle = source.bundle(|_, service| service.replicas() > 0).await?;
    for (share, server) in bundle.shares.iter_mut().zip(&servers.all) {
        share
            .left_alone
            .extend(source.unselected(&server.survey.services));
    }

    let mut deployment = Deployment::check(source, bundle, servers, &request.new_volumes).await?;
    let mut previous = servers.ledger.current().cloned();

    if previous.is_none()
        && !request.is_dry_run
        && servers
            .ask::<bool>(|_| Request::Adopt)
            .await?
            .contains(&true)
    {
        previous = Some(Release {
            number: FORMER,
            ..Release::default()
        });
    }

    let mut rollout = deployment
        .stage(servers, request.rebuilds, request.is_dry_run)
        .await?;
    number_release(&mut rollout, servers);
    show(&rollout, servers);

    if !deployment.bundle.withheld.is_empty() && rollout.plans.iter().any(|plan| plan.is_new) {
        note(&format!(
            "NOTE: These stay here, as they are in writable mounts and Git ignores them: {}. To send one, mount it with ':ro'.",
            summary::list_paths(&deployment.bundle.withheld)
        ));
    }

    // Data of a service that is about to leave is only known from its containers.
    let in_use = deployment
        .findings
        .iter()
        .flat_map(|findings| findings.in_use.clone());
    let lasting = in_use.filter(|record| !matches!(record.place, DataPlace::Anonymous(_)));
    servers.ledger.data.extend(lasting);

    Ok((rollout, previous.filter(|_| !servers.ledger.is_down)))
}

/// Makes the rollout one of a new release, unless it only repeats the current one.
fn number_release(rollout: &mut Rollout, servers: &Servers) {
    for (server, plan) in servers.all.iter().zip(&rollout.plans) {
        let record = ServerRecord {
            host: server.host().to_owned(),
            services: plan
                .services
                .keys()
                .chain(&plan.left_alone)
                .cloned()
                .collect(),
        };
        rollout
            .release
            .servers
            .insert(server.survey.machine.clone(), record);
    }

    let is_new = rollout.plans.iter().any(|plan| plan.is_new);
    let current = servers.ledger.current();

    (rollout.release.number, rollout.release.created) = match current {
        Some(current) if !is_new && current.placement() == rollout.release.placement() => {
            (current.number, current.created)
        }
        _ => (servers.ledger.last_number + 1, Timestamp::now().as_second()),
    };
}

fn show(rollout: &Rollout, servers: &Servers) {
    for (server, plan) in servers.all.iter().zip(&rollout.plans) {
        for warning in &plan.warnings {
            note(&format!("WARNING: {}: {warning}", server.host()));
        }
        out(&format!("{}: {}\n", server.host(), summary::describe(plan)));
    }
}

/// Runs a rollout. If it fails, returns to the `previous` release.
async fn carry_out(
    rollout: &Rollout,
    servers: &mut Servers,
    previous: Option<Release>,
) -> Result<Vec<ServerState>, Failure> {
    const INTERRUPTED: u8 = 130;

    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(Failure::new(
            INTERRUPTED,
            "\nThe deployment is incomplete. Repeat this command to finish it, or run 'weave compose rollback' to undo it.",
        )),
        outcome = run_or_undo(rollout, servers, previous) => outcome,
    }
}

async fn run_or_undo(
    rollout: &Rollout,
    servers: &mut Servers,
    previous: Option<Release>,
) -> Result<Vec<ServerState>, Failure> {
    let ledger = servers.ledger.clone();
    let is_interrupted = ledger.pending.is_some();

    let is_recorded = ledger.current() == Some(&rollout.release)
        && servers
            .all
            .iter()
            .all(|server| server.survey.ledger == ledger);
    if is_recorded
        && !is_interrupted
        && !ledger.is_down
        && rollout.plans.iter().all(|plan| plan.is_settled)
    {
        return Ok(Vec::new());
    }

    if let Err(failure) = rollout.begin(servers).await {
        let Servers { ledger: begun, .. } = servers;
        *begun = super::ledger::Ledger {
            sequence: begun.sequence,
            last_number: begun.last_number,
            ..ledger
        };

        #[expect(
            clippy::let_underscore_must_use,
            reason = "the next deployment merely finds a release that was interrupted"
        )]
        let _ = servers.record().await;
        return Err(unchanged(failure));
    }

    let failure = match rollout.run(servers).await {
        Ok(states) => {
            return rollout
                .complete(servers, &states)
                .await
                .map(|()| states)
                .map_err(interrupted);
        }
        Err(failure) if servers.all.iter().any(|server| server.connection.is_lost()) => {
            return Err(interrupted(failure));
        }
        Err(failure) => failure,
    };

    match previous {
        Some(previous) if previous.number != rollout.release.number => {
            failure.print();
            bail!("{}", rollout.undo(servers, previous).await)
        }
        Some(_) if !is_interrupted => {
            servers.ledger.abandon();
            servers.record().await?;
            bail!(
                "{}\nThe release is the same as before, so there is none to return to.",
                failure.text
            )
        }
        _ => bail!(
            "{}\nThe deployment has failed. Its containers stay, so that you can examine them.",
            failure.text
        ),
    }
}

fn interrupted(failure: Failure) -> Failure {
    failure!(
        "{}\nThe deployment is incomplete. Repeat this command to finish it.",
        failure.text
    )
}

/// Says that the project is up, unless a service that the release hasn't touched is not.
async fn confirm(
    project: &str,
    rollout: &Rollout,
    servers: &mut Servers,
    spared: &Services,
) -> Outcome {
    let number = rollout.release.number;

    if let Err(failure) = rollout.await_ailing(servers).await {
        bail!(
            "{}\nRelease {number} is in place, but this was failing before it, and still is.",
            failure.text
        );
    }

    let exception = if spared.is_empty() {
        String::new()
    } else {
        format!(", except for {}", join(spared, ", "))
    };
    out(&format!(
        "All servers run release {number}{exception}.\n{project} is up.\n"
    ));
    Ok(())
}

/// Returns to the release before the current one, from what the servers have kept of it.
///
/// The services in `new_volumes` may start without their data. Those in `downgraded` get their
/// older image even if they have a writable volume.
///
/// # Errors
/// If there is no such release, or it fails to start. The current one is then restored.
pub async fn rollback(
    selection: &ProjectSelection,
    new_volumes: &Services,
    downgraded: &Services,
) -> Outcome {
    let (project, hosts) = source::identify(selection).await?;
    let (mut servers, release) = open_for_rollback(&project, hosts.0.into_keys().collect())
        .await
        .map_err(unchanged)?;

    // The project's own code is what a rollback is for, whatever it mounts.
    let planned = Rollout::plan_return(&mut servers, release, |name, service| {
        !service.is_built && !downgraded.contains(name)
    });
    let (mut rollout, findings, spared) = planned.await.map_err(unchanged)?;
    if !servers.ledger.is_down && servers.ledger.pending.is_none() {
        // What the user has stopped stays so.
        rollout.skip(|_, service| service.change == Change::Start && !service.is_running);
    }

    let mut services = rollout.plans.iter().flat_map(|plan| plan.services.values());
    let is_futile = services.all(|service| service.change == Change::Keep)
        && rollout.plans.iter().all(|plan| plan.leaving.is_empty());
    if is_futile && !spared.is_empty() && servers.ledger.pending.is_none() {
        bail!(
            "{}\nTo downgrade all the same, add '--downgrade {}'.\nNothing has changed.",
            describe_spared(&spared).trim_start(),
            join(&spared, ",")
        );
    }

    checks::no_data_is_lost(&servers, &findings, new_volumes).map_err(unchanged)?;
    show(&rollout, &servers);

    let current = servers
        .ledger
        .current()
        .filter(|_| !servers.ledger.is_down)
        .cloned();
    carry_out(&rollout, &mut servers, current).await?;

    if !spared.is_empty() {
        note(&format!(
            "{}\nTo downgrade all the same, deploy the older image.",
            describe_spared(&spared).trim_start()
        ));
    }
    confirm(&project, &rollout, &mut servers, &spared).await
}

/// Connects to the listed servers and to those of the previous release, which it also returns.
async fn open_for_rollback(
    project: &str,
    mut hosts: BTreeSet<String>,
) -> Result<(Servers, Release), Failure> {
    loop {
        let servers = Servers::open(project, &Vec::from_iter(hosts.clone())).await?;
        let Some(release) = servers.ledger.previous().cloned() else {
            bail!("The servers have no earlier release of {project}.");
        };

        let mut needed = release
            .servers
            .iter()
            .filter(|(_, record)| !record.services.is_empty());
        let absent = needed.find(|(machine, _)| {
            servers
                .all
                .iter()
                .all(|server| server.survey.machine != **machine)
        });

        match absent {
            None => {
                return checks::no_server_is_dropped(project, &servers)
                    .map(|()| (servers, release));
            }
            Some((_, record)) if hosts.insert(record.host.clone()) => {}
            Some((_, record)) => bail!(
                "Release {} ran on another machine called {}. Deploy its sources instead.",
                release.number,
                record.host
            ),
        }
    }
}

/// Runs `docker compose run` for a service as it is on this machine, which may differ from the
/// deployed one. Dependencies that don't run are deployed first.
///
/// # Errors
/// If the service cannot be prepared, or with the exit status of the command.
pub async fn run(selection: &ProjectSelection, arguments: &[String]) -> Outcome {
    let Some(position) = forward::service_positions("run", arguments)
        .first()
        .copied()
    else {
        bail!("Name the service to run, as in 'weave compose run --rm web sh'.");
    };
    let name = &arguments[position];
    let has_option = |option: &str| arguments[..position].iter().any(|word| word == option);

    if let Some(mount) = forward::option_values(arguments, position, ["-v", "--volume"])
        .iter()
        .find(|mount| mount.starts_with('.'))
    {
        bail!(
            "{} would be a path on the server, and nothing is copied for it. Pipe the file into 'run -T', or use an absolute path there.",
            quoted(mount)
        );
    }

    let source = Source::resolve(selection, std::slice::from_ref(name)).await?;
    let mut servers = Servers::open(source.name(), &source.host_names()).await?;

    let running: Services = servers
        .all
        .iter()
        .flat_map(|server| server.survey.running.clone())
        .collect();
    let dependencies = source
        .selected
        .services
        .get(name)
        .into_iter()
        .flat_map(|service| service.depends_on.keys());
    let stopped: Vec<String> = dependencies
        .filter(|name| !running.contains(*name))
        .cloned()
        .collect();

    let present: Services = servers
        .all
        .iter()
        .flat_map(|server| server.survey.services.clone())
        .collect();
    let stopped: Vec<String> = stopped
        .into_iter()
        .filter(|name| !(present.contains(name) && source.selected.awaits_completion_of(name)))
        .collect();

    if !stopped.is_empty() && !has_option("--no-deps") {
        drop(servers);
        // Standard output belongs to the command.
        let _redirection = forward::StdoutToStderr::new()?;
        up(
            selection,
            &UpRequest {
                services: stopped,
                ..UpRequest::default()
            },
        )
        .await?;
        servers = Servers::open(source.name(), &source.host_names()).await?;
    }

    let Some(index) = source
        .hosts
        .0
        .values()
        .position(|services| services.contains(name))
    else {
        bail!("No line of x-weave.hosts has {}.", quoted(name));
    };

    let mut bundle = source.bundle(|service, _| service == name).await?;
    for (other, (share, server)) in bundle.shares.iter_mut().zip(&servers.all).enumerate() {
        share.services.retain(|_, _| other == index);
        share.left_alone = &server.survey.services - &share.services.keys().cloned().collect();
    }

    let mut deployment = Deployment::check(&source, bundle, &mut servers, &Services::new()).await?;
    deployment
        .stage(&mut servers, has_option("--build"), false)
        .await?;

    let server = &mut servers.all[index];
    let prepared = server.connection.call(&Request::PrepareRun).await?;
    let host = server.host().to_owned();
    drop(servers);

    forward::run_prepared(source.name(), host, arguments, prepared).await
}

/// Pulls the images of the services in `arguments`, or of all, on their servers.
///
/// # Errors
/// If a server cannot be reached, or an image cannot be pulled.
pub async fn pull(selection: &ProjectSelection, arguments: &[String]) -> Outcome {
    let positions = forward::service_positions("pull", arguments);
    let named: Vec<String> = positions
        .into_iter()
        .map(|position| arguments[position].clone())
        .collect();
    let ignores_failures = arguments
        .iter()
        .any(|word| word == "--ignore-pull-failures");

    let source = Source::resolve(selection, &named).await?;
    let mut needs = source.pulled_images(&named);
    needs.retain(|need| need.renewal != Renewal::Never);

    let mut servers = Servers::open(source.name(), &source.host_names()).await?;
    let pulled = servers.each(async |index, server| {
        for need in needs.iter().filter(|need| need.servers.contains(&index)) {
            match staging::pull(server, need, need.name.clone()).await {
                Err(failure) if ignores_failures || source.builds(&need.name) => failure.print(),
                result => drop(result?),
            }
        }
        Ok(())
    });

    pulled.await.map(drop)
}
