//! Identity of a CNI attachment: network, container and interface.

use std::fmt;

use sha2::{Digest, Sha256};
use weave_host_net::bridge::HOST_END;

use super::config::ValidAttachment;

/// First part of the owner name under which a CNI interface's addresses are allocated.
const PREFIX: &str = "cni";
/// Digits of `InterfaceId::port_id`.
const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// Interface that a runtime has requested for a container. Displayed as the owner of its addresses,
/// `cni:NETWORK:CONTAINER:INTERFACE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterfaceId {
    /// Name of the network in the configuration.
    pub network: String,
    pub container: String,
    /// Name of the interface in the container.
    pub ifname: String,
}

impl InterfaceId {
    /// Parses the owner of an address; `None` if no runtime has requested the address.
    #[must_use]
    pub fn from_owner(owner: &str) -> Option<Self> {
        let parts: Vec<&str> = owner.split(':').collect();
        let [PREFIX, network, container, ifname] = parts[..] else {
            return None;
        };
        Some(Self {
            network: network.to_owned(),
            container: container.to_owned(),
            ifname: ifname.to_owned(),
        })
    }

    /// Returns the name of the interface's host end. As in Weave Net, it contains the beginning of
    /// the container's ID (wire.md 9.2).
    #[must_use]
    pub(crate) fn port(&self) -> String {
        let valid: String = self
            .container
            .chars()
            .filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c))
            .collect();
        format!("{HOST_END}{valid:.7}")
    }

    /// Returns the name of the host end for the case that [`Self::port`] is taken.
    #[must_use]
    pub(crate) fn other_port(&self) -> String {
        format!("{HOST_END}{}", self.port_id())
    }

    /// Returns seven characters that identify the attachment in interface names of this host. The
    /// first character is a letter, so that the ID cannot equal a process ID, which other interface
    /// names contain.
    fn port_id(&self) -> String {
        let digest = Sha256::digest(self.to_string());
        let mut number = digest
            .iter()
            .take(8)
            .fold(0, |n, byte| (n << 8) | u64::from(*byte));

        let mut id = String::new();
        for first in [10_u64, 0, 0, 0, 0, 0, 0] {
            let count = DIGITS.len() as u64 - first;
            let index = (number % count + first) as usize;
            number /= count;
            id.push(DIGITS.get(index).copied().map_or('a', char::from));
        }

        id
    }

    /// Returns whether the attachment belongs to `network` and is missing from `valid`, the
    /// attachments that the runtime still knows.
    #[must_use]
    pub(crate) fn is_left_over(&self, network: &str, valid: &[ValidAttachment]) -> bool {
        self.network == network
            && !valid
                .iter()
                .any(|valid| valid.container == self.container && valid.ifname == self.ifname)
    }
}

impl fmt::Display for InterfaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{PREFIX}:{}:{}:{}",
            self.network, self.container, self.ifname
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn owners_round_trip() {
        let text = "cni:weave:0123abcd:eth0";
        let attachment = InterfaceId::from_owner(text).unwrap();
        assert_eq!(attachment.to_string(), text);

        for other in [
            "netns:a",
            "weave:expose",
            "cni:a:b",
            "cni:a:b:c:d",
            "0123abcd",
        ] {
            assert_eq!(InterfaceId::from_owner(other), None, "{other}");
        }
    }

    #[test]
    fn port_ids_are_distinct_and_no_numbers() {
        let ids: std::collections::BTreeSet<String> = (0..2000)
            .map(|n| {
                InterfaceId::from_owner(&format!("cni:weave:{n}:eth0"))
                    .unwrap()
                    .port_id()
            })
            .collect();

        assert_eq!(ids.len(), 2000);
        assert!(
            ids.iter()
                .all(|id| id.len() == 7 && id.starts_with(|c: char| c.is_ascii_lowercase()))
        );
    }

    #[test]
    fn only_unlisted_attachments_of_the_network_are_left_over() {
        let valid = [ValidAttachment {
            container: "a".to_owned(),
            ifname: "eth0".to_owned(),
        }];
        let left = |owner| {
            InterfaceId::from_owner(owner)
                .unwrap()
                .is_left_over("weave", &valid)
        };

        assert!(!left("cni:weave:a:eth0") && !left("cni:other:b:eth0"));
        assert!(left("cni:weave:a:eth1") && left("cni:weave:b:eth0"));
    }
}
