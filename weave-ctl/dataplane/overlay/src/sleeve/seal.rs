//! Encryption of sleeve: unique packet numbers for sent packets, a replay window for received ones
//! (wire.md 6.3). Several threads may encrypt and decrypt packets of one connection at the same
//! time.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::SleeveEncryption;
use super::cipher::gcm::GcmCipher;
use super::cipher::{SecretboxCipher, TAG_LEN};
use super::packet::{Df, NAME_LEN, NUMBER_LEN, SEALED_OVERHEAD};

/// Bit of the packet number that marks packets sent with DF set.
const DF: u64 = 1 << 63;

/// Error while encrypting a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SealError {
    /// The connection has used up its packet numbers and must be closed. A new connection has a new
    /// key.
    #[error("UDP sequence numbers used up")]
    Exhausted,
    /// The packet is shorter than name, packet number and tag.
    #[error("packet of {0} bytes cannot be sealed")]
    Short(usize),
}

/// Error while decrypting a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenError {
    /// The packet is shorter than name, packet number and tag.
    #[error("UDP packet too short")]
    Short,
    /// The packet was not encrypted with the connection's key, or was modified.
    #[error("UDP packet decryption failed")]
    Forged,
    /// The packet was received before, or is too old to tell. It is dropped silently.
    #[error("UDP packet replayed")]
    Replay,
}

/// Cipher of one direction.
enum PacketCipher {
    Salsa(SecretboxCipher),
    Gcm(Box<GcmCipher>),
}

impl PacketCipher {
    fn new(session: &SleeveEncryption, sender_outbound: bool) -> Self {
        if session.aes_gcm {
            Self::Gcm(Box::new(GcmCipher::new(&session.key, sender_outbound)))
        } else {
            Self::Salsa(SecretboxCipher::new(&session.key, sender_outbound))
        }
    }
}

/// Encrypts the packets that this host sends on one connection.
pub(crate) struct Sealer {
    cipher: PacketCipher,
    /// Next packet numbers without and with DF. They start at 0 for each connection, because each
    /// connection has a key of its own.
    next: [AtomicU64; 2],
}

impl Sealer {
    /// Creates the sealer for packets from this host.
    #[must_use]
    pub(crate) fn new(session: &SleeveEncryption) -> Self {
        Self {
            cipher: PacketCipher::new(session, session.outbound),
            next: [const { AtomicU64::new(0) }; 2],
        }
    }

    /// Encrypts a packet in place. The packet starts with the name and space for packet number and
    /// tag ([`SEALED_OVERHEAD`] bytes in all), followed by the records.
    pub(crate) fn seal(&self, df: Df, packet: &mut [u8]) -> Result<(), SealError> {
        let len = packet.len();
        let Some((head, records)) = packet.split_first_chunk_mut::<SEALED_OVERHEAD>() else {
            return Err(SealError::Short(len));
        };

        // The numbers only have to be unique, so no memory ordering is required. The counter keeps
        // growing after the last number, but would wrap to zero only after 2^63 further calls.
        let number = self.next[usize::from(df == Df::Set)].fetch_add(1, Ordering::Relaxed);
        if number & DF != 0 {
            return Err(SealError::Exhausted);
        }

        let number = if df == Df::Set { number | DF } else { number };
        let tag = match &self.cipher {
            PacketCipher::Salsa(cipher) => cipher.seal(number, records),
            PacketCipher::Gcm(cipher) => cipher.seal(number, records),
        };
        let tag = tag.ok_or(SealError::Short(len))?;

        head[NAME_LEN..NAME_LEN + NUMBER_LEN].copy_from_slice(&number.to_be_bytes());
        head[NAME_LEN + NUMBER_LEN..].copy_from_slice(&tag);
        Ok(())
    }
}

/// Decrypts the packets that the remote sends on one connection.
pub(crate) struct Opener {
    cipher: PacketCipher,
    /// Replay windows without and with DF.
    windows: [Mutex<ReplayWindow>; 2],
}

impl Opener {
    /// Creates the opener for packets from the remote.
    #[must_use]
    pub(crate) fn new(session: &SleeveEncryption) -> Self {
        Self {
            cipher: PacketCipher::new(session, !session.outbound),
            windows: Default::default(),
        }
    }

    /// Decrypts a packet in place, and returns its records. A forged packet does not change the
    /// replay window.
    pub(crate) fn open<'a>(&self, packet: &'a mut [u8]) -> Result<&'a mut [u8], OpenError> {
        let (head, records) = packet
            .split_first_chunk_mut::<SEALED_OVERHEAD>()
            .ok_or(OpenError::Short)?;
        let [_, _, _, _, _, _, rest @ ..] = head;
        let (number, tag) = rest
            .split_first_chunk::<NUMBER_LEN>()
            .ok_or(OpenError::Short)?;
        let tag: &[u8; TAG_LEN] = tag.try_into().map_err(|_| OpenError::Short)?;
        let number = u64::from_be_bytes(*number);

        let opened = match &self.cipher {
            PacketCipher::Salsa(cipher) => cipher.open(number, records, tag),
            PacketCipher::Gcm(cipher) => cipher.open(number, records, tag),
        };
        opened.ok_or(OpenError::Forged)?;

        let window = &self.windows[usize::from(number & DF != 0)];
        let mut window = window.lock();
        if window.accept(number & !DF) {
            Ok(records)
        } else {
            Err(OpenError::Replay)
        }
    }
}

