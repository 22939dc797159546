//! Control message that announces the key of the encrypted fast path (wire.md 8.9).

use crate::esp::{KeyParameters, MIN_SPI};

/// Tag of the message (wire.md 7.4).
const CONTROL_KEY: u8 = 1;
/// Length of the message, in bytes.
const PADDED_LEN: usize = 64;

/// Parses a key announcement. Returns `None` if the control message is malformed or of another
/// kind.
#[must_use]
pub fn decode(tag: u8, data: &[u8]) -> Option<KeyParameters> {
    if tag != CONTROL_KEY || data.len() != PADDED_LEN {
        return None;
    }

    let (nonce, rest) = data.split_first_chunk::<32>()?;
    let spi = u32::from_be_bytes(*rest.first_chunk()?);
    (spi >= MIN_SPI).then_some(KeyParameters { nonce: *nonce, spi })
}

/// Returns tag and data of the control message.
#[must_use]
pub fn encode(key: &KeyParameters) -> (u8, Vec<u8>) {
    let mut data = key.nonce.to_vec();
    data.extend(key.spi.to_be_bytes());
    data.resize(PADDED_LEN, 0);
    (CONTROL_KEY, data)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_message_has_the_bytes_of_the_specification() {
        let key = KeyParameters {
            nonce: [7; 32],
            spi: 0x0102_0304,
        };
        let data = [vec![7_u8; 32], vec![1, 2, 3, 4], vec![0; 28]].concat();

        assert_eq!(decode(1, &data), Some(key));
        assert_eq!(decode(2, &data), None);
        assert_eq!(decode(1, &data[..36]), None);
        assert_eq!(decode(1, &[0; 64]), None, "the SPI is reserved");
        assert_eq!(encode(&key), (1, data));
    }
}
