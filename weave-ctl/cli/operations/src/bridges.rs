//! Reads the address and the type of a bridge, and connects other bridges to weave's (cli.md 4.2,
//! 4.18).

use std::net::Ipv4Addr;

use weave_client::advice::how_to_start;
use weave_client::output::wording;
use weave_firewall::joined_bridges;
use weave_host_net::{bridge, interconnect};
use weave_netlink::{NetError, Netlink};

use super::{Env, Failure, Outcome, need_root};

/// Returns the first IPv4 address of a bridge.
///
/// # Errors
/// If the bridge doesn't exist, or has no address.
pub async fn address(name: &str, env: &Env) -> Result<Ipv4Addr, Failure> {
    let nl = Netlink::current().await?;
    let link = nl.link(name).await?;
    let addresses = nl.addresses(link.index).await?;

    let Some(first) = addresses.first() else {
        if name == env.bridge {
            bail!("bridge \"{name}\" has no IP address: run 'weave expose' to give it one");
        }
        bail!("bridge \"{name}\" has no IP address");
    };

    Ok(first.addr.into())
}

/// Returns the type of the weave bridge, as Weave Net names it; `None` if there is no bridge.
///
/// # Errors
/// If the interfaces can't be read.
pub async fn kind(env: &Env) -> Result<Option<String>, Failure> {
    let nl = Netlink::current().await?;
    let kind = bridge::kind(&nl, &env.bridge).await?;
    Ok(kind.map(|kind| kind.to_string()))
}

/// Connects another bridge to the weave bridge.
///
/// # Errors
/// If the user is not root, or one of the bridges doesn't exist.
pub async fn connect(other: &str, env: &Env) -> Outcome {
    need_root()?;
    let nl = Netlink::current().await?;

    let addresses = match interconnect::connect(&nl, &env.bridge, other).await {
        Err(NetError::NoBridge(_)) => {
            let advice = wording("Please run 'weave launch' and try again", how_to_start());
            bail!("Weave bridge not found. {advice}")
        }
        connected => connected?,
    };

    joined_bridges::prevent_masquerading(nl.ns(), &env.bridge, &addresses).await?;
    Ok(())
}
