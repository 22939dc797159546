//! The nftables table `inet weave-guard` inside a container with rules. It closes the two ways out
//! that no filter at a port can (control.md 6.9):
//!
//! - An interface that a runtime adds later has no filter until the daemon has seen it.
//! - Docker's DNS server listens inside the container, but may send its queries from the host.
//!
//! The table has no owner, so it needs no daemon. The messages are built here because a container's
//! start waits for them.

use std::collections::BTreeSet;

use weave_firewall::nft;
use weave_netlink::nfnetlink::kernel::{self, EQUAL, META_FAMILY, NOT_EQUAL};
use weave_netlink::nfnetlink::{
    self, accept, compare, discard, load, message, meta, nested, nfta, number, text,
};
use weave_netlink::{NetError, Netlink, Netns};
use weave_process::problems::ContainerFeature;
use weave_types::EMBEDDED_DNS;

use crate::{namespaces, plugin_pair, secondary};

const TABLE: &str = "weave-guard";
/// Maximum number of interfaces in a rule. The kernel allows 128 expressions.
const MAX_INTERFACES: usize = 100;
/// Type of the ICMPv6 message (RFC 4861 section 4.4).
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// Function of having the table exactly while the container has rules.
pub const FEATURE: ContainerFeature = ContainerFeature {
    effect: "interfaces that Docker adds later may be open or closed regardless of network policy",
    advice: "check that the kernel has nftables, and restart the container",
};

/// Base chain, with the `NFT_META_*` keys of the interface that its packets use.
struct GuardChain {
    name: &'static str,
    hook: u32,
    interface_index: u32,
    interface_name: u32,
    interface_group: u32,
}

const PREROUTING: GuardChain = GuardChain {
    name: "prerouting",
    hook: 0,
    interface_index: 4,
    interface_name: 6,
    interface_group: 21,
};
const POSTROUTING: GuardChain = GuardChain {
    name: "postrouting",
    hook: 4,
    interface_index: 5,
    interface_name: 7,
    interface_group: 22,
};

/// Content of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerGuard {
    /// Indices of the interfaces that may carry packets besides weave's own.
    pub interfaces: BTreeSet<u32>,
    /// Whether unknown interfaces of any name are closed.
    pub is_sandbox: bool,
    /// Whether Docker's DNS server gets no queries. Those that are redirected to WeaveDNS are not
    /// affected.
    pub limits_lookups: bool,
}

impl ContainerGuard {
    /// Closes all interfaces except weave's own.
    pub const CLOSED: Self = Self {
        interfaces: BTreeSet::new(),
        is_sandbox: true,
        limits_lookups: true,
    };

    /// Creates or replaces the table, in one transaction.
    ///
    /// # Errors
    /// If the kernel lacks nftables.
    pub async fn replace(&self, ns: &Netns) -> Result<(), NetError> {
        let deletion = vec![
            table(kernel::NEW_TABLE, libc::NLM_F_CREATE),
            table(kernel::DELETE_TABLE, 0),
        ];
        send(ns, [deletion, self.creation()].concat()).await
    }

    /// Creates the table unless there is one.
    ///
    /// # Errors
    /// If the kernel lacks nftables.
    pub async fn create(&self, ns: &Netns) -> Result<(), NetError> {
        weave_netlink::link::ignore_errno(send(ns, self.creation()).await, libc::EEXIST)
    }

    fn creation(&self) -> Vec<Vec<u8>> {
        let mut all = vec![table(
            kernel::NEW_TABLE,
            libc::NLM_F_CREATE | libc::NLM_F_EXCL,
        )];
        for chain in [PREROUTING, POSTROUTING] {
            let hook = nested(
                nfta::CHAIN_HOOK,
                &[
                    number(nfta::HOOK_NUMBER, chain.hook),
                    number(nfta::HOOK_PRIORITY, 0),
                ],
            );
            let attributes = [
                text(nfta::TABLE, TABLE),
                text(nfta::CHAIN_NAME, chain.name),
                hook,
                text(nfta::CHAIN_TYPE, "filter"),
            ];
            all.push(command(kernel::NEW_CHAIN, libc::NLM_F_CREATE, &attributes));
        }

        all.push(POSTROUTING.accept_advertisements());
        all.push(POSTROUTING.drop_unknown(&self.interfaces, self.is_sandbox));
        all.push(PREROUTING.drop_unknown(&self.interfaces, self.is_sandbox));

        if self.limits_lookups {
            all.push(PREROUTING.drop_if(vec![
                meta(META_FAMILY),
                compare(EQUAL, &[kernel::IPV4]),
                load(kernel::NETWORK_HEADER, 16, 4),
                compare(EQUAL, &EMBEDDED_DNS.octets()),
            ]));
        }

        // This changes nothing, but is acknowledged after the errors of all other messages.
        all.push(table(kernel::NEW_TABLE, libc::NLM_F_ACK));
        all
    }
}

impl GuardChain {
    /// Docker 28 announces each IPv6 address from inside the container, and fails the start if that
    /// packet is dropped. Like ARP, which this table doesn't see, it carries no data of the
    /// container's programs.
    fn accept_advertisements(&self) -> Vec<u8> {
        self.rule(vec![
            meta(kernel::META_TRANSPORT),
            compare(EQUAL, &[libc::IPPROTO_ICMPV6 as u8]),
            load(kernel::TRANSPORT_HEADER, 0, 1),
            compare(EQUAL, &[NEIGHBOUR_ADVERTISEMENT]),
            accept(),
        ])
    }

