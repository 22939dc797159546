//! Tests of the BPF programs with BPF_PROG_TEST_RUN: each test passes packets to a program, and checks the
//! verdict and the resulting packet. The programs of the VXLAN device need a real device: see the end-to-end
//! tests.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::path::PathBuf;

use aya::programs::{SchedClassifier, TestRun, TestRunOptions, Xdp};
use weave_common::{
    Config, Counters, Heartbeat, MacEntry, MacKey, NeighbourTraffic, NextHop, Sender, SleevePrefix,
    ipv4_mapped,
};
use weave_net::identity::Identity;
use weave_overlay::fastdp::datapath::{self, Datapath};
use weave_overlay::fastdp::loader;
use weave_overlay::fastdp::maps::{self, Maps};
use weave_overlay::fastdp::xdp::XdpPolicy;
use weave_overlay::forwarding::Tables;

#[path = "bpf_programs/flow_cache.rs"]
mod flow_cache;
#[path = "bpf_programs/ipv6_underlay.rs"]
mod ipv6_underlay;
#[path = "bpf_programs/resolve.rs"]
mod resolve;
#[path = "bpf_programs/spoof.rs"]
mod spoof;

const OURS: u32 = 0x123;
const THEIRS: u32 = 0xabc;
const OTHER: u32 = 0x777;
const OUR_IP: [u8; 4] = [172, 31, 0, 1];
const THEIR_IP: [u8; 4] = [172, 31, 0, 2];
const OTHER_IP: [u8; 4] = [172, 31, 0, 3];
const UNKNOWN_SENDER: [u8; 4] = [172, 31, 0, 99];
const HERE: [u8; 6] = [0x02, 0, 0, 0, 0, 1];
const THERE: [u8; 6] = [0x02, 0, 0, 0, 0, 2];
const NEIGHBOUR_MAC: [u8; 6] = [0x0a, 0, 0, 0, 0, 2];
const OWN_MAC: [u8; 6] = [0x0a, 0, 0, 0, 0, 1];
const PORT: u16 = 6784;
/// Index of the loopback device, on which BPF_PROG_TEST_RUN places packets.
const LO: u32 = 1;
/// Interface index used for a local container. BPF_PROG_TEST_RUN does not carry out redirections, so that no
/// such interface is needed.
const VETH: u32 = 40;
/// Interface index used for the TAP of sleeve.
const TAP: u32 = 41;

const NEXT: u32 = u32::MAX;
const OK: u32 = 0;
const DROP: u32 = 2;
const REDIRECT: u32 = 7;
const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;

fn options<'a>(packet: &'a [u8], out: &'a mut [u8]) -> TestRunOptions<'a> {
    TestRunOptions {
        data_in: Some(packet),
        data_out: Some(out),
        ..TestRunOptions::default()
    }
}

macro_rules! run {
    ($program:expr, $packet:expr) => {{
        let mut out = vec![0; 4096];
        let result = $program.test_run(options($packet, &mut out)).unwrap();
        out.truncate(result.data_size_out as usize);
        (result.return_value, out)
    }};
}

struct Bench {
    loaded: loader::Loaded,
    maps: Maps,
    dir: PinDir,
}

/// Directory with the pins, removed also if loading fails.
struct PinDir(PathBuf);

