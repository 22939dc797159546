//! Join tokens, and the `Invitation` that the issuing admin stores for each token (wire.md 13.4).

use std::str::FromStr;

use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};
use weave_types::name::PeerName;

use super::setting::ClusterSetting;
use super::{AdmissionRefusal, Fingerprint, Grants, Hex, HostRole, Roster, RosterHost};

/// Beginning of every token.
pub const TOKEN_PREFIX: &str = "WEAVE1-";
/// Beginning of a recovery key.
pub const RECOVERY_PREFIX: &str = "WEAVE-RECOVERY-";
/// Maximum number of addresses in a token.
pub const MAX_ADDRESSES: usize = 8;
/// Maximum number of invitations that a host stores. Expired and used ones are kept while there is
/// room, so that a joining host can be told why its token is refused.
const MAX_INVITATIONS: usize = 256;

/// Everything that a host needs to join. It is never printed, except by [`Self::encode`].
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// Fingerprint of the cluster's recovery key.
    pub cluster: Fingerprint,
    /// Fingerprint of the issuer's key. The joining host reveals the [proof](Self::proof) only to
    /// this key.
    pub issuer: Fingerprint,
    pub secret: Hex<16>,
    /// Addresses or names of the issuer, each as `HOST` or `HOST:PORT`.
    pub addresses: Vec<String>,
    /// Cluster settings that were set explicitly on the issuer. All other settings have their
    /// defaults.
    pub settings: Vec<ClusterSetting>,
}

/// Error for a string that is not a valid token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a complete token: copy the whole token from 'weave invite', starting at {TOKEN_PREFIX}"
)]
pub struct DamagedToken;

impl JoinToken {
    /// Returns the value with which a joining host proves to the issuer that it has the token. The
    /// hash includes the settings, so the issuer refuses a token whose settings were tampered with.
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

/// The issuer's record of a token. It does not contain the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// See [`JoinToken::id`].
    pub id: Fingerprint,
    /// Number of hosts that may join. Past uses are counted in the roster rather than here, so the
    /// limit also works after the issuer is restored from a backup.
    pub uses: u32,
    /// End of the validity, in Unix seconds of the issuer's clock.
    pub expires: i64,
    /// Whether the hosts become admins.
    pub is_admin: bool,
    /// Number of seconds that the joining hosts can be silent before they are removed; `None` for
    /// permanent hosts. When a host is removed, another can join in its place.
    #[serde(default)]
    pub absence: Option<u32>,
    /// Scope and grants with which the hosts are admitted.
    #[serde(default)]
    pub grants: Grants,
}

impl Invitation {
    /// Returns whether a joining host may inherit the addresses of an earlier host with the same
    /// peer name. The joining host chooses its own name, so this must not give it addresses that
    /// its own permissions would not allow.
    #[must_use]
    pub fn may_inherit(&self, roster: &Roster, name: PeerName) -> bool {
        let earlier: Vec<_> = roster
            .hosts
            .iter()
            .filter(|(_, host)| host.name == name)
            .collect();
        if earlier.is_empty() {
            // The earlier host has expired, or was never enrolled, so its permissions are unknown.
            // Allow only a host that is not limited to certain projects.
            return self.grants.projects.is_empty();
        }

        let mut earlier = earlier.into_iter();
        self.is_admin
            || earlier.all(|(key, host)| !roster.admins.contains(key) && host.grants == self.grants)
    }

    /// Returns whether a member already has what this invitation would give it. A plain one asks for
    /// nothing.
    #[must_use]
    pub fn is_met_by(&self, host: &RosterHost) -> bool {
        (!self.is_admin || host.role == HostRole::Admin)
            && (self.absence.is_none() || host.lease.is_some())
            && (self.grants.is_default()
                || (self.grants == host.grants && host.role != HostRole::Admin))
    }

    /// Returns the number of hosts that may still join. For ephemeral hosts this can be 0 without
    /// an error, because a use becomes free when a host is removed. `now` is in Unix seconds.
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
            // A revoked host may still have the token, and must not be able to rejoin with it.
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
