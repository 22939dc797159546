//! Tests against the metrics of Weave Net and against the rules of the text format.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use weave_api_types::{
    FastDatapath, GossipChannelStats, MapFill, MapRepairs, MessageVolume, ProcessStatus, Repairs,
    Sleeve, Traffic,
};
use weave_testkit::golden;

use weave_api_types::RemotePeerStatus;

use super::*;

/// Removes the values of `process_*`, which belong to the test process, writes all numbers in the
/// same form, and sorts the lines.
fn comparable(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = text
        .lines()
        .map(|line| match line.rsplit_once(' ') {
            Some((name, _)) if name.starts_with("process_") => name.to_owned(),
            Some((name, value)) if !name.starts_with('#') => {
                format!("{name} {}", value.parse::<f64>().unwrap_or(f64::NAN))
            }
            _ => line.to_owned(),
        })
        .collect();
    lines.sort_unstable();
    lines
}

#[test]
fn weave_net_metrics_are_unchanged() {
    for scenario in [
        "04-three-dns.h1",
        "06-connect-unreachable.h1",
        "08-h3-gone.h1",
    ] {
        let ours = render(&golden::report(scenario));
        let theirs = golden::text(&format!("{scenario}_metrics.txt"));
        let mut ours = comparable(&ours);
        let theirs = comparable(&theirs);

        let new = ["weave_ipam_owned_ips", "weave_ipam_duplicate_addresses"];
        ours.retain(|line| !new.iter().any(|name| line.contains(name)));
        assert_eq!(ours, theirs, "{scenario}");
    }
}

#[test]
fn connections_are_counted_by_encryption() {
    let text = render(&golden::report("12-encrypted-seed-observer.h1"));
    assert!(text.contains(
        "\nweave_connections{encryption=\"yes\",state=\"established\",type=\"sleeve\"} 2\n"
    ));
    assert!(text.contains(
        "\nweave_connections{encryption=\"\",state=\"established\",type=\"sleeve\"} 0\n"
    ));
}

#[test]
fn ipam_metrics_need_ipam() {
    let text = render(&Report::default());
    assert!(
        !text.contains("ipam") && !text.contains("weave_ips"),
        "{text}"
    );
    assert!(text.contains("weave_connection_terminations_total 0\n"));
}

#[test]
fn fast_path_counters_are_rendered() {
    let report = Report {
        fast_datapath: Some(FastDatapath {
            counters: [("drop_no_peer".to_owned(), 3), ("enc\"ap".to_owned(), 7)].into(),
            ..FastDatapath::default()
        }),
        ..Report::default()
    };
    let text = render(&report);
    assert!(
        text.contains("\nweave_fastdp_packets_total{verdict=\"drop_no_peer\"} 3\n"),
        "{text}"
    );
    assert!(
        text.contains("\nweave_fastdp_packets_total{verdict=\"enc\\\"ap\"} 7\n"),
        "{text}"
    );
}

fn cluster() -> weave_api_types::hosts::Cluster {
    let hosts = [("admin", 0), ("member", 9), ("ephemeral", 9), ("revoked", 9)].map(|(role, seen)| {
        serde_json::json!({
            "NickName": role, "Name": "1", "Key": "", "Role": role, "Addresses": [], "LastSeenSeconds": seen,
        })
    });
    let cluster = serde_json::json!({
        "Fingerprint": "", "Key": "", "Locked": true, "Warnings": [], "Hosts": hosts,
        "Lease": {"Lessor": "admin", "AbsenceSeconds": 60, "SecondsLeft": 40},
    });
    serde_json::from_value(cluster).unwrap()
}

#[test]
fn only_permanent_members_are_named_as_unreachable() {
    let families = parse(&render(&full()));
    let (_, absent) = &families["weave_host_unreachable"];
    assert_eq!(
        absent
            .iter()
            .map(|labels| &labels["nickname"])
            .collect::<Vec<_>>(),
        ["member"]
    );
}

