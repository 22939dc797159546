//! `weave compose run`.

use std::io;
use std::os::fd::OwnedFd;

use jiff::Timestamp;
use weave_release::goal::{Consent, Goal};

use super::arguments::Arguments;
use super::commands::{self, UpRequest};
use super::fleet::Reached;
use super::forward;
use super::source::Source;
use super::target::Target;
use crate::project::quoted;
use crate::{Failure, Outcome};

/// Runs `docker compose run` for a service as it is on this machine, which may differ from the
/// deployed one. Dependencies that don't run are deployed first.
///
/// # Errors
/// If the service cannot be prepared, or with the exit status of the command.
pub async fn run(target: &Target, arguments: &[String]) -> Outcome {
    let arguments = Arguments::parse("run", arguments)?;
    let target = &target.also_without(&arguments.without);
    let name = service_of(&arguments)?;

    let source = Source::resolve(&target.project, std::slice::from_ref(name)).await?;
    let candidates = forward::concerned(target, &source.hosts, &arguments, false)?;
    let hosts = target.hosts(&source.hosts)?;
    let mut reached = Reached::lock(source.name(), source.directory(), &hosts, false).await?;

    let stopped = stopped_dependencies(&source, name, &reached);
    if !stopped.is_empty() && !arguments.has_option("--no-deps") {
        reached
            .fleet
            .unlock()
            .await
            .map_err(|fault| Failure::error(fault.text))?;

        // Standard output belongs to the command.
        let _redirection = StdoutToStderr::new()?;
        commands::up(
            target,
            &UpRequest {
                services: stopped,
                consent: arguments.consent.clone(),
                ..UpRequest::default()
            },
        )
        .await?;
        reached = Reached::lock(source.name(), source.directory(), &hosts, false).await?;
    }

    // A server on which the service runs has its image and its files already.
    let servers = reached
        .snapshots
        .iter()
        .enumerate()
        .filter(|(_, snapshot)| candidates.contains(&snapshot.host));
    let server = servers
        .min_by_key(|(_, snapshot)| !snapshot.survey.runs(name))
        .map_or(0, |(server, _)| server);

    let (mut sources, bundle) = source.read(|service, _| service == name).await?;
    sources.rebuilds = arguments.has_option("--build");
    sources.selection = Some([name.clone()].into());
    for (_, share) in sources
        .shares
        .iter_mut()
        .filter(|(host, _)| **host != hosts[server])
    {
        share.services.clear();
        share.left_alone.insert(name.clone());
    }
    source
        .examine_checkout(&mut sources, &bundle, &reached.snapshots)
        .await?;
    reached.fleet.bundle = bundle;

    // Running a command from an older commit replaces nothing.
    let consent = Consent {
        allows_behind: true,
        ..arguments.consent.clone()
    };
    let request = target.request(source.identity()?, &source.hosts, &consent)?;
    let prepared = format!("run-{}", Timestamp::now().as_nanosecond());
    commands::execute(
        &mut reached,
        &request,
        &Goal::Run {
            sources,
            name: prepared.clone(),
        },
    )
    .await?;

    let mut call = forward::call_for(&hosts[server], "run", &arguments);
    call.prepared = Some(prepared);
    forward::run_interactively(source.name(), reached.fleet, server, call, &arguments).await
}

fn service_of(arguments: &Arguments) -> Result<&String, Failure> {
    if let Some(mount) = arguments
        .option_values(["-v", "--volume"])
        .iter()
        .find(|mount| mount.starts_with('.'))
    {
        bail!(
            "{} would be a path on the server, and nothing is copied for it. Pipe the file into 'run -T', or use an absolute path there.",
            quoted(mount)
        );
    }

    arguments
        .services()
        .next()
        .ok_or_else(|| failure!("Name the service to run, as in 'weave compose run --rm web sh'."))
}

/// Returns the dependencies of a service that don't run, apart from jobs that have ended.
fn stopped_dependencies(source: &Source, name: &str, reached: &Reached) -> Vec<String> {
    let dependencies = source
        .selected
        .services
        .get(name)
        .into_iter()
        .flat_map(|service| service.depends_on.keys());

    let is_there = |name: &str| {
        let mut containers = reached
            .snapshots
            .iter()
            .flat_map(|snapshot| snapshot.survey.containers_of(name));
        containers.any(|container| {
            container.state.is_running() || source.selected.awaits_completion_of(name)
        })
    };
    dependencies
        .filter(|name| source.selected.services.contains_key(*name) && !is_there(name))
        .cloned()
        .collect()
}

/// Sends this process's standard output to its standard error, until it is dropped.
struct StdoutToStderr(OwnedFd);

impl StdoutToStderr {
    fn new() -> Result<Self, Failure> {
        use std::os::fd::AsFd as _;

        let original = io::stdout()
            .as_fd()
            .try_clone_to_owned()
            .map_err(Failure::error)?;
        nix::unistd::dup2_stdout(io::stderr()).map_err(Failure::error)?;
        Ok(Self(original))
    }
}

impl Drop for StdoutToStderr {
    fn drop(&mut self) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the output then stays on standard error"
        )]
        let _ = nix::unistd::dup2_stdout(&self.0);
    }
}
