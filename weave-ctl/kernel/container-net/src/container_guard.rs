//! The nftables table `inet weave-guard`, which weave installs inside each container that is
//! subject to policy rules. It blocks two ways out that filters on the host's ports can't see
//! (control.md 6.9):
//!
//! - An interface that a runtime adds later has no filter until the daemon has seen it.
//! - Docker's DNS server listens inside the container, but may send its queries from the host.
//!
//! `ContainerGuard` describes the contents of the table. The table is not owned by a process, so it
//! stays in force without the daemon. This module builds the netlink messages itself instead of
//! running `nft`, because a starting container has to wait for them.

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
/// Maximum number of interfaces listed in one rule. The kernel allows 128 expressions per rule.
const MAX_INTERFACES: usize = 100;
/// ICMPv6 message type of a neighbour advertisement (RFC 4861 section 4.4).
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// The effect and the advice to report if the table cannot be installed or removed in a container.
pub const FEATURE: ContainerFeature = ContainerFeature {
    effect: "interfaces that Docker adds later may be open or closed regardless of network policy",
    advice: "check that the kernel has nftables, and restart the container",
};

/// A base chain of the table. The `interface_*` fields are the `NFT_META_*` keys that read the
/// packet's input or output interface, whichever applies at this hook.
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

/// The settings from which the rules of a container's guard table are built.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerGuard {
    /// Indices of the interfaces that may carry packets besides weave's own.
    pub interfaces: BTreeSet<u32>,
    /// Whether to block all unknown interfaces. If false, only unknown interfaces with names like
    /// those of a runtime (`eth…`) are blocked.
    pub is_sandbox: bool,
    /// Whether to drop queries to Docker's embedded DNS server. Queries that are redirected to
    /// WeaveDNS are not affected.
    pub limits_lookups: bool,
}

impl ContainerGuard {
    /// A guard that blocks all interfaces except weave's own and loopback.
    pub const CLOSED: Self = Self {
        interfaces: BTreeSet::new(),
        is_sandbox: true,
        limits_lookups: true,
    };

    /// Creates or replaces the table, in one transaction.
    ///
    /// # Errors
    /// Fails if the kernel doesn't support nftables, or rejects the table.
    pub async fn replace(&self, ns: &Netns) -> Result<(), NetError> {
        let deletion = vec![
            table(kernel::NEW_TABLE, libc::NLM_F_CREATE),
            table(kernel::DELETE_TABLE, 0),
        ];
        send(ns, [deletion, self.creation()].concat()).await
    }

    /// Creates the table unless it already exists.
    ///
    /// # Errors
    /// Fails if the kernel doesn't support nftables, or rejects the table.
    pub async fn create(&self, ns: &Netns) -> Result<(), NetError> {
        weave_netlink::link::ignore_errno(send(ns, self.creation()).await, libc::EEXIST)
    }

    /// Returns the netlink messages that create the table with its chains and rules.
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

        // End with a no-op that requests an acknowledgement. It arrives after the errors of all
        // earlier messages, so the sender knows when it has seen them all.
        all.push(table(kernel::NEW_TABLE, libc::NLM_F_ACK));
        all
    }
}

impl GuardChain {
    /// Returns a rule that accepts IPv6 neighbour advertisements. Docker 28 sends one for each
    /// address from inside the container, and fails to start the container if it is dropped. Like
    /// ARP, which this table doesn't see, these packets carry no application data.
    fn accept_advertisements(&self) -> Vec<u8> {
        self.rule(vec![
            meta(kernel::META_TRANSPORT),
            compare(EQUAL, &[libc::IPPROTO_ICMPV6 as u8]),
            load(kernel::TRANSPORT_HEADER, 0, 1),
            compare(EQUAL, &[NEIGHBOUR_ADVERTISEMENT]),
            accept(),
        ])
    }

    /// Returns a rule that drops packets on interfaces that are neither `known` nor weave's own.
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
            // Containers other than sandboxes may create their own interfaces, such as tunnels, so
            // for them only match the names that runtimes use.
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
/// Fails if the kernel refuses to delete the table.
pub async fn remove(ns: &Netns) -> Result<(), NetError> {
    // Check first: deleting a missing table aborts the transaction, which takes about 10 ms.
    if nft::lacks_table(ns, "inet", TABLE).await {
        return Ok(());
    }
    let removed = send(ns, vec![table(kernel::DELETE_TABLE, libc::NLM_F_ACK)]).await;
    weave_netlink::link::ignore_errno(removed, libc::ENOENT)
}

/// Returns whether a container has the table.
///
/// # Errors
/// If the kernel does not tell.
pub async fn exists(ns: &Netns) -> Result<bool, NetError> {
    nft::has_table(ns, "inet", TABLE).await
}

/// Returns whether a container still has the table although it has lost its last weave interface,
/// and so is cut off.
///
/// # Errors
/// If the kernel does not list the devices.
pub async fn is_left_behind(nl: &Netlink, ns: &Netns) -> Result<bool, NetError> {
    // The host assigns a namespace ID to every container that is attached. Without one, the
    // container never had a weave interface, so there is no need to look for the table.
    match nl.nsid_of(ns).await? {
        Some(nsid) if exists(ns).await? => Ok(secondary::interfaces(nl, nsid).await?.is_none()),
        _ => Ok(false),
    }
}

/// Removes the tables of all containers that are, or have been, attached to a host.
///
/// # Errors
/// Fails if the kernel refuses to delete a table. The remaining containers are then skipped.
#[expect(
    clippy::disallowed_methods,
    reason = "weave leaves the host, and no daemon runs"
)]
pub async fn remove_all(nl: &Netlink) -> Result<(), NetError> {
    let containers = namespaces::by_nsid(nl).await?;
    for nsid in containers.ids() {
        if let Some(container) = containers.open(Some(nsid)).await?
            && exists(&container.ns).await?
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
