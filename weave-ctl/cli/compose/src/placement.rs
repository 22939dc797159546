//! Decides which services of a project may run on this host. No I/O.
//!
//! `Placement` divides the services into this host's and the others. Its checks refuse a choice
//! that would separate services which must share a host, or that would separate a service from its
//! data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::host_map::HostMap;
use crate::project::{Project, Services, join, quoted};
use crate::sharing::{self, ServiceTie};
use crate::{Failure, Outcome};

/// Services that the user wants on this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceChoice {
    /// All services, including those that also run on other hosts.
    All,
    /// Only the listed services. The list may be empty.
    Only(Services),
}

impl ServiceChoice {
    /// Leaves out the services that a project no longer has.
    pub(crate) fn within(self, project: &Project) -> Self {
        match self {
            Self::All => Self::All,
            Self::Only(names) => Self::Only(&names & &project.service_names()),
        }
    }
}

/// Hosts on which the services of a project run at present.
#[derive(Debug, Default)]
pub(crate) struct RunningServices {
    pub here: Services,
    /// Other hosts, by service.
    pub elsewhere: BTreeMap<String, BTreeSet<String>>,
}

/// Where the services of a project are, and have been.
#[derive(Debug, Default)]
pub(crate) struct PlacementHistory {
    pub running: RunningServices,
    /// Services that the previous setup has placed on this host.
    pub placed_here: Services,
    /// Services that an earlier setup has seen on other hosts.
    pub placed_elsewhere: Services,
    /// Services that `x-weave.hosts` lists for other hosts.
    pub listed_elsewhere: Services,
    /// Services that have containers or data on this host although no setup placed them here,
    /// because they ran before the first setup or have been renamed.
    pub traces_here: Services,
    /// All services at the previous setup; `None` if this is the first.
    pub known: Option<Services>,
}

impl PlacementHistory {
    /// Returns the services that run on another host, have run there, or are listed to run there.
    pub fn elsewhere(&self) -> Services {
        let running = self.running.elsewhere.keys();

        running
            .chain(&self.placed_elsewhere)
            .chain(&self.listed_elsewhere)
            .cloned()
            .collect()
    }
}

/// Services of a project, divided into this host's and the others.
#[derive(Debug)]
pub(crate) struct Placement {
    /// Services that are meant to run on this host.
    pub here: Services,
    /// Services that must not start on this host.
    pub excluded: Services,
    /// Services that must share a host.
    pub groups: Vec<Services>,
    pub warnings: Vec<String>,
    is_chosen: bool,
    /// Services that `up` starts on at least one host without enabling another profile.
    active: Services,
    /// Services that keep data on their host.
    pub stateful: Services,
    /// Names or paths of the writable local volumes of each service.
    pub volumes: BTreeMap<String, BTreeSet<String>>,
    ties: Vec<ServiceTie>,
}

impl Placement {
    /// Divides the services according to the user's choice. `profiles` is the value of
    /// `COMPOSE_PROFILES`. `is_copied` tells whether a bind mount's source is copied to every host;
    /// see [`sharing::ties`].
    pub fn new(
        project: &Project,
        choice: Option<&ServiceChoice>,
        profiles: &str,
        is_copied: impl Fn(&Path) -> bool,
    ) -> Result<Self, Failure> {
        let all = project.service_names();
        let mut active = Services::new();
        let mut volumes = BTreeMap::<String, BTreeSet<String>>::new();

        for (name, service) in &project.services {
            if service.is_active(profiles) {
                active.insert(name.clone());
            }

            for (source, mount) in project.local_mounts(service) {
                if mount.is_writable() && !is_copied(Path::new(source)) {
                    volumes
                        .entry(name.clone())
                        .or_default()
                        .insert(source.to_owned());
                }
            }
        }

        let (here, excluded) = match choice {
            Some(ServiceChoice::Only(names)) => (names.clone(), &all - names),
            Some(ServiceChoice::All) | None => (active.clone(), Services::new()),
        };
        if let Some(unknown) = here.difference(&all).next() {
            bail!(
                "The project has no service {}. Its services are: {}",
                quoted(unknown),
                join(&all, " ")
            );
        }

        active.extend(here.clone());
        let ties = sharing::ties(project, &active, is_copied);

        Ok(Self {
            stateful: volumes.keys().cloned().collect(),
            volumes,
            here,
            excluded,
            groups: sharing::groups(&ties),
            warnings: sharing::warnings(project, &active),
            is_chosen: choice.is_some(),
            active,
            ties,
        })
    }

    /// Makes the paths in [`Self::volumes`] relative to the project's directory, so that they still
    /// match after that has moved.
    pub fn shorten_paths(&mut self, directory: &Path) {
        let prefix = format!("{}/", directory.display());

        for sources in self.volumes.values_mut() {
            *sources = sources
                .iter()
                .map(|source| {
                    source
                        .strip_prefix(&prefix)
                        .map_or(source.clone(), |rest| format!("./{rest}"))
                })
                .collect();
        }
    }

    /// Returns the volumes of this host's services.
    pub fn local_volumes(&self) -> BTreeSet<String> {
        let local = self.here.iter().filter_map(|name| self.volumes.get(name));

        local.flatten().cloned().collect()
    }