/// Number of packet numbers remembered below the highest one. Weave Net 2 remembers a million or
/// more, but the sender cannot notice the difference (wire.md 12.23). At a million packets per
/// second, this tolerates 16 ms of reordering, and covers all packets in the worker threads'
/// queues.
const WINDOW: u64 = 16384;

/// Accepted packet numbers: one bit for each of the last [`WINDOW`] numbers, in a ring.
struct ReplayWindow {
    /// Highest accepted number plus one.
    next: u64,
    seen: [u64; (WINDOW / 64) as usize],
}

impl Default for ReplayWindow {
    fn default() -> Self {
        Self {
            next: 0,
            seen: [0; (WINDOW / 64) as usize],
        }
    }
}

impl ReplayWindow {
    /// Returns true once for each number, unless the number is [`WINDOW`] or more below the
    /// highest. `number` must be below 2^63.
    fn accept(&mut self, number: u64) -> bool {
        if let Some(skipped) = number.checked_sub(self.next) {
            self.forget(skipped);
            self.next = number + 1;
        } else if self.next - number > WINDOW || self.seen[word(number)] & bit(number) != 0 {
            return false;
        }

        self.seen[word(number)] |= bit(number);
        true
    }

    /// Clears the bits for the numbers from `next` to `next + skipped`, because their places in the
    /// ring still describe older numbers.
    fn forget(&mut self, skipped: u64) {
        if skipped >= WINDOW {
            return self.seen.fill(0);
        }

        let mut at = self.next;
        let end = self.next + skipped + 1;
        while at < end {
            let count = (64 - at % 64).min(end - at);
            self.seen[word(at)] &= !(u64::MAX >> (64 - count) << (at % 64));
            at += count;
        }
    }
}

fn word(number: u64) -> usize {
    (number / 64 % (WINDOW / 64)) as usize
}

