//! `weave compose setup` (docs/reference/compose.md).

use std::path::PathBuf;

use weave_operations::compose::{Selection, Setup, setup};

use crate::{Env, Outcome, note, out, shell};

/// Run a Docker Compose project on several hosts
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  weave compose setup\n  weave compose setup -f compose.yaml -f production.yaml"
)]
pub(crate) struct ComposeArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    project: ProjectArgs,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Write the override file that puts the project's networks on weave
    Setup(ProjectArgs),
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

pub(super) async fn compose(args: ComposeArgs, env: &Env) -> Outcome {
    let before = args.project;
    let Action::Setup(after) = args.action;
    let selection = Selection {
        files: [before.file, after.file].concat(),
        name: after.project_name.or(before.project_name),
        directory: after.project_directory.or(before.project_directory),
        env_files: [before.env_file, after.env_file].concat(),
    };
    let done = setup(&selection, env).await?;
    for warning in &done.warnings {
        // The project chooses parts of the text, which must not pass for further messages.
        note(&format!("WARNING: {}", warning.replace('\n', "\n  ")));
    }
    out(&describe(&done));
    Ok(())
}

fn describe(done: &Setup) -> String {
    let compose = Vec::from_iter(done.compose.iter().map(|word| shell::quote(word))).join(" ");
    let mut text = match &done.file {
        Some(file) => format!("Wrote {}.\n", file.display()),
        None => "The project has no network of its own to put on weave, so it needs no file.\n".to_owned(),
    };
    if !done.networks.is_empty() {
        text += &format!("  Networks on weave: {}\n", done.networks.join(", "));
    }
    if let Some(list) = &done.file_list {
        text += "Compose does not load this file by itself. Name it in every command, as below,\n";
        text += &format!("or leave out -f and put this line into .env:\n  COMPOSE_FILE={list}\n");
    }
    if done.needs_down {
        text += &format!(
            "Docker still has the project's old networks. Remove them first; named volumes stay:\n  {compose} down\n"
        );
    }
    text += "Next, on each host, with the same files and project name:\n";
    text.extend(
        done.preparations
            .iter()
            .map(|command| format!("  {command}  # as root\n")),
    );
    text + &format!("  {compose} up -d --no-deps SERVICE...\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creating_a_network_is_marked_as_needing_root() {
        let done = Setup {
            file: None,
            networks: Vec::new(),
            warnings: Vec::new(),
            compose: Vec::new(),
            file_list: None,
            needs_down: false,
            preparations: vec!["weave network create edge".to_owned()],
        };
        assert!(describe(&done).contains("weave network create edge  # as root\n"));
    }
}
