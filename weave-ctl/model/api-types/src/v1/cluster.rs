//! API operations that manage the membership of the cluster: moving to host keys, inviting and
//! revoking hosts, granting permissions (control.md 10), and changing the password (wire.md 2.12).
//!
//! Each request type is bound to its route and its response type by `operation!`. Keys and
//! passwords travel as a `Secret`, which is wiped from memory on drop.

use std::fmt;

use data_encoding::HEXLOWER_PERMISSIVE;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_types::{table, units};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

use super::{Access, Done, Error, ErrorCode, Route};
use crate::operation;
use crate::password::PasswordChange;

/// Bytes of a key or password, in hexadecimal.
#[derive(Clone, Serialize, Deserialize, ToSchema, Zeroize, ZeroizeOnDrop)]
#[schema(pattern = "^([0-9a-fA-F]{2})*$")]
pub struct Secret(String);

impl Secret {
    /// Encodes a key or password.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self(HEXLOWER_PERMISSIVE.encode(bytes))
    }

    /// Returns the bytes.
    ///
    /// # Errors
    /// If the text is not hexadecimal.
    pub fn decode(&self) -> Result<Zeroizing<Vec<u8>>, Error> {
        match HEXLOWER_PERMISSIVE.decode(self.0.as_bytes()) {
            Ok(bytes) => Ok(bytes.into()),
            Err(_) => Err(ErrorCode::InvalidRequest.error("a key or password must be hexadecimal")),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Begins to move a running cluster from its password to host keys.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InitCluster {
    /// New recovery key: 32 random bytes.
    pub recovery_key: Secret,
}
operation!(InitCluster => Done, Route::post("/v1/cluster/init", Access::Operator).secret());

/// Ends the move to host keys: no host accepts the password any more.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LockCluster {
    /// Whether to lock although hosts are not enrolled, which disconnects them.
    #[serde(default)]
    pub force: bool,
}
operation!(LockCluster => Locked, Route::post("/v1/cluster/lock", Access::Operator).secret());

/// Result of locking the cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Locked {
    /// False if the cluster was already locked.
    pub changed: bool,
    /// Nicknames of the hosts that have not confirmed the change.
    pub unreachable: Vec<String>,
}

impl fmt::Display for Locked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.changed {
            "The cluster is locked: only hosts with a key can connect, and only admins can change policies.\n"
        } else {
            "The cluster is already locked.\n"
        })?;
        if self.unreachable.is_empty() {
            return Ok(());
        }

        let names = self.unreachable.join(", ");
        writeln!(
            f,
            "These hosts have not confirmed it, and accept the password until they connect to an up-to-date host: {names}"
        )
    }
}

/// Makes this host an admin.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Recover {
    pub recovery_key: Secret,
}
operation!(Recover => Recovered, Route::post("/v1/hosts/recover", Access::Operator).secret());

/// Host that has become an admin.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Recovered {
    pub nickname: String,
}

impl fmt::Display for Recovered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} is an admin now. Revoke the admins that are lost.",
            self.nickname
        )
    }
}

/// Excludes a host from the cluster permanently, and waits up to 10 s for the other hosts to confirm that.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeHost {
    /// Nickname, peer name, or at least 8 digits of the key.
    pub host: String,
    /// Key that signs the revocation instead of this host's.
    pub recovery_key: Option<Secret>,
}
operation!(RevokeHost => Revoked, Route::post("/v1/hosts/revoke", Access::Operator).secret());

/// Member that has joined with a token.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct JoinedHost {
    pub nickname: String,
    /// Public key, in hexadecimal.
    pub key: String,
}

/// Host that has been revoked.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
pub struct Revoked {
    pub nickname: String,
    /// Public key, in hexadecimal.
    pub key: String,
    /// False if the host was already revoked, and nothing was signed.
    pub changed: bool,
    /// IDs of the invitations with which the host joined, and which now admit no more hosts.
    pub ended_invitations: Vec<String>,
    /// Other members that joined with the same token. They stay members.
    #[serde(default)]
    pub same_token: Vec<JoinedHost>,
    /// Nicknames of the hosts that are excluded with it, such as the ephemeral hosts that it has invited.
    pub also_excluded: Vec<String>,
    /// Nicknames of the members that have not confirmed the revocation with their signature.
    pub unconfirmed: Vec<String>,
    /// The signed revocation, which can be applied on those hosts. It is no secret.
    pub record: String,
}

