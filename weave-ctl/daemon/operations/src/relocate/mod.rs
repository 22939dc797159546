//! `weave move`: moves a running podman container to another host with its addresses and connections (docs/reference/services.md).
//!
//! The checkpoint travels by SSH, because membership in the cluster must not be enough to run programs on a host.
//!
//! ```text
//! weave move                                  weave move --receive
//!            ── Manifest, one line of JSON ─▶ checks whether it can run the container
//! checkpoint ◀─ "ready" ──────────────────────
//!            ── length (u64, big endian) ───▶ reserves the addresses
//!            ── checkpoint ─────────────────▶ restores
//! removes the container ◀─ exit status 0 ─────
//! ```
//!
//! After a failure the container is restored where it was. It never runs twice: only one host can own its addresses.

mod destination;
pub(crate) mod podman;

use std::fs::OpenOptions;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::Stdio;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use weave_endpoints::{Record, Runtime, Wanted};
use weave_linux::bandwidth::Limits;
use weave_linux::restore_guard;
use weave_types::address::{Cidr, ipv4};

pub use self::destination::receive;
use self::podman::podman;
use crate::names::Names;
use crate::owner::Owner;
use crate::subnets::Subnets;
use crate::{Env, Failure, note};

/// Line with which the destination accepts a container.
const READY: &str = "ready";
/// Options of both checkpoint and restore.
const CRIU_OPTIONS: [&str; 2] = ["--tcp-established", "--file-locks"];

/// Description of a container for its destination.
#[derive(Serialize, Deserialize)]
struct Manifest {
    /// Peer name of the host that the container leaves.
    source: String,
    id: String,
    name: String,
    /// ID of the image.
    image: String,
    image_name: String,
    /// Names of podman's networks.
    networks: Vec<String>,
    /// IPv4 addresses, which imply the IPv6 addresses.
    addresses: Vec<Cidr>,
    /// Entries of WeaveDNS: owner on the source host, address, name.
    names: Vec<(String, IpAddr, String)>,
    bandwidth: Limits,
}

/// How to run weave on the destination.
pub struct Login {
    /// Shell command that logs in, such as `ssh -p 2222`.
    pub ssh: String,
    /// Command that runs weave as root there.
    pub remote_command: String,
}

/// Moves a container to another host, and returns its addresses.
///
/// # Errors
/// If a check, the checkpoint or the restore fails. The message says where the container runs.
pub async fn send(name: &str, host: &str, login: &Login, env: &Env) -> Result<Vec<Cidr>, Failure> {
    if host.starts_with('-') {
        bail!("{host} is not a host: give options for ssh with --ssh");
    }
    let manifest = describe(name, env).await?;
    podman::check_criu().await?;
    // A named network ends with its last address, and the container has none while it travels.
    let named = Subnets::read(&env.client()).await?;
    let on_named = manifest.addresses.iter().filter(|cidr| named.contains(cidr.ip()));
    let wanted = Vec::from_iter(on_named.map(|cidr| Wanted::Any(Some(cidr.network()))));
    let placeholder = Owner::new(
        env.client(),
        &restore_guard::owner(&format!("{}-network", manifest.id)),
    );
    let moving = async |held| hand_over(&manifest, name, host, login, env).await.map(|()| held);
    let held = placeholder.take(&wanted, &env.bridge, moving).await?;
    for cidr in ipv4(&held) {
        // The daemon ends a reservation that is left over.
        let _ = placeholder.free(cidr).await;
    }
    Ok(manifest.addresses)
}

/// Saves a container, and restores it on `host`, or here if that fails.
async fn hand_over(
    manifest: &Manifest,
    name: &str,
    host: &str,
    login: &Login,
    env: &Env,
) -> Result<(), Failure> {
    note(&format!("Checking {host} ..."));
    let session = offer(login, host, manifest).await;
    let session = session.map_err(|e| failure!("cannot move {name} to {host}: {e}; nothing was changed"))?;

    let archive = Archive::create(env)?;
    note(&format!("Saving {name} ..."));
    let export = ["--export", &archive.0, &manifest.id];
    let saved = podman(&[&["container", "checkpoint"][..], &CRIU_OPTIONS, &export].concat()).await;
    // If only the export has failed, the container is stopped and must be restored.
    if let Err(failure) = &saved
        && podman::inspect(&manifest.id, env).await.is_ok()
    {
        return Err(failure.clone());
    }
    for (owner, address, name) in &manifest.names {
        let names = Names::for_owner(env, owner);
        crate::names::warn(names.remove(Some(*address), Some(name)).await);
    }
    note(&format!("Restoring {name} on {host} ..."));
    let moved = match saved {
        Ok(_) => transfer(session, &archive).await,
        Err(failure) => Err(io::Error::other(failure.text)),
    };
    if let Err(error) = moved {
        let state = match destination::restore(manifest, &[&manifest.id], async { Ok(()) }, env).await {
            Ok(()) => "The container continues on this host.".to_owned(),
            Err(failure) => format!(
                "{}\nUnless the container runs on {host}, resume it here: podman container restore {} {name}",
                failure.text.trim_end(),
                CRIU_OPTIONS.join(" ")
            ),
        };
        bail!("cannot move {name} to {host}: {error}\n{state}");
    }
    if let Err(failure) = podman(&["rm", &manifest.id]).await {
        note(&format!(
            "WARNING: the stopped container remains on this host: {}",
            failure.text
        ));
    }
    Ok(())
}

