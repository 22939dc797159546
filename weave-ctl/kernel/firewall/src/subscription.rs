//! Notification about changes of nftables rules, including those of iptables with the nftables back
//! end.

use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use weave_netlink::nfnetlink::{kernel, nfta};
use weave_netlink::raw_netlink::KernelMessage;
use weave_netlink::{NetError, Netns, raw_netlink};

/// Netlink multicast group `NFNLGRP_NFTABLES`.
const NFTABLES: u32 = 7;

/// Maximum size of a datagram with notifications (`NLMSG_GOODSIZE`), in bytes.
const MAX_DATAGRAM: usize = 8192;

/// Subscription to changes of the firewall. It reports only the first change that concerns weave,
/// so that a burst of thousands of changes causes only one check of the rules.
pub struct FirewallSubscription(AsyncFd<Socket>);

impl FirewallSubscription {
    /// Subscribes to changes. No change made after this function returns is missed.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the netlink socket cannot be opened.
    pub async fn subscribe(ns: &Netns) -> Result<Self, NetError> {
        let socket = ns
            .run(|| raw_netlink::subscribe(NETLINK_NETFILTER, &[NFTABLES]))
            .await?
            .map_err(cannot_watch)?;

        // SAFETY: the socket owns its descriptor and is neither replaced nor closed before it is
        // dropped together with the registration.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|e| cannot_watch(e.into()))?;
        Ok(Self(socket))
    }

    /// Waits for the first change that concerns weave. Cancel safe.
    ///
    /// # Errors
    /// If notifications were lost, or the runtime can no longer poll the socket.
    pub async fn wait(&self) -> Result<(), NetError> {
        let mut datagram = vec![0; MAX_DATAGRAM];
        loop {
            let received = self
                .0
                .async_io(Interest::READABLE, |socket| socket.recv(&mut datagram, 0));
            let length = received.await.map_err(cannot_watch)?;
            if raw_netlink::messages(&datagram[..length]).any(|change| concerns_weave(&change)) {
                return Ok(());
            }
        }
    }
}

fn cannot_watch(error: std::io::Error) -> NetError {
    NetError::kernel("watch the packet filter", error)
}

/// Returns whether a change may have damaged weave's rules, or may require new ones. This filters
/// out the several changes that Docker makes for each container.
fn concerns_weave(change: &KernelMessage<'_>) -> bool {
    match change.kind {
        kernel::NEW_GENERATION => false,
        kernel::NEW_RULE | kernel::DELETE_RULE
            if name_attribute(change, nfta::RULE_CHAIN) == Some(b"DOCKER") =>
        {
            false
        }
        _ => name_attribute(change, nfta::TABLE).is_none_or(|table| {
            table.starts_with(b"weave") || table == b"filter" || table == b"firewalld"
        }),
    }
}

/// Returns a string attribute of a notification, without its terminating zero.
fn name_attribute<'a>(change: &'a KernelMessage<'_>, kind: u16) -> Option<&'a [u8]> {
    // The attributes follow `struct nfgenmsg`.
    let attributes = change.body.get(4..).unwrap_or_default();
    raw_netlink::find(attributes, kind)?.strip_suffix(&[0])
}

#[cfg(test)]
mod tests {
    use super::*;
    use weave_netlink::nfnetlink::{message, text};

    #[test]
    fn dockers_rules_for_a_container_cause_no_check() {
        for (table, chain, expected) in [
            ("raw", "PREROUTING", false),
            ("nat", "POSTROUTING", false),
            ("filter", "DOCKER", false),
            ("filter", "FORWARD", true),
            ("filter", "WEAVE-FORWARD", true),
            ("firewalld", "filter_FORWARD_ZONES", true),
            ("weave-policy", "input", true),
        ] {
            let attributes = [text(nfta::TABLE, table), text(nfta::RULE_CHAIN, chain)];
            let datagram = message(kernel::DELETE_RULE, 0, kernel::IPV4, 0, &attributes);

            let is_checked = raw_netlink::messages(&datagram).any(|change| concerns_weave(&change));
            assert_eq!(is_checked, expected, "{table} {chain}");
        }
    }
}