impl Drop for PinDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Bench {
    fn new(test: &str) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("SKIPPED {test}: needs root to load BPF programs");
            return None;
        }
        let dir = PinDir(PathBuf::from(format!(
            "/sys/fs/bpf/weave-test-{}-{test}",
            std::process::id()
        )));
        let loaded = loader::load(&dir.0).unwrap_or_else(|error| panic!("{error}"));
        let mut maps = Maps::open(&dir.0).unwrap();
        let mut config = Config {
            flags: Config::ENABLED | Config::XDP_RELAY,
            short_id: OURS,
            clock_s: 1000,
            vxlan_ifindex: LO,
            ..Config::default()
        };
        config.ports[0] = PORT;
        config.local_ips[0] = ipv4_mapped(OUR_IP);
        maps.set_config(config).unwrap();
        let hop = |remote_ip| NextHop {
            flags: NextHop::USABLE | NextHop::HAS_MACS,
            via: THEIRS,
            remote_ip: ipv4_mapped(remote_ip),
            local_ip: ipv4_mapped(OUR_IP),
            ifindex: LO,
            vxlan_ifindex: LO,
            mtu: 1416,
            port: PORT,
            dst_mac: NEIGHBOUR_MAC,
            src_mac: OWN_MAC,
            zero: [0; 3],
        };
        maps.sync_peers(&[(THEIRS, hop(THEIR_IP)), (OTHER, hop(OTHER_IP))].into())
            .unwrap();
        let sender = |short_id| Sender { short_id, mark: 0 };
        maps.sync_senders(
            &[
                (ipv4_mapped(THEIR_IP), sender(THEIRS)),
                (ipv4_mapped(OTHER_IP), sender(OTHER)),
            ]
            .into(),
        )
        .unwrap();
        Some(Self { loaded, maps, dir })
    }

    fn remote(&mut self, mac: [u8; 6], peer: u32) {
        let entry = MacEntry {
            peer: peer as u16,
            last_seen_s: 1000,
            ..MacEntry::default()
        };
        self.maps.set_mac(MacKey::new(mac), Some(entry)).unwrap();
    }

    fn local(&mut self, mac: [u8; 6], ifindex: u32) {
        let entry = MacEntry {
            ifindex,
            flags: MacEntry::LOCAL,
            last_seen_s: 1000,
            ..MacEntry::default()
        };
        self.maps.set_mac(MacKey::new(mac), Some(entry)).unwrap();
    }

    fn mac(&self, mac: [u8; 6]) -> Option<MacEntry> {
        self.maps
            .macs()
            .unwrap()
            .into_iter()
            .find(|(key, _)| key.mac == mac)
            .map(|(_, entry)| entry)
    }

    fn tc(&mut self, name: &str, packet: &[u8]) -> (u32, Vec<u8>) {
        let program: &mut SchedClassifier = self.loaded.ebpf.program_mut(name).unwrap().try_into().unwrap();
        run!(program, packet)
    }

    /// Runs a program as [`Bench::tc`] does. Returns the verdict and the resulting `skb->priority`.
    fn priority(&mut self, name: &str, packet: &[u8]) -> (u32, u32) {
        let program: &mut SchedClassifier = self.loaded.ebpf.program_mut(name).unwrap().try_into().unwrap();
        // In `struct __sk_buff`, the priority is the ninth word.
        let mut after = [0; 192];
        let run = TestRunOptions {
            data_in: Some(packet),
            ctx_out: Some(&mut after),
            ..TestRunOptions::default()
        };
        let verdict = program.test_run(run).unwrap().return_value;
        (verdict, u32::from_ne_bytes(after[32..36].try_into().unwrap()))
    }

    /// Runs a program as [`Bench::tc`] does, on a super-packet with this number of segments.
    fn super_packet(&mut self, name: &str, packet: &[u8], segments: u32) -> u32 {
        let program: &mut SchedClassifier = self.loaded.ebpf.program_mut(name).unwrap().try_into().unwrap();
        // In `struct __sk_buff`, `gso_segs` is at byte 164.
        let mut context = [0; 192];
        context[164..168].copy_from_slice(&segments.to_ne_bytes());
        let run = TestRunOptions {
            data_in: Some(packet),
            ctx_in: Some(&context),
            ..TestRunOptions::default()
        };
        program.test_run(run).unwrap().return_value
    }

    /// Configures `peer` to be reached on sleeve through neighbour `via`, with interface `tap` as the TAP.
    fn on_sleeve(&mut self, peer: u32, via: u32, tap: u32) {
        let mut peers = self.maps.peers().unwrap();
        let hop = NextHop {
            flags: NextHop::USABLE | NextHop::SLEEVE,
            via,
            mtu: 1400,
            ..NextHop::default()
        };
        peers.insert(peer, hop);
        self.maps.sync_peers(&peers).unwrap();
        let config = self.maps.config().unwrap();
        self.maps
            .set_config(Config {
                sleeve_ifindex: tap,
                ..config
            })
            .unwrap();
    }

    fn xdp(&mut self, packet: &[u8]) -> (u32, Vec<u8>) {
        let program: &mut Xdp = self
            .loaded
            .ebpf
            .program_mut("weave_xdp")
            .unwrap()
            .try_into()
            .unwrap();
        run!(program, packet)
    }

    /// Returns the counters that have increased since `before`, with the difference.
    fn counted(&self, before: &Counters) -> Vec<(&'static str, u64)> {
        let now = self.maps.counters().unwrap().values();
        let old = before.values();
        Counters::NAMES
            .into_iter()
            .zip(now.iter().zip(old).map(|(n, o)| n - o))
            .filter(|(_, n)| *n > 0)
            .collect()
    }
}

/// Returns an Ethernet frame with an IPv4 TCP packet of `len` bytes.
fn ipv4_frame(dst: [u8; 6], src: [u8; 6], len: usize, df: bool) -> Vec<u8> {
    let mut frame = [&dst[..], &src[..], &[8, 0]].concat();
    let total = (len as u16).to_be_bytes();
    let flags = if df { 0x40 } else { 0 };
    frame.extend([
        0x45, 0, total[0], total[1], 0, 7, flags, 0, 64, 6, 0, 0, 10, 32, 0, 1, 10, 40, 0, 1,
    ]);
    frame.resize(14 + len, 0x5a);
    frame
}

