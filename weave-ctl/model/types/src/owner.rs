//! Identifier of the owner of an address or a DNS name.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

/// Owner of addresses and DNS names: a container's ID, a CNI interface, `weave:expose`, or any text
/// that a client of the HTTP API has chosen.
///
/// The text tells which kind of owner it is, so the type dereferences to `str`.
///
/// # Examples
/// ```
/// use weave_types::owner::OwnerId;
///
/// let container = OwnerId::from("4f2a9c1be07d53a8");
/// assert_eq!(format!("{container:.12}"), "4f2a9c1be07d");
/// assert!(OwnerId::from("weave:expose").starts_with("weave:"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OwnerId(String);

impl OwnerId {
    /// Returns the ID as it is saved and sent.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for OwnerId {
    fn from(id: &str) -> Self {
        Self(id.to_owned())
    }
}

impl From<String> for OwnerId {
    fn from(id: String) -> Self {
        Self(id)
    }
}

impl From<OwnerId> for String {
    fn from(id: OwnerId) -> Self {
        id.0
    }
}

impl Deref for OwnerId {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for OwnerId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl PartialEq<str> for OwnerId {
    fn eq(&self, other: &str) -> bool {
        self.0 == other
    }
}

impl PartialEq<&str> for OwnerId {
    fn eq(&self, other: &&str) -> bool {
        self.0 == *other
    }
}

/// Supports a precision, so `{owner:.12}` prints a container's short ID.
impl fmt::Display for OwnerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
