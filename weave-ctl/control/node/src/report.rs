//! The node's part of the report. The daemon adds what only the kernel and its other parts know.
//!
//! `ReportSources` borrows the parts of the node and converts their state to the types of the API.
//! The resulting `NodeReport` also has the keys with which the daemon looks up the state of the
//! data path.

mod paths;
pub(crate) mod refused;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use weave_api_types::network::{AffectedHost, NamedNetwork, NetworkState};
use weave_api_types::v1::restore::RestoreProgress;
use weave_api_types::{
    Connection, ConnectionAttempt, FastDatapath, OverlayInUse, ProcessStatus, RemotePeerStatus,
    Report, Router, State, Transport,
};
use weave_ipam::allocator::CHANNEL;
use weave_mesh::ConnId;
use weave_mesh::core::Mesh;
use weave_mesh::events::MessageCount;
use weave_mesh::gossip::TOPOLOGY;
use weave_mesh::handshake::{CLASSIC, KEYS};
use weave_mesh::status::{ConnectionStatus, NextRetry};
use weave_mesh::summary::ConnectionSummary;
use weave_names::authority::NameAuthority;
use weave_names::entry::DnsEntryId;
use weave_paths::forwarding::Overlay;
use weave_paths::sleeve::SLEEVE;
use weave_paths::{FASTDP, PathStatus, Paths};
use weave_types::address::IpNetwork;
use weave_types::fallback::Fallback;
use weave_types::name::{PeerName, ShortId};
use weave_types::network::Networks;

use crate::parts::NodeGossip;
use crate::passwords::Keyring;
use crate::{Config, PeerIdentity, Time};

/// Level of detail of a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportDetail {
    /// Complete report.
    All,
    /// Data for the metrics only. Leaves out the large parts: connections of other peers, routes,
    /// MAC addresses and names. These grow with the square of the number of peers, or with the
    /// number of containers in the cluster.
    Metrics,
}

/// The node's report, plus the keys that the daemon needs to add data path statistics to it.
#[derive(Debug, Clone)]
pub struct NodeReport {
    pub report: Report,
    pub detail: ReportDetail,
    /// Data path keys for each connection in the report, in the same order. An entry is `None` if
    /// the connection has no path.
    pub paths: Vec<Option<ReportedPath>>,
    /// Peers by short ID.
    pub short_ids: BTreeMap<u32, PeerName>,
    /// Names of this host's containers, by the interface index of their port.
    pub ports: BTreeMap<u32, String>,
    /// Names of the containers of all hosts, by address; empty for [`ReportDetail::Metrics`].
    pub owners: BTreeMap<IpAddr, String>,
}

/// Keys under which the data path stores a neighbour's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedPath {
    pub conn: ConnId,
    /// Short ID, if the connection tries the fast path.
    pub fast_path: Option<ShortId>,
}

/// The parts of the node that a report reads, apart from those in `NodeGossip`.
pub(crate) struct ReportSources<'a> {
    pub(crate) time: Time,
    /// Time left on this host's lease, if it is an ephemeral host.
    pub(crate) lease_left: Duration,
    pub(crate) restore: Option<RestoreProgress>,
    pub(crate) config: &'a Config,
    pub(crate) identity: &'a PeerIdentity,
    pub(crate) paths: &'a Paths,
    pub(crate) keyring: &'a Keyring,
    /// Decides which names and addresses each host may publish. `None` without host keys.
    pub(crate) authority: Option<NameAuthority>,
    /// Reason why nothing can be saved.
    pub(crate) unsaved: Option<&'a str>,
}

