//! XSalsa20-Poly1305 (NaCl secretbox) for one direction of one connection.
//!
//! XSalsa20 derives a subkey from the key and the first 16 bytes of the nonce. These bytes are constant here, so the
//! subkey is derived only once. Each packet then needs only Salsa20 with the last 8 bytes of the nonce, the packet
//! number.

pub(crate) mod gcm;
mod poly1305;
mod salsa;

use std::hint::black_box;

use ::salsa20::cipher::consts::U10;
use ::salsa20::hsalsa;
use weave_mesh::crypto::SessionKey;
use zeroize::Zeroizing;

use self::salsa::{BLOCK, Batch, Salsa20, Variant};

/// Error: a packet was not encrypted with the connection's key, or was modified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("UDP packet decryption failed")]
pub(crate) struct Forged;

/// Length of the tag in front of the ciphertext, in bytes.
pub(crate) const TAG_LEN: usize = 16;

/// Length of the Poly1305 key at the start of the keystream, in bytes.
const MAC_KEY_LEN: usize = 32;

/// Encrypts or decrypts the packets of one direction. Nonce (wire.md 6.3): byte 0 is 0x80 if the sender has
/// dialled the connection, bytes 1-15 are zero, bytes 16-23 are the packet number, big endian.
pub(crate) struct Cipher(Salsa20);

impl Cipher {
    /// Creates the cipher. `sender_outbound`: the sender of the packets has dialled the connection.
    #[must_use]
    pub(crate) fn new(key: &SessionKey, sender_outbound: bool) -> Self {
        Self::with_variant(key, sender_outbound, Variant::best())
    }

    fn with_variant(key: &SessionKey, sender_outbound: bool, variant: Variant) -> Self {
        let mut nonce = [0; 16];
        nonce[0] = if sender_outbound { 0x80 } else { 0 };
        let subkey = hsalsa::<U10>(key.as_bytes().into(), &nonce.into());
        Self(Salsa20::new(&Zeroizing::new(subkey.into()), variant))
    }

    /// Encrypts `data` in place, and returns the tag. Each packet number must be used only once.
    #[must_use]
    pub(crate) fn seal(&self, number: u64, data: &mut [u8]) -> [u8; TAG_LEN] {
        let mut batch = Batch::new();
        let (mac_key, keystream) = self.start_keystream(number, data.len(), &mut batch);
        xor(data, keystream);
        let done = keystream.len();
        self.xor_remainder(number, data, done, &mut batch);
        poly1305::tag(&mac_key, data)
    }

    /// Checks the tag and decrypts `data` in place. Forged data is not changed.
    pub(crate) fn open(&self, number: u64, data: &mut [u8], tag: &[u8; TAG_LEN]) -> Result<(), Forged> {
        let mut batch = Batch::new();
        let (mac_key, keystream) = self.start_keystream(number, data.len(), &mut batch);
        if !equal(&poly1305::tag(&mac_key, data), tag) {
            return Err(Forged);
        }
        xor(data, keystream);
        let done = keystream.len();
        self.xor_remainder(number, data, done, &mut batch);
        Ok(())
    }

    /// Returns the Poly1305 key of a packet, and keystream for all `len` bytes or the first part.
    fn start_keystream<'a>(
        &self,
        number: u64,
        len: usize,
        batch: &'a mut Batch,
    ) -> (Zeroizing<[u8; MAC_KEY_LEN]>, &'a [u8]) {
        let blocks = (MAC_KEY_LEN + len).div_ceil(BLOCK);
        let (start, keystream) = self.0.keystream(number, 0, blocks, batch).split_at(MAC_KEY_LEN);
        let mut mac_key = Zeroizing::new([0; MAC_KEY_LEN]);
        mac_key.copy_from_slice(start);
        (mac_key, keystream)
    }

    /// Encrypts or decrypts the data behind the first `done` bytes, if any.
    fn xor_remainder(&self, number: u64, data: &mut [u8], mut done: usize, batch: &mut Batch) {
        while let Some(rest) = data.get_mut(done..).filter(|rest| !rest.is_empty()) {
            let block = (MAC_KEY_LEN + done) / BLOCK;
            let blocks = rest.len().div_ceil(BLOCK);
            let keystream = self.0.keystream(number, block as u32, blocks, batch);
            xor(rest, keystream);
            done += keystream.len();
        }
    }
}

/// Combines `data` with the keystream, up to the length of the shorter one.
fn xor(data: &mut [u8], keystream: &[u8]) {
    for (byte, key) in data.iter_mut().zip(keystream) {
        *byte ^= key;
    }
}

/// Compares two tags in constant time.
fn equal(a: &[u8; TAG_LEN], b: &[u8; TAG_LEN]) -> bool {
    black_box(u128::from_ne_bytes(*a) ^ u128::from_ne_bytes(*b)) == 0
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::expect_used)]
mod tests {
    use crypto_secretbox::aead::AeadInPlace;
    use crypto_secretbox::{KeyInit, XSalsa20Poly1305};
    use proptest::prelude::*;
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    fn variants() -> Vec<Variant> {
        Variant::available().collect()
    }