    /// Returns the excluded services that write to one of `volumes`, ignoring volumes that a local
    /// service still uses. Matching by volume also finds a service that has been renamed.
    pub fn excluded_users_of(&self, volumes: &BTreeSet<String>) -> Services {
        let abandoned = volumes - &self.local_volumes();

        self.volumes
            .iter()
            .filter(|(name, own)| self.excluded.contains(*name) && !own.is_disjoint(&abandoned))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Refuses a map that names an unknown service, or leaves one without a host.
    pub fn check_host_map(&self, project: &Project, host_map: &HostMap) -> Outcome {
        let all = project.service_names();
        let listed = host_map.services(|_| true);

        if let Some(unknown) = listed.difference(&all).next() {
            bail!(
                "x-weave.hosts names {}, which is no service of the project. Its services are: {}",
                quoted(unknown),
                join(&all, " ")
            );
        }

        let unplaced = &self.active - &listed;
        if !unplaced.is_empty() {
            bail!(
                "No host would run {}. Add each to a line of x-weave.hosts, or give it a profile.",
                join(&unplaced, ", ")
            );
        }

        Ok(())
    }

    /// Warns about services that are new or are leaving this host, and that run on no other host.
    pub fn warn_of_unplaced(&mut self, history: &PlacementHistory) {
        let Some(known) = &history.known else {
            return;
        };

        for name in self.active.difference(&self.here) {
            let has_changed = !known.contains(name) || history.placed_here.contains(name);

            if has_changed && !history.running.elsewhere.contains_key(name) {
                self.warnings.push(format!(
                    "{name} runs on no other host, and won't run on this one. Name it in 'weave compose setup' on its host."
                ));
            }
        }
    }

    /// Fails if the choice separates services that must share a host. `command` is the user's
    /// command line without the service names, or `None` if the choice comes from `x-weave.hosts`.
    pub fn check_ties(&self, command: Option<&String>) -> Outcome {
        let Some(tie) = self
            .ties
            .iter()
            .find(|tie| tie.touches(&self.here) && tie.touches(&self.excluded))
        else {
            return Ok(());
        };

        let mut text = format!(
            "{} cannot run on different hosts, because they share {}. ",
            tie.services.join(" and "),
            tie.shared
        );
        text += &match command {
            Some(command) => format!(
                "To keep together what belongs together, run:\n  {command} {}",
                join(&self.with_groups(&self.here), " ")
            ),
            None => "List them on the same lines of x-weave.hosts.".to_owned(),
        };

        if tie.is_volume {
            text += "\nIf they only read it, mount it with ':ro'. If it is shared storage, or each host can have its own copy, give them the label weave.volumes=ignore.";
        }

        bail!("{text}");
    }

    /// Fails if a service with volumes would leave its data behind, or would start here with
    /// different data than on another host. Services in `accepted` are exempt.
    pub fn check_volumes(
        &self,
        history: &PlacementHistory,
        accepted: &Services,
        command: &str,
    ) -> Outcome {
        let guarded = &self.stateful - accepted;
        let settled = &history.placed_here | &history.running.here;

        let arriving = &(&(&guarded & &self.here) - &settled) & &history.elsewhere();
        let leaving = &(&guarded & &self.excluded) & &(&history.placed_here | &history.traces_here);

        if !self.is_chosen && !arriving.is_empty() {
            return Err(self.ask_for_choice(&arriving, &history.running, command));
        }

        let mut problems = Vec::new();
        if !arriving.is_empty() {
            problems.push(format!(
                "{} would get other data here than on another host",
                join(&arriving, ", ")
            ));
        }
        if !leaving.is_empty() {
            problems.push(format!(
                "{} would leave data behind on this host",
                join(&leaving, ", ")
            ));
        }

        if problems.is_empty() {
            return Ok(());
        }

        bail!(
            "Volumes don't follow their services: {}.\nTo move a service, first stop it, as with 'weave compose stop', and copy its data. Then, or if it needs \
             none, repeat this command with:\n  --new-volumes {}\nA directory that a service only reads can be mounted with ':ro' instead.",
            problems.join(", and "),
            join(&(&arriving | &leaving), ",")
        );
    }

    /// Returns an error that asks the user to choose this host's services. Without a choice, the
    /// services in `doubled` would start here although their volumes are on other hosts.
    fn ask_for_choice(
        &self,
        doubled: &Services,
        running: &RunningServices,
        command: &str,
    ) -> Failure {
        let mut places = Vec::new();
        for name in doubled {
            places.push(match running.elsewhere.get(name) {
                Some(hosts) => format!("{name} (on {})", join(hosts, ", ")),
                None => name.clone(),
            });
        }

        let remote = running.elsewhere.keys();
        let taken =
            remote.filter(|name| self.stateful.contains(*name) || !running.here.contains(*name));
        let rest = &self.here - &self.with_groups(&taken.chain(doubled).cloned().collect());
        let meant = if rest.is_empty() {
            "--none".to_owned()
        } else {
            join(&rest, " ")
        };

        failure!(
            "These services have volumes, and already run on other hosts: {}.\nCompose would start them here too, with other \
             data. Name the services that run on this host:\n  {command} {meant}",
            places.join(", ")
        )
    }

    /// Returns these services, and all that must share a host with them.
    fn with_groups(&self, names: &Services) -> Services {
        let touched = self.groups.iter().filter(|group| !group.is_disjoint(names));
        touched.flatten().chain(names).cloned().collect()
    }
}