fn ipv6_frame(dst: [u8; 6], src: [u8; 6], len: usize) -> Vec<u8> {
    let mut frame = [&dst[..], &src[..], &[0x86, 0xdd]].concat();
    let payload = ((len - 40) as u16).to_be_bytes();
    frame.extend([0x60, 0, 0, 0, payload[0], payload[1], 6, 64]);
    frame.extend([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    frame.extend([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);
    frame.resize(14 + len, 0x5a);
    frame
}

/// Returns a complete VXLAN packet as on the underlay (wire.md 8.1).
fn vxlan(from: [u8; 4], to: [u8; 4], dst: u32, src: u32, ttl: u8, inner: &[u8]) -> Vec<u8> {
    let mut packet = [&OWN_MAC[..], &NEIGHBOUR_MAC[..], &[8, 0]].concat();
    let udp = (inner.len() + 16) as u16;
    let total = (udp + 20).to_be_bytes();
    let mut ip = vec![0x45, 0, total[0], total[1], 0, 0, 0x40, 0, ttl, 17, 0, 0];
    ip.extend(from);
    ip.extend(to);
    let sum = checksum(&ip);
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    packet.extend(ip);
    packet.extend([0xc0, 0x01]);
    packet.extend(PORT.to_be_bytes());
    packet.extend(udp.to_be_bytes());
    packet.extend([0, 0, 8, 0, 0, 0]);
    packet.extend(&(dst << 12 | src).to_be_bytes()[1..]);
    packet.push(0);
    packet.extend(inner);
    packet
}

/// Returns the Internet checksum (RFC 1071). Zero for a header with a valid checksum.
fn checksum(bytes: &[u8]) -> u16 {
    let mut sum: u32 = bytes
        .chunks(2)
        .map(|c| u32::from(c[0]) << 8 | u32::from(*c.get(1).unwrap_or(&0)))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

fn heartbeat(uid: u64, len: usize) -> Vec<u8> {
    let mut frame = vec![0; 14];
    frame.extend(uid.to_be_bytes());
    frame.extend((len as u16).to_be_bytes());
    frame.resize(len, 0);
    frame
}

#[test]
fn frames_for_a_known_peer_get_a_vxlan_header() {
    let Some(mut bench) = Bench::new("encap") else {
        return;
    };
    bench.remote(THERE, THEIRS);
    let frame = ipv4_frame(THERE, HERE, 100, true);
    let before = bench.maps.counters().unwrap();
    let (verdict, out) = bench.tc("weave_port", &frame);
    assert_eq!(verdict, REDIRECT);
    assert_eq!(bench.counted(&before), [("encap", 1), ("learnt", 1)]);
    assert_eq!(out.len(), frame.len() + 50);
    assert_eq!(out[..14], [&NEIGHBOUR_MAC[..], &OWN_MAC[..], &[8, 0]].concat());
    assert_eq!(checksum(&out[14..34]), 0);
    assert_eq!(
        out[14..24],
        [0x45, 0, 0, 150, 0, 0, 0x40, 0, 64, 17],
        "TOS 0, DF, TTL 64 (wire.md 8.1)"
    );
    assert_eq!(out[26..34], [OUR_IP, THEIR_IP].concat());
    assert!(
        out[34] >= 0x80,
        "source port from the flow's hash, in the upper half"
    );
    assert_eq!(
        out[36..42],
        [0x1a, 0x80, 0, 130, 0, 0],
        "port 6784, length, checksum 0"
    );
    assert_eq!(
        out[42..50],
        [8, 0, 0, 0, 0xab, 0xc1, 0x23, 0],
        "VNI of wire.md 8.4"
    );
    assert_eq!(out[50..], frame, "the inner frame is untouched");
    let learnt = bench.mac(HERE).unwrap();
    assert_eq!(
        (learnt.flags, learnt.ifindex, learnt.last_seen_s),
        (MacEntry::LOCAL, LO, 1000)
    );
}

#[test]
fn other_frames_of_a_container() {
    let Some(mut bench) = Bench::new("port") else {
        return;
    };
    bench.local(THERE, VETH);
    let table: [(&str, Vec<u8>, u32, &str); 6] = [
        (
            "to another local port",
            ipv4_frame(THERE, HERE, 60, true),
            REDIRECT,
            "local",
        ),
        (
            "to an unknown address",
            ipv4_frame([2, 9, 9, 9, 9, 9], HERE, 60, true),
            OK,
            "to_bridge",
        ),
        (
            "broadcast",
            ipv4_frame([0xff; 6], HERE, 60, true),
            OK,
            "to_bridge",
        ),
        (
            "to the same port: left to the bridge's hairpin mode",
            ipv4_frame(HERE, HERE, 60, true),
            OK,
            "to_bridge",
        ),
        (
            "from a multicast address",
            ipv4_frame(THERE, [1, 0, 0, 0, 0, 1], 60, true),
            DROP,
            "drop_bad_source_mac",
        ),
        (
            "from a zero address",
            ipv4_frame(THERE, [0; 6], 60, true),
            DROP,
            "drop_bad_source_mac",
        ),
    ];
    bench.tc("weave_port", &ipv4_frame(THERE, HERE, 60, true));
    for (what, frame, verdict, counter) in table {
        let before = bench.maps.counters().unwrap();
        assert_eq!(bench.tc("weave_port", &frame), (verdict, frame), "{what}");
        assert_eq!(bench.counted(&before), [(counter, 1)], "{what}");
    }
}

#[test]
fn a_moved_address_is_updated_at_once() {
    let Some(mut bench) = Bench::new("moved") else {
        return;
    };
    bench.remote(HERE, THEIRS);
    let before = bench.maps.counters().unwrap();
    bench.tc("weave_port", &ipv4_frame([0xff; 6], HERE, 60, true));
    assert_eq!(
        bench.mac(HERE).unwrap().flags,
        MacEntry::LOCAL,
        "the address is local now (wire.md 12.8)"
    );
    assert!(bench.counted(&before).contains(&("moved", 1)));
    let packet = vxlan(
        OTHER_IP,
        OUR_IP,
        OURS,
        OTHER,
        64,
        &ipv4_frame([0xff; 6], HERE, 60, true),
    );
    bench.tc("weave_underlay", &packet);
    let entry = bench.mac(HERE).unwrap();
    assert_eq!(
        (entry.flags, u32::from(entry.peer)),
        (0, OTHER),
        "the address is at the peer now"
    );
}

#[test]
fn a_peer_cannot_take_over_the_address_of_a_local_container() {
    let Some(mut bench) = Bench::new("taken") else {
        return;
    };
    let identity = Identity {
        mac: HERE,
        addrs: None,
    };
    bench
        .maps
        .set_source(LO, Some(datapath::source(&identity)))
        .unwrap();
    bench.tc("weave_port", &ipv4_frame([0xff; 6], HERE, 60, true));
    for dst in [[0xff; 6], THERE] {
        let inner = ipv4_frame(dst, HERE, 60, true);
        let before = bench.maps.counters().unwrap();
        let packet = vxlan(OTHER_IP, OUR_IP, OURS, OTHER, 64, &inner);
        assert_eq!(bench.tc("weave_underlay", &packet).0, DROP);
        assert_eq!(bench.counted(&before), [("drop_spoofed_mac", 1)]);
        assert_eq!(
            bench.mac(HERE).unwrap().flags,
            MacEntry::LOCAL,
            "the address is still local"
        );
    }
    // An address seen behind the container's interface, other than the interface's own, may move (wire.md
    // 12.8).
    let behind = [2, 0, 0, 0, 0, 9];
    bench.local(behind, LO);
    let packet = vxlan(
        OTHER_IP,
        OUR_IP,
        OURS,
        OTHER,
        64,
        &ipv4_frame([0xff; 6], behind, 60, true),
    );
    bench.tc("weave_underlay", &packet);
    assert_eq!(
        bench.mac(behind).unwrap().flags,
        0,
        "the address is at the peer now"
    );
}

#[test]
fn vxlan_packets_for_this_host_are_decapsulated() {
    let Some(mut bench) = Bench::new("decap") else {
        return;
    };
    bench.local(HERE, VETH);
    for inner in [ipv4_frame(HERE, THERE, 84, true), ipv6_frame(HERE, THERE, 84)] {
        let before = bench.maps.counters().unwrap();
        let (verdict, out) = bench.tc(
            "weave_underlay",
            &vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &inner),
        );
        assert_eq!((verdict, out), (REDIRECT, inner));
        assert!(bench.counted(&before).contains(&("decap", 1)));
    }
    let entry = bench.mac(THERE).unwrap();
    assert_eq!(
        (entry.flags, u32::from(entry.peer)),
        (0, THEIRS),
        "the source address is learnt"
    );
}

#[test]
fn verdicts_for_packets_on_the_underlay() {
    let Some(mut bench) = Bench::new("underlay") else {
        return;
    };
    bench.local(HERE, VETH);
    let inner = ipv4_frame(HERE, THERE, 60, true);
    let good = vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &inner);
    bench.tc("weave_underlay", &good);
    let other_port = {
        let mut p = good.clone();
        p[36] = 0x12;
        p
    };
    let fragment = {
        let mut p = good.clone();
        p[20] = 0x20;
        p
    };
    let bad_flags = {
        let mut p = good.clone();
        p[43] = 1;
        p
    };
    let arp = {
        let mut f = inner.clone();
        f[12..14].copy_from_slice(&[8, 6]);
        f
    };
    let table: [(&str, Vec<u8>, u32, &[&str]); 12] = [
        ("another UDP port", other_port, NEXT, &[]),
        ("fragments go to the network stack", fragment, NEXT, &[]),
        (
            "another destination address",
            vxlan(THEIR_IP, OTHER_IP, OURS, THEIRS, 64, &inner),
            NEXT,
            &[],
        ),
        ("VXLAN extensions", bad_flags, DROP, &["drop_malformed"]),
        (
            "from an unknown sender",
            vxlan(UNKNOWN_SENDER, OUR_IP, OURS, THEIRS, 64, &inner),
            DROP,
            &["drop_unknown_sender"],
        ),
        (
            "from this host",
            vxlan(THEIR_IP, OUR_IP, OURS, OURS, 64, &inner),
            DROP,
            &["drop_own_source"],
        ),
        (
            "for an unknown peer",
            vxlan(THEIR_IP, OUR_IP, 0x999, THEIRS, 64, &inner),
            DROP,
            &["drop_no_route"],
        ),
        (
            "back to its sender",
            vxlan(THEIR_IP, OUR_IP, THEIRS, OTHER, 64, &inner),
            DROP,
            &["drop_returning"],
        ),
        (
            "TTL expired",
            vxlan(THEIR_IP, OUR_IP, OTHER, THEIRS, 1, &inner),
            DROP,
            &["drop_ttl"],
        ),
        (
            "from an unknown peer",
            vxlan(
                THEIR_IP,
                OUR_IP,
                OURS,
                0x999,
                64,
                &ipv4_frame(HERE, [2, 8, 8, 8, 8, 8], 60, true),
            ),
            DROP,
            &["drop_unknown_source"],
        ),
        (
            "a broadcast goes to the network stack",
            vxlan(
                THEIR_IP,
                OUR_IP,
                OURS,
                THEIRS,
                64,
                &ipv4_frame([0xff; 6], THERE, 60, true),
            ),
            NEXT,
            &["to_stack"],
        ),
        (
            "ARP goes to the network stack",
            vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &arp),
            NEXT,
            &["to_stack"],
        ),
    ];
    for (what, packet, verdict, counters) in table {
        let before = bench.maps.counters().unwrap();
        assert_eq!(bench.tc("weave_underlay", &packet), (verdict, packet), "{what}");
        let counted: Vec<_> = bench.counted(&before).into_iter().map(|(name, _)| name).collect();
        assert_eq!(counted, counters, "{what}");
    }
}

#[test]
fn vxlan_packets_for_another_peer_are_relayed() {
    let Some(mut bench) = Bench::new("relay") else {
        return;
    };
    let inner = ipv4_frame(HERE, THERE, 60, true);
    let packet = vxlan(THEIR_IP, OUR_IP, OTHER, THEIRS, 64, &inner);
    for xdp in [false, true] {
        let before = bench.maps.counters().unwrap();
        let (verdict, out) = if xdp {
            bench.xdp(&packet)
        } else {
            bench.tc("weave_underlay", &packet)
        };
        assert_eq!(verdict, if xdp { XDP_TX } else { REDIRECT });
        assert_eq!(
            bench.counted(&before),
            [(if xdp { "xdp_relay" } else { "relay" }, 1)]
        );
        assert_eq!(out[..12], [NEIGHBOUR_MAC, OWN_MAC].concat());
        assert_eq!(out[26..34], [OUR_IP, OTHER_IP].concat());
        assert_eq!(checksum(&out[14..34]), 0);
        assert_eq!(out[22], 63, "the TTL is decremented");
        assert_eq!(out[34..], packet[34..], "VNI and inner frame are unchanged");
    }
}

#[test]
fn no_program_bypasses_ipsec() {
    let Some(mut bench) = Bench::new("ipsec") else {
        return;
    };
    let packet = vxlan(
        THEIR_IP,
        OUR_IP,
        OTHER,
        THEIRS,
        64,
        &ipv4_frame(HERE, THERE, 60, true),
    );
    let counted = |bench: &mut Bench| {
        let before = bench.maps.counters().unwrap();
        bench.xdp(&packet);
        bench.tc("weave_underlay", &packet);
        bench.counted(&before)
    };
    let clear = bench.maps.peers().unwrap();
    let mut encrypted = clear.clone();
    encrypted.get_mut(&OTHER).unwrap().flags |= NextHop::ENCRYPTED;
    bench.maps.sync_peers(&encrypted).unwrap();
    assert_eq!(counted(&mut bench), [("to_stack", 1)], "to an encrypted next hop");

    bench.maps.sync_peers(&clear).unwrap();
    let sender = |short_id| Sender {
        short_id,
        mark: weave_common::DECRYPTED_MARK,
    };
    let senders = [(ipv4_mapped(THEIR_IP), sender(THEIRS))];
    bench.maps.sync_senders(&senders.into()).unwrap();
    assert_eq!(
        counted(&mut bench),
        [("drop_unencrypted", 1)],
        "from an encrypted neighbour"
    );

    let outgoing = |to| vxlan(OUR_IP, to, THEIRS, OURS, 64, &ipv4_frame(THERE, HERE, 60, true));
    assert_eq!(bench.tc("weave_guard", &outgoing(THEIR_IP)).0, DROP);
    assert_ne!(bench.tc("weave_guard", &outgoing(OTHER_IP)).0, DROP);
}

#[test]
fn xdp_drops_only_vxlan_packets_of_unknown_senders() {
    let Some(mut bench) = Bench::new("xdp") else {
        return;
    };
    let inner = ipv4_frame(HERE, THERE, 60, true);
    let table = [
        (
            "a frame of an unknown sender",
            vxlan(UNKNOWN_SENDER, OUR_IP, OURS, THEIRS, 64, &inner),
            XDP_DROP,
        ),
        (
            "a heartbeat of an unknown sender",
            vxlan(UNKNOWN_SENDER, OUR_IP, OURS, THEIRS, 64, &heartbeat(7, 100)),
            XDP_PASS,
        ),
        (
            "a neighbour's frame",
            vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &inner),
            XDP_PASS,
        ),
        (
            "another protocol",
            ipv4_frame(OWN_MAC, NEIGHBOUR_MAC, 80, true),
            XDP_PASS,
        ),
        ("a truncated frame", vec![0; 14], XDP_PASS),
    ];
    for (what, packet, verdict) in table {
        assert_eq!(bench.xdp(&packet), (verdict, packet), "{what}");
    }
}

