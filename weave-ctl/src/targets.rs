//! `weave connect`, `forget`, `prime`, `rmpeer` (cli.md 4.4, 4.7, 4.17).

use weave_client::peers::{wait_until_peer_is_down, warn_unresolved};

use super::client::segment;
use super::{Env, Outcome, out};

/// Connect to more peers, retrying until the connections succeed
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  weave connect host2\n  weave connect --replace 192.0.2.7 192.0.2.8:6783"
)]
pub(crate) struct ConnectArgs {
    /// Replace the current list of peers to connect to
    #[arg(long)]
    replace: bool,
    /// Address or name of the peer, with :PORT if it is not 6783
    #[arg(required_unless_present = "replace")]
    peer: Vec<String>,
}

/// Stop connecting to peers; established connections remain
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  weave forget host2")]
pub(crate) struct ForgetArgs {
    /// Peer as it was given to launch or connect
    #[arg(required = true)]
    peer: Vec<String>,
}

/// Wait until addresses can be allocated
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  weave join --token-file token && weave prime")]
pub(crate) struct PrimeArgs {}

/// Take over the addresses of peers that will not return
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run this on one host only, with host keys on an admin, and only for peers that will not return. Peers that are still connected are \
    refused: see 'weave hosts'. The command waits until the cluster has detected that the host is down.\n\nExample:\n  weave rmpeer host3"
)]
pub(crate) struct RmpeerArgs {
    /// Remove the peer even if it is still connected. Other hosts may then allocate addresses that its containers use
    #[arg(long)]
    force: bool,
    /// Nickname or internal name of the peer
    #[arg(required = true)]
    peer: Vec<String>,
}

fn form(peers: &[String]) -> Vec<(&str, &str)> {
    peers.iter().map(|p| ("peer", p.as_str())).collect()
}

pub(super) async fn connect(args: ConnectArgs, env: &Env) -> Outcome {
    let mut form = form(&args.peer);
    if args.replace {
        form.push(("replace", "true"));
    }
    let client = env.client();
    client.call("POST", "/connect", &form).await?;
    if warn_unresolved(&client, &args.peer).await {
        Ok(())
    } else {
        // The exit status is 1 as in Weave Net (cli.md 4.7), although the daemon keeps retrying.
        Err(super::Failure::silent(1))
    }
}

pub(super) async fn forget(args: ForgetArgs, env: &Env) -> Outcome {
    let form = form(&args.peer);
    env.client().call("POST", "/forget", &form).await.map(drop)
}

pub(super) async fn prime(env: &Env) -> Outcome {
    let client = env.client();
    let primed = client.waiting_for_addresses(None, client.call("GET", "/ring", &[]));
    primed.await.map(drop)
}

pub(super) async fn rmpeer(args: RmpeerArgs, env: &Env) -> Outcome {
    let client = env.client();
    let mut outcome = Ok(());
    for peer in &args.peer {
        if !args.force {
            wait_until_peer_is_down(&client, peer).await;
        }
        let force = if args.force { "?force=true" } else { "" };
        let path = format!("/peer/{}{force}", segment(peer));
        match client.call("DELETE", &path, &[]).await {
            Ok(text) => out(&text),
            Err(failure) => {
                failure.print();
                outcome = Err(super::Failure::silent(1));
            }
        }
    }
    outcome
}
