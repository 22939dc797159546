//! Rules by which WeaveDNS answers at port 53 without binding it (control.md 2.4). A socket at that
//! port of any address would keep other DNS servers, and containers that publish the port, from
//! starting.
//!
//! A query goes to WeaveDNS if no socket waits for it at port 53. The port is rewritten after all
//! other firewall rules, and back before them, so they see only port 53. This is no NAT: connection
//! tracking would tie a client that keeps its socket to the server of its first query.
//!
//! The rules know the sockets of WeaveDNS by `IP_TRANSPARENT`, which no ordinary user can set. So
//! they need no addresses, and divert nothing once those sockets are closed.

use weave_netlink::{NetError, Netns};

use crate::managed::{ManagedTable, NftTables};
use crate::{AcceptedTraffic, nft};

const FAMILY: &str = "ip";
const TABLE: &str = "weave-dns";
const TABLES: NftTables = NftTables::new(&[(FAMILY, TABLE)]);

/// Checks that the host can have the rules, and changes nothing.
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

/// Installed rules.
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

    // The addresses of the weave bridge are weave's: a server that merely listens on all addresses
    // does not get them.
    let is_ours = format!("iifname \"{bridge}\" fib daddr . iif type local socket wildcard 1");

    // A connection is translated only once, so this no-op DNAT keeps a published port 53 from
    // taking the query. It turns connection tracking on, as an address of the bridge does anyway.
    let pin = if traffic.subnets.is_empty() {
        String::new()
    } else {
        format!(
            "chain prerouting {{
                type nat hook prerouting priority -102; policy accept;
                meta l4proto {{ tcp, udp }} th dport 53 {is_ours} dnat to ip daddr
            }}"
        )
    };

    let delete = nft::delete_table(FAMILY, TABLE);
    Ok(format!(
        "{delete}table {FAMILY} {TABLE} {{
            {pin}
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
            chain output {{
                type filter hook output priority -350; policy accept;
                udp sport {port} socket transparent 1 udp sport set 53
                tcp sport {port} socket transparent 1 tcp sport set 53
            }}
        }}\n"
    ))
}
