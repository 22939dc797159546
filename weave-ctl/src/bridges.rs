//! Commands that print a bridge's address or type, or connect another bridge to the network: `weave bridge-ip`,
//! `docker-bridge-ip`, `bridge-type` and `attach-bridge`. Also `weave setup`, which does nothing and remains for
//! existing scripts (cli.md 4.2, 4.18).

use std::io::IsTerminal as _;

use weave_linux::{NetError, Netlink, bridge, interconnect};

use super::advice::how_to_start;
use super::terminal::wording;
use super::{Env, Failure, Ignored, Outcome, need_root, note, out};

/// Do nothing: 'weave launch' needs no preparation
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    after_help = "In Weave Net 2.8 this command fetched container images. It remains for existing scripts.\n\nExample:\n  \
    weave setup && weave init"
)]
pub(crate) struct SetupArgs {
    #[command(flatten)]
    ignored: Ignored,
}

/// Print the first address of Docker's bridge, without a newline
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    after_help = "Example:\n  docker run --dns $(weave docker-bridge-ip) IMAGE"
)]
pub(crate) struct DockerBridgeIpArgs {
    #[command(flatten)]
    ignored: Ignored,
}

/// Print the first address of the weave bridge, or of another one, without a newline
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The weave bridge has an address only after 'weave expose'.\n\nExamples:\n  weave bridge-ip\n  \
    weave bridge-ip docker0"
)]
pub(crate) struct BridgeIpArgs {
    /// Name of the bridge [default: the weave bridge]
    pub bridge: Option<String>,
}

/// Print the type of the weave bridge: bridged_fastdp (with the fast path) or bridge (without)
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    after_help = "If the bridge does not exist, the command prints nothing and exits with status 1.\n\nExample:\n  weave bridge-type"
)]
pub(crate) struct BridgeTypeArgs {
    #[command(flatten)]
    ignored: Ignored,
}

/// Connect another bridge of this host to the network, with everything that is attached to it
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The connection lasts until 'weave reset' or a reboot. Give the containers on all connected bridges\n\
    distinct addresses in the same subnet.\n\nExamples:\n  weave attach-bridge\n  weave attach-bridge br0"
)]
pub(crate) struct AttachBridgeArgs {
    /// Name of the other bridge [default: Docker's bridge]
    bridge: Option<String>,
}

pub(super) fn setup() -> Outcome {
    if std::io::stderr().is_terminal() {
        note(&format!("No setup is needed. {}", how_to_start()));
    }
    Ok(())
}

/// Prints the first address of a bridge, by default of the weave bridge.
pub(super) async fn bridge_ip(name: Option<&str>, env: &Env) -> Outcome {
    let name = name.unwrap_or(&env.bridge);
    let nl = Netlink::current().await?;
    let link = nl.link(name).await?;
    let addresses = nl.addresses(link.index).await?;
    let Some(first) = addresses.first() else {
        if name == env.bridge {
            bail!("bridge \"{name}\" has no IP address: run 'weave expose' to give it one");
        }
        bail!("bridge \"{name}\" has no IP address");
    };
    out(&std::net::Ipv4Addr::from(first.addr).to_string());
    Ok(())
}

pub(super) async fn bridge_type(env: &Env) -> Outcome {
    let nl = Netlink::current().await?;
    let kind = bridge::kind(&nl, &env.bridge).await?;
    out(&format!("{}\n", kind.ok_or_else(|| Failure::silent(1))?));
    Ok(())
}

pub(super) async fn attach_bridge(args: AttachBridgeArgs, env: &Env) -> Outcome {
    need_root()?;
    let other = args.bridge.as_ref().unwrap_or(&env.docker_bridge);
    let nl = Netlink::current().await?;
    match interconnect::connect(&nl, &env.bridge, other).await {
        Err(NetError::NoBridge(_)) => {
            let advice = wording("Please run 'weave launch' and try again", how_to_start());
            bail!("Weave bridge not found. {advice}")
        }
        joined => Ok(joined?),
    }
}
