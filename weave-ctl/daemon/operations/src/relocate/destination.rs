//! Receives a container from `weave move`, and restores it with its addresses, names and bandwidth limits.

use std::fs::File;
use std::io::{self, Read as _};

use weave_endpoints::Wanted;
use weave_endpoints::command::Attach;
use weave_linux::restore_guard;
use weave_types::address::Cidr;

use super::podman::{self, podman};
use super::{Archive, CRIU_OPTIONS, Manifest, READY};
use crate::names::Names;
use crate::owner::Owner;
use crate::{Env, Failure, Outcome, container, note, out};

/// Reads a container from standard input.
///
/// # Errors
/// If this host can't run the container, or the transfer or the restore fails.
pub async fn receive(env: &Env) -> Outcome {
    let receive_error = |error: io::Error| failure!("cannot receive the container: {error}");
    let mut input = io::stdin();
    let mut line = String::new();
    let mut length = [0; 8];
    input.read_line(&mut line).map_err(receive_error)?;
    let manifest: Manifest = serde_json::from_str(&line).map_err(|e| receive_error(e.into()))?;
    check(&manifest, env).await?;
    let archive = Archive::create(env)?;
    out(&format!("{READY}\n"));
    // If this read fails, the source has aborted the move and reports the reason itself.
    input.read_exact(&mut length).map_err(|_| Failure::silent(1))?;
    let length = u64::from_be_bytes(length);
    let copy = async {
        let copied =
            File::create(&archive.0).and_then(|mut file| io::copy(&mut input.take(length), &mut file));
        if copied.map_err(receive_error)? == length {
            Ok(())
        } else {
            Err(receive_error(io::ErrorKind::UnexpectedEof.into()))
        }
    };
    let restored = restore(&manifest, &["--import", &archive.0], copy, env).await;
    if restored.is_err() {
        // A partly restored container would stop the source from claiming the addresses again.
        // Only the first error is reported.
        let _ = podman(&["rm", "--force", "--time=0", "--", &manifest.id]).await;
    }
    restored
}

/// Fails unless this host can run the container.
async fn check(manifest: &Manifest, env: &Env) -> Outcome {
    let router = env.client().report().await?.router;
    if router.name == manifest.source {
        bail!("the destination is the host on which the container runs");
    }
    if router.peers.iter().all(|peer| peer.name != manifest.source) {
        bail!("the destination is not in this cluster; see 'weave hosts'");
    }
    podman(&["--version"]).await?;
    podman::check_criu().await?;
    let exists = async |kind, name| podman(&[kind, "exists", "--", name]).await.is_ok();
    if !exists("image", &manifest.image).await {
        let image = &manifest.image_name;
        bail!("the destination lacks the same image: podman save {image} | ssh HOST podman load");
    }
    for network in &manifest.networks {
        if !exists("network", network).await {
            bail!("the destination lacks the podman network {network}; see 'weave cni install'");
        }
    }
    for name in [&manifest.name, &manifest.id] {
        if exists("container", name).await {
            bail!("the destination already has a container {name}");
        }
    }
    Ok(())
}

/// Restores a container. `prepare` provides the checkpoint, and `source` are the arguments with which podman finds it.
/// The addresses are reserved first, so that no new container gets them.
pub(super) async fn restore(
    manifest: &Manifest,
    source: &[&str],
    prepare: impl Future<Output = Outcome>,
    env: &Env,
) -> Outcome {
    let reservation = Owner::new(env.client(), &restore_guard::owner(&manifest.id));
    let exact = |cidr: &Cidr| Wanted::Exact((*cidr).into());
    let wanted = Vec::from_iter(manifest.addresses.iter().map(exact));
    let restore = async |_| {
        prepare.await?;
        podman(&[&["container", "restore"][..], &CRIU_OPTIONS, source].concat()).await?;
        let (_, running) = podman::inspect(&manifest.id, env).await?;
        restore_guard::unblock(&running.opened.ns).await?;
        Ok(running)
    };
    let running = reservation.take(&wanted, &env.bridge, restore).await?;
    // The container already serves its clients. Later errors must not fail the move, because the source would then
    // restore the outdated checkpoint.
    if let Err(failure) = complete(manifest, &running, env).await {
        note(&format!(
            "WARNING: the container has lost its names or its bandwidth limit: {}",
            failure.text
        ));
    }
    Ok(())
}

/// Gives a restored container its bandwidth limits and its names.
async fn complete(manifest: &Manifest, running: &container::Running, env: &Env) -> Outcome {
    let client = env.client();
    let mut record = running.record().await?;
    record.options.bandwidth = Some(manifest.bandwidth);
    let request = Attach {
        record,
        wanted: Vec::new(),
        labels: None,
    };
    client.send(&request).await?;
    for record in container::records_of(&client, &running.target().await?).await? {
        let names = Names::for_owner(env, &record.owner);
        for (_, address, name) in &manifest.names {
            names.add(*address, name).await?;
        }
    }
    Ok(())
}
