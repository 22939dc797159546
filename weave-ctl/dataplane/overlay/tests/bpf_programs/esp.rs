//! Packets from ESP tunnels with a slot, on their way from the xfrm device through the program of
//! the VXLAN device.

use weave_common::esp::label;
use weave_overlay::fastdp::attach::Hook;

use super::*;

impl Fixture {
    /// Runs both programs as the kernel does, and returns the last verdict and the frame.
    pub(crate) fn decrypted(&mut self, packet: &[u8]) -> (u32, Vec<u8>) {
        /// Bytes of `cb` in `struct __sk_buff`.
        const CB: std::ops::Range<usize> = 48..68;

        let mut context = [0; 192];
        let mut result = (REDIRECT, packet.to_vec());

        for hook in [Hook::Esp, Hook::VxlanIn] {
            if result.0 != REDIRECT {
                break;
            }

            let mut out = vec![0; 4096];
            let mut after = [0; 192];
            let run = TestRunOptions {
                ctx_in: Some(&context),
                ctx_out: Some(&mut after),
                ..options(&result.1, &mut out)
            };
            let program = loader::program(&mut self.loaded.ebpf, hook).unwrap();
            let ran = program.test_run(run).unwrap();
            out.truncate(ran.data_size_out as usize);
            context[CB].copy_from_slice(&after[CB]);
            result = (ran.return_value, out);
        }

        result
    }
}

#[test]
#[ignore = "needs root"]
fn decrypted_packets_belong_to_the_peer_of_their_tunnel() {
    let mut fixture = Fixture::new("esp");
    fixture.set_local_mac(LOCAL_MAC, VETH);
    let theirs = label(THEIR_ID as u16);
    let frame = ipv4_frame(LOCAL_MAC, REMOTE_MAC, 100, true);
    let packet = |from, src, inner: &[u8]| vxlan(from, [0; 4], OUR_ID, src, 64, inner);

    // The frame counts for the tunnel's peer, whichever source it names. A heartbeat does not
    // count.
    assert_eq!(
        fixture.decrypted(&packet(theirs, OTHER_ID, &frame)),
        (REDIRECT, frame.clone())
    );
    fixture.decrypted(&packet(theirs, OTHER_ID, &heartbeat(7, 104)));
    assert_eq!(fixture.maps.neighbour(THEIR_ID).unwrap().packets_in, 1);

    let mut events = maps::open_events(&fixture.dir.0).unwrap();
    let mut reported = std::iter::from_fn(|| Heartbeat::read(&events.next()?));
    assert_eq!(
        reported.find(|event| event.conn_uid == 7).unwrap().src,
        THEIR_ID
    );

    let mut congested = packet(theirs, OTHER_ID, &frame);
    congested[15] = 3;
    for (refused, counter) in [
        (packet(THEIR_IP, THEIR_ID, &frame), "drop_malformed"),
        (packet(label(9), THEIR_ID, &frame), "drop_unknown_sender"),
        (packet(theirs, OUR_ID, &frame), "drop_own_source"),
        (
            vxlan(theirs, [0; 4], OTHER_ID, THEIR_ID, 1, &frame),
            "drop_ttl",
        ),
        (congested, "drop_congested"),
    ] {
        let before = fixture.maps.counters().unwrap();
        assert_eq!(fixture.decrypted(&refused).0, DROP);
        assert_eq!(fixture.counted_since(&before), [(counter, 1)]);
    }
}
