//! Keys of the encrypted fast path (wire.md 8.9): their derivation, and the order in which the IPsec
//! states (security associations) of one neighbour are used and retired. No I/O.
//!
//! ```text
//! receiver                                     sender
//! adds inbound states  ------- Keys ------>    adds outbound states, points its policies to them
//! retires older ones   <----- InUse -------    retires older ones
//! ```
//!
//! An inbound state is *offered*, *in use* once the neighbour confirms it, and *retired* when its successor is
//! confirmed. A new offer retires an unconfirmed one. An outbound state is in use until it is replaced, and
//! then retired.
//!
//! Invariants: at most one offer is open, and no keys are due while it is. Only retired states expire, oldest
//! first: after [`GRACE`], or earlier if the neighbour has too many states.

use std::time::Duration;

use ring::hkdf::{HKDF_SHA256, KeyType, Salt};
use weave_linux::xfrm::{Direction, LANES, State};
use weave_mesh::crypto::SessionKey;
use weave_paths::esp::KeyParameters;
use weave_types::Now;
use weave_types::name::PeerName;
use zeroize::Zeroizing;

const _: () = assert!(LANES == weave_paths::esp::LANES);

/// Time for which replaced states remain, for packets that are still on their way.
pub const GRACE: Duration = Duration::from_secs(10);
/// Maximum number of states of one neighbour. Key changes at the highest rate need half as many.
const MAX_STATES: usize = 20 * LANES;

/// Derives the key by HKDF-SHA256: 32 bytes for AES, then 4 bytes of salt. `receiver` is the peer that decrypts, and
/// has chosen the nonce. `None` would mean that the library refuses this length.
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

/// Limits after which keys are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyLifetime {
    /// Time since the keys were offered.
    pub age: Duration,
    /// Number of packets with one key.
    pub packets: u64,
}

impl Default for KeyLifetime {
    /// One hour, or 2^30 packets: a quarter of the range of the 32 bits that ESP transmits of a sequence number.
    fn default() -> Self {
        Self {
            age: Duration::from_secs(3600),
            packets: 1 << 30,
        }
    }
}

/// States of one neighbour. They outlive connections and daemons, so that traffic continues until new keys work.
#[derive(Debug, Default)]
pub struct States {
    /// Inbound states that the neighbour may be using.
    inbound: Vec<State>,
    /// Newer inbound states, whose use the neighbour has not confirmed yet.
    offered: Vec<State>,
    offered_at: Now,
    outbound: Vec<State>,
    /// Replaced states, with the time at which each is deleted.
    retired: Vec<(State, Now)>,
}

impl States {
    /// Adds a state that an earlier daemon has left.
    pub fn adopt(&mut self, state: State) {
        match state.direction {
            Direction::In => self.inbound.push(state),
            Direction::Out => self.outbound.push(state),
        }
    }

    /// Adds inbound states that are announced to the neighbour now. An unconfirmed offer of an earlier connection may be
    /// in use, and so remains as long as any replaced state.
    pub fn offer(&mut self, now: Now, states: Vec<State>) {
        let unconfirmed = std::mem::replace(&mut self.offered, states);
        self.retire(now, unconfirmed);
        self.offered_at = now;
    }

    /// Handles `Message::InUse`.
    pub fn confirm(&mut self, now: Now) {
        if !self.offered.is_empty() {
            let older = std::mem::replace(&mut self.inbound, std::mem::take(&mut self.offered));
            self.retire(now, older);
        }
    }

    /// Replaces the outbound states.
    pub fn replace_outbound(&mut self, now: Now, states: Vec<State>) {
        let older = std::mem::replace(&mut self.outbound, states);
        self.retire(now, older);
    }

    fn retire(&mut self, now: Now, states: Vec<State>) {
        self.retired
            .extend(states.into_iter().map(|state| (state, now + GRACE)));
    }

    /// Removes and returns the retired states that are to be deleted: those whose time has passed, and the oldest ones
    /// of a neighbour that sends keys too often.
    pub fn take_expired(&mut self, now: Now) -> Vec<State> {
        let excess = self.all().count().saturating_sub(MAX_STATES);
        let expired = self.retired.partition_point(|(_, until)| *until <= now);
        let count = expired.max(excess).min(self.retired.len());
        self.retired.drain(..count).map(|(state, _)| state).collect()
    }

