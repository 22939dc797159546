//! A machine without an engine, from which `weave compose` deploys to the engines of a lab.
//!
//! A script stands in for `ssh`. It enters a host's namespaces, and can cut the connection after any
//! number of requests.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::compose::{create_cluster, in_parallel};
use crate::engine::{CONTAINERD_STORE, Engine, buildx_program, compose_program, directory};
use crate::lab::{Host, Lab, target_dir};
use crate::process::{self, LIMIT};

/// Gets options, `--`, a host and a command. With `CUT`, the host gets only that many requests, and
/// with `SENT`, all that it gets is appended to that file.
const SSH: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift; done
host=$(dirname "$0")/$2
shift 2
[ -e "$host" ] || exit 255
[ "${1%% *}" = docker ] || printf 'Welcome\nno line feed'
[ -z "$SENT" ] || { tee -a "$SENT" | "$host" "$*"; exit; }
[ -n "$CUT" ] || exec "$host" "$*"

take() { dd bs="$1" count=1 iflag=fullblock status=none; }
while [ "$CUT" -gt 0 ]; do
    take 5 >"$host.$$"
    [ -s "$host.$$" ] || break
    [ "$(head -c1 "$host.$$")" != m ] || CUT=$((CUT - 1))
    cat "$host.$$"
    take $(od -An -j1 -tu4 --endian=big "$host.$$")
done | "$host" "$*"
exit 255
"#;

/// Shell functions for the scripts that [`Workstation::run`] gets.
const FUNCTIONS: &str = r#"
# Saves standard input as the Compose file. *box is a service that sleeps, and is ready after a second.
project() {
    echo 'x-box: &box {image: box, stop_signal: SIGKILL, command: sleep 1000, deploy: {update_config: {monitor: 1s}}}' >compose.yaml
    cat >>compose.yaml
}
commit() { git rev-parse 2>/dev/null || git init -q; git add -A; git -c user.name=test -c user.email=test@example.com commit -qm change; }

weave() { status=0; weave-ctl compose "$@" >"$OUT" 2>&1 </dev/null || status=$?; cat "$OUT"; return $status; }
said() { for text; do grep -qF -- "$text" "$OUT"; done; }
fails() { if "$@"; then return 1; fi; }
# refused TEXT ARGUMENT…
refused() { text=$1; shift; fails weave "$@"; said "$text" 'Nothing has changed'; }
# compose VERSION MACHINE…: gives servers, or with "here" this machine, Compose 2.26, 2 or 5.
compose() {
    program=$TOOLS/compose-$1/bin/docker-compose; [ $1 != 2 ] || program=$TOOLS/docker-compose
    shift; for machine; do $machine "ln -sf $program \$DOCKER_CONFIG/cli-plugins/"; done
}
here() { sh -c "$1"; }
is() { [ "$(printf '%s ' $1)" = "$2 " ]; }

# of HOST SERVICE: its running containers. within HOST SERVICE SCRIPT: runs in the first of them.
of() { $1 "docker ps -q --filter label=com.docker.compose.project=${PROJECT:-shop} --filter label=com.docker.compose.service=$2"; }
within() { echo "$3" | $1 "docker exec -i $(of $1 $2 | head -n 1) sh"; }
"#;

/// Option of dockerd for the image store that it had before containerd's.
const CLASSIC_STORE: &str = "--feature=containerd-snapshotter=false";

/// Machine on which a user works in the directory `shop`. The commands `h1`, `h2` and so on run a
/// script on a server.
#[derive(Debug)]
pub struct Workstation<'a> {
    host: &'a Host,
    directory: PathBuf,
}

impl<'a> Workstation<'a> {
    /// Makes the last host of a lab the workstation and the cluster's admin, and the others servers.
    ///
    /// # Errors
    /// If an engine or the cluster doesn't start.
    pub fn with_servers(lab: &'a Lab) -> Result<(Self, Vec<Engine<'a>>)> {
        Self::with_engines(lab, Engine::start)
    }

    /// Like [`Self::with_servers`], but only the `named` servers have the containerd image store.
    ///
    /// # Errors
    /// As there.
    pub fn with_containerd_store_on(
        lab: &'a Lab,
        named: &[&str],
    ) -> Result<(Self, Vec<Engine<'a>>)> {
        Self::with_engines(lab, |host| {
            let has_store = named.contains(&host.name().as_str());
            Engine::start_with_args(
                host,
                &[if has_store {
                    CONTAINERD_STORE
                } else {
                    CLASSIC_STORE
                }],
            )
        })
    }

    fn with_engines(
        lab: &'a Lab,
        start: impl Fn(&'a Host) -> Result<Engine<'a>> + Sync,
    ) -> Result<(Self, Vec<Engine<'a>>)> {
        let count = lab.hosts().len();
        let host = lab.host(count)?;
        let engines = in_parallel(&lab.hosts()[..count - 1], start)?;
        engines.iter().try_for_each(Engine::install_compose)?;
        create_cluster(host, &engines)?;

        let workstation = Self {
            host,
            directory: directory(host)?,
        };
        for name in ["bin", "shop", "client/cli-plugins"] {
            fs::create_dir_all(workstation.directory.join(name))?;
        }
        let plugins = workstation.directory.join("client/cli-plugins");
        symlink(compose_program()?, plugins.join("docker-compose"))?;
        symlink(buildx_program(), plugins.join("docker-buildx"))?;

        workstation.install("ssh", SSH)?;
        for engine in &engines {
            workstation.install(&engine.host().name(), &login_script(engine)?)?;
        }
        Ok((workstation, engines))
    }

    fn install(&self, name: &str, script: &str) -> Result<()> {
        let path = self.directory.join("bin").join(name);
        fs::write(&path, script)?;

        Ok(fs::set_permissions(
            path,
            fs::Permissions::from_mode(0o755),
        )?)
    }

    /// Returns the directory that contains `shop`.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the command that runs a script.
    ///
    /// # Errors
    /// If the host is gone.
    pub fn command(&self, script: &str) -> Result<Command> {
        let directory = self.directory.display();
        let tools = target_dir().join("tools");
        let start = format!(
            "PATH={directory}/bin:$PATH OUT={directory}/out TOOLS={}; cd {directory}/shop",
            tools.display()
        );

        let mut command = self.host.command("sh")?;
        command.args(["-ec", &format!("{start}\n{FUNCTIONS}\n{script}")]);
        Ok(command)
    }

    /// Runs a script, and returns its standard output.
    ///
    /// # Errors
    /// If one of its commands fails. The error has the trace that leads there.
    pub fn run(&self, script: &str) -> Result<String> {
        let traced = format!("set -x\n{script}");
        let output = process::run(&mut self.command(&traced)?, 3 * LIMIT)?;

        ensure!(output.success(), "{}\n{}", output.stdout, output.stderr);
        Ok(output.stdout)
    }
}

/// Returns a script that runs its argument as a login on the engine's host would.
fn login_script(engine: &Engine<'_>) -> Result<String> {
    let environment = engine.sh("export -p")?;
    let home = directory(engine.host())?;

    let command = engine.command("sh")?;
    let entry: Vec<_> = command
        .get_args()
        .map(|word| word.to_string_lossy())
        .collect();

    // No variable of the workstation may reach a server but through weave.
    let script = format!(
        "{environment}\nexport HOME={}\nexec nsenter --net {} -c \"cd; $1\"\n",
        home.display(),
        entry.join(" ")
    );
    Ok(format!("#!/usr/bin/env -S -i /bin/sh\n{script}"))
}
