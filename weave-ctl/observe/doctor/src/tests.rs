//! Tests of each check: a report with one fault gives one finding, and a healthy report gives none.

#![allow(clippy::unwrap_used)]

use serde_json::{Value, json};

use weave_types::fallback::{Fallback, HeartbeatProblem};

use super::facts::{
    BridgeFacts, ControlResponse, CutOff, DataFileState, DiskSpace, PortRules, PortUser,
};
use super::text::{self, Colour};
use super::*;

const ONE: &str = "7a:00:00:00:00:01";
const TWO: &str = "7a:00:00:00:00:02";
const THREE: &str = "7a:00:00:00:00:03";

/// Returns a peer's connection to another peer, as the topology lists it.
fn topology_link(to: &str, nick: &str, host: u8) -> Value {
    json!({"Name": to, "NickName": nick, "Address": format!("172.30.0.{host}:6783"), "Outbound": true,
           "Established": true})
}

fn topology_peer(name: &str, nick: &str, id: u16, links: [&Value; 2]) -> Value {
    json!({"Name": name, "NickName": nick, "UID": 7, "ShortID": id, "Version": 3, "Connections": links})
}

/// Returns an established connection of this host, on the fast path.
fn fast_connection(name: &str, nick: &str, host: u8) -> Value {
    json!({"Address": format!("172.30.0.{host}:6783"), "Outbound": true, "State": "established",
           "Info": "", "Attrs": {"name": "fastdp", "mtu": 1416},
           "Remote": {"Name": name, "NickName": nick, "MTU": 1416, "PathMTU": 1500, "Overlay": "fastdp",
                      "Implementation": format!("weave-ctl {}", weave_types::VERSION), "OverlaySeconds": 100}})
}

/// Returns an entry of the address ring, with 1024 addresses.
fn owned(token: &str, name: &str, nick: &str) -> Value {
    json!({"Token": token, "Size": 1024, "Peer": name, "Nickname": nick, "IsKnownPeer": true, "Version": 1,
           "Free": 1000})
}

/// Report of host h1 in a healthy cluster of three.
fn healthy() -> Value {
    let to_one = topology_link(ONE, "h1", 1);
    let to_two = topology_link(TWO, "h2", 2);
    let to_three = topology_link(THREE, "h3", 3);

    json!({
        "Ready": true, "Version": weave_types::VERSION,
        "VersionCheck": {"Enabled": false, "Success": false, "NewVersion": "", "NextCheckAt": ""},
        "Router": {
            "Protocol": "weave", "ProtocolMinVersion": 2, "ProtocolMaxVersion": 2, "Encryption": false,
            "PeerDiscovery": true, "Name": ONE, "NickName": "h1", "Port": 6783,
            "Peers": [topology_peer(ONE, "h1", 11, [&to_two, &to_three]), topology_peer(TWO, "h2", 12, [&to_one, &to_three]),
                      topology_peer(THREE, "h3", 13, [&to_one, &to_two])],
            "UnicastRoutes": [{"Dest": ONE, "Via": "00:00:00:00:00:00"}, {"Dest": TWO, "Via": TWO},
                              {"Dest": THREE, "Via": THREE}],
            "BroadcastRoutes": null, "Connections": [fast_connection(TWO, "h2", 2), fast_connection(THREE, "h3", 3)],
            "TerminationCount": 0, "Targets": ["172.30.0.2", "host3"], "OverlayDiagnostics": {},
            "TrustedSubnets": [], "Interface": "weave (via BPF)", "CaptureStats": {}, "MACs": null
        },
        "IPAM": {
            "Paxos": null, "Range": "10.32.0.0/20", "RangeNumIPs": 3072, "ActiveIPs": 1,
            "DefaultSubnet": "10.32.0.0/20",
            "Entries": [owned("10.32.0.0", ONE, "h1"), owned("10.32.4.0", TWO, "h2"), owned("10.32.8.0", THREE, "h3")],
            "PendingClaims": null, "PendingAllocates": null,
            "ClockSkew": [{"Peer": TWO, "Nickname": "h2", "Seconds": 1}, {"Peer": THREE, "Nickname": "h3", "Seconds": -2}]
        },
        "FastDatapath": {
            "Attach": "tcx", "Program": {"Loaded": true, "Version": weave_types::VERSION},
            "XDP": {"Mode": "off", "Reason": ""}, "MTU": {"Bytes": 1416, "Reason": "auto: underlay 1500 on eth0"},
            "Underlay": [{"Name": "eth0", "MTU": 1500}], "NextHops": [], "Counters": {}
        },
        "Sleeve": {"Counters": {}},
        "Process": {"PID": 4711, "UptimeSeconds": 100, "DataDir": "/var/lib/weave", "OpenFiles": 50,
                    "OpenFilesLimit": 1024, "ConnectionLimit": 200}
    })
}

fn host() -> HostFacts {
    HostFacts {
        version: weave_types::VERSION.to_owned(),
        root: true,
        address: "127.0.0.1:6784".to_owned(),
        lock_holder: Some(4711),
        kernel: Some((6, 18)),
        bridge_name: "weave".to_owned(),
        bridge: Some(BridgeFacts {
            up: true,
            ports: ["vxlan-6784", "vethwe-sleeve", "vethwepl12"]
                .map(str::to_owned)
                .into(),
            without_program: Vec::new(),
        }),
        disk: Some(DiskSpace {
            path: "/var/lib/weave".to_owned(),
            free: 1 << 30,
            total: 2 << 30,
        }),
        ..HostFacts::default()
    }
}

/// Findings for the healthy report after changes at the given JSON pointers, such as
/// `/Router/Targets`. The last key of a pointer may be new.
fn with(changes: &[(&str, Value)], facts: &HostFacts) -> Vec<Finding> {
    let mut report = healthy();
    for (place, value) in changes {
        let (parent, key) = place.rsplit_once('/').unwrap();
        let parent = report.pointer_mut(parent).unwrap();
        match key.parse::<usize>() {
            Ok(index) => parent[index] = value.clone(),
            Err(_) => parent[key] = value.clone(),
        }
    }

    let report: Report = serde_json::from_value(report).unwrap();
    let found = findings(Some(&report), facts);

    // Whatever the fault, `status` shows nothing that leaves `doctor` content.
    assert!(
        problems(&report).is_empty() || !text::is_healthy(&found),
        "{found:?}"
    );
    found
}