#[test]
fn traffic_to_a_neighbour_is_reported_once_after_each_check() {
    let Some(mut bench) = Bench::new("traffic") else {
        return;
    };
    let mut events = maps::open_events(&bench.dir.0).unwrap();
    bench.remote(THERE, THEIRS);
    let via = bench.maps.peers().unwrap()[&THEIRS].via;
    assert!(!bench.maps.take_traffic(via).unwrap(), "no traffic yet");
    for turn in ["at first", "after a check"] {
        for _ in 0..3 {
            let frame = ipv4_frame(THERE, HERE, 100, true);
            assert_eq!(bench.tc("weave_port", &frame).0, REDIRECT);
        }
        let event = events.next().and_then(|item| Heartbeat::read(&item));
        assert_eq!(event, Some(Heartbeat::traffic(via)), "{turn}");
        assert!(events.next().is_none(), "once only");
        assert!(bench.maps.take_traffic(via).unwrap());
        assert!(!bench.maps.take_traffic(via).unwrap());
    }
    // A frame for a local container is no traffic to a neighbour.
    let packet = vxlan(
        THEIR_IP,
        OUR_IP,
        OURS,
        THEIRS,
        64,
        &ipv4_frame(HERE, THERE, 60, true),
    );
    bench.tc("weave_underlay", &packet);
    assert!(events.next().is_none());
}