/// Returns a report with data for every metric.
fn full() -> Report {
    let mut report: Report = golden::report("08-h3-gone.h1");
    report.repairs = Some(Repairs {
        counts: [("bridge".to_owned(), 1)].into(),
        ..Repairs::default()
    });
    report.process = Some(ProcessStatus::default());
    report.cluster = Some(cluster());
    report.ipam.as_mut().unwrap().default_subnet = "10.32.0.0/13".to_owned();

    report
        .networks
        .push(weave_api_types::network::NamedNetwork {
            name: "shop".to_owned(),
            subnet: "10.40.0.0/15".parse().unwrap(),
            internal: false,
            state: weave_api_types::network::NetworkState::Active,
            affected: Vec::new(),
        });
    report
        .services
        .push(weave_api_types::service::ServiceStatus {
            kind: weave_api_types::v1::services::ServiceKind::Export,
            listen: "eth0:80".to_owned(),
            targets: Vec::new(),
            errors: Vec::new(),
            notes: Vec::new(),
        });

    let usage = &mut report.policy.get_or_insert_default().usage;
    usage
        .denied
        .push(weave_api_types::policy::DeniedPackets::default());
    usage.blocked.push(("tcp".to_owned(), 80, 1));

    let traffic = Traffic {
        packets_in: 1,
        bytes_in: 2,
        packets_out: 3,
        bytes_out: 4,
    };
    let connection = report.router.connections.first_mut().unwrap();
    connection.remote = Some(RemotePeerStatus {
        name: "7a:00:00:00:00:02".to_owned(),
        nick_name: "host \"two\"\n\\".to_owned(),
        round_trip_micros: Some(1500),
        traffic: ["fastdp", "sleeve"].map(|o| (o.to_owned(), traffic)).into(),
        ..RemotePeerStatus::default()
    });
    let attrs = [
        ("name", "sleeve"),
        ("reason", "no heartbeat for 3 s, \"why\""),
    ];
    connection.attrs = Some(attrs.map(|(k, v)| (k.to_owned(), v.into())).into());

    let paths = serde_json::json!([{"name": "h2", "peer": "2", "paths": [
        {"transport": "esp", "health": "blocked", "selected": false, "loss_percent": 100},
        {"transport": "relay", "health": "working", "selected": true, "loss_percent": 25, "round_trip_micros": 9},
    ]}]);
    report.router.paths = serde_json::from_value(paths).unwrap();

    let counters = |names: &[&str]| names.iter().map(|n| ((*n).to_owned(), 7)).collect();
    report.fast_datapath = Some(FastDatapath {
        open_vswitch: Some(weave_api_types::fastdp::OpenVswitch::default()),
        counters: counters(&weave_common::Counters::NAMES),
        ipsec_counters: counters(&["drop_XfrmInError"]),
        maps: vec![MapFill {
            name: "MACS".to_owned(),
            entries: 3,
            most: 65536,
        }],
        repairs: vec![MapRepairs {
            name: "MACS".to_owned(),
            entries: 3,
            times: 1,
            seconds_ago: Some(7),
        }],
        ..FastDatapath::default()
    });
    report.sleeve = Some(Sleeve {
        counters: counters(&weave_overlay::sleeve::counters::Counters::NAMES),
        ..Sleeve::default()
    });
    report.dns.as_mut().unwrap().queries = counters(&["local", "forwarded"]);

    let volume = MessageVolume {
        messages: 2,
        bytes: 99,
    };
    let channel = GossipChannelStats {
        sent: [("full".to_owned(), volume)].into(),
        received: volume,
        skipped: 1,
    };
    report.gossip = Some(Gossip {
        channels: [("topology".to_owned(), channel)].into(),
        refused: counters(&["loops_cut"]),
    });

    report
}

/// True for a valid metric or label name.
fn is_name(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .enumerate()
            .all(|(i, c)| c == '_' || c.is_ascii_alphabetic() || (i > 0 && c.is_ascii_digit()))
}

/// Parses labels like `{a="b",c="d"}` at the start. Returns them unescaped, and the rest of the
/// text.
fn labels(mut rest: &str) -> (BTreeMap<String, String>, &str) {
    let mut labels = BTreeMap::new();
    let Some(inside) = rest.strip_prefix('{') else {
        return (labels, rest);
    };

    rest = inside;
    loop {
        let (name, value) = rest.split_once("=\"").expect(rest);
        assert!(is_name(name) && !name.starts_with("__"), "label {name}");

        let mut text = String::new();
        let mut chars = value.char_indices();
        let end = loop {
            match chars.next().expect("closing quote") {
                (at, '"') => break at,
                (_, '\\') => text.push(match chars.next().unwrap().1 {
                    'n' => '\n',
                    c @ ('\\' | '"') => c,
                    c => panic!("escaped {c}"),
                }),
                (_, c) => text.push(c),
            }
        };

        assert!(
            labels.insert(name.to_owned(), text).is_none(),
            "label {name} twice"
        );

        rest = &value[end + 1..];
        match (rest.strip_prefix(','), rest.strip_prefix('}')) {
            (Some(more), _) => rest = more,
            (_, Some(after)) => return (labels, after),
            _ => panic!("after a label: {rest}"),
        }
    }
}

