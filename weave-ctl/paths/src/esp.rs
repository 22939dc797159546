//! Control messages that announce the keys of the encrypted fast path (wire.md 8.9).

/// Number of *lanes*: flows to a neighbour are spread over them, and each has its own key.
pub const LANES: usize = 4;
/// Tag of the control message with one key, as Weave Net 2 sends it.
const CONTROL_KEY: u8 = 1;
/// Tag of the control message with a key for each lane: a share of the flows to a neighbour, see [`LANES`].
const CONTROL_KEYS: u8 = 0x43;
/// Tag of the control message that confirms the use of the latest keys.
const CONTROL_IN_USE: u8 = 0x44;
/// Tag of the control message by which a peer gives up ESP on this connection.
const CONTROL_REFUSED: u8 = 0x45;
/// Length of nonce and SPI in a message, in bytes.
const KEY_LEN: usize = 36;
/// Length of the message [`CONTROL_KEY`], in bytes.
const PADDED_LEN: usize = 64;
/// Lowest SPI that is not reserved (RFC 4303 section 2.1).
pub const MIN_SPI: u32 = 0x100;

/// Values from which both ends create one state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyParameters {
    /// Random salt of the key derivation.
    pub nonce: [u8; 32],
    /// Security parameter index, in host byte order.
    pub spi: u32,
}

/// Control message of the fast path about ESP (wire.md 7.4).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// The sender of the message can decrypt with these keys: one for all lanes, or one for each.
    Keys(Vec<KeyParameters>),
    /// The sender of the message encrypts only with the latest keys.
    InUse,
    /// The sender of the message cannot use ESP.
    Refused,
}

impl Message {
    /// Reads a control message; `None` if it is malformed or has another subject.
    #[must_use]
    pub fn decode(tag: u8, data: &[u8]) -> Option<Self> {
        let key = |bytes: &[u8]| {
            let (nonce, spi) = (*bytes.first_chunk()?, u32::from_be_bytes(*bytes.last_chunk()?));
            (spi >= MIN_SPI).then_some(KeyParameters { nonce, spi })
        };
        let keys = || {
            data.chunks_exact(KEY_LEN)
                .map(key)
                .collect::<Option<_>>()
                .map(Self::Keys)
        };
        match tag {
            CONTROL_KEY if data.len() == PADDED_LEN => keys(),
            CONTROL_KEYS if data.len() == LANES * KEY_LEN => keys(),
            CONTROL_IN_USE => Some(Self::InUse),
            CONTROL_REFUSED => Some(Self::Refused),
            _ => None,
        }
    }

    /// Returns tag and data of the control message.
    #[must_use]
    pub fn encode(&self) -> (u8, Vec<u8>) {
        let bytes = |key: &KeyParameters| key.nonce.into_iter().chain(key.spi.to_be_bytes());
        match self {
            Self::Keys(keys) => match keys.as_slice() {
                [key] => (CONTROL_KEY, bytes(key).chain([0; PADDED_LEN - KEY_LEN]).collect()),
                keys => (CONTROL_KEYS, keys.iter().flat_map(bytes).collect()),
            },
            Self::InUse => (CONTROL_IN_USE, Vec::new()),
            Self::Refused => (CONTROL_REFUSED, Vec::new()),
        }
    }
}
