//! Tokens with which hosts join, and what their issuer keeps of them (wire.md 13.4).

use std::str::FromStr;

use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};
use weave_types::name::PeerName;

use super::setting::ClusterSetting;
use super::{AdmissionRefusal, Fingerprint, Grants, Hex, HostRole, Roster};

/// Beginning of every token.
pub const TOKEN_PREFIX: &str = "WEAVE1-";
/// Beginning of a recovery key.
pub const RECOVERY_PREFIX: &str = "WEAVE-RECOVERY-";
/// Maximum number of addresses in a token.
pub const MAX_ADDRESSES: usize = 8;
/// Maximum number of invitations of a host. Those that have ended are kept while there is room, for
/// clear errors.
const MAX_INVITATIONS: usize = 256;

/// Everything that a host needs to join. It is never printed, except by [`Self::encode`].
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Fingerprint of the cluster's recovery key.
    pub cluster: Fingerprint,
    /// Fingerprint of the issuer's key. The [proof](Self::proof) is told to nobody else.
    pub issuer: Fingerprint,
    pub secret: Hex<16>,
    /// Addresses or names of the issuer, each as `HOST` or `HOST:PORT`.
    pub addresses: Vec<String>,
    /// Shared settings that the issuer was given; the others have their defaults.
    pub settings: Vec<ClusterSetting>,
}

/// A text is not a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a complete token: copy the whole token from 'weave invite', starting at {TOKEN_PREFIX}"
)]
pub struct DamagedToken;

impl JoinToken {
    /// Returns what a joining host tells the issuer. It covers the settings, so the issuer refuses
    /// a token in which they were changed.
    #[must_use]
    pub fn proof(&self) -> Hex<16> {
        Hex::hash_of(&[&self.secret.0, self.settings_text().as_bytes()].concat())
    }

    /// Returns the ID of this token's [`Invitation`].
    #[must_use]
    pub fn id(&self) -> Fingerprint {
        self.proof().fingerprint()
    }

    fn settings_text(&self) -> String {
        self.settings
            .iter()
            .map(|setting| format!(" {setting}"))
            .collect()
    }

    /// Returns the token as the text that `weave join` takes. It contains the secret.
    #[must_use]
    pub fn encode(&self) -> String {
        let mut body = [
            *self.cluster.as_bytes(),
            *self.issuer.as_bytes(),
            self.secret.0,
        ]
        .concat();
        body.extend(self.addresses.join(",").bytes());
        body.extend(self.settings_text().bytes());
        let checksum = Hex::<3>::hash_of(&body).0;
        TOKEN_PREFIX.to_owned() + &BASE64URL_NOPAD.encode(&[&checksum, body.as_slice()].concat())
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = BASE64URL_NOPAD
            .decode(text.strip_prefix(TOKEN_PREFIX)?.as_bytes())
            .ok()?;
        let (checksum, body) = bytes.split_first_chunk::<3>()?;
        let (cluster, rest) = body.split_first_chunk()?;
        let (issuer, rest) = rest.split_first_chunk()?;
        let (secret, rest) = rest.split_first_chunk()?;

        let mut fields = str::from_utf8(rest).ok()?.split(' ');
        let addresses: Vec<_> = fields.next()?.split(',').map(str::to_owned).collect();
        let settings = fields.map(|field| {
            let (name, value) = field.split_once('=')?;
            ClusterSetting::parse(name, value)
        });

        let is_valid =
            addresses.len() <= MAX_ADDRESSES && addresses.iter().all(|address| is_address(address));
        (is_valid && Hex::hash_of(body).0 == *checksum).then_some(Self {
            cluster: Fingerprint::from_bytes(*cluster),
            issuer: Fingerprint::from_bytes(*issuer),
            secret: Hex(*secret),
            addresses,
            settings: settings.collect::<Option<_>>()?,
        })
    }
}

/// Returns whether a text can be an address in a token. It becomes an argument of the daemon, so it
/// must not look like an option.
#[must_use]
pub fn is_address(text: &str) -> bool {
    !text.is_empty()
        && !text.starts_with('-')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ".:[]-_".contains(c))
}

impl FromStr for JoinToken {
    type Err = DamagedToken;

    fn from_str(text: &str) -> Result<Self, DamagedToken> {
        Self::decode(text).ok_or(DamagedToken)
    }
}

/// Token as its issuer keeps it: without the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// See [`JoinToken::id`].
    pub id: Fingerprint,
    /// Number of hosts that may join. The roster tells how many have, also to an issuer that was
    /// restored from a backup.
    pub uses: u32,
    /// End of the validity, in Unix seconds of the issuer's clock.
    pub expires: i64,
    /// Whether the hosts become admins.
    pub is_admin: bool,
    /// Absence after which the hosts are removed, in seconds; `None` for permanent hosts. A removed
    /// host frees its use.
    #[serde(default)]
    pub absence: Option<u32>,
    /// Scope and grants with which the hosts are admitted.
    #[serde(default)]
    pub grants: Grants,
}

impl Invitation {
    /// Returns whether a new host may have the addresses that its peer name still owns. It chooses
    /// that name, so they must be no more than it could ask for.
    #[must_use]
    pub fn may_inherit(&self, roster: &Roster, name: PeerName) -> bool {
        let earlier: Vec<_> = roster
            .hosts
            .iter()
            .filter(|(_, host)| host.name == name)
            .collect();
        if earlier.is_empty() {
            // The name is that of a host which was left out at the lock, or has expired.
            return self.grants.projects.is_empty();
        }

        let mut earlier = earlier.into_iter();
        self.is_admin
            || earlier.all(|(key, host)| !roster.admins.contains(key) && host.grants == self.grants)
    }

    /// Returns the number of hosts that may join now. It can be 0 for ephemeral hosts, which free
    /// their uses. `now` is in Unix seconds.
    ///
    /// # Errors
    /// Fails if the token is used up, has expired, or has admitted a host that was revoked since.
    pub fn check(&self, now: i64, roster: &Roster) -> Result<usize, AdmissionRefusal> {
        let roles: Vec<_> = roster
            .admitted_with(self.id)
            .map(|(_, host)| host.role)
            .collect();
        match (self.uses as usize).saturating_sub(roles.len()) {
            0 if self.absence.is_none() => Err(AdmissionRefusal::UsedToken),
            _ if self.expires <= now => Err(AdmissionRefusal::ExpiredToken),
            // The revoked host may still have the token.
            _ if roles.contains(&HostRole::Revoked) => Err(AdmissionRefusal::BurntToken),
            left => Ok(left),
        }
    }

    /// Adds this invitation to a list. Returns `false` if the list is full of valid ones.
    pub fn add_to(self, all: &mut Vec<Self>, now: i64, roster: &Roster) -> bool {
        if all.len() >= MAX_INVITATIONS {
            let Some(ended) = all
                .iter()
                .position(|invitation| invitation.check(now, roster).is_err())
            else {
                return false;
            };
            all.remove(ended);
        }

        all.push(self);
        true
    }
}
