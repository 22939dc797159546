//! Control messages that announce the keys of the encrypted fast path (wire.md 8.9).

use std::net::{IpAddr, Ipv4Addr};

use weave_types::ALIASES;
use weave_types::name::ShortId;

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
/// Tag of the control message after which ESP uses NAT-T, with new keys and heartbeats.
const CONTROL_NAT_T: u8 = 0x4a;
/// Length of nonce and SPI in a message, in bytes.
const KEY_LEN: usize = 36;
/// Length of the message [`CONTROL_KEY`], in bytes.
const PADDED_LEN: usize = 64;
/// Lowest SPI that is not reserved (RFC 4303 section 2.1).
pub const MIN_SPI: u32 = 0x100;
/// Bits that are set in the SPIs of NAT-T. They tell its packets from those of sleeve, which begin with a name.
pub const NAT_T_SPI_BITS: u32 = 0xfff0_0000;
/// Bytes that NAT-T needs in addition: the UDP header (RFC 3948), and 8 that the kernel keeps free in the mode BEET.
pub(crate) const UDP_OVERHEAD: u32 = 16;

/// Returns the address that stands for a neighbour inside this host while ESP uses NAT-T. Several neighbours may share their
/// real one, but BPF programs and IPsec policies know a neighbour by its address. The kernel swaps the two (mode BEET).
pub(crate) fn alias(neighbour: ShortId) -> IpAddr {
    Ipv4Addr::from_bits(ALIASES.0.to_bits() | u32::from(neighbour.get())).into()
}

/// Returns whether an address is in [`ALIASES`].
#[must_use]
pub fn is_alias(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.octets()[..2] == ALIASES.0.octets()[..2])
}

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
    /// The sender of the message restarts the fast path, with NAT-T.
    NatT,
}

impl Message {
    /// Reads a control message; `None` if it is malformed or has another subject.
    #[must_use]
    pub fn decode(tag: u8, data: &[u8]) -> Option<Self> {
        let key = |bytes: &[u8]| {
            let nonce = *bytes.first_chunk()?;
            let spi = u32::from_be_bytes(*bytes.last_chunk()?);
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
            CONTROL_NAT_T => Some(Self::NatT),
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
            Self::NatT => (CONTROL_NAT_T, Vec::new()),
        }
    }
}
