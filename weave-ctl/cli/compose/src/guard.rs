//! Makes `docker compose up` fail after a change to a network that only `setup` can apply.
//!
//! To Compose, weave's networks are external, so it would ignore a new subnet or `internal: true`.
//! This host's Compose file therefore has a *provider*: a service without a container, for which
//! Compose runs a program.
//!
//! Compose has providers since 2.36. Until 5, it also refuses a file that defines a network unlike
//! a file that it includes. So without providers, this host's file includes the project's networks.

use std::collections::BTreeMap;
use std::path::PathBuf;

use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weave_client::output::out;
use weave_os::file::replace_durably;

use crate::files::ComposeFiles;
use crate::networks::PlannedNetwork;
use crate::program::{self, Compose, draft};
use crate::project::{Project, escape, join};
use crate::render::{self, RenderedGuard};
use crate::saved::{self, SavedProject};
use crate::{Failure, Outcome, ProjectSelection, cannot_change};

const SERVICE: &str = "weave-networks";
const SCRIPT_NAME: &str = "check-networks";
const SCRIPT_MODE: u32 = 0o775;
const COMPARISON_FILES: [&str; 2] = ["networks-before.yaml", "networks-after.yaml"];

/// What a later check needs to know about a setup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NetworkGuard {
    /// Directory in which the user has run `setup`, and the options for it.
    directory: PathBuf,
    files: Vec<PathBuf>,
    project_directory: Option<PathBuf>,
    env_files: Vec<PathBuf>,
    /// The guarded settings of each network, by its key.
    settings: BTreeMap<String, Value>,
}

impl NetworkGuard {
    pub fn new<'a>(
        selection: &ProjectSelection,
        project: &Project,
        keys: impl Iterator<Item = &'a String>,
    ) -> Self {
        Self {
            directory: std::env::current_dir().unwrap_or_else(|_| ".".into()),
            files: selection.files.clone(),
            project_directory: selection.directory.clone(),
            env_files: selection.env_files.clone(),
            settings: keys
                .filter_map(|key| Some((key.clone(), settings_of(project, key)?)))
                .collect(),
        }
    }

    /// Writes the files that the guard needs.
    pub async fn install(
        &self,
        project: &Project,
        networks: &[PlannedNetwork],
        compose: &Compose,
        files: &ComposeFiles,
    ) -> Result<RenderedGuard, Failure> {
        if self.settings.is_empty() {
            return Ok(RenderedGuard::None);
        }

        Ok(match Self::install_provider(project, compose).await? {
            Some(entry) => RenderedGuard::Provider(entry),
            None => RenderedGuard::Comparison(
                Self::install_comparison(project, networks, compose, files).await?,
            ),
        })
    }

    /// Returns the section `include`.
    async fn install_comparison(
        project: &Project,
        networks: &[PlannedNetwork],
        compose: &Compose,
        files: &ComposeFiles,
    ) -> Result<String, Failure> {
        // Only a model in YAML has the keys that start with `x-`.
        let model = compose.config(&files.sources, &[], &[]).await?;
        let model: Value = serde_saphyr::from_str(&model.text).map_err(Failure::error)?;
        let texts = render::comparison_files(project, networks, &model["networks"]);

        let directory = saved::create_directory(&project.name)?;
        let [before, after] = COMPARISON_FILES.map(|name| directory.join(name));
        for (path, text) in [&before, &after].into_iter().zip(texts) {
            saved::write_file(path, &text)?;
        }

        let sources = files.relative_sources(&compose.selection);
        let sources = sources.as_ref().unwrap_or(&files.sources);
        let paths = [&before].into_iter().chain(sources).chain([&after]);
        let paths: Vec<String> = paths.map(|path| escape(&path.to_string_lossy())).collect();
        let include = json!([{"project_directory": ".", "env_file": "/dev/null", "path": paths}]);
        Ok(format!("include: {include}\n"))
    }

    /// Returns the provider's entry for the section `services`, unless this host's Compose cannot run it.
    async fn install_provider(
        project: &Project,
        compose: &Compose,
    ) -> Result<Option<String>, Failure> {
        if project.services.contains_key(SERVICE) {
            return Ok(None);
        }

        // The project must go on working if weave is uninstalled.
        let program = std::env::current_exe().map_err(Failure::error)?;
        let program = weave_client::shell::quote_argument(&program.to_string_lossy());
        let script = format!(
            "#!/bin/sh\ncase \" $* \" in *' up '*) [ ! -x {program} ] || exec {program} compose check -- {} ;; esac\n",
            project.name
        );

        let path = saved::create_directory(&project.name)?.join(SCRIPT_NAME);
        replace_durably(&path, script.as_bytes(), SCRIPT_MODE).map_err(cannot_change(&path))?;

        let entry = format!(
            "  {SERVICE}: {}\n",
            json!({"provider": {"type": escape(&path.to_string_lossy())}})
        );
        let probe = draft(&format!("services:\n{entry}"))?;
        let mut command = compose.bare_command();
        command
            .args(["-p", "probe", "-f"])
            .arg(probe.path())
            .args(["config", "--quiet"]);

        let is_usable =
            access(&path, AccessFlags::X_OK).is_ok() && program::output(command).await.is_ok();
        Ok(is_usable.then_some(entry))
    }

    async fn check(&self, name: &str) -> Outcome {
        if self.settings.is_empty() {
            return Ok(());
        }

        let selection = ProjectSelection {
            files: self.files.clone(),
            name: Some(name.to_owned()),
            directory: self.project_directory.clone(),
            env_files: self.env_files.clone(),
            ..ProjectSelection::default()
        };

        // The project may have been copied or moved since its setup.
        let is_here = ComposeFiles::find(&selection)
            .is_ok_and(|files| files.sources.iter().all(|file| file.exists()));
        if !is_here {
            std::env::set_current_dir(&self.directory).map_err(cannot_change(&self.directory))?;
        }

        let mut compose = Compose::find(&selection).await?;
        compose.load_settings().await?;
        let project = compose
            .read(&ComposeFiles::find(&compose.selection)?.sources)
            .await?;

        let settings = self.settings.iter();
        let changed: Vec<&String> = settings
            .filter(|(key, known)| settings_of(&project, key).is_some_and(|now| now != **known))
            .map(|(key, _)| key)
            .collect();

        if changed.is_empty() {
            return Ok(());
        }
        bail!(
            "The network {} has another subnet or 'internal' now, which is NOT in force. Run 'docker compose down' on all hosts, \
             and then 'weave compose setup'.",
            join(changed, ", ")
        );
    }
}

fn settings_of(project: &Project, key: &str) -> Option<Value> {
    let network = project.networks.get(key)?;
    let subnets: Vec<&Value> = network
        .ipam
        .config
        .iter()
        .map(|entry| &entry["subnet"])
        .collect();

    Some(json!({"internal": network.internal, "subnets": subnets}))
}

/// Does the work of a project's provider.
///
/// # Errors
/// If a network has changed since the project was set up. Compose shows the reason.
pub async fn check_networks(project: &str) -> Outcome {
    let checked = async {
        SavedProject::read(project)?
            .unwrap_or_default()
            .guard
            .check(project)
            .await
    };

    checked.await.map_err(|failure| {
        out(&format!(
            "{}\n",
            json!({"type": "error", "message": failure.text})
        ));
        Failure::silent(failure.code)
    })
}
