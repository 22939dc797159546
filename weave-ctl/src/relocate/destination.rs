//! Receives a container from `weave move`, and restores it with its addresses, names and bandwidth limits.

use std::fs::File;
use std::io::{self, Read as _};

use weave_net::{Netlink, bandwidth, ps, restore_guard};

use super::podman::{self, podman};
use super::{Archive, CRIU_OPTIONS, Manifest, READY};
use crate::address::AddressArg;
use crate::names::Names;
use crate::owner::Owner;
use crate::{Context, Failure, Outcome, note, out};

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
    let nl = Netlink::current().await?;
    let reservation = Owner::new(context.env.client(), &restore_guard::owner(&manifest.id), false)
        .attaching(std::time::Duration::ZERO);
    let restored = async {
        let wanted = manifest
            .addresses
            .iter()
            .map(|cidr| AddressArg::Plain((*cidr).into()));
        reservation
            .take(wanted.collect(), &nl, &context.env.bridge)
            .await?;
        prepare.await?;
        podman(&[&["container", "restore"][..], &CRIU_OPTIONS, source].concat()).await?;
        let (_, container) = podman::inspect(&manifest.id).await?;
        restore_guard::unblock(&container.ns).await?;
        Ok::<_, Failure>(container)
    };
    let container = match restored.await {
        Ok(container) => container,
        Err(failure) => {
            for cidr in &manifest.addresses {
                // The daemon also releases the reservation when this process ends.
                let _ = reservation.free(*cidr).await;
            }
            return Err(failure);
        }
    };
    // The container already serves its clients. Later errors must not fail the move, because the source would then
    // restore the outdated checkpoint.
    for (_, address, name) in &manifest.names {
        crate::names::warn(
            Names::for_container(context, &container)
                .add(*address, name)
                .await,
        );
    }
    for port in ps::host_ends(&nl, &container.ns).await.unwrap_or_default() {
        if let Err(error) = bandwidth::set(&nl, &port, manifest.bandwidth).await {
            note(&format!(
                "WARNING: the container has lost its bandwidth limit: {error}"
            ));
        }
    }
    Ok(())
}