impl ReportSources<'_> {
    pub(crate) fn report(&self, gossip: &mut NodeGossip, detail: ReportDetail) -> NodeReport {
        let ipv6_prefix = self.config.ipv6.map(|range| range.prefix().to_string());
        let ipam = gossip.addresses(self.time, |addresses, out| {
            addresses.allocator().report(out)
        });

        let (trust, around) = gossip.trust_with_surroundings(self.time);
        let mut cluster = trust.report(&around, self.lease_left);
        let ours = trust.credentials().cloned();
        if let Some(cluster) = cluster.as_mut()
            && detail == ReportDetail::All
            && let Some(authority) = &self.authority
        {
            cluster.refused = refused::RefusalCollector::of_this_host(&gossip.parts, authority);
        }

        let trees = (detail == ReportDetail::All).then(|| gossip.mesh.broadcast_routes());
        let trees = trees.unwrap_or_default().into_iter();
        let broadcast_routes = trees.map(|(source, tree)| weave_api_types::BroadcastRoute {
            source: source.to_string(),
            via: tree.to.iter().map(ToString::to_string).collect(),
        });

        let mesh = &gossip.mesh;
        let statuses = mesh.connections_status(self.time.now);
        let indirect_peers = self.indirect_peers(mesh, &statuses);
        let statuses = statuses.into_iter().filter(|status| !status.is_over_udp);
        let (connections, paths) = statuses
            .map(|status| self.connection(gossip, status))
            .unzip();

        let is_locked = ours.as_ref().is_some_and(|ours| ours.is_locked());

        let report = Report {
            ready: true,
            version: weave_types::VERSION.to_owned(),
            router: Router {
                protocol_min_version: if is_locked { KEYS } else { CLASSIC },
                protocol_max_version: if ours.is_some() { KEYS } else { CLASSIC },
                connections,
                indirect_peers,
                idle_peers: self.idle_peers(mesh),
                broadcast_routes: broadcast_routes.collect(),
                ..self.router(mesh, detail)
            },
            cluster,
            ipam: ipam.map(|ipam| weave_api_types::Ipam {
                ipv6_prefix,
                ..ipam
            }),
            dns: self.dns(gossip, detail),
            policy: gossip.parts.policy.report(),
            networks: networks(gossip),
            gossip: Some(traffic(gossip)),
            fast_datapath: Some(self.fast_datapath()),
            process: Some(self.process_status(gossip)),
            ..Report::default()
        };

        let short_ids = mesh
            .peers()
            .filter_map(|peer| Some((mesh.short_id_of(peer.name)?.get().into(), peer.name)));
        let owners = (detail == ReportDetail::All)
            .then(|| gossip.parts.policy.container_names())
            .into_iter()
            .flatten()
            .map(|((_, address), name)| (address, name.to_owned()));

        NodeReport {
            report,
            detail,
            ports: gossip.parts.policy.ports().names(),
            owners: owners.collect(),
            paths,
            short_ids: short_ids.collect(),
        }
    }

    /// Returns the fast path's settings. The daemon adds its state in the kernel.
    fn fast_datapath(&self) -> FastDatapath {
        let mtu = self.paths.mtu();
        FastDatapath {
            is_disabled: self.config.paths.no_fastdp == Some(Fallback::Disabled),
            mtu: weave_api_types::OverlayMtu {
                bytes: mtu.bytes(),
                reason: mtu.reason().to_owned(),
            },
            ..FastDatapath::default()
        }
    }

    /// Returns what the node knows about the daemon process, mainly the health of its saved state.
    fn process_status(&self, gossip: &NodeGossip) -> ProcessStatus {
        let waits_for_ring = gossip
            .allocator()
            .is_some_and(|allocator| !allocator.has_ring());
        let is_data_lost =
            self.identity.had_ring && self.identity.renamed.is_none() && waits_for_ring;

        ProcessStatus {
            unsaved: self.unsaved.map(str::to_owned),
            connection_limit: self.config.conn_limit as u64,
            is_data_lost,
            restore: self.restore.clone(),
            problems: is_data_lost
                .then(|| weave_api_types::waiting::DATA_LOST.to_owned())
                .into_iter()
                .collect(),
            ..ProcessStatus::default()
        }
    }

    fn router(&self, mesh: &Mesh, detail: ReportDetail) -> Router {
        let all = detail == ReportDetail::All;
        let now = self.time.now;

        let peers = mesh.peers().map(|peer| weave_api_types::Peer {
            name: peer.name.to_string(),
            nick_name: peer.nickname.clone(),
            uid: peer.uid,
            short_id: peer.short_id.map_or(0, ShortId::get),
            version: peer.version,
            connections: peer
                .connections
                .iter()
                .take_while(|_| all)
                .map(|link| peer_connection(mesh, link))
                .collect(),
        });

        let routes = mesh.unicast_routes().take_while(|_| all);
        let unicast_routes = routes.map(|(dest, via)| weave_api_types::UnicastRoute {
            dest: dest.to_string(),
            via: via.map_or_else(|| "00:00:00:00:00:00".to_owned(), |via| via.to_string()),
        });

        let collisions = mesh
            .collisions(now)
            .map(|collision| weave_api_types::PeerNameCollision {
                name: self.identity.name.to_string(),
                nick_name: collision.nickname.clone(),
                address: collision.address.map(|a| a.to_string()).unwrap_or_default(),
                seconds_ago: now.saturating_sub(collision.last).as_secs(),
                outcome: collision.outcome.to_string(),
                resolves_itself: collision.outcome.resolves_itself(),
            });

        let overlays = self.config.paths.overlays().into_iter();
        let diagnostics = overlays.map(|overlay| match overlay {
            FASTDP => (FASTDP.to_owned(), json!({ "Vports": null, "Flows": null })),
            _ => (SLEEVE.to_owned(), Value::Null),
        });

        Router {
            protocol: "weave".to_owned(),
            encryption: self.config.paths.is_encrypted,
            password_change: self.keyring.progress(),
            peer_discovery: self.config.discovery,
            public_addresses: mesh.public_addresses(),
            name: self.identity.name.to_string(),
            nick_name: nickname_or_empty(mesh, self.identity.name),
            port: self.config.paths.port,
            peers: peers.collect(),
            unicast_routes: unicast_routes.collect(),
            termination_count: mesh.termination_count(),
            targets: mesh.targets().map(str::to_owned).collect(),
            unresolved: mesh
                .unresolved()
                .map(|(target, error)| (target.to_owned(), error.map(str::to_owned)))
                .collect(),
            overlay_diagnostics: diagnostics.collect(),
            paths: self.path_tables(mesh),
            translated_addresses: self.paths.translated_addresses().into_iter().collect(),
            renamed: self.identity.renamed.clone(),
            collisions: collisions.collect(),
            ..Router::default()
        }
    }

    /// Describes a connection or connection attempt, without the details of its overlay.
    fn connection_summary(
        &self,
        gossip: &NodeGossip,
        status: &ConnectionStatus,
        path: Option<&PathStatus>,
    ) -> Connection {
        let wait = match status.retry {
            Some(NextRetry::In(wait)) => Some(wait),
            _ => None,
        };
        let error = status
            .error
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default();

        let info = match (status.state, &status.remote) {
            (State::Established | State::Pending, Some((name, nickname))) => {
                let (sealed, overlay) = path.map_or((None, "none"), |p| (p.sealed, p.name));
                Connection::peer_info(sealed, overlay, &format!("{name}({nickname})"))
            }
            (State::Failed, _) => Connection::failed_info(
                &error,
                wait.map(|wait| UNIX_EPOCH + Duration::from_millis(self.time.unix_ms) + wait),
            ),
            (State::Retrying, _) => error,
            _ => String::new(),
        };

        Connection {
            address: status.address.to_string(),
            outbound: status.outbound,
            state: status.state,
            info,
            attrs: None,
            remote: None,
            attempt: status.error.as_ref().map(|error| ConnectionAttempt {
                error: error.to_string(),
                code: error.kind,
                peer: gossip
                    .mesh
                    .remembered_at(status.address)
                    .map(|peer| peer.to_string()),
                retry_seconds: wait.map(|wait| wait.as_secs()),
            }),
        }
    }

    /// Describes a connection in full. Also returns its keys in the data path, if it has a path.
    fn connection(
        &self,
        gossip: &NodeGossip,
        status: ConnectionStatus,
    ) -> (Connection, Option<ReportedPath>) {
        let peer = status.remote.as_ref().map(|(name, _)| *name);
        let path = peer.and_then(|peer| self.paths.status(self.time.now, peer));
        let mut connection = self.connection_summary(gossip, &status, path.as_ref());

        let (Some(conn), Some((name, nickname)), Some(path)) = (status.conn, status.remote, path)
        else {
            return (connection, None);
        };

        // Show address allocation conflicts on the connection. Weave Net closes the connection
        // after such a conflict, so this is where users look for it.
        let conflict = gossip
            .allocator()
            .and_then(|allocator| allocator.conflicts().find(|conflict| conflict.peer == name));
        let failure = path
            .failure
            .as_ref()
            .map(|why| format!("no overlay works: {why}"));
        if failure.is_some() {
            connection.state = State::Pending;
        }

        let mut reason = failure.or_else(|| path.detour.clone());
        if reason.is_none() && path.name != FASTDP {
            reason = path.fallback.as_ref().map(ToString::to_string);
        }
        let transport = path.bypasses_stack.map(|bypasses| {
            if bypasses {
                Transport::Bypass
            } else {
                Transport::Stack
            }
        });

        let password = self.keyring.password_of(conn);
        let mut remote = self.remote(name, nickname, path.clone());
        if path.failure.is_none() {
            self.add_other_route(&mut remote, &gossip.mesh, name, status.address.ip());
        }

        let attrs = [
            ("name", json!(path.name)),
            ("mtu", json!(path.mtu)),
            ("mtu-limited", json!(path.mtu_limited)),
            ("encrypted", json!(path.sealed.filter(|sealed| *sealed))),
            ("reason", json!(reason)),
            (
                "via",
                json!(remote.relay.as_ref().map(|relay| &relay.nick_name)),
            ),
            ("path-address", json!(remote.path_address)),
            (
                Transport::ATTRIBUTE,
                json!(transport.map(Transport::as_str)),
            ),
            ("password", json!(password.and_then(|how| how.as_str()))),
            ("conflict", json!(conflict.map(|conflict| &conflict.text))),
        ];
        let attrs = attrs.into_iter().filter(|(_, value)| !value.is_null());
        connection.attrs = Some(attrs.map(|(key, value)| (key.to_owned(), value)).collect());

        let fast_path = if path.has_fast_path {
            gossip.mesh.short_id_of(name)
        } else {
            None
        };
        connection.remote = Some(remote);
        (connection, Some(ReportedPath { conn, fast_path }))
    }

    fn remote(&self, name: PeerName, nick_name: String, path: PathStatus) -> RemotePeerStatus {
        RemotePeerStatus {
            name: name.to_string(),
            nick_name,
            implementation: path.implementation,
            mtu: path.remote_mtu,
            ipv6_prefix: path.ipv6_prefix,
            path_mtu: path.path_mtu,
            overlay: match path.overlay {
                Some(Overlay::Fastdp) => OverlayInUse::Fastdp,
                Some(Overlay::Sleeve) => OverlayInUse::Sleeve,
                None => OverlayInUse::None,
            },
            overlay_seconds: self.time.now.saturating_sub(path.since).as_secs(),
            is_over_tcp: path.is_over_tcp,
            needs_daemon: path.needs_daemon,
            fallback: path.fallback,
            failure: path.failure,
            ..RemotePeerStatus::default()
        }
    }

    fn dns(&self, gossip: &NodeGossip, detail: ReportDetail) -> Option<weave_api_types::Dns> {
        let names = gossip.parts.names.as_ref()?.names();
        let mut dns = weave_api_types::Dns {
            domain: names.domain().to_owned(),
            ..weave_api_types::Dns::default()
        };

        if detail == ReportDetail::Metrics {
            let own_live = names
                .names()
                .filter(|(id, state)| id.origin() == self.identity.name && state.tombstone == 0);
            dns.own_live = Some(own_live.count());
            return Some(dns);
        }

        let containers = gossip.parts.policy.container_names();
        // Include the names on networks that this host has not joined, although its DNS server
        // doesn't serve them. `compose setup` must see where services run before it joins their
        // networks.
        let networks = gossip.networks();

        for (id, state) in names.names_including(|id| self.is_on_unjoined_network(&networks, id)) {
            let container = containers.get(&(id.origin(), id.ip()));
            dns.entries.push(weave_api_types::DnsEntry {
                hostname: id.hostname().to_owned(),
                origin: id.origin().to_string(),
                container_id: id.container().to_owned(),
                container_name: container.map(|name| (*name).to_owned()),
                namespace: id.scope().project().map(str::to_owned),
                network: id.tags().network.map(|network| network.name.to_string()),
                address: id.ip().to_string(),
                version: state.version,
                tombstone: state.tombstone,
            });
        }

        drop_redundant_tombstones(&mut dns.entries);
        Some(dns)
    }

    /// Returns whether a DNS entry is on a network that its publisher uses but this host has not
    /// joined. Entries for projects that the publisher may not run are excluded.
    fn is_on_unjoined_network(&self, networks: &Networks, id: &DnsEntryId) -> bool {
        let entry = id
            .tags()
            .network
            .and_then(|network| networks.named(network.name.as_str()));
        let host = self
            .authority
            .as_ref()
            .and_then(|all| all.members.get(id.origin()));
        let is_in_scope = id
            .scope()
            .project()
            .is_none_or(|project| host.is_some_and(|host| host.may_run(project)));

        is_in_scope
            && entry.is_some_and(|entry| {
                !networks.applies(entry) && entry.users.iter().any(|user| user.peer == id.origin())
            })
    }
}

