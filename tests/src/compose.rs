//! Compose projects on the engines of a lab, set up with the commands that users run.

use std::{fs, thread};

use anyhow::{Result, anyhow};

use crate::engine::{Engine, directory};
use crate::lab::Host;

/// Calls `f` for all items at the same time, and returns the results in their order.
pub fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    f: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    let f = &f;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for item in items {
            threads.push(scope.spawn(move || f(item)));
        }

        let mut results = Vec::new();
        for thread in threads {
            results.push(
                thread
                    .join()
                    .map_err(|_| anyhow!("a thread has panicked"))??,
            );
        }
        Ok(results)
    })
}

/// Starts an engine with Compose 2 on each host.
pub fn start_engines(hosts: &[Host]) -> Result<Vec<Engine<'_>>> {
    let engines = in_parallel(hosts, Engine::start)?;
    for engine in &engines {
        engine.install_compose()?;
    }
    Ok(engines)
}

/// Runs `init` on a host without containers and `join` on the others, and waits until all are
/// connected.
pub fn create_cluster(admin: &Host, members: &[Engine<'_>]) -> Result<()> {
    admin.weave(&["init", "--no-restart"])?.ok()?;

    for member in members {
        let line = admin.weave(&["invite"])?.ok()?;
        let mut args = vec!["join", "--no-restart"];
        args.extend(line.split_whitespace().skip(2));
        member.weave(&args)?.ok()?;
    }

    for engine in members {
        engine
            .host()
            .wait_connections(members.len(), "established")?;
    }

    Ok(())
}

/// Writes a file into the directory of a project on the engine's host.
pub fn write_file(engine: &Engine<'_>, project: &str, name: &str, text: &str) -> Result<()> {
    let path = directory(engine.host())?.join(project);
    fs::create_dir_all(&path)?;
    Ok(fs::write(path.join(name), text)?)
}

/// Runs a shell script in the directory of a project, and returns its standard output.
pub fn in_project(engine: &Engine<'_>, project: &str, script: &str) -> Result<String> {
    let path = directory(engine.host())?.join(project);
    engine.sh(&format!("cd '{}'; {script}", path.display()))
}
