//! Keys of the encrypted fast path (wire.md 8.9, wire.md 14.6). No I/O.

use std::time::Duration;

use ring::hkdf::{HKDF_SHA256, KeyType, Salt};
use weave_mesh::crypto::SessionKey;
use weave_paths::esp::{Encapsulation, KeyParameters, LANES, MIN_SPI, NAT_T_SPI_BITS};
use weave_types::name::PeerName;
use zeroize::Zeroizing;

const _: () = assert!(LANES == weave_common::esp::LANES as usize);

/// Time for which closed tunnels remain, for packets that are still on their way.
pub const GRACE: Duration = Duration::from_secs(10);

/// Derives an ESP key with HKDF-SHA256: 32 bytes for AES, then 4 bytes of salt. `receiver` is the
/// peer that decrypts. Returns `None` only if `ring` rejects the output length.
#[must_use]
pub fn derive_key(
    parameters: &KeyParameters,
    session: &SessionKey,
    receiver: PeerName,
) -> Option<Zeroizing<[u8; 36]>> {
    struct Length(usize);
    impl KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }

    let mut key = Zeroizing::new([0; 36]);
    let secret = Salt::new(HKDF_SHA256, &parameters.nonce).extract(session.as_bytes());
    let name: [&[u8]; 2] = [&[0; 2], &receiver.to_bytes()];

    secret
        .expand(&name, Length(key.len()))
        .ok()?
        .fill(&mut *key)
        .ok()?;
    Some(key)
}

/// Returns the nonce and SPI of each lane in which `receiver` receives. A lane is one of the
/// parallel security associations of a tunnel. Returns `None` if [`derive_key`] does.
#[must_use]
pub fn lane_parameters(
    secret: &SessionKey,
    encapsulation: Encapsulation,
    receiver: PeerName,
) -> Option<Vec<KeyParameters>> {
    /// Reserved lane number, used to derive the bytes from which the SPIs are taken.
    const SPIS: u8 = 0xff;

    let (protocol, set_bits) = match encapsulation {
        Encapsulation::Native => (libc::IPPROTO_ESP, MIN_SPI),
        Encapsulation::Udp => (libc::IPPROTO_UDP, NAT_T_SPI_BITS),
    };

    let bytes = derive_key(&key_parameters(protocol as u8, SPIS, 0), secret, receiver)?;
    let first = (u32::from_be_bytes(*bytes.first_chunk()?) | set_bits) & !(LANES as u32 - 1);

    Some(
        (0..LANES as u8)
            .map(|lane| key_parameters(protocol as u8, lane, first | u32::from(lane)))
            .collect(),
    )
}

/// Returns the parameters whose nonce encodes an IP protocol and a lane.
fn key_parameters(protocol: u8, lane: u8, spi: u32) -> KeyParameters {
    let mut nonce = [0; 32];
    nonce[0] = protocol;
    nonce[1] = lane;
    KeyParameters { nonce, spi }
}

/// Number of packets after which a key is replaced. This is a quarter of the range of the 32-bit
/// sequence number in the ESP header.
pub const MAX_PACKETS_PER_KEY: u64 = 1 << 30;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::unhex;

    use super::*;

    /// Checks the test vector in wire.md B.3.
    #[test]
    fn the_key_is_that_of_the_specification() {
        let session = unhex("571792dbfe9aa4f179b16d315ffec7ad5f7229afd4ddb2d80ccb5e5bd2e1b114");
        let session = SessionKey::new(session.try_into().unwrap());
        let nonce = std::array::from_fn(|index| index as u8);

        let key = derive_key(
            &KeyParameters {
                nonce,
                spi: MIN_SPI,
            },
            &session,
            "02:00:00:00:00:0a".parse().unwrap(),
        );

        assert_eq!(
            key.unwrap()[..],
            unhex("03c58f1cbdb82406fc8e4da88a35b0155b3288b8e35a83b695b66728a8eeb79a91bebbc8")
        );
    }

    #[test]
    fn each_encapsulation_receiver_and_lane_has_its_own_key_and_spi() {
        let secret = SessionKey::new([7; 32]);
        let mut keys = std::collections::BTreeSet::new();
        let mut spis = std::collections::BTreeSet::new();

        for (encapsulation, lowest) in [
            (Encapsulation::Native, MIN_SPI),
            (Encapsulation::Udp, NAT_T_SPI_BITS),
        ] {
            for receiver in [1, 2].map(|name| PeerName::from_u64(name).unwrap()) {
                for lane in lane_parameters(&secret, encapsulation, receiver).unwrap() {
                    assert!(lane.spi >= lowest);
                    spis.insert(lane.spi);
                    keys.insert(*derive_key(&lane, &secret, receiver).unwrap());
                }
            }
        }

        assert_eq!([keys.len(), spis.len()], [4 * LANES; 2]);
    }

    #[test]
    fn the_recorded_sample_of_spis_and_keys_is_unchanged() {
        let name = format!("protocol-{}/esp", weave_mesh::handshake::DIALECT.1);
        let mut sample = weave_testkit::sample::Sample::open(&name);
        let secret = SessionKey::new([7; 32]);
        let receiver = PeerName::from_u64(1).unwrap();

        for (name, encapsulation) in [
            ("native", Encapsulation::Native),
            ("NAT-T", Encapsulation::Udp),
        ] {
            let lanes = lane_parameters(&secret, encapsulation, receiver).unwrap();
            let spis: Vec<_> = lanes.iter().map(|lane| lane.spi).collect();
            sample.check_json(&format!("{name} SPIs"), &spis);

            for (number, lane) in lanes.iter().enumerate() {
                sample.check_bytes(
                    &format!("{name} key {number}"),
                    &*derive_key(lane, &secret, receiver).unwrap(),
                );
            }
        }
    }
}
