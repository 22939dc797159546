//! Tests of the text of the status pages.

use weave_api_types::{
    NextHop, OverlayMtu, Paxos, ProgramStatus, RemotePeerStatus, RingEntry, Traffic, Underlay, Xdp,
};
use weave_testkit::golden;

use super::connections::indirect;
use super::*;

/// Sorts the lines, for lists without a defined order.
fn sorted(text: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    lines.sort_unstable();
    lines
}

#[test]
fn texts_match_weave_net() {
    for scenario in golden::SCENARIOS {
        let report: Report = golden::report(scenario);
        for (path, page) in StatusPage::ALL {
            let file = format!("{scenario}{}.txt", path.replace('/', "_"));
            let ours = page.render(&report, PageLayout::Fixed).unwrap();
            let theirs = golden::text(&file);
            assert_eq!(sorted(&ours), sorted(&theirs), "{file}");
            if page == StatusPage::Summary {
                assert_eq!(ours, theirs, "{file}");
            }
        }
    }
}

#[test]
fn own_share_of_the_ring_is_first() {
    let report: Report = golden::report("04-three-dns.h2");
    let text = StatusPage::Ipam.render(&report, PageLayout::Fixed).unwrap();
    assert!(text.starts_with("7a:00:00:00:00:02(host2)"), "{text}");
    assert!(text.contains("(06.2% of total) \n"), "{text}");
}

#[test]
fn targets_without_an_address_are_explained_for_people_only() {
    let mut report = Report::default();
    report.router.targets = vec!["host2".to_owned(), "nosuch".to_owned()];
    report.router.unresolved = [("nosuch".to_owned(), None)].into();
    assert_eq!(
        StatusPage::Targets
            .render(&report, PageLayout::Fixed)
            .unwrap(),
        "host2\nnosuch\n"
    );
    let text = StatusPage::Targets
        .render(&report, PageLayout::Aligned)
        .unwrap();
    assert_eq!(text, "host2\nnosuch (being looked up, trying again)\n");
}

#[test]
fn disabled_components_have_no_page() {
    let report = Report::default();
    assert_eq!(StatusPage::Dns.render(&report, PageLayout::Fixed), None);
    assert_eq!(StatusPage::Ipam.render(&report, PageLayout::Fixed), None);
    assert!(!summary(&report).contains("ipam"));
}

#[test]
fn version_check_texts() {
    let mut check = VersionCheck::default();
    assert_eq!(version_check(&check), "version check update disabled");

    check.enabled = true;
    check.next_check_at = "2026-11-21T19:40:42.190269105Z".to_owned();
    assert_eq!(
        version_check(&check),
        "failed to check latest version - see logs; next check at 2026/11/21 19:40:42"
    );

    check.success = true;
    assert_eq!(
        version_check(&check),
        "up to date; next check at 2026/11/21 19:40:42"
    );

    check.new_version = "9.9".to_owned();
    assert_eq!(
        version_check(&check),
        "version 9.9 available - please upgrade!"
    );
}

#[test]
fn ring_states_have_their_texts() {
    let mut ipam = Ipam::default();
    assert_eq!(ipam_status(&ipam), "idle");

    ipam.paxos = Some(Paxos::default());
    assert_eq!(ipam_status(&ipam), "priming");

    ipam.entries.push(RingEntry::default());
    ipam.pending_allocates.push("c 10.0.0.0/8".to_owned());
    assert!(ipam_status(&ipam).starts_with("all IP ranges owned by unreachable peers"));

    ipam.entries.push(RingEntry {
        is_known_peer: true,
        ..RingEntry::default()
    });
    assert_eq!(ipam_status(&ipam), "waiting for IP(s) to become available");

    ipam.pending_allocates.clear();
    assert_eq!(ipam_status(&ipam), "ready");
}

