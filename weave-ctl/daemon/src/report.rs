//! Report of the daemon's state for `/report`, `/status` and `/metrics`.

mod fast_path;

use std::collections::BTreeMap;
use std::time::SystemTime;

use nix::sys::resource::Resource;
use serde_json::{Value, json};
use weave_api::http::status::Detail;
use weave_ipam::allocator::CHANNEL;
use weave_mesh::ConnId;
use weave_mesh::channel::ChannelContext;
use weave_mesh::channel_traffic::ChannelTraffic;
use weave_mesh::events::Sent;
use weave_mesh::gossip::TOPOLOGY;
use weave_mesh::status::{ConnectionStatus, Retry};
use weave_net::bridge::TAP;
use weave_net::mac_text;
use weave_net::openvswitch::devices::DATAPATH;
use weave_overlay::forwarding::Overlay;
use weave_overlay::sleeve;
use weave_paths::sleeve::SLEEVE;
use weave_paths::switch::FASTDP;
use weave_report::{Attempt, Connection, Process, Remote, Report, Router, State};
use weave_types::name::{PeerName, ShortId};

use super::core::unix_now;
use super::core::{Daemon, GossipChannels};
use super::neighbours::Neighbour;
use super::option_warnings::absent_addresses;

/// Supported version of the mesh protocol (wire.md 1.7).
const PROTOCOL: u8 = 2;

/// Returns the name of the overlay in use, or of the one that is tried first.
fn overlay_in_use(neighbour: &Neighbour) -> &'static str {
    match (neighbour.switch.overlay(), neighbour.switch.fastdp()) {
        (Some(Overlay::Fastdp), _) | (None, Some(_)) => FASTDP,
        (Some(Overlay::Sleeve), _) | (None, None) => SLEEVE,
    }
}

impl Daemon {
    pub(super) fn report(&mut self, detail: Detail) -> Report {
        let now = self.now();
        let report = |channels: &mut GossipChannels, out: &mut dyn ChannelContext| {
            channels.ipam.as_ref().map(|ipam| ipam.report(out))
        };
        // The report sends no messages, so its outputs are empty.
        let (ipam, _) = self
            .mesh
            .with_context(now, unix_now(), CHANNEL, &mut self.channels, report);
        let ipv6_prefix = self.options.ipv6().map(|range| range.prefix().to_string());
        let ipam = ipam.map(|ipam| weave_report::Ipam { ipv6_prefix, ..ipam });
        Report {
            host_addresses: self.host.exposure.status(),
            services: Vec::new(),
            ready: true,
            version: weave_types::VERSION.to_owned(),
            version_check: weave_report::VersionCheck::default(),
            router: self.router(detail),
            ipam,
            dns: self.dns(detail),
            proxy: None,
            policy: None,
            plugin: None,
            fast_datapath: Some(self.fast_datapath()),
            sleeve: Some(self.sleeve()),
            gossip: Some(self.gossip()),
            repairs: self.host.repair_log.report(now),
            process: Some(self.process()),
        }
    }

    fn collisions(&self) -> Vec<weave_report::Collision> {
        let now = self.now();
        let seen = self.mesh.collisions(now);
        seen.map(|collision| weave_report::Collision {
            name: self.local.name.to_string(),
            nick_name: collision.nickname.clone(),
            address: collision.address.map(|a| a.to_string()).unwrap_or_default(),
            seconds_ago: now.saturating_sub(collision.last).as_secs(),
            outcome: collision.outcome.clone(),
        })
        .collect()
    }

    fn nickname(&self, name: PeerName) -> String {
        self.mesh
            .peer(name)
            .map(|peer| peer.nickname.clone())
            .unwrap_or_default()
    }

