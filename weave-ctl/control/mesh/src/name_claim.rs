//! Conflict resolution between two live peers with the same name: decides which one keeps it. Both
//! ends come to the same result (wire.md 2.7, 12.24).
//!
//! Each peer sends a `PeerNameClaim` in its handshake, and the peer with the weaker claim picks a
//! new name. A neighbour of both peers tells each about the other with a `NameHolder` message.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use weave_types::name::PeerName;

use super::gob::{Decoder, GobError, encode_strings};
use super::handshake::PeerFeatures;

/// Handshake feature with the time at which the peer name was chosen, in decimal Unix seconds.
pub(crate) const FEATURE_NAME_SINCE: &str = "NameSince";
/// Handshake feature with a random number that is saved with the name, as 16 hex digits. A peer
/// with this feature also understands `Message::NameTaken` (tag 16).
pub(crate) const FEATURE_INSTANCE: &str = "Instance";
/// Handshake feature that says, in one digit, what the peer would lose by changing its name
/// ([`NameStake`]).
pub(crate) const FEATURE_STAKE: &str = "Stake";
/// Handshake feature that says whether the peer belongs to a cluster (see [`ClusterStanding`]).
pub(crate) const FEATURE_STANDING: &str = "Standing";

const KEYS: [&str; 4] = [
    FEATURE_STAKE,
    FEATURE_STANDING,
    FEATURE_NAME_SINCE,
    FEATURE_INSTANCE,
];

/// Maximum length of a nickname in a message, in bytes; a longer one is left out.
const MAX_NICKNAME: usize = 256;

/// What a peer would lose by changing its name, from least to most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameStake {
    /// The peer owns nothing yet.
    #[default]
    Nothing,
    /// The peer owns a part of the address range.
    Space,
    /// Containers are attached on this host.
    Containers,
    /// An administrator chose the name (`--name`): the peer never gives it up.
    Chosen,
}

/// Membership of a peer in a cluster, strongest first: a joining peer yields to an established one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterStanding {
    /// Connected to other peers since this Unix time, in seconds.
    Member(u64),
    /// The peer has no neighbours, and was not told to connect to any.
    #[default]
    Alone,
    /// The peer was told to connect to other peers, but has not reached any yet.
    Joining,
}

impl ClusterStanding {
    fn parse(text: Option<&str>) -> Self {
        match text.map(str::parse) {
            Some(Ok(since)) => Self::Member(since),
            _ if text == Some("joining") => Self::Joining,
            _ => Self::Alone,
        }
    }

    fn text(self) -> String {
        match self {
            Self::Member(since) => since.to_string(),
            Self::Alone => "alone".to_owned(),
            Self::Joining => "joining".to_owned(),
        }
    }
}

/// Criteria that decide which of two peers keeps a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerNameClaim {
    /// Membership in a cluster.
    pub standing: ClusterStanding,
    /// What the peer would lose by changing its name.
    pub stake: NameStake,
    /// Time at which the name was chosen, in Unix seconds.
    pub since: u64,
    /// Random number saved with the name. Two hosts have the same one only if a data directory was
    /// copied.
    pub instance: u64,
    /// Identifier of the process (wire.md 1.2).
    pub uid: u64,
}

impl PeerNameClaim {
    /// Reads the claim from the remote's features; `None` for Weave Net.
    #[must_use]
    pub(crate) fn from_features(features: &PeerFeatures) -> Option<Self> {
        let values = KEYS.map(|key| features.extra.get(key).map(String::as_str));
        Self::parse(features.uid, values)
    }

    /// Parses the values of [`KEYS`].
    fn parse(uid: u64, [stake, standing, since, instance]: [Option<&str>; 4]) -> Option<Self> {
        Some(Self {
            standing: ClusterStanding::parse(standing),
            stake: match stake {
                Some("1") => NameStake::Space,
                Some("2") => NameStake::Containers,
                Some("3") => NameStake::Chosen,
                _ => NameStake::Nothing,
            },
            since: since?.parse().ok()?,
            instance: u64::from_str_radix(instance?, 16).ok()?,
            uid,
        })
    }

