//! The rule for names that users register in WeaveDNS, or look up there.

use std::fmt;
use std::str::FromStr;

/// Maximum length of a label, in bytes (RFC 1035, 2.3.4).
const MAX_LABEL: usize = 63;
/// Maximum length of a name without its final dot, in bytes (RFC 1035, 2.3.4).
const MAX_NAME: usize = 253;

/// DNS name as a user has written it: labels of letters, digits, `-` and `_`, with an optional
/// final dot. RFC 1123 forbids `_` in host names, but Docker permits it in container names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hostname(String);

/// Text that is not a [`Hostname`], with the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid name: {1}")]
pub struct InvalidHostname(String, &'static str);

impl FromStr for Hostname {
    type Err = InvalidHostname;

    fn from_str(text: &str) -> Result<Self, InvalidHostname> {
        let name = text.strip_suffix('.').unwrap_or(text);
        let reason = if !name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        {
            "it may have only letters, digits, '-', '_' and dots"
        } else if !name
            .split('.')
            .all(|label| (1..=MAX_LABEL).contains(&label.len()))
        {
            "each part between dots must have 1 to 63 characters"
        } else if name.len() > MAX_NAME {
            "it may have at most 253 characters, with its domain"
        } else {
            return Ok(Self(text.to_owned()));
        };

        Err(InvalidHostname(
            text.chars().take(MAX_NAME).collect(),
            reason,
        ))
    }
}

impl Hostname {
    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Hostname {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns the part of a name before `domain`, without the dot between them; `None` if the name is
/// not below the domain. Final dots and letter case do not matter.
///
/// # Examples
/// ```
/// use weave_types::hostname::strip_domain;
///
/// assert_eq!(strip_domain("db.Weave.local", "weave.local."), Some("db"));
/// assert_eq!(strip_domain("myweave.local", "weave.local."), None);
/// ```
#[must_use]
pub fn strip_domain<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let name = name.trim_end_matches('.');
    let domain = domain.trim_matches('.');
    let (head, tail) = name.split_at_checked(name.len().checked_sub(domain.len())?)?;

    if tail.eq_ignore_ascii_case(domain) {
        head.strip_suffix('.')
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_short_labels_of_plain_characters() {
        let longest = "a".repeat(63);
        let too_long = "a".repeat(64);

        for good in [
            "web_1",
            "-a-",
            "Db.weave.local.",
            "_srv._tcp.weave.local",
            &longest,
        ] {
            assert!(good.parse::<Hostname>().is_ok(), "{good}");
        }

        let many = [longest.as_str(); 4].join(".");
        for bad in [
            "", ".", "a..b", ".a", "a..", "a b", "*.a", "a\\.b", "é", &too_long, &many,
        ] {
            assert!(bad.parse::<Hostname>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_domain_begins_at_a_label() {
        assert_eq!(strip_domain("a.b.Weave.local.", "weave.local"), Some("a.b"));
        for outside in ["weave.local", "aweave.local", "a", "aaaaaaaaaaéaaaaaaaaaa"] {
            assert_eq!(strip_domain(outside, "weave.local."), None);
        }
    }
}
