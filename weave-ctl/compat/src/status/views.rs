//! The status pages as JSON, for programs.
//!
//! `StatusPage::json` returns the same data as the text version of a page, under the same keys as
//! in the daemon's report. Lists are copied from the report, and the summary reduces most of them
//! to counts.

use serde_json::{Map, Value, json};
use weave_api_types::fastdp::drops;
use weave_api_types::{Connection, Dns, FastDatapath, Ipam, Report, Router, Sleeve, State};

use super::{StatusPage, ipam_status, shares};

impl StatusPage {
    /// Returns the page as JSON, or `None` for a disabled component.
    #[must_use]
    pub fn json(self, report: &Report) -> Option<Value> {
        Some(match self {
            StatusPage::Summary => summary(report),
            StatusPage::Targets => json!(report.router.targets),
            StatusPage::Connections => json!(report.router.connections),
            StatusPage::Peers => json!(report.router.peers),
            StatusPage::Dns => {
                let entries = report.dns.as_ref()?.entries.iter();
                entries
                    .filter(|e| e.tombstone == 0)
                    .map(|e| json!(e))
                    .collect()
            }
            StatusPage::Ipam => ipam(report.ipam.as_ref()?, &report.router.name),
        })
    }
}

fn summary(report: &Report) -> Value {
    let problems = weave_doctor::problems(report);
    let connections = &report.router.connections;
    let mut view = json!({
        "Ready": report.ready,
        "Version": report.version,
        "VersionCheck": report.version_check,
        "Router": router(&report.router),
    });

    add(&mut view, "Problems", unless_empty(&problems));
    add(&mut view, "IPAM", report.ipam.as_ref().map(ipam_summary));
    add(&mut view, "DNS", report.dns.as_ref().map(dns_summary));
    let fast = report.fast_datapath.as_ref();
    add(&mut view, "FastDatapath", fast.map(fast_datapath));
    let slow = report.sleeve.as_ref();
    add(&mut view, "Sleeve", slow.map(|s| sleeve(s, connections)));
    add(
        &mut view,
        "HostAddresses",
        unless_empty(&report.host_addresses),
    );
    add(&mut view, "Services", unless_empty(&report.services));

    view
}

/// Adds a key to an object, if there is a value.
fn add(view: &mut Value, key: &str, value: Option<impl serde::Serialize>) {
    if let Some(value) = value {
        view[key] = json!(value);
    }
}

fn unless_empty<T>(list: &[T]) -> Option<&[T]> {
    (!list.is_empty()).then_some(list)
}

fn router(router: &Router) -> Value {
    let mut connections = Map::from_iter([("Total".to_owned(), json!(router.connections.len()))]);
    for state in State::ALL {
        let count = router
            .connections
            .iter()
            .filter(|c| c.state == state)
            .count();
        connections.insert(state.as_str().to_owned(), json!(count));
    }

    let links = router.peers.iter().flat_map(|p| &p.connections);
    let (established, pending): (Vec<_>, Vec<_>) = links.partition(|c| c.established);
    let mut value = json!({
        "Protocol": router.protocol,
        "ProtocolMinVersion": router.protocol_min_version,
        "ProtocolMaxVersion": router.protocol_max_version,
        "Name": router.name,
        "NickName": router.nick_name,
        "Encryption": router.encryption,
        "PeerDiscovery": router.peer_discovery,
        "Targets": router.targets.len(),
        "Connections": connections,
        "Peers": {
            "Total": router.peers.len(),
            "established": established.len(),
            "pending": pending.len(),
        },
        "TrustedSubnets": router.trusted_subnets,
    });

    add(&mut value, "Renamed", router.renamed.as_ref());
    add(
        &mut value,
        "PeersBehind",
        unless_empty(&router.peers_behind),
    );
    add(
        &mut value,
        "PasswordChange",
        router.password_change.as_ref(),
    );

    value
}

fn ipam_summary(ipam: &Ipam) -> Value {
    json!({
        "Status": ipam_status(ipam),
        "Range": ipam.range,
        "DefaultSubnet": ipam.default_subnet,
    })
}

