//! Reasons why a host is not let in.

use serde::{Deserialize, Serialize};

/// Reason why a host is refused. The text is for the user of that host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "each variant is described by its text")]
pub enum AdmissionRefusal {
    #[error(
        "this host is not a member of its cluster: run 'weave reset', and 'weave join' with a token of that cluster"
    )]
    NotMember,
    #[error("this host was revoked: run 'weave reset', and 'weave join' with a new token")]
    Revoked,
    #[error(
        "this ephemeral host was removed; it joins again when it reaches the admin that has invited it"
    )]
    Expired,
    #[error("the token is unknown there, or was withdrawn: get a new one with 'weave invite'")]
    UnknownToken,
    #[error(
        "the token has been used: get a new one with 'weave invite', or one for several hosts with --uses"
    )]
    UsedToken,
    #[error(
        "the token admits no further host until one of its hosts is removed: get one for more with 'weave invite --uses'"
    )]
    NoFreeUse,
    #[error(
        "a host that joined with the token was revoked, which invalidated the token: get a new one with 'weave invite'"
    )]
    BurntToken,
    #[error("the token has expired: get a new one with 'weave invite'")]
    ExpiredToken,
    #[error("it is no longer an admin, so its tokens are void: run 'weave invite' on an admin")]
    NotAdmin,
    #[error(
        "a member has this host's peer name: revoke that member first, or run 'weave reset' here and join without --name"
    )]
    NameTaken,
    #[error(
        "a former host with this peer name still owns addresses: try again in a minute, or run 'weave rmpeer' for it on an admin"
    )]
    NameOwnsAddresses,
    #[error(
        "this host's name has characters other than letters, digits, '-', '_' and '.': choose another with --nickname"
    )]
    Nickname,
    #[error(
        "the cluster already has a host with this name: choose another with --nickname, or first run 'weave revoke' for the other host on an admin"
    )]
    NicknameTaken,
    #[error("it cannot save the admission: see 'weave doctor' there, and get a new token")]
    NotSaved,
    #[error("it cannot sign this admission: the nickname is not valid, or the roster is full")]
    Unacceptable,
    #[error(
        "this host is a member already, without the role or the grants of this token. Give them with 'weave scope' or 'weave grant' on an admin, \
         or run 'weave reset' here, and join again"
    )]
    OtherRights,
}
