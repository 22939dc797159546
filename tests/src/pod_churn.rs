//! Creates and removes many pods through the CNI plugin, and checks that nothing of them is left.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Container, Host};
use crate::process::{LIMIT, wait_for};
use crate::runtime::{Runtime, address, at_once, config};
use crate::soak::{ProcessUsage, sample};

/// Number of pods that start at the same time.
pub const BATCH: usize = 50;
/// Files and file descriptors that the daemon may create for other reasons; far fewer than one for
/// each pod.
const TOLERATED_FILES: usize = 10;

/// Script that lists the interfaces, routes and pins of a host, and the sizes of its BPF hash maps.
/// LRU maps are caches of a fixed size.
const INVENTORY: &str = r#"
ls /proc/sys/net/ipv4/conf
ip -4 route
find "$WEAVE_BPF_DIR" -type f | sort
for map in $(find "$WEAVE_BPF_DIR" -type f -name '[A-Z]*' | sort); do
    if bpftool map show pinned "$map" | grep -q ': hash '; then
        echo "entries of $map: $(bpftool -j map dump pinned "$map" | grep -o '"key":\["0x' | wc -l)"
    fi
done
"#;

/// Creates the network namespaces of pods.
///
/// # Errors
/// If `ip` fails.
pub fn create(host: &Host, count: usize) -> Result<Vec<Container>> {
    let pods: Vec<Container> = (0..count)
        .map(|n| host.container_named(&format!("pod{n}")))
        .collect();
    change_namespaces(host, "add", &pods)?;
    Ok(pods)
}

/// Deletes the network namespaces of pods.
///
/// # Errors
/// If `ip` fails.
pub fn remove(host: &Host, pods: &[Container]) -> Result<()> {
    change_namespaces(host, "delete", pods)
}

fn change_namespaces(host: &Host, verb: &str, pods: &[Container]) -> Result<()> {
    let script = format!("printf 'netns {verb} %s\\n' \"$@\" | ip -batch -");
    let args = ["sh", "-c", &script, "sh"]
        .into_iter()
        .chain(pods.iter().map(Container::netns));
    host.exec(&args.collect::<Vec<_>>())?.ok().map(drop)
}

/// Returns the number of files in the daemon's run and data directories.
fn count_files(host: &Host) -> Result<usize> {
    let listed = host.exec(&[
        "sh",
        "-c",
        r#"find "$WEAVE_RUN_DIR" "$WEAVE_DATA_DIR" -type f"#,
    ])?;
    Ok(listed.stdout.lines().count())
}

/// Starts and ends [`BATCH`] pods in each of `rounds` rounds. Returns the daemon's resources after
/// each round.
///
/// # Errors
/// If a call fails, or if interfaces, addresses, map entries, files or file descriptors are left.
pub fn check_leaks(runtime: &Runtime<'_>, rounds: usize) -> Result<Vec<ProcessUsage>> {
    let host = runtime.host();
    let daemon = *host.daemon_pids().first().context("no daemon runs")?;

    // The first pod would expose the host, which must not count as a leak.
    host.weave(&["expose"])?.ok()?;
    let (before, descriptors) = (host.sh(INVENTORY)?, sample(daemon)?.descriptors);
    let files = count_files(host)?;

    let mut usages = Vec::new();
    for round in 0..rounds {
        let pods = create(host, BATCH)?;
        // Each round uses another interface name, so that no attachment can reuse a leftover of an
        // earlier one.
        let call = |command, pod: &Container| {
            runtime
                .call(command, pod, &format!("eth{round}"), &config("1.0.0"))?
                .ok()
        };

        let addresses: BTreeSet<_> = at_once(&pods, |pod| address(&call("ADD", pod)?))?
            .into_iter()
            .collect();
        ensure!(
            addresses.len() == BATCH,
            "an address was given twice: {addresses:?}"
        );
        wait_for("the pods in the BPF maps", LIMIT, || {
            Ok(host
                .sh(INVENTORY)?
                .contains(&format!("SOURCES: {BATCH}"))
                .then_some(()))
        })?;

        // Some runtimes delete the namespace before they send DEL.
        let (early, late) = pods.split_at(BATCH / 2);
        remove(host, early)?;
        at_once(&pods, |pod| call("DEL", pod))?;
        runtime.check_empty()?;
        remove(host, late)?;

        usages.push(wait_for("the state before the pods", LIMIT, || {
            let (after, usage) = (host.sh(INVENTORY)?, sample(daemon)?);
            ensure!(after == before, "before:\n{before}after:\n{after}");
            ensure!(
                usage.descriptors <= descriptors + TOLERATED_FILES,
                "{descriptors} descriptors before, now {usage:?}"
            );
            ensure!(
                count_files(host)? <= files + TOLERATED_FILES,
                "files are left"
            );
            Ok(Some(usage))
        })?);
    }
    Ok(usages)
}
