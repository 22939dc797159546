//! Marks on network devices, which record that a protection such as encryption or policy is in
//! force. A mark is an alternative name of the device (Linux 5.5), so it lasts exactly as long as
//! the device, even if weave's files and processes are gone.

use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};

use crate::weave_link::WeaveLink;

/// A fact that weave records on a network device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceMark {
    /// Set on the bridge if the host was launched with a password.
    Encrypted,
    /// Set on a port whose container has labels.
    Labelled,
    /// Set on a port whose container has turned IPv6 off, so that a new range leaves it alone.
    Ipv6Off,
    /// Set on a secondary port: the host end of a container interface that another program has
    /// created, and that weave's network policy filters too.
    Secondary,
    /// Set on a weave port or a secondary port if enforced policy rules apply to its container.
    Restricted,
    /// Set on a port whose container leaves new connections to another that has the same address.
    Yielding,
}

impl DeviceMark {
    /// Returns the alternative name for a device. It contains the index, because names must be
    /// unique.
    ///
    /// systemd-networkd also matches alternative names. The marks for ports therefore begin with
    /// `veth`, so that a rule such as `Name=!veth*` still excludes Docker's interfaces.
    pub fn name(self, ifindex: u32) -> String {
        match self {
            Self::Encrypted => format!("weave-encrypted-{ifindex:x}"),
            Self::Secondary => format!("veth-weave-secondary-{ifindex:x}"),
            Self::Restricted => format!("veth-weave-restricted-{ifindex:x}"),
            Self::Yielding => format!("veth-weave-yielding-{ifindex:x}"),
            Self::Labelled => format!("veth-weave-labelled-{ifindex:x}"),
            Self::Ipv6Off => format!("veth-weave-ipv6-off-{ifindex:x}"),
        }
    }

    /// Adds the mark to a device, or removes it.
    ///
    /// # Errors
    /// Fails if the kernel rejects the change of the alternative names.
    pub async fn set(self, nl: &Netlink, link: &Link, is_set: bool) -> Result<(), NetError> {
        if link.has_mark(self) == is_set {
            return Ok(());
        }

        let action = format!("change the alternative names of {}", link.name);
        let names = vec![self.name(link.index)];
        let (changed, errno_if_done) = if is_set {
            (nl.add_names(&action, link.index, names).await, libc::EEXIST)
        } else {
            (
                nl.remove_names(&action, link.index, names).await,
                libc::ENOENT,
            )
        };

        match changed {
            // Another task has made the same change since `link` was read.
            Err(error) if error.errno() == Some(errno_if_done) => Ok(()),
            changed => changed,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_net_testkit::{ip, new_host};

    use super::*;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn two_tasks_can_make_the_same_change() {
        let nl = new_host().await;
        ip(nl.ns(), "link add port type veth").await;

        for is_set in [true, false] {
            let stale = nl.link("port").await.unwrap();
            DeviceMark::Secondary
                .set(&nl, &stale, is_set)
                .await
                .unwrap();
            DeviceMark::Secondary
                .set(&nl, &stale, is_set)
                .await
                .unwrap();

            let port = nl.link("port").await.unwrap();
            assert_eq!(port.has_mark(DeviceMark::Secondary), is_set);
        }
    }
}