    /// Returns the features that express this claim.
    #[must_use]
    pub fn features(&self) -> [(String, String); 4] {
        let [stake, standing, since, instance] = KEYS.map(str::to_owned);
        [
            (stake, (self.stake as u8).to_string()),
            (standing, self.standing.text()),
            (since, self.since.to_string()),
            (instance, format!("{:016x}", self.instance)),
        ]
    }

    /// Returns whether this peer must give up the name if the other one is alive. Of two different
    /// processes exactly one yields, unless administrators chose both names. `other` is `None` for
    /// a Weave Net peer, which cannot yield.
    #[must_use]
    pub(crate) fn yields_to(&self, other: Option<&Self>) -> bool {
        self.stake != NameStake::Chosen && other.is_none_or(|other| self.rank() > other.rank())
    }

    /// Returns the key by which claims are compared. The lowest one keeps the name.
    fn rank(&self) -> impl Ord + use<> {
        let is_chosen = self.stake == NameStake::Chosen;
        (
            Reverse(is_chosen),
            self.standing,
            Reverse(self.stake),
            self.since,
            self.instance,
            self.uid,
        )
    }
}

/// Another peer with the recipient's name, as reported in a message with tag 16.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameClaimant {
    pub(crate) name: PeerName,
    pub(crate) nickname: String,
    /// Address of the other peer, as far as the sender knows it.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) claim: PeerNameClaim,
    /// True if the recipient must give up the name, in the sender's view; the other peer is told
    /// the opposite.
    pub(crate) yields: bool,
    /// True if the sender has heard from the other peer since the recipient connected. This proves
    /// that the other peer is not just a stale connection of the recipient's earlier process.
    pub(crate) alive: bool,
}

const YIELDS: &str = "Yield";
const ALIVE: &str = "Alive";
const NAME: &str = "Name";
const NICKNAME: &str = "NickName";
const ADDRESS: &str = "Address";
const UID: &str = "UID";

impl NameClaimant {
    /// Encodes as a gob map of strings; most keys are the same as in the features.
    #[must_use]
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut map = vec![
            (NAME.to_owned(), self.name.to_string()),
            (NICKNAME.to_owned(), self.nickname.clone()),
            (UID.to_owned(), self.claim.uid.to_string()),
            (YIELDS.to_owned(), self.yields.to_string()),
            (ALIVE.to_owned(), self.alive.to_string()),
        ];
        map.extend(self.address.map(|at| (ADDRESS.to_owned(), at.to_string())));
        map.extend(self.claim.features());

