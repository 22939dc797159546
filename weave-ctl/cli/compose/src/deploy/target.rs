//! The project and the servers that a command is for.

use std::collections::BTreeSet;

use jiff::Timestamp;
use weave_release::goal::{Consent, ProjectIdentity, Request};

use super::disk::hostname;
use crate::host_map::{HostMap, short_name};
use crate::project::{join, quoted};
use crate::{Failure, ProjectSelection};

#[derive(Clone, Debug, Default)]
pub struct Target {
    pub project: ProjectSelection,
    /// Values of `--without`.
    pub without: Vec<String>,
}

impl Target {
    pub(super) fn also_without(&self, hosts: &BTreeSet<String>) -> Self {
        Self {
            project: self.project.clone(),
            without: self.without.iter().chain(hosts).cloned().collect(),
        }
    }

    /// Returns the listed servers that take part, of which there is at least one.
    pub(super) fn hosts(&self, hosts: &HostMap) -> Result<Vec<String>, Failure> {
        let without = self.left_out(hosts);
        let present: Vec<String> = hosts
            .0
            .keys()
            .filter(|host| !without.contains(*host))
            .cloned()
            .collect();

        if present.is_empty() {
            bail!(
                "--without leaves none of the servers {}.",
                join(hosts.0.keys(), ", ")
            );
        }
        Ok(present)
    }

    /// Returns the servers that are left out. One that has no line may still be on record.
    fn left_out(&self, hosts: &HostMap) -> BTreeSet<String> {
        self.without
            .iter()
            .map(|name| line_of(hosts, name).unwrap_or(name).clone())
            .collect()
    }

    pub(super) fn request(
        &self,
        project: ProjectIdentity,
        hosts: &HostMap,
        consent: &Consent,
    ) -> Result<Request, Failure> {
        let flagged = [&consent.downgrade, &consent.keep, &consent.overwrite];
        if let Some(name) = consent.keep.iter().find(|name| {
            flagged
                .iter()
                .filter(|services| services.contains(*name))
                .count()
                > 1
        }) {
            bail!(
                "--keep contradicts --downgrade and --overwrite. Name {} in one of them.",
                quoted(name)
            );
        }

        let user = nix::unistd::User::from_uid(nix::unistd::getuid()).map_err(Failure::error)?;
        let user = user.map_or_else(|| nix::unistd::getuid().to_string(), |user| user.name);

        Ok(Request {
            project,
            user: format!("{user}@{}", hostname()?),
            now: Timestamp::now().as_second(),
            without: self.left_out(hosts),
            consent: consent.clone(),
        })
    }
}

/// Returns the key of `x-weave.hosts` that a user means: `deploy@host1.example.com` may be called `host1`.
pub(super) fn line_of<'a>(hosts: &'a HostMap, name: &str) -> Option<&'a String> {
    let mut similar = hosts.0.keys().filter(|host| short_name(host) == name);

    hosts
        .0
        .get_key_value(name)
        .map(|(host, _)| host)
        .or_else(|| similar.next().filter(|_| similar.next().is_none()))
}
