//! Connections that exist when the policy changes: those that it forbids are ended, and those that
//! the BPF programs have not tracked so far are added to their flow tables.
//!
//! Both work from the sockets in each container's namespace. Connection tracking supplies the
//! addresses on the other side of a NAT.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::task::block_in_place;
use weave_common::policy::{TCP, UDP};
use weave_container_net::connections::{self, SocketConnection};
use weave_firewall::service::conntrack::{self, TrackedFlow};
use weave_netlink::{NetError, Netlink, Netns};
use weave_overlay::policy::{Enforcer, NameMaps};
use weave_policy::Direction;
use weave_policy::rules::{Decision, RuleSet};
use weave_policy::workload::Port;
use weave_policy::world::{LocalPort, World};
use weave_process::problems::ContainerFeature;

/// A container with more sockets than this is skipped when the rules change, because listing them
/// would take too long.
const MAX_SOCKETS: usize = 1 << 18;

const RESETS: ContainerFeature = ContainerFeature {
    effect: "connections from before a change of network policy may go on, although it forbids them",
    advice: "restart the container; to reset connections, weave needs a kernel with CONFIG_INET_DIAG_DESTROY",
};

/// Container of this host, whose sockets can be listed.
pub(super) struct PolicedContainer<'a> {
    pub(super) ifindex: u32,
    port: &'a LocalPort,
    ns: Netns,
}

/// Returns the containers behind the ports with these interface indices. Those that have ended are
/// left out.
pub(super) async fn containers<'a>(
    nl: &Netlink,
    world: &'a World,
    ports: Vec<u32>,
) -> Result<Vec<PolicedContainer<'a>>, NetError> {
    let mut namespaces = weave_container_net::namespaces::NamespaceFinder::default();
    let mut found = Vec::new();
    for ifindex in ports {
        if let Some(port) = world.ports.get(&ifindex)
            && let Some(nsid) = port.netns_id
            && let Some(ns) = namespaces.open(nl, nsid).await?
        {
            found.push(PolicedContainer { ifindex, port, ns });
        }
    }

    Ok(found)
}

/// Returns the flows in a namespace's connection tracking table for which `is_wanted` returns true.
async fn flows(
    ns: Option<&Netns>,
    is_wanted: impl Fn(&TrackedFlow) -> bool + Send + 'static,
) -> Result<Vec<TrackedFlow>, NetError> {
    match ns {
        Some(ns) => conntrack::list(ns, is_wanted).await,
        None => Ok(Vec::new()),
    }
}

/// Local and remote end of a socket.
type Ends = (SocketAddr, SocketAddr);

/// NAT mappings from connection tracking. Maps a protocol and the two ends that a socket sees to
/// the ends that the same connection has on the other side of the NAT.
struct Translations(BTreeMap<(u8, Ends), Ends>);

impl Translations {
    async fn of(ns: Option<&Netns>) -> Result<Self, NetError> {
        let mut all = BTreeMap::new();
        for flow in flows(ns, TrackedFlow::is_translated).await? {
            let frontend = flow.frontend.0;
            let protocol = flow.frontend.1 as u8;
            let to_target = (flow.seen_as, flow.destination);
            let to_client = (frontend, flow.client);
            all.insert((protocol, (flow.client, frontend)), to_target);
            all.insert((protocol, (flow.destination, flow.seen_as)), to_client);
        }

        Ok(Self(all))
    }

    fn apply(&self, connection: &SocketConnection) -> Ends {
        let ends = (connection.local, connection.remote);
        *self.0.get(&(connection.protocol, ends)).unwrap_or(&ends)
    }
}

