//! Commands that print a bridge's address or type, or connect another bridge to the network: `weave
//! bridge-ip`, `docker-bridge-ip`, `bridge-type` and `attach-bridge`. Also `weave setup`, which
//! does nothing and remains for existing scripts (cli.md 4.2, 4.18).

use std::io::IsTerminal as _;

use serde_json::json;
use weave_client::advice::how_to_start;
use weave_operations::bridges;

use crate::terminal::Format;
use crate::{Env, Failure, Ignored, Outcome, note};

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
    pub format: Format,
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
    #[command(flatten)]
    pub format: Format,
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
    pub format: Format,
    #[command(flatten)]
    ignored: Ignored,
}

/// Connect another bridge of this host to the network, with everything that is attached to it
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The connection lasts until 'weave reset' or a reboot. Give the containers on all connected bridges \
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
pub(super) async fn bridge_ip(name: Option<&str>, format: Format, env: &Env) -> Outcome {
    let address = bridges::address(name.unwrap_or(&env.bridge), env).await?;
    format.print(&json!({"address": address}), &address.to_string());
    Ok(())
}

pub(super) async fn bridge_type(format: Format, env: &Env) -> Outcome {
    let kind = bridges::kind(env)
        .await?
        .ok_or_else(|| Failure::silent(1))?;
    format.print(&json!({"type": kind.to_string()}), &format!("{kind}\n"));
    Ok(())
}

pub(super) async fn attach_bridge(args: AttachBridgeArgs, env: &Env) -> Outcome {
    bridges::connect(args.bridge.as_ref().unwrap_or(&env.docker_bridge), env).await
}
