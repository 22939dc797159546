//! The key `x-weave.hosts`, which says which services run on each host.
//!
//! weave parses the key itself instead of asking Compose, because it may also be in `weave.yaml`,
//! which Compose does not read.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use crate::files::is_missing;
use crate::project::{Services, join, quoted};
use crate::{Failure, Outcome, read_project_file};

/// Name of a separate file for `x-weave.hosts`, for users who don't want to edit their Compose
/// file.
pub(crate) const FILE_NAME: &str = "weave.yaml";
const KEY: &str = "x-weave";

/// Maps each host, written as an `ssh` destination, to the services that run on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostMap(pub BTreeMap<String, Services>);

#[derive(Deserialize)]
struct HostMapDocument {
    #[serde(rename = "x-weave")]
    extension: Option<WeaveExtension>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WeaveExtension {
    hosts: BTreeMap<String, Option<Services>>,
}

impl HostMap {
    /// Reads the key from [`FILE_NAME`] beside the first Compose file, or else from the last
    /// Compose file that has it.
    pub fn find(compose_files: &[PathBuf]) -> Result<Option<Self>, Failure> {
        let own_file = compose_files
            .first()
            .map(|main| main.with_file_name(FILE_NAME));

        for file in own_file.iter().chain(compose_files.iter().rev()) {
            let text = match read_project_file(file) {
                Ok(text) => text,
                // weave's own file is optional, and Compose itself reports a missing Compose file.
                Err(_) if is_missing(file) => continue,
                Err(error) => bail!("Cannot read {}: {error}", file.display()),
            };

            let parsed = Self::parse(&text).map_err(|error| {
                failure!(
                    "Cannot read {KEY} in {}:\n> {}",
                    file.display(),
                    error.text.replace('\n', "\n> ")
                )
            })?;

            if parsed.is_some() {
                return Ok(parsed);
            }
        }

        Ok(None)
    }

    pub fn parse(text: &str) -> Result<Option<Self>, Failure> {
        if !text.contains(KEY) {
            return Ok(None);
        }

        let document: HostMapDocument = serde_saphyr::from_str(text).map_err(Failure::error)?;
        let Some(extension) = document.extension else {
            return Ok(None);
        };

        let mut hosts = BTreeMap::new();
        for (host, services) in extension.hosts {
            check_destination(&host)?;
            hosts.insert(host, services.unwrap_or_default());
        }

        if hosts.is_empty() {
            bail!("it lists no host");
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
fn check_destination(host: &str) -> Outcome {
    let is_plain = host
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.@:/".contains(c));

    if !is_plain || !host.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        bail!("{} is not the name of a host", quoted(host));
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
    use super::*;

    #[test]
    fn a_host_finds_its_line_by_any_of_its_names() {
        let text = "services: {db: !override {}}\nx-weave: {hosts: {deploy@one.example.com: [db], two: , 10.0.0.3: [web]}}";
        let map = HostMap::parse(text).unwrap().unwrap();

        assert_eq!(map.line_of(&["ONE"]).unwrap(), "deploy@one.example.com");
        assert_eq!(map.line_of(&["10.0.0.3", "two"]).unwrap(), "10.0.0.3");
        assert!(map.line_of(&["10"]).is_err());
        assert!(map.0["two"].is_empty());
    }

    #[test]
    fn a_host_name_is_one_plain_word() {
        for host in ["-oProxyCommand=x", "'a`id`'", "a b"] {
            assert!(
                HostMap::parse(&format!("x-weave:\n hosts:\n  {host}: []")).is_err(),
                "{host}"
            );
        }
    }
}
