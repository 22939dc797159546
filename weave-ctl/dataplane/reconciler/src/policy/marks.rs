//! Keeps [`DeviceMark::Restricted`] on the ports to which enforced rules apply. The mark survives
//! the loss of the container's weave interface, of the daemon's files and of the pinned maps. After
//! such a loss it shows which ports must stay closed.

use std::collections::BTreeMap;
use std::path::Path;

use weave_common::policy::Settings;
use weave_host_net::marks::DeviceMark;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::{NetError, Netlink};
use weave_overlay::fastdp::loader::HostNat;
use weave_overlay::policy::{Enforcer, pins};
use weave_policy::compile::PolicyTables;
use weave_policy::world::World;

/// Whether each port is known to have the mark, by interface index.
#[derive(Default)]
pub(super) struct RestrictedMarks(BTreeMap<u32, bool>);

impl RestrictedMarks {
    /// Updates the marks to match a snapshot. A port whose labels are unknown keeps its current
    /// mark.
    pub(super) async fn update(&mut self, nl: &Netlink, world: &World) -> Result<(), NetError> {
        self.0
            .retain(|ifindex, _| world.ports.contains_key(ifindex));

        for (&ifindex, port) in &world.ports {
            let is_restricted = world.restricts_port(ifindex);
            if port.workload.is_none() || self.0.get(&ifindex) == Some(&is_restricted) {
                continue;
            }

            let Some(link) = nl.link_by_index(ifindex).await? else {
                continue;
            };
            match DeviceMark::Restricted.set(nl, &link, is_restricted).await {
                // The container has ended.
                Err(error) if error.errno() == Some(libc::ENODEV) => {}
                result => result?,
            }
            self.0.insert(ifindex, is_restricted);
        }

        Ok(())
    }
}

/// Blocks all ports until the first snapshot, if any port is marked as restricted but the policy
/// maps are no longer pinned. New programs would otherwise find empty maps and allow everything.
/// Call this before loading any other program.
pub(crate) async fn close_if_rules_are_lost(
    nl: &Netlink,
    bpf_dir: &Path,
    max_flows: u32,
) -> anyhow::Result<()> {
    if pins::is_enabled(bpf_dir) {
        return Ok(());
    }

    let links = nl.links().await?;
    if !links
        .iter()
        .any(|link| link.has_mark(DeviceMark::Restricted))
    {
        return Ok(());
    }

    tracing::warn!(
        "the maps of network policy are lost, so containers are cut off until their rules are written again"
    );
    let flags = Settings::ENABLED | Settings::ONLY_LABELS | Settings::CLOSE_UNKNOWN;
    tokio::task::block_in_place(|| {
        let mut enforcer = Enforcer::load(bpf_dir, HostNat::Off, max_flows)?;
        enforcer.set_rules(&World::default(), &PolicyTables::default(), flags)
    })
}
