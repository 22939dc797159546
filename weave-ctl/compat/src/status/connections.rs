//! The page `status connections`.

use weave_api_types::{Connection, Report, Transport};
use weave_types::text::Append as _;
use weave_types::units;

use super::{PageLayout, StatusPage, arrow, dns, ipam, peers, summary, targets, width};

/// Attributes of a connection that Weave Net does not have. They explain problems: conflicting
/// address rings, a different password, a relay or different address for frames, why the fast path
/// is not used, and why the MTU is reduced.
const REASONS: [&str; 6] = [
    "conflict",
    "password",
    "via",
    "path-address",
    "reason",
    "mtu-limited",
];

impl StatusPage {
    /// All pages with their paths.
    pub const ALL: [(&'static str, StatusPage); 6] = [
        ("/status", StatusPage::Summary),
        ("/status/targets", StatusPage::Targets),
        ("/status/connections", StatusPage::Connections),
        ("/status/peers", StatusPage::Peers),
        ("/status/dns", StatusPage::Dns),
        ("/status/ipam", StatusPage::Ipam),
    ];

    /// Renders the page, or returns `None` for a disabled component.
    #[must_use]
    pub fn render(self, report: &Report, layout: PageLayout) -> Option<String> {
        let connections_page = if layout == PageLayout::Aligned {
            connections_aligned
        } else {
            connections
        };

        Some(match self {
            StatusPage::Summary => summary(report),
            StatusPage::Targets => targets(&report.router, layout),
            StatusPage::Connections => connections_page(report),
            StatusPage::Peers => peers(report, layout),
            StatusPage::Dns => dns(report.dns.as_ref()?, &report.router, layout),
            StatusPage::Ipam => ipam(report.ipam.as_ref()?, &report.router.name, layout),
        })
    }
}

/// Returns the attributes in [`REASONS`] as `key="text"`.
fn reasons(c: &Connection) -> impl Iterator<Item = String> + '_ {
    REASONS
        .into_iter()
        .filter_map(move |key| Some(format!("{key}=\"{}\"", c.attr(key)?)))
}

/// Returns all attributes except `name` (the overlay) and those in [`REASONS`] or `hidden`, as
/// `key=value`.
fn attributes<'a>(c: &'a Connection, hidden: Option<&'a str>) -> impl Iterator<Item = String> + 'a {
    let attrs = c
        .attrs
        .iter()
        .flatten()
        .filter(move |(key, _)| is_shown(key, hidden));
    attrs.map(|(key, value)| match value.as_str() {
        Some(text) => format!("{key}={text}"),
        None => format!("{key}={value}"),
    })
}

fn is_shown(key: &str, hidden: Option<&str>) -> bool {
    key != "name" && Some(key) != hidden && !REASONS.contains(&key)
}

/// Connections in aligned columns, with round-trip time and traffic, which Weave Net does not show.
fn connections_aligned(report: &Report) -> String {
    let connections = &report.router.connections;
    let addresses = width(
        21,
        PageLayout::Aligned,
        connections.iter().map(|c| c.address.as_str()),
    );
    let with_attrs = connections.iter().filter(|c| c.attrs.is_some());
    let infos = width(0, PageLayout::Aligned, with_attrs.map(|c| c.info.as_str()));

    let mut out = String::new();
    for c in connections {
        let mut last: Vec<String> = attributes(c, None).collect();
        if let Some(remote) = &c.remote {
            let micros = remote
                .round_trip_micros
                .map(std::time::Duration::from_micros);
            last.extend(micros.map(|time| format!("rtt={}", units::latency(time))));
            if let Some(traffic) = remote.traffic.get(remote.overlay.as_str()) {
                last.push(format!("in={}", units::bytes(traffic.bytes_in)));
                last.push(format!("out={}", units::bytes(traffic.bytes_out)));
            }
        }
        last.extend(reasons(c));

        let arrow = arrow(c.outbound);
        let address = &c.address;
        let state = c.state;
        let info = &c.info;
        let last = last.join(", ");
        let row = format!("{arrow} {address:<addresses$} {state:<11} {info:<infos$} {last}");
        writeln!(out, "{}", row.trim_end());
    }

    for peer in &report.router.indirect_peers {
        out += &indirect(peer, addresses, PageLayout::Aligned);
    }
    out
}

/// Returns the line of a peer without a TCP connection. `width` is that of the address.
pub(super) fn indirect(
    peer: &weave_api_types::IndirectPeer,
    width: usize,
    layout: PageLayout,
) -> String {
    let (place, state) = match (peer.address, &peer.relay) {
        (Some(address), _) => (address.to_string(), "established"),
        (None, Some(relay)) => (format!("via {}", relay.nick_name), "relayed"),
        (None, None) => ("-".to_owned(), "pending"),
    };

    let mut info = format!("{}({})", peer.name, peer.nick_name);
    if peer.is_end_to_end {
        let overlay = if peer.is_fast { "fastdp" } else { "sleeve" };
        info = Connection::peer_info(Some(true), overlay, &info);
    }
    if peer.address.is_some() {
        info += " path=direct";
    }
    if layout == PageLayout::Aligned {
        let round_trip = peer.round_trip_micros.map(std::time::Duration::from_micros);
        info.extend(round_trip.map(|time| format!(" rtt={}", units::latency(time))));
    }
    info.extend(peer.explanation().map(|why| format!(" reason=\"{why}\"")));

    format!("<> {place:<width$} {state:<11} {info}\n")
}

pub(super) fn connections(report: &Report) -> String {
    let mut out = String::new();
    for c in &report.router.connections {
        // Hide the transport, because scripts expect only Weave Net's attributes. An unusual
        // transport is still mentioned in the reasons.
        let attrs: String = attributes(c, Some(Transport::ATTRIBUTE)).collect();
        let arrow = arrow(c.outbound);
        let state = c.state.as_str();
        // Weave Net joins its attributes without a separator. The reasons are weave's own, so they
        // can have a space.
        let reason: String = reasons(c).map(|reason| format!(" {reason}")).collect();
        let address = &c.address;
        let info = &c.info;
        writeln!(
            out,
            "{arrow} {address:<21} {state:<11} {info} {attrs}{reason}"
        );
    }

    // List only indirect peers with end-to-end sessions. Clusters that could include Weave Net have
    // none, so their output stays unchanged.
    let peers = report
        .router
        .indirect_peers
        .iter()
        .filter(|peer| peer.is_end_to_end);
    out.extend(peers.map(|peer| indirect(peer, 21, PageLayout::Fixed)));
    out
}