/// Parses the text format strictly. Returns the type and samples of each family. Panics at what
/// `promtool check metrics` rejects: samples without a family, repeated or split families, counters
/// without `_total`.
fn parse(text: &str) -> BTreeMap<String, (String, Vec<BTreeMap<String, String>>)> {
    let mut families: BTreeMap<String, (String, Vec<BTreeMap<String, String>>)> = BTreeMap::new();
    let mut current = String::new();
    let mut help_name = String::new();
    assert!(text.ends_with('\n'));

    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').unwrap();
            assert!(is_name(name) && !help.is_empty(), "{line}");
            help_name = name.to_owned();
            continue;
        }

        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap();
            assert_eq!(
                help_name, name,
                "the HELP line is missing or names another metric"
            );
            assert!(["counter", "gauge"].contains(&kind), "{line}");

            // Weave Net gave this counter its name.
            let is_inherited = name == "weavenpc_policy_enforcement_errors";
            assert_eq!(
                kind == "counter",
                name.ends_with("_total") || is_inherited,
                "{line}"
            );

            current = name.to_owned();
            let before = families.insert(current.clone(), (kind.to_owned(), Vec::new()));
            assert!(before.is_none(), "{name} twice");
            continue;
        }

        let end = line.find(['{', ' ']).unwrap();
        assert_eq!(&line[..end], current, "sample outside of its family");
        let (labels, value) = labels(&line[end..]);
        let value = value.strip_prefix(' ').unwrap();
        assert!(value.parse::<f64>().is_ok_and(f64::is_finite), "{line}");

        let samples = &mut families.get_mut(&current).unwrap().1;
        assert!(!samples.contains(&labels), "twice: {line}");
        samples.push(labels);
    }

    assert!(families.values().all(|(_, samples)| !samples.is_empty()));
    families
}

#[test]
fn the_text_is_valid() {
    let families = parse(&render(&full()));
    let (_, bytes) = &families["weave_peer_bytes_total"];
    assert_eq!(bytes.len(), 4, "{bytes:?}");
    assert_eq!(bytes[0]["nickname"], "host \"two\"\n\\");

    let (_, fallback) = &families["weave_connection_fallback"];
    assert_eq!(fallback[0]["reason"], "no heartbeat for 3 s, \"why\"");

    parse(&render(&Report::default()));
    for scenario in golden::SCENARIOS {
        parse(&render(&golden::report(scenario)));
    }
}

#[test]
fn neighbours_have_traffic_and_round_trip_time() {
    let text = render(&full());
    for line in [
        "direction=\"in\",nickname=\"host \\\"two\\\"\\n\\\\\",overlay=\"sleeve\",peer=\"7a:00:00:00:00:02\"} 2\n",
        "weave_peer_round_trip_seconds{nickname=\"host \\\"two\\\"\\n\\\\\",peer=\"7a:00:00:00:00:02\"} 0.0015\n",
        "weave_known_paths{health=\"blocked\",transport=\"esp\"} 1\n",
        "weave_path_loss_ratio{nickname=\"h2\",peer=\"2\",transport=\"relay\"} 0.25\n",
        "weave_working_paths{nickname=\"h2\",peer=\"2\"} 1\n",
        "weave_hosts{reachable=\"yes\",role=\"admin\"} 1\n",
        "weave_network_pool_used_ratio 0.25\n",
        "weave_bpf_map_max_entries{map=\"MACS\"} 65536\n",
        "weave_gossip_sent_bytes_total{channel=\"topology\",kind=\"full\"} 99\n",
        "weave_ipam_owned_ips{nickname=\"host3\",peer=\"7a:00:00:00:00:03\",reachable=\"no\"} ",
    ] {
        assert!(text.contains(line), "{line}\n{text}");
    }
}

/// Returns the names of weave metrics in any text.
fn mentioned(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| c != '_' && !c.is_ascii_alphanumeric())
        .filter(|word| {
            ["weave_", "weavenpc_", "process_"]
                .iter()
                .any(|start| word.starts_with(start))
        })
        .collect()
}

#[test]
fn dashboard_alerts_and_docs_name_existing_metrics() {
    let families = parse(&render(&full()));
    let root = format!("{}/../../..", env!("CARGO_MANIFEST_DIR"));
    for file in [
        "contrib/grafana-dashboard.json",
        "contrib/alerts.yml",
        "docs/reference/monitoring.md",
    ] {
        let text = std::fs::read_to_string(format!("{root}/{file}")).unwrap();
        let names = mentioned(&text);
        assert!(names.len() > 5, "{file}");
        for name in names {
            assert!(families.contains_key(name), "{file}: {name}");
        }
    }

    // The documentation lists all metrics.
    let docs = std::fs::read_to_string(format!("{root}/docs/reference/monitoring.md")).unwrap();
    for name in families.keys() {
        assert!(
            mentioned(&docs).contains(name.as_str()),
            "docs/reference/monitoring.md lacks {name}"
        );
    }
}

#[test]
fn dashboard_panels_are_valid() {
    let path = format!(
        "{}/../../../contrib/grafana-dashboard.json",
        env!("CARGO_MANIFEST_DIR")
    );
    let json: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    assert!(json["schemaVersion"].as_u64().unwrap() >= 36, "Grafana 9");

    let panels = json["panels"].as_array().unwrap();
    let mut ids = BTreeSet::new();
    for panel in panels {
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "id twice");
        assert!(panel["gridPos"]["w"].as_u64().unwrap() <= 24);
        if panel["type"] == "row" {
            continue;
        }

        assert_eq!(
            panel["datasource"]["uid"], "${datasource}",
            "{}",
            panel["title"]
        );
        let targets = panel["targets"].as_array().unwrap();
        assert!(!targets.is_empty());
    }

    assert!(panels.len() >= 10);
}
