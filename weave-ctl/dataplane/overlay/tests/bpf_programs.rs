//! Tests of the BPF programs with BPF_PROG_TEST_RUN: each test passes packets to a program, and
//! checks the verdict and the resulting packet. The programs of the VXLAN device need a real
//! device: see the end-to-end tests.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::net::Ipv6Addr;
use std::path::PathBuf;

use aya::programs::{SchedClassifier, TestRun, TestRunOptions, Xdp};
use etherparse::checksum::Sum16BitWords;
use etherparse::{IpNumber, Ipv4Header, Ipv6Header, UdpHeader};
use weave_common::{
    Config, Counters, Heartbeat, MacEntry, MacKey, NeighbourTraffic, NextHop, SleevePrefix,
    VxlanSender, ipv4_mapped,
};
use weave_overlay::fastdp::datapath::{self, Datapath};
use weave_overlay::fastdp::loader;
use weave_overlay::fastdp::maps::{self, FastPathMaps};
use weave_overlay::fastdp::xdp::XdpPolicy;
use weave_overlay::forwarding::ForwardingTables;
use weave_types::sources::Sources;

#[path = "bpf_programs/allowed.rs"]
mod allowed;
#[path = "bpf_programs/esp.rs"]
mod esp;
#[path = "bpf_programs/flow_cache.rs"]
mod flow_cache;
#[path = "bpf_programs/forwarding.rs"]
mod forwarding;
#[path = "bpf_programs/ipv6_underlay.rs"]
mod ipv6_underlay;
#[path = "bpf_programs/learning.rs"]
mod learning;
#[path = "bpf_programs/networks.rs"]
mod networks;
#[path = "bpf_programs/pins.rs"]
mod pins;
#[path = "bpf_programs/reporting.rs"]
mod reporting;
#[path = "bpf_programs/resolve.rs"]
mod resolve;
#[path = "bpf_programs/spoof.rs"]
mod spoof;
#[path = "bpf_programs/tap.rs"]
mod tap;
#[path = "bpf_programs/too_long.rs"]
mod too_long;

// Short IDs, which name the peers in a VNI.
const OUR_ID: u32 = 0x123;
const THEIR_ID: u32 = 0xabc;
const OTHER_ID: u32 = 0x777;
const OUR_IP: [u8; 4] = [172, 31, 0, 1];
const THEIR_IP: [u8; 4] = [172, 31, 0, 2];
const OTHER_IP: [u8; 4] = [172, 31, 0, 3];
const UNKNOWN_SENDER: [u8; 4] = [172, 31, 0, 99];
// Addresses of containers.
const LOCAL_MAC: [u8; 6] = [0x02, 0, 0, 0, 0, 1];
const REMOTE_MAC: [u8; 6] = [0x02, 0, 0, 0, 0, 2];
// Addresses of hosts on the underlay.
const NEIGHBOUR_MAC: [u8; 6] = [0x0a, 0, 0, 0, 0, 2];
const OWN_MAC: [u8; 6] = [0x0a, 0, 0, 0, 0, 1];
const PORT: u16 = 6784;
/// Index of the loopback device, on which BPF_PROG_TEST_RUN places packets.
const LO: u32 = 1;
/// Interface index used for a local container. BPF_PROG_TEST_RUN does not carry out redirections,
/// so the interface need not exist.
const VETH: u32 = 40;
/// Interface index used for the TAP of sleeve.
const TAP: u32 = 41;

// Verdicts of tc and XDP programs. `NEXT` is -1: the packet goes on to the next program.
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

struct Fixture {
    loaded: loader::LoadedObject,
    maps: FastPathMaps,
    dir: PinDir,
}

/// Directory with the pins, removed also if loading fails.
struct PinDir(PathBuf);

