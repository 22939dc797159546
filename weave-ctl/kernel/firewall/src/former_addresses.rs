//! Rules in a container for the programs that don't know of its former addresses (control.md 4.11).
//!
//! A program that listens only on the address of its interface gets the connections to the former
//! ones by translation. A UDP server that listens on all addresses replies from the route's source
//! address, so its requests are translated to that one. All other packets stay as they are.

use std::net::IpAddr;

use weave_netlink::{NetError, Netns};
use weave_types::address::IpNetwork;

use crate::nft;

const TABLE: &str = "weave-former";

/// Replaces the rules for the interface with this index, whose address is `own`. `source` is the
/// address from which the container sends into that subnet.
///
/// # Errors
/// If the namespace cannot be entered, `nft` is missing, or the kernel refuses a rule.
pub async fn translate(
    ns: &Netns,
    interface: u32,
    own: IpNetwork,
    former: &[IpAddr],
    source: IpAddr,
) -> Result<(), NetError> {
    let address = own.ip();
    let subnet = format!("{}/{}", own.network(), own.prefix());
    let others = list(former.iter().chain([&address]).filter(|ip| **ip != source));
    let former = list(former.iter());

    // A `socket` expression matches only if a socket exists.
    let rules = format!(
        r#"
        ip daddr {{ {others} }} ip saddr {subnet} meta l4proto udp socket wildcard 1 dnat to {source}
        ip daddr {{ {former} }} meta l4proto {{ tcp, udp }} socket wildcard <= 1 accept
        ip daddr {{ {former} }} meta l4proto {{ tcp, udp }} dnat to {address}
        "#
    );
    nft::run_script(ns, replace_chain(interface, &rules)).await
}

/// Undoes [`translate`].
///
/// # Errors
/// If the namespace cannot be entered, or the kernel refuses.
pub async fn clear(ns: &Netns, interface: u32) -> Result<(), NetError> {
    if nft::lacks_table(ns, "ip", TABLE).await {
        return Ok(());
    }
    nft::run_script(ns, replace_chain(interface, "")).await
}

fn list<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> String {
    Vec::from_iter(addresses.map(IpAddr::to_string)).join(", ")
}

/// The chain runs after those of the container's own programs, whose translations come first.
fn replace_chain(interface: u32, rules: &str) -> String {
    format!(
        r#"
        add table ip {TABLE}
        add chain ip {TABLE} interface{interface} {{ type nat hook prerouting priority -90; }}
        flush chain ip {TABLE} interface{interface}
        table ip {TABLE} {{
            chain interface{interface} {{
                {rules}
            }}
        }}
        "#
    )
}
