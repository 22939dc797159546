//! Reads the project for the planner, as the deploying machine does.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::json;
use weave_release::goal::{Checkout, ImageSource, PullPolicy, Settings, Sources};
use weave_release::ledger::Ledger;
use weave_release::model::Model;
use weave_release::origin::Commit;
use weave_release::share::{MountedTree, ServiceShare, Share};
use weave_release::tree::{Access, ContentHash, Tree, TreeEntry};

use crate::config::Config;
use crate::project::{NAME, Project, Service};
use crate::server::host_name;

pub fn model_of(config: &Config, replicas: usize) -> Model {
    Model::parse(config.document(replicas))
        .unwrap_or_else(|error| panic!("{config:?} makes no valid model: {error}"))
}

impl Project {
    /// Returns the sources for one service with its dependencies, or else for all.
    pub(crate) fn sources(&self, name: Option<&str>, hosts: &[usize], history: &Ledger) -> Sources {
        let selection = self.selection(name);
        let mut sources = Sources {
            selection: name.map(|_| selection.clone()),
            checkout: self.checkout(history),
            ..Sources::default()
        };

        let mut outline = json!({"name": NAME});
        for name in self.services.keys() {
            outline["services"][name] = json!({});
        }
        for host in hosts {
            let share = Share {
                outline: outline.clone(),
                ..Share::default()
            };
            sources.shares.insert(host_name(*host), share);
        }

        for (name, service) in &self.services {
            let own = selection
                .contains(name)
                .then(|| self.service_share(name, service, &mut sources));

            for (position, host) in service
                .hosts
                .iter()
                .map(|host| host_name(*host))
                .enumerate()
            {
                let name_suffix = match position {
                    0 => String::new(),
                    _ => format!("-{host}"),
                };
                let share = sources.shares.entry(host).or_default();

                if let Some(own) = own.clone() {
                    let own = ServiceShare { name_suffix, ..own };
                    share.services.insert(name.clone(), own);
                } else {
                    share.left_alone.insert(name.clone());
                }
            }
        }
        sources
    }

    fn service_share(&self, name: &str, service: &Service, sources: &mut Sources) -> ServiceShare {
        let config = &service.config;

        let source = sources
            .images
            .entry(config.image.clone())
            .or_insert_with(|| ImageSource {
                pull_policy: PullPolicy::Unspecified,
                is_buildable: service.build.is_some(),
            });
        if service.pulls_always && service.build.is_none() {
            source.pull_policy = PullPolicy::Always;
        }

        let files = config.mounts().map(|(root, is_writable)| {
            let mount = self.mount(config, root, is_writable, &mut sources.listings);
            (PathBuf::from(root), mount)
        });
        ServiceShare {
            model: model_of(config, service.replicas),
            files: files.collect(),
            depends_on: service.depends_on.clone(),
            is_job: self.is_job(name),
            ..ServiceShare::default()
        }
    }

    fn access(&self, mode: u32) -> Access {
        Access {
            mode: mode & !self.umask,
            owner: Some((self.owner, self.owner)),
        }
    }

    fn mount(
        &self,
        config: &Config,
        root: &str,
        is_live: bool,
        listings: &mut BTreeMap<ContentHash, Tree>,
    ) -> MountedTree {
        let directory = self.access(0o777);
        let mut tree = Tree::from([(PathBuf::new(), TreeEntry::Directory { access: directory })]);
        let mut mount = MountedTree {
            is_live,
            checkout: Some(self.access(0o666)),
            ..MountedTree::default()
        };

        for (path, content) in self.files_of(config) {
            if let Ok(relative) = path.strip_prefix(root) {
                let entry = TreeEntry::File {
                    access: self.access(0o666),
                    hash: ContentHash::of(content.as_bytes()),
                };
                tree.insert(relative.to_owned(), entry);

                if is_live && self.untracked.contains(&path) {
                    mount.untracked.insert(path);
                }
            }
        }

        if is_live && tree.len() == 1 {
            // A fresh clone has no directory that Git ignores.
            let is_missing = self.is_ignored(Path::new(root)) && self.owner != 0;
            mount.empty = (!is_missing).then_some(directory);
        } else {
            let hash = ContentHash::of(format!("{tree:?}").as_bytes());
            mount.tree = Some(hash.clone());
            listings.insert(hash, tree);
        }
        mount
    }

    fn checkout(&self, history: &Ledger) -> Checkout {
        let mut settings = Settings::default();
        for service in self.services.values() {
            let names = match service.config.password.as_deref() {
                None => continue,
                Some("") => &mut settings.absent,
                Some(_) => &mut settings.present,
            };
            names.insert("PASSWORD".to_owned());
        }

        let deployed = history.latest().and_then(|release| release.commit.as_ref());
        let overrides = self
            .has_ignored_override
            .then(|| PathBuf::from("compose.override.yaml"));
        Checkout {
            commit: Some(Commit {
                id: format!("{:07}", self.commit),
                time: self.commit.into(),
                has_edits: false,
            }),
            has_deployed_commit: deployed.map(|commit| commit.time <= self.commit.into()),
            ignored_overrides: overrides.into_iter().collect(),
            settings: Some(settings),
            ..Checkout::default()
        }
    }
}
