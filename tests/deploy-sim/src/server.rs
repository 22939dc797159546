//! One server: its engine, its disk, and weave's records on it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use weave_release::Services;
use weave_release::data::MachineId;
use weave_release::directories::Directories;
use weave_release::image::Image;
use weave_release::ledger::{Ledger, ReleaseNumber};
use weave_release::manifest::Manifest;
use weave_release::share::Share;
use weave_release::step::Addresses;
use weave_release::tree::{ContentHash, Tree};

use crate::config::NEIGHBOURS_VOLUME;
use crate::container::{Container, Place};
use crate::registry::Artifact;
use crate::traffic::KeptHold;

/// Volume of an earlier project that had the same name, and so the same label.
pub const NAMESAKES_VOLUME: &str = "shop_archive";

/// A set of the commands of one run, with a bit for each.
pub type Commands = u128;

pub type Trees = BTreeMap<ContentHash, Rc<Tree>>;

#[must_use]
pub fn host_name(index: usize) -> String {
    format!("host{}", index + 1)
}

#[must_use]
pub fn machine(index: usize) -> MachineId {
    MachineId(format!("machine{}", index + 1))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    #[default]
    Present,
    /// SSH works, but the other servers can't reach it.
    Partitioned,
    /// Nobody can reach it, while its containers go on.
    Away,
    Revoked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Network {
    Bridge,
    Weave { is_fenced: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    pub content: String,
    /// Whether a deployment has brought this content. Otherwise a container or a person wrote it.
    pub is_deployed: bool,
}

/// What the agent has written down.
#[derive(Clone, Debug, Default)]
pub struct Records {
    pub ledger: Ledger,
    pub shares: BTreeMap<ReleaseNumber, Rc<Share>>,
    pub manifest: Manifest,
    pub installed: BTreeMap<PathBuf, Option<ContentHash>>,
    /// The commands of which the ledger's writer could know. Only the oracles read this.
    pub witnessed: Commands,
}

#[derive(Clone, Debug, Default)]
pub struct Server {
    pub reach: Reach,
    /// Seconds by which its clock is ahead.
    pub skew: i64,
    pub is_disk_full: bool,
    pub is_reserve_free: bool,

    pub containers: Vec<Container>,
    pub images: BTreeSet<Artifact>,
    pub tags: BTreeMap<String, Artifact>,
    /// The image that BuildKit makes again for each name and version of the sources.
    pub build_cache: BTreeMap<(String, u32), Artifact>,
    /// Start of the IDs of images, which depends on the engine's image store.
    pub id_prefix: &'static str,
    /// The rows that containers have written into each volume.
    pub volumes: BTreeMap<String, Vec<String>>,
    pub network: Option<Network>,
    /// The services that the daemon lets start.
    pub allowed: Services,
    /// The holds of the running command, by service.
    pub holds: BTreeMap<String, KeptHold>,
    /// The addresses of removed containers, each set with its service.
    pub vacant: Vec<(String, Addresses)>,

    pub directories: Directories,
    /// Mounted directories that exist in the project's directory.
    pub roots: BTreeSet<PathBuf>,
    pub files: BTreeMap<PathBuf, File>,
    /// Whether those belong to another user than the one who deploys.
    pub has_other_owner: bool,

    pub records: Records,
    pub trees: Trees,
    /// The share that Compose works with.
    pub share: Option<Rc<Share>>,
    pub backup: Option<Rc<(Records, Trees)>>,
}

impl Server {
    pub(crate) fn new(id_prefix: &'static str) -> Self {
        let foreign = [NEIGHBOURS_VOLUME, NAMESAKES_VOLUME];

        Self {
            id_prefix,
            volumes: foreign.map(|name| (name.to_owned(), Vec::new())).into(),
            directories: Directories {
                project: "/var/lib/weave-compose/shop/deployed/project".into(),
                is_in_store: true,
                home: "/root".into(),
            },
            ..Self::default()
        }
    }

    #[must_use]
    pub fn answers(&self) -> bool {
        matches!(self.reach, Reach::Present | Reach::Partitioned)
    }

    pub fn containers_of<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a Container> + Clone {
        self.containers
            .iter()
            .filter(move |container| container.service == service)
    }

    pub fn files_in<'a>(&'a self, root: &'a Path) -> impl Iterator<Item = (&'a PathBuf, &'a File)> {
        self.files
            .iter()
            .filter(move |(path, _)| path.starts_with(root))
    }

    #[must_use]
    pub fn has(&self, place: &Place) -> bool {
        match place {
            Place::Volume(name) => self.volumes.contains_key(name),
            Place::Directory(path) => self.roots.contains(Path::new(path)),
        }
    }

    /// Returns whether a share on the server has a file with this content.
    pub(crate) fn has_released(&self, content: &str) -> bool {
        let hash = ContentHash::of(content.as_bytes());
        let trees = self.records.shares.values().flat_map(|share| share.trees());
        let mut entries = trees
            .filter_map(|tree| self.trees.get(tree))
            .flat_map(|tree| tree.values());

        entries.any(|entry| entry.file_hash() == Some(&hash))
    }

    pub(crate) fn id_of(&self, image: &Artifact) -> String {
        format!("{}:{}", self.id_prefix, image.identity())
    }

    /// Finds an image by a tag or by its ID.
    pub(crate) fn image(&self, reference: &str) -> Option<&Artifact> {
        self.tags.get(reference).or_else(|| {
            let identity = reference.strip_prefix(self.id_prefix)?.strip_prefix(':')?;
            self.images
                .iter()
                .find(|image| image.identity() == identity)
        })
    }

    pub(crate) fn describe(&self, image: &Artifact) -> Image {
        Image {
            id: self.id_of(image),
            identity: image.identity(),
            content: image.identity(),
            is_built: image.build.is_some(),
            created: image.created(),
            digests: Vec::from_iter(image.digest()),
            ..Image::default()
        }
    }

    pub(crate) fn add_image(&mut self, image: &Artifact, tag: String) {
        self.images.insert(image.clone());
        self.tags.insert(tag, image.clone());
    }

    /// Removes the images that have neither a tag nor a container.
    pub(crate) fn drop_dangling_images(&mut self) {
        self.images.retain(|image| {
            self.tags.values().any(|tagged| tagged == image)
                || self.containers.iter().any(|user| user.image == *image)
        });
    }
}
