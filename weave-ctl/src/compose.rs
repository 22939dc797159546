//! `weave compose` (docs/reference/compose.md).
//!
//! This module only defines the command line and prints the results. The crate `weave_compose` sets
//! up a project on one host, and deploys it to several.

use std::path::PathBuf;
use std::time::Duration;

use weave_client::shell;
use weave_compose::deploy::{Consent, Target};
use weave_compose::{
    ProjectSelection, ServiceChoice, Services, SetupRequest, SetupSummary, deploy, setup, undo,
};

use crate::{Env, Outcome, note, out};

/// Run a Docker Compose project on several hosts
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  weave compose up\n  TAG=v2 weave compose up web\n  weave compose up --without host2\n  weave compose releases\n  weave compose rollback\n  weave compose logs -f web\n  weave compose exec --host host3 db psql\n  weave compose -f compose.yaml -f production.yaml up\n  weave compose setup proxy web"
)]
pub(crate) struct ComposeArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Deploy the project to the hosts in x-weave.hosts over SSH, as one release
    Up(UpArgs),
    /// Return to the release before the current one, or to another that is kept
    Rollback(RollbackArgs),
    /// List what was deployed, when, by whom, from which commit, and how it ended
    Releases(ReleasesArgs),
    /// Remove the project's containers on all its hosts, and with --volumes its volumes and releases
    Down(DownArgs),
    /// List the containers of all hosts, and mark what differs from the release
    Ps(ForwardedArgs),
    /// Show the logs of all hosts
    Logs(ForwardedArgs),
    /// Restart services, on one host at a time
    Restart(ForwardedArgs),
    /// Stop services on all hosts; 'up' starts them again
    Stop(ForwardedArgs),
    /// Pull the images of services on their hosts, for the next 'up'
    Pull(ForwardedArgs),
    /// Run a command in a service's container, on a host where it runs or on --host HOST
    Exec(ForwardedArgs),
    /// Run a command in a new container of a service as it is here; --host HOST says where
    Run(ForwardedArgs),
    /// Put the project's networks on weave, and choose the services that run on this host
    Setup(SetupArgs),
    /// Remove what setup has written
    Undo(ProjectArgs),
    /// Commands of Compose that people type out of habit
    #[command(hide = true, aliases = ["config", "create", "start"])]
    Build(ForwardedArgs),
    /// Fail if a network has changed since setup; for Compose to run
    #[command(hide = true)]
    Check { project: String },
    /// Work for another machine's 'weave compose'
    #[command(hide = true)]
    Serve {
        project: String,
        command: Option<String>,
    },
}

#[derive(Debug, clap::Args)]
struct UpArgs {
    /// Deploy only these services and their dependencies
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Build images even if a server has one of the same name that somebody else has made
    #[arg(long)]
    build: bool,
    /// Check the hosts, and only show what would change
    #[arg(long)]
    dry_run: bool,
    // These flags of `docker compose up` are accepted and ignored. People type them out of habit,
    // and weave always behaves as if they were given.
    #[arg(short, long, hide = true)]
    detach: bool,
    #[arg(long, hide = true)]
    wait: bool,
    #[arg(long, hide = true)]
    remove_orphans: bool,
    /// Deploy although these variables or env files are now missing or empty
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    unset: Vec<String>,
    /// Deploy although the checkout lacks the commit that is deployed
    #[arg(long)]
    allow_behind: bool,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave compose rollback\n  weave compose rollback 7 --keep db")]
struct RollbackArgs {
    /// Release to return to, as 'weave compose releases' lists it
    #[arg(value_name = "NUMBER")]
    number: Option<u64>,
    /// Check the hosts, and only show what would change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
struct ReleasesArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
struct DownArgs {
    /// Remove only these services
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Also delete their volumes. For the whole project, also delete its releases, with their secrets
    #[arg(short, long)]
    volumes: bool,
    /// Time that a container gets to stop; a plain number is in seconds
    #[arg(short, long, value_name = "DURATION", value_parser = stop_timeout)]
    timeout: Option<Duration>,
    /// Also remove images, as 'docker compose down' does
    #[arg(long, value_name = "TYPE", value_parser = ["local", "all"])]
    rmi: Option<String>,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
    // Accepted and ignored, as for `up`.
    #[arg(long, hide = true)]
    remove_orphans: bool,
    #[command(flatten)]
    target: TargetArgs,
}

fn stop_timeout(text: &str) -> Result<Duration, weave_config::InvalidDuration> {
    text.parse()
        .map(Duration::from_secs)
        .or_else(|_| weave_config::duration(text))
}

/// The flags that lift a refusal which protects data.
#[derive(Debug, clap::Args)]
struct DataArgs {
    /// Let these services keep the image and the files that they have on their hosts
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    keep: Vec<String>,
    /// Let an older image open the data of these services
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    downgrade: Vec<String>,
    /// Replace files that were changed on the hosts, in the mounts of these services
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    overwrite: Vec<String>,
    #[command(flatten)]
    volumes: VolumeArgs,
}

impl DataArgs {
    fn consent(self) -> Consent {
        Consent {
            new_volumes: self.volumes.services(),
            keep: self.keep.into_iter().collect(),
            downgrade: self.downgrade.into_iter().collect(),
            overwrite: self.overwrite.into_iter().collect(),
            ..Consent::default()
        }
    }
}

#[derive(Debug, clap::Args)]
struct ForwardedArgs {
    /// Options and services, as for 'docker compose'; and --without HOST to leave out a host that is down
    #[arg(
        value_name = "ARGUMENT",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    arguments: Vec<String>,
}

// Like those of the project, this option is accepted both before the action and after it.
#[derive(Debug, Default, clap::Args)]
struct TargetArgs {
    /// Leave out hosts that are down; the next 'up' with them brings them up to date
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    without: Vec<String>,
    #[command(flatten)]
    project: ProjectArgs,
}

impl TargetArgs {
    fn followed_by(self, after: Self) -> Target {
        Target {
            project: self.project.followed_by(after.project),
            without: [self.without, after.without].concat(),
        }
    }

