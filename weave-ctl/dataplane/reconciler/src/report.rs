//! The parts of the report that come from the overlays.
//!
//! The node's report describes the control plane. `complete` adds what only the data plane knows:
//! traffic counters, learnt MAC addresses, next hops, and the state of the BPF programs and maps.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use nix::time::ClockId;
use weave_api_types::fastdp::{IPSEC, OpenVswitch, RefusedSource};
use weave_api_types::{FastDatapath, ProgramStatus, Report, Traffic, UnallowedAddress, Underlay};
use weave_common::{NextHop, ip_addr};
use weave_host_net::bridge::TAP;
use weave_host_net::ovs_devices::DATAPATH;
use weave_host_net::xfrm;
use weave_netlink::mac_text;
use weave_node::{NodeReport, ReportDetail, ReportedPath};
use weave_overlay::fastdp::datapath::Datapath;
use weave_overlay::{ovs, sleeve};
use weave_paths::FASTDP;
use weave_paths::sleeve::SLEEVE;
use weave_types::Now;
use weave_types::allowed::AllowedAddresses;
use weave_types::name::PeerName;
use weave_types::network::Networks;

use crate::Config;
use crate::fast_path::ActiveBackend;
use crate::overlays::Overlays;
use crate::ports::Ports;
use crate::routes::Routes;

/// Failures to read the fast path's state for a report. Without them, `doctor` would take the empty
/// lists for a sign of health.
#[derive(Default)]
pub(crate) struct ReadFailures(Vec<String>);

impl ReadFailures {
    /// Returns what has been read, or else notes the failure and returns nothing.
    fn note<T: Default>(&mut self, read: Result<T, impl std::fmt::Display>) -> T {
        read.unwrap_or_else(|error| {
            self.0
                .push(format!("cannot read the state of the fast path: {error:#}"));
            T::default()
        })
    }

    /// Returns the problem to report, if anything could not be read.
    pub(crate) fn first(self) -> Option<String> {
        self.0.into_iter().next()
    }
}

/// Returns the node's report with the state of the overlays. `veth` is the reason why new
/// containers get veth pairs.
pub(crate) fn complete(
    node: &NodeReport,
    config: &Config,
    now: Now,
    overlays: &Overlays,
    routes: &Routes,
    veth: Option<&str>,
    failures: &mut ReadFailures,
) -> Report {
    let mut report = node.report.clone();
    let known = node.report.router.peers.iter();
    let peers = PeerNameIndex {
        short_ids: &node.short_ids,
        nicknames: known.map(|peer| (&*peer.name, &*peer.nick_name)).collect(),
    };

    for (connection, path) in report.router.connections.iter_mut().zip(&node.paths) {
        if let Some((remote, path)) = connection.remote.as_mut().zip(*path) {
            remote.traffic = traffic(overlays, remote.name.parse().ok(), path);
        }
    }

    report.router.interface = match overlays.fastdp {
        Ok(ActiveBackend::Ovs(_)) => format!("{DATAPATH} (via ODP)"),
        Ok(ActiveBackend::Bpf(_)) => format!("{} (via BPF)", config.options.weave_bridge),
        Err(_) => format!("{TAP} (via TAP)"),
    };
    if node.detail == ReportDetail::All {
        report.router.macs = macs(overlays, config.name, &peers, failures);
    }

    let mut counters = counters(overlays, failures);
    report.sleeve = Some(
        match overlays.sleeve.as_ref().map(|sleeve| sleeve.engine()) {
            Ok(engine) => weave_api_types::Sleeve {
                problem: engine.error(),
                counters: counters.remove(SLEEVE).unwrap_or_default(),
            },
            Err(why) => weave_api_types::Sleeve {
                problem: Some(why.to_string()),
                ..Default::default()
            },
        },
    );

    let fast = report.fast_datapath.get_or_insert_default();
    let backend = overlays.fastdp.as_ref().map_err(|why| why.as_str());
    match backend.and_then(ActiveBackend::programs) {
        Ok(datapath) => add_programs(fast, datapath, now, failures),
        Err(why) => {
            fast.program = ProgramStatus {
                loaded: false,
                version: why.to_owned(),
            }
        }
    }

    if let Ok(backend) = backend {
        let underlays = underlays(overlays, routes);
        fast.interfaces = veth.map_or("netkit".to_owned(), |why| format!("veth ({why})"));
        fast.next_hops = next_hops(backend, &underlays, &peers, failures);
        fast.underlay = underlays.into_values().collect();
        fast.counters = counters.remove(FASTDP).unwrap_or_default();
        fast.ipsec_counters = counters.remove(IPSEC).unwrap_or_default();
        fast.open_vswitch = overlays.open_vswitch().map(open_vswitch);
    }

    report
}