/// Adds the TCP connections that containers have accepted to the flow tables, so that their first
/// egress rules do not block the replies. At a secondary port, also adds the connections that they
/// have opened, because NAT may hide those sockets.
///
/// `host` is a namespace whose connection tracking sees all connections, including those of a pod
/// in a virtual machine.
pub(super) async fn track_existing(
    containers: &[PolicedContainer<'_>],
    host: Option<&Netns>,
    enforcer: &mut Enforcer,
) {
    if containers.is_empty() {
        return;
    }
    let tracked = flows(host, |flow| flow.frontend.1 as u8 == TCP).await;
    let tracked = tracked.unwrap_or_else(|error| {
        tracing::warn!(%error, "translated connections pause until their clients send again");
        Vec::new()
    });
    for container in containers {
        let entered = async {
            let sockets = container.connections(MAX_SOCKETS).await?.into_iter();
            let (accepted, opened): (Vec<_>, Vec<_>) = sockets
                .filter(|connection| connection.protocol == TCP)
                .partition(|connection| connection.is_accepted);

            if container.port.secondary.is_some() {
                block_in_place(|| {
                    opened.iter().try_for_each(|connection| {
                        enforcer.track_opened(
                            container.ifindex,
                            connection.local,
                            connection.remote,
                        )
                    })
                })?;
            }

            let flows = tracked
                .iter()
                .filter(|flow| container.port.addresses.contains(&flow.destination.ip()));
            let mut all = accepted
                .iter()
                .map(|connection| (connection.local, connection.remote))
                .chain(flows.map(|flow| (flow.destination, flow.seen_as)));
            block_in_place(|| {
                all.try_for_each(|(local, remote)| enforcer.track(container.ifindex, local, remote))
            })
        };

        if let Err(error) = entered.await {
            let name = container.name();
            tracing::warn!(
                error = %format!("{error:#}"), container = %name,
                "existing connections pause until their clients send again"
            );
        }
    }
}

/// Ends the connections that the old policy allowed and the new one denies. Their packets could
/// otherwise pass as replies. `host` is the namespace that may apply NAT to them, and `worlds` are
/// the old and the new policy.
pub(super) async fn end_forbidden(
    containers: &[PolicedContainer<'_>],
    host: Option<&Netns>,
    enforcer: &mut Enforcer,
    worlds: [&Arc<World>; 2],
) {
    if containers.is_empty() {
        return;
    }

    // Without the translations, still end the connections that need none.
    let translations = Translations::of(host).await.unwrap_or_else(|error| {
        for container in containers {
            RESETS.record_at(container.ifindex, Err(&error));
        }
        Translations(BTreeMap::new())
    });
    let mut forbidden = BTreeSet::new();
    for container in containers {
        container
            .end_forbidden(enforcer, worlds, &translations)
            .await;

        // UDP replies from a Service pass as long as connection tracking has the flow, even without
        // a connected socket. So collect the forbidden flows, to delete them below.
        let denies = denies(worlds[1], &enforcer.names, container.ifindex);
        for (&(protocol, ends), &(_, remote)) in &translations.0 {
            if protocol == UDP
                && container.port.addresses.contains(&ends.0.ip())
                && denies(UDP, None, remote)
            {
                forbidden.insert(ends);
            }
        }
    }

    let Some(host) = host else { return };
    if forbidden.is_empty() {
        return;
    }

    let deleted = conntrack::delete(host, move |flow| {
        forbidden.contains(&(flow.client, flow.frontend.0))
    })
    .await;
    if let Err(error) = deleted {
        for container in containers {
            RESETS.record_at(container.ifindex, Err(&error));
        }
    }
}

impl PolicedContainer<'_> {
    /// Returns the container's connections to other endpoints, with the addresses that its port
    /// sees. Those can differ from the socket's, as a sidecar proxy sits behind NAT inside the
    /// container. Fails if the container has more than `limit` sockets and tracked flows.
    pub(super) async fn connections(&self, limit: usize) -> std::io::Result<Vec<SocketConnection>> {
        let listed = self.ns.run(move || {
            if connections::count() > limit {
                return Err(std::io::Error::other(format!(
                    "it has more than {limit} sockets"
                )));
            }
            connections::list()
        });
        let mut all = listed.await.map_err(std::io::Error::other)??;

        let translations = Translations::of(Some(&self.ns))
            .await
            .map_err(std::io::Error::other)?;
        let own = &self.port.addresses;
        all.retain_mut(|connection| {
            let (local, remote) = translations.apply(connection);
            connection.local = local;
            connection.remote = remote;

            let remote = connection.remote.ip();
            own.contains(&connection.local.ip())
                && !own.contains(&remote)
                && !remote.is_multicast()
                && !remote.is_loopback()
        });
        Ok(all)
    }

    fn name(&self) -> String {
        let workload = self.port.workload.as_ref();
        workload.map_or_else(|| "a container".to_owned(), ToString::to_string)
    }

    async fn end_forbidden(
        &self,
        enforcer: &mut Enforcer,
        worlds: [&Arc<World>; 2],
        host: &Translations,
    ) {
        let ended = async {
            let mut all = self.connections(MAX_SOCKETS).await?;
            block_in_place(|| {
                let [was_denied, is_denied] =
                    worlds.map(|world| denies(world, &enforcer.names, self.ifindex));
                // Keep only the newly denied connections. One that exists although the old rules
                // denied it must have been opened from the other end, so leave it alone.
                all.retain(move |connection| {
                    let accepted_at = connection.is_accepted.then_some(connection.local.port());
                    let (_, remote) = host.apply(connection);
                    is_denied(connection.protocol, accepted_at, remote)
                        && !was_denied(connection.protocol, accepted_at, remote)
                });
            });

            block_in_place(|| {
                for connection in all.iter().filter(|connection| connection.protocol == TCP) {
                    let SocketConnection { local, remote, .. } = *connection;
                    if let Err(error) = enforcer.permit_reset(self.ifindex, local, remote) {
                        tracing::debug!(%error, %remote, "a peer gets no reset, and will time out");
                    }
                }
            });

            let aborted = self
                .ns
                .run(move || connections::abort(&all).map(|()| all.len()));
            aborted.await.map_err(std::io::Error::other)?
        };

        let name = self.name();
        match ended.await {
            Ok(0) => {}
            Ok(count) => {
                tracing::info!(count, container = %name, "Reset connections that network policy forbids now")
            }
            Err(error) => RESETS.record_at(self.ifindex, Err(error)),
        }
    }
}

/// Returns a predicate that tells whether a port's rules would deny a new connection. Its arguments
/// are the protocol, the local port number if the container accepted the connection, and the remote
/// address.
fn denies(
    world: &World,
    names: &NameMaps,
    ifindex: u32,
) -> impl Fn(u8, Option<u16>, SocketAddr) -> bool {
    let port = world.ports.get(&ifindex);
    let workload = port.and_then(|port| port.workload.as_deref());
    let sets = workload
        .map(|workload| Direction::BOTH.map(|direction| RuleSet::new(world, workload, direction)));

    move |protocol, accepted_at, remote| {
        let Some([ingress, egress]) = &sets else {
            return false;
        };

        let (rules, number) = accepted_at.map_or((egress, remote.port()), |port| (ingress, port));
        let names = names.leading_to(ifindex, remote.ip());
        let decision = rules.decide_by_name(remote.ip(), &names, Port { protocol, number });
        matches!(decision, Decision::Denied(_))
    }
}
