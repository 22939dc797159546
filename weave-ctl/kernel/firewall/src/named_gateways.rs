//! The nftables table `inet weave-gateways`. It gives Docker's own rules the effect that they have
//! on an ordinary bridge, and keeps the host from routing strangers into a network.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use weave_common::policy::mark::{ANSWER, MarkText};
use weave_host_net::device_names::GWBRIDGE;
use weave_host_net::named_bridge::GROUP;
use weave_netlink::{Mac, mac_text};
use weave_types::address::IpNetwork;

use crate::managed::NftTables;
use crate::nft;

const FAMILY: &str = "inet";
const TABLE: &str = "weave-gateways";

/// The table.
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

    // A bridge hands frames for these groups to the host at the port itself, where the gate doesn't
    // see them (IEEE 802.1Q 8.6.3).
    let mut arriving =
        "iifname \"veth*\" ether daddr 01:80:c2:00:00:00-01:80:c2:00:00:0f drop\n".to_owned();

    // With br_netfilter, Docker would masquerade the frames that only cross the weave bridge, as
    // they leave by another device than its own. Those to and from the gateway would also be
    // tracked twice.
    let _ = writeln!(
        arriving,
        "iifname != \"{bridge}\" return\nether daddr {} return",
        mac_text(mac)
    );
    for subnet in subnets {
        let ip = nft::family(subnet.is_ipv6());
        let _ = writeln!(
            arriving,
            "{ip} saddr {subnet} notrack\n{ip} daddr {subnet} notrack"
        );
    }

    // Without its proxy, Docker relies on the bridge to translate the replies between neighbours,
    // which never cross it here. The same holds for clients of other runtimes, which reach the host
    // through the weave bridge.
    let hairpin = format!(
        "oifgroup {GROUP:#x} ct status dnat iifgroup {GROUP:#x} masquerade\n\
         oifgroup {GROUP:#x} ct status dnat iifname \"{bridge}\" masquerade\n"
    );

    // Docker relies on the policy of `FORWARD` before release 28, and has no rules for IPv6 before 27.
    // Without this, a machine with a route to the subnet would reach the ports that aren't
    // published, and containers those of the default network.
    let answer = MarkText(ANSWER);
    let routed = format!(
        "oifgroup {GROUP:#x} ct direction reply ct status dnat meta priority set {answer}\n\
         ct state established,related return\nct status dnat return\noifgroup {GROUP:#x} drop\n\
         iifgroup {GROUP:#x} oifname {{ \"{docker_bridge}\", \"{}\" }} drop\n",
        GWBRIDGE
    );

    let deletion = nft::delete_table(FAMILY, TABLE);
    Some(format!(
        "{deletion}table {FAMILY} {TABLE} {{\n\
         chain arriving {{\ntype filter hook prerouting priority -301; policy accept;\n{arriving}}}\n\
         chain routed {{\ntype filter hook forward priority -1; policy accept;\n{routed}}}\n\
         chain hairpin {{\ntype nat hook postrouting priority 101; policy accept;\n{hairpin}}}\n}}\n"
    ))
}
