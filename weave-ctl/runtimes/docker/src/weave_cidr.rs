//! Decides from `WEAVE_CIDR` whether a container is attached, and with which addresses (control.md
//! 4.3, cli.md 3.2).

use weave_endpoints::{InvalidRequest, WantedAddress};
use weave_types::address::Cidr;

/// Environment variable with the requested addresses.
pub(crate) const VARIABLE: &str = "WEAVE_CIDR=";
/// Value that disables the attachment.
const NONE: &str = "none";
/// Word that requests an address of the default subnet; also the meaning of an empty value.
const DEFAULT: &str = "net:default";

/// Whitespace-separated words of `WEAVE_CIDR`, each of which requests an address. Never empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WeaveCidr(Vec<String>);

/// Invalid word of `WEAVE_CIDR`, or failure to get the address that the word requests.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("for \"{word}\": {reason}")]
pub struct WeaveCidrError {
    pub(crate) word: String,
    pub(crate) reason: String,
}

/// Reason why a container is not attached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotAttached {
    /// The container's network mode is neither Docker's default bridge nor `none`.
    #[error("the container has '--net={0}'")]
    Network(String),
    /// `WEAVE_CIDR=none`.
    #[error("the container was created with the '-e WEAVE_CIDR=none' option")]
    Disabled,
    /// No `WEAVE_CIDR`, although containers are attached on request only.
    #[error(
        "the container was created without specifying an IP address with '-e WEAVE_CIDR=...' and the proxy was \
         started with the '--no-default-ipalloc' option"
    )]
    NotRequested,
}

impl WeaveCidr {
    /// Parses all words. Returns each request with its word.
    ///
    /// # Errors
    /// Fails at the first invalid word.
    pub fn requests(&self) -> Result<Vec<(&str, WantedAddress)>, WeaveCidrError> {
        let mut requests = Vec::new();

        for word in &self.0 {
            let wanted = parse_word(word).map_err(|error| WeaveCidrError {
                word: word.clone(),
                reason: error.to_string(),
            })?;
            requests.push((word.as_str(), wanted));
        }

        Ok(requests)
    }
}

/// Returns whether the proxy attaches containers that have this value of `--network`.
pub(crate) fn is_attachable(network_mode: &str) -> bool {
    matches!(network_mode, "" | "none" | "default" | "bridge")
}

/// Returns the addresses that a container requests. `default_ipalloc` is true if containers without
/// `WEAVE_CIDR` get an address as well.
///
/// # Errors
/// Fails with the reason if the container should not be attached.
pub fn requested_addresses(
    network_mode: &str,
    env: &[String],
    default_ipalloc: bool,
) -> Result<WeaveCidr, NotAttached> {
    if !is_attachable(network_mode) {
        return Err(NotAttached::Network(network_mode.to_owned()));
    }

    let words = match env.iter().find_map(|entry| entry.strip_prefix(VARIABLE)) {
        Some(NONE) => return Err(NotAttached::Disabled),
        None if !default_ipalloc => return Err(NotAttached::NotRequested),
        value => value.unwrap_or_default(),
    };

    let mut words: Vec<String> = words.split_whitespace().map(str::to_owned).collect();
    if words.is_empty() {
        words.push(DEFAULT.to_owned());
    }

    Ok(WeaveCidr(words))
}

/// True unless the environment has `WEAVE_DNS=none`, which `weave run --without-dns` sets.
#[must_use]
pub fn wants_dns(env: &[String]) -> bool {
    let first = env
        .iter()
        .find_map(|entry| entry.strip_prefix("WEAVE_DNS="));
    first != Some(NONE)
}

