//! Runs Compose.

use std::path::{Path, PathBuf};

use tokio::process::Command;

use crate::files::LIST;
use crate::project::Project;
use crate::setup::draft;
use crate::{Failure, ProjectSelection, TIMEOUT, render};

/// Options of `config` that select the services of all profiles.
pub(crate) const ALL_PROFILES: [&str; 2] = ["--profile", "*"];

/// Ways to invoke Compose, in order of preference: the program and its subcommand, if any.
const PROGRAMS: [(&str, Option<&str>); 2] = [("docker", Some("compose")), ("docker-compose", None)];

/// Installed Compose, for one project.
pub(crate) struct Compose {
    program: &'static str,
    subcommand: Option<&'static str>,
    pub selection: ProjectSelection,
}

impl Compose {
    pub async fn find(selection: &ProjectSelection) -> Result<Self, Failure> {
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
                        selection: selection.clone(),
                    });
                }
                Err(_) => {}
            }
        }

        Err(failure!(
            "Neither 'docker compose' nor 'docker-compose' works. Install Docker Compose."
        ))
    }

    /// Returns the command line that precedes a Compose subcommand, with `-f` for each of `files`.
    pub fn words(&self, files: &[PathBuf]) -> Vec<String> {
        let mut words = vec![self.program.to_owned()];
        words.extend(self.subcommand.map(str::to_owned));
        words.extend(self.selection.options(files));
        words
    }

    /// Returns a command that runs Compose on `files`. If the list is empty, Compose searches for
    /// the files itself.
    pub fn command(&self, files: &[PathBuf]) -> Command {
        let mut command = Command::new(self.program);

        // `-f` changes where Compose looks for `.env`, so it is used only if the user does.
        let named = if self.selection.files.is_empty() {
            &[]
        } else {
            files
        };
        command.args(self.words(named).iter().skip(1));
        if named.is_empty() && !files.is_empty() {
            command.env(LIST, self.selection.join(files));
        }

        // Projects use ${PWD} to refer to their directory. The deployment agent changes directory
        // without a shell, which leaves the inherited value stale, so correct it.
        if let Ok(current) = std::env::current_dir() {
            let inherited =
                std::env::var_os("PWD").and_then(|path| Path::new(&path).canonicalize().ok());

            if inherited.as_ref() != Some(&current) {
                command.env("PWD", current);
            }
        }

        command
    }

    /// Reads the project that consists of these files, with the services of all profiles.
    pub async fn read(&self, files: &[PathBuf]) -> Result<Project, Failure> {
        let text = match self.config(files, &ALL_PROFILES, &[]).await {
            Err(error) => self.config_of_unused(files).await.map_err(|_| error)?,
            Ok(text) => text,
        };

        Project::parse(&text)
    }

    /// Reads the services that `up` would start with these profiles.
    pub async fn read_active(
        &self,
        files: &[PathBuf],
        profiles: impl IntoIterator<Item = &String>,
    ) -> Result<Project, Failure> {
        let options: Vec<&str> = profiles
            .into_iter()
            .flat_map(|profile| ["--profile", profile])
            .collect();

        Project::parse(&self.config(files, &options, &[]).await?)
    }

    /// Reads a project without Compose's consistency checks. This is needed if its services cannot
    /// all run at once, because an `env_file` is missing or a `container_name` is used twice.
    async fn config_of_unused(&self, files: &[PathBuf]) -> Result<String, Failure> {
        let names = self
            .config(files, &ALL_PROFILES, &["--no-consistency", "--services"])
            .await?;
        let extra = draft(&render::without_env_files(names.lines()))?;
        let all = [files, &[extra.path().to_owned()]].concat();

        self.config(&all, &ALL_PROFILES, &["--no-consistency"])
            .await
    }

    async fn config(
        &self,
        files: &[PathBuf],
        profiles: &[&str],
        options: &[&str],
    ) -> Result<String, Failure> {
        let mut command = self.command(files);
        command.args(profiles).arg("config").args(options);

        output(command).await
    }
}

pub(crate) async fn output(mut command: Command) -> Result<String, Failure> {
    command
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true);

    let Ok(output) = tokio::time::timeout(TIMEOUT, command.output()).await else {
        bail!("Compose did not answer within {} s.", TIMEOUT.as_secs());
    };
    let output = output.map_err(|error| failure!("Cannot run Compose: {error}"))?;

    if !output.status.success() {
        // The project can inject text into Compose's message with `${NAME:?TEXT}`. Mark each line
        // as a quotation, so that it cannot be mistaken for weave's own advice.
        let message = String::from_utf8_lossy(&output.stderr);
        bail!(
            "Compose cannot read the project:\n> {}",
            message.trim_end().replace('\n', "\n> ")
        );
    }

    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