fn nickname_or_empty(mesh: &Mesh, name: PeerName) -> String {
    mesh.peer(name).map_or("", |peer| &peer.nickname).to_owned()
}

fn peer_connection(mesh: &Mesh, link: &ConnectionSummary) -> weave_api_types::PeerConnection {
    weave_api_types::PeerConnection {
        name: link.name.to_string(),
        nick_name: nickname_or_empty(mesh, link.name),
        address: link.remote_addr.clone(),
        outbound: link.outbound,
        established: link.established,
    }
}

/// Removes tombstones that would look like duplicates of another entry. A name gets a new entry
/// when its tags change, such as while its container stops, but the report doesn't show tags.
fn drop_redundant_tombstones(entries: &mut Vec<weave_api_types::DnsEntry>) {
    let mut shown: BTreeSet<_> = entries
        .iter()
        .filter(|entry| entry.tombstone == 0)
        .map(dns_entry_key)
        .collect();
    entries.retain(|entry| entry.tombstone == 0 || shown.insert(dns_entry_key(entry)));
}

fn dns_entry_key(entry: &weave_api_types::DnsEntry) -> [String; 4] {
    [
        &entry.hostname,
        &entry.origin,
        &entry.container_id,
        &entry.address,
    ]
    .map(String::clone)
}

