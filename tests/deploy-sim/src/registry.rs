//! Images with their true versions, and the registry that publishes them.

use std::collections::BTreeMap;

/// Versions of one major version of an image.
const MAJOR: u32 = 100;

/// An image, whichever engine has it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Artifact {
    pub repository: String,
    /// Of two images of one repository, the one with the higher version may convert the other's data.
    pub version: u32,
    /// Time of the project's own build by its server's clock, and a number that no other build has.
    pub build: Option<(i64, u64)>,
}

impl Artifact {
    #[must_use]
    pub fn identity(&self) -> String {
        match self.build {
            Some((_, serial)) => format!("{}-{}-b{serial}", self.repository, self.version),
            None => format!("{}-{}", self.repository, self.version),
        }
    }

    #[must_use]
    pub fn digest(&self) -> Option<String> {
        self.build
            .is_none()
            .then(|| format!("{}@sha256:{:064}", self.repository, self.version))
    }

    /// The registry's dates follow its versions. Between `latest` and another tag, nothing else tells them.
    #[must_use]
    pub fn created(&self) -> i64 {
        self.build.map_or(self.version.into(), |(time, _)| time)
    }

    #[must_use]
    pub fn is_older_than(&self, other: &Self) -> bool {
        self.repository == other.repository && self.version < other.version
    }

    /// Returns whether a name has ever meant this image.
    #[must_use]
    pub fn answers_to(&self, name: &str) -> bool {
        let (repository, major) = split(name);

        self.repository == repository && (self.build.is_some() || self.version / MAJOR == major)
    }

    pub(crate) fn by_digest(digest: &str) -> Option<Self> {
        let (repository, version) = digest.split_once("@sha256:")?;

        Some(Self {
            repository: repository.to_owned(),
            version: version.parse().ok()?,
            build: None,
        })
    }
}

/// Returns the repository and the major version. `latest` means the same as `2`.
fn split(name: &str) -> (&str, u32) {
    match name.split_once(':') {
        Some((repository, "1")) => (repository, 1),
        Some((repository, _)) => (repository, 2),
        None => (name, 2),
    }
}

#[derive(Clone, Debug, Default)]
pub struct Registry {
    /// Number of times that the tags of each repository have moved.
    patches: BTreeMap<String, u32>,
}

impl Registry {
    /// Returns what a name means now. Names without a tag are those of the project's own builds.
    #[must_use]
    pub fn resolve(&self, name: &str) -> Option<Artifact> {
        let (repository, major) = split(name);

        name.contains(':').then(|| Artifact {
            repository: repository.to_owned(),
            version: major * MAJOR + self.patches.get(repository).unwrap_or(&0),
            build: None,
        })
    }

    /// Moves all tags of an image's repository to newer images.
    pub fn publish(&mut self, name: &str) {
        *self.patches.entry(split(name).0.to_owned()).or_default() += 1;
    }
}
