//! Finds out which variables and env files a project uses, and which of them this machine has.
//!
//! A release records the names of those that it had, so that a machine without the secrets cannot
//! deploy over it.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde_json::Value;
use weave_client::output::note;
use weave_release::goal::Settings;
use weave_release::tree::{in_project, spelled};

use super::reader::ProjectReader;
use crate::Failure;
use crate::deploy::references::{entries, items};
use crate::program::AS_JSON;
use crate::project::Services;

/// Options of `config` for the project as it is written.
const AS_WRITTEN: [&str; 3] = ["--no-interpolate", "--no-consistency", "--no-normalize"];
/// Variables that say something about the deploying machine, and nothing about the project.
const AMBIENT: [&str; 5] = ["COMPOSE_PROJECT_NAME", "HOME", "PATH", "PWD", "USER"];

impl ProjectReader {
    /// Also returns the env files of the services, relative to the project's directory.
    pub async fn settings(
        &self,
        selected: &Services,
    ) -> Result<(Settings, BTreeSet<PathBuf>), Failure> {
        let ProjectReader {
            compose,
            files,
            paths,
        } = self;

        // Each query fails for some projects with some versions of Compose, and only the second
        // shows variables that a service takes over by name.
        let as_written = [&AS_JSON[..], &AS_WRITTEN].concat();
        let (table, model) = tokio::join!(
            compose.config(&files.sources, &[], &["--variables"]),
            compose.config(&files.sources, &[], &as_written)
        );
        if let (Err(_), Err(failure)) = (&table, &model) {
            bail!(
                "Compose cannot list the project's variables. Upgrade it.\n{}",
                failure.text
            );
        }

        let model = model.map_or_else(
            |_| {
                note("WARNING: Compose cannot list the project's env files, so weave does not check that none is missing.");
                String::new()
            },
            |output| output.text,
        );
        let document: Value = serde_json::from_str(&model).unwrap_or(Value::Null);

        let table = table.map_or_else(|_| String::new(), |output| output.text);
        let mut names: BTreeSet<&str> = table
            .lines()
            .skip(1)
            .filter_map(|row| row.split(' ').next())
            .collect();
        let written = names_in(&document);
        names.extend(written.iter().map(String::as_str));
        names.retain(|name| is_name(name) && !AMBIENT.contains(name));

        let mut needed = document.clone();
        if let Some(services) = needed.get_mut("services").and_then(Value::as_object_mut) {
            services.retain(|name, _| selected.contains(name));
        }
        let unneeded = &written - &names_in(&needed);

        let mut settings = Settings::default();
        let values = compose
            .variables(&files.sources, names.iter().copied())
            .await?;
        for name in names {
            match values.get(name) {
                Some(value) if !value.is_empty() => settings.present.insert(name.to_owned()),
                _ if unneeded.contains(name) => settings.unneeded.insert(name.to_owned()),
                _ => settings.absent.insert(name.to_owned()),
            };
        }

        for (_, service) in entries(&document["services"]) {
            let listed = items(&service["environment"])
                .filter_map(|entry| entry.as_str()?.split('=').next());
            let mapped = entries(&service["environment"]).map(|(name, _)| name.as_str());
            settings
                .written
                .extend(listed.chain(mapped).map(str::to_owned));
        }

        let mut env_files = BTreeSet::new();
        let services = entries(&document["services"]);
        for (name, entry) in services
            .flat_map(|(name, service)| items(&service["env_file"]).map(move |entry| (name, entry)))
        {
            let path = entry
                .as_str()
                .or(entry["path"].as_str())
                .unwrap_or_default();

            if let Some(relative) =
                in_project(&paths.as_spelled(path)).filter(|_| !path.contains('$'))
            {
                let exists = paths.directory.join(&relative).exists();
                let set = if exists {
                    &mut settings.present
                } else if selected.contains(name) {
                    &mut settings.absent
                } else {
                    &mut settings.unneeded
                };

                set.insert(spelled(&relative));
                env_files.insert(relative);
            }
        }

        Ok((settings, env_files))
    }
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit()) && text.chars().all(is_part_of_name)
}

fn is_part_of_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns the variables that a model uses.
fn names_in(document: &Value) -> BTreeSet<String> {
    interpolated(&document.to_string())
        .chain(taken_by_name(document))
        .map(str::to_owned)
        .collect()
}

/// Returns the names in `$NAME` and `${NAME…}`.
fn interpolated(text: &str) -> impl Iterator<Item = &str> {
    let uses = text.split("$$").flat_map(|part| part.split('$').skip(1));

    uses.filter_map(|rest| {
        rest.trim_start_matches('{')
            .split(|c| !is_part_of_name(c))
            .next()
    })
}

/// Returns the variables that a model passes on without writing `$`.
fn taken_by_name(document: &Value) -> Vec<&str> {
    let mut names = Vec::new();

    for (_, service) in entries(&document["services"]) {
        for list in [&service["environment"], &service["build"]["args"]] {
            names.extend(items(list).filter_map(Value::as_str));
            names.extend(
                entries(list)
                    .filter(|(_, value)| value.is_null())
                    .map(|(name, _)| name.as_str()),
            );
        }
    }

    names
}