fn volume(sent: MessageCount) -> weave_api_types::MessageVolume {
    weave_api_types::MessageVolume {
        messages: sent.messages,
        bytes: sent.bytes,
    }
}

/// Returns the counters of gossip.
fn traffic(gossip: &NodeGossip) -> weave_api_types::Gossip {
    let refused = gossip.mesh.counters();
    let channels = gossip.mesh.gossip_traffic().map(|(name, traffic)| {
        let sent = traffic
            .sent()
            .map(|(kind, sent)| (kind.to_owned(), volume(sent)));
        let channel = weave_api_types::GossipChannelStats {
            sent: sent.into(),
            received: volume(traffic.received),
            skipped: match (name, gossip.allocator()) {
                (TOPOLOGY, _) => refused.topology_messages_skipped,
                (CHANNEL, Some(allocator)) => allocator.messages_skipped(),
                _ => 0,
            },
        };
        (name.to_owned(), channel)
    });

    weave_api_types::Gossip {
        channels: channels.collect(),
        refused: refused.named().map(|(why, n)| (why.to_owned(), n)).into(),
    }
}

fn networks(gossip: &NodeGossip) -> Vec<NamedNetwork> {
    let names = LazyCell::new(|| gossip.parts.policy.container_names());

    let mut networks = Vec::new();
    for entry in gossip.networks().all() {
        let subnet = entry.network.subnet;
        let state = NetworkState::from(entry.state);
        let mut affected = Vec::new();
        if state != NetworkState::Active {
            affected.extend(entry.users.iter().map(|user| {
                let subnet: IpNetwork = subnet.into();
                let inside =
                    names.range((user.peer, subnet.network())..=(user.peer, subnet.broadcast()));
                AffectedHost {
                    peer: user.peer.to_string(),
                    containers: inside.map(|(_, name)| (*name).to_owned()).collect(),
                }
            }));
        }

        networks.push(NamedNetwork {
            name: entry.network.name.to_string(),
            subnet,
            internal: entry.network.internal,
            state,
            affected,
        });
    }

    networks
}
