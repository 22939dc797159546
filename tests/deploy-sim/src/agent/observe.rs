//! What an agent reports of its server.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use weave_release::data::{DataPlace, Presence};
use weave_release::manifest::{self, Found, Scan};
use weave_release::share::{ServiceShare, Share};
use weave_release::snapshot::{ClusterView, Findings, NetworkQuery, Query, Survey};
use weave_release::tree::{ContentHash, in_project};

use crate::config::NETWORK;
use crate::invocation::Directory;
use crate::project::NAME;
use crate::server::{Network, Reach, Server, host_name, machine};
use crate::simulation::Simulation;
use crate::sources::model_of;

impl Simulation {
    pub(crate) fn survey(&mut self, index: usize) -> Survey {
        self.oracle.note_survey(&self.world, index);

        let server = &self.world.servers[index];
        let records = &server.records;
        let containers = server.containers.iter();
        let shares = records.shares.iter();

        Survey {
            machine: machine(index),
            architecture: "amd64".to_owned(),
            cluster: self.cluster_view(index),
            containers: containers
                .map(|container| container.describe(server, self.world.now))
                .collect(),
            directories: server.directories.clone(),
            ledger: records.ledger.clone(),
            shares: shares
                .map(|(number, share)| (*number, Share::clone(share)))
                .collect(),
            edited_snapshots: BTreeMap::new(),
            is_disk_full: server.is_disk_full && !server.is_reserve_free,
            installed: records.installed.clone(),
        }
    }

    fn cluster_view(&self, index: usize) -> ClusterView {
        let servers = &self.world.servers;
        let mut view = ClusterView::default();

        for (other, server) in servers.iter().enumerate() {
            let is_connected = [server.reach, servers[index].reach] == [Reach::Present; 2];

            if server.reach != Reach::Revoked {
                view.members.insert(machine(other));
            }
            if other == index || is_connected {
                view.reachable.insert(machine(other));
            }
            if is_connected
                && server
                    .containers
                    .iter()
                    .any(|own| own.is_up(self.world.now))
            {
                view.peers_with_containers
                    .insert(machine(other), host_name(other));
            }
        }
        view
    }

    pub(crate) fn inspect(&self, index: usize, directory: Directory, query: &Query) -> Findings {
        let server = &self.world.servers[index];
        let mut findings = Findings::default();

        for reference in &query.images {
            let image = server.image(reference).map(|image| server.describe(image));
            findings.images.insert(reference.clone(), image);
        }
        for id in &query.listening {
            let container = server
                .containers
                .iter()
                .find(|container| container.id == *id);
            let ports =
                container.map(|container| container.describe(server, self.world.now).listening);
            findings
                .listening
                .insert(id.clone(), ports.unwrap_or_default());
        }
        for place in &query.presence {
            findings
                .presence
                .push((place.clone(), server.presence(place)));
        }
        for hash in &query.listings {
            let tree = server.trees.get(hash).map(|tree| (**tree).clone());
            findings.listings.insert(hash.clone(), tree);
        }
        for (root, paths) in &query.scans {
            findings
                .scans
                .insert(root.clone(), server.scan(root, paths));
        }
        for path in &query.private_files {
            findings.private_files.insert(path.clone(), None);
        }
        for path in &query.ignored {
            findings
                .ignored
                .insert(path.clone(), self.project.is_ignored(path));
        }

        let ledger = &server.records.ledger;
        let release = ledger
            .latest()
            .filter(|_| !ledger.is_down && directory == Directory::RenamedClone);
        let labelled = server.volumes.keys().filter(|name| name.starts_with(NAME));
        Findings {
            outdated_networks: (query.outdated_networks.as_ref())
                .map(|networks| server.outdated_networks(networks)),
            former: query.former.then(|| Ok(server.former())),
            // Only a clone under another name has the project for a neighbour with the same sources.
            other_projects: query.other_projects.then(|| {
                let own = release.map(|release| (NAME.to_owned(), release.clone()));
                own.into_iter().collect()
            }),
            volumes: query.volumes.then(|| labelled.cloned().collect()),
            ..findings
        }
    }
}

impl Server {
    pub(super) fn found(&self, path: &Path) -> Found {
        match self.files.get(path) {
            Some(file) => Found::Content(ContentHash::of(file.content.as_bytes())),
            None if self.roots.contains(path) => Found::Directory,
            None => Found::Nothing,
        }
    }

    fn presence(&self, place: &DataPlace) -> Presence {
        let root = match place {
            DataPlace::Volume(name) if self.volumes.contains_key(name) => return Presence::Data,
            DataPlace::Path(path) => in_project(path).filter(|root| self.roots.contains(root)),
            DataPlace::Volume(_) | DataPlace::Anonymous(_) => None,
        };
        let Some(root) = root else {
            return Presence::Missing;
        };

        let is_unused = self.files_in(&root).all(|(path, file)| {
            let hash = ContentHash::of(file.content.as_bytes());
            manifest::has(&self.records.manifest, path, &hash)
        });
        if is_unused {
            Presence::Unused
        } else {
            Presence::Data
        }
    }

    fn scan(&self, root: &Path, paths: &BTreeSet<PathBuf>) -> Scan {
        let mut scan = Scan {
            manifest: self.records.manifest.clone(),
            ..Scan::default()
        };
        scan.manifest.retain(|path, _| path.starts_with(root));

        for path in paths.iter().chain(scan.manifest.keys()) {
            scan.found.insert(path.clone(), self.found(path));
            scan.unwritable
                .extend(self.has_other_owner.then(|| path.clone()));
        }
        for (path, _) in self.files_in(root) {
            if !scan.found.contains_key(path) {
                scan.others.insert(path.clone());
            }
        }
        scan
    }

    fn outdated_networks(&self, query: &NetworkQuery) -> BTreeSet<String> {
        let is_outdated = match self.network {
            Some(Network::Bridge) => true,
            Some(Network::Weave { is_fenced }) => is_fenced && !query.is_fenced,
            None => false,
        };

        BTreeSet::from_iter((is_outdated && !query.placed.is_empty()).then(|| NETWORK.to_owned()))
    }

    fn former(&self) -> Share {
        let foreign = self.containers.iter().filter(|own| own.revision.is_none());
        let services = foreign.map(|container| {
            let service = ServiceShare {
                model: model_of(&container.config, 1),
                image: self.describe(&container.image),
                ..ServiceShare::default()
            };
            (container.service.clone(), service)
        });

        Share {
            services: services.collect(),
            ..Share::default()
        }
    }
}
