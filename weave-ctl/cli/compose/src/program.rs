//! Runs Compose, which alone reads a project's files and variables.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::{Map, Value, json};
use tempfile::NamedTempFile;
use tokio::process::Command;

use crate::dotenv::REFUSAL_SETTING;
use crate::files::LIST;
use crate::project::{Project, unescape};
use crate::{Failure, ProjectSelection, TIMEOUT, render};

/// Options of `config` that select the services of all profiles.
pub(crate) const ALL_PROFILES: [&str; 2] = ["--profile", "*"];
/// Options of `config` for a model that can be parsed.
pub(crate) const AS_JSON: [&str; 2] = ["--format", JSON];
const JSON: &str = "json";

/// Docker's Compose plugin, for one project.
#[derive(Clone, Default)]
pub(crate) struct Compose {
    pub selection: ProjectSelection,
    /// Variables that replace those of this process.
    pub environment: Vec<(String, OsString)>,
}

/// What a successful command has printed.
pub(crate) struct CommandOutput {
    pub text: String,
    pub warnings: String,
}

impl Compose {
    pub fn new(selection: &ProjectSelection) -> Self {
        Self {
            selection: selection.clone(),
            environment: Vec::new(),
        }
    }

    /// Like [`Self::new`], but first checks that Compose is installed.
    pub async fn find(selection: &ProjectSelection) -> Result<Self, Failure> {
        let compose = Self::new(selection);

        match compose.version().await {
            Ok(_) => Ok(compose),
            Err(_) => bail!(
                "'docker compose' doesn't work on this machine. Install Docker's Compose plugin, 2.24.4 or later."
            ),
        }
    }

    pub async fn version(&self) -> Result<String, Failure> {
        let mut command = self.bare_command();
        command.args(["version", "--short"]);

        Ok(output(command).await?.text.trim().to_owned())
    }

    /// Returns the command line that precedes a Compose subcommand, with `-f` for each of `files`.
    pub fn words(&self, files: &[PathBuf]) -> Vec<String> {
        let mut words = vec!["docker".to_owned(), "compose".to_owned()];
        words.extend(self.selection.options(files));
        words
    }

    /// Returns a command that runs Compose without any option.
    pub fn bare_command(&self) -> Command {
        let mut command = Command::new("docker");
        command.arg("compose").envs(self.environment.clone());

        // weave must still be able to read a project that it has closed to plain Compose.
        if std::env::var_os(REFUSAL_SETTING).is_none() {
            command.env(REFUSAL_SETTING, "-1");
        }
        command
    }

    /// Returns a command that runs Compose on `files`. If the list is empty, Compose searches for
    /// the files itself.
    pub fn command(&self, files: &[PathBuf]) -> Command {
        let mut command = self.bare_command();

        // `-f` changes where Compose looks for `.env`, so it is used only if the user does.
        let named = if self.selection.files.is_empty() {
            &[]
        } else {
            files
        };
        command.args(self.selection.options(named));
        if named.is_empty() && !files.is_empty() {
            command.env(LIST, self.selection.join(files));
        }

        command
    }

    /// Reads the project that consists of these files, with the services of all profiles.
    pub async fn read(&self, files: &[PathBuf]) -> Result<Project, Failure> {
        let model = match self.config(files, &ALL_PROFILES, &AS_JSON).await {
            Err(error) => self.config_of_unused(files).await.map_err(|_| error)?,
            Ok(model) => model,
        };

        Project::parse(&model.text)
    }

    /// Reads the services that `up` would start.
    pub async fn read_active(&self, files: &[PathBuf]) -> Result<Project, Failure> {
        Project::parse(&self.config(files, &[], &AS_JSON).await?.text)
    }

    /// Reads a project without Compose's consistency checks. This is needed if its services cannot
    /// all run at once, because an `env_file` is missing or a `container_name` is used twice.
    async fn config_of_unused(&self, files: &[PathBuf]) -> Result<CommandOutput, Failure> {
        let names = self
            .config(files, &ALL_PROFILES, &["--no-consistency", "--services"])
            .await?;
        let extra = draft(&render::without_env_files(names.text.lines()))?;
        let all = [files, &[extra.path().to_owned()]].concat();

        let options = [&AS_JSON[..], &["--no-consistency"]].concat();
        self.config(&all, &ALL_PROFILES, &options).await
    }

