//! `weave invite`, `hosts`, `revoke`, `lock` and `recover`: the hosts of a network with host keys (cli.md 4.18).

use std::path::PathBuf;
use std::time::Duration;

use weave_api_types::hosts::{Host, Network};
use weave_api_types::v1::cluster::{ListInvitations, LockCluster};
use weave_client::output::wording;
use weave_config::duration;
use weave_launcher::trust::{self, Invitation, Issued};
use weave_types::{table, units};

use crate::client::Client;

use crate::{Env, Failure, Outcome, note, out};

/// Print a line with which another host joins
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on an admin, which must be reachable when the other host joins.\n\n\
    Examples:\n  weave invite\n  (umask 077; weave invite --uses 20 --expires 24h --token-only > token)\n  \
    weave invite --address vpn.example.com\n  weave invite --list"
)]
pub(crate) struct InviteArgs {
    /// Make the host an admin, which can invite, revoke and change policies
    #[arg(long)]
    admin: bool,
    /// Number of hosts that can join with the token
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Time for which the token is valid, such as 30m or 7d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration)]
    expires: Duration,
    /// Address or name at which the other host reaches this one; can be repeated [default: this host's addresses]
    #[arg(long, value_name = "HOST[:PORT]")]
    address: Vec<String>,
    /// Print only the token, for 'weave join --token-file'
    #[arg(long)]
    token_only: bool,
    /// List the valid tokens that this host has issued
    #[arg(long, exclusive = true)]
    list: bool,
    /// Withdraw a token, given by its ID or in full
    #[arg(long, value_name = "ID", exclusive = true, allow_hyphen_values = true)]
    withdraw: Option<String>,
}

/// List the hosts, with their keys and roles
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave hosts\n  weave hosts --json")]
pub(crate) struct HostsArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Exclude a host from the network, for good
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on an admin. The host can only return with 'weave reset' and a new token.\n\n\
    Examples:\n  weave revoke host2\n  weave revoke --recovery-key-file key host1"
)]
pub(crate) struct RevokeArgs {
    /// Sign with the recovery key (- for standard input), so that a revoked admin cannot revoke this host in return
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Name or key of the host, as 'weave hosts' shows them
    host: String,
}

/// End the move from a password to host keys
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on an admin, after 'weave init' has begun the move and 'weave hosts' shows a key for each host.\n\
    From then on no host accepts the password. No packet is lost.\n\nExample:\n  weave lock"
)]
pub(crate) struct LockArgs {
    /// Lock although hosts are not enrolled; they are disconnected, and need 'weave join'
    #[arg(long)]
    force: bool,
}

/// Make this host an admin, with the recovery key
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on a member. The key is the one that 'weave init' has printed.\n\n\
    Examples:\n  weave recover\n  weave recover --recovery-key-file key"
)]
pub(crate) struct RecoverArgs {
    /// File with the recovery key [default: prompt at a terminal, otherwise read standard input]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
}

async fn network(client: &Client) -> Result<(Network, u16), Failure> {
    let report = client.report().await?;
    let Some(mut network) = report.network else {
        bail!(
            "This network has no host keys: see 'weave init --help'. 'weave status peers' lists its hosts."
        );
    };
    // No connection shows the address of a distant peer.
    for peer in &report.router.distant_peers {
        let host = network.hosts.iter_mut().find(|host| host.name == peer.name);
        if let Some(host) = host.filter(|host| host.addresses.is_empty()) {
            host.addresses
                .extend(peer.address.map(|address| address.to_string()));
        }
    }
    Ok((network, report.router.port))
}

pub(super) async fn invite(args: InviteArgs, env: &Env) -> Outcome {
    let client = env.client();
    if let Some(text) = args.withdraw {
        trust::withdraw(text, env).await?;
        out("The token is withdrawn.\n");
        return Ok(());
    } else if args.list {
        out(&client.send(&ListInvitations).await?.to_string());
        return Ok(());
    }
    let (network, port) = network(&client).await?;
    let uses = args.uses;
    let is_admin = args.admin;
    let invitation = Invitation {
        uses,
        is_admin,
        lifetime: args.expires,
        addresses: args.address,
    };
    let Issued { id, token } = trust::invite(invitation, &network, port, env).await?;
    let command = if args.token_only { "" } else { "weave join " };
    out(&format!("{command}{token}\n"));
    let hosts = match uses {
        1 => "one host".to_owned(),
        _ => format!("{uses} hosts"),
    };
    let role = if is_admin { ", as admin" } else { "" };
    let valid = format!(
        "Valid for {hosts}{role}, for {}. Keep it secret; 'weave invite --withdraw {id:.8}' ends it.",
        units::duration(args.expires.as_secs())
    );
    wording(None, Some(valid.as_str())).map(note);
    Ok(())
}

pub(super) async fn hosts(args: HostsArgs, env: &Env) -> Outcome {
    let (network, port) = network(&env.client()).await?;
    let row = |host: &Host| {
        let own_port = format!(":{port}");
        let addresses = host.addresses.iter();
        let addresses = addresses.map(|one| one.strip_suffix(&own_port).unwrap_or(one));
        let addresses = Vec::from_iter(addresses).join(" ");
        let (addresses, seen) = match host.last_seen_seconds {
            _ if host.key == network.key => ("this host".to_owned(), "now".to_owned()),
            None => ("-".to_owned(), "-".to_owned()),
            Some(0) if addresses.is_empty() => ("(relayed)".to_owned(), "now".to_owned()),
            Some(0) => (addresses, "now".to_owned()),
            Some(seconds) => (addresses, format!("{} ago", units::duration(seconds))),
        };
        let key = host.key.get(..16).unwrap_or("-").to_owned();
        [host.nick_name.clone(), key, host.role.clone(), addresses, seen]
    };
    out(&match args.json {
        true => serde_json::to_string_pretty(&network).unwrap_or_default() + "\n",
        false => table::render(
            ["NAME", "KEY", "ROLE", "ADDRESSES", "LAST SEEN"],
            network.hosts.iter().map(row),
        ),
    });
    for warning in &network.warnings {
        note(&format!("WARNING: {warning}"));
    }
    network.shut_out.map_or(Ok(()), |why| bail!("ERROR: {why}"))
}

pub(super) async fn revoke(args: RevokeArgs, env: &Env) -> Outcome {
    let revoked = trust::revoke(args.host, args.recovery_key_file.as_deref(), env).await?;
    out(&revoked.to_string());
    Ok(())
}

pub(super) async fn lock(LockArgs { force }: LockArgs, env: &Env) -> Outcome {
    out(&env.client().send(&LockCluster { force }).await?.to_string());
    Ok(())
}

pub(super) async fn recover(args: RecoverArgs, env: &Env) -> Outcome {
    let recovered = trust::recover(args.recovery_key_file.as_deref(), env).await?;
    out(&recovered.to_string());
    Ok(())
}
