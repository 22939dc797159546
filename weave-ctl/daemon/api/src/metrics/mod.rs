//! Metrics in the text format of Prometheus (control.md 3.5), both Weave Net's and additional ones.
//!
//! `render` turns a report of the daemon into one page. Each of the other functions adds the metric
//! families for one section of the report.

mod membership;
mod page;
mod policy;
mod process;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use page::MetricsPage;
use weave_api_types::network::count_by_state;
use weave_api_types::{FastDatapath, Gossip, Ipam, OverlayInUse, Report, State};
use weave_types::path_table::PathHealth;

const COUNTER: &str = "counter";
const GAUGE: &str = "gauge";

/// Renders all metrics of a report.
#[must_use]
pub(crate) fn render(report: &Report) -> String {
    let mut page = MetricsPage::default();
    process::process(&mut page);
    if let Some(process) = &report.process {
        let help = "1 while nothing can be saved: the disk is full, read-only or failing.";
        page.gauge(
            "weave_disk_refuses",
            help,
            u8::from(process.unsaved.is_some()),
        );
    }

    router(&mut page, report);
    neighbours(&mut page, report);
    fallbacks(&mut page, report);
    paths(&mut page, report);

    dns(&mut page, report);

    if let Some(fastdp) = &report.fast_datapath {
        fast_datapath(&mut page, fastdp);
    }

    sleeve(&mut page, report);
    repairs(&mut page, report);

    if let Some(policy_report) = &report.policy {
        policy::policy(&mut page, policy_report);
    }

    networks(&mut page, report);

    if let Some(cluster) = &report.cluster {
        membership::membership(&mut page, cluster);
    }

    if !report.services.is_empty() {
        let help =
            "Errors of a service of 'weave service', and addresses of its targets that are down.";
        let counts = report
            .services
            .iter()
            .map(|service| (service.listen.as_str(), service.problems().count() as u64));
        page.labelled("weave_service_problems", help, GAUGE, "port", counts);
    }

    if let Some(gossip_report) = &report.gossip {
        gossip(&mut page, gossip_report);
    }
    if let Some(ipam_report) = &report.ipam {
        ipam(&mut page, ipam_report);
    }

    page.text
}

fn dns(page: &mut MetricsPage, report: &Report) {
    let Some(dns) = &report.dns else {
        return;
    };

    let us = &report.router.name;
    let count = dns.own_live.unwrap_or_else(|| {
        dns.entries
            .iter()
            .filter(|entry| entry.tombstone == 0 && entry.origin == *us)
            .count()
    });
    page.gauge("weave_dns_entries", "Number of DNS entries.", count);

    let queries = dns
        .queries
        .iter()
        .map(|(outcome, n)| (outcome.as_str(), *n));
    let help = "DNS queries by outcome.";
    page.labelled("weave_dns_queries_total", help, COUNTER, "outcome", queries);
}

fn sleeve(page: &mut MetricsPage, report: &Report) {
    let Some(sleeve) = &report.sleeve else {
        return;
    };

    let help = "Number of packets seen by sleeve.";
    let counters = sleeve
        .counters
        .iter()
        .map(|(verdict, n)| (verdict.as_str(), *n));
    page.labelled(
        "weave_sleeve_packets_total",
        help,
        COUNTER,
        "verdict",
        counters,
    );
}

fn repairs(page: &mut MetricsPage, report: &Report) {
    let Some(repairs) = &report.repairs else {
        return;
    };

    let help = "Settings of weave on this host that another program changed or deleted, and that were restored.";
    let counts = repairs.counts.iter().map(|(kind, n)| (kind.as_str(), *n));
    page.labelled("weave_repairs_total", help, COUNTER, "kind", counts);
}