fn dns_summary(dns: &Dns) -> Value {
    json!({
        "Domain": dns.domain,
        "Upstream": dns.upstream,
        "Address": dns.address,
        "TTL": dns.ttl,
        "Entries": dns.entries.iter().filter(|e| e.tombstone == 0).count(),
    })
}

fn fast_datapath(fastdp: &FastDatapath) -> Value {
    let mut view = json!({
        "Program": fastdp.program,
        "Attach": fastdp.attach,
        "XDP": fastdp.xdp,
        "MTU": fastdp.mtu,
        "Underlay": fastdp.underlay,
        "NextHops": fastdp.next_hops.len(),
        "Drops": drops(&fastdp.counters).map(|(why, n)| (why.to_owned(), json!(n))).collect::<Map<_, _>>(),
    });

    if !fastdp.interfaces.is_empty() {
        view["Interfaces"] = json!(fastdp.interfaces);
    }
    add(&mut view, "OpenVswitch", fastdp.open_vswitch.as_ref());
    view
}

fn sleeve(sleeve: &Sleeve, connections: &[Connection]) -> Value {
    json!({
        "Status": sleeve.problem.as_deref().unwrap_or("ready"),
        "Carries": connections.iter().filter(|c| c.is_on_sleeve()).count(),
        "Drops": drops(&sleeve.counters).map(|(why, n)| (why.to_owned(), json!(n))).collect::<Map<_, _>>(),
    })
}

fn ipam(ipam: &Ipam, ours: &str) -> Value {
    let owners: Vec<_> = shares(ipam, ours)
        .iter()
        .map(|share| {
            json!({
                "Peer": share.peer,
                "Nickname": share.nickname,
                "IsKnownPeer": share.known,
                "Addresses": share.addresses,
                "Percent": share.percent(ipam),
                "ActiveIPs": (share.peer == ours).then_some(ipam.active_ips),
            })
        })
        .collect();

    json!({ "Owners": owners, "Conflicts": ipam.conflicts, "Lost": ipam.lost })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::golden;

    use super::*;

    #[test]
    fn numbers_equal_those_of_the_text() {
        let report: Report = golden::report("08-h3-gone.h1");

        let summary = StatusPage::Summary.json(&report).unwrap();
        let text = StatusPage::Summary
            .render(&report, crate::status::PageLayout::Fixed)
            .unwrap();

        let router = &summary["Router"];
        assert!(text.contains(&format!(
            "Connections: {} (",
            router["Connections"]["Total"]
        )));
        assert!(text.contains(&format!(
            "{} established",
            router["Connections"]["established"]
        )));
        assert!(text.contains(&format!(
            "Status: {}\n",
            summary["IPAM"]["Status"].as_str().unwrap()
        )));
        assert!(text.contains(&format!("Entries: {}\n", summary["DNS"]["Entries"])));
        assert_eq!(summary.get("Sleeve"), None);
    }

    #[test]
    fn lists_have_the_keys_of_the_report() {
        let report: Report = golden::report("04-three-dns.h1");
        for (page, list) in [
            (StatusPage::Targets, json!(report.router.targets)),
            (StatusPage::Connections, json!(report.router.connections)),
            (StatusPage::Peers, json!(report.router.peers)),
            (StatusPage::Dns, json!(report.dns.as_ref().unwrap().entries)),
        ] {
            assert_eq!(page.json(&report).unwrap(), list, "{page:?}");
        }

        let ipam = StatusPage::Ipam.json(&report).unwrap();
        let owners = ipam["Owners"].as_array().unwrap();
        assert_eq!(owners[0]["Peer"], "7a:00:00:00:00:01");
        let sum: u64 = owners
            .iter()
            .map(|o| o["Addresses"].as_u64().unwrap())
            .sum();
        assert_eq!(sum, report.ipam.unwrap().range_num_ips);

        for page in [StatusPage::Dns, StatusPage::Ipam] {
            assert_eq!(page.json(&Report::default()), None);
        }
    }
}