    fn router(&mut self, detail: Detail) -> Router {
        let all = detail == Detail::All;
        let broadcast_routes = match detail {
            Detail::All => self.mesh.broadcast_routes(),
            Detail::Metrics => BTreeMap::new(),
        };
        let overlays = &self.overlays;
        let fastdp = overlays.fastdp.as_ref().ok();
        let fastdp = fastdp.map(|_| ("fastdp".to_owned(), json!({ "Vports": null, "Flows": null })));
        let sleeve = overlays
            .sleeve
            .as_ref()
            .ok()
            .map(|_| ("sleeve".to_owned(), Value::Null));
        Router {
            protocol: "weave".to_owned(),
            protocol_min_version: PROTOCOL,
            protocol_max_version: PROTOCOL,
            encryption: self.encryption.has_password(),
            password_change: self.password_change(),
            peer_discovery: self.options.discovery,
            name: self.local.name.to_string(),
            nick_name: self.nickname(self.local.name),
            port: self.options.port,
            peers: self.peers(all),
            unicast_routes: self
                .mesh
                .unicast_routes()
                .filter(|_| all)
                .map(|(dest, via)| weave_report::UnicastRoute {
                    dest: dest.to_string(),
                    via: via.map_or_else(|| "00:00:00:00:00:00".to_owned(), |via| via.to_string()),
                })
                .collect(),
            broadcast_routes: broadcast_routes
                .into_iter()
                .map(|(source, tree)| weave_report::BroadcastRoute {
                    source: source.to_string(),
                    via: tree.to.iter().map(ToString::to_string).collect(),
                })
                .collect(),
            connections: self.connections(),
            termination_count: self.mesh.termination_count(),
            targets: self.mesh.targets().map(str::to_owned).collect(),
            unresolved: self
                .mesh
                .unresolved()
                .map(|(target, error)| (target.to_owned(), error.map(str::to_owned)))
                .collect(),
            overlay_diagnostics: fastdp.into_iter().chain(sleeve).collect(),
            trusted_subnets: self.options.trusted_subnets.texts().collect(),
            interface: match self.overlays.fastdp {
                Ok(_) if overlays.open_vswitch().is_some() => format!("{DATAPATH} (via ODP)"),
                Ok(_) => format!("{} (via BPF)", self.options.bridge),
                Err(_) => format!("{TAP} (via TAP)"),
            },
            capture_stats: BTreeMap::new(),
            macs: if all { self.macs() } else { Vec::new() },
            renamed: self.local.identity.renamed.clone(),
            peers_behind: self.options.peers_behind.texts().collect(),
            collisions: self.collisions(),
        }
    }

    fn peers(&self, all: bool) -> Vec<weave_report::Peer> {
        let connection = |c: &weave_mesh::summary::ConnectionSummary| weave_report::PeerConnection {
            name: c.name.to_string(),
            nick_name: self.nickname(c.name),
            address: c.remote_addr.clone(),
            outbound: c.outbound,
            established: c.established,
        };
        self.mesh
            .peers()
            .map(|peer| weave_report::Peer {
                name: peer.name.to_string(),
                nick_name: peer.nickname.clone(),
                uid: peer.uid,
                short_id: peer.short_id.map_or(0, ShortId::get),
                version: peer.version,
                connections: peer.connections.iter().filter(|_| all).map(connection).collect(),
            })
            .collect()
    }

    fn connections(&self) -> Vec<Connection> {
        self.mesh
            .connections_status(self.now())
            .into_iter()
            .map(|status| self.connection(status))
            .collect()
    }

    fn connection(&self, status: ConnectionStatus) -> Connection {
        let ConnectionStatus {
            address,
            outbound,
            state,
            error,
            retry,
            remote,
            conn,
        } = status;
        let attempt = error.as_ref().map(|error| Attempt {
            error: error.clone(),
            retry_seconds: match retry {
                Some(Retry::In(wait)) => Some(wait.as_secs()),
                _ => None,
            },
        });
        let error = error.unwrap_or_default();
        let neighbour = conn.and_then(|conn| self.neighbours.get(conn));
        let overlay = neighbour.map_or("none", overlay_in_use);
        let info = |(name, nick): &(PeerName, String)| {
            let sealed = neighbour.and_then(|neighbour| neighbour.sealed);
            Connection::peer_info(sealed, overlay, &format!("{name}({nick})"))
        };
        let info = match state {
            State::Established | State::Pending => remote.as_ref().map(info).unwrap_or_default(),
            State::Failed => {
                let at = match retry {
                    Some(Retry::In(wait)) => Some(SystemTime::now() + wait),
                    _ => None,
                };
                Connection::failed_info(&error, at)
            }
            State::Retrying => error,
            State::Connecting => String::new(),
        };
        let mut attrs = neighbour.map(|neighbour| self.attrs(neighbour, overlay));
        let password = conn.and_then(|conn| self.password_of(conn)?.as_str());
        if let Some((attrs, password)) = attrs.as_mut().zip(password) {
            attrs.insert("password".to_owned(), json!(password));
        }
        // Weave Net closes a connection after an address allocation conflict, so users look for the conflict here.
        let conflict = remote.as_ref().and_then(|(peer, _)| {
            let mut conflicts = self.channels.ipam.as_ref()?.conflicts();
            conflicts.find(|conflict| conflict.peer == *peer)
        });
        if let Some((attrs, conflict)) = attrs.as_mut().zip(conflict) {
            attrs.insert("conflict".to_owned(), json!(conflict.text));
        }
        let remote = remote.zip(neighbour).map(|((name, nick), neighbour)| Remote {
            round_trip_micros: conn
                .and_then(|conn| self.transport.connections.round_trip(conn))
                .and_then(|time| u64::try_from(time.as_micros()).ok()),
            traffic: self.traffic(conn, neighbour),
            ..self.remote(name, nick, neighbour)
        });
        Connection {
            address: address.to_string(),
            outbound,
            state,
            info,
            attrs,
            remote,
            attempt,
        }
    }

