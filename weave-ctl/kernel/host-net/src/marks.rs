//! Marks on network devices: evidence of a protection that outlives weave's files and processes. A
//! mark is an alternative name of the device (Linux 5.5), so it lasts exactly as long as the
//! device.

use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};

use crate::weave_link::WeaveLink;

/// Fact that a mark records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceMark {
    /// On the bridge: the host was launched with a password.
    Encrypted,
    /// On a port: its container has labels.
    Labelled,
    /// On the host end of another program's interface: it is a secondary port, which policy
    /// filters too.
    Secondary,
    /// On a port of either kind: enforced rules of network policy apply to its container.
    Restricted,
}

impl DeviceMark {
    /// Returns the alternative name for a device. It contains the index, because names must be
    /// unique.
    ///
    /// systemd-networkd also matches alternative names. Those of ports begin with `veth`, so that
    /// `Name=!veth*` still spares Docker's.
    pub fn name(self, ifindex: u32) -> String {
        match self {
            Self::Encrypted => format!("weave-encrypted-{ifindex:x}"),
            Self::Secondary => format!("veth-weave-secondary-{ifindex:x}"),
            Self::Restricted => format!("veth-weave-restricted-{ifindex:x}"),
            Self::Labelled => format!("veth-weave-labelled-{ifindex:x}"),
        }
    }

    /// Adds the mark to a device, or removes it.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub async fn set(self, nl: &Netlink, link: &Link, is_set: bool) -> Result<(), NetError> {
        if link.has_mark(self) == is_set {
            return Ok(());
        }

        let action = format!("change the alternative names of {}", link.name);
        if is_set {
            nl.add_names(&action, link.index, vec![self.name(link.index)])
                .await
        } else {
            nl.remove_names(&action, link.index, vec![self.name(link.index)])
                .await
        }
    }
}
