//! `weave compose setup` and `undo` (docs/reference/compose.md).

use std::path::PathBuf;

use weave_operations::compose::{Choice, Selection, Services, Setup, setup, undo};

use crate::{Env, Outcome, note, out, shell};

/// Run a Docker Compose project on several hosts
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  weave compose setup proxy web\n  weave compose setup -f compose.yaml -f production.yaml db\n  weave compose undo"
)]
pub(crate) struct ComposeArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    project: ProjectArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Put the project's networks on weave, and choose the services that run on this host
    Setup(SetupArgs),
    /// Remove what setup has written
    Undo(ProjectArgs),
}

#[derive(Debug, clap::Args)]
struct SetupArgs {
    /// Services that run on this host; without any, the last choice stays
    #[arg(value_name = "SERVICE", group = "choice")]
    services: Vec<String>,
    /// Run all services on this host, even if they also run on others
    #[arg(long, group = "choice")]
    all: bool,
    /// Run no service on this host
    #[arg(long, group = "choice")]
    none: bool,
    #[command(flatten)]
    project: ProjectArgs,
}

impl SetupArgs {
    fn choice(&self) -> Option<Choice> {
        if self.all {
            return Some(Choice::All);
        }
        let names = Services::from_iter(self.services.clone());
        (self.none || !names.is_empty()).then_some(Choice::Only(names))
    }
}

// Accepted before the action, as Compose has them, and after it. A global option would lose the values on one side.
#[derive(Debug, clap::Args)]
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
}

impl ProjectArgs {
    fn followed_by(self, after: Self) -> Selection {
        Selection {
            files: [self.file, after.file].concat(),
            name: after.project_name.or(self.project_name),
            directory: after.project_directory.or(self.project_directory),
            env_files: [self.env_file, after.env_file].concat(),
        }
    }
}

pub(super) async fn compose(args: ComposeArgs, env: &Env) -> Outcome {
    match args.action {
        Action::Setup(after) => {
            let choice = after.choice();
            let done = setup(&args.project.followed_by(after.project), choice, env).await?;
            for warning in &done.warnings {
                note(&format!("WARNING: {warning}"));
            }
            out(&describe(&done));
        }
        Action::Undo(after) => {
            let removed = undo(&args.project.followed_by(after), env).await?;
            if removed.is_empty() {
                out("The project has no file of weave, so there is nothing to undo.\n");
            } else {
                out(&format!("Removed {}.\n", removed.join(" and ")));
                out(
                    "Next: 'docker compose down', if the project is still up. After that, 'up' starts all services on this host, without weave: policies and \
                     the label weave.egress no longer restrict them.\n",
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
    Vec::from_iter(names.iter().map(String::as_str)).join(", ")
}

fn describe(done: &Setup) -> String {
    let compose = Vec::from_iter(done.compose.iter().map(|word| shell::quote(word))).join(" ");
    let mut text = match (&done.file, &done.env_file) {
        (Some(file), None) => format!("Wrote {}.\n", file.display()),
        (Some(file), Some(env_file)) => format!(
            "Wrote {}, and a line in {} that loads it. Run Compose in the project's directory, not below it.\n",
            file.display(),
            env_file.display()
        ),
        (None, _) => {
            "The project has no network of its own to put on weave, so it needs no file.\n".to_owned()
        }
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
        text.extend(done.groups.iter().map(|group| format!("  {}\n", list(group))));
    }
    if done.needs_down {
        text += &format!(
            "Docker still has the project's old networks. Remove them first; named volumes stay:\n  {compose} down\n"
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
        let done = Setup {
            preparations: vec!["weave network create edge".to_owned()],
            ..Setup::default()
        };
        assert!(describe(&done).contains("weave network create edge  # as root\n"));
    }
}