fn ids(findings: &[Finding]) -> Vec<&str> {
    findings.iter().map(|finding| finding.id.into()).collect()
}

/// Returns the only finding, after checking its ID, its severity and words of its text.
fn only(findings: &[Finding], id: &str, severity: Severity, expected_texts: &[&str]) -> Finding {
    assert_eq!(ids(findings), [id], "{findings:#?}");
    let finding = findings.first().unwrap();
    assert_eq!(finding.severity, severity, "{finding:#?}");

    let whole = format!("{} | {}", finding.what, finding.run.join(" | "));
    for word in expected_texts {
        assert!(whole.contains(word), "no {word:?} in {whole}");
    }
    finding.clone()
}

/// Fault in the report, and the finding that it must give.
type Case = (
    &'static str,
    Severity,
    Vec<(&'static str, Value)>,
    &'static [&'static str],
);

fn attempt(error: &str) -> Value {
    json!({"Address": "172.30.0.2:6783", "Outbound": true, "State": "failed", "Info": "", "Attrs": null,
           "Attempt": {"Error": error, "RetrySeconds": 12}})
}

/// Changes that add a failed connection to the healthy ones.
fn failing(code: &str) -> Vec<(&'static str, Value)> {
    let mut connections = healthy()["Router"]["Connections"].clone();
    let mut failed = attempt("any wording");
    failed["Attempt"]["Code"] = json!(code);
    connections.as_array_mut().unwrap().push(failed);
    vec![("/Router/Connections", connections)]
}

const REMOTE: &str = "/Router/Connections/0/Remote";