/// Adds the number of named networks, and the usage of their address pool.
fn networks(page: &mut MetricsPage, report: &Report) {
    if !report.networks.is_empty() {
        let help = "Number of named networks in the cluster.";
        let counts = count_by_state(&report.networks).map(|(count, state)| (state, count as u64));
        page.labelled("weave_networks", help, GAUGE, "state", counts);
    }

    if let Some((_, percent)) = report.network_pool() {
        let help = "Share of the pool of named networks that is in use.";
        page.gauge(
            "weave_network_pool_used_ratio",
            help,
            f64::from(percent) / 100.0,
        );
    }
}

fn router(page: &mut MetricsPage, report: &Report) {
    let router = &report.router;
    let help = "Number of peer-to-peer connections terminated.";
    page.counter(
        "weave_connection_terminations_total",
        help,
        router.termination_count,
    );

    // Count unencrypted and encrypted connections by state and overlay.
    let mut counts: BTreeMap<(State, &str), [u64; 2]> = BTreeMap::new();
    for connection in &router.connections {
        let overlay = connection.overlay().unwrap_or("unknown");
        let encrypted = connection
            .attrs
            .as_ref()
            .and_then(|attrs| attrs.get("encrypted"))
            .is_some_and(|value| *value == true);
        counts.entry((connection.state, overlay)).or_default()[usize::from(encrypted)] += 1;
    }

    if counts.is_empty() {
        return;
    }

    page.family(
        "weave_connections",
        "Number of peer-to-peer connections.",
        GAUGE,
    );
    for ((state, overlay), [clear, encrypted]) in counts {
        for (encryption, count) in [("", clear), ("yes", encrypted)] {
            let labels = [
                ("encryption", encryption),
                ("state", state.as_str()),
                ("type", overlay),
            ];
            page.sample("weave_connections", &labels, count);
        }
    }
}

/// Adds the traffic and round-trip time of each neighbour.
fn neighbours(page: &mut MetricsPage, report: &Report) {
    type Pick = fn(&weave_api_types::Traffic) -> [u64; 2];
    let families: [(&str, &str, Pick); 2] = [
        (
            "weave_peer_bytes_total",
            "Bytes received from and sent to neighbours, UDP payload.",
            |t| [t.bytes_in, t.bytes_out],
        ),
        (
            "weave_peer_packets_total",
            "UDP packets received from and sent to neighbours.",
            |t| [t.packets_in, t.packets_out],
        ),
    ];

    for (name, help, pick) in families {
        let samples = report.router.remotes().flat_map(|(_, remote)| {
            remote.traffic.iter().flat_map(move |(overlay, traffic)| {
                let [received, sent] = pick(traffic);
                [("in", received), ("out", sent)].map(|(direction, n)| {
                    let labels = vec![
                        ("direction", direction),
                        ("nickname", remote.nick_name.as_str()),
                        ("overlay", overlay.as_str()),
                        ("peer", remote.name.as_str()),
                    ];
                    (labels, n)
                })
            })
        });
        page.samples(name, help, COUNTER, samples);
    }

    let round_trips = report.router.remotes().filter_map(|(_, remote)| {
        let micros = remote.round_trip_micros?;
        let labels = vec![
            ("nickname", remote.nick_name.as_str()),
            ("peer", remote.name.as_str()),
        ];
        #[allow(clippy::cast_precision_loss)] // far below 2^52
        Some((labels, micros as f64 / 1e6))
    });
    let help = "Shortest recent round-trip time to a neighbour.";
    page.samples("weave_peer_round_trip_seconds", help, GAUGE, round_trips);
}

/// Adds one sample for each connection that does not use the fast path, with the reason.
fn fallbacks(page: &mut MetricsPage, report: &Report) {
    let samples = report.router.connections.iter().filter_map(|connection| {
        let overlay = connection
            .overlay()
            .filter(|name| *name != OverlayInUse::Fastdp.as_str())?;
        let reason = connection.attr("reason")?;
        let mut labels = vec![("address", connection.address.as_str())];
        if let Some(remote) = &connection.remote {
            labels.push(("nickname", &remote.nick_name));
            labels.push(("peer", &remote.name));
        }
        labels.extend([("reason", reason), ("type", overlay)]);
        Some((labels, 1))
    });
    let help = "Connections that do not use the fast path, by reason.";
    page.samples("weave_connection_fallback", help, GAUGE, samples);
}

