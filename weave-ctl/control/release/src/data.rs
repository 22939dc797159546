//! Where services keep data, and which image has last opened it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::image::Image;
use crate::text::quoted;

/// Number of replaced images that a record remembers.
const REMEMBERED_IMAGES: usize = 20;

/// Peer name of a server, which stays the same if its SSH destination changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MachineId(pub String);

/// Where on a server a service keeps data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataPlace {
    /// Volume with this name in Docker.
    Volume(String),
    /// File or directory, spelled as in a share.
    Path(String),
    /// Volume without a name, at this path in the container.
    Anonymous(String),
}

impl DataPlace {
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        matches!(self, Self::Anonymous(_))
    }
}

impl fmt::Display for DataPlace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(formatter, "the volume {}", quoted(name)),
            Self::Path(path) => formatter.write_str(&quoted(path)),
            Self::Anonymous(path) => write!(formatter, "the unnamed volume at {}", quoted(path)),
        }
    }
}

/// What a server has at a [`DataPlace`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    Missing,
    /// Nothing but what deployments have put there.
    Unused,
    Data,
}

/// A service has a writable place on a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataRecord {
    pub service: String,
    pub place: DataPlace,
    pub machine: MachineId,
    /// The server's key in `x-weave.hosts`, for messages.
    pub host: String,
    /// The image that has last run well on the data.
    #[serde(default)]
    pub image: Option<Image>,
    /// Identities of the images that ran before it, the oldest first.
    #[serde(default)]
    pub superseded: Vec<String>,
    /// Docker's name for an anonymous volume, which leads to the data if its container is removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
}

impl DataRecord {
    /// Returns whether two records are about the same data of the same service.
    #[must_use]
    pub fn is_about(&self, other: &Self) -> bool {
        (&self.service, &self.place, &self.machine)
            == (&other.service, &other.place, &other.machine)
    }

    /// Returns whether an image is older than the one that has last run on the data; `None` if neither
    /// the history, nor the tags, nor the dates tell.
    #[must_use]
    pub fn is_newer_than(&self, image: &Image) -> Option<bool> {
        let Some(last) = self.image.as_ref().filter(|last| !last.is_same(image)) else {
            return Some(false);
        };
        if let Some(order) = image.compare_tags(last) {
            return Some(order.is_lt());
        }
        if self.superseded.contains(&image.identity) {
            return Some(true);
        }

        // The date of the project's own build only shows the clock of the server that has built it.
        let has_dates = [image, last]
            .iter()
            .all(|image| !image.is_built && image.created > 0);
        (has_dates && image.created < last.created).then_some(true)
    }

    /// Notes that an image has run well on the data.
    pub fn open_with(&mut self, image: &Image) {
        let is_downgrade = self.is_newer_than(image) == Some(true);
        let last = self.image.replace(image.clone());

        self.superseded
            .retain(|identity| *identity != image.identity);
        self.superseded.extend(
            last.filter(|last| !is_downgrade && !last.is_same(image))
                .map(|last| last.identity),
        );

        let surplus = self.superseded.len().saturating_sub(REMEMBERED_IMAGES);
        self.superseded.drain(..surplus);
    }
}
