//! Rules that let WeaveDNS answer at port 53 without binding that port (control.md 2.4). A socket
//! at port 53 of any address would keep other DNS servers, and containers that publish the port,
//! from starting.
//!
//! A query goes to WeaveDNS if no socket listens for it at port 53. Its port is rewritten after all
//! other firewall rules have run, and the reply's port is restored before they run, so they see
//! only port 53. The rules don't use NAT, because connection tracking would tie a client that
//! reuses its socket to the server of its first query.
//!
//! The rules recognise the sockets of WeaveDNS by `IP_TRANSPARENT`, which no ordinary user can set.
//! So they need no addresses, and divert nothing once those sockets are closed.

use weave_netlink::{NetError, Netns};

use crate::managed::{ManagedTable, NftTables};
use crate::{AcceptedTraffic, nft};

const FAMILY: &str = "ip";
const TABLE: &str = "weave-dns";
const TABLES: NftTables = NftTables::new(&[(FAMILY, TABLE)]);

/// Checks that the host supports the rules, without installing them.
///
/// # Errors
/// If `nft` or the kernel module `nft_socket` is missing.
pub async fn check_support(
    ns: &Netns,
    traffic: &AcceptedTraffic,
    port: u16,
) -> Result<(), NetError> {
    let script = script(traffic, port)?;
    nft::run_program(ns, "nft", &["--check", "-f", "-"], script)
        .await
        .map(drop)
}

/// Installs the rules, and restores them if another program changes them.
#[derive(Debug)]
pub struct DnsRedirect {
    /// Port at which WeaveDNS listens; `None` if it needs no rules.
    port: Option<u16>,
    table: ManagedTable,
}

impl DnsRedirect {
    /// Prepares the rules for WeaveDNS at this port, or their removal.
    #[must_use]
    pub fn new(port: Option<u16>) -> Self {
        Self {
            port,
            table: ManagedTable::new(TABLES),
        }
    }

    /// Installs the rules unless they are in place. Returns whether another program had changed
    /// them.
    ///
    /// # Errors
    /// If `nft` fails.
    pub async fn reconcile(
        &mut self,
        ns: &Netns,
        traffic: &AcceptedTraffic,
    ) -> Result<bool, NetError> {
        let script = self.port.map(|port| script(traffic, port)).transpose()?;
        let was_changed = self.table.was_changed(ns).await;
        self.table.set(ns, script).await?;
        Ok(was_changed)
    }
}

pub(super) async fn clear(ns: &Netns) -> Result<(), NetError> {
    TABLES.remove(ns).await
}

fn script(traffic: &AcceptedTraffic, port: u16) -> Result<String, NetError> {
    let bridge = &traffic.bridge;
    if !nft::is_safe_name(bridge) {
        return Err(NetError::BadName(bridge.clone()));
    }

    // Queries to the weave bridge's addresses belong to WeaveDNS, even if another server listens on
    // the wildcard address.
    let is_ours = format!(r#"iifname "{bridge}" fib daddr . iif type local socket wildcard 1"#);

    let mut chains = String::new();
    if !traffic.subnets.is_empty() {
        chains += &pin_chain(&is_ours);
    }
    chains += &query_chains(port, &is_ours);
    chains += &reply_chain(port);

    Ok(nft::replace_table(FAMILY, TABLE, &chains))
}

/// Returns the chain that keeps a container's published port 53 from taking the queries that match
/// `is_ours`. A connection is translated only once, so the chain translates it to its own
/// destination first.
///
/// The chain turns connection tracking on, so it is used only if the bridge has an address, whose
/// rules need tracking anyway.
fn pin_chain(is_ours: &str) -> String {
    format!(
        r#"
        chain prerouting {{
            type nat hook prerouting priority -102; policy accept;
            meta l4proto {{ tcp, udp }} th dport 53 {is_ours} dnat to ip daddr
        }}
        "#
    )
}

/// Returns the chains that divert a query to `port` if it matches `is_ours`, or if no socket
/// listens for it at port 53. `to_weave` restores the port unless WeaveDNS listens at the new one.
fn query_chains(port: u16, is_ours: &str) -> String {
    format!(
        r#"
        chain to_weave {{
            udp dport set {port}
            tcp dport set {port}
            socket transparent 1 accept
            udp dport set 53
            tcp dport set 53
        }}
        chain query {{
            {is_ours} goto to_weave
            socket transparent 0 accept
            socket transparent 1 accept
            goto to_weave
        }}
        chain input {{
            type filter hook input priority 1000; policy accept;
            udp dport 53 goto query
            tcp dport 53 goto query
        }}
        "#
    )
}

/// Returns the chain that makes the replies of WeaveDNS come from port 53.
fn reply_chain(port: u16) -> String {
    format!(
        r#"
        chain output {{
            type filter hook output priority -350; policy accept;
            udp sport {port} socket transparent 1 udp sport set 53
            tcp sport {port} socket transparent 1 tcp sport set 53
        }}
        "#
    )
}