    fn alone(self) -> Target {
        self.followed_by(Self::default())
    }
}

#[derive(Debug, clap::Args)]
struct SetupArgs {
    /// Services that run on this host; without any, those of x-weave.hosts, or else the last choice
    #[arg(value_name = "SERVICE", group = "choice")]
    services: Vec<String>,
    /// Run all services on this host, even if they also run on others
    #[arg(long, group = "choice")]
    all: bool,
    /// Run no service on this host
    #[arg(long, group = "choice")]
    none: bool,
    /// This host's line in x-weave.hosts, if that doesn't have the host's name
    #[arg(long, group = "choice")]
    host: Option<String>,
    #[command(flatten)]
    volumes: VolumeArgs,
    #[command(flatten)]
    project: ProjectArgs,
}

#[derive(Debug, clap::Args)]
struct VolumeArgs {
    /// Let these services start without the data that they had, as after a move
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    new_volumes: Vec<String>,
}

impl VolumeArgs {
    fn services(&self) -> Services {
        self.new_volumes.iter().cloned().collect()
    }
}

impl SetupArgs {
    fn request(&self) -> SetupRequest {
        SetupRequest {
            choice: self.choice(),
            host: self.host.clone(),
            new_volumes: self.volumes.services(),
        }
    }

    fn choice(&self) -> Option<ServiceChoice> {
        if self.all {
            return Some(ServiceChoice::All);
        }

        let names: Services = self.services.iter().cloned().collect();
        (self.none || !names.is_empty()).then_some(ServiceChoice::Only(names))
    }
}

// These options are accepted both before the action, as in Compose, and after it. They aren't
// global options, because clap would then drop the values given on one side.
#[derive(Debug, Default, clap::Args)]
struct ProjectArgs {
    /// Compose file; can be repeated
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Name of the project
    #[arg(short, long, value_name = "NAME")]
    project_name: Option<String>,
    /// Directory of the project
    #[arg(long, value_name = "DIRECTORY")]
    project_directory: Option<PathBuf>,
    /// File with variables, in place of .env; can be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Also start the services of this profile; can be repeated
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
}

impl ProjectArgs {
    fn followed_by(self, after: Self) -> ProjectSelection {
        ProjectSelection {
            files: [self.file, after.file].concat(),
            name: after.project_name.or(self.project_name),
            directory: after.project_directory.or(self.project_directory),
            env_files: [self.env_file, after.env_file].concat(),
            profiles: [self.profile, after.profile].concat(),
            ..ProjectSelection::default()
        }
    }
}

pub(super) async fn compose(args: ComposeArgs, env: &Env) -> Outcome {
    let before = args.target;

    match args.action {
        Action::Up(after) => {
            let consent = Consent {
                unset: after.unset.into_iter().collect(),
                allows_behind: after.allow_behind,
                ..after.data.consent()
            };
            let request = deploy::UpRequest {
                services: after.services,
                consent,
                rebuilds: after.build,
                is_dry_run: after.dry_run,
            };
            deploy::up(&before.followed_by(after.target), &request).await?;
        }
        Action::Rollback(after) => {
            deploy::rollback(
                &before.followed_by(after.target),
                after.number,
                &after.data.consent(),
                after.dry_run,
            )
            .await?
        }
        Action::Releases(after) => {
            deploy::releases(&before.followed_by(after.target), after.json).await?
        }
        Action::Down(after) => {
            let timeout = after
                .timeout
                .map(|time| format!("--timeout={}", time.as_secs()));
            let request = deploy::DownRequest {
                services: after.services.into_iter().collect(),
                has_volumes: after.volumes,
                options: timeout
                    .into_iter()
                    .chain(after.rmi.map(|kind| format!("--rmi={kind}")))
                    .collect(),
                is_dry_run: after.dry_run,
            };
            deploy::down(&before.followed_by(after.target), &request).await?;
        }
        Action::Ps(after) => deploy::ps(&before.alone(), &after.arguments).await?,
        Action::Logs(after) => deploy::forward(&before.alone(), "logs", &after.arguments).await?,
        Action::Restart(after) => {
            deploy::forward(&before.alone(), "restart", &after.arguments).await?
        }
        Action::Stop(after) => deploy::forward(&before.alone(), "stop", &after.arguments).await?,
        Action::Exec(after) => deploy::forward(&before.alone(), "exec", &after.arguments).await?,
        Action::Pull(after) => deploy::pull(&before.alone(), &after.arguments).await?,
        Action::Run(after) => deploy::run(&before.alone(), &after.arguments).await?,
        Action::Serve { project, command } => {
            deploy::serve(&project, command.as_deref(), env).await?
        }
        Action::Build(_) => {
            return Err(crate::usage::error(
                "'weave compose up' builds, creates and starts what is needed, and '--dry-run' shows its plan. To see the resolved project, run 'docker compose config'",
            ));
        }
        Action::Check { project } => weave_compose::check_networks(&project).await?,
        Action::Setup(after) => {
            let request = after.request();
            let done = setup(&before.project.followed_by(after.project), request, env).await?;
            for warning in &done.warnings {
                note(&format!("WARNING: {warning}"));
            }
            out(&describe(&done));
        }
        Action::Undo(after) => {
            let removed = undo(&before.project.followed_by(after), env).await?;
            if removed.is_empty() {
                out("The project has no file of weave, so there is nothing to undo.\n");
            } else {
                out(&format!("Removed {}.\n", removed.join(", ")));
                out(
                    "'docker compose up' now starts all services on this host, without weave. Policies no longer restrict them.\n",
                );
            }
        }
    }

    Ok(())
}

fn list(names: &Services) -> String {
    if names.is_empty() {
        return "none".to_owned();
    }
    names
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join(", ")
}

fn describe(done: &SetupSummary) -> String {
    let compose = done
        .compose
        .iter()
        .map(|word| shell::quote_argument(word))
        .collect::<Vec<_>>()
        .join(" ");
    let mut text = match &done.file {
        Some(file) if done.is_env_file => format!(
            "Wrote a line in {}, which is the same on all hosts. Run Compose in the project's directory, not below it.\n",
            file.display()
        ),
        Some(file) => format!(
            "Wrote {}, which is the same on all hosts.\n",
            file.display()
        ),
        None => "Saved this host's placement.\n".to_owned(),
    };

    if !done.networks.is_empty() {
        text += &format!("  Networks on weave: {}\n", done.networks.join(", "));
    }
    text += &format!("  On this host:      {}\n", list(&done.here));
    if !done.excluded.is_empty() {
        text += &format!("  Not on this host:  {}\n", list(&done.excluded));
    }

    if !done.groups.is_empty() {
        text += "Services that must stay together, because they share volumes or namespaces:\n";
        text.extend(
            done.groups
                .iter()
                .map(|group| format!("  {}\n", list(group))),
        );
    }

    text += "Next:\n";
    text.extend(
        done.preparations
            .iter()
            .map(|command| format!("  {command}  # as root\n")),
    );
    text + &format!("  {compose} up -d\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creating_a_network_is_marked_as_needing_root() {
        let done = SetupSummary {
            preparations: vec!["weave network create edge".to_owned()],
            ..SetupSummary::default()
        };
        assert!(describe(&done).contains("weave network create edge  # as root\n"));
    }
}