/// Parses a word of `WEAVE_CIDR`. Clears the host bits of a subnet.
fn parse_word(word: &str) -> Result<WantedAddress, InvalidRequest> {
    match word.strip_prefix("net:") {
        _ if word == DEFAULT => Ok(WantedAddress::Any(None)),
        Some(subnet) => Ok(WantedAddress::Any(Some(subnet.parse::<Cidr>()?.network()))),
        None => word.parse(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn env(entries: &[&str]) -> Vec<String> {
        entries.iter().map(|entry| (*entry).to_owned()).collect()
    }

    #[test]
    fn only_bridge_networks_are_attached() {
        for mode in ["", "none", "default", "bridge"] {
            assert!(requested_addresses(mode, &[], true).is_ok(), "{mode}");
        }

        for mode in ["host", "container:abc", "mynet"] {
            let error =
                requested_addresses(mode, &env(&["WEAVE_CIDR=net:default"]), true).unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("the container has '--net={mode}'")
            );
        }
    }

    #[test]
    fn weave_cidr_decides() {
        let default = || Ok(WeaveCidr(vec!["net:default".to_owned()]));

        for (entries, by_default, expected) in [
            (&[][..], true, default()),
            (&["A=1"], true, default()),
            (&[], false, Err(NotAttached::NotRequested)),
            (&["WEAVE_CIDR"], false, Err(NotAttached::NotRequested)),
            (&["WEAVE_CIDR="], false, default()),
            (&["WEAVE_CIDR= \t"], false, default()),
            (&["WEAVE_CIDR=none"], true, Err(NotAttached::Disabled)),
            (
                &["WEAVE_CIDR=none", "WEAVE_CIDR="],
                true,
                Err(NotAttached::Disabled),
            ),
            (&["WEAVE_CIDR=", "WEAVE_CIDR=none"], true, default()),
            (
                &["WEAVE_CIDR= none"],
                true,
                Ok(WeaveCidr(vec!["none".to_owned()])),
            ),
        ] {
            assert_eq!(
                requested_addresses("", &env(entries), by_default),
                expected,
                "{entries:?}"
            );
        }
    }

    #[test]
    fn weave_dns_none_turns_dns_off() {
        assert!(wants_dns(&env(&["WEAVE_DNSX=none", "WEAVE_DNS="])));
        assert!(!wants_dns(&env(&["A=1", "WEAVE_DNS=none"])));
    }

    #[test]
    fn words_are_parsed() {
        fn cidr(text: &str) -> Cidr {
            text.parse().unwrap()
        }

        fn words(text: &str) -> WeaveCidr {
            requested_addresses("", &env(&[&format!("WEAVE_CIDR={text}")]), true).unwrap()
        }

        let several = words(
            "net:default  net:10.2.2.0/24\tip:10.3.9.1/24 10.4.0.1/8 fd00:1::3/64 net:10.2.3.7/24",
        );
        assert_eq!(
            several.requests().unwrap(),
            [
                ("net:default", WantedAddress::Any(None)),
                (
                    "net:10.2.2.0/24",
                    WantedAddress::Any(Some(cidr("10.2.2.0/24")))
                ),
                (
                    "ip:10.3.9.1/24",
                    WantedAddress::Exact(cidr("10.3.9.1/24").into())
                ),
                (
                    "10.4.0.1/8",
                    WantedAddress::Exact(cidr("10.4.0.1/8").into())
                ),
                (
                    "fd00:1::3/64",
                    WantedAddress::Exact("fd00:1::3/64".parse().unwrap())
                ),
                (
                    "net:10.2.3.7/24",
                    WantedAddress::Any(Some(cidr("10.2.3.0/24")))
                ),
            ]
        );

        for (text, error) in [
            (
                "10.0.0.1",
                "for \"10.0.0.1\": invalid CIDR address: 10.0.0.1",
            ),
            (
                "10.0.0.1/8 none",
                "for \"none\": invalid CIDR address: none",
            ),
            ("net:x", "for \"net:x\": invalid CIDR address: x"),
            (
                "net:::1/64",
                "for \"net:::1/64\": invalid Non-IPv4 address not supported: ::1/64",
            ),
        ] {
            assert_eq!(words(text).requests().unwrap_err().to_string(), error);
        }
    }
}
