//! Finds the Docker engine's data directory.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Result;
use parking_lot::Mutex;
use weave_docker_client::system;

use crate::availability::{self, EngineRun};
use crate::{EngineUrl, NoEngine};

/// The engine's latest word on its data directory. The daemon follows only one engine.
static REPORTED: Mutex<Option<ReportedRoot>> = Mutex::new(None);

#[derive(Clone)]
struct ReportedRoot {
    path: PathBuf,
    /// The run of the engine that has reported it. Only a restart can change the directory.
    run: Option<EngineRun>,
}

/// Returns the engine's data directory, which it is asked for once in each run.
///
/// An engine that is still starting doesn't answer. It is then taken to use the directory that it
/// reported last, or else the only one that exists of those that are `known` from its containers.
pub(crate) async fn current_data_root(
    known: BTreeSet<PathBuf>,
    docker: Option<&EngineUrl>,
) -> Result<PathBuf> {
    let reported = REPORTED.lock().clone();

    match without_asking(reported, availability::current_run(), known)? {
        Some(root) => Ok(root),
        None => ask_engine(docker).await,
    }
}

fn without_asking(
    reported: Option<ReportedRoot>,
    run: Option<EngineRun>,
    known: BTreeSet<PathBuf>,
) -> Result<Option<PathBuf>> {
    if run.is_some() {
        let current = reported.filter(|reported| reported.run == run);
        return Ok(current.map(|reported| reported.path));
    }

    let candidates = reported.map_or(known, |reported| [reported.path].into());
    let mut existing = Vec::new();
    for root in candidates {
        if root.join(super::database::DATABASE).try_exists()? {
            existing.push(root);
        }
    }

    Ok(existing.pop().filter(|_| existing.is_empty()))
}

pub(super) async fn ask_engine(docker: Option<&EngineUrl>) -> Result<PathBuf> {
    let run = availability::current_run();
    let info = availability::during_call(system::info(docker.ok_or(NoEngine)?)).await?;

    *REPORTED.lock() = Some(ReportedRoot {
        path: info.data_root.clone(),
        run,
    });
    Ok(info.data_root)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_is_never_guessed() {
        let directory = tempfile::tempdir().unwrap();
        let [old, new, gone] = ["old", "new", "gone"].map(|name| directory.path().join(name));
        for root in [&old, &new] {
            std::fs::create_dir_all(root.join(super::super::database::DATABASE)).unwrap();
        }
        let (first, second) = (Some(EngineRun(1)), Some(EngineRun(2)));

        for (reported, run, known, expected) in [
            (Some(&old), first, vec![&new], Some(&old)),
            (Some(&old), second, vec![&old], None),
            (None, first, vec![&old], None),
            // The engine is starting.
            (Some(&new), None, vec![&old, &new], Some(&new)),
            (Some(&gone), None, vec![&gone], None),
            (None, None, vec![&gone, &new], Some(&new)),
            (None, None, vec![&old, &new], None),
        ] {
            let reported = reported
                .cloned()
                .map(|path| ReportedRoot { path, run: first });
            let roots = known.iter().copied().cloned().collect();

            let found = without_asking(reported, run, roots).unwrap();
            assert_eq!(found.as_ref(), expected, "{run:?} {known:?}");
        }
    }
}