    /// Returns the traffic counters of a neighbour, by overlay.
    fn traffic(
        &self,
        conn: Option<ConnId>,
        neighbour: &Neighbour,
    ) -> BTreeMap<String, weave_report::Traffic> {
        let datapath = self.overlays.fastdp.as_ref().ok();
        let datapath = datapath.filter(|_| neighbour.switch.fastdp().is_some());
        let id = self.mesh.short_id_of(neighbour.remote);
        let fastdp = datapath
            .zip(id)
            .and_then(|(datapath, id)| datapath.traffic(id.get()).ok());
        let fastdp = fastdp.map(|traffic| weave_report::Traffic {
            packets_in: traffic.packets_in,
            bytes_in: traffic.bytes_in,
            packets_out: traffic.packets_out,
            bytes_out: traffic.bytes_out,
        });
        let engine = self.overlays.sleeve.as_ref().ok();
        let sleeve = engine.zip(conn).and_then(|(engine, conn)| engine.traffic(conn));
        let sleeve = sleeve.map(|traffic| weave_report::Traffic {
            packets_in: traffic.packets_in,
            bytes_in: traffic.bytes_in,
            packets_out: traffic.packets_out,
            bytes_out: traffic.bytes_out,
        });
        [(FASTDP, fastdp), (SLEEVE, sleeve)]
            .into_iter()
            .filter_map(|(overlay, traffic)| Some((overlay.to_owned(), traffic?)))
            .collect()
    }

    fn gossip(&self) -> weave_report::Gossip {
        let volume = |sent: Sent| weave_report::Volume {
            messages: sent.messages,
            bytes: sent.bytes,
        };
        let refused = self.mesh.counters();
        let skipped = |channel| match (channel, &self.channels.ipam) {
            (TOPOLOGY, _) => refused.topology_messages_skipped,
            (CHANNEL, Some(ipam)) => ipam.messages_skipped(),
            _ => 0,
        };
        let channel = |(name, traffic): (&'static str, &ChannelTraffic)| {
            let sent = traffic.sent().map(|(kind, sent)| (kind.to_owned(), volume(sent)));
            let channel = weave_report::Channel {
                sent: sent.into(),
                received: volume(traffic.received),
                skipped: skipped(name),
            };
            (name.to_owned(), channel)
        };
        weave_report::Gossip {
            channels: self.mesh.gossip_traffic().map(channel).collect(),
            refused: refused.named().map(|(why, n)| (why.to_owned(), n)).into(),
        }
    }

    fn remote(&self, name: PeerName, nick_name: String, neighbour: &Neighbour) -> Remote {
        let overlay = match neighbour.switch.overlay() {
            None => "none",
            Some(Overlay::Fastdp) => FASTDP,
            Some(Overlay::Sleeve) => SLEEVE,
        };
        Remote {
            name: name.to_string(),
            nick_name,
            implementation: neighbour.implementation.clone(),
            mtu: neighbour.remote_mtu,
            ipv6_prefix: neighbour.ipv6_prefix.clone(),
            path_mtu: {
                let tested = neighbour.switch.path_mtu().map(u32::from);
                let known = neighbour.route.as_ref().map(|route| route.mtu);
                known.into_iter().chain(tested).min()
            },
            overlay: overlay.to_owned(),
            overlay_seconds: self.now().saturating_sub(neighbour.since).as_secs(),
            fallback: neighbour.reason().filter(|_| overlay != FASTDP),
            ..Remote::default()
        }
    }