#[test]
fn packets_and_bytes_are_counted_by_neighbour() {
    let Some(mut bench) = Bench::new("neighbours") else {
        return;
    };
    let mut peers = bench.maps.peers().unwrap();
    peers.get_mut(&OTHER).unwrap().via = OTHER;
    bench.maps.sync_peers(&peers).unwrap();
    bench.remote(THERE, THEIRS);
    bench.local(HERE, VETH);
    let both = |bench: &Bench| [THEIRS, OTHER].map(|id| bench.maps.neighbour(id).unwrap());
    let traffic = |[packets_in, bytes_in, packets_out, bytes_out]: [u64; 4]| NeighbourTraffic {
        packets_in,
        bytes_in,
        packets_out,
        bytes_out,
    };
    let none = traffic([0; 4]);

    let frame = ipv4_frame(THERE, HERE, 100, true);
    for _ in 0..3 {
        assert_eq!(bench.tc("weave_port", &frame).0, REDIRECT);
    }
    assert_eq!(both(&bench), [traffic([0, 0, 3, 342]), none], "sent by BPF");
    let mut arp = frame.clone();
    arp[13] = 6;
    assert_eq!(bench.tc("weave_port", &arp).0, REDIRECT);
    assert_eq!(
        both(&bench),
        [traffic([0, 0, 4, 456]), none],
        "sent by the VXLAN device"
    );

    let inner = ipv4_frame(HERE, THERE, 84, true);
    let packet = vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &inner);
    for _ in 0..2 {
        assert_eq!(bench.tc("weave_underlay", &packet).0, REDIRECT);
    }
    assert_eq!(both(&bench), [traffic([2, 196, 4, 456]), none], "received");

    // A packet relayed from one neighbour to the other counts for both, independently of its origin.
    let packet = vxlan(THEIR_IP, OUR_IP, OTHER, 0x555, 64, &inner);
    assert_eq!(bench.tc("weave_underlay", &packet).0, REDIRECT);
    assert_eq!(bench.xdp(&packet).0, XDP_TX);
    let (theirs, other) = (traffic([4, 392, 4, 456]), traffic([0, 0, 2, 196]));
    assert_eq!(both(&bench), [theirs, other], "relayed");

    // Not counted: dropped frames, heartbeats, frames counted by other programs, and local frames.
    for packet in [
        vxlan(THEIR_IP, OUR_IP, OTHER, 0x555, 1, &inner),
        vxlan(THEIR_IP, OUR_IP, OURS, 0x555, 64, &inner),
        vxlan(UNKNOWN_SENDER, OUR_IP, OURS, THEIRS, 64, &inner),
        vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &heartbeat(7, 100)),
        vxlan(
            THEIR_IP,
            OUR_IP,
            OURS,
            THEIRS,
            64,
            &ipv4_frame([0xff; 6], THERE, 84, true),
        ),
    ] {
        assert_ne!(bench.tc("weave_underlay", &packet).0, REDIRECT);
    }
    bench.tc("weave_port", &ipv4_frame(HERE, [2, 0, 0, 0, 0, 9], 100, true));
    assert_eq!(both(&bench), [theirs, other]);

    // Each segment of a super-packet is counted.
    assert_eq!(bench.super_packet("weave_port", &frame, 5), REDIRECT);
    let packet = vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &inner);
    assert_eq!(bench.super_packet("weave_underlay", &packet, 7), REDIRECT);
    let theirs = traffic([11, 490, 9, 570]);
    assert_eq!(both(&bench), [theirs, other]);

    // The counters outlive the daemon, and are reset when the neighbour is removed or has a new short ID.
    let mut datapath = Datapath::load(&bench.dir.0, XdpPolicy::Off).unwrap();
    let both = |datapath: &Datapath| [THEIRS, OTHER].map(|id| datapath.traffic(id as u16).unwrap());
    assert_eq!(both(&datapath), [theirs, other]);
    peers.remove(&OTHER);
    let mut tables = Tables {
        peers,
        ..Tables::default()
    };
    datapath.apply(&tables).unwrap();
    assert_eq!(both(&datapath), [theirs, none], "reset after the removal");
    tables.renumbered = vec![(THEIRS, 0x555)];
    datapath.apply(&tables).unwrap();
    assert_eq!(
        both(&datapath),
        [none, none],
        "reset after the change of the short ID"
    );
}

