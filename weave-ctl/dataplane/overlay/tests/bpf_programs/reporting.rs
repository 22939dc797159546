//! Tests of the reports to the daemon: traffic counters and heartbeats.

use weave_overlay::backend::Backend;
use weave_overlay::fastdp::loader::HostNat;
use weave_overlay::traffic::TrafficMeter as _;
use weave_overlay::traffic::bpf::BpfMeter;
use weave_paths::TrafficSource;
use weave_types::name::ShortId;

use super::*;

#[test]
#[ignore = "needs root"]
fn traffic_to_a_neighbour_is_reported_once_after_each_check() {
    let mut fixture = Fixture::new("traffic");
    let mut events = maps::open_events(&fixture.dir.0).unwrap();
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    let via = fixture.maps.peers().unwrap()[&THEIR_ID].via;
    let source = TrafficSource::Kernel(ShortId::new(via.into()).unwrap());
    let mut meter = BpfMeter::open(&fixture.dir.0, [via]).unwrap();

    for turn in ["at first", "after a check"] {
        for _ in 0..3 {
            let frame = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 100, true);
            assert_eq!(fixture.tc("weave_port", &frame).0, REDIRECT);
        }
        let event = events.next().and_then(|item| Heartbeat::read(&item));
        assert_eq!(event, Some(Heartbeat::traffic(via)), "{turn}");
        assert!(events.next().is_none(), "once only");
        assert_eq!(meter.take(source).unwrap().sent_packets, 3);
        meter.rearm(source);
    }

    // A frame for a local container is not traffic to a neighbour.
    let packet = vxlan(
        THEIR_IP,
        OUR_IP,
        OUR_ID,
        THEIR_ID,
        64,
        &ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true),
    );
    fixture.tc("weave_underlay", &packet);
    assert!(events.next().is_none());
}

fn traffic([packets_in, bytes_in, packets_out, bytes_out]: [u64; 4]) -> NeighbourTraffic {
    NeighbourTraffic {
        packets_in,
        bytes_in,
        packets_out,
        bytes_out,
    }
}