/// Returns the underlay interfaces by index: those with BPF programs, or else those that the routes
/// lead through.
fn underlays(overlays: &Overlays, routes: &Routes) -> BTreeMap<u32, Underlay> {
    let mut underlays = BTreeMap::new();

    match overlays.programs().map(Datapath::underlays) {
        Some(all) => {
            for (index, underlay) in all.iter() {
                let (name, mtu) = (underlay.name.to_owned(), underlay.mtu);
                underlays.insert(*index, Underlay { name, mtu });
            }
        }
        None => {
            for route in routes.iter() {
                let (name, mtu) = (route.device.to_owned(), route.mtu);
                underlays.insert(route.ifindex, Underlay { name, mtu });
            }
        }
    }

    underlays
}

/// Returns, for each container, the last source address for which a frame of it was dropped.
pub(crate) fn refusals(
    node: &NodeReport,
    overlays: &Overlays,
    ports: &Ports,
    failures: &mut ReadFailures,
) -> Vec<RefusedSource> {
    let Some((datapath, now)) = overlays.programs().zip(ClockId::CLOCK_MONOTONIC.now().ok()) else {
        return Vec::new();
    };

    let all = failures.note(datapath.maps().refusals());
    all.into_iter()
        .filter_map(|(ifindex, refused): (u32, weave_common::RefusedFrame)| {
            let container = node.ports.get(&ifindex)?;
            let address = (refused.ip != [0; 2]).then(|| ip_addr(refused.ip));
            let holder = address.and_then(|address| node.owners.get(&address));
            let is_own_mac = datapath.sources().get(&ifindex)?.mac == refused.mac;

            // The frame was malformed or forwarded by a router. No address is at fault, so leave it
            // to the drop counters.
            if is_own_mac && (address.is_none() || holder == Some(container)) {
                return None;
            }

            Some(RefusedSource {
                container: container.clone(),
                address,
                mac: (!is_own_mac).then(|| mac_text(refused.mac)),
                holder: holder.cloned(),
                allowed: ports
                    .allowed(ifindex)
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                seconds_ago: Duration::from(now)
                    .saturating_sub(Duration::from_nanos(refused.time_ns))
                    .as_secs(),
            })
        })
        .collect()
}

/// Returns, for each host, the last address that it used without permission. Addresses that have
/// been allowed since are left out.
pub(crate) fn unallowed(
    node: &NodeReport,
    overlays: &Overlays,
    allowed: &AllowedAddresses,
    networks: &Networks,
    failures: &mut ReadFailures,
) -> Vec<UnallowedAddress> {
    let mut all = overlays
        .engine()
        .map(|engine| engine.unallowed())
        .unwrap_or_default();
    if let Some((datapath, now)) = overlays.programs().zip(ClockId::CLOCK_MONOTONIC.now().ok()) {
        for (id, refused) in failures.note(datapath.maps().unallowed()) {
            let age = Duration::from(now).saturating_sub(Duration::from_nanos(refused.time_ns));
            all.extend(
                node.short_ids
                    .get(&id)
                    .map(|host| (*host, ip_addr(refused.ip), age)),
            );
        }
    }

    all.retain(|(host, address, _)| !allowed.allows(*host, *address));
    all.sort();
    all.dedup_by_key(|(host, address, _)| (*host, *address));

    all.into_iter()
        .map(
            |(host, address, age): (PeerName, _, Duration)| UnallowedAddress {
                host: host.to_string(),
                address,
                owner: allowed.owner(address).map(|owner| owner.to_string()),
                is_gateway: networks.is_gateway(address),
                seconds_ago: age.as_secs(),
            },
        )
        .collect()
}

/// Returns the packet counters of the overlays that work, by overlay.
pub(crate) fn counters(
    overlays: &Overlays,
    failures: &mut ReadFailures,
) -> BTreeMap<&'static str, BTreeMap<String, u64>> {
    let fast = overlays
        .backend()
        .and_then(|backend| failures.note(backend.verdicts().map(Some)))
        .map(|counts| (FASTDP, counts.into_iter().map(named_count).collect()));

    let names = sleeve::counters::Counters::NAMES.into_iter();
    let slow = overlays
        .engine()
        .map(|engine| engine.counters().values())
        .map(|counts| (SLEEVE, names.zip(counts).map(named_count).collect()));

    let ipsec = overlays.backend().map(|_| {
        let counts = failures.note(xfrm::error_counters()).into_iter();
        let named =
            counts.map(|(name, count)| (format!("{}{name}", FastDatapath::DROP_PREFIX), count));
        (IPSEC, named.collect())
    });

    fast.into_iter().chain(slow).chain(ipsec).collect()
}

fn named_count((name, count): (&str, u64)) -> (String, u64) {
    (name.to_owned(), count)
}

/// Names of the peers.
struct PeerNameIndex<'a> {
    short_ids: &'a BTreeMap<u32, PeerName>,
    /// Nicknames by name.
    nicknames: BTreeMap<&'a str, &'a str>,
}

impl PeerNameIndex<'_> {
    fn nickname(&self, name: PeerName) -> String {
        let nickname = self.nicknames.get(name.to_string().as_str());
        nickname.copied().unwrap_or_default().to_owned()
    }
}

