//! Inspects the interface of a container (netkit or veth) and its BPF links.

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::Value;
use weave_overlay::fastdp::loader::links_dir;

use crate::lab::{Container, Host};
use crate::process::{LIMIT, wait_for};

fn kind_and_peer_index(link: &Value) -> Option<(String, u64)> {
    let kind = link["linkinfo"]["info_kind"].as_str()?.to_owned();
    Some((kind, link["link_index"].as_u64()?))
}

/// Returns the kind of a container's interface, and the index of its host end.
pub fn interface(container: &Container) -> Result<(String, u64)> {
    let links: Vec<Value> =
        serde_json::from_str(&container.exec(&["ip", "-j", "-d", "link"])?.ok()?)?;
    links
        .iter()
        .find_map(kind_and_peer_index)
        .context("the container is not attached")
}

/// Waits until the daemon has replaced the initial tc filter of a new container by BPF links.
/// Returns the path at which the link of the container's netkit or veth interface is pinned.
pub fn wait_linked(host: &Host, container: &Container) -> Result<PathBuf> {
    let (kind, index) = interface(container)?;
    let hook = if kind == "netkit" { "netkit" } else { "port" };
    let pin = links_dir(host.bpf_dir()).join(format!("{hook}-{index}"));
    wait_for(&pin.display().to_string(), LIMIT, || {
        Ok(pin.exists().then(|| pin.clone()))
    })
}