#[test]
fn fast_path_section_shows_program_and_drops() {
    let report = Report {
        fast_datapath: Some(FastDatapath {
            ipsec_counters: Default::default(),
            is_disabled: false,
            refusals: Vec::new(),
            interfaces: "netkit".to_owned(),
            open_vswitch: None,
            attach: "tcx".to_owned(),
            program: ProgramStatus {
                loaded: true,
                version: "3.0.0".to_owned(),
            },
            xdp: Xdp {
                mode: "off".to_owned(),
                reason: "auto: native XDP on veth turns the peer's offloads off".to_owned(),
            },
            mtu: OverlayMtu {
                bytes: 1416,
                reason: "auto: underlay 1500".to_owned(),
            },
            underlay: vec![Underlay {
                name: "eth0".to_owned(),
                mtu: 1500,
            }],
            maps: Vec::new(),
            repairs: Vec::new(),
            next_hops: vec![NextHop::default()],
            counters: [("drop_no_peer", 3), ("drop_ttl", 0), ("encap", 7)]
                .map(|(k, v)| (k.to_owned(), v))
                .into(),
        }),
        ..Report::default()
    };

    let text = summary(&report);
    let block = text.split("\n\n").last().unwrap();
    assert_eq!(
        block,
        "        Service: fastdp
        Program: loaded (3.0.0)
         Attach: tcx
            XDP: off (auto: native XDP on veth turns the peer's offloads off)
     Interfaces: netkit
            MTU: 1416 (auto: underlay 1500)
       Underlay: eth0 (mtu 1500)
       NextHops: 1
          Drops: 3 (no_peer 3)
"
    );
}

#[test]
fn repairs_are_shown_if_there_are_any() {
    assert!(!summary(&Report::default()).contains("upkeep"));
    let repairs = Repairs {
        counts: [("bridge", 1), ("overlay", 2)]
            .map(|(k, n)| (k.to_owned(), n))
            .into(),
        latest: "the bridge weave was gone".to_owned(),
        seconds_ago: 12,
        problems: Vec::new(),
    };
    let report = Report {
        repairs: Some(repairs),
        ..Report::default()
    };

    let text = summary(&report);
    let expected = "        Service: upkeep
         Status: ready
        Repairs: 3 (bridge 1, overlay 2)
         Latest: the bridge weave was gone (12s ago)
";
    assert!(text.ends_with(expected), "{text}");
}

#[test]
fn a_changed_peer_name_has_its_reason() {
    let mut report = Report::default();
    assert!(!summary(&report).contains("Renamed"));
    report.router.renamed = Some("renamed from 00:00:00:00:00:77: host b had it".to_owned());
    let text = summary(&report);
    assert!(
        text.contains("\n        Renamed: from 00:00:00:00:00:77: host b had it\n"),
        "{text}"
    );
}

#[test]
fn an_indirect_peer_shows_its_overlay_or_its_failure() {
    let mut peer = weave_api_types::IndirectPeer {
        address: "192.0.2.1:6783".parse().ok(),
        is_fast: true,
        is_end_to_end: true,
        round_trip_micros: Some(20_000),
        ..Default::default()
    };
    assert_eq!(
        indirect(&peer, 0, PageLayout::Aligned),
        "<> 192.0.2.1:6783 established encrypted   fastdp () path=direct rtt=20 ms\n"
    );

    peer.address = None;
    peer.is_fast = false;
    peer.failure = Some("why".to_owned());
    assert_eq!(
        indirect(&peer, 0, PageLayout::Fixed),
        "<> - pending     encrypted   sleeve () reason=\"no overlay works: why\"\n"
    );
}

#[test]
fn aligned_columns_are_as_wide_as_needed() {
    let mut report: Report = golden::report("04-three-dns.h1");
    let [first, second] = &mut report.router.connections[..] else {
        panic!("two connections")
    };
    first.address = "[fd00:1234:5678:9abc::1]:6783".to_owned();
    first.info = Connection::peer_info(None, "sleeve", "7a:00:00:00:00:03(a-much-longer-name)");
    second.remote = Some(RemotePeerStatus {
        round_trip_micros: Some(350),
        overlay: weave_api_types::OverlayInUse::Sleeve,
        traffic: [(
            "sleeve".to_owned(),
            Traffic {
                bytes_in: 2048,
                ..Traffic::default()
            },
        )]
        .into(),
        ..RemotePeerStatus::default()
    });

    let text = StatusPage::Connections
        .render(&report, PageLayout::Aligned)
        .unwrap();
    let lines: Vec<&str> = text.lines().collect();
    let column = |line: &str| line.find("mtu=").unwrap();
    assert_eq!(column(lines[0]), column(lines[1]), "{text}");
    assert!(
        lines[1].ends_with("mtu=1438, rtt=0.35 ms, in=2.0 KiB, out=0 B"),
        "{text}"
    );

    // The texts fit Weave Net's columns, so both forms are equal.
    let report: Report = golden::report("08-h3-gone.h1");
    for page in [
        StatusPage::Summary,
        StatusPage::Targets,
        StatusPage::Peers,
        StatusPage::Ipam,
    ] {
        assert_eq!(
            page.render(&report, PageLayout::Aligned),
            page.render(&report, PageLayout::Fixed),
            "{page:?}"
        );
    }
}

#[test]
fn encryption_is_not_enabled_if_all_addresses_are_trusted() {
    let all = ["0.0.0.0/0", "::/0"].map(str::to_owned);
    assert!(encryption(true, &all).starts_with("control plane only"));
    assert_eq!(encryption(true, &["10.0.0.0/8".to_owned()]), "enabled");
    assert_eq!(encryption(false, &all), "disabled");
}
