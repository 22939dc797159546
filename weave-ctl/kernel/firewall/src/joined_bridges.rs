//! NAT rules for the bridges that `weave attach-bridge` has connected to the weave bridge.

use weave_netlink::{NetError, Netns};
use weave_types::address::Cidr;

use crate::nft;

const TABLE: &str = "weave_joined";

/// Keeps the source address of packets that stay within the subnet of one of these `addresses`.
///
/// Docker masquerades packets that leave its bridge, and with `bridge-nf-call-iptables` this
/// includes packets to the same subnet on another host. The first NAT rule that matches a
/// connection is final, so these rules run before Docker's.
///
/// # Errors
/// If the name of the weave bridge can't be part of a script, or the kernel refuses the rules.
pub async fn prevent_masquerading(
    ns: &Netns,
    weave: &str,
    addresses: &[Cidr],
) -> Result<(), NetError> {
    if !nft::is_safe_name(weave) {
        return Err(NetError::BadName(weave.to_owned()));
    }

    let mut rules = String::new();
    for address in addresses {
        let subnet = address.network();
        rules +=
            &format!("oifname \"{weave}\" ip saddr {subnet} ip daddr {subnet} snat to ip saddr\n");
    }

    let table = format!(
        "table ip {TABLE} {{
            chain postrouting {{
                type nat hook postrouting priority 99; policy accept;
                {rules}
            }}
        }}
        "
    );
    nft::run_script(ns, nft::delete_table("ip", TABLE) + &table).await
}

/// Removes the rules. The veth pairs disappear together with the weave bridge.
///
/// # Errors
/// If the kernel refuses.
pub async fn clear(ns: &Netns) -> Result<(), NetError> {
    nft::remove_table(ns, "ip", TABLE).await
}
