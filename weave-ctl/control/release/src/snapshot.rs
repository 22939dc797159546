//! What is known of a server: a [`Survey`], which each command gets, and the [`Findings`] that the
//! planner has asked for with a [`Query`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Services;
use crate::container::Container;
use crate::data::{DataPlace, MachineId, Presence};
use crate::directories::Directories;
use crate::image::Image;
use crate::ledger::{Ledger, Release, ReleaseNumber};
use crate::manifest::Scan;
use crate::share::{ServiceShare, Share};
use crate::tree::{ContentHash, Tree, resolve};

#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// Key in `x-weave.hosts`.
    pub host: String,
    pub survey: Survey,
    pub findings: Findings,
    /// Images that this command has pulled or built there, by name; `None` if the registry had none.
    pub made: BTreeMap<String, Option<Image>>,
}

impl Snapshot {
    /// Returns the history that the ledgers of several servers tell.
    #[must_use]
    pub fn history(all: &[Self]) -> Ledger {
        Ledger::merge(all.iter().map(|snapshot| &snapshot.survey.ledger))
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Survey {
    pub machine: MachineId,
    pub architecture: String,
    pub cluster: ClusterView,
    pub containers: Vec<Container>,
    pub directories: Directories,
    pub ledger: Ledger,
    pub shares: BTreeMap<ReleaseNumber, Share>,
    /// The files, relative to their snapshots, that somebody has edited, added or deleted there.
    pub edited_snapshots: BTreeMap<ContentHash, BTreeSet<PathBuf>>,
    pub is_disk_full: bool,
    /// The tree that each path has last received, if containers may write there too.
    pub installed: BTreeMap<PathBuf, Option<ContentHash>>,
}

/// What a server's daemon knows of its cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterView {
    /// Why the daemon can't be used. The other fields, and the server's name, are then unknown.
    pub problem: Option<String>,
    /// Members that have not been revoked.
    pub members: BTreeSet<MachineId>,
    /// Members that the server is connected to, directly or not.
    pub reachable: BTreeSet<MachineId>,
    /// Nicknames of the members on which the project has running containers.
    pub peers_with_containers: BTreeMap<MachineId, String>,
}

impl Survey {
    pub fn containers_of<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a Container> + Clone {
        self.containers
            .iter()
            .filter(move |container| container.service == service)
    }

    #[must_use]
    pub fn runs(&self, service: &str) -> bool {
        self.containers_of(service)
            .any(|container| container.state.is_running())
    }

    /// Returns the services that have containers.
    #[must_use]
    pub fn services(&self) -> Services {
        self.containers
            .iter()
            .map(|container| container.service.clone())
            .collect()
    }

    /// Returns the edited snapshots that a service mounts, each with the edited paths relative to the
    /// project's directory.
    pub fn edits_of<'a>(
        &'a self,
        service: &'a ServiceShare,
    ) -> impl Iterator<Item = (&'a ContentHash, PathBuf)> {
        let snapshots = service.files.iter().filter(|(_, mount)| !mount.is_live);

        snapshots
            .filter_map(|(root, mount)| {
                Some((
                    root,
                    self.edited_snapshots.get_key_value(mount.tree.as_ref()?)?,
                ))
            })
            .flat_map(|(root, (tree, paths))| {
                paths.iter().map(move |path| (tree, resolve(root, path)))
            })
    }

    /// Returns the server's share of a release, if it has received and kept one.
    #[must_use]
    pub fn share_of(&self, release: &Release) -> Option<&Share> {
        let share = self.shares.get(&release.number);

        share.filter(|share| {
            share
                .created
                .is_none_or(|created| created == release.created)
        })
    }
}

/// Questions for a server. [`Findings`] has a field of the same name for each.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Query {
    /// Names or IDs.
    pub images: BTreeSet<String>,
    /// Names of images.
    pub tag_ages: BTreeSet<String>,
    /// IDs of containers.
    pub listening: BTreeSet<String>,
    pub presence: BTreeSet<DataPlace>,
    pub listings: BTreeSet<ContentHash>,
    /// Mounted paths, each with the paths below it that a release has.
    pub scans: BTreeMap<PathBuf, BTreeSet<PathBuf>>,
    pub private_files: BTreeSet<PathBuf>,
    /// Paths that Git may ignore. The deploying machine answers this.
    pub ignored: BTreeSet<PathBuf>,
    pub outdated_networks: Option<NetworkQuery>,
    pub former: bool,
    pub other_projects: bool,
    pub volumes: bool,
}

/// The networks that a server is meant to have.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NetworkQuery {
    pub outline: Value,
    /// Services that belong on the server.
    pub placed: Services,
    /// Those of them whose containers must stay as they are.
    pub left_alone: Services,
    /// Whether plain Compose is to be kept from using the networks.
    pub is_fenced: bool,
    /// Whether that also goes for those that an undone takeover has left open to it.
    pub fences_anew: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    pub images: BTreeMap<String, Option<Image>>,
    /// Time since each name was last pulled or tagged, if the engine knows that.
    pub tag_ages: BTreeMap<String, Option<Duration>>,
    /// The ports that a survey leaves out of [`Container::listening`], because they are slow to read.
    pub listening: BTreeMap<String, BTreeSet<u16>>,
    pub presence: Vec<(DataPlace, Presence)>,
    pub listings: BTreeMap<ContentHash, Option<Tree>>,
    pub scans: BTreeMap<PathBuf, Scan>,
    /// Hash of each file, if the server has a version of it that no deployment has seen.
    pub private_files: BTreeMap<PathBuf, Option<ContentHash>>,
    pub ignored: BTreeMap<PathBuf, bool>,
    /// Networks that have to be created anew, because their settings differ.
    pub outdated_networks: Option<BTreeSet<String>>,
    /// The containers that no deployment has made, as a share; or why their project can't be read.
    pub former: Option<Result<Share, String>>,
    /// The latest release of each other project that is not down.
    pub other_projects: Option<BTreeMap<String, Release>>,
    /// Volumes that Compose has created for a project of this name.
    pub volumes: Option<BTreeSet<String>>,
}

impl Findings {
    pub fn extend(&mut self, other: Self) {
        self.images.extend(other.images);
        self.tag_ages.extend(other.tag_ages);
        self.listening.extend(other.listening);
        self.presence.extend(other.presence);
        self.listings.extend(other.listings);
        self.scans.extend(other.scans);
        self.private_files.extend(other.private_files);
        self.ignored.extend(other.ignored);

        self.outdated_networks = other.outdated_networks.or(self.outdated_networks.take());
        self.former = other.former.or(self.former.take());
        self.other_projects = other.other_projects.or(self.other_projects.take());
        self.volumes = other.volumes.or(self.volumes.take());
    }
}
