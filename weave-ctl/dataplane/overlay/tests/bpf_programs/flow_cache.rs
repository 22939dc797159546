//! Tests that the flow cache changes no result: not for similar packets, and not after a change of
//! the maps.

use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use weave_overlay::fastdp::attach::Hook;

use super::*;

const PORT_PROGRAM: &str = "weave_port";
const UNDERLAY: &str = "weave_underlay";

type Change = fn(&mut Fixture);

/// Pins this thread to its CPU and returns a fixture. Each CPU has its own flow cache, and a test
/// must stay with one.
pub(crate) fn on_one_cpu(test: &str) -> Fixture {
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu().unwrap()).unwrap();
    sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();
    Fixture::new(test)
}

impl Fixture {
    /// Creates one container on this host, which may use these addresses, and one on another host.
    fn two_containers(&mut self, addresses: &[&str]) {
        let addresses: Vec<_> = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        self.maps
            .set_source(LO, Some(datapath::source(LOCAL_MAC, &addresses, &[])))
            .unwrap();
        self.set_local_mac(LOCAL_MAC, LO);
        self.set_remote_mac(REMOTE_MAC, THEIR_ID);
    }

    /// Creates the two containers, and passes a packet to the program twice, which fills the cache
    /// and then uses it. Returns the verdict and the resulting packet.
    fn cache(&mut self, program: &str, packet: &[u8]) -> (u32, Vec<u8>) {
        self.two_containers(&["10.32.0.1", "fd00::1"]);
        let result = self.tc(program, packet);
        assert_eq!(result.0, REDIRECT);
        assert_eq!(self.tc(program, packet), result);
        result
    }

    fn change_config(&mut self, change: fn(&mut Config)) {
        let mut config = self.maps.config().unwrap();
        change(&mut config);
        self.maps.set_config(config).unwrap();
    }

    fn change_hop(&mut self, change: fn(&mut NextHop)) {
        let mut peers = self.maps.peers().unwrap();
        change(peers.get_mut(&THEIR_ID).unwrap());
        self.maps.sync_peers(&peers).unwrap();
    }

    fn limit_port(&mut self) {
        let entry = MacEntry {
            flags: MacEntry::local_flags(true),
            ..self.mac(LOCAL_MAC).unwrap()
        };
        self.maps
            .set_mac(MacKey::new(LOCAL_MAC), Some(entry))
            .unwrap();
    }
}

fn sent() -> [Vec<u8>; 2] {
    [
        ipv4_frame(REMOTE_MAC, LOCAL_MAC, 100, true),
        ipv6_frame(REMOTE_MAC, LOCAL_MAC, 100),
    ]
}

fn received() -> Vec<Vec<u8>> {
    let mut frames = vec![ipv4_frame(LOCAL_MAC, REMOTE_MAC, 100, true)];
    if can_decapsulate_other_version() {
        frames.push(ipv6_frame(LOCAL_MAC, REMOTE_MAC, 100));
    }

    frames
        .iter()
        .map(|frame| vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, frame))
        .collect()
}