    /// Runs `config`. A model in JSON lacks `build.ssh` if that has a key, because Compose fails to print it.
    pub async fn config(
        &self,
        files: &[PathBuf],
        profiles: &[&str],
        options: &[&str],
    ) -> Result<CommandOutput, Failure> {
        let config = async |files: &[PathBuf], options: &[&str]| {
            let mut command = self.command(files);
            command.args(profiles).arg("config").args(options);
            output(command).await
        };

        let failure = match config(files, options).await {
            Err(failure) if options.contains(&JSON) => failure,
            result => return result,
        };

        let as_yaml: Vec<&str> = options
            .iter()
            .map(|option| if *option == JSON { "yaml" } else { option })
            .collect();
        let model = config(files, &as_yaml).await.map_err(|_| failure.clone())?;
        let extra = draft(&without_ssh_keys(&model.text).ok_or(failure)?)?;
        config(&[files, &[extra.path().to_owned()]].concat(), options).await
    }

    /// Returns those of the variables `names` that are set for the project in `files`.
    pub async fn variables<'a>(
        &self,
        files: &[PathBuf],
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let probe = variable_probe(names)?;
        let all = [files, &[probe.path().to_owned()]].concat();

        probed_variables(&self.config(&all, &[], &PROBE_OPTIONS).await?)
    }

    /// Like [`Self::variables`], for when the project's files aren't known yet.
    pub async fn variables_in(
        &self,
        env_files: &[&Path],
        names: &[&str],
    ) -> Result<BTreeMap<String, String>, Failure> {
        let probe = variable_probe(names.iter().copied())?;

        let mut command = self.bare_command();
        command.args(["-p", "probe", "-f"]).arg(probe.path());
        for file in env_files {
            command.arg("--env-file").arg(file);
        }

        command.arg("config").args(PROBE_OPTIONS);
        probed_variables(&output(command).await?)
    }
}

/// Returns a Compose file that removes `build.ssh` from the services of a model in YAML.
fn without_ssh_keys(model: &str) -> Option<String> {
    let model: Value = serde_saphyr::from_str(model).ok()?;
    let with_keys = model["services"]
        .as_object()?
        .iter()
        .filter(|(_, service)| service["build"]["ssh"].is_array());

    let lines: String = with_keys
        .map(|(name, _)| format!("  {}: {{build: {{ssh: !reset []}}}}\n", json!(name)))
        .collect();
    (!lines.is_empty()).then(|| format!("services:\n{lines}"))
}

const PROBE_OPTIONS: [&str; 3] = ["--no-consistency", "--format", JSON];
/// Key under which Compose reports the values of variables.
const PROBE_KEY: &str = "x-weave-variables";

/// Writes a Compose file that has `=VALUE` for each variable that is set, and an empty text for the
/// others. Unlike `config --environment`, that works with every version, and with any value.
fn variable_probe<'a>(names: impl IntoIterator<Item = &'a str>) -> Result<NamedTempFile, Failure> {
    let references: Map<String, Value> = names
        .into_iter()
        .map(|name| (name.to_owned(), json!(format!("${{{name}+=}}${{{name}-}}"))))
        .collect();

    draft(&json!({PROBE_KEY: references}).to_string())
}

fn probed_variables(printed: &CommandOutput) -> Result<BTreeMap<String, String>, Failure> {
    let model: Value = serde_json::from_str(&printed.text).map_err(Failure::error)?;

    let probed = model[PROBE_KEY].as_object().into_iter().flatten();
    Ok(probed
        .filter_map(|(name, value)| {
            Some((name.clone(), unescape(value.as_str()?.strip_prefix('=')?)))
        })
        .collect())
}

/// Writes a temporary Compose file.
pub(crate) fn draft(text: &str) -> Result<NamedTempFile, Failure> {
    let written = NamedTempFile::with_suffix(".yaml")
        .and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file));

    written.map_err(|error| failure!("Cannot write a temporary file: {error}"))
}

pub(crate) async fn output(mut command: Command) -> Result<CommandOutput, Failure> {
    command.stdin(Stdio::null()).kill_on_drop(true);

    let Ok(output) = tokio::time::timeout(TIMEOUT, command.output()).await else {
        bail!("Compose did not answer within {} s.", TIMEOUT.as_secs());
    };
    let output = output.map_err(|error| failure!("Cannot run Compose: {error}"))?;

    // The project can inject text into Compose's message with `${NAME:?TEXT}`. Mark each line as a
    // quotation, so that it cannot be mistaken for weave's own advice.
    let warnings: String = String::from_utf8_lossy(&output.stderr)
        .lines()
        .map(|line| format!("\n> {line}"))
        .collect();
    if !output.status.success() {
        bail!("Compose cannot read the project:{warnings}");
    }

    Ok(CommandOutput {
        text: String::from_utf8_lossy(&output.stdout).into_owned(),
        warnings,
    })
}