#[test]
fn heartbeats_of_any_sender_are_reported_to_the_daemon() {
    let Some(mut bench) = Bench::new("heartbeat") else {
        return;
    };
    let mut events = maps::open_events(&bench.dir.0).unwrap();
    for (from, len) in [(THEIR_IP, 1430), (UNKNOWN_SENDER, 24)] {
        let packet = vxlan(
            from,
            OUR_IP,
            OURS,
            THEIRS,
            64,
            &heartbeat(0x0123_4567_89ab_cdef, len),
        );
        assert_eq!(
            bench.tc("weave_underlay", &packet).0,
            DROP,
            "heartbeats do not reach the network stack"
        );
        let item = events.next().expect("an event");
        let event = Heartbeat::read(&item).unwrap();
        assert_eq!(event.conn_uid, 0x0123_4567_89ab_cdef);
        assert_eq!((event.frame_len as usize, event.claimed_len as usize), (len, len));
        assert_eq!(event.outer_src, ipv4_mapped(from));
        assert_eq!((event.src, event.dst), (THEIRS, OURS));
    }
    let before = bench.maps.counters().unwrap();
    bench.tc(
        "weave_underlay",
        &vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &heartbeat(7, 24)[..23]),
    );
    assert_eq!(
        bench.counted(&before),
        [("drop_malformed", 1)],
        "a heartbeat that is too short (wire.md 8.6)"
    );
    assert!(events.next().is_none());
}

#[test]
fn packets_too_long_for_the_path_get_an_icmp_error() {
    let Some(mut bench) = Bench::new("too-big") else {
        return;
    };
    bench.remote(THERE, THEIRS);
    assert_eq!(
        bench
            .tc("weave_port", &ipv4_frame(THERE, HERE, 1416, true))
            .1
            .len(),
        14 + 1416 + 50,
        "just fits"
    );

    let frame = ipv4_frame(THERE, HERE, 1417, true);
    let (verdict, out) = bench.tc("weave_port", &frame);
    assert_eq!(verdict, REDIRECT);
    assert_eq!(
        out[..14],
        [&HERE[..], &THERE[..], &[8, 0]].concat(),
        "back to the sender"
    );
    assert_eq!(out[14..16], [0x45, 0]);
    assert_eq!(out[22..24], [64, 1], "ICMP");
    assert_eq!(checksum(&out[14..34]), 0);
    assert_eq!(
        out[26..34],
        [10, 40, 0, 1, 10, 32, 0, 1],
        "from the destination (wire.md 6.10)"
    );
    assert_eq!(out[34..36], [3, 4], "fragmentation needed");
    assert_eq!(out[38..42], [0, 0, 5, 0x88], "MTU 1416");
    assert_eq!(checksum(&out[34..]), 0);
    assert_eq!(out[42..], frame[14..110], "header and the start of its payload");

    let frame = ipv6_frame(THERE, HERE, 1417);
    let (verdict, out) = bench.tc("weave_port", &frame);
    assert_eq!((verdict, out[54], out[55]), (REDIRECT, 2, 0), "packet too big");
    assert_eq!(out[58..62], [0, 0, 5, 0x88]);
    let pseudo = [&out[22..54], &[0, 0, 0, 104, 0, 0, 0, 58], &out[54..]].concat();
    assert_eq!(checksum(&pseudo), 0);
    assert_eq!(out[22..38], frame[38..54], "from the destination");

    let before = bench.maps.counters().unwrap();
    let frame = ipv4_frame(THERE, HERE, 1417, false);
    assert_eq!(
        bench.tc("weave_port", &frame).1,
        frame,
        "without DF the outer packet may be fragmented"
    );
    assert_eq!(bench.counted(&before), [("encap_device", 1)]);
}

