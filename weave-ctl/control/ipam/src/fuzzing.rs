//! Entry point of the fuzz target for IPAM payloads: decoding must not panic, and decoded messages
//! must survive encoding and decoding.

use super::message::{IpamStateMessage, IpamUnicast};

/// Decodes `data` as gossip and as a unicast.
pub fn payload(data: &[u8]) {
    if let Ok(state) = IpamStateMessage::decode(data) {
        assert_eq!(IpamStateMessage::decode(&state.encode(0)).ok(), Some(state));
    }
    if let Ok(unicast) = IpamUnicast::decode(data) {
        assert_eq!(IpamUnicast::decode(&unicast.encode(0)).ok(), Some(unicast));
    }
}

#[cfg(test)]
mod tests {
    use weave_testkit::{damage, vector};

    #[test]
    fn damaged_payloads() {
        let states = ["ipam-accepted", "ipam-ring"].map(vector);
        let unicasts = states.iter().map(|state| [&[1], state.as_slice()].concat());
        damage::run(
            super::payload,
            &unicasts.chain(states.clone()).collect::<Vec<_>>(),
        );
    }
}
