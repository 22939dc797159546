//! Runs Compose.

use std::path::PathBuf;

use tokio::process::Command;

use super::project::Project;
use super::{Selection, TIMEOUT, draft, render};
use crate::Failure;

/// Ways to run Compose, the preferred one first: program and first argument.
const PROGRAMS: [(&str, Option<&str>); 2] = [("docker", Some("compose")), ("docker-compose", None)];

/// Installed Compose, for one project.
pub(super) struct Compose<'a> {
    program: &'static str,
    subcommand: Option<&'static str>,
    selection: &'a Selection,
}

impl<'a> Compose<'a> {
    pub async fn find(selection: &'a Selection) -> Result<Self, Failure> {
        for (program, subcommand) in PROGRAMS {
            let mut command = Command::new(program);
            command.args(subcommand).args(["version", "--short"]);
            match output(command).await {
                Ok(version) if version.starts_with("1.") => {
                    bail!(
                        "weave doesn't support Compose {}. Install Compose 2.24.4 or later.",
                        version.trim()
                    );
                }
                Ok(_) => {
                    return Ok(Self {
                        program,
                        subcommand,
                        selection,
                    });
                }
                Err(_) => {}
            }
        }
        Err(failure!(
            "Neither 'docker compose' nor 'docker-compose' works. Install Docker Compose."
        ))
    }

    /// Returns the command line up to Compose's own command, with `-f` for each of `files`.
    pub fn words(&self, files: &[PathBuf]) -> Vec<String> {
        let mut words = vec![self.program.to_owned()];
        words.extend(self.subcommand.map(str::to_owned));
        words.extend(self.options(files));
        words
    }

    /// Returns the options that select the project, with `-f` for each of `files`.
    pub fn options(&self, files: &[PathBuf]) -> Vec<String> {
        let mut words = Vec::new();
        for (option, paths) in [
            ("-f", files),
            ("--project-directory", self.selection.directory.as_slice()),
            ("--env-file", self.selection.env_files.as_slice()),
        ] {
            for path in paths {
                words.extend([option.to_owned(), path.display().to_string()]);
            }
        }
        if let Some(name) = &self.selection.name {
            words.extend(["-p".to_owned(), name.clone()]);
        }
        words
    }

    /// Reads the project that consists of these files, with the services of all profiles.
    pub async fn read(&self, files: &[PathBuf]) -> Result<Project, Failure> {
        let text = match self.config(files, &[]).await {
            Err(error) => self.config_of_unused(files).await.map_err(|_| error)?,
            Ok(text) => text,
        };
        Project::parse(&text)
    }

    /// Reads a project whose services cannot all run at once: some lack their `env_file`, or have the same `container_name`.
    async fn config_of_unused(&self, files: &[PathBuf]) -> Result<String, Failure> {
        let names = self.config(files, &["--no-consistency", "--services"]).await?;
        let main = files.first().cloned().unwrap_or_default();
        let extra = draft(&main, &render::without_env_files(names.lines())).map_err(Failure::error)?;
        let all = [files, &[extra.path().to_owned()]].concat();
        self.config(&all, &["--no-consistency"]).await
    }

    async fn config(&self, files: &[PathBuf], options: &[&str]) -> Result<String, Failure> {
        let mut command = Command::new(self.program);
        // `-f` changes where Compose looks for `.env`, so it is used only if the user does.
        let words = if self.selection.files.is_empty() {
            command.env("COMPOSE_FILE", self.selection.join(files));
            self.words(&[])
        } else {
            self.words(files)
        };
        command
            .args(words.iter().skip(1))
            .args(["--profile", "*", "config"])
            .args(options);
        output(command).await
    }
}

async fn output(mut command: Command) -> Result<String, Failure> {
    command.stdin(std::process::Stdio::null()).kill_on_drop(true);
    let Ok(output) = tokio::time::timeout(TIMEOUT, command.output()).await else {
        bail!("Compose did not answer within {} s.", TIMEOUT.as_secs());
    };
    let output = output.map_err(|error| failure!("Cannot run Compose: {error}"))?;
    if !output.status.success() {
        // With `${NAME:?TEXT}` the project writes a part of Compose's message, so each line is marked as a quotation.
        let message = String::from_utf8_lossy(&output.stderr);
        bail!(
            "Compose cannot read the project:\n> {}",
            message.trim_end().replace('\n', "\n> ")
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
