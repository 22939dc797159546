//! The nftables table `inet weave-gateways`, for the Docker bridges that serve as gateways of named
//! networks. It makes Docker's own rules work as they do on an ordinary bridge, and keeps the host
//! from routing outside traffic into a named network.

use std::collections::BTreeSet;

use weave_common::policy::mark::{ANSWER, MarkText};
use weave_host_net::device_names::GWBRIDGE;
use weave_host_net::named_bridge::GROUP;
use weave_netlink::{Mac, mac_text};
use weave_types::address::IpNetwork;

use crate::managed::NftTables;
use crate::nft;
use crate::segment_size::CLAMP;

const FAMILY: &str = "inet";
const TABLE: &str = "weave-gateways";

/// The table `inet weave-gateways`.
pub const TABLES: NftTables = NftTables::new(&[(FAMILY, TABLE)]);

/// Returns the script that replaces the table for gateways with these subnets; `None` if there are
/// none.
///
/// `bridge` and `mac` are the name and the address of the weave bridge. `docker_bridge` is the name
/// of Docker's default bridge.
#[must_use]
pub fn script(
    bridge: &str,
    mac: Mac,
    docker_bridge: &str,
    subnets: &BTreeSet<IpNetwork>,
) -> Option<String> {
    if subnets.is_empty() {
        return None;
    }

    let chains = [
        arriving_chain(bridge, mac, subnets),
        routed_chain(docker_bridge),
        hairpin_chain(bridge),
        segment_size_chain(),
    ];
    Some(nft::replace_table(FAMILY, TABLE, &chains.concat()))
}

/// Returns the chain for packets that arrive at the host, before connection tracking.
///
/// The first rule drops frames for the reserved group addresses. A bridge delivers those to the
/// host at the port itself, where they would bypass weave's other filters (IEEE 802.1Q 8.6.3).
///
/// The other rules turn off tracking for frames of the named networks that only cross the weave
/// bridge. With br_netfilter, Docker would masquerade them, because they leave by a device other
/// than Docker's bridge. Frames to and from the gateway would also be tracked twice.
fn arriving_chain(bridge: &str, mac: Mac, subnets: &BTreeSet<IpNetwork>) -> String {
    let mac = mac_text(mac);

    let mut untrack_subnets = String::new();
    for subnet in subnets {
        let ip = nft::family(subnet.is_ipv6());
        untrack_subnets += &format!(
            r#"
            {ip} saddr {subnet} notrack
            {ip} daddr {subnet} notrack
            "#
        );
    }

    format!(
        r#"
        chain arriving {{
            type filter hook prerouting priority -301; policy accept;
            iifname "veth*" ether daddr 01:80:c2:00:00:00-01:80:c2:00:00:0f drop
            iifname != "{bridge}" return
            ether daddr {mac} return
            {untrack_subnets}
        }}
        "#
    )
}

/// Returns the chain that lets routed connections into a named network only through published
/// ports.
///
/// Docker before release 28 relies on the policy of the chain `FORWARD` for that, and before 27 has
/// no rules for IPv6. Without this chain, a machine with a route to the subnet could reach
/// unpublished ports, and the network's containers could reach those of Docker's default network.
fn routed_chain(docker_bridge: &str) -> String {
    let answer = MarkText(ANSWER);

    format!(
        r#"
        chain routed {{
            type filter hook forward priority -1; policy accept;
            oifgroup {GROUP:#x} ct direction reply ct status dnat meta priority set {answer}
            ct state established,related return
            ct status dnat return
            oifgroup {GROUP:#x} drop
            iifgroup {GROUP:#x} oifname {{ "{docker_bridge}", "{GWBRIDGE}" }} drop
        }}
        "#
    )
}

/// Returns the chain that masquerades containers' connections to published ports, so that the
/// replies return through the host.
///
/// Without its userland proxy, Docker relies on its bridge to translate the replies between two
/// containers, but here those replies never cross that bridge. The same applies to containers of
/// other runtimes, which reach the host through the weave bridge.
fn hairpin_chain(bridge: &str) -> String {
    format!(
        r#"
        chain hairpin {{
            type nat hook postrouting priority 101; policy accept;
            oifgroup {GROUP:#x} ct status dnat iifgroup {GROUP:#x} masquerade
            oifgroup {GROUP:#x} ct status dnat iifname "{bridge}" masquerade
        }}
        "#
    )
}

/// Returns the chain that lowers the segment size of TCP connections between a named network and
/// the outside to what fits the network's MTU.
///
/// This also serves a routing container that [`crate::segment_size`] doesn't recognise as one.
fn segment_size_chain() -> String {
    format!(
        r#"
        chain segment_size {{
            type filter hook forward priority -150; policy accept;
            iifgroup {GROUP:#x} {CLAMP}
            oifgroup {GROUP:#x} {CLAMP}
        }}
        "#
    )
}
