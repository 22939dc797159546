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

    let chain = postrouting_chain(weave, addresses);
    nft::run_script(ns, nft::replace_table("ip", TABLE, &chain)).await
}

/// Returns the chain that translates the source of packets within each subnet to itself.
fn postrouting_chain(weave: &str, addresses: &[Cidr]) -> String {
    let mut keep_sources = String::new();
    for address in addresses {
        let subnet = address.network();
        keep_sources += &format!(
            r#"
            oifname "{weave}" ip saddr {subnet} ip daddr {subnet} snat to ip saddr
            "#
        );
    }

    format!(
        r#"
        chain postrouting {{
            type nat hook postrouting priority 99; policy accept;
            {keep_sources}
        }}
        "#
    )
}

/// Removes the rules. The veth pairs disappear together with the weave bridge.
///
/// # Errors
/// If the kernel refuses.
pub async fn clear(ns: &Netns) -> Result<(), NetError> {
    nft::remove_table(ns, "ip", TABLE).await
}
