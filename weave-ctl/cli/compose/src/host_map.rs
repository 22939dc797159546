//! The key `x-weave.hosts`, which says which services run on each host.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::Value;

use crate::files::{ComposeFiles, is_missing};
use crate::program::draft;
use crate::project::{Project, Services, join, quoted};
use crate::{Failure, Outcome};

/// Name of a separate file for `x-weave.hosts`, for users who don't want to edit their Compose
/// file.
pub(crate) const FILE_NAME: &str = "weave.yaml";
const KEY: &str = "x-weave";

/// Maps each host, written as an `ssh` destination, to the services that run on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostMap(pub BTreeMap<String, Services>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WeaveExtension {
    hosts: BTreeMap<String, Option<Services>>,
}

impl HostMap {
    /// Reads a project with `read`, together with the key of the last file that has one.
    /// [`FILE_NAME`] counts as the last file, unless the user has named the others.
    ///
    /// Compose would merge the keys of all files, and so add production's hosts to those of staging.
    /// To prevent that, the key is reset in front of the file that is asked for it.
    pub async fn read_with(
        files: &ComposeFiles,
        read: impl AsyncFn(&[PathBuf]) -> Result<Project, Failure>,
    ) -> Result<(Project, Option<Self>), Failure> {
        let mut sources = files.sources.clone();
        let own_file = sources.first().map(|main| main.with_file_name(FILE_NAME));
        if let Some(own_file) = own_file.filter(|file| !is_missing(file)) {
            let position = if files.are_named { 0 } else { sources.len() };
            sources.insert(position, own_file);
        }

        for position in (1..sources.len()).rev() {
            let reset = draft(&format!("{KEY}: !reset null\n"))?;
            let mut list = sources.clone();
            list.insert(position, reset.path().to_owned());

            let project = read(&list).await?;
            if let Some(host_map) = Self::of(&project.document)? {
                return Ok((project, Some(host_map)));
            }
        }

        let project = read(&sources).await?;
        let host_map = Self::of(&project.document)?;
        Ok((project, host_map))
    }

    /// Returns the key of a model that Compose has printed.
    pub fn of(model: &Value) -> Result<Option<Self>, Failure> {
        let extension = Option::<WeaveExtension>::deserialize(&model[KEY]).map_err(|error| {
            failure!(
                "Cannot read {KEY}, which needs the form {{hosts: {{HOST: [SERVICE]}}}}:\n> {error}"
            )
        })?;
        let Some(extension) = extension else {
            return Ok(None);
        };

        let mut hosts = BTreeMap::new();
        for (host, services) in extension.hosts {
            check_destination(&host)?;
            hosts.insert(host, services.unwrap_or_default());
        }

        if hosts.is_empty() {
            bail!("{KEY}.hosts lists no host.");
        }

        Ok(Some(Self(hosts)))
    }

    /// Returns the key of the entry for a machine that is known by these names. An exact match
    /// wins; otherwise exactly one entry must match by its short host name.
    pub fn line_of(&self, names: &[&str]) -> Result<&String, Failure> {
        if let Some((host, _)) = names.iter().find_map(|name| self.0.get_key_value(*name)) {
            return Ok(host);
        }

        let mut similar = self.0.keys().filter(|host| {
            names
                .iter()
                .any(|name| short_name(host).eq_ignore_ascii_case(short_name(name)))
        });

        match (similar.next(), similar.next()) {
            (Some(host), None) => Ok(host),
            _ => bail!(
                "{KEY}.hosts has no line for this host, {}. Add one, or choose among {} with 'weave compose setup --host HOST'.",
                names.last().unwrap_or(&""),
                join(self.0.keys(), ", ")
            ),
        }
    }

    /// Returns the services of the hosts that `is_selected` accepts.
    pub fn services(&self, is_selected: impl Fn(&str) -> bool) -> Services {
        let lines = self.0.iter().filter(|(host, _)| is_selected(host));

        lines.flat_map(|(_, services)| services).cloned().collect()
    }
}

/// Rejects a host name that a shell could split into several words, or that a program could mistake
/// for an option. This matters because host names appear in commands that weave suggests.
pub(crate) fn check_destination(host: &str) -> Outcome {
    let is_plain = host
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.@:/".contains(c));

    if !is_plain || !host.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        bail!("{KEY}.hosts: {} is not the name of a host.", quoted(host));
    }

    Ok(())
}

/// Returns `host1` for `deploy@host1.example.com`. An address stays as it is.
pub(crate) fn short_name(destination: &str) -> &str {
    let host = destination.rsplit('@').next().unwrap_or(destination);

    match host.split_once('.') {
        Some((label, _)) if label.parse::<u8>().is_err() => label,
        _ => host,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_host_finds_its_line_by_any_of_its_names() {
        let hosts = json!({"deploy@one.example.com": ["db"], "two": null, "10.0.0.3": ["web"]});
        let map = HostMap::of(&json!({KEY: {"hosts": hosts}}))
            .unwrap()
            .unwrap();

        assert_eq!(map.line_of(&["ONE"]).unwrap(), "deploy@one.example.com");
        assert_eq!(map.line_of(&["10.0.0.3", "two"]).unwrap(), "10.0.0.3");
        assert!(map.line_of(&["10"]).is_err());
        assert!(map.0["two"].is_empty());
    }

    #[test]
    fn a_host_name_is_one_plain_word() {
        for host in ["-oProxyCommand=x", "a`id`", "a b"] {
            assert!(
                HostMap::of(&json!({KEY: {"hosts": {host: []}}})).is_err(),
                "{host}"
            );
        }
    }
}
