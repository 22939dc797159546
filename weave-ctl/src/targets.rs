//! `weave connect`, `forget`, `prime`, `rmpeer` (cli.md 4.4, 4.7, 4.17).

use weave_api_types::Report;
use weave_api_types::hosts::Role;
use weave_client::output::note;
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
    /// Remove the peer even if it is still connected. Other hosts may then allocate addresses that
    /// its containers use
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
    let client = env.client();
    let before = client.report().await.map(|report| report.router.targets);

    client.call("POST", "/forget", &form(&args.peer)).await?;

    // Warn if nothing was forgotten, but exit with 0 as Weave Net does.
    if let (Ok(before), Ok(after)) = (before, client.report().await)
        && before == after.router.targets
    {
        note(
            "WARNING: nothing has changed, as there is no such target. 'weave status targets' lists them.",
        );
    }

    Ok(())
}

pub(super) async fn prime(env: &Env) -> Outcome {
    let client = env.client();
    let primed = client.waiting_for_addresses(None, client.call("GET", "/ring", &[]));
    primed.await.map(drop)
}

/// Returns a warning if `rmpeer` won't have the effect that the user probably expects. This can't
/// be an error, because scripts written for Weave Net expect success even for an unknown peer.
fn removal_warning(report: &Report, peer: &str) -> Option<String> {
    let mut hosts = report.cluster.iter().flat_map(|cluster| &cluster.hosts);
    if let Some(host) = hosts.find(|host| host.name == peer || host.nick_name == peer) {
        let stays = matches!(host.role, Role::Admin | Role::Member);
        return stays.then(|| format!("NOTE: {peer} stays a member, and can return. To remove it for good, run 'weave revoke {peer}'."));
    }

    let mut owners = report.ipam.iter().flat_map(|ipam| &ipam.entries);
    let is_owner = owners.any(|entry| entry.peer == peer || entry.nickname == peer);

    (!is_owner).then(|| {
        format!(
            "WARNING: no host called {peer} has addresses. 'weave status ipam' lists those that do."
        )
    })
}

pub(super) async fn rmpeer(args: RmpeerArgs, env: &Env) -> Outcome {
    let client = env.client();
    let mut outcome = Ok(());

    for peer in &args.peer {
        let warning = match client.report().await {
            Ok(report) => removal_warning(&report, peer),
            Err(_) => Some(format!(
                "WARNING: could not check whether {peer} had addresses. See 'weave status ipam'."
            )),
        };

        if !args.force {
            wait_until_peer_is_down(&client, peer).await;
        }

        let force = if args.force { "?force=true" } else { "" };
        let path = format!("/peer/{}{force}", segment(peer));
        match client.call("DELETE", &path, &[]).await {
            Ok(text) => {
                out(&text);
                if let Some(warning) = warning {
                    note(&warning);
                }
            }
            Err(failure) => {
                failure.print();
                outcome = Err(super::Failure::silent(1));
            }
        }
    }

    outcome
}
