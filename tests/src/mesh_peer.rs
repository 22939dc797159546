//! Peer that uses the mesh library of Weave Net, as packaged by Debian. Its source code is in
//! `go/mesh-peer`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use weave_api_types::Peer;

use crate::lab::Host;
use crate::process::{self, LIMIT, wait_for};

/// Debian package of the library.
const PACKAGE: &str = "golang-github-weaveworks-mesh-dev";
/// Path of the library.
const LIBRARY: &str = "/usr/share/gocode/src/github.com/weaveworks/mesh";

/// Event that the program has reported.
#[derive(Debug, Clone, Deserialize)]
pub struct MeshPeerEvent {
    /// Kind of the event: `started`, `topology`, `unicast`, `broadcast`, `gossip` or `error`.
    pub event: String,
    /// Channel of a received message.
    #[serde(default)]
    pub channel: String,
    /// Original sender of the message, if known.
    #[serde(default)]
    pub source: String,
    /// Payload of the message in hexadecimal, or text of the error.
    #[serde(default)]
    data: String,
    status: Option<MeshPeerStatus>,
}

impl MeshPeerEvent {
    /// Returns the payload; empty if it is not hexadecimal.
    pub fn payload(&self) -> Vec<u8> {
        self.data
            .as_bytes()
            .chunks(2)
            .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok())
            .collect::<Option<_>>()
            .unwrap_or_default()
    }

    /// Returns the payload as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.payload()).into_owned()
    }
}

/// Topology as the peer sees it.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MeshPeerStatus {
    /// All known peers, including itself.
    pub peers: Vec<Peer>,
    /// Connections and connection attempts of the peer.
    pub connections: Option<Vec<MeshPeerConnection>>,
}

/// Connection or connection attempt of the peer.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct MeshPeerConnection {
    /// State of the connection: `established`, `pending`, `failed`, …
    pub state: String,
    /// Remote peer, or reason of the failure.
    pub info: String,
}

impl MeshPeerStatus {
    /// Returns the peer with this name.
    pub fn peer(&self, name: &str) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.name == name)
    }
}

/// Returns the number of the peer's established connections.
pub fn established(peer: &Peer) -> usize {
    peer.connections.iter().filter(|c| c.established).count()
}

/// Running program. It is killed when this value is dropped.
#[derive(Debug)]
pub struct MeshPeer {
    child: Child,
    commands: ChildStdin,
    events: Arc<Mutex<Vec<MeshPeerEvent>>>,
    name: String,
}

impl MeshPeer {
    /// Starts the program on a host that runs no weave daemon, with the host's peer name and
    /// nickname.
    ///
    /// # Errors
    /// If Go or the library is not installed, or the program cannot be built or started.
    pub fn start(host: &Host, args: &[&str]) -> Result<Self> {
        let mut command = host.command(&build()?.to_string_lossy())?;
        let (name, nickname) = (host.peer_name(), host.name());
        let log = File::options()
            .create(true)
            .append(true)
            .open(host.run_dir().join("mesh-peer.log"))?;
        command
            .args(["-name", &name, "-nickname", &nickname])
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log);
        let mut child = command.spawn().context("cannot start mesh-peer")?;

        let commands = child
            .stdin
            .take()
            .context("the program has no standard input")?;
        let output = child
            .stdout
            .take()
            .context("the program has no standard output")?;

        let events: Arc<Mutex<Vec<MeshPeerEvent>>> = Arc::default();
        let sink = events.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if let Ok(event) = serde_json::from_str(&line) {
                    sink.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push(event);
                }
            }
        });

        let peer = Self {
            child,
            commands,
            events,
            name,
        };
        wait_for("the mesh peer to start", LIMIT, || {
            Ok(peer
                .events()
                .iter()
                .any(|e| e.event == "started")
                .then_some(()))
        })?;
        Ok(peer)
    }

    /// Returns the peer name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns all events so far.
    pub fn events(&self) -> Vec<MeshPeerEvent> {
        self.events
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the messages received on a channel. `how` selects `gossip`, `unicast` or
    /// `broadcast`; if it is empty, all messages are returned.
    pub fn received(&self, channel: &str, how: &str) -> Vec<MeshPeerEvent> {
        let mut events = self.events();
        events.retain(|e| e.channel == channel && (how.is_empty() || e.event == how));
        events
    }

    /// Sends a command to the program. The first comment in its source code lists all commands.
    ///
    /// # Errors
    /// If the program has ended.
    pub fn send_command(&mut self, command: &str) -> Result<()> {
        writeln!(self.commands, "{command}").context("the mesh peer has ended")
    }

    /// Returns all topologies that the program has reported so far.
    fn statuses(&self) -> Vec<MeshPeerStatus> {
        self.events().into_iter().filter_map(|e| e.status).collect()
    }

    /// Requests the topology as the peer sees it.
    ///
    /// # Errors
    /// If the program does not respond.
    pub fn status(&mut self) -> Result<MeshPeerStatus> {
        let before = self.statuses().len();
        self.send_command("topology")?;
        wait_for("the mesh peer's topology", LIMIT, || {
            Ok(self.statuses().into_iter().nth(before))
        })
    }

    /// Waits until `holds` is true for the peer's topology, and returns it.
    ///
    /// # Errors
    /// If this does not happen within the time limit.
    pub fn wait(
        &mut self,
        what: &str,
        holds: impl Fn(&MeshPeerStatus) -> bool,
    ) -> Result<MeshPeerStatus> {
        wait_for(what, LIMIT, || {
            let status = self.status()?;
            ensure!(holds(&status), "{status:?}");
            Ok(Some(status))
        })
    }

    /// Makes the peer leave the cluster, and waits until the program ends.
    ///
    /// # Errors
    /// If the program does not end.
    pub fn quit(mut self) -> Result<()> {
        self.send_command("quit")?;
        wait_for("the mesh peer to end", LIMIT, || {
            Ok(self.child.try_wait()?.map(drop))
        })
    }
}

impl Drop for MeshPeer {
    fn drop(&mut self) {
        let _already_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Returns whether the Go compiler and the library are installed.
fn can_be_built() -> bool {
    Path::new(LIBRARY).is_dir()
        && Command::new("go")
            .arg("version")
            .output()
            .is_ok_and(|o| o.status.success())
}

/// Builds the program with Debian's Go compiler, without network access. The result is stored in
/// `target/mesh-peer/`.
fn build() -> Result<PathBuf> {
    static BUILT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    if !can_be_built() {
        let what =
            format!("has no Go compiler with the mesh library (Debian: golang-go, {PACKAGE})");
        anyhow::bail!(what);
    }

    let built = BUILT.get_or_init(|| compile().map_err(|error| format!("{error:#}")));
    built.clone().map_err(anyhow::Error::msg)
}

fn compile() -> Result<PathBuf> {
    let directory = crate::lab::target_dir().join("mesh-peer");
    fs::create_dir_all(&directory)?;

    // Other tests run in separate processes and may build or start the program at the same time.
    let lock = File::create(directory.join("lock"))?;
    lock.lock()?;

    let program = directory.join("mesh-peer");
    let mut command = Command::new("go");
    command
        .args(["build", "-o"])
        .arg(&program)
        .arg(".")
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("go/mesh-peer"))
        .env("GO111MODULE", "off")
        .env("GOPATH", "/usr/share/gocode")
        .env("GOFLAGS", "")
        .env("GOCACHE", directory.join("cache"));
    process::run(&mut command, 3 * LIMIT)?.ok()?;
    Ok(program)
}
