//! AES-256-GCM for one direction of one connection (wire.md 6.3). On processors with instructions
//! for it, it is several times as fast as XSalsa20-Poly1305. Packets have the same layout.

use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use weave_mesh::crypto::SessionKey;
use weave_mesh::secrets::with_wiped_stack;

use super::TAG_LEN;

/// Salt of the key derivation.
const SALT: &[u8] = b"weave sleeve aes-gcm";
/// Number of low bits of the packet number that share a key. The other bits are the epoch, which
/// selects the key. One GCM key should not protect more than 2^23 packets (RFC 9001 section 6.6).
const EPOCH_SHIFT: u32 = 23;

/// Returns whether this processor has instructions for AES-GCM.
#[must_use]
pub fn has_aes_instructions() -> bool {
    std::cfg_select! {
        target_arch = "x86_64" => { is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq") }
        target_arch = "aarch64" => { std::arch::is_aarch64_feature_detected!("aes") }
        _ => { false }
    }
}

/// An epoch and its key. `ring` does not wipe keys, so this one is boxed: the program's allocator
/// wipes memory when it is freed.
type EpochKey = (u64, Box<LessSafeKey>);

/// Encrypts or decrypts the packets of one direction.
pub(crate) struct GcmCipher {
    session: SessionKey,
    sender_outbound: bool,
    /// Latest epoch and its key, for each value of the packet number's highest bit (DF).
    latest: [RwLock<Option<EpochKey>>; 2],
}

impl GcmCipher {
    /// Creates the cipher. `sender_outbound` is true if the peer that sends these packets dialled
    /// the connection.
    pub(crate) fn new(session: &SessionKey, sender_outbound: bool) -> Self {
        Self {
            session: session.clone(),
            sender_outbound,
            latest: Default::default(),
        }
    }

    /// Encrypts `data` in place, and returns the tag. Only fails if `data` is gigabytes long. Each
    /// packet number must be used only once.
    pub(crate) fn seal(&self, number: u64, data: &mut [u8]) -> Option<[u8; TAG_LEN]> {
        let tag = self.with_key(number, |key, nonce| {
            key.seal_in_place_separate_tag(nonce, Aad::empty(), data)
                .ok()
        })?;
        tag.as_ref().try_into().ok()
    }

    /// Checks the tag and decrypts `data` in place; `None` if the data is forged.
    pub(crate) fn open(&self, number: u64, data: &mut [u8], tag: &[u8; TAG_LEN]) -> Option<()> {
        self.with_key(number, |key, nonce| {
            key.open_in_place_separate_tag(nonce, Aad::empty(), (*tag).into(), data, 0..)
                .ok()
                .map(drop)
        })
    }

    fn derive(&self, epoch: u64) -> Option<Box<LessSafeKey>> {
        let secret = Salt::new(HKDF_SHA256, SALT).extract(self.session.as_bytes());
        let info: [&[u8]; 2] = [&[self.sender_outbound.into()], &epoch.to_be_bytes()];
        let key = secret.expand(&info, &AES_256_GCM).ok()?;
        Some(Box::new(LessSafeKey::new(key.into())))
    }

    /// Calls `apply` with the key and nonce of a packet. A newly derived key is only cached if
    /// `apply` succeeds and its epoch is newer, so forged or replayed packets cannot evict the
    /// current key.
    fn with_key<T>(
        &self,
        number: u64,
        apply: impl FnOnce(&LessSafeKey, Nonce) -> Option<T>,
    ) -> Option<T> {
        let [_, _, _, _, nonce @ ..] = u128::from(number).to_be_bytes();
        let nonce = Nonce::assume_unique_for_key(nonce);
        let epoch = number >> EPOCH_SHIFT;

        let latest = &self.latest[(number >> 63) as usize];
        if let Some((known, key)) = &*latest.read()
            && *known == epoch
        {
            return apply(key, nonce);
        }

        let key = with_wiped_stack(|| self.derive(epoch))?;
        let result = apply(&key, nonce)?;

        let mut latest = latest.write();
        if latest.as_ref().is_none_or(|(known, _)| *known < epoch) {
            *latest = Some((epoch, key));
        }

        Some(result)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::unhex;

    use super::*;

    fn cipher(sender_outbound: bool) -> GcmCipher {
        GcmCipher::new(&SessionKey::new([7; 32]), sender_outbound)
    }

    /// The expected bytes were computed with OpenSSL.
    #[test]
    fn a_packet_has_the_bytes_of_the_specification() {
        let mut data = *b"weave";
        let tag = cipher(true).seal(0x8000_0000_0080_0001, &mut data).unwrap();

        assert_eq!(
            [&tag[..], &data].concat(),
            unhex("4694541123eadd89c6b60768beb3c616feac7c22fa")
        );
    }

    #[test]
    fn only_genuine_packets_open_in_any_order_of_epochs() {
        let sender = cipher(true);
        let receiver = cipher(true);
        let next = 1 << EPOCH_SHIFT;

        for number in [0, next, next - 1, 1 << 63, next + 1, u64::MAX] {
            let mut data = [0x5a; 100];
            let tag = sender.seal(number, &mut data).unwrap();

            assert_eq!(
                cipher(false).open(number, &mut data.clone(), &tag),
                None,
                "reflected"
            );
            for other in [number ^ 1, number ^ next, number ^ 1 << 63] {
                assert_eq!(receiver.open(other, &mut data.clone(), &tag), None);
            }

            assert_eq!(receiver.open(number, &mut data, &tag), Some(()));
            assert_eq!(data, [0x5a; 100]);
        }
    }
}
