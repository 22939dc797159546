//! The commands that change a project: `up`, `rollback`, `down` and `pull`.
//!
//! Each gathers what the planner needs, and leaves all decisions to it.

use std::collections::BTreeSet;

use weave_client::output::{note, out};
use weave_release::command::{carry_out, preview};
use weave_release::goal::{Consent, Goal, Removal, Request};
use weave_release::ledger::{Ledger, Release, ReleaseNumber};
use weave_release::plan::Plan;
use weave_release::snapshot::Snapshot;

use super::arguments::Arguments;
use super::fleet::Reached;
use super::report;
use super::source::{Outline, Source};
use super::target::Target;
use crate::project::{Services, join, quoted};
use crate::{Failure, Outcome};

/// Exit status after Ctrl-C.
const INTERRUPTED: u8 = 130;

/// Options of [`up`].
#[derive(Clone, Debug, Default)]
pub struct UpRequest {
    /// Services to deploy, with their dependencies. If there are none, all of the active profiles.
    pub services: Vec<String>,
    pub consent: Consent,
    /// Whether to build images even if a server has one of their names that somebody else has made.
    pub rebuilds: bool,
    /// Whether to only show what would change.
    pub is_dry_run: bool,
}

/// Options of [`down`].
#[derive(Clone, Debug, Default)]
pub struct DownRequest {
    /// If there are none, the whole project.
    pub services: Services,
    pub has_volumes: bool,
    /// Further options for `docker compose down`.
    pub options: Vec<String>,
    pub is_dry_run: bool,
}

/// Deploys a project to all its servers as one release.
///
/// # Errors
/// If it is refused, nothing has changed. If a container fails, the previous release is restored.
pub async fn up(target: &Target, up: &UpRequest) -> Outcome {
    let source = Source::resolve(&target.project, &up.services).await?;
    let hosts = target.hosts(&source.hosts)?;

    // The logins are under way while this machine reads its files.
    let (reached, read) = tokio::join!(biased; Reached::lock(source.name(), source.directory(), &hosts, up.is_dry_run), async {
        let request = target.request(source.identity()?, &source.hosts, &up.consent)?;
        Ok((request, source.read(|_, service| service.replicas() > 0).await?))
    });
    let (request, (mut sources, bundle)) = read.map_err(report::unchanged)?;
    let mut reached = reached.map_err(report::unchanged)?;

    sources.rebuilds = up.rebuilds;
    source
        .examine_checkout(&mut sources, &bundle, &reached.snapshots)
        .await
        .map_err(report::unchanged)?;
    reached.fleet.bundle = bundle;
    for warning in &source.warnings {
        note(&format!("WARNING: {warning}"));
    }

    let goal = Goal::Deploy(sources);
    if up.is_dry_run {
        return show(&mut reached, &request, &goal).await;
    }

    let plan = execute(&mut reached, &request, &goal).await?;

    // The rest of the project may not be running.
    let subject = match up.services.as_slice() {
        [] => source.name().to_owned(),
        named => format!("{} ({})", source.name(), join(named, ", ")),
    };
    confirm(&subject, &plan, &request, &reached);
    Ok(())
}

/// Returns to an earlier release, from what the servers have kept of it.
///
/// # Errors
/// If it is refused, or that release fails to start. The current one is then restored.
pub async fn rollback(
    target: &Target,
    number: Option<ReleaseNumber>,
    consent: &Consent,
    is_dry_run: bool,
) -> Outcome {
    let outline = Outline::read(&target.project).await?;
    let request = target.request(outline.identity.clone(), &outline.hosts, consent)?;

    // The release may have run on servers that are no longer listed.
    let mut reached = reach(target, &outline, &request, is_dry_run, |history| {
        let release = number
            .or(history.previous())
            .and_then(|number| history.kept(number));
        release
            .into_iter()
            .flat_map(|release| release.servers.values())
            .filter(|record| !record.services.is_empty())
            .map(|record| record.host.clone())
            .collect()
    })
    .await?;

    let goal = Goal::Return(number);
    if is_dry_run {
        return show(&mut reached, &request, &goal).await;
    }

    let plan = execute(&mut reached, &request, &goal).await?;
    confirm(&outline.identity.name, &plan, &request, &reached);
    Ok(())
}

/// Removes a project's containers on all its servers.
///
/// # Errors
/// If it is refused, or Docker fails.
pub async fn down(target: &Target, down: &DownRequest) -> Outcome {
    let outline = Outline::read(&target.project).await?;
    let request = target.request(
        outline.identity.clone(),
        &outline.hosts,
        &Consent::default(),
    )?;
    let mut reached = reach(target, &outline, &request, down.is_dry_run, |_| {
        BTreeSet::new()
    })
    .await?;

    let mut known = outline.identity.services.clone();
    known.extend(
        reached
            .snapshots
            .iter()
            .flat_map(|snapshot| snapshot.survey.services()),
    );
    if let Some(unknown) = down.services.difference(&known).next() {
        bail!(
            "The project has no service {}. It has: {}",
            quoted(unknown),
            join(&known, " ")
        );
    }

    let goal = Goal::Remove(Removal {
        services: down.services.clone(),
        has_volumes: down.has_volumes,
        declared_volumes: outline.volumes,
        options: down.options.clone(),
    });
    if down.is_dry_run {
        return show(&mut reached, &request, &goal).await;
    }
    execute(&mut reached, &request, &goal).await.map(drop)
}