/// Adds the metrics of each peer's selected path. Other paths are only counted, so that each
/// address and relay does not create its own time series.
fn paths(page: &mut MetricsPage, report: &Report) {
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    let mut round_trips = Vec::new();
    let mut losses = Vec::new();
    let mut working = Vec::new();

    for table in report
        .router
        .paths
        .iter()
        .filter(|table| !table.paths.is_empty())
    {
        let mut labels = vec![
            ("nickname", table.name.as_str()),
            ("peer", table.peer.as_str()),
        ];

        let usable = table
            .paths
            .iter()
            .filter(|path| path.health == PathHealth::Working);
        working.push((labels.clone(), usable.count()));

        for path in &table.paths {
            let labels = vec![
                ("health", path.health.as_str()),
                ("transport", path.transport.as_str()),
            ];
            *counts.entry(labels).or_default() += 1;
        }

        let Some(path) = table.paths.iter().find(|path| path.selected) else {
            continue;
        };
        labels.push(("transport", path.transport.as_str()));
        if let Some(micros) = path.round_trip_micros {
            round_trips.push((labels.clone(), Duration::from_micros(micros).as_secs_f64()));
        }
        losses.push((labels, f64::from(path.loss_percent) / 100.0));
    }

    page.samples(
        "weave_known_paths",
        "Number of paths to all peers.",
        GAUGE,
        counts,
    );
    page.samples(
        "weave_working_paths",
        "Number of working paths to a peer.",
        GAUGE,
        working,
    );

    let help = "Shortest recent round-trip time of probes on the selected path to a peer.";
    page.samples("weave_path_round_trip_seconds", help, GAUGE, round_trips);
    let help = "Share of the recent probes that were lost on the selected path to a peer.";
    page.samples("weave_path_loss_ratio", help, GAUGE, losses);
}

fn fast_datapath(page: &mut MetricsPage, fastdp: &FastDatapath) {
    let help = "Number of packets seen by the fast path.";
    let counters = fastdp
        .counters
        .iter()
        .map(|(verdict, n)| (verdict.as_str(), *n));
    page.labelled(
        "weave_fastdp_packets_total",
        help,
        COUNTER,
        "verdict",
        counters,
    );

    if !fastdp.ipsec_counters.is_empty() {
        let help = "Number of packets that the kernel's IPsec has dropped.";
        let drops = fastdp.ipsec_counters.iter();
        let drops = drops.map(|(name, n)| (name.trim_start_matches(FastDatapath::DROP_PREFIX), *n));
        page.labelled("weave_ipsec_drops_total", help, COUNTER, "reason", drops);
    }

    if let Some(ovs) = &fastdp.open_vswitch {
        page.gauge("weave_flows", "Number of FastDP flows.", ovs.flows);
        let help = "Number of packets that Open vSwitch has looked up.";
        let lookups = [("hit", ovs.hit), ("missed", ovs.missed), ("lost", ovs.lost)].into_iter();
        page.labelled("weave_ovs_lookups_total", help, COUNTER, "result", lookups);
        let help = "Flows that another program deleted or added, and that were repaired.";
        page.counter("weave_ovs_flow_repairs_total", help, ovs.repairs);
    }

    let help = "Number of entries of the BPF maps.";
    let entries = fastdp
        .maps
        .iter()
        .map(|map| (map.name.as_str(), map.entries));
    page.labelled("weave_bpf_map_entries", help, GAUGE, "map", entries);

    let help = "Maximum number of entries of the BPF maps.";
    let most = fastdp.maps.iter().map(|map| (map.name.as_str(), map.most));
    page.labelled("weave_bpf_map_max_entries", help, GAUGE, "map", most);

    let help = "Entries of BPF maps that another program changed, and that were restored.";
    let repairs = fastdp
        .repairs
        .iter()
        .map(|map| (map.name.as_str(), map.entries));
    page.labelled("weave_bpf_map_repairs_total", help, COUNTER, "map", repairs);
}