    /// Returns tag and ciphertext of the reference implementation.
    fn secretbox(
        key: &[u8; 32],
        sender_outbound: bool,
        number: u64,
        data: &[u8],
    ) -> ([u8; TAG_LEN], Vec<u8>) {
        let mut nonce = [0; 24];
        nonce[0] = if sender_outbound { 0x80 } else { 0 };
        nonce[16..].copy_from_slice(&number.to_be_bytes());
        let mut sealed = data.to_vec();
        let tag = XSalsa20Poly1305::new(key.into())
            .encrypt_in_place_detached(&nonce.into(), b"", &mut sealed)
            .unwrap();
        (tag.into(), sealed)
    }

    /// Checks that encryption matches the reference implementation, that decryption restores the data, and
    /// that modified packets are rejected.
    fn check(variant: Variant, key: [u8; 32], sender_outbound: bool, number: u64, data: &[u8]) {
        let cipher = Cipher::with_variant(&SessionKey::new(key), sender_outbound, variant);
        let mut packet = data.to_vec();
        let tag = cipher.seal(number, &mut packet);
        let expected = secretbox(&key, sender_outbound, number, data);
        assert!(
            (tag, &packet) == (expected.0, &expected.1),
            "{variant:?}, {} bytes",
            data.len()
        );

        let mut forged_tag = tag;
        forged_tag[data.len() % TAG_LEN] ^= 1 << (number % 8);
        assert_eq!(cipher.open(number, &mut packet, &forged_tag), Err(Forged));
        assert_eq!(cipher.open(number ^ 1, &mut packet, &tag), Err(Forged));
        if let Some(at) = (number as usize).checked_rem(data.len()) {
            packet[at] ^= 0x80;
            assert_eq!(cipher.open(number, &mut packet, &tag), Err(Forged));
            packet[at] ^= 0x80;
        }
        assert_eq!(packet, expected.1, "forged data is not changed");
        assert_eq!(cipher.open(number, &mut packet, &tag), Ok(()));
        assert_eq!(packet, data);
    }

    #[test]
    fn packets_of_all_lengths_match_the_reference() {
        let mut rng = SmallRng::seed_from_u64(3);
        let mut data = [0; 2000];
        for len in 0..=data.len() {
            let mut key = [0; 32];
            rng.fill_bytes(&mut key);
            rng.fill_bytes(&mut data);
            let number = rng.next_u64();
            for variant in variants() {
                check(variant, key, number & 1 != 0, number, &data[..len]);
            }
        }
    }

    #[test]
    fn long_packets_match_the_reference() {
        for variant in variants() {
            for len in [8900, 60_015, 65_507] {
                check(variant, [9; 32], true, 1 << 63 | 7, &vec![0; len]);
            }
        }
    }

    /// Test vectors of wire.md B.2: session key, direction, packet number, tag and ciphertext of the
    /// heartbeat of wire.md 6.2.
    #[test]
    fn heartbeats_match_the_test_vectors() {
        let key = hex("571792dbfe9aa4f179b16d315ffec7ad5f7229afd4ddb2d80ccb5e5bd2e1b114");
        let record = hex("02000000000a02000000000b001600000000000000000000000000000123456789abcdef");
        let sealed = [
            (
                true,
                1 << 63,
                "17760f5ed34c7c5ea1ca35b9a8f11b84fa6a5f2a43f7940c537c4a1ef873cf857a9d48e304a3475a71e11f757d9ce117d525651d",
            ),
            (
                true,
                1 << 63 | 1,
                "feeecc397ec6d7c25a54567e5186fb4a757c55cf7535882dd72c7f860a32f2bc42ac123d2ee195b02b2a8a49d2e89e43de6d3a03",
            ),
            (
                false,
                0,
                "94bd61a38401333812788dd1cd2a567bcd3f74dbfea87f64d5e6bc09aa76eb07b34b55cfe4836f1f41a13c787aff679df14a466a",
            ),
        ];
        let key = SessionKey::new(key.try_into().unwrap());
        for variant in variants() {
            for (sender_outbound, number, expected) in sealed {
                let cipher = Cipher::with_variant(&key, sender_outbound, variant);
                let mut data = record.clone();
                let tag = cipher.seal(number, &mut data);
                assert_eq!([&tag, &data[..]].concat(), hex(expected), "{variant:?}");
                assert_eq!(cipher.open(number, &mut data, &tag), Ok(()));
                assert_eq!(data, record);
            }
        }
    }

    fn hex(digits: &str) -> Vec<u8> {
        let pairs = digits.as_bytes().as_chunks::<2>().0;
        let byte = |pair: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
        pairs.iter().map(byte).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn random_packets_match_the_reference(
            key: [u8; 32],
            sender_outbound: bool,
            number: u64,
            data in prop::collection::vec(prop_oneof![any::<u8>(), Just(0), Just(0xff)], 0..2000),
        ) {
            for variant in variants() {
                check(variant, key, sender_outbound, number, &data);
            }
        }
    }
}
