//! Hints that tell the user how to start weave. They never suggest a command that would create a
//! cluster without authentication.

use std::io::ErrorKind;

use weave_types::paths::Paths;

use crate::presence;

/// Advice for a host that belongs to no cluster.
pub const FIRST_STEP: &str = "Create a cluster with 'weave init', or join one with 'weave join' and a token from 'weave invite'.";

/// Returns whether anything is left of a cluster on this host: data, options, a password or a key.
pub fn is_set_up(paths: &Paths) -> bool {
    presence::has_data(paths).unwrap_or(false)
        || has_saved_file(&paths.data_dir)
        || has_saved_file(&paths.run_dir)
}

fn has_saved_file(directory: &std::path::Path) -> bool {
    match std::fs::read_dir(directory) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| presence::is_saved_file(&entry.path())),
        // The daemon creates its data directory for root only, so a denied read suggests that it
        // has run.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

/// Returns a hint on how to start the daemon, depending on whether this host was set up before.
pub fn how_to_start() -> &'static str {
    if is_set_up(&crate::Env::from_process().paths) {
        "Start it as last time with 'weave launch --resume'."
    } else {
        FIRST_STEP
    }
}