fn remote(key: &'static str) -> &'static str {
    match key {
        "Overlay" => "/Router/Connections/0/Remote/Overlay",
        "Fallback" => "/Router/Connections/0/Remote/Fallback",
        "OverlaySeconds" => "/Router/Connections/0/Remote/OverlaySeconds",
        "MTU" => "/Router/Connections/0/Remote/MTU",
        "PathMTU" => "/Router/Connections/0/Remote/PathMTU",
        "Implementation" => "/Router/Connections/0/Remote/Implementation",
        "IPv6Prefix" => "/Router/Connections/0/Remote/IPv6Prefix",
        _ => REMOTE,
    }
}

/// Changes that put the connection to h2 on sleeve.
fn on_sleeve(reason: Fallback) -> Vec<(&'static str, Value)> {
    vec![
        (remote("Overlay"), json!("sleeve")),
        (remote("Fallback"), json!(reason)),
    ]
}

/// Changes that set the clock skew of h2 and h3, in seconds.
fn skew(two: i64, three: i64) -> Vec<(&'static str, Value)> {
    vec![(
        "/IPAM/ClockSkew",
        json!([{"Peer": TWO, "Nickname": "h2", "Seconds": two},
               {"Peer": THREE, "Nickname": "h3", "Seconds": three}]),
    )]
}

/// Changes that leave each host this number of free addresses.
fn free(count: u64) -> Vec<(&'static str, Value)> {
    [
        "/IPAM/Entries/0/Free",
        "/IPAM/Entries/1/Free",
        "/IPAM/Entries/2/Free",
    ]
    .map(|place| (place, json!(count)))
    .to_vec()
}

fn cases() -> Vec<Case> {
    use Severity::{Note, Problem, Warning};

    let heartbeats = HeartbeatProblem::TimedOut;
    let blocked = || Fallback::VxlanBlocked { heartbeats };
    let collision = json!([{"Name": ONE, "NickName": "clone", "Address": "172.30.0.9:6783", "SecondsAgo": 300}]);
    let waiting = vec![
        ("/IPAM/PendingAllocates", json!(["c1 10.32.0.0/20"])),
        ("/IPAM/PendingSeconds", json!(90)),
    ];
    let mut pending = vec![("/Router/Connections/0/State", json!("pending"))];
    pending.push((remote("Overlay"), json!("none")));

    #[rustfmt::skip]
    let cases: Vec<Case> = vec![
        ("owner-unreachable", Warning,
         vec![("/IPAM/Entries/2/IsKnownPeer", json!(false)), ("/IPAM/Entries/2/UnreachableSeconds", json!(600))],
         &["h3", "10 min", "1024 addresses (33.3%", "weave rmpeer h3, on exactly one host"]),
        ("no-quorum", Problem, vec![("/IPAM/Paxos", json!({"Elector": true, "KnownNodes": 1, "Quorum": 2}))],
         &["2 peers must agree, and 1 are known", "consensus=COUNT"]),
        ("no-ring", Warning, vec![("/IPAM/Paxos", json!({"Elector": false, "KnownNodes": 0, "Quorum": 0}))],
         &["observer"]),
        ("voting", Note, vec![("/IPAM/Paxos", json!({"Elector": true, "KnownNodes": 3, "Quorum": 2}))], &["3 peers"]),
        ("changed-by-others", Note, vec![("/Repairs", json!({"Counts": {"bridge": 2, "overlay": 1},
                                                             "Latest": "weave was gone", "SecondsAgo": 5}))],
         &["repairs so far: 3", "5 s ago: weave was gone"]),
        ("service-failing", Problem, vec![("/Services", json!([{"Kind": "export", "Listen": "80", "Errors": ["taken"], "Targets": [], "Notes": []}]))],
         &["export 80: taken"]),
        ("drops-rising", Warning, vec![("/RisingDrops", json!([{"Overlay": "fastdp", "Reason": "ttl", "Packets": 7},
                                                               {"Overlay": "sleeve", "Reason": "spanning_tree", "Packets": 9}]))],
         &["7 in the last minute (ttl): its TTL has expired"]),
        ("drops-rising", Note, vec![("/RisingDrops", json!([{"Overlay": "sleeve", "Reason": "busy", "Packets": 7}]))], &["(busy)"]),
        ("container-not-attached", Problem, vec![("/Notices", json!([{"NotAttached": "cannot attach a"}]))], &["cannot attach a"]),
        ("not-repaired", Problem, vec![("/Repairs", json!({"Counts": {}, "SecondsAgo": 0, "Problems": ["weave was gone: no"]}))],
         &["weave was gone: no"]),
        ("allocation-pending", Problem, waiting, &["1 requests", "90 s", "c1 10.32.0.0/20"]),
        ("space-nearly-exhausted", Warning, free(100), &["300 of 3072"]),
        ("quota-reached", Problem, vec![("/IPAM/QuotaReached", json!(["10.40.1.0/24"]))], &["10.40.1.0/24", "--no-quota"]),
        ("space-exhausted", Problem, free(0), &["0 of 3072"]),
        // The first and the last address of a subnet are never allocated.
        ("space-exhausted", Problem, vec![("/IPAM/DefaultSubnetFree", json!(0))], &["0 of 4094"]),
        ("space-nearly-exhausted", Warning, vec![("/IPAM/DefaultSubnet", json!("10.32.0.0/24")),
            ("/IPAM/DefaultSubnetFree", json!(9))], &["9 of 254", "subnet 10.32.0.0/24"]),
        ("target-unresolved", Warning, vec![("/Router/Unresolved", json!({"two.test": "cannot resolve two.test"}))],
         &["cannot resolve two.test", "weave forget two.test"]),
        ("host-problem", Warning, vec![("/Process/Problems", json!(["no memory"]))], &["no memory"]),
        ("name-collision", Problem, vec![("/Router/Collisions", collision)],
         &["clone at 172.30.0.9:6783", "5 min ago"]),
        ("name-collision", Problem, failing("name-collision"), &["172.30.0.2"]),
        ("short-id-conflict", Warning, vec![("/Router/Peers/2/ShortID", json!(12))], &["h2, h3", "12"]),
        ("clock-skew", Warning, skew(100, 1), &["the clock of h2 is", "s ahead (compared with the median of 3"]),
        ("clock-skew", Problem, skew(-2000, -1), &["the clock of h2 is 1999 s behind", "timedatectl"]),
        ("clock-skew", Problem, skew(2000, 2001), &["this host's clock is 2000 s behind (compared with the median"]),
        ("original-peers", Note, vec![(remote("Implementation"), Value::Null)], &["run Weave Net 2: h2"]),
        ("version-mix", Note, vec![(remote("Implementation"), json!("weave-ctl 9.9"))], &["run weave-ctl 9.9: h2"]),
        ("maps-changed", Warning,
         vec![("/FastDatapath/Repairs", json!([{"Name": "PEERS", "Entries": 12, "Times": 4, "SecondsAgo": 5},
                                               {"Name": "MACS", "Entries": 0, "Times": 0}]))],
         &["4 times", "5 s ago", "PEERS (12 entries)"]),
        ("limit-reached", Warning,
         vec![("/Router/BroadcastRoutes", json!([{"Source": "a", "Via": (0..300).map(|n| n.to_string()).collect::<Vec<_>>()}]))],
         &["next hops of a broadcast", "300 of 256", "--conn-limit"]),
        ("limit-reached", Warning,
         vec![("/FastDatapath/Maps", json!([{"Name": "OWNERS", "Entries": 9, "Most": 9}, {"Name": "LOCAL_IPS", "Entries": 16, "Most": 16}]))],
         &["LOCAL_IPS", "16 of 16"]),
        ("limit-reached", Warning,
         vec![("/FastDatapath/Maps", json!([{"Name": "MACS", "Entries": 15000, "Most": 16384}, {"Name": "PEERS", "Entries": 1000, "Most": 4096}]))],
         &["MACS are near", "15000 of 16384", "--max-containers=16384"]),
        ("mtu-differs", Note, vec![(remote("MTU"), json!(1300))], &["1416 here", "1300 on h2", "--mtu 1300"]),
        ("ipv6-prefix-differs", Warning, vec![("/IPAM/IPv6Prefix", json!("fd00:7::/64")),
            (remote("IPv6Prefix"), json!("fd77:6561:7665::/64"))],
         &["in fd00:7::/64", "fd77:6561:7665::/64 on h2", "--ipalloc-range6 fd00:7::/64"]),
        ("mtu-too-large", Note, vec![(remote("PathMTU"), json!(1400))], &["1416", "path MTU of 1400 to h2", "--mtu 1350"]),
        ("stuck-on-sleeve", Warning, on_sleeve(blocked()),
         &["h2 (for 100 s) uses the slower overlay, sleeve: no heartbeat received", "UDP 6783 and 6784"]),
        ("stuck-on-sleeve", Warning, on_sleeve(Fallback::MtuTooLarge { address: [172, 30, 0, 2].into(), mtu: 1416 }),
         &["--mtu auto"]),
        ("stuck-on-sleeve", Warning, on_sleeve(Fallback::MeasuringMtu { symptom: blocked().into() }),
         &["in half a minute"]),
        ("stuck-on-sleeve", Warning, on_sleeve(Fallback::MtuLimited { symptom: blocked().into(), mtu: 1400 }),
         &["UDP 6783 and 6784"]),
        ("stuck-on-sleeve", Warning, on_sleeve(Fallback::EspBlocked { heartbeats }),
         &["ESP (IP protocol 50) or UDP 6783", "outgoing UDP 6784"]),
        ("on-sleeve", Note, on_sleeve(Fallback::Outranked), &["weave status paths"]),
        ("relayed", Note, vec![("/Router/Connections/0/Remote/Relay", json!({"Name": THREE, "NickName": "h3"}))],
         &["h2 (through h3)", "UDP 6783"]),
        ("on-sleeve", Note, on_sleeve(Fallback::CannotEncrypt { error: "--no-esp".to_owned() }), &["h2"]),
        ("ovs-without-bpf", Warning, vec![("/FastDatapath/OpenVswitch", json!({"Datapath": "vxlan-6784"})),
            ("/FastDatapath/Program", json!({"Loaded": false, "Version": "no rights"}))], &["forge"]),
        ("ovs-flows-failing", Problem, vec![("/FastDatapath/OpenVswitch", json!({"Datapath": "vxlan-6784", "Problem": "no memory"}))],
         &["no memory"]),
        ("ovs-flows-full", Warning, vec![("/FastDatapath/OpenVswitch", json!({"Datapath": "vxlan-6784", "Flows": 7, "MaxFlows": 8}))],
         &["7 of at most 8"]),
        ("fast-path-off", Note, vec![("/FastDatapath/IsDisabled", json!(true)), ("/FastDatapath/Program/Loaded", json!(false))], &[]),
        ("no-fast-path", Warning, vec![("/FastDatapath/Program", json!({"Loaded": false, "Version": "no rights"}))],
         &["no rights"]),
        ("no-sleeve", Warning, vec![("/Sleeve/Problem", json!("no TAP"))], &["no TAP"]),
        ("connection-pending", Problem, pending, &["h2 (172.30.0.2:6783) for 100 s"]),
        ("target-unreachable", Warning, failing("refused"), &["172.30.0.2:6783 (next try in 12 s): any wording"]),
        ("target-is-ourselves", Note, failing("ourself"), &["weave forget 172.30.0.2"]),
        ("password-differs", Problem, failing("peer-has-no-password"), &["172.30.0.2"]),
        ("password-differs", Problem, failing("wrong-password"), &["--password-file"]),
        ("not-a-member", Problem, vec![("/Cluster", json!({"Fingerprint": "", "Key": "", "Locked": true, "ShutOut": "this host was revoked", "Warnings": [], "Hosts": []}))], &["was revoked"]),
        ("host-keys", Warning, vec![("/Cluster", json!({"Fingerprint": "", "Key": "", "Locked": true, "Warnings": ["no admin is left"], "Hosts": []}))], &["no admin"]),
        ("password-change", Warning, vec![("/Router/PasswordChange", json!(
            {"Begun": true, "Previous": ["b(h2)"], "Different": []}))], &["b(h2)", "'weave password change' there"]),
        ("connection-limit", Warning, failing("limit"), &["--conn-limit"]),
        ("connection-limit", Warning, vec![("/Process/ConnectionLimit", json!(2))], &["2 connections of at most 2"]),
        ("no-common-overlay", Problem, failing("no-common-overlay"), &["172.30.0.2"]),
        ("incompatible-version", Problem, failing("incompatible-version"), &["172.30.0.2"]),
        ("one-sided-connection", Warning, vec![("/Router/Peers/1/Connections/1", json!(
            {"Name": ONE, "NickName": "h1", "Address": "", "Outbound": true, "Established": true}))], &["h3 reports a connection to h2"]),
        ("half-established", Warning, vec![("/Router/Peers/1/Connections/1/Established", json!(false))],
         &["on h3, but not yet on h2"]),
        ("no-route", Problem, vec![("/Router/UnicastRoutes/2/Dest", json!(TWO))], &["h3"]),
        ("file-limit", Warning, vec![("/Process/OpenFiles", json!(900))], &["900 of at most 1024"]),
        ("not-saved", Problem, vec![("/Process/Unsaved", json!("No space left on device"))], &["No space left"]),
        ("version-differs", Warning, vec![("/Version", json!("9.9")),
            (remote("Implementation"), json!("weave-ctl 9.9")),
            ("/Router/Connections/1/Remote/Implementation", json!("weave-ctl 9.9"))], &["9.9", "weave restart"]),
        ("not-ready", Warning, vec![("/Ready", json!(false))], &[]),
    ];
    cases
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    let found = with(&[], &host());
    assert_eq!(found, []);
    assert!(text::is_healthy(&found));
    assert_eq!(text::for_people(&found, Colour::On), "nothing to repair\n");
}

#[test]
fn an_mtu_caused_by_weave_net_2_is_not_reported() {
    let here = |mtu: u32| ("/FastDatapath/MTU/Bytes", json!(mtu));
    let there = |mtu: u32| (remote("MTU"), json!(mtu));
    for changes in [[here(1416), there(1376)], [here(1376), there(1416)]] {
        let found = with(&changes, &host());
        assert!(
            found
                .iter()
                .all(|finding| finding.id != FindingCode::MtuDiffers),
            "{found:?}"
        );
    }
}

#[test]
fn each_fault_in_the_report_gives_its_finding() {
    for (id, severity, changes, expected_texts) in cases() {
        only(&with(&changes, &host()), id, severity, expected_texts);
    }
}

#[test]
fn each_fault_of_the_host_gives_its_finding() {
    use Severity::{Note, Problem, Warning};
    type Change = fn(&mut HostFacts);
    #[rustfmt::skip]
    let cases: [(&str, Severity, Change, &[&str]); 15] = [
        ("not-root", Note, |f| f.root = false, &["sudo"]),
        ("two-daemons", Problem, |f| f.lock_holder = Some(9), &["4711", "9"]),
        ("other-run-dir", Note, |f| f.lock_holder = None, &["4711"]),
        ("bridge-missing", Problem, |f| f.bridge = None, &["weave"]),
        ("bridge-down", Problem, |f| f.bridge.as_mut().unwrap().up = false, &["ip link set weave up"]),
        ("port-missing", Problem, |f| f.bridge.as_mut().unwrap().ports.retain(|p| p != "vxlan-6784"),
         &["ip link set vxlan-6784 master weave"]),
        ("port-missing", Problem, |f| f.bridge.as_mut().unwrap().ports.retain(|p| p != "vethwe-sleeve"),
         &["vethwe-sleeve"]),
        ("container-unplugged", Problem, |f| f.off_bridge.push("vethwepl34".to_owned()), &["vethwepl34"]),
        ("program-detached", Warning, |f| f.bridge.as_mut().unwrap().without_program.push("vethwepl12".to_owned()),
         &["vethwepl12"]),
        ("container-detached", Problem, |f| f.cut_off.push(CutOff { container: "netns:a".to_owned(), subnet: String::new(), port: "vethwepl12".to_owned() }),
         &["netns:a has no route", "ip link delete vethwepl12"]),
        ("route-overlap", Warning, |f| f.overlap = Some(facts::RouteOverlap { network: "10.32.0.0/12".parse().unwrap(), route: "10.33.0.0/16".parse().unwrap() }),
         &["overlaps", "ip route delete 10.33.0.0/16"]),
        ("disk-full", Warning, |f| f.disk.as_mut().unwrap().free = 10 << 20, &["10 MB of 2048 MB"]),
        ("no-fence", Warning, |f| f.port_rules = PortRules::Absent, &["nftables"]),
        ("fenced-off", Note, |f| f.port_rules = PortRules::Dropped(7), &["7 packets", "--peers-behind"]),
        ("disk-full", Problem, |f| f.disk.as_mut().unwrap().free = 1 << 20, &["/var/lib/weave"]),
    ];

    for (id, severity, change, expected_texts) in cases {
        let mut facts = host();
        change(&mut facts);
        only(&with(&[], &facts), id, severity, expected_texts);
    }
}

#[test]
fn without_a_daemon_the_host_is_still_checked() {
    let stopped = || HostFacts {
        answer: ControlResponse::NoConnection("connection refused".to_owned()),
        lock_holder: None,
        data: DataFileState::Good,
        ..host()
    };
    let found = findings(None, &stopped());
    only(
        &found,
        "daemon-not-running",
        Severity::Problem,
        &["3 ports", "weave launch --resume"],
    );

    let fresh = HostFacts {
        data: DataFileState::Absent,
        bridge: None,
        ..stopped()
    };
    only(
        &findings(None, &fresh),
        "daemon-not-running",
        Severity::Problem,
        &["the host is in no cluster", "weave init", "weave join"],
    );

    let all = HostFacts {
        last_error: Some("FATA: it hurts".to_owned()),
        data: DataFileState::Bad("weave.redb is damaged".to_owned()),
        kernel: Some((4, 19)),
        no_bpffs: Some("/sys/fs/bpf/weave".to_owned()),
        no_tun: true,
        no_object: Some("no object".to_owned()),
        stale_pins: vec!["/sys/fs/bpf/weave/links/port-7".to_owned()],
        port_users: vec![PortUser {
            port: "TCP port 6783".to_owned(),
            who: Some("process 12 (nginx)".to_owned()),
        }],
        ..stopped()
    };
    let found = findings(None, &all);
    let expected = [
        "daemon-not-running",
        "port-taken",
        "data-damaged",
        "old-kernel",
        "no-bpffs",
        "no-tun",
        "no-bpf-object",
        "leftovers",
    ];
    assert_eq!(ids(&found), expected, "{found:#?}");
    assert!(
        found[0].what.ends_with("FATA: it hurts") && found[1].what.ends_with("process 12 (nginx)")
    );

    let silent = HostFacts {
        answer: ControlResponse::Timeout,
        ..host()
    };
    only(
        &findings(None, &silent),
        "daemon-not-answering",
        Severity::Problem,
        &["does not respond"],
    );

    let exhausted = HostFacts {
        open_files: Some((1024, 1024)),
        ..silent
    };
    only(
        &findings(None, &exhausted),
        "out-of-files",
        Severity::Problem,
        &["1024 of at most 1024"],
    );

    let foreign = HostFacts {
        answer: ControlResponse::Other("no report".to_owned()),
        ..host()
    };
    only(
        &findings(None, &foreign),
        "not-weave",
        Severity::Problem,
        &["no report"],
    );
}

#[test]
fn an_owner_without_a_nickname_gets_that_of_the_roster() {
    let name = "7a:00:00:00:00:09";
    let member =
        json!({"NickName": "cloud", "Name": name, "Key": "", "Role": "admin", "Addresses": []});
    let cluster =
        json!({"Fingerprint": "", "Key": "", "Locked": true, "Warnings": [], "Hosts": [member]});
    let changes = [
        ("/Cluster", cluster),
        ("/IPAM/Entries/2/Peer", json!(name)),
        ("/IPAM/Entries/2/Nickname", json!("")),
        ("/IPAM/Entries/2/IsKnownPeer", json!(false)),
    ];

    let found = with(&changes, &host());
    only(
        &found,
        "owner-unreachable",
        Severity::Warning,
        &["cloud has been"],
    );
}

#[test]
fn unreachable_owners_are_reported_together() {
    let entries = json!([{"Token": "10.32.0.0", "Size": 3072, "Peer": "7a:00:00:00:00:09", "Nickname": "gone",
                          "IsKnownPeer": false, "Version": 1, "Free": 3000}]);
    let found = with(&[("/IPAM/Entries", entries)], &host());
    assert!(
        ids(&found).contains(&"all-owners-unreachable"),
        "{found:#?}"
    );
    assert!(!ids(&found).contains(&"owner-unreachable"));
    assert!(
        found[0]
            .run
            .iter()
            .any(|step| step.starts_with("weave rmpeer gone")),
        "{found:#?}"
    );
}

#[test]
fn commands_avoid_ambiguous_nicknames() {
    let found = with(
        &[
            ("/Router/Peers/2/NickName", json!("h2")),
            ("/IPAM/Entries/2/Nickname", json!("h2")),
            ("/IPAM/Entries/2/IsKnownPeer", json!(false)),
        ],
        &host(),
    );
    assert_eq!(
        ids(&found),
        ["owner-unreachable", "duplicate-nickname"],
        "{found:#?}"
    );
    assert!(
        found[0]
            .run
            .last()
            .unwrap()
            .starts_with(&format!("weave rmpeer {THREE}")),
        "{found:#?}"
    );
}

/// Returns the change that makes this host's ring conflict with those of these peers, given by name
/// and nickname.
fn conflict(peers: &[(&str, &str)]) -> (&'static str, Value) {
    let all: Vec<Value> = peers
        .iter()
        .map(|(peer, nick)| {
            json!({"Peer": peer, "Nickname": nick, "SinceSeconds": 60, "Remedy": "",
                   "Text": "IP allocation was seeded by different peers"})
        })
        .collect();

    ("/IPAM/Conflicts", Value::Array(all))
}

fn safe_fixes(findings: &[Finding]) -> Vec<Fix> {
    findings
        .iter()
        .flat_map(|finding| finding.safe_fix.clone())
        .collect()
}

fn adoption_from(peer: &str) -> Vec<Fix> {
    vec![Fix::Adopt {
        peer: peer.to_owned(),
    }]
}

#[test]
fn the_smaller_side_of_a_conflict_adopts_the_other_ring() {
    // One of three hosts differs: that host has to adopt the ring.
    let found = with(&[conflict(&[(THREE, "h3")])], &host());
    let finding = only(
        &found,
        "ring-conflict",
        Severity::Problem,
        &["with h3 for 60 s", "doctor --fix, on h3"],
    );
    assert_eq!(finding.safe_fix, []);

    // Both other hosts differ: this host adopts their ring, once.
    let found = with(&[conflict(&[(TWO, "h2"), (THREE, "h3")])], &host());
    assert_eq!(safe_fixes(&found), adoption_from(TWO));

    // If both sides have the same size, the peer with the higher name adopts.
    let alone = healthy()["Router"]["Connections"][0].clone();
    let tie = |own: &str| {
        with(
            &[
                ("/Router/Connections", json!([alone])),
                ("/Router/Name", json!(own)),
                conflict(&[(TWO, "h2")]),
            ],
            &host(),
        )
    };
    assert_eq!(safe_fixes(&tie(ONE)), []);
    assert_eq!(safe_fixes(&tie(THREE)), adoption_from(TWO));

    // Weave Net has no command to adopt a ring.
    let weave_net = weave_net_connection();
    let tie = with(
        &[
            ("/Router/Connections", json!([weave_net])),
            conflict(&[(TWO, "h2")]),
        ],
        &host(),
    );
    assert_eq!(safe_fixes(&tie), adoption_from(TWO));

    // Ranges cannot be adopted.
    let mut range = conflict(&[(TWO, "h2"), (THREE, "h3")]);
    for each in range.1.as_array_mut().unwrap() {
        each["RangesDiffer"] = json!(true);
        each["Remedy"] = json!("launch it with the same range");
    }
    let found = with(&[range], &host());
    assert_eq!(
        (ids(&found), safe_fixes(&found)),
        (vec!["ring-conflict"; 2], vec![])
    );
    assert_eq!(found[0].run, ["launch it with the same range"]);
}

fn weave_net_connection() -> Value {
    let mut connection = healthy()["Router"]["Connections"][0].clone();
    connection["Remote"]["Implementation"] = Value::Null;
    connection
}

#[test]
fn relayed_peers_are_reported_with_the_reason() {
    let mut connections = healthy()["Router"]["Connections"].clone();
    connections[1] = attempt("connection refused");
    connections[1]["Address"] = json!("172.30.0.3:6783");
    let changes = [
        ("/Router/Connections", connections),
        ("/Router/UnicastRoutes/2/Via", json!(TWO)),
        ("/Router/Targets", json!(["172.30.0.2"])),
        (
            "/Router/Peers/0/Connections",
            json!([healthy()["Router"]["Peers"][0]["Connections"][0]]),
        ),
        (
            "/Router/Peers/2/Connections",
            json!([healthy()["Router"]["Peers"][2]["Connections"][1]]),
        ),
    ];

    let found = with(&changes, &host());
    only(
        &found,
        "partial-mesh",
        Severity::Warning,
        &["h3 (through h2): connection refused", "TCP 6783"],
    );

    let quiet: Vec<_> = changes
        .into_iter()
        .chain([("/Router/PeerDiscovery", json!(false))])
        .collect();
    assert_eq!(
        with(&quiet, &host()),
        [],
        "without discovery, a partial mesh is intended"
    );
}

#[test]
fn lost_peers_are_reported_with_their_addresses() {
    let mut lost = attempt("no route to host");
    lost["Address"] = json!("172.30.0.9:6783");
    let found = with(&[("/Router/Connections", json!([lost.clone()]))], &host());
    let lost_peers = found
        .iter()
        .find(|finding| finding.id == FindingCode::PeersLost)
        .unwrap();
    assert!(
        lost_peers
            .what
            .contains("172.30.0.9:6783: no route to host"),
        "{lost_peers:#?}"
    );

    let mut connections = healthy()["Router"]["Connections"].clone();
    connections.as_array_mut().unwrap().push(lost);
    // With other peers still connected, nothing needs a repair.
    let found = with(&[("/Router/Connections", connections)], &host());
    only(
        &found,
        "peer-not-answering",
        Severity::Note,
        &["172.30.0.9:6783"],
    );
}

#[test]
fn targets_are_found_by_name_address_and_port() {
    let report: Report = serde_json::from_value(healthy()).unwrap();
    let mut facts = host();
    facts
        .resolved
        .insert("host3".to_owned(), vec!["172.30.0.3".parse().unwrap()]);
    let mut view = CheckInput {
        roles: Default::default(),
        report: &report,
        facts: &facts,
        names: PeerNicknames::new(&report),
    };

    assert_eq!(view.target("172.30.0.2:6783").unwrap(), "172.30.0.2");
    assert_eq!(view.target("172.30.0.3:6783").unwrap(), "host3");
    assert_eq!(view.target("172.30.0.2:7000"), None);
    assert_eq!(view.target("nonsense"), None);

    let mut report = report.clone();
    report.router.targets = vec!["172.30.0.2:7000".to_owned(), "host3:7001".to_owned()];
    view.report = &report;
    assert_eq!(view.target("172.30.0.2:7000").unwrap(), "172.30.0.2:7000");
    assert_eq!(view.target("172.30.0.3:7001").unwrap(), "host3:7001");
    assert_eq!(view.target("172.30.0.2:6783"), None);
}

#[test]
fn output_as_text_and_json() {
    let found = with(
        &[
            ("/IPAM/Entries/2/IsKnownPeer", json!(false)),
            ("/Process/OpenFiles", json!(900)),
            (remote("Implementation"), Value::Null),
        ],
        &HostFacts {
            off_bridge: vec!["vethwepl34".to_owned()],
            ..host()
        },
    );

    let text = text::for_people(&found, Colour::Off);
    let heads: Vec<&str> = text.lines().filter(|line| !line.starts_with(' ')).collect();
    assert_eq!(
        heads,
        [
            "PROBLEMS",
            "",
            "WARNINGS",
            "",
            "NOTES",
            "",
            "1 problem, 2 warnings; 1 can be repaired with 'weave-ctl doctor --fix'"
        ]
    );
    assert!(!text.contains('\x1b') && text::for_people(&found, Colour::On).contains('\x1b'));

    let json: Value = serde_json::from_str(&text::for_scripts(&found, None).unwrap()).unwrap();
    assert_eq!(
        (&json["problems"], &json["warnings"], &json["notes"]),
        (&json!(1), &json!(2), &json!(1))
    );
    let first = &json["findings"][0];
    assert_eq!(
        (&first["id"], &first["severity"]),
        (&json!("container-unplugged"), &json!("problem"))
    );
    assert_eq!(
        first["safe_fix"],
        json!([{"action": "replug", "port": "vethwepl34"}])
    );
    assert_eq!(json.get("fixed"), None);
}

#[test]
fn long_lists_and_times_are_shortened() {
    let many: Vec<String> = (1..8).map(|i| i.to_string()).collect();
    assert_eq!(list(&many), "1, 2, 3, 4, 5 and 2 more");
    assert_eq!(list(&many[..5]), "1, 2, 3, 4, 5");
    assert_eq!(list(&[]), "");
    assert_eq!(
        [5, 119, 600, 7200, 172_800].map(seconds),
        ["5 s", "119 s", "10 min", "2 h", "2 days"]
    );
}

#[test]
fn weave_net_reports_are_accepted() {
    for scenario in weave_testkit::golden::SCENARIOS {
        let text = weave_testkit::golden::text(&format!("{scenario}.report.json"));
        let report: Report = serde_json::from_str(&text).unwrap();
        let found = findings(Some(&report), &host());
        assert!(
            ids(&found).contains(&"other-daemon"),
            "{scenario}: {found:#?}"
        );
    }
}

#[test]
fn an_effect_is_reported_under_its_cause_unless_it_is_about_another_peer() {
    let pending = ("/Router/Connections/0/State", json!("pending"));
    let printed = |route| {
        let found = with(&[pending.clone(), (route, json!(ONE))], &host());
        text::for_people(&found, Colour::Off)
    };

    let same = printed("/Router/UnicastRoutes/1/Dest");
    assert!(
        same.contains("causes no-route: no route to h2") && same.contains("1 problem,"),
        "{same}"
    );

    let other = printed("/Router/UnicastRoutes/2/Dest");
    assert!(
        !other.contains("causes") && other.contains("2 problems,"),
        "{other}"
    );
}

#[test]
fn named_networks_are_checked() {
    let check = |subnet: &str, state: &str, more: &[(&'static str, Value)]| {
        let network = json!({"Name": "shop", "Subnet": subnet, "Internal": true, "State": state,
                             "Affected": [{"Peer": TWO, "Containers": ["web", "db"]}]});
        let mut changes = vec![
            ("/IPAM/DefaultSubnet", json!("10.32.0.0/21")),
            ("/Networks", json!([network])),
        ];
        changes.extend_from_slice(more);
        with(&changes, &host())
    };

    assert!(check("10.32.8.0/24", "active", &[]).is_empty());
    for state in ["superseded", "blocked"] {
        let found = check("10.32.8.0/24", state, &[]);
        let texts = ["on h2", "web, db", "weave network create shop --internal"];
        only(
            &found,
            &format!("network-{state}"),
            Severity::Problem,
            &texts,
        );
    }

    assert_eq!(
        ids(&check("10.32.8.0/21", "active", &[])),
        ["pool-nearly-full"]
    );
    assert_eq!(ids(&check("10.32.1.0/24", "active", &[])), ["pool-differs"]);
    let weave_net = [("/Router/Connections/0/Remote/Implementation", Value::Null)];
    assert!(ids(&check("10.32.8.0/24", "active", &weave_net)).contains(&"networks-not-enforced"));
}

#[test]
fn every_code_is_documented_and_does_not_follow_from_itself() {
    let guide = include_str!("../../../../docs/reference/repair.md");
    let all = <FindingCode as strum::VariantArray>::VARIANTS;
    let missing: Vec<_> = all
        .iter()
        .filter(|code| !guide.contains(&format!("`{code}`")))
        .collect();
    assert!(
        missing.is_empty(),
        "docs/reference/repair.md lacks {missing:?}"
    );

    for code in all {
        let mut causes = code.causes().to_vec();
        while let Some(cause) = causes.pop() {
            assert_ne!(cause, *code);
            causes.extend(cause.causes());
        }
    }
}

#[test]
fn a_host_that_is_down_counts_once() {
    let printed = |peer: Option<&str>| {
        let failed = json!({"Address": "172.30.0.2:6783", "Outbound": true, "State": "failed", "Info": "",
                            "Attempt": {"Error": "no", "Code": "refused", "Peer": peer}});
        let changes = [
            ("/Router/Connections/0", failed),
            ("/IPAM/Entries/1/IsKnownPeer", json!(false)),
        ];
        text::for_people(&with(&changes, &host()), Colour::Off)
    };

    assert!(printed(Some(TWO)).contains("causes target-unreachable"));
    assert!(printed(None).contains("\n  target-unreachable"));
}

#[test]
fn all_differing_mtus_are_one_finding() {
    let changes = [
        ("/Router/Connections/0/Remote/MTU", json!(1350)),
        ("/Router/Connections/1/Remote/MTU", json!(1300)),
    ];
    only(
        &with(&changes, &host()),
        "mtu-differs",
        Severity::Note,
        &["1350 on h2", "1300 on h3", "--mtu 1300"],
    );
}

#[test]
fn data_of_another_version_cannot_be_resumed() {
    let facts = HostFacts {
        data: DataFileState::Incompatible("too old".to_owned()),
        answer: ControlResponse::NoConnection(String::new()),
        lock_holder: None,
        ..host()
    };

    let found = findings(None, &facts);
    assert!(text::for_people(&found, Colour::Off).contains("1 problem,"));
    assert!(
        !text::for_scripts(&found, None)
            .unwrap()
            .contains("--resume")
    );
}

#[test]
fn an_isolated_host_suspects_itself_first() {
    let mut lost = attempt("cannot assign requested address");
    lost["Address"] = json!("172.30.0.9:6783");
    let changes = [
        ("/Router/Connections", json!([lost])),
        ("/Router/Targets", json!([])),
        ("/IPAM/Entries/1/IsKnownPeer", json!(false)),
    ];

    let found = with(&changes, &host());
    for code in [FindingCode::OwnerUnreachable, FindingCode::PeersLost] {
        let finding = found.iter().find(|finding| finding.id == code).unwrap();
        assert_eq!(finding.severity, Severity::Problem);
        assert_eq!(finding.run[0], ring::CHECK_THIS_HOST);
        assert!(finding.run.last().unwrap().contains("gone for good"));
        assert!(finding.follows_from.is_empty(), "{finding:?}");
    }
}

#[test]
fn nobody_is_asked_to_bring_back_a_revoked_or_ephemeral_host() {
    for role in ["revoked", "void", "ephemeral"] {
        let mut lost = attempt("connection refused");
        lost["Address"] = json!("172.30.0.9:6783");
        lost["Attempt"]["Peer"] = json!(TWO);
        let two = json!({"NickName": "two", "Name": TWO, "Key": "", "Role": role, "Addresses": []});
        let changes = [
            ("/Router/Connections", json!([lost])),
            ("/Router/Targets", json!([])),
            ("/IPAM/Entries/1/IsKnownPeer", json!(false)),
            (
                "/Cluster",
                json!({"Fingerprint": "", "Key": "", "Locked": true, "Warnings": [], "Hosts": [two]}),
            ),
        ];

        let found = with(&changes, &host());
        let has = |code| found.iter().any(|finding| finding.id == code);
        assert!(has(FindingCode::OwnerRemoved), "{found:?}");
        assert!(
            !has(FindingCode::OwnerUnreachable) && !has(FindingCode::PeersLost),
            "{found:?}"
        );
    }
}

#[test]
fn addresses_of_a_revoked_host_count_as_free_unless_none_is_left() {
    for (role, free, expected) in [
        ("member", 50, Some(FindingCode::SpaceNearlyExhausted)),
        ("revoked", 50, None),
        ("revoked", 0, Some(FindingCode::SpaceExhausted)),
    ] {
        let two = json!({"NickName": "two", "Name": TWO, "Key": "", "Role": role, "Addresses": []});
        let cluster =
            json!({"Fingerprint": "", "Key": "", "Locked": true, "Warnings": [], "Hosts": [two]});
        let changes = [
            ("/IPAM/Entries/0/Free", json!(free)),
            ("/IPAM/Entries/1/IsKnownPeer", json!(false)),
            ("/IPAM/Entries/2/Free", json!(free)),
            ("/Cluster", cluster),
        ];

        let mut codes = with(&changes, &host())
            .into_iter()
            .map(|finding| finding.id);
        let found = codes.find(|code| {
            [
                FindingCode::SpaceNearlyExhausted,
                FindingCode::SpaceExhausted,
            ]
            .contains(code)
        });
        assert_eq!(found, expected, "{role}, {free}");
    }
}

#[test]
fn a_grant_is_not_the_first_advice_while_a_revoked_host_has_addresses() {
    for (role, expected) in [
        ("member", "on an admin: grant"),
        ("revoked", hosts::RESTART_EARLIER_CONTAINERS),
    ] {
        let two = json!({"NickName": "two", "Name": TWO, "Key": "", "Role": role, "Addresses": []});
        let refused = json!({"Command": "grant", "What": "the address 10.32.4.1"});
        let cluster = json!({"Fingerprint": "", "Key": "", "Locked": true, "Warnings": [], "Hosts": [two], "Refused": [refused]});

        let mut facts = host();
        let holder = facts::AddressOwnerFacts {
            name: "web".to_owned(),
            needs_restart: true,
        };
        facts.owners.insert([10, 32, 4, 1].into(), holder);

        let changes = [
            ("/IPAM/Entries/1/IsKnownPeer", json!(false)),
            ("/Cluster", cluster),
        ];
        let found = with(&changes, &facts);
        let finding = found
            .iter()
            .find(|finding| finding.id == FindingCode::NoGrant)
            .unwrap();
        assert_eq!(finding.run[0], expected);
    }
}

#[test]
fn an_absent_admin_is_reported_with_the_hosts_that_have_leases_from_it() {
    for (last_seen, is_reported) in [(0, false), (70, true)] {
        let admin = json!({"NickName": "two", "Name": TWO, "Key": "aa", "Role": "admin", "Addresses": [], "LastSeenSeconds": last_seen});
        let lessee = json!({"NickName": "job", "Name": "", "Key": "bb", "Role": "ephemeral", "Lessor": "aa", "Addresses": []});
        let cluster = json!({"Fingerprint": "", "Key": "", "Locked": true, "Warnings": [], "Hosts": [admin, lessee]});

        let found = with(&[("/Cluster", cluster)], &host());
        let names_lessee = found
            .iter()
            .any(|finding| finding.id == FindingCode::NoLease && finding.what.ends_with("job"));
        assert_eq!(names_lessee, is_reported, "{found:?}");
    }
}

#[test]
fn losing_the_only_target_is_a_problem() {
    for (peer, severity) in [(Some(TWO), Severity::Problem), (None, Severity::Warning)] {
        let mut failed = attempt("no route to host");
        failed["Attempt"]["Peer"] = json!(peer);
        let found = with(&[("/Router/Connections", json!([failed]))], &host());
        let target = found
            .iter()
            .find(|finding| finding.id == FindingCode::TargetUnreachable);
        assert_eq!(target.unwrap().severity, severity);
    }
}

#[test]
fn a_disconnected_container_is_not_told_to_restart() {
    let disconnected =
        json!({"Disconnected": {"Name": "app", "Network": "wiki_default", "Reason": "overlap"}});
    let notices = json!([disconnected, {"InterfaceLost": "app"}, {"InterfaceLost": "other"}]);
    let found = with(&[("/Notices", notices)], &host());

    let [app, other] = &found[..] else {
        panic!("{found:#?}")
    };
    assert!(app.run[1].contains("weave compose setup"), "{app:#?}");
    assert_eq!(other.run, ["docker restart other"]);
}

#[test]
fn a_kernel_without_dns_in_containers_is_named_before_any_container_starts() {
    let with_docker = [
        (
            "/DNS",
            serde_json::to_value(weave_api_types::Dns::default()).unwrap(),
        ),
        (
            "/Plugin",
            serde_json::to_value(weave_api_types::Plugin::default()).unwrap(),
        ),
    ];
    let on = |kernel| HostFacts {
        kernel: Some(kernel),
        ..host()
    };

    only(
        &with(&with_docker, &on((5, 11))),
        "old-kernel",
        Severity::Warning,
        &["don't resolve"],
    );
    assert!(with(&with_docker, &on((5, 12))).is_empty());
    assert!(with(&[("/Plugin", Value::Null)], &on((5, 10))).is_empty());
}
