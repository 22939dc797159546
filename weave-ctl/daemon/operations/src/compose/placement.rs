//! Decides which services of a project may run on this host. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::project::{Project, Services, join};
use super::sharing::{self, Tie};
use crate::{Failure, Outcome};

/// Start of the comment that records a choice in the override file.
pub(super) const RECORD: &str = "# Placement: ";

/// Services that the user wants on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Choice {
    /// All, also those that run on other hosts.
    All,
    /// These, which may be none.
    Only(Services),
}

#[derive(Serialize, Deserialize)]
struct SavedChoice {
    /// Projects are copied between hosts, and must not take their placement along.
    host: String,
    services: Choice,
}

impl Choice {
    /// Returns the line for the override file of a host.
    pub(super) fn record(&self, host: &str) -> String {
        let record = SavedChoice {
            host: host.to_owned(),
            services: self.clone(),
        };
        format!("{RECORD}{}\n", serde_json::json!(record))
    }

    /// Reads the choice in the text of an override file, without services that the project no longer has.
    pub(super) fn recorded(text: &str, host: &str, project: &Project) -> Result<Option<Self>, Failure> {
        let Some(line) = text.lines().find_map(|line| line.strip_prefix(RECORD)) else {
            return Ok(None);
        };
        let mut record: SavedChoice = serde_json::from_str(line).map_err(Failure::error)?;
        if record.host != host {
            bail!(
                "The override file was written for the host {}. Name the services that run on {host}:\n  weave compose setup SERVICE...",
                record.host
            );
        }
        if let Self::Only(names) = &mut record.services {
            names.retain(|name| project.services.contains_key(name));
        }
        Ok(Some(record.services))
    }
}

/// Hosts on which the services of a project run at present.
#[derive(Debug, Default)]
pub(super) struct Running {
    pub here: Services,
    /// Other hosts, by service.
    pub elsewhere: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Debug)]
pub(super) struct Placement {
    /// Services that are meant to run on this host.
    pub here: Services,
    /// Services that must not start on this host.
    pub excluded: Services,
    /// Services that must share a host.
    pub groups: Vec<Services>,
    pub warnings: Vec<String>,
    is_chosen: bool,
    /// Services of `here` that keep data on their host.
    stateful: Services,
    ties: Vec<Tie>,
}

impl Placement {
    /// Applies a choice. `profiles` is the value of `COMPOSE_PROFILES`; for `is_copied`, see [`sharing::ties`].
    pub fn new(
        project: &Project,
        choice: Option<&Choice>,
        profiles: &str,
        is_copied: impl Fn(&Path) -> bool,
    ) -> Result<Self, Failure> {
        let all = Services::from_iter(project.services.keys().cloned());
        let mut active = Services::new();
        let mut stateful = Services::new();
        for (name, service) in &project.services {
            let is_on = |profile: &str| profile == "*" || service.profiles.contains(profile.trim());
            if service.replicas() > 0 && (service.profiles.is_empty() || profiles.split(',').any(is_on)) {
                active.insert(name.clone());
            }
            let mut mounts = project.local_mounts(service).into_iter();
            if mounts.any(|(source, mount)| mount.is_writable() && !is_copied(Path::new(source))) {
                stateful.insert(name.clone());
            }
        }
        let (here, excluded) = match choice {
            Some(Choice::Only(names)) => (names.clone(), &all - names),
            Some(Choice::All) | None => (active.clone(), Services::new()),
        };
        if let Some(unknown) = here.difference(&all).next() {
            bail!(
                "The project has no service {unknown}. Its services are: {}",
                join(&all, " ")
            );
        }
        active.extend(here.clone());
        let ties = sharing::ties(project, &active, is_copied);
        Ok(Self {
            stateful: &stateful & &here,
            here,
            excluded,
            groups: sharing::groups(&ties),
            warnings: sharing::warnings(project, &active),
            is_chosen: choice.is_some(),
            ties,
        })
    }

    /// Refuses a choice that separates tied services. `command` is the user's, without the services.
    pub fn check_ties(&self, command: &str) -> Outcome {
        let has_any = |names: &Services, tie: &Tie| tie.services.iter().any(|name| names.contains(name));
        let Some(tie) = self
            .ties
            .iter()
            .find(|tie| has_any(&self.here, tie) && has_any(&self.excluded, tie))
        else {
            return Ok(());
        };
        let mut text = format!(
            "{} cannot run on different hosts, because they share {}. To keep together what belongs together, run:\n  {command} {}",
            tie.services.join(" and "),
            tie.shared,
            join(&self.with_groups(&self.here), " ")
        );
        if tie.is_volume {
            text += "\nIf the volume is shared storage, or each host can have its own copy, give them the label weave.volumes=ignore.";
        }
        bail!("{text}");
    }

    /// Refuses to give a service a second, empty volume, unless the user has chosen that.
    pub fn check_doubles(&mut self, running: &Running, command: &str) -> Outcome {
        let doubled = running
            .elsewhere
            .iter()
            .filter(|(name, _)| self.stateful.contains(*name));
        let places =
            Vec::from_iter(doubled.map(|(name, hosts)| format!("{name} (on {})", join(hosts, ", "))));
        if places.is_empty() {
            return Ok(());
        }
        let problem = format!(
            "These services have volumes, and already run on other hosts: {}.",
            places.join(", ")
        );
        if self.is_chosen {
            self.warnings.push(format!(
                "{problem} Volumes don't follow. To move a service, stop it there and copy its data first."
            ));
            return Ok(());
        }
        let is_replica = |name: &String| running.here.contains(name) && !self.stateful.contains(name);
        let taken = Services::from_iter(running.elsewhere.keys().filter(|name| !is_replica(name)).cloned());
        let rest = &self.here - &self.with_groups(&taken);
        let meant = if rest.is_empty() {
            "--none".to_owned()
        } else {
            join(&rest, " ")
        };
        bail!(
            "{problem}\nCompose would start them here too, with other data. Name the services that run on this host:\n  {command} {meant}"
        );
    }

    /// Returns these services, and all that must share a host with them.
    fn with_groups(&self, names: &Services) -> Services {
        let touched = self.groups.iter().filter(|group| !group.is_disjoint(names));
        touched.flatten().chain(names).cloned().collect()
    }
}