impl fmt::Display for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            nickname,
            key,
            record,
            ..
        } = self;

        if self.changed {
            writeln!(f, "{nickname} is revoked, with its key {key:.16}.")?;
        } else {
            writeln!(f, "{nickname} is revoked already, with its key {key:.16}.")?;
        }

        for id in &self.ended_invitations {
            writeln!(
                f,
                "The token {id:.8}, which it joined with, admits no more hosts."
            )?;
        }

        if !self.same_token.is_empty() {
            writeln!(
                f,
                "These hosts joined with the same token, and stay members. Revoke any that you don't know:"
            )?;
        }
        for JoinedHost { nickname, key } in &self.same_token {
            writeln!(f, "  {key}  {nickname}")?;
        }

        if !self.also_excluded.is_empty() {
            let names = self.also_excluded.join(", ");
            writeln!(
                f,
                "These hosts, which it has invited, are excluded with it: {names}"
            )?;
        }

        if self.unconfirmed.is_empty() {
            return writeln!(f, "All remaining hosts have confirmed it.");
        }

        let names = self.unconfirmed.join(", ");
        writeln!(
            f,
            "These hosts have not confirmed it, and may still trust {nickname}: {names}"
        )?;
        writeln!(
            f,
            "They learn of it when they connect to a host that knows. To tell one now, run there:"
        )?;
        writeln!(f, "  weave revoke --apply {record}")?;

        // The command names the key, because the nickname may belong to a new host by then.
        writeln!(f, "To see who has confirmed since, run here:")?;
        writeln!(f, "  weave revoke {key}")
    }
}

/// Makes this host enforce a revocation that has not reached it, and pass it on.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyRevocation {
    /// The `record` in the response to the revocation.
    pub record: String,
}
operation!(
    ApplyRevocation => AppliedRevocation,
    Route::post("/v1/hosts/apply-revocation", Access::Operator).with_body_limit(4 << 20)
);

/// Host whose revocation is in force here.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AppliedRevocation {
    /// Its nickname, or the beginning of its key if this host has never heard of it.
    pub nickname: String,
    /// False if this host had the revocation already.
    pub changed: bool,
}

impl fmt::Display for AppliedRevocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let when = if self.changed { "now" } else { "already" };
        writeln!(f, "{} is revoked here {when}.", self.nickname)
    }
}

/// Permissions that an admin has given a host, beyond its own addresses and names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Grants {
    /// Addresses and prefixes that the host may send from, receive for, and name.
    pub addresses: Vec<String>,
    /// Domains in which it may have names with dots.
    pub domains: Vec<String>,
    /// Named networks that it may use although they are outside its scope.
    pub networks: Vec<String>,
    /// Whether it may own more than half of a subnet.
    pub no_quota: bool,
}

impl Grants {
    /// Returns whether nothing is granted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Grants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = [
            ("address", &self.addresses),
            ("domain", &self.domains),
            ("network", &self.networks),
        ];

        let mut all = Vec::new();
        for (kind, values) in kinds {
            all.extend(values.iter().map(|value| format!("{kind} {value}")));
        }
        all.extend(self.no_quota.then(|| "no quota".to_owned()));

        if all.is_empty() {
            return f.write_str("none");
        }
        f.write_str(&all.join(", "))
    }
}

/// Changes the scope or the grants of a host.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeGrants {
    /// Nickname, peer name, or at least 8 digits of the key.
    pub host: String,
    /// Projects to which the host is limited from now on: empty for no limit, null for no change.
    #[serde(default)]
    pub projects: Option<Vec<String>>,
    /// Projects that are added to the host's scope, if it has one.
    #[serde(default)]
    pub add_projects: Vec<String>,
    #[serde(default)]
    pub add: Grants,
    #[serde(default)]
    pub remove: Grants,
}
operation!(ChangeGrants => HostGrants, Route::post("/v1/hosts/grants", Access::Operator).secret());