/// Pulls the images of the services in `arguments`, or of all, for the next deployment.
///
/// # Errors
/// If a server cannot be reached, or an image cannot be pulled.
pub async fn pull(target: &Target, arguments: &[String]) -> Outcome {
    let arguments = Arguments::parse("pull", arguments)?;
    let target = target.also_without(&arguments.without);
    let named: Vec<String> = arguments.services().cloned().collect();

    let source = Source::resolve(&target.project, &named).await?;
    let request = target.request(source.identity()?, &source.hosts, &Consent::default())?;
    let has_option = |name: &str| arguments.words.iter().any(|word| word == name);
    let goal = Goal::Pull {
        sources: source.read_for_pull(&named)?,
        ignores_failures: has_option("--ignore-pull-failures"),
    };

    let is_dry_run = has_option("--dry-run");
    let mut reached = Reached::lock(
        source.name(),
        source.directory(),
        &target.hosts(&source.hosts)?,
        is_dry_run,
    )
    .await?;
    if is_dry_run {
        return show(&mut reached, &request, &goal).await;
    }
    execute(&mut reached, &request, &goal).await.map(drop)
}

/// Connects to the listed servers, and to the `further` ones that their history names.
async fn reach(
    target: &Target,
    outline: &Outline,
    request: &Request,
    is_dry_run: bool,
    further: impl Fn(&Ledger) -> BTreeSet<String>,
) -> Result<Reached, Failure> {
    let lock = async |hosts: &[String]| {
        Reached::lock(
            &outline.identity.name,
            &outline.directory,
            hosts,
            is_dry_run,
        )
        .await
        .map_err(report::unchanged)
    };
    let reached = lock(&target.hosts(&outline.hosts)?).await?;

    let history = Snapshot::history(&reached.snapshots);
    let is_reached = |host: &String| {
        let mut records = history
            .releases
            .iter()
            .flat_map(|release| &release.servers)
            .filter(|(_, record)| record.host == *host);
        records.any(|(machine, _)| {
            reached
                .snapshots
                .iter()
                .any(|snapshot| snapshot.survey.machine == *machine)
        })
    };

    let mut hosts: BTreeSet<String> = further(&history)
        .into_iter()
        .filter(|host| !is_reached(host) && !request.without.contains(host))
        .collect();
    hosts.extend(reached.fleet.hosts.iter().cloned());
    if hosts.len() == reached.fleet.hosts.len() {
        return Ok(reached);
    }

    // A server's record names the others, so it must not pass for an option of `ssh`.
    hosts
        .iter()
        .try_for_each(|host| crate::host_map::check_destination(host))?;
    reached
        .fleet
        .unlock()
        .await
        .map_err(|fault| Failure::error(fault.text))?;
    lock(&Vec::from_iter(hosts)).await
}

async fn show(reached: &mut Reached, request: &Request, goal: &Goal) -> Outcome {
    let Reached {
        fleet, snapshots, ..
    } = reached;

    let plan = preview(fleet, request, goal, snapshots)
        .await
        .map_err(|failure| report::explain(failure, &fleet.hosts))?;
    report::show_plan(&plan, &fleet.hosts, &fleet.bundle.withheld);
    Ok(())
}

pub(super) async fn execute(
    reached: &mut Reached,
    request: &Request,
    goal: &Goal,
) -> Result<Plan, Failure> {
    let Reached {
        fleet, snapshots, ..
    } = reached;

    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(Failure::new(INTERRUPTED, match goal {
            Goal::Deploy(_) if fleet.has_begun.get() => "\nThe deployment is incomplete. Repeat this command to finish it, or run 'weave compose rollback' to undo it.",
            _ if fleet.has_begun.get() => "\nThe command is incomplete. Repeat it to finish.",
            _ => "\nNo container has changed.",
        })),
        outcome = carry_out(fleet, request, goal, snapshots) => outcome.map_err(|failure| report::explain(failure, &fleet.hosts)),
    }
}

/// Says what the servers run now.
fn confirm(subject: &str, plan: &Plan, request: &Request, reached: &Reached) {
    let history = Snapshot::history(&reached.snapshots);
    let release = plan
        .destination
        .as_ref()
        .map(|destination| &destination.release)
        .or(history.current());
    let name = Release::name(release.map_or(0, |release| release.number));

    let servers = if request.without.is_empty() {
        "All servers".to_owned()
    } else {
        format!("All servers but {}", join(&request.without, ", "))
    };
    let exception = if plan.kept.is_empty() {
        String::new()
    } else {
        format!(", except for {}", join(&plan.kept, ", "))
    };

    if plan.destination.as_ref().is_some_and(|destination| {
        destination
            .shares
            .iter()
            .all(|share| share.services.is_empty())
    }) {
        out(&format!("{servers} run nothing of {subject}.\n"));
    } else {
        out(&format!(
            "{servers} run {name}{exception}.\n{subject} is up.\n"
        ));
    }
}