#[test]
fn packets_exceeding_an_mtu_unknown_to_the_kernel_go_to_userspace() {
    let Some(mut bench) = Bench::new("narrow") else {
        return;
    };
    bench.remote(THERE, THEIRS);
    bench.local(HERE, LO);
    let mut peers = bench.maps.peers().unwrap();
    for hop in peers.values_mut() {
        hop.flags |= NextHop::NARROW;
        hop.mtu = 1000;
    }
    bench.maps.sync_peers(&peers).unwrap();
    let config = bench.maps.config().unwrap();
    let config = Config {
        sleeve_ifindex: TAP,
        ..config
    };
    bench.maps.set_config(config).unwrap();
    let [fits, long, divisible] =
        [(1000, true), (1001, true), (1001, false)].map(|(len, df)| ipv4_frame(THERE, HERE, len, df));
    let relayed = |frame: &[u8]| vxlan(THEIR_IP, OUR_IP, OTHER, THEIRS, 64, frame);
    for (what, program, packet, verdict, counter) in [
        ("fits", "weave_port", fits.clone(), REDIRECT, "encap"),
        (
            "with DF: ICMP error",
            "weave_port",
            long.clone(),
            REDIRECT,
            "too_big",
        ),
        (
            "without DF: to be fragmented",
            "weave_port",
            divisible.clone(),
            REDIRECT,
            "to_sleeve",
        ),
        ("by the bridge", "weave_vxlan_out", fits.clone(), OK, "bridge_out"),
        (
            "with DF from the bridge: to userspace",
            "weave_vxlan_out",
            long.clone(),
            REDIRECT,
            "to_sleeve",
        ),
        (
            "without DF: to be fragmented",
            "weave_vxlan_out",
            divisible,
            REDIRECT,
            "to_sleeve",
        ),
        ("relayed", "weave_underlay", relayed(&fits), REDIRECT, "relay"),
        (
            "by way of the VXLAN device",
            "weave_underlay",
            relayed(&long),
            NEXT,
            "to_stack",
        ),
    ] {
        let before = bench.maps.counters().unwrap();
        assert_eq!(bench.tc(program, &packet).0, verdict, "{what}");
        assert_eq!(bench.counted(&before), [(counter, 1)], "{what}");
    }
    let packet = relayed(&long);
    assert_eq!(
        bench.xdp(&packet),
        (XDP_PASS, packet),
        "XDP leaves long packets to the others"
    );
    assert_eq!(bench.xdp(&relayed(&fits)).0, XDP_TX);
}

#[test]
fn only_local_traffic_passes_while_disabled() {
    let Some(mut bench) = Bench::new("stopped") else {
        return;
    };
    bench.local(HERE, VETH);
    let config = bench.maps.config().unwrap();
    bench.maps.set_config(Config { flags: 0, ..config }).unwrap();
    let inner = ipv4_frame(HERE, THERE, 60, true);
    assert_eq!(
        bench
            .tc(
                "weave_underlay",
                &vxlan(THEIR_IP, OUR_IP, OURS, THEIRS, 64, &inner)
            )
            .0,
        DROP
    );
    assert_eq!(
        bench.tc("weave_port", &inner).0,
        REDIRECT,
        "local containers still communicate"
    );
}

#[test]
fn pinned_maps_with_another_layout_are_not_reused() {
    let Some(bench) = Bench::new("shape") else { return };
    let dir = bench.dir.0.clone();
    assert!(!bench.loaded.adopted);
    let again = loader::load(&dir).unwrap();
    assert!(again.adopted, "same version: state is kept");
    // A map of another layout has the name of the pinned map.
    let pin = loader::maps_dir(&dir).join("PEERS");
    std::fs::remove_file(&pin).unwrap();
    std::fs::rename(loader::maps_dir(&dir).join("SENDERS"), &pin).unwrap();
    let fresh = loader::load(&dir).unwrap();
    assert!(!fresh.adopted);
    Maps::open(&dir).unwrap().peers().unwrap();
}

#[test]
fn frames_for_a_peer_on_sleeve_go_to_the_tap_unchanged() {
    let Some(mut bench) = Bench::new("to-sleeve") else {
        return;
    };
    bench.remote(THERE, THEIRS);
    bench.on_sleeve(THEIRS, OTHER, TAP);
    bench.local(HERE, LO);
    let fits = ipv4_frame(THERE, HERE, 1400, true);
    let divisible = ipv4_frame(THERE, HERE, 1500, false);
    let arp = [&THERE[..], &HERE[..], &[8, 6], &[0; 28]].concat();
    for program in ["weave_port", "weave_vxlan_out"] {
        for frame in [&fits, &divisible, &arp] {
            let before = bench.maps.counters().unwrap();
            assert_eq!(bench.tc(program, frame), (REDIRECT, frame.clone()), "{program}");
            assert_eq!(bench.counted(&before), [("to_sleeve", 1)], "{program}");
            assert_eq!(
                bench.priority(program, frame),
                (REDIRECT, THEIRS << 12 | OURS),
                "{program}: the TAP's program is told the peers"
            );
        }
    }
    let too_long = ipv4_frame(THERE, HERE, 1401, true);
    let (verdict, out) = bench.tc("weave_port", &too_long);
    assert_eq!(
        (verdict, &out[34..36], &out[38..42]),
        (REDIRECT, &[3, 4][..], &[0, 0, 5, 0x78][..])
    );
    let before = bench.maps.counters().unwrap();
    assert_eq!(
        bench.tc("weave_vxlan_out", &too_long).0,
        REDIRECT,
        "userspace sends the ICMP error"
    );
    bench.on_sleeve(THEIRS, OTHER, 0);
    assert_eq!(bench.tc("weave_vxlan_out", &fits).0, DROP, "no TAP");
    assert_eq!(bench.counted(&before), [("to_sleeve", 2), ("drop_no_route", 1)]);
}