fn bit(number: u64) -> u64 {
    1 << (number % 64)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;
    use weave_mesh::crypto::SessionKey;
    use weave_types::name::PeerName;

    use super::super::SpecialFrame;
    use super::super::packet::{append_special, start};
    use super::*;

    const KEY: &str = "571792dbfe9aa4f179b16d315ffec7ad5f7229afd4ddb2d80ccb5e5bd2e1b114";

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len() / 2)
            .map(|i| u8::from_str_radix(&hex[2 * i..2 * i + 2], 16).unwrap())
            .collect()
    }

    fn session(outbound: bool) -> SleeveEncryption {
        SleeveEncryption {
            key: SessionKey::new(bytes(KEY).try_into().unwrap()),
            outbound,
            aes_gcm: false,
        }
    }

    fn heartbeat() -> Vec<u8> {
        let name = |n: u64| PeerName::from_u64(0x0200_0000_0000 + n).unwrap();
        let mut packet = Vec::new();
        start(&mut packet, name(0xa), true);
        let special = SpecialFrame::Heartbeat {
            conn_uid: 0x0123_4567_89ab_cdef,
        };
        append_special(&mut packet, name(0xa), name(0xb), special);
        packet
    }

    fn sealed(sealer: &Sealer, df: Df) -> Vec<u8> {
        let mut packet = heartbeat();
        sealer.seal(df, &mut packet).unwrap();
        packet
    }

    #[test]
    fn packets_match_the_test_vectors_of_the_specification() {
        let outbound = Sealer::new(&session(true));
        let inbound = Sealer::new(&session(false));

        for (sealer, df, expected) in [
            (
                &outbound,
                Df::Set,
                "02000000000a8000000000000000\
                 17760f5ed34c7c5ea1ca35b9a8f11b84fa6a5f2a43f7940c537c4a1ef873cf857a9d48e304a3475a71e11f757d9ce117d525651d",
            ),
            (
                &outbound,
                Df::Set,
                "02000000000a8000000000000001\
                 feeecc397ec6d7c25a54567e5186fb4a757c55cf7535882dd72c7f860a32f2bc42ac123d2ee195b02b2a8a49d2e89e43de6d3a03",
            ),
            (
                &inbound,
                Df::Clear,
                "02000000000a0000000000000000\
                 94bd61a38401333812788dd1cd2a567bcd3f74dbfea87f64d5e6bc09aa76eb07b34b55cfe4836f1f41a13c787aff679df14a466a",
            ),
        ] {
            assert_eq!(sealed(sealer, df), bytes(expected));
        }
    }

    #[test]
    fn a_packet_is_accepted_once() {
        let sealer = Sealer::new(&session(true));
        let opener = Opener::new(&session(false));

        for df in [Df::Set, Df::Clear, Df::Set] {
            let packet = sealed(&sealer, df);
            let records = &heartbeat()[SEALED_OVERHEAD..];
            assert_eq!(opener.open(&mut packet.clone()).unwrap(), records);
            assert_eq!(opener.open(&mut packet.clone()), Err(OpenError::Replay));

            let own = Opener::new(&session(true)).open(&mut packet.clone()).err();
            assert_eq!(
                own,
                Some(OpenError::Forged),
                "a packet reflected to its sender is rejected"
            );
        }
    }

    #[test]
    fn forged_packets_change_neither_data_nor_window() {
        let sealer = Sealer::new(&session(true));
        let opener = Opener::new(&session(false));
        let good = sealed(&sealer, Df::Set);

        for at in NAME_LEN..good.len() {
            let mut forged = good.clone();
            forged[at] ^= 1 << (at % 8);
            let before = forged.clone();
            assert_eq!(
                opener.open(&mut forged),
                Err(OpenError::Forged),
                "byte {at}"
            );
            assert_eq!(forged, before);
        }

        // If the forged number were accepted, the good packet would be too old.
        let mut ahead = good.clone();
        ahead[NAME_LEN..NAME_LEN + NUMBER_LEN].copy_from_slice(&(DF | 1 << 40).to_be_bytes());
        assert_eq!(opener.open(&mut ahead), Err(OpenError::Forged));
        assert!(opener.open(&mut good.clone()).is_ok());

        for len in 0..SEALED_OVERHEAD {
            assert_eq!(
                opener.open(&mut good[..len].to_vec()),
                Err(OpenError::Short)
            );
            assert_eq!(
                sealer.seal(Df::Set, &mut good[..len].to_vec()),
                Err(SealError::Short(len))
            );
        }
    }

    #[test]
    fn no_packet_is_encrypted_after_the_last_number() {
        let sealer = Sealer::new(&session(true));
        sealer.next[1].store(DF - 1, Ordering::Relaxed);

        assert_eq!(
            sealed(&sealer, Df::Set)[NAME_LEN..NAME_LEN + NUMBER_LEN],
            [0xff; NUMBER_LEN]
        );
        for _ in 0..2 {
            assert_eq!(
                sealer.seal(Df::Set, &mut heartbeat()),
                Err(SealError::Exhausted)
            );
        }

        assert!(
            sealer.seal(Df::Clear, &mut heartbeat()).is_ok(),
            "packets without DF have their own numbers"
        );
    }

    #[test]
    fn threads_never_use_the_same_number() {
        let sealer = Sealer::new(&session(true));
        let opener = Opener::new(&session(false));

        let accepted: usize = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| {
                    scope.spawn(|| {
                        (0..500)
                            .filter(|i| {
                                opener
                                    .open(&mut sealed(&sealer, Df::from(i % 3 == 0)))
                                    .is_ok()
                            })
                            .count()
                    })
                })
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().unwrap())
                .sum()
        });

        assert_eq!(accepted, 2000);
    }

    #[test]
    fn numbers_at_the_edge_of_the_window() {
        let mut window = ReplayWindow::default();
        let top = 5 * WINDOW + 17;
        assert!(window.accept(top));
        assert!(!window.accept(top - WINDOW));
        assert!(window.accept(top - WINDOW + 1));
        assert!(!window.accept(top - WINDOW + 1));

        assert!(window.accept(DF - 1), "the highest number");
        assert!(!window.accept(DF - 1));
        assert!(!window.accept(top));
    }

    /// Steps from one packet number to the next: small, about one window, or any.
    fn steps() -> impl Strategy<Value = Vec<i64>> {
        let window = WINDOW as i64;
        let step = prop_oneof![
            6 => -70..70i64,
            2 => -window - 70..window + 70,
            1 => -5 * window..5 * window,
            1 => -(1i64 << 62)..1i64 << 62,
        ];
        prop::collection::vec(step, 1..300)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn numbers_within_the_window_are_accepted_once_in_any_order(
            start in 0..DF / 2,
            order in Just((0..WINDOW).collect::<Vec<u64>>()).prop_shuffle(),
        ) {
            let mut window = ReplayWindow::default();
            prop_assert!(order.iter().all(|offset| window.accept(start + offset)));
            prop_assert!(!order.iter().any(|offset| window.accept(start + offset)));
        }

        #[test]
        fn the_window_matches_a_simple_model(start in 0..DF, steps in steps()) {
            let mut window = ReplayWindow::default();
            let mut seen = HashSet::new();
            let mut highest = None;
            let mut number = start;
            for step in steps {
                let fresh = !seen.contains(&number) && highest.is_none_or(|h| h < number + WINDOW);
                prop_assert_eq!(window.accept(number), fresh, "{}", number);
                if fresh {
                    seen.insert(number);
                    highest = highest.max(Some(number));
                }
                number = number.saturating_add_signed(step).min(DF - 1);
            }
        }
    }
}