    fn process(&self) -> Process {
        let (limit, _) = nix::sys::resource::getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
        let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        Process {
            pid: std::process::id(),
            uptime_seconds: self.started.elapsed().as_secs(),
            restarts: self.restarts,
            data_dir: self.options.paths.data_dir.display().to_string(),
            unsaved: self.storage.store.write_failure().map(|failure| failure.why),
            open_files: open as u64,
            open_files_limit: limit,
            connection_limit: self.options.conn_limit as u64,
            trouble: self
                .failures
                .current()
                .chain(absent_addresses(&self.options))
                .chain(weave_net::time_limit::reached().iter().map(ToString::to_string))
                .chain(self.data_loss_warning())
                .collect(),
        }
    }

    /// Returns the `Attrs` of a connection (control.md 3.4), including the reason why it does not use the fast path.
    fn attrs(&self, neighbour: &Neighbour, overlay: &str) -> BTreeMap<String, Value> {
        let mut attrs: BTreeMap<String, Value> = [("name".to_owned(), json!(overlay))].into();
        let mtu = match neighbour.sleeve_limits(self.mtu.bytes) {
            Some(limits) if overlay == SLEEVE => limits.mtu.into(),
            _ => neighbour.mtu(self.mtu.bytes),
        };
        attrs.insert("mtu".to_owned(), json!(mtu));
        if let Some(why) = neighbour
            .mtu_limit_reason(self.mtu.bytes)
            .filter(|_| overlay == FASTDP)
        {
            attrs.insert("narrow".to_owned(), json!(why));
        }
        if [SLEEVE, FASTDP].contains(&overlay) && neighbour.is_encrypted() {
            attrs.insert("encrypted".to_owned(), json!(true));
        }
        if let Some(reason) = neighbour.reason().filter(|_| overlay != FASTDP) {
            attrs.insert("reason".to_owned(), json!(reason));
        }
        attrs
    }

    /// Returns the learnt MAC addresses, sorted: those of the fast path, or those of sleeve if there is no fast path.
    fn macs(&self) -> Vec<weave_report::Mac> {
        let now = SystemTime::now();
        let entry = |mac, owner: PeerName, age| weave_report::Mac {
            mac: mac_text(mac),
            name: owner.to_string(),
            nick_name: self.nickname(owner),
            last_seen: weave_types::calendar::rfc3339(now.checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH)),
        };
        let mut macs: Vec<weave_report::Mac> = match (&self.overlays.fastdp, &self.overlays.sleeve) {
            (Ok(datapath), _) => {
                let learnt = datapath.learnt_macs().unwrap_or_default();
                let entries = learnt.into_iter().filter_map(|learnt| {
                    let owner = match learnt.peer {
                        None => self.local.name,
                        Some(id) => self.mesh.short_id_owner(ShortId::new(id.into())?)?,
                    };
                    Some(entry(learnt.mac, owner, learnt.age))
                });
                entries.collect()
            }
            (_, Ok(engine)) => {
                let known = engine.macs().into_iter();
                known
                    .map(|known| entry(known.mac, known.peer, known.age))
                    .collect()
            }
            _ => Vec::new(),
        };
        macs.sort_by(|a, b| a.mac.cmp(&b.mac));
        macs
    }

    fn sleeve(&self) -> weave_report::Sleeve {
        let engine = match &self.overlays.sleeve {
            Ok(engine) => engine,
            Err(why) => {
                return weave_report::Sleeve {
                    trouble: Some(why.clone()),
                    ..weave_report::Sleeve::default()
                };
            }
        };
        let counters = engine.counters();
        weave_report::Sleeve {
            trouble: engine.error(),
            counters: sleeve::counters::Counters::NAMES
                .iter()
                .map(|n| (*n).to_owned())
                .zip(counters.values())
                .collect(),
        }
    }
}
