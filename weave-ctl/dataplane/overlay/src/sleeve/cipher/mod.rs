//! XSalsa20-Poly1305 (NaCl secretbox) for one direction of one connection.

pub(crate) mod gcm;

use crypto_secretbox::aead::AeadInPlace;
use crypto_secretbox::{KeyInit, Nonce, XSalsa20Poly1305};
use weave_mesh::crypto::SessionKey;
use weave_mesh::secrets::with_wiped_stack;

/// Length of the tag in front of the ciphertext, in bytes.
pub(crate) const TAG_LEN: usize = 16;

/// Encrypts or decrypts the packets of one direction.
pub(crate) struct SecretboxCipher {
    secretbox: Box<XSalsa20Poly1305>,
    sender_outbound: bool,
}

impl SecretboxCipher {
    /// Creates the cipher. `sender_outbound` is true if the peer that sends these packets dialled
    /// the connection.
    pub(crate) fn new(key: &SessionKey, sender_outbound: bool) -> Self {
        Self {
            secretbox: with_wiped_stack(|| Box::new(XSalsa20Poly1305::new(key.as_bytes().into()))),
            sender_outbound,
        }
    }

    /// Encrypts `data` in place, and returns the tag. Each packet number must be used only once.
    pub(crate) fn seal(&self, number: u64, data: &mut [u8]) -> Option<[u8; TAG_LEN]> {
        let tag = self
            .secretbox
            .encrypt_in_place_detached(&self.nonce(number), b"", data);
        tag.ok().map(Into::into)
    }

    /// Checks the tag and decrypts `data` in place; `None` if the data is forged.
    pub(crate) fn open(&self, number: u64, data: &mut [u8], tag: &[u8; TAG_LEN]) -> Option<()> {
        self.secretbox
            .decrypt_in_place_detached(&self.nonce(number), b"", data, tag.into())
            .ok()
    }

    /// Returns the nonce of a packet (wire.md 6.3).
    fn nonce(&self, number: u64) -> Nonce {
        let mut nonce = Nonce::default();
        nonce[0] = if self.sender_outbound { 0x80 } else { 0 };
        nonce[16..].copy_from_slice(&number.to_be_bytes());
        nonce
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::unhex;

    use super::*;

    /// Test vectors of wire.md B.2: session key, direction, packet number, tag and ciphertext of
    /// the heartbeat of wire.md 6.2.
    #[test]
    fn heartbeats_match_the_test_vectors() {
        let key = unhex("571792dbfe9aa4f179b16d315ffec7ad5f7229afd4ddb2d80ccb5e5bd2e1b114");
        let record =
            unhex("02000000000a02000000000b001600000000000000000000000000000123456789abcdef");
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
        for (sender_outbound, number, expected) in sealed {
            let cipher = SecretboxCipher::new(&key, sender_outbound);
            let mut data = record.clone();
            let tag = cipher.seal(number, &mut data).unwrap();

            assert_eq!([&tag, &data[..]].concat(), unhex(expected));
            assert_eq!(cipher.open(number ^ 1, &mut data, &tag), None);
            assert_eq!(cipher.open(number, &mut data, &tag), Some(()));
            assert_eq!(data, record);
        }
    }
}