async fn describe(name: &str, env: &Env) -> Result<Manifest, Failure> {
    let refuse = |why: &str| {
        let advice = "Only containers started with 'podman run --network weave' can be moved while running. To move the address of \
            another container, run 'weave detach' here and 'weave attach ADDRESS/LENGTH' on the other host.";
        failure!("{}\n{advice}", why.trim_end())
    };
    let client = env.client();
    let report = client.report().await?;
    let inspected = podman::inspect(name, env).await;
    let (found, container) = inspected.map_err(|failure| refuse(&failure.text))?;
    if found.host_config.auto_remove {
        bail!("{name} was started with --rm, and would be lost if the move failed");
    }
    let records = crate::container::records_of(&client, &container.target().await?).await?;
    let is_only = |record: &&Record| records.len() == 1 && record.runtime == Runtime::Cni;
    let Some(record) = records.first().filter(is_only) else {
        return Err(refuse(&format!(
            "{name} must have exactly one weave interface, created by podman"
        )));
    };
    let addresses = Vec::from_iter(ipv4(&record.networks()));
    let entries = report.dns.into_iter().flat_map(|dns| dns.entries);
    let names = entries
        .filter(|entry| entry.tombstone == 0 && entry.origin == report.router.name)
        .filter_map(|entry| {
            let address: std::net::Ipv4Addr = entry.address.parse().ok()?;
            let is_own = addresses.iter().any(|cidr| cidr.addr == u32::from(address));
            is_own.then_some((entry.container_id, address.into(), entry.hostname))
        });
    Ok(Manifest {
        names: names.collect(),
        source: report.router.name,
        id: found.id,
        name: found.name,
        image: found.image,
        image_name: found.image_name,
        networks: found.network_settings.networks.into_keys().collect(),
        addresses,
        bandwidth: record.limits(),
    })
}

/// Logs in to the destination and waits until it accepts the container. Its messages go to standard error.
async fn offer(login: &Login, host: &str, manifest: &Manifest) -> io::Result<Child> {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("exec {} \"$@\"", login.ssh), "sh"]);
    command.args([host, &login.remote_command, "move", "--receive"]);
    let mut session = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    if let (Some(input), Some(output)) = (&mut session.stdin, &mut session.stdout) {
        // If the login has failed, the exit status says more than the broken pipe.
        let line = serde_json::to_string(manifest)? + "\n";
        let _ = input.write_all(line.as_bytes()).await;
        let mut lines = BufReader::new(output).lines();
        // Login scripts may print other lines.
        while let Some(line) = lines.next_line().await? {
            if line == READY {
                return Ok(session);
            }
        }
    }
    Err(io::Error::other(format!(
        "the login or the checks on the destination failed ({})",
        session.wait().await?
    )))
}

/// Sends the checkpoint, and waits until the destination has restored the container or released its addresses.
async fn transfer(mut session: Child, archive: &Archive) -> io::Result<()> {
    let input = session.stdin.take();
    let sent = async {
        let mut input = input.ok_or(io::ErrorKind::BrokenPipe)?;
        let mut file = tokio::fs::File::open(&archive.0).await?;
        input.write_u64(file.metadata().await?.len()).await?;
        tokio::io::copy(&mut file, &mut input).await
    };
    let sent = sent.await;
    let status = session.wait().await?;
    sent?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("the restore failed ({status})")))
    }
}

/// Path of a checkpoint, which contains the container's memory. Only root can read the file, and dropping deletes it.
struct Archive(String);

impl Archive {
    /// Creates the file. From now on this process ignores SIGINT, SIGHUP and SIGTERM, because an interrupted move would
    /// leave the container stopped.
    fn create(env: &Env) -> Result<Self, Failure> {
        for number in [libc::SIGINT, libc::SIGHUP, libc::SIGTERM] {
            // The handler stays when the stream is dropped.
            drop(signal(SignalKind::from_raw(number)));
        }
        let directory = env.paths.data_dir.display();
        let path = format!("{directory}/move-{}.tar", std::process::id());
        let mut options = OpenOptions::new();
        let created = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path);
        created.map_err(|e| failure!("cannot create {path}: {e}"))?;
        Ok(Self(path))
    }
}

impl Drop for Archive {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