fn gossip(page: &mut MetricsPage, gossip: &Gossip) {
    type Pick = fn(&weave_api_types::MessageVolume) -> u64;
    let units: [(&str, &str, Pick); 2] = [
        ("bytes", "Bytes of gossip", |v| v.bytes),
        ("messages", "Gossip messages", |v| v.messages),
    ];

    for (unit, what, pick) in units {
        let sent = gossip.channels.iter().flat_map(|(name, channel)| {
            let labels = move |kind| vec![("channel", name.as_str()), ("kind", kind)];
            let kinds = channel.sent.iter();
            kinds.map(move |(kind, volume)| (labels(kind), pick(volume)))
        });
        let name = format!("weave_gossip_sent_{unit}_total");
        let help = format!("{what} sent.");
        page.samples(&name, &help, COUNTER, sent);

        let received = gossip
            .channels
            .iter()
            .map(|(name, channel)| (name.as_str(), pick(&channel.received)));
        let name = format!("weave_gossip_received_{unit}_total");
        let help = format!("{what} received.");
        page.labelled(&name, &help, COUNTER, "channel", received);
    }

    let skipped = gossip
        .channels
        .iter()
        .map(|(name, channel)| (name.as_str(), channel.skipped));
    let help = "Invalid gossip messages.";
    page.labelled(
        "weave_gossip_skipped_total",
        help,
        COUNTER,
        "channel",
        skipped,
    );

    let refused = gossip
        .refused
        .iter()
        .map(|(reason, n)| (reason.as_str(), *n));
    let help = "Gossip refused or dropped, in messages or, where the reason says so, entries.";
    page.labelled(
        "weave_gossip_refused_total",
        help,
        COUNTER,
        "reason",
        refused,
    );
}

fn ipam(page: &mut MetricsPage, ipam: &Ipam) {
    let unreachable = ipam.entries.iter().filter(|entry| !entry.is_known_peer);
    let peers: BTreeSet<&str> = unreachable
        .clone()
        .map(|entry| entry.peer.as_str())
        .collect();
    let addresses: u64 = unreachable.map(|entry| entry.size).sum();
    #[allow(clippy::cast_precision_loss)] // a percentage
    let percent = addresses as f64 * 100.0 / ipam.range_num_ips.max(1) as f64;

    let help = "Number of addresses in use here and on another host.";
    page.gauge("weave_ipam_duplicate_addresses", help, ipam.lost.len());

    let help = "Number of pending allocates.";
    page.gauge(
        "weave_ipam_pending_allocates",
        help,
        ipam.pending_allocates.len(),
    );
    let help = "Number of pending claims.";
    page.gauge("weave_ipam_pending_claims", help, ipam.pending_claims.len());

    let help = "Number of unreachable peers.";
    page.gauge("weave_ipam_unreachable_count", help, peers.len());
    let help = "Percentage of IP addresses owned  by unreachable peers.";
    page.gauge("weave_ipam_unreachable_percentage", help, percent);

    page.family("weave_ips", "Number of IP addresses.", "gauge");
    page.sample("weave_ips", &[("state", "local-used")], ipam.active_ips);
    owners(page, ipam);

    let help = "Size of IP address space used by allocator.";
    page.gauge("weave_max_ips", help, ipam.range_num_ips);
}

/// Adds the number of addresses that each peer owns in the ring.
fn owners(page: &mut MetricsPage, ipam: &Ipam) {
    let samples = weave_compat::status::shares(ipam, "")
        .into_iter()
        .map(|share| {
            let reachable = if share.known { "yes" } else { "no" };
            let labels = vec![
                ("nickname", share.nickname),
                ("peer", share.peer),
                ("reachable", reachable),
            ];
            (labels, share.addresses)
        });
    let help = "Addresses of the range that each peer owns.";
    page.samples("weave_ipam_owned_ips", help, GAUGE, samples);
}
