//! Options of the Docker networks, saved in a file. While Docker itself is starting, it starts containers before it
//! answers API requests, so the daemon cannot always ask Docker for the options.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Map, Value, json};
use tokio::sync::watch;

/// File name in the data directory.
pub const FILE_NAME: &str = "weave-networks.json";
/// Option that gives a network a multicast route.
pub(crate) const MULTICAST: &str = "works.weave.multicast";
/// Key under which Docker passes the options of `docker network create`.
const GENERIC: &str = "com.docker.network.generic";

/// Networks by ID; true if the network has a multicast route.
#[derive(Debug, Default)]
pub struct Networks {
    networks: watch::Sender<BTreeMap<String, bool>>,
    file: Option<PathBuf>,
}

impl Networks {
    /// Reads the file, which is written after each change. An unreadable file counts as empty: Docker is asked then.
    #[must_use]
    pub fn load(file: PathBuf) -> Self {
        Self {
            networks: watch::Sender::new(weave_types::file::read_json(&file).unwrap_or_default()),
            file: Some(file),
        }
    }

    /// Returns whether a network has a multicast route, or `None` for an unknown network.
    #[must_use]
    pub(crate) fn multicast(&self, id: &str) -> Option<bool> {
        self.networks.borrow().get(id).copied()
    }

    /// Returns the IDs of all networks.
    #[must_use]
    pub fn ids(&self) -> Vec<String> {
        self.networks.borrow().keys().cloned().collect()
    }

    /// Adds a network.
    pub(crate) fn add(&self, id: &str, multicast: bool) {
        self.update(|networks| networks.insert(id.to_owned(), multicast) != Some(multicast));
    }

    /// Removes a network.
    pub(crate) fn remove(&self, id: &str) {
        self.update(|networks| networks.remove(id).is_some());
    }

    fn update(&self, act: impl FnOnce(&mut BTreeMap<String, bool>) -> bool) {
        // The file is written under the lock, so that the last change is the last to be saved.
        self.networks.send_modify(|networks| {
            if act(networks)
                && let Some(file) = &self.file
                && let Err(error) = weave_types::file::replace(file, json!(networks).to_string())
            {
                tracing::warn!(%error, path = %file.display(), "cannot save Docker's networks");
            }
        });
    }
}

/// Option with an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unrecognized value \"{value}\" for option {MULTICAST}")]
pub(crate) struct InvalidOption {
    value: String,
}

/// Reads the multicast option of a `CreateNetwork` request.
///
/// # Errors
/// Fails if the value is not a boolean.
pub(crate) fn multicast_of_request(options: Option<&Map<String, Value>>) -> Result<bool, InvalidOption> {
    let generic = options.and_then(|options| options.get(GENERIC)?.as_object());
    let generic = generic.into_iter().flatten();
    multicast_of_options(generic.map(|(name, value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        (name.as_str(), text)
    }))
}

/// Reads the multicast option from the options of a network.
///
/// # Errors
/// Fails if the value is not a boolean.
pub(crate) fn multicast_of_options<'a>(
    options: impl Iterator<Item = (&'a str, String)>,
) -> Result<bool, InvalidOption> {
    let mut multicast = false;
    for (name, value) in options {
        match name {
            MULTICAST => multicast = boolean(&value).ok_or(InvalidOption { value })?,
            _ => tracing::warn!(option = name, "ignoring an unknown option of a Docker network"),
        }
    }
    Ok(multicast)
}

/// Parses a boolean like Go's `strconv.ParseBool`. An empty value counts as true.
fn boolean(text: &str) -> Option<bool> {
    weave_types::boolean(text).or(text.is_empty().then_some(true))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {

    use super::*;

    fn read(value: &Value) -> Result<bool, String> {
        multicast_of_request(value.as_object()).map_err(|e| e.to_string())
    }

    #[test]
    fn multicast_option_is_parsed() {
        assert_eq!(multicast_of_request(None), Ok(false));
        assert_eq!(read(&json!({"other": 1})), Ok(false));
        for (text, expected) in [
            ("", true),
            ("true", true),
            ("1", true),
            ("F", false),
            ("false", false),
        ] {
            let options = json!({GENERIC: {MULTICAST: text, "else": "x"}});
            assert_eq!(read(&options), Ok(expected), "{text:?}");
        }
        let error = "unrecognized value \"maybe\" for option works.weave.multicast";
        assert_eq!(
            read(&json!({GENERIC: {MULTICAST: "maybe"}})),
            Err(error.to_owned())
        );
        assert_eq!(read(&json!({GENERIC: null})), Ok(false));
    }

    #[test]
    fn networks_are_read_from_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE_NAME);
        let networks = Networks::load(file.clone());
        networks.add("a", true);
        networks.add("b", false);
        networks.remove("b");
        networks.remove("c");
        let again = Networks::load(file.clone());
        assert_eq!((again.multicast("a"), again.multicast("b")), (Some(true), None));
        std::fs::write(&file, "nonsense").unwrap();
        assert_eq!(Networks::load(file).multicast("a"), None);
    }
}
