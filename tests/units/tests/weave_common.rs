//! Functions that the BPF programs and the daemon share.

use weave_common::esp::{SLOTS, SOURCE_PORTS, packet_hash, slot_of, source_port};

#[test]
fn the_hash_leads_to_the_port_of_slot_and_lane() {
    let (first, end) = SOURCE_PORTS;
    for slot in 0..SLOTS {
        for flow in [0, 1, 0xdead_beee, u32::MAX] {
            // The copies of a flood get one hash after another.
            let hash = packet_hash(slot, packet_hash(7, flow));
            let scaled = (u64::from(hash ^ (hash << 16)) * u64::from(end - first)) >> 32;
            let port = first + scaled as u16;
            assert_ne!(hash, 0);
            assert_eq!(port, source_port(slot, flow as u16));
            assert_eq!(slot_of(port), slot);
        }
    }
}
