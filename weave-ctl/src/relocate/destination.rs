//! Receives a container from `weave move`, and restores it with its addresses, names and bandwidth limits.

use std::fs::File;
use std::io::{self, Read as _};

use weave_endpoints::command::{Attach, Changed};
use weave_endpoints::{Record, Wanted};
use weave_net::restore_guard;

use super::podman::{self, podman};
use super::{Archive, CRIU_OPTIONS, Manifest, READY};
use crate::names::Names;
use crate::owner::Owner;
use crate::{Context, Failure, Outcome, container, note, out};

/// Reads a container from standard input.
pub(super) async fn receive(context: &Context) -> Outcome {
    let receive_error = |error: io::Error| Failure::new(1, format!("cannot receive the container: {error}"));
    let (mut input, mut line, mut length) = (io::stdin(), String::new(), [0; 8]);
    input.read_line(&mut line).map_err(receive_error)?;
    let manifest: Manifest = serde_json::from_str(&line).map_err(|e| receive_error(e.into()))?;
    check(&manifest, context).await?;
    let archive = Archive::create(context)?;
    out(&format!("{READY}\n"));
    // If this read fails, the source has aborted the move and reports the reason itself.
    input.read_exact(&mut length).map_err(|_| Failure::silent(1))?;
    let length = u64::from_be_bytes(length);
    let copy = async {
        let copied =
            File::create(&archive.0).and_then(|mut file| io::copy(&mut input.take(length), &mut file));
        match copied.map_err(receive_error)? == length {
            true => Ok(()),
            false => Err(receive_error(io::ErrorKind::UnexpectedEof.into())),
        }
    };
    let restored = restore(&manifest, &["--import", &archive.0], copy, context).await;
    if restored.is_err() {
        // A partly restored container would stop the source from claiming the addresses again.
        // Only the first error is reported.
        let _ = podman(&["rm", "--force", "--time=0", &manifest.id]).await;
    }
    restored
}

/// Fails unless this host can run the container.
async fn check(manifest: &Manifest, context: &Context) -> Outcome {
    let refuse = |why: &str| Err(Failure::new(1, format!("the destination {why}")));
    let router = context.env.client().report().await?.router;
    if router.name == manifest.source {
        return refuse("is the host on which the container runs");
    }
    if router.peers.iter().all(|peer| peer.name != manifest.source) {
        return refuse("is not connected to this weave network; see 'weave status peers'");
    }
    podman(&["--version"]).await?;
    podman::check_criu().await?;
    let exists = async |kind, name| podman(&[kind, "exists", name]).await.is_ok();
    if !exists("image", &manifest.image).await {
        return refuse(&format!(
            "lacks the same image: podman save {} | ssh HOST podman load",
            manifest.image_name
        ));
    }
    for network in &manifest.networks {
        if !exists("network", network).await {
            return refuse(&format!(
                "lacks the podman network {network}; see 'weave cni install'"
            ));
        }
    }
    for name in [&manifest.name, &manifest.id] {
        if exists("container", name).await {
            return refuse(&format!("already has a container {name}"));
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
    context: &Context,
) -> Outcome {
    let reservation = Owner::new(context.env.client(), &restore_guard::owner(&manifest.id));
    let wanted = Vec::from_iter(
        manifest
            .addresses
            .iter()
            .map(|cidr| Wanted::Exact((*cidr).into())),
    );
    let restore = async |_| {
        prepare.await?;
        podman(&[&["container", "restore"][..], &CRIU_OPTIONS, source].concat()).await?;
        let (_, running) = podman::inspect(&manifest.id, context).await?;
        restore_guard::unblock(&running.opened.ns).await?;
        Ok(running)
    };
    let running = reservation.take(&wanted, &context.env.bridge, restore).await?;
    // The container already serves its clients. Later errors must not fail the move, because the source would then
    // restore the outdated checkpoint.
    if let Err(failure) = complete(manifest, &running, context).await {
        note(&format!(
            "WARNING: the container has lost its names or its bandwidth limit: {}",
            failure.text
        ));
    }
    Ok(())
}

/// Gives a restored container its bandwidth limits and its names.
async fn complete(manifest: &Manifest, running: &container::Running, context: &Context) -> Outcome {
    let (client, mut record) = (context.env.client(), running.record().await?);
    record.options.bandwidth = Some(manifest.bandwidth);
    let _: Changed = container::request(
        &client,
        "attach",
        &Attach {
            record,
            wanted: Vec::new(),
            labels: None,
        },
    )
    .await?;
    for record in container::request::<Vec<Record>>(&client, "find", &running.target().await?).await? {
        for (_, address, name) in &manifest.names {
            Names::for_owner(context, &record.owner)
                .add(*address, name)
                .await?;
        }
    }
    Ok(())
}
