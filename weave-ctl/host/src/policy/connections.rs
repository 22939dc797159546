//! Connections that exist when the policy changes: those that it forbids are ended, and those that the BPF programs have
//! not tracked so far are entered into their tables.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::task::block_in_place;
use weave_common::policy::TCP;
use weave_net::connections::{self, Connection};
use weave_net::service::conntrack;
use weave_net::{Netlink, Netns};
use weave_overlay::policy::Enforcer;
use weave_policy::Direction;
use weave_policy::rules::{Decision, RuleSet};
use weave_policy::workload::Port;
use weave_policy::world::{LocalPort, World};

/// Container of this host, whose sockets can be listed.
pub(super) struct Container<'a> {
    ifindex: u32,
    port: &'a LocalPort,
    ns: Netns,
}

/// Returns the containers behind the ports with these interface indices. Those that have ended are left out.
pub(super) async fn containers<'a>(nl: &Netlink, world: &'a World, ports: Vec<u32>) -> Vec<Container<'a>> {
    if ports.is_empty() {
        return Vec::new();
    }
    let namespaces = weave_net::namespaces::by_nsid(nl).await;
    let find = |ifindex| {
        let port = world.ports.get(&ifindex)?;
        let ns = namespaces.get(&port.netns_id?)?.ns.clone();
        Some(Container { ifindex, port, ns })
    };
    ports.into_iter().filter_map(find).collect()
}

/// Real other ends of the connections that this host translates, by protocol and by the local and remote end of a socket.
pub(super) type RealEnds = BTreeMap<(u8, SocketAddr, SocketAddr), SocketAddr>;

/// Reads the real ends from connection tracking.
pub(super) async fn real_ends(nl: &Netlink) -> RealEnds {
    let flows = conntrack::translated(nl.ns()).await.unwrap_or_else(|error| {
        tracing::warn!(
            "translated connections that network policy forbids now stall, without a reset: {error}"
        );
        Vec::new()
    });
    let both = |flow: conntrack::Flow| {
        let (frontend, protocol) = flow.frontend;
        [
            ((protocol as u8, flow.client, frontend), flow.destination),
            ((protocol as u8, flow.destination, flow.seen_as), flow.client),
        ]
    };
    flows.into_iter().flat_map(both).collect()
}

impl Container<'_> {
    /// Returns the connections between the container's weave addresses and other ends.
    async fn connections(&self) -> std::io::Result<Vec<Connection>> {
        let mut all = self
            .ns
            .run(connections::list)
            .await
            .map_err(std::io::Error::other)??;
        let own = &self.port.addresses;
        all.retain(|Connection { local, remote, .. }| {
            own.contains(&local.ip()) && !own.contains(&remote.ip()) && !remote.ip().is_multicast()
        });
        Ok(all)
    }

    fn name(&self) -> String {
        let workload = self.port.workload.as_ref();
        workload.map_or_else(|| "a container".to_owned(), ToString::to_string)
    }

    /// Enters the TCP connections that the container has accepted, so that it can go on sending under its first egress
    /// rules.
    pub(super) async fn track_accepted(&self, enforcer: &mut Enforcer) {
        let tracked = self
            .connections()
            .await
            .map_err(anyhow::Error::from)
            .and_then(|all| {
                let mut accepted = all.iter().filter(|one| one.protocol == TCP && one.is_accepted);
                block_in_place(|| {
                    accepted.try_for_each(|one| enforcer.track(self.ifindex, one.local, one.remote))
                })
            });
        if let Err(error) = tracked {
            let name = self.name();
            tracing::warn!("existing connections to {name} pause until their clients send again: {error:#}");
        }
    }

    /// Ends the connections that the old policy allowed and the new one denies. Their packets could otherwise pass as
    /// replies.
    pub(super) async fn end_forbidden(
        &self,
        enforcer: &mut Enforcer,
        worlds: [&Arc<World>; 2],
        ends: &RealEnds,
    ) {
        let ended = async {
            let mut all = self.connections().await?;
            block_in_place(|| {
                let [was_denied, is_denied] = worlds.map(|world| denies(world, self.ifindex));
                // A connection that exists although the old rules denied it was opened from the other end.
                all.retain(|one| {
                    let remote = *ends
                        .get(&(one.protocol, one.local, one.remote))
                        .unwrap_or(&one.remote);
                    is_denied(one, remote) && !was_denied(one, remote)
                });
                for one in all.iter().filter(|one| one.protocol == TCP) {
                    // If this fails, the other end notices by a timeout.
                    let _ = enforcer.permit_reset(self.ifindex, one.local, one.remote);
                }
            });
            let aborted = self.ns.run(move || connections::abort(&all).map(|()| all.len()));
            aborted.await.map_err(std::io::Error::other)?
        };
        let name = self.name();
        match ended.await {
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

/// Returns a predicate: whether the rules of a port would keep a connection with this other end from beginning.
fn denies(world: &World, ifindex: u32) -> impl Fn(&Connection, SocketAddr) -> bool {
    let workload = world
        .ports
        .get(&ifindex)
        .and_then(|port| port.workload.as_deref());
    let sets =
        workload.map(|workload| Direction::BOTH.map(|direction| RuleSet::new(world, workload, direction)));
    move |connection, remote| {
        let Some([ingress, egress]) = &sets else {
            return false;
        };
        let (rules, number) = if connection.is_accepted {
            (ingress, connection.local.port())
        } else {
            (egress, remote.port())
        };
        let protocol = connection.protocol;
        matches!(
            rules.decide(remote.ip(), Port { protocol, number }),
            Decision::Denied(_)
        )
    }
}
