//! Ends the connections that a change of policy forbids. Their packets could otherwise pass as replies.

use std::path::Path;
use std::sync::Arc;

use weave_common::policy::TCP;
use weave_net::Netlink;
use weave_net::connections::{self, Connection};
use weave_overlay::policy::permit_reset;
use weave_policy::Direction;
use weave_policy::rules::{Decision, RuleSet};
use weave_policy::workload::Port;
use weave_policy::world::World;

/// Ends the connections that the old policy allowed and the new one denies. `worlds`: the old and the new policy
/// snapshot; `ports`: interface indices of the containers to check.
pub(super) async fn end_forbidden(nl: &Netlink, bpf_dir: &Path, worlds: [Arc<World>; 2], ports: Vec<u32>) {
    if ports.is_empty() {
        return;
    }
    let namespaces = match connections::namespaces_by_id(nl).await {
        Ok(namespaces) => namespaces,
        Err(error) => {
            return tracing::warn!("cannot reset connections that network policy forbids now: {error}");
        }
    };
    for (&ifindex, port) in ports
        .iter()
        .filter_map(|ifindex| worlds[1].ports.get_key_value(ifindex))
    {
        // A namespace that has neither a process nor a name has ended.
        let (Some(name), Some(ns)) = (&port.workload, port.netns_id.and_then(|id| namespaces.get(&id)))
        else {
            continue;
        };
        let (worlds, bpf_dir) = (worlds.clone(), bpf_dir.to_owned());
        let ended = ns.run(move || {
            let [was_denied, is_denied] = worlds.each_ref().map(|world| denies(world, ifindex));
            connections::abort(|connection| {
                // A connection that exists although the old rules denied it was opened from the other end.
                let is_forbidden = is_denied(connection) && !was_denied(connection);
                if is_forbidden && connection.protocol == TCP {
                    // If this fails, the other end notices by a timeout.
                    let _ = permit_reset(&bpf_dir, ifindex, connection.local, connection.remote);
                }
                is_forbidden
            })
        });
        match ended.await.map_err(std::io::Error::other).flatten() {
            Ok(0) => {}
            Ok(count) => {
                tracing::info!("Reset {count} connections of {name} that network policy forbids now")
            }
            Err(error) => tracing::warn!(
                "cannot reset the connections of {name} that network policy forbids now (the kernel needs \
                 CONFIG_INET_DIAG_DESTROY); restart the container to end them: {error}"
            ),
        }
    }
}

/// Returns a predicate: whether the rules of a port would keep a connection from beginning.
fn denies(world: &World, ifindex: u32) -> impl Fn(&Connection) -> bool {
    let port = world.ports.get(&ifindex).and_then(|port| {
        let workload = port.workload.as_deref()?;
        Some((
            &port.addresses,
            Direction::BOTH.map(|direction| RuleSet::new(world, workload, direction)),
        ))
    });
    move |connection| {
        let Some((addresses, [ingress, egress])) = &port else {
            return false;
        };
        let (protocol, local, remote) = (connection.protocol, connection.local, connection.remote);
        let (rules, number) = if connection.is_accepted {
            (ingress, local.port())
        } else {
            (egress, remote.port())
        };
        addresses.contains(&local.ip())
            && !addresses.contains(&remote.ip())
            && !remote.ip().is_multicast()
            && matches!(
                rules.decide(remote.ip(), Port { protocol, number }),
                Decision::Denied(_)
            )
    }
}
