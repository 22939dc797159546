//! State file of the Docker plugin for `weave stop` and `weave reset`, which read it even after a
//! crash of the daemon.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use weave_os::file;

use crate::{EngineUrl, NoEngine};

/// File name in the run directory.
const FILE_NAME: &str = "weave-plugin.json";

/// Plugin settings of the most recently started daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginRecord {
    /// Address of the Docker engine; `None` if there is none.
    #[serde(with = "crate::empty_as_none")]
    pub docker: Option<EngineUrl>,
    /// Driver of the Docker network `weave`; empty if there is none.
    pub driver: String,
    /// IPAM driver for the bridges of named networks; empty if there is none.
    #[serde(default)]
    pub bridge_ipam: String,
    /// Socket files that the daemon has created.
    pub sockets: Vec<PathBuf>,
}

impl PluginRecord {
    /// Returns the address of the engine, for a request that needs one.
    ///
    /// # Errors
    /// If the daemon did not use Docker.
    pub fn engine(&self) -> Result<&EngineUrl, NoEngine> {
        self.docker.as_ref().ok_or(NoEngine)
    }

    /// Reads the file. Returns `None` if it is missing.
    ///
    /// # Errors
    /// If it is unreadable or damaged.
    pub fn read(run_dir: &Path) -> io::Result<Option<Self>> {
        file::read_json_if_present(&run_dir.join(FILE_NAME))
    }

    /// Writes the file.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, run_dir: &Path) -> io::Result<()> {
        file::replace(&run_dir.join(FILE_NAME), serde_json::to_vec(self)?)
    }
}

/// Returns false if no process listens on the Unix socket at this path. Does not connect, because a
/// connection could start a socket-activated service.
#[must_use]
pub fn is_in_use(path: &Path) -> bool {
    let Ok(sockets) = procfs::net::unix() else {
        return true;
    };

    sockets
        .iter()
        .any(|socket| socket.path.as_deref() == Some(path))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn record_is_read_as_written() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(PluginRecord::read(dir.path()).unwrap(), None);

        let record = PluginRecord {
            docker: EngineUrl::new("unix:///d"),
            driver: "weavemesh".to_owned(),
            bridge_ipam: "weave".to_owned(),
            sockets: vec!["/s".into()],
        };

        record.write(dir.path()).unwrap();
        assert_eq!(PluginRecord::read(dir.path()).unwrap(), Some(record));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

        fs::write(dir.path().join(FILE_NAME), "{}").unwrap();
        assert!(PluginRecord::read(dir.path()).is_err());
    }

    #[test]
    fn no_engine_is_saved_as_an_empty_string() {
        let text = r#"{"docker":"","driver":"","bridge_ipam":"","sockets":[]}"#;
        let record: PluginRecord = serde_json::from_str(text).unwrap();
        assert_eq!(record.docker, None);
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }

    #[test]
    fn a_left_over_socket_is_not_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.sock");
        assert!(!is_in_use(&path));

        let listener = UnixListener::bind(&path).unwrap();
        assert!(is_in_use(&path));

        drop(listener);
        assert!(path.exists() && !is_in_use(&path));
    }
}
