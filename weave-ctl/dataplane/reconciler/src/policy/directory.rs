//! Publishes the documents in this host's policy directory, and follows their changes.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use encoding_rs_io::DecodeReaderBytes;
use tokio::task::spawn_blocking;
use weave_config::POLICY_DIR;
use weave_node::NodeInput;
use weave_node::policy::{PolicyDirectory, PolicyInput};
use weave_node_handle::NodeHandle;
use weave_os::trusted_path::check_trusted;
use weave_policy::yaml;

/// Interval at which the directory is listed. It is polled because file notifications would miss
/// changes to links and mounts, and a directory that appears later.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a directory that does not exist yet is looked for.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a changed directory must stay as it is, so that no half-written file is read.
const SETTLE_TIME: Duration = Duration::from_millis(200);
const EXTENSIONS: [&str; 3] = [".yaml", ".yml", ".json"];

/// The stamp of each file by name, with `None` for an entry that is not a regular file. The error
/// says why the directory cannot be listed.
type Listing = Result<BTreeMap<String, Option<FileStamp>>, (io::ErrorKind, String)>;

/// Metadata that changes whenever a file is modified or replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    inode: u64,
    size: u64,
    ctime: i64,
    ctime_nsec: i64,
}

/// Follows the directory until the task is aborted.
pub(crate) async fn watch(dir: PathBuf, node: NodeHandle) {
    if dir != Path::new(POLICY_DIR) && !dir.exists() {
        tracing::warn!(directory = %dir.display(), "the policy directory does not exist yet");
    }

    let mut published: Option<Listing> = None;
    loop {
        let dir = dir.clone();
        let before = published.clone();
        if let Ok(Some((listing, contents))) =
            spawn_blocking(move || changes(&dir, before.as_ref())).await
        {
            published = Some(listing);
            node.tell(NodeInput::Policy(PolicyInput::Directory(contents)))
                .await;
        }

        // Most hosts have no policy directory, so poll less often while it is missing.
        let is_missing = matches!(published, Some(Err((io::ErrorKind::NotFound, _))));
        weave_process::ticks::wait(if is_missing {
            SEARCH_INTERVAL
        } else {
            POLL_INTERVAL
        })
        .await;
    }
}

/// Reads the directory if its listing differs from `before` and has stopped changing.
fn changes(dir: &Path, before: Option<&Listing>) -> Option<(Listing, PolicyDirectory)> {
    let listing = list(dir);
    if before == Some(&listing) {
        return None;
    }

    let contents = read(dir, &listing);
    // Use the first reading without waiting for it to settle, because no container can be attached
    // until the policy is known.
    let is_stable = before.is_none() || {
        std::thread::sleep(SETTLE_TIME);
        list(dir) == listing
    };

    is_stable.then_some((listing, contents))
}

fn list(dir: &Path) -> Listing {
    let failed = |error: io::Error| {
        let why = format!(
            "cannot read the policy directory {}: {error}",
            dir.display()
        );
        (error.kind(), why)
    };

    check_trusted(dir).map_err(failed)?;
    let entries = std::fs::read_dir(dir).map_err(failed)?;

    let mut files = BTreeMap::new();
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        let name = name.to_string_lossy().replace(char::is_control, "?");
        if !name.starts_with('.') && EXTENSIONS.iter().any(|extension| name.ends_with(extension)) {
            let file = std::fs::metadata(dir.join(&name)).ok();
            let file = file.filter(std::fs::Metadata::is_file);
            let state = file.map(|file| FileStamp {
                inode: file.ino(),
                size: file.size(),
                ctime: file.ctime(),
                ctime_nsec: file.ctime_nsec(),
            });
            files.insert(name, state);
        }
    }

    Ok(files)
}

fn read(dir: &Path, listing: &Listing) -> PolicyDirectory {
    let mut files = BTreeMap::new();
    let mut owners = BTreeMap::new();
    let mut problems = Vec::new();
    let mut without_namespace = Vec::new();
    let mut missing = None;
    match listing.as_ref().err().cloned() {
        Some((io::ErrorKind::NotFound, why)) => missing = Some(why),
        error => problems.extend(error.map(|(_, why)| why)),
    }

    for (name, state) in listing.iter().flatten() {
        let path = dir.join(name).display().to_string();
        let text = state
            .ok_or(io::Error::other("it is not a file"))
            .and_then(|_| check_trusted(path.as_ref()))
            .and_then(|()| {
                let file = DecodeReaderBytes::new(std::fs::File::open(&path)?);
                io::read_to_string(file.take(yaml::MAX_FILE as u64 + 1))
            });

        let documents = text
            .map_err(|error| format!("cannot read {path}: {error}"))
            .and_then(|text| {
                let mut documents = Vec::new();
                for written in yaml::parse_as_written(&path, &text)? {
                    if !written.names_namespace {
                        without_namespace.push((path.clone(), written.document.clone()));
                    }
                    documents.push(written.document);
                }

                let duplicate = documents
                    .iter()
                    .find_map(|document| owners.get_key_value(&document.id));
                if let Some((id, other)) = duplicate {
                    return Err(format!(
                        "{path}: {id} is also in {other}: rename or remove one"
                    ));
                }
                Ok(documents)
            });

        match &documents {
            Ok(documents) => {
                owners.extend(documents.iter().map(|document| (document.id.clone(), name)))
            }
            Err(why) => problems.push(why.clone()),
        }
        files.insert(name.clone(), documents.ok());
    }

    PolicyDirectory {
        files: listing.is_ok().then_some(files),
        problems,
        without_namespace,
        missing,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_directory_that_others_can_replace_changes_nothing() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("policy");
        std::fs::create_dir(&dir).unwrap();
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o777)).unwrap();

        let contents = read(&dir, &list(&dir));

        assert!(contents.files.is_none());
        assert!(contents.problems[0].contains("chmod go-w"));
    }
}