impl Drop for PinDir {
    fn drop(&mut self) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the test does not depend on the result"
        )]
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Fixture {
    fn new(test: &str) -> Self {
        let dir = PinDir(PathBuf::from(format!(
            "/sys/fs/bpf/weave-test-{}-{test}",
            std::process::id()
        )));
        let loaded = loader::load(&dir.0, loader::HostNat::Off, 1024)
            .unwrap_or_else(|error| panic!("{error}"));
        let mut maps = FastPathMaps::open(&dir.0).unwrap();

        let mut config = Config {
            flags: Config::ENABLED | Config::XDP_RELAY,
            short_id: OUR_ID,
            clock_s: 1000,
            vxlan_ifindex: LO,
            ..Config::default()
        };
        config.ports[0] = PORT;
        config.local_ips[0] = ipv4_mapped(OUR_IP);
        maps.set_config(config).unwrap();

        let hop = |remote_ip| NextHop {
            flags: NextHop::USABLE | NextHop::HAS_MACS,
            via: THEIR_ID,
            remote_ip: ipv4_mapped(remote_ip),
            local_ip: ipv4_mapped(OUR_IP),
            ifindex: LO,
            vxlan_ifindex: LO,
            mtu: 1416,
            port: PORT,
            dst_mac: NEIGHBOUR_MAC,
            src_mac: OWN_MAC,
            tunnel: 0,
            zero: [0; 2],
        };
        maps.sync_peers(&[(THEIR_ID, hop(THEIR_IP)), (OTHER_ID, hop(OTHER_IP))].into())
            .unwrap();

        let sender = |short_id| VxlanSender {
            ifindex: 1,
            short_id,
            mark: 0,
        };
        maps.sync_senders(
            &[
                (ipv4_mapped(THEIR_IP), sender(THEIR_ID)),
                (ipv4_mapped(OTHER_IP), sender(OTHER_ID)),
            ]
            .into(),
        )
        .unwrap();

        Self { loaded, maps, dir }
    }

    fn set_remote_mac(&mut self, mac: [u8; 6], peer: u32) {
        let entry = MacEntry {
            peer: peer as u16,
            last_seen_s: 1000,
            ..MacEntry::default()
        };
        self.maps.set_mac(MacKey::new(mac), Some(entry)).unwrap();
    }

    fn set_local_mac(&mut self, mac: [u8; 6], ifindex: u32) {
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
        let program: &mut SchedClassifier = self
            .loaded
            .ebpf
            .program_mut(name)
            .unwrap()
            .try_into()
            .unwrap();
        run!(program, packet)
    }

    /// Runs a program as [`Fixture::tc`] does. Returns the verdict and the resulting
    /// `skb->priority`.
    fn priority(&mut self, name: &str, packet: &[u8]) -> (u32, u32) {
        let program: &mut SchedClassifier = self
            .loaded
            .ebpf
            .program_mut(name)
            .unwrap()
            .try_into()
            .unwrap();

        // In `struct __sk_buff`, the priority is the ninth word.
        let mut after = [0; 192];
        let run = TestRunOptions {
            data_in: Some(packet),
            ctx_out: Some(&mut after),
            ..TestRunOptions::default()
        };
        let verdict = program.test_run(run).unwrap().return_value;
        (
            verdict,
            u32::from_ne_bytes(after[32..36].try_into().unwrap()),
        )
    }

    /// Runs a program as [`Fixture::tc`] does, on a GSO packet with this number of segments.
    fn run_gso_packet(&mut self, name: &str, packet: &[u8], segments: u32) -> u32 {
        let program: &mut SchedClassifier = self
            .loaded
            .ebpf
            .program_mut(name)
            .unwrap()
            .try_into()
            .unwrap();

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

    /// Configures `peer` to be reached on sleeve through neighbour `via`, with interface `tap` as
    /// the TAP.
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
    fn counted_since(&self, before: &Counters) -> Vec<(&'static str, u64)> {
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
    let header = Ipv4Header {
        total_len: len as u16,
        identification: 7,
        dont_fragment: df,
        time_to_live: 64,
        protocol: IpNumber::TCP,
        source: [10, 32, 0, 1],
        destination: [10, 40, 0, 1],
        ..Ipv4Header::default()
    };
    frame.extend(header.to_bytes());
    frame.resize(14 + len, 0x5a);
    frame
}

fn ipv6_frame(dst: [u8; 6], src: [u8; 6], len: usize) -> Vec<u8> {
    let mut frame = [&dst[..], &src[..], &[0x86, 0xdd]].concat();
    let header = Ipv6Header {
        payload_length: (len - Ipv6Header::LEN) as u16,
        next_header: IpNumber::TCP,
        hop_limit: 64,
        source: Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1).octets(),
        destination: Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 2).octets(),
        ..Ipv6Header::default()
    };
    frame.extend(header.to_bytes());
    frame.resize(14 + len, 0x5a);
    frame
}

/// Returns a complete VXLAN packet as on the underlay (wire.md 8.1).
fn vxlan(from: [u8; 4], to: [u8; 4], dst: u32, src: u32, ttl: u8, inner: &[u8]) -> Vec<u8> {
    let datagram = vxlan_datagram(dst, src, inner);
    let mut ip = Ipv4Header::new(datagram.len() as u16, ttl, IpNumber::UDP, from, to).unwrap();
    ip.header_checksum = ip.calc_header_checksum();
    [
        &OWN_MAC[..],
        &NEIGHBOUR_MAC,
        &[8, 0],
        &ip.to_bytes(),
        &datagram,
    ]
    .concat()
}

/// Returns the UDP datagram of a VXLAN packet, without a checksum.
fn vxlan_datagram(dst: u32, src: u32, inner: &[u8]) -> Vec<u8> {
    let vni = (dst << 20 | src << 8).to_be_bytes();
    let payload = [&[8, 0, 0, 0], &vni, inner].concat();
    let udp = UdpHeader::without_ipv4_checksum(0xc001, PORT, payload.len()).unwrap();
    [&udp.to_bytes()[..], &payload].concat()
}

/// Returns the Internet checksum (RFC 1071). Zero for a header with a valid checksum.
fn checksum(bytes: &[u8]) -> u16 {
    Sum16BitWords::new()
        .add_slice(bytes)
        .ones_complement()
        .to_be()
}

fn heartbeat(uid: u64, len: usize) -> Vec<u8> {
    let mut frame = vec![0; 14];
    frame.extend(uid.to_be_bytes());
    frame.extend((len as u16).to_be_bytes());
    frame.resize(len, 0);
    frame
}

/// Returns whether BPF can remove an IPv4 header from an IPv6 packet, and the reverse. If not, the
/// VXLAN device does that.
fn can_decapsulate_other_version() -> bool {
    aya::util::KernelVersion::current().unwrap() >= aya::util::KernelVersion::new(6, 3, 0)
}