    /// Returns whether new inbound keys are due. `packets` returns the number of packets that a state has processed.
    pub fn needs_keys(&self, now: Now, lifetime: KeyLifetime, packets: impl Fn(&State) -> u64) -> bool {
        let used_up = self
            .inbound
            .iter()
            .any(|state| packets(state) >= lifetime.packets);
        self.offered.is_empty() && (used_up || now.saturating_sub(self.offered_at) >= lifetime.age)
    }

    /// Forgets the states that no longer exist. Returns whether one of them was still needed.
    pub fn forget_missing(&mut self, exists: impl Fn(&State) -> bool) -> bool {
        self.retired.retain(|(state, _)| exists(state));
        let before = self.all().count();
        for states in [&mut self.inbound, &mut self.offered, &mut self.outbound] {
            states.retain(&exists);
        }
        self.all().count() < before
    }

    /// Returns all states that must exist in the kernel.
    pub fn all(&self) -> impl Iterator<Item = &State> {
        let retired = self.retired.iter().map(|(state, _)| state);
        self.inbound
            .iter()
            .chain(&self.offered)
            .chain(&self.outbound)
            .chain(retired)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::unhex;

    use weave_paths::esp::{MIN_SPI, Message};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn state(direction: Direction, spi: u32) -> State {
        State {
            outer: None,
            direction,
            local: [192, 0, 2, 1].into(),
            remote: ([192, 0, 2, 2], 6784).into(),
            spi,
        }
    }

    /// wire.md B.3.
    #[test]
    fn the_key_is_that_of_the_specification() {
        let session = unhex("571792dbfe9aa4f179b16d315ffec7ad5f7229afd4ddb2d80ccb5e5bd2e1b114");
        let session = SessionKey::new(session.try_into().unwrap());
        let nonce = std::array::from_fn(|index| index as u8);
        let key = derive_key(
            &KeyParameters { nonce, spi: MIN_SPI },
            &session,
            "02:00:00:00:00:0a".parse().unwrap(),
        );
        assert_eq!(
            key.unwrap()[..],
            unhex("03c58f1cbdb82406fc8e4da88a35b0155b3288b8e35a83b695b66728a8eeb79a91bebbc8")
        );
    }

    #[test]
    fn messages_have_the_layout_of_the_specification() {
        let key = KeyParameters {
            nonce: [7; 32],
            spi: 0x0102_0304,
        };
        let padded = [&[7; 32][..], &[1, 2, 3, 4], &[0; 28]].concat();
        assert_eq!(Message::Keys(vec![key]).encode(), (1, padded));
        for count in [1, LANES] {
            let message = Message::Keys(vec![key; count]);
            let (tag, data) = message.encode();
            assert_eq!(Message::decode(tag, &data), Some(message));
            assert!((0..data.len()).all(|len| Message::decode(tag, &data[..len]).is_none()));
            assert_eq!(Message::decode(tag, &vec![0; data.len()]), None, "a reserved SPI");
        }
    }

    #[test]
    fn inbound_states_remain_until_the_sender_has_left_them() {
        let old = state(Direction::In, 1);
        let new = state(Direction::In, 2);
        let mut states = States::default();
        states.adopt(old);
        states.confirm(Now::ZERO);
        states.offer(Now::ZERO, vec![new]);
        let late = 10 * GRACE;
        assert_eq!(states.take_expired(late), []);
        states.confirm(late);
        assert_eq!(states.take_expired(late + GRACE - SECOND), []);
        assert_eq!(states.take_expired(late + GRACE), [old]);
        assert!(!states.forget_missing(|state| *state == new));
        assert!(states.forget_missing(|_| false));
    }

    #[test]
    fn keys_change_by_age_and_by_packets_one_offer_at_a_time() {
        let lifetime = KeyLifetime::default();
        let mut states = States::default();
        states.offer(Now::ZERO, vec![state(Direction::In, 1)]);
        assert!(!states.needs_keys(lifetime.age, lifetime, |_| u64::MAX));
        states.confirm(SECOND);
        assert!(!states.needs_keys(lifetime.age - SECOND, lifetime, |_| lifetime.packets - 1));
        assert!(states.needs_keys(lifetime.age, lifetime, |_| 0));
        assert!(states.needs_keys(SECOND, lifetime, |_| lifetime.packets));
    }

    #[test]
    fn a_flood_of_keys_leaves_a_limited_number_of_states() {
        let mut states = States::default();
        for spi in 0..1000 {
            states.replace_outbound(Now::ZERO, vec![state(Direction::Out, spi)]);
            assert!(states.take_expired(Now::ZERO).iter().all(|state| state.spi < spi));
            assert!(states.all().count() <= MAX_STATES);
        }
    }
}