#[test]
#[ignore = "needs root"]
fn packets_and_bytes_are_counted_by_neighbour() {
    let mut fixture = Fixture::new("neighbours");
    let mut peers = fixture.maps.peers().unwrap();
    peers.get_mut(&OTHER_ID).unwrap().via = OTHER_ID;
    fixture.maps.sync_peers(&peers).unwrap();
    fixture.set_remote_mac(REMOTE_MAC, THEIR_ID);
    fixture.set_local_mac(LOCAL_MAC, VETH);

    let both =
        |fixture: &Fixture| [THEIR_ID, OTHER_ID].map(|id| fixture.maps.neighbour(id).unwrap());
    let none = traffic([0; 4]);

    let frame = ipv4_frame(REMOTE_MAC, LOCAL_MAC, 100, true);
    for _ in 0..3 {
        assert_eq!(fixture.tc("weave_port", &frame).0, REDIRECT);
    }
    assert_eq!(
        both(&fixture),
        [traffic([0, 0, 3, 342]), none],
        "sent by BPF"
    );

    let mut arp = frame.clone();
    arp[13] = 6;
    assert_eq!(fixture.tc("weave_port", &arp).0, REDIRECT);
    assert_eq!(
        both(&fixture),
        [traffic([0, 0, 4, 456]), none],
        "sent by the VXLAN device"
    );

    let inner = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 84, true);
    let packet = vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &inner);
    for _ in 0..2 {
        assert_eq!(fixture.tc("weave_underlay", &packet).0, REDIRECT);
    }
    assert_eq!(
        both(&fixture),
        [traffic([2, 196, 4, 456]), none],
        "received"
    );

    // A packet relayed from one neighbour to the other counts for both, independently of its
    // origin.
    let packet = vxlan(THEIR_IP, OUR_IP, OTHER_ID, 0x555, 64, &inner);
    assert_eq!(fixture.tc("weave_underlay", &packet).0, REDIRECT);
    assert_eq!(fixture.xdp(&packet).0, XDP_TX);
    let theirs = traffic([4, 392, 4, 456]);
    let other = traffic([0, 0, 2, 196]);
    assert_eq!(both(&fixture), [theirs, other], "relayed");

    // Not counted: dropped frames, heartbeats, frames counted by other programs, and local frames.
    for packet in [
        vxlan(THEIR_IP, OUR_IP, OTHER_ID, 0x555, 1, &inner),
        vxlan(THEIR_IP, OUR_IP, OUR_ID, 0x555, 64, &inner),
        vxlan(UNKNOWN_SENDER, OUR_IP, OUR_ID, THEIR_ID, 64, &inner),
        vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &heartbeat(7, 100)),
        vxlan(
            THEIR_IP,
            OUR_IP,
            OUR_ID,
            THEIR_ID,
            64,
            &ipv4_frame([0xff; 6], REMOTE_MAC, 84, true),
        ),
    ] {
        assert_ne!(fixture.tc("weave_underlay", &packet).0, REDIRECT);
    }
    fixture.tc(
        "weave_port",
        &ipv4_frame(LOCAL_MAC, [2, 0, 0, 0, 0, 9], 100, true),
    );
    assert_eq!(both(&fixture), [theirs, other]);

    // Each segment of a GSO packet is counted.
    assert_eq!(fixture.run_gso_packet("weave_port", &frame, 5), REDIRECT);
    let packet = vxlan(THEIR_IP, OUR_IP, OUR_ID, THEIR_ID, 64, &inner);
    assert_eq!(
        fixture.run_gso_packet("weave_underlay", &packet, 7),
        REDIRECT
    );
    let theirs = traffic([11, 490, 9, 570]);
    assert_eq!(both(&fixture), [theirs, other]);

    // The counters outlive the daemon, and are reset when the neighbour is removed or has a new
    // short ID.
    let mut datapath = Datapath::load(&fixture.dir.0, XdpPolicy::Off, HostNat::Off, 1024).unwrap();
    let both =
        |datapath: &Datapath| [THEIR_ID, OTHER_ID].map(|id| datapath.traffic(id as u16).unwrap());
    assert_eq!(both(&datapath), [theirs, other]);

    peers.remove(&OTHER_ID);
    let mut tables = ForwardingTables {
        peers,
        ..ForwardingTables::default()
    };
    datapath.apply(&tables).unwrap();
    assert_eq!(both(&datapath), [theirs, none], "reset after the removal");

    tables.renumbered = vec![(THEIR_ID, 0x555)];
    datapath.apply(&tables).unwrap();
    assert_eq!(
        both(&datapath),
        [none, none],
        "reset after the change of the short ID"
    );
}

#[test]
#[ignore = "needs root"]
fn heartbeats_count_only_after_the_stack() {
    let mut fixture = Fixture::new("heartbeat");
    let mut events = maps::open_events(&fixture.dir.0).unwrap();
    for from in [THEIR_IP, UNKNOWN_SENDER] {
        let packet = vxlan(from, OUR_IP, OUR_ID, THEIR_ID, 64, &heartbeat(7, 1430));
        assert_eq!(fixture.tc("weave_underlay", &packet).0, NEXT);
    }
    assert!(events.next().is_none());
}

#[test]
#[ignore = "needs root"]
fn packets_skip_the_stack_only_at_the_interface_of_their_sender() {
    let mut fixture = Fixture::new("other-way");
    fixture.tc("weave_port", &ipv4_frame([0xff; 6], LOCAL_MAC, 60, true));
    let packet = vxlan(
        THEIR_IP,
        OUR_IP,
        OUR_ID,
        THEIR_ID,
        64,
        &ipv4_frame(LOCAL_MAC, REMOTE_MAC, 60, true),
    );

    for ifindex in [LO, LO + 1, 0] {
        let sender = VxlanSender {
            short_id: THEIR_ID,
            mark: 0,
            ifindex,
        };
        fixture
            .maps
            .sync_senders(&[(ipv4_mapped(THEIR_IP), sender)].into())
            .unwrap();
        assert_eq!(
            fixture.tc("weave_underlay", &packet).0 == NEXT,
            ifindex != LO,
            "{ifindex}"
        );
    }
}
