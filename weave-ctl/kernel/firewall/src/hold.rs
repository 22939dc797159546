//! Holds back new TCP connections while a service is being replaced (control.md 4.14).
//!
//! A dropped SYN makes the client's kernel send it again, so the connection waits. Each rule
//! depends on a set element that expires, so no hold outlasts the daemon that renews it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use weave_netlink::{NetError, Netns};

use crate::nft;

const FAMILY: &str = "inet";
const TABLE: &str = "weave-hold";
const SYN: &str = "meta l4proto @lease tcp flags & (syn | ack) == syn";

/// Time for which the rules stay in force unless they are set again.
pub const LEASE: Duration = Duration::from_secs(10);

/// Verdict for the SYN of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldVerdict {
    Wait,
    Refuse,
}

/// Holds back the connections to a container, or renews that.
///
/// Those from addresses to which it has connected itself pass, because a member of a cluster may
/// need them to become ready.
///
/// # Errors
/// If the namespace cannot be entered, `nft` is missing, or the kernel refuses a rule.
pub async fn set_in_container(ns: &Netns, verdict: HoldVerdict) -> Result<(), NetError> {
    let verdict = match verdict {
        HoldVerdict::Wait => "drop",
        HoldVerdict::Refuse => "reject with tcp reset",
    };

    let sets = r#"
        set peers4 { type ipv4_addr; flags dynamic; size 4096; }
        set peers6 { type ipv6_addr; flags dynamic; size 4096; }
        "#;
    let incoming = format!(
        r#"
        iif lo accept
        ip saddr @peers4 accept
        ip6 saddr @peers6 accept
        {SYN} {verdict}
        "#
    );
    let outgoing = format!(
        r#"
        {SYN} add @peers4 {{ ip daddr }}
        {SYN} add @peers6 {{ ip6 daddr }}
        "#
    );
    nft::run_script(ns, script(sets, &incoming, &outgoing)).await
}

/// Makes the connections to these published ports of the host wait, or renews that.
///
/// # Errors
/// If `nft` is missing, or the kernel refuses a rule.
pub async fn set_on_host(ns: &Netns, ports: &BTreeSet<SocketAddr>) -> Result<(), NetError> {
    if ports.is_empty() {
        return clear(ns).await;
    }

    let rules = ports.iter().map(|frontend| {
        let (ip, port) = (frontend.ip(), frontend.port());
        let destination = match (ip.is_unspecified(), ip.is_ipv6()) {
            (true, false) => "meta nfproto ipv4 fib daddr type local".to_owned(),
            (true, true) => "meta nfproto ipv6 fib daddr type local".to_owned(),
            (false, is_ipv6) => format!("{} daddr {ip}", nft::family(is_ipv6)),
        };
        format!("{SYN} tcp dport {port} {destination} drop")
    });

    let rules = Vec::from_iter(rules).join("\n");
    nft::run_script(ns, script("", &rules, &rules)).await
}

/// Ends the hold in a container or on the host, if there is one.
///
/// # Errors
/// If the namespace cannot be entered, or the kernel refuses.
pub async fn clear(ns: &Netns) -> Result<(), NetError> {
    nft::remove_table(ns, FAMILY, TABLE).await
}

/// The chains run before connection tracking, whose entry for a dropped SYN would keep the next one
/// from being translated. Further `sets` keep their elements.
fn script(sets: &str, incoming: &str, outgoing: &str) -> String {
    let seconds = LEASE.as_secs();

    format!(
        r#"
        table {FAMILY} {TABLE} {{
            set lease {{ type inet_proto; flags timeout; }}
            {sets}
            chain prerouting {{ type filter hook prerouting priority -300; }}
            chain output {{ type filter hook output priority -300; }}
        }}
        flush table {FAMILY} {TABLE}
        flush set {FAMILY} {TABLE} lease
        add element {FAMILY} {TABLE} lease {{ tcp timeout {seconds}s }}
        table {FAMILY} {TABLE} {{
            chain prerouting {{
                {incoming}
            }}
            chain output {{
                {outgoing}
            }}
        }}
        "#
    )
}