/// Returns the traffic counters of a neighbour, by overlay.
fn traffic(
    overlays: &Overlays,
    peer: Option<PeerName>,
    path: ReportedPath,
) -> BTreeMap<String, Traffic> {
    let fastdp = overlays
        .backend()
        .zip(path.fast_path)
        .and_then(|(backend, id)| backend.traffic(id.get()).ok())
        .map(|counts| Traffic {
            packets_in: counts.packets_in,
            bytes_in: counts.bytes_in,
            packets_out: counts.packets_out,
            bytes_out: counts.bytes_out,
        });
    let sleeve = overlays
        .engine()
        .and_then(|engine| engine.traffic(peer?))
        .map(|counts| Traffic {
            packets_in: counts.packets_in,
            bytes_in: counts.bytes_in,
            packets_out: counts.packets_out,
            bytes_out: counts.bytes_out,
        });

    [(FASTDP, fastdp), (SLEEVE, sleeve)]
        .into_iter()
        .filter_map(|(overlay, traffic)| Some((overlay.to_owned(), traffic?)))
        .collect()
}

/// Returns the learnt MAC addresses, sorted: those of the fast path, or those of sleeve if there is
/// no fast path.
fn macs(
    overlays: &Overlays,
    own: PeerName,
    peers: &PeerNameIndex<'_>,
    failures: &mut ReadFailures,
) -> Vec<weave_api_types::Mac> {
    let mut macs: Vec<_> = match (&overlays.fastdp, &overlays.sleeve) {
        (Ok(backend), _) => failures
            .note(backend.learnt_macs())
            .into_iter()
            .filter_map(|learnt| {
                let owner = match learnt.peer {
                    Some(id) => *peers.short_ids.get(&id)?,
                    None => own,
                };
                Some((learnt.mac, owner, learnt.age))
            })
            .collect(),
        (_, Ok(sleeve)) => sleeve
            .engine()
            .macs()
            .into_iter()
            .map(|known| (known.mac, known.peer, known.age))
            .collect(),
        _ => Vec::new(),
    };

    macs.sort();

    let now = SystemTime::now();
    macs.into_iter()
        .map(|(mac, owner, age): (_, PeerName, _)| weave_api_types::Mac {
            mac: mac_text(mac),
            name: owner.to_string(),
            nick_name: peers.nickname(owner),
            last_seen: weave_types::calendar::rfc3339(
                now.checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH),
            ),
        })
        .collect()
}

fn open_vswitch(backend: &ovs::OpenVswitch) -> OpenVswitch {
    let status = backend.status();
    OpenVswitch {
        datapath: DATAPATH.to_owned(),
        flows: status.flows as u64,
        max_flows: ovs::MAX_FLOWS as u64,
        hit: status.lookups.hit,
        missed: status.lookups.missed,
        lost: status.lookups.lost,
        overflows: status.overflows,
        repairs: status.repairs,
        problem: status.error,
    }
}

/// Fills in the fields about BPF programs and maps.
fn add_programs(
    fast: &mut FastDatapath,
    datapath: &Datapath,
    now: Now,
    failures: &mut ReadFailures,
) {
    let first = datapath.underlays().values().next();
    let xdp = first.map(|first| (first.xdp.mode(), first.xdp.reason.as_str()));
    let (mode, reason) = xdp.unwrap_or(("off", "no underlay interface in use yet"));
    fast.xdp = weave_api_types::Xdp {
        mode: mode.to_owned(),
        reason: reason.to_owned(),
    };

    fast.attach = datapath.mode().to_string();
    fast.program = ProgramStatus {
        loaded: true,
        version: weave_types::VERSION.to_owned(),
    };

    for fill in failures.note(datapath.maps().usage().map(Vec::from)) {
        fast.maps.push(weave_api_types::MapFill {
            name: fill.name.to_owned(),
            entries: fill.entries as u64,
            most: fill.capacity.into(),
        });
    }

    for (name, repaired) in datapath.repairs().iter() {
        fast.repairs.push(weave_api_types::MapRepairs {
            name: name.to_owned(),
            entries: repaired.entries,
            times: repaired.times,
            seconds_ago: (repaired.times > 0).then(|| now.saturating_sub(repaired.last).as_secs()),
        });
    }
}

fn next_hops(
    backend: &ActiveBackend,
    underlays: &BTreeMap<u32, Underlay>,
    peers: &PeerNameIndex<'_>,
    failures: &mut ReadFailures,
) -> Vec<weave_api_types::NextHop> {
    failures
        .note(backend.next_hops())
        .into_iter()
        .filter(|(_, hop)| hop.flags & (NextHop::USABLE | NextHop::SLEEVE) == NextHop::USABLE)
        .filter_map(|(id, hop): (u32, NextHop)| {
            let peer = peers.short_ids.get(&id)?;
            Some(weave_api_types::NextHop {
                peer: peer.to_string(),
                nick_name: peers.nickname(*peer),
                via: peers.short_ids.get(&hop.via).unwrap_or(peer).to_string(),
                address: SocketAddr::new(ip_addr(hop.remote_ip), hop.port).to_string(),
                interface: underlays
                    .get(&hop.ifindex)
                    .map_or("", |u| &u.name)
                    .to_owned(),
            })
        })
        .collect()
}