    fn drop_unknown(&self, known: &BTreeSet<u32>, is_sandbox: bool) -> Vec<u8> {
        let mut conditions = vec![meta(self.interface_index)];
        conditions.extend(
            known
                .iter()
                .take(MAX_INTERFACES)
                .map(|index| compare(NOT_EQUAL, &index.to_ne_bytes())),
        );
        conditions.extend([
            meta(self.interface_name),
            // Other containers may make interfaces of their own, such as tunnels.
            if is_sandbox {
                compare(NOT_EQUAL, b"lo\0")
            } else {
                compare(EQUAL, plugin_pair::RUNTIME_PREFIX.as_bytes())
            },
            meta(self.interface_name),
            compare(NOT_EQUAL, plugin_pair::GUEST_PREFIX.as_bytes()),
            meta(self.interface_group),
            compare(NOT_EQUAL, &plugin_pair::GUEST_GROUP.to_ne_bytes()),
        ]);

        self.drop_if(conditions)
    }

    fn drop_if(&self, mut expressions: Vec<Vec<u8>>) -> Vec<u8> {
        expressions.push(discard());
        self.rule(expressions)
    }

    fn rule(&self, expressions: Vec<Vec<u8>>) -> Vec<u8> {
        let attributes = [
            text(nfta::TABLE, TABLE),
            text(nfta::RULE_CHAIN, self.name),
            nested(nfta::RULE_EXPRESSIONS, &expressions),
        ];
        command(
            kernel::NEW_RULE,
            libc::NLM_F_CREATE | libc::NLM_F_APPEND,
            &attributes,
        )
    }
}

/// Removes the table, if there is one.
///
/// # Errors
/// If the kernel refuses.
pub async fn remove(ns: &Netns) -> Result<(), NetError> {
    // The kernel takes about 10 ms to abort a transaction.
    if nft::lacks_table(ns, "inet", TABLE).await {
        return Ok(());
    }
    let removed = send(ns, vec![table(kernel::DELETE_TABLE, libc::NLM_F_ACK)]).await;
    weave_netlink::link::ignore_errno(removed, libc::ENOENT)
}

/// Returns whether a container is known to have the table.
pub async fn exists(ns: &Netns) -> bool {
    nft::has_table(ns, "inet", TABLE).await
}

/// Returns whether a container still has the table although it has lost its last weave interface,
/// and so is cut off.
///
/// # Errors
/// If the kernel does not list the devices.
pub async fn is_left_behind(nl: &Netlink, ns: &Netns) -> Result<bool, NetError> {
    // Each container that was ever attached has an ID.
    match nl.nsid_of(ns).await? {
        Some(nsid) if exists(ns).await => Ok(secondary::interfaces(nl, nsid).await?.is_none()),
        _ => Ok(false),
    }
}

/// Removes the tables of all containers that are, or have been, attached to a host.
///
/// # Errors
/// If the kernel refuses.
pub async fn remove_all(nl: &Netlink) -> Result<(), NetError> {
    let containers = namespaces::by_nsid(nl).await;
    for nsid in containers.ids() {
        if let Some(container) = containers.open(Some(nsid)).await
            && exists(&container.ns).await
        {
            remove(&container.ns).await?;
        }
    }
    Ok(())
}

async fn send(ns: &Netns, messages: Vec<Vec<u8>>) -> Result<(), NetError> {
    nfnetlink::send(
        ns,
        "change the nftables table weave-guard of a container",
        messages,
    )
    .await
}

fn command(kind: u16, flags: i32, attributes: &[Vec<u8>]) -> Vec<u8> {
    message(kind, flags as u16, kernel::INET, 0, attributes)
}

fn table(kind: u16, flags: i32) -> Vec<u8> {
    command(kind, flags, &[text(nfta::TABLE, TABLE)])
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Ipv6Addr, SocketAddrV6};

    use socket2::{Domain, Protocol, Socket, Type};

    use super::*;
    use weave_net_testkit::{ip, new_host};

    const ECHO_REQUEST: u8 = 128;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_closed_interface_sends_only_neighbour_advertisements() {
        let nl = new_host().await;
        ip(nl.ns(), "link add eth0 up type veth peer name other").await;
        ip(nl.ns(), "link set other up").await;
        ip(nl.ns(), "address add fd00::2/64 dev eth0 nodad").await;
        ContainerGuard::CLOSED.create(nl.ns()).await.unwrap();

        for (kind, passes) in [(NEIGHBOUR_ADVERTISEMENT, true), (ECHO_REQUEST, false)] {
            let send = move || {
                let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap();
                let neighbour =
                    SocketAddrV6::new(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1), 0, 0, 0);

                socket.send_to(&[kind, 0, 0, 0, 0, 0, 0, 0], &neighbour.into())
            };

            let sent = nl.ns().run(send).await.unwrap();
            assert_eq!(sent.is_ok(), passes, "type {kind}: {sent:?}");
        }
    }
}
