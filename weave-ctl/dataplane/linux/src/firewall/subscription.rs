//! Notification about changes of nftables rules, including those of iptables with the nftables back end.

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;
use tokio::io::unix::AsyncFd;

use crate::{NetError, Netns, raw_netlink};

/// Netlink multicast group `NFNLGRP_NFTABLES`.
const NFTABLES: u32 = 7;

/// Subscription that reports only the first change, so that a change of thousands of rules causes one wake-up.
pub struct Subscription(AsyncFd<Socket>);

impl Subscription {
    /// Subscribes to changes. Each change after the return is noticed.
    ///
    /// # Errors
    /// If the namespace cannot be entered, or the netlink socket cannot be opened.
    pub async fn subscribe(ns: &Netns) -> Result<Self, NetError> {
        let failed = |e| NetError::kernel("watch the packet filter", e);
        let subscribe = || raw_netlink::subscribe(NETLINK_NETFILTER, &[NFTABLES]);
        let socket = ns.run(subscribe).await?.map_err(failed)?;
        // SAFETY: the socket owns its descriptor and is neither replaced nor closed before it is dropped together
        // with the registration.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(|e| failed(e.into()))?;
        Ok(Self(socket))
    }

    /// Waits for the first change.
    ///
    /// # Errors
    /// If the runtime can no longer poll the socket.
    pub async fn wait(&self) -> Result<(), NetError> {
        let readable = self.0.readable().await;
        readable
            .map(drop)
            .map_err(|e| NetError::kernel("watch the packet filter", e))
    }
}
