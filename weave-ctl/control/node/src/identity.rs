//! Peer name of this host, and its claim to that name against clones of the machine (wire.md
//! 12.24).

use rand::{Rng, RngExt as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weave_types::name::{PeerName, ShortId, local_unicast};

/// Minimum time between two changes of name, in seconds, so that other peers cannot force repeated
/// changes.
const MIN_RENAME_INTERVAL: u64 = 3600;

/// Saved identity of this host as a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerIdentity {
    pub name: PeerName,
    /// Short ID of the last run. It is reused if possible, because the kernel and other peers may
    /// still be using it.
    pub short_id: Option<u16>,
    /// Time at which the name was chosen, in Unix seconds; 0 if unknown.
    #[serde(default)]
    pub since: u64,
    /// Random number chosen with the name; 0 if unknown.
    #[serde(default)]
    pub instance: u64,
    /// Reason why the name was changed after a conflict.
    #[serde(default)]
    pub renamed: Option<String>,
    /// Whether this host belonged to an address ring under an earlier name, or before it lost its
    /// data. Such a host takes part in creating a new ring only if none of the peers that it knows
    /// can still have the old one.
    #[serde(default)]
    pub had_ring: bool,
}

impl PeerIdentity {
    /// Key under which the identity is saved.
    pub const KEY: &str = "identity";

    /// Creates an identity that has only a name.
    #[must_use]
    pub fn new(name: PeerName) -> Self {
        Self {
            name,
            short_id: None,
            since: 0,
            instance: 0,
            renamed: None,
            had_ring: false,
        }
    }

    /// Returns the saved identity if it has this name, and otherwise a new one. `now` is in Unix
    /// seconds.
    #[must_use]
    pub fn for_name(saved: Option<Self>, name: PeerName, now: u64, rng: &mut impl Rng) -> Self {
        let mut identity = saved
            .filter(|saved| saved.name == name)
            .unwrap_or_else(|| Self::new(name));
        if identity.instance == 0 {
            identity.since = now;
            identity.instance = rng.random_range(1..=u64::MAX);
        }

        identity.short_id = identity
            .short_id()
            .map(ShortId::get)
            .or(Some(rng.random_range(ShortId::PREFERRED)));
        identity
    }

    /// Returns the last short ID.
    #[must_use]
    pub fn short_id(&self) -> Option<ShortId> {
        ShortId::new(self.short_id?.into())
    }

    /// Returns the key and the value to save.
    #[must_use]
    pub fn update(&self) -> (String, Option<Value>) {
        (Self::KEY.to_owned(), Some(serde_json::json!(self)))
    }

    /// Returns a new identity with a random name, after a name collision that `why` describes.
    /// Returns `None` if the host was renamed too recently. `now` is in Unix seconds.
    pub(crate) fn successor(&self, why: &str, now: u64, rng: &mut impl Rng) -> Option<Self> {
        if self.renamed.is_some() && now.saturating_sub(self.since) < MIN_RENAME_INTERVAL {
            return None;
        }

        Some(Self {
            renamed: Some(format!(
                "renamed from {}: {why}, which happens with clones of one machine",
                self.name
            )),
            had_ring: self.had_ring,
            ..Self::for_name(None, Self::name_of(rng.random()), now, rng)
        })
    }

    /// Converts a MAC address to a peer name that is a unicast, locally administered address.
    #[must_use]
    pub fn name_of(mac: [u8; 6]) -> PeerName {
        let mac = local_unicast(mac);
        match PeerName::from_bytes(&mac) {
            Some(name) => name,
            None => unreachable!("bit 1 of {mac:x?} is set"),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

    #[test]
    fn an_identity_lasts_as_long_as_its_name() {
        let rng = &mut SmallRng::seed_from_u64(1);
        let [name, other] = [1, 2].map(|n| PeerName::from_u64(n).unwrap());

        let saved = PeerIdentity::for_name(None, name, 1000, rng);
        assert!(saved.since == 1000 && saved.short_id().is_some());
        assert_eq!(
            PeerIdentity::for_name(Some(saved.clone()), name, 2000, rng),
            saved
        );

        // An identity from a release that stored only the name gets its other fields filled in.
        let known = PeerIdentity::for_name(Some(PeerIdentity::new(name)), name, 2000, rng);
        assert!(known.since == 2000 && known.instance != 0);

        let chosen = PeerIdentity::for_name(Some(saved.clone()), other, 3000, rng);
        assert_eq!((chosen.name, chosen.since), (other, 3000));
        assert_ne!(chosen.instance, saved.instance);
    }

    #[test]
    fn a_clone_takes_a_random_name_at_most_once_an_hour() {
        let rng = &mut SmallRng::seed_from_u64(1);
        let old = PeerIdentity::new(PeerName::from_u64(0x77).unwrap());

        let [first, other] = [1, 2].map(|now| old.successor("host b had it", now, rng).unwrap());
        assert!(
            first.name != old.name && first.name != other.name && first.instance != other.instance
        );
        assert_eq!((first.since, first.name.to_bytes()[0] & 3), (1, 2));
        assert!(
            first
                .renamed
                .as_ref()
                .unwrap()
                .starts_with("renamed from 00:00:00:00:00:77: host b had it")
        );

        assert_eq!(first.successor("again", 3600, rng), None);
        assert!(first.successor("again", 3601, rng).is_some());
    }
}