#[test]
#[ignore = "needs root"]
fn a_packet_that_differs_in_any_bit_gets_its_own_result() {
    let mut fixture = on_one_cpu("cache-bits");
    for (program, packets, source) in [
        (PORT_PROGRAM, sent().to_vec(), LOCAL_MAC),
        (UNDERLAY, received(), REMOTE_MAC),
    ] {
        for (packet, bit) in packets
            .iter()
            .flat_map(|packet| (0..8 * 80).map(move |bit| (packet, bit)))
        {
            let mut other = packet.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            fixture.cache(program, packet);
            let cached = fixture.tc(program, &other);

            // Frames from an unknown MAC address bypass the cache, so this gives the uncached
            // result.
            fixture.maps.set_mac(MacKey::new(source), None).unwrap();
            assert_eq!(cached, fixture.tc(program, &other), "{program}, bit {bit}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn changes_of_the_maps_apply_to_the_next_packet() {
    let mut fixture = on_one_cpu("cache-changes");

    let sending: &[(&str, Change)] = &[
        ("address withdrawn", |fixture| {
            let source = datapath::source(LOCAL_MAC, &[], &[]);
            fixture.maps.set_source(LO, Some(source)).unwrap();
        }),
        ("moved by the daemon", |fixture| {
            fixture.set_remote_mac(REMOTE_MAC, OTHER_ID)
        }),
        ("moved by learning", |fixture| {
            let frame = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 100, true);
            fixture.tc(
                UNDERLAY,
                &vxlan(OTHER_IP, OUR_IP, OUR_ID, OTHER_ID, 64, &frame),
            );
        }),
        ("encrypted", |fixture| {
            fixture.change_hop(|hop| hop.flags |= NextHop::ENCRYPTED)
        }),
        ("unreachable", |fixture| {
            fixture.change_hop(|hop| hop.flags = 0)
        }),
        ("smaller MTU", |fixture| {
            fixture.change_hop(|hop| hop.mtu = 99)
        }),
        ("new short ID", |fixture| {
            fixture.change_config(|config| config.short_id = 1)
        }),
        ("limited", Fixture::limit_port),
    ];

    let receiving: &[(&str, Change)] = &[
        ("sender removed", |fixture| {
            fixture.maps.sync_senders(&[].into()).unwrap()
        }),
        ("stopped", |fixture| {
            fixture.change_config(|config| config.flags = 0)
        }),
        ("container moved away", |fixture| {
            fixture.set_remote_mac(LOCAL_MAC, OTHER_ID)
        }),
        ("limited", Fixture::limit_port),
        ("handover", |fixture| {
            fixture.change_config(|config| config.flags |= Config::HANDS_OVER)
        }),
    ];

    let config = fixture.maps.config().unwrap();
    let peers = fixture.maps.peers().unwrap();
    let senders = peers.iter().map(|(&short_id, hop)| {
        (
            hop.remote_ip,
            VxlanSender {
                ifindex: 1,
                short_id,
                mark: 0,
            },
        )
    });
    let senders = senders.collect();

    for (program, packets, changes) in [
        (PORT_PROGRAM, sent().to_vec(), sending),
        (UNDERLAY, received(), receiving),
    ] {
        for packet in &packets {
            for (name, change) in changes {
                let before = fixture.cache(program, packet);
                change(&mut fixture);
                assert_ne!(fixture.tc(program, packet), before, "{program}: {name}");

                fixture.maps.set_config(config).unwrap();
                fixture.maps.sync_peers(&peers).unwrap();
                fixture.maps.sync_senders(&senders).unwrap();
            }
        }
    }

    for (program, packets, source) in [
        (PORT_PROGRAM, sent().to_vec(), LOCAL_MAC),
        (UNDERLAY, received(), REMOTE_MAC),
    ] {
        fixture.cache(program, &packets[0]);
        fixture.change_config(|config| config.clock_s = 2000);
        fixture.tc(program, &packets[0]);
        assert_eq!(
            fixture.mac(source).unwrap().last_seen_s,
            2000,
            "an address in use must not expire"
        );
        fixture.maps.set_config(config).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn the_program_for_netkit_sends_or_leaves_frames_untouched() {
    let mut fixture = on_one_cpu("cache-netkit");
    loader::program(&mut fixture.loaded.ebpf, Hook::Netkit).unwrap();
    let netkit = Hook::Netkit.program();
    for frame in sent() {
        assert_eq!(
            fixture.cache(netkit, &frame),
            fixture.cache(PORT_PROGRAM, &frame)
        );
    }

    let [mut forged, mut advertisement] = sent();
    forged[29] = 2;
    advertisement[20] = 58;
    advertisement[54] = 134;
    let too_long = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 1417, true);

    let before = fixture.maps.counters().unwrap();
    for frame in [
        forged,
        advertisement,
        too_long,
        ipv4_frame([0xff; 6], LOCAL_MAC, 100, true),
    ] {
        assert_eq!(fixture.tc(netkit, &frame), (NEXT, frame));
    }
    assert_eq!(fixture.counted_since(&before), []);
}