#[test]
fn verdicts_for_frames_from_the_bridge_to_the_tap() {
    let Some(mut bench) = Bench::new("sleeve-out") else {
        return;
    };
    const FAR: [u8; 6] = [2, 0, 0, 0, 0, 3];
    bench.on_sleeve(OTHER, OTHER, LO);
    let mut peers = bench.maps.peers().unwrap();
    peers.get_mut(&THEIRS).unwrap().vxlan_ifindex = VETH;
    bench.maps.sync_peers(&peers).unwrap();
    bench.remote(THERE, THEIRS);
    bench.remote(FAR, OTHER);
    bench.local(HERE, 0);
    let frame = ipv4_frame(FAR, HERE, 1400, true);
    let prefix = [
        &b"wv"[..],
        &0u16.to_ne_bytes(),
        &0x777u16.to_ne_bytes(),
        &0x123u16.to_ne_bytes(),
    ];
    assert_eq!(
        bench.tc("weave_sleeve_out", &frame),
        (OK, [&prefix.concat()[..], &frame].concat()),
        "a peer on sleeve"
    );
    assert_eq!(prefix.concat().len(), size_of::<SleevePrefix>());
    let table: [(&str, Vec<u8>, u32, &str); 4] = [
        (
            "a peer on the fast path",
            ipv4_frame(THERE, HERE, 60, true),
            REDIRECT,
            "bridge_out",
        ),
        (
            "an unknown address: left to userspace",
            ipv4_frame([2, 9, 9, 9, 9, 9], HERE, 60, true),
            OK,
            "",
        ),
        (
            "a local address",
            ipv4_frame(HERE, HERE, 60, true),
            DROP,
            "drop_local_destination",
        ),
        (
            "spanning tree",
            ipv4_frame([1, 0x80, 0xc2, 0, 0, 0], HERE, 60, true),
            DROP,
            "drop_spanning_tree",
        ),
    ];
    for (what, frame, verdict, counter) in table {
        let before = bench.maps.counters().unwrap();
        assert_eq!(bench.tc("weave_sleeve_out", &frame), (verdict, frame), "{what}");
        let counted: Vec<_> = bench.counted(&before);
        let expected = Some((counter, 1)).filter(|(name, _)| !name.is_empty());
        assert_eq!(counted, Vec::from_iter(expected), "{what}");
    }
    let config = bench.maps.config().unwrap();
    bench.maps.set_config(Config { flags: 0, ..config }).unwrap();
    assert_eq!(bench.tc("weave_sleeve_out", &frame).0, DROP, "stopped");
}

#[test]
fn untagged_frames_from_sleeve_go_to_the_bridge() {
    let Some(mut bench) = Bench::new("sleeve-in") else {
        return;
    };
    let frame = ipv4_frame(HERE, THERE, 60, true);
    assert_eq!(bench.tc("weave_sleeve_in", &frame), (OK, frame));
    assert!(
        bench.mac(THERE).is_none(),
        "without tag, the source peer is not known"
    );
}

#[test]
fn vxlan_packets_for_a_peer_on_sleeve_go_to_the_network_stack() {
    let Some(mut bench) = Bench::new("relay-sleeve") else {
        return;
    };
    bench.on_sleeve(0x555, OTHER, TAP);
    let inner = ipv4_frame(HERE, THERE, 60, true);
    let packet = vxlan(THEIR_IP, OUR_IP, 0x555, THEIRS, 64, &inner);
    assert_eq!(bench.xdp(&packet), (XDP_PASS, packet.clone()));
    let before = bench.maps.counters().unwrap();
    assert_eq!(bench.tc("weave_underlay", &packet), (NEXT, packet));
    assert_eq!(bench.counted(&before), [("to_stack", 1)]);
    let before = bench.maps.counters().unwrap();
    let back = vxlan(OTHER_IP, OUR_IP, 0x555, THEIRS, 64, &inner);
    assert_eq!(bench.tc("weave_underlay", &back).0, DROP, "never back");
    assert_eq!(bench.counted(&before), [("drop_returning", 1)]);
}

#[test]
fn pins_of_other_versions_are_removed() {
    let Some(bench) = Bench::new("version") else {
        return;
    };
    let [old, other] = ["v1", "vault"].map(|name| bench.dir.0.join(name));
    for dir in [&old, &other] {
        std::fs::create_dir(dir).unwrap();
    }
    let link = loader::links_dir(&bench.dir.0).join("port-7");
    let maps = loader::maps_dir(&bench.dir.0);
    std::fs::rename(maps.join("SENDERS"), old.join("SENDERS")).unwrap();
    std::fs::rename(maps.join("COUNTERS"), &link).unwrap();
    loader::load(&bench.dir.0).unwrap();
    assert!(!old.exists() && !link.exists());
    assert!(other.exists(), "other directories are kept");
    assert_eq!(maps.read_dir().unwrap().count(), 14);
}
