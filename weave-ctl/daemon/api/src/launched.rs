//! State file with options of the daemon that commands need before they can connect to it.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weave_os::file;

/// File name in the run directory. `weave reset` removes all files there whose names start with
/// `weave`.
const FILE_NAME: &str = "weave-launched.json";

/// Options of the latest daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaunchedOptions {
    /// Name of the bridge, which remains when the daemon ends.
    pub bridge: String,
    /// Value of `--http-addr`; empty for no control interface. `None` while the daemon is starting.
    pub http_addr: Option<String>,
}

impl LaunchedOptions {
    /// Reads the file. Returns `None` if no daemon has become ready since the last boot or `weave
    /// reset`.
    ///
    /// # Errors
    /// Fails if the file is unreadable or damaged.
    pub fn read(run_dir: &Path) -> io::Result<Option<Self>> {
        let path = run_dir.join(FILE_NAME);

        file::read_json_if_present(&path).map_err(|error| {
            let text = format!("cannot read {}: {error}", path.display());
            io::Error::new(error.kind(), text)
        })
    }

    /// Writes the file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, run_dir: &Path) -> io::Result<()> {
        file::replace(&run_dir.join(FILE_NAME), serde_json::to_vec(self)?)
    }

    /// Marks the daemon as starting. The bridge of the previous daemon stays in the file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub fn begin(run_dir: &Path) -> io::Result<()> {
        let before = Self::read(run_dir)?.filter(|before| before.http_addr.is_some());
        let begun = before.map(|before| Self {
            http_addr: None,
            ..before
        });
        begun.map_or(Ok(()), |begun| begun.write(run_dir))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read_as_written() {
        let dir = tempfile::tempdir().unwrap();
        LaunchedOptions::begin(dir.path()).unwrap();
        assert_eq!(LaunchedOptions::read(dir.path()).unwrap(), None);

        let launched = LaunchedOptions {
            bridge: "wv".to_owned(),
            http_addr: Some("127.0.0.1:6785".to_owned()),
        };
        launched.write(dir.path()).unwrap();
        assert_eq!(LaunchedOptions::read(dir.path()).unwrap(), Some(launched));

        LaunchedOptions::begin(dir.path()).unwrap();
        let next = LaunchedOptions::read(dir.path()).unwrap().unwrap();
        assert_eq!((next.bridge.as_str(), next.http_addr), ("wv", None));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_damaged_file_is_an_error_that_names_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE_NAME), "{").unwrap();

        let error = LaunchedOptions::read(dir.path()).unwrap_err();
        assert!(error.to_string().contains(FILE_NAME), "{error}");
    }
}