        encode_strings(&map)
    }

    /// Returns `None` if a required field is missing.
    pub(crate) fn decode(payload: &[u8]) -> Result<Option<Self>, GobError> {
        let value = Decoder::new(payload).require("holder")?;
        let map = value.as_strings("holder")?;
        Ok(Self::from_map(&map))
    }

    fn from_map(map: &BTreeMap<&str, &str>) -> Option<Self> {
        let nickname = map
            .get(NICKNAME)
            .copied()
            .filter(|nickname| nickname.len() <= MAX_NICKNAME);
        let claim_values = KEYS.map(|key| map.get(key).copied());

        Some(Self {
            name: map.get(NAME)?.parse().ok()?,
            nickname: nickname.unwrap_or_default().to_owned(),
            address: map.get(ADDRESS).and_then(|address| address.parse().ok()),
            claim: PeerNameClaim::parse(map.get(UID)?.parse().ok()?, claim_values)?,
            yields: map.get(YIELDS).copied() == Some("true"),
            alive: map.get(ALIVE).copied() == Some("true"),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn claim(stake: NameStake, since: u64, instance: u64, uid: u64) -> PeerNameClaim {
        PeerNameClaim {
            standing: ClusterStanding::Alone,
            stake,
            since,
            instance,
            uid,
        }
    }

    #[test]
    fn a_joining_peer_yields_to_a_member() {
        let with = |standing, claim| PeerNameClaim { standing, ..claim };
        let much = claim(NameStake::Containers, 1, 1, 1);
        let little = claim(NameStake::Nothing, 2, 2, 2);

        for (keeps, yields) in [
            (ClusterStanding::Member(9), ClusterStanding::Alone),
            (ClusterStanding::Member(9), ClusterStanding::Joining),
            (ClusterStanding::Member(8), ClusterStanding::Member(9)),
            (ClusterStanding::Alone, ClusterStanding::Joining),
        ] {
            let keeps = with(keeps, little);
            let yields = with(yields, much);
            assert!(yields.yields_to(Some(&keeps)), "{yields:?}");
            assert!(!keeps.yields_to(Some(&yields)), "{keeps:?}");
        }

        let chosen = with(ClusterStanding::Joining, claim(NameStake::Chosen, 9, 9, 9));
        assert!(with(ClusterStanding::Member(1), much).yields_to(Some(&chosen)));
    }

    #[test]
    fn the_peer_with_the_weaker_claim_yields() {
        use NameStake::{Chosen, Containers, Nothing, Space};
        for (what, keeps, yields) in [
            (
                "less to lose",
                claim(Space, 9, 9, 9),
                claim(Nothing, 1, 1, 1),
            ),
            (
                "no containers",
                claim(Containers, 9, 9, 9),
                claim(Space, 1, 1, 1),
            ),
            (
                "not chosen by hand",
                claim(Chosen, 9, 9, 9),
                claim(Containers, 1, 1, 1),
            ),
            (
                "the later name",
                claim(Space, 5, 9, 9),
                claim(Space, 6, 1, 1),
            ),
            (
                "same time: the higher instance",
                claim(Space, 5, 3, 9),
                claim(Space, 5, 4, 1),
            ),
            (
                "copied directory: the higher UID",
                claim(Space, 5, 3, 1),
                claim(Space, 5, 3, 2),
            ),
        ] {
            assert!(yields.yields_to(Some(&keeps)), "{what}");
            assert!(!keeps.yields_to(Some(&yields)), "{what}: the other stays");
        }

        let ours = claim(Containers, 0, 0, 0);
        assert!(ours.yields_to(None), "Weave Net cannot yield");

        let first = claim(Chosen, 1, 1, 1);
        let other = claim(Chosen, 2, 2, 2);
        assert!(!first.yields_to(Some(&other)) && !other.yields_to(Some(&first)));
        assert!(!first.yields_to(None));
    }

    fn claims() -> impl Strategy<Value = PeerNameClaim> {
        let stake = prop::sample::select(vec![
            NameStake::Nothing,
            NameStake::Space,
            NameStake::Containers,
        ]);
        // Small numbers, so that many are equal.
        let standing = prop::sample::select(vec![
            ClusterStanding::Member(1),
            ClusterStanding::Member(2),
            ClusterStanding::Alone,
            ClusterStanding::Joining,
        ]);
        (stake, standing, 0..3_u64, 0..3_u64, 0..3_u64).prop_map(|(s, standing, since, i, uid)| {
            PeerNameClaim {
                standing,
                ..claim(s, since, i, uid)
            }
        })
    }

    proptest! {
            #[test]
            fn exactly_one_yields(first in claims(), other in claims()) {
                prop_assume!(first != other);
                prop_assert_ne!(first.yields_to(Some(&other)), other.yields_to(Some(&first)));
            }

            #[test]
            fn holders_round_trip(name in 1..1_u64 << 48, nickname in "[^\\pC\\p{Zl}\\p{Zp}]{0,20}", claim in claims(), yields: bool, alive: bool,
                                 address in prop::option::of(any::<([u8; 4], u16)>())) {
                let name = PeerName::from_u64(name).unwrap();
                let holder = NameClaimant { name, nickname, address: address.map(SocketAddr::from), claim, yields, alive };
                prop_assert_eq!(NameClaimant::decode(&holder.encode()).unwrap(), Some(holder));
            }

            #[test]
            fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
                let _ = NameClaimant::decode(&bytes);
            }
        }
}