/// Scope and grants of a host after a change.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct HostGrants {
    pub nickname: String,
    /// Public key of the host, in hexadecimal.
    #[serde(default)]
    pub key: String,
    /// Projects to which the host is limited; empty for no limit.
    pub projects: Vec<String>,
    pub grants: Grants,
    /// Named networks that the host uses although they are outside its scope. Its containers there are cut off.
    pub refused_networks: Vec<String>,
    /// Nicknames of the hosts that have not confirmed the change.
    pub unreachable: Vec<String>,
}

impl fmt::Display for HostGrants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.projects.is_empty() {
            writeln!(f, "{} may run any project.", self.nickname)?;
        } else {
            writeln!(
                f,
                "{} is limited to: {}",
                self.nickname,
                self.projects.join(", ")
            )?;
        }

        writeln!(f, "Grants: {}", self.grants)?;
        for network in &self.refused_networks {
            let host = &self.nickname;
            writeln!(
                f,
                "WARNING: {host} is cut off from the network {network}. To keep it: weave grant {host} --network {network}"
            )?;
        }

        if self.unreachable.is_empty() {
            return Ok(());
        }

        let names = self.unreachable.join(", ");
        writeln!(
            f,
            "These hosts have not confirmed it, and learn of it when they connect: {names}"
        )
    }
}

/// Permission to join with a token. As a request, makes this host accept the token.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Invitation {
    /// Fingerprint of the token's secret, in hexadecimal.
    #[schema(pattern = "^[0-9a-f]{32}$")]
    pub id: String,
    /// Number of hosts that can still join.
    pub uses: u32,
    /// Time until the token expires, in seconds.
    pub seconds: u32,
    /// Whether the hosts become admins.
    pub is_admin: bool,
    /// Makes the hosts ephemeral: they are removed after an absence of this many seconds, at least 30.
    #[serde(default)]
    pub absence_seconds: Option<u32>,
    /// Projects to which the hosts are limited; empty for no limit.
    #[serde(default)]
    pub projects: Vec<String>,
    /// Named networks that limited hosts may use besides those of their projects.
    #[serde(default)]
    pub networks: Vec<String>,
}
operation!(Invitation => Done, Route::post("/v1/invitations/add", Access::Operator).secret());

/// Lists the valid invitations that this host has issued.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ListInvitations;
operation!(ListInvitations => InvitationList, Route::get("/v1/invitations", Access::Operator).secret());

/// Valid invitations.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct InvitationList {
    pub invitations: Vec<Invitation>,
}

impl fmt::Display for InvitationList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.invitations.iter().map(|invitation| {
            let role = match invitation.absence_seconds {
                Some(seconds) => format!("ephemeral ({})", units::duration(seconds.into())),
                None if invitation.is_admin => "admin".to_owned(),
                None => "member".to_owned(),
            };

            let left = units::duration(invitation.seconds.into());
            [
                format!("{:.8}", invitation.id),
                if invitation.projects.is_empty() {
                    role
                } else {
                    format!("{role} for {}", invitation.projects.join(", "))
                },
                invitation.uses.to_string(),
                format!("in {left}"),
            ]
        });

        f.write_str(&table::render(["ID", "ROLE", "USES LEFT", "EXPIRES"], rows))
    }
}

/// Withdraws an invitation that this host has issued.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WithdrawInvitation {
    /// At least the first 8 digits of the ID.
    pub id: String,
}
operation!(WithdrawInvitation => Done, Route::post("/v1/invitations/withdraw", Access::Operator).secret());

/// Gives this host a new password. It keeps accepting the previous one.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangePassword {
    pub password: Secret,
}
operation!(ChangePassword => PasswordProgress, Route::post("/v1/password/change", Access::Operator).secret());

/// State of a password change.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PasswordProgress {
    /// Null if no change is in progress here or at a neighbour.
    pub change: Option<PasswordChange>,
}

/// Stops accepting the previous password.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FinishPassword {
    /// Whether to finish although neighbours still use it, which disconnects them.
    #[serde(default)]
    pub force: bool,
}
operation!(FinishPassword => PasswordFinished, Route::post("/v1/password/finish", Access::Operator));

/// End of a password change.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PasswordFinished {
    /// False if no change was in progress on this host.
    pub changed: bool,
}

impl fmt::Display for PasswordFinished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.changed {
            writeln!(
                f,
                "The previous password is no longer accepted on this host."
            )
        } else {
            writeln!(f, "No password change is in progress on this host.")
        }
    }
}
