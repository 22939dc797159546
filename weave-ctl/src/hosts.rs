//! `weave invite`, `hosts`, `revoke`, `lock` and `recover`: the hosts of a network with host keys (cli.md 4.18).

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_api_types::hosts::{Host, Network};
use weave_linux::link::container_bridges;
use weave_linux::{Netlink, underlay};
use weave_membership::roster::token::{MAX_ADDRESSES, TOKEN_PREFIX, Token, is_address};
use weave_membership::roster::{Hex, PublicKey, SecretKey};
use weave_node::TrustRequest;
use weave_node_handle::peer_names::ParsedPeers;
use weave_types::socket_address::is_link_local;
use weave_types::{table, units};

use crate::client::Client;
use crate::launch::{duration, read_password, saved};
use crate::terminal::wording;
use crate::{Env, Failure, Outcome, note, out};

/// Beginning of a recovery key.
const RECOVERY_PREFIX: &str = "WEAVE-RECOVERY-";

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

pub(crate) async fn send(client: &Client, request: &TrustRequest) -> Result<String, Failure> {
    client.outcome(client.for_secrets().request_json("/hosts", request).await)
}

/// Sends a request, and prints the daemon's answer.
async fn execute(request: TrustRequest, env: &Env) -> Outcome {
    send(&env.client(), &request).await.map(|text| out(&text))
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

/// Returns the text in which a user keeps a recovery key.
pub(crate) fn recovery_text(key: &SecretKey) -> String {
    format!("{RECOVERY_PREFIX}{}", Hex::from(key.clone()))
}

/// Reads a text from a file; for `-` or none, from standard input, at a terminal without showing it.
pub(crate) fn read_secret(file: Option<&Path>, what: &str) -> Result<zeroize::Zeroizing<String>, Failure> {
    let secret = match file.filter(|file| *file != Path::new("-")) {
        None if io::stdin().is_terminal() => {
            crate::password::ask(&format!("Paste the {what}: ")).map_err(Failure::error)?
        }
        file => read_password(file.unwrap_or(Path::new("/dev/stdin")), what)?,
    };
    Ok(String::from_utf8_lossy(secret.as_bytes()).into_owned().into())
}

fn read_recovery_key(file: Option<&Path>) -> Result<SecretKey, Failure> {
    let text = read_secret(file, "recovery key")?;
    let mut words = text.split_whitespace();
    match words.find_map(|word| word.strip_prefix(RECOVERY_PREFIX)?.parse::<Hex<32>>().ok()) {
        Some(seed) => Ok(seed.into()),
        None => bail!("This is not a complete recovery key: one is {RECOVERY_PREFIX} and 64 digits."),
    }
}

/// Returns the addresses at which other machines may reach this one, IPv4 first.
async fn own_addresses(env: &Env, only: Option<std::net::IpAddr>, port: u16) -> Result<Vec<String>, Failure> {
    let nl = Netlink::current().await?;
    let links = nl.links().await?;
    let weave = links.iter().find(|link| link.name == env.bridge);
    let bridges = container_bridges(&links, &env.docker_bridge).chain(weave);
    let internal = Vec::from_iter(bridges.map(|bridge| bridge.index));
    let mut all = Vec::from_iter(underlay::addresses(&nl).await?);
    all.retain(|(index, ip)| match only.filter(|only| !only.is_unspecified()) {
        Some(only) => only == *ip,
        None => !internal.contains(index) && !ip.is_loopback() && !is_link_local(*ip),
    });
    all.sort_by_key(|(_, ip)| ip.is_ipv6());
    let text = |(_, ip): (u32, std::net::IpAddr)| std::net::SocketAddr::new(ip, port).to_string();
    Ok(all.into_iter().take(MAX_ADDRESSES).map(text).collect())
}

pub(super) async fn invite(args: InviteArgs, env: &Env) -> Outcome {
    let client = env.client();
    if let Some(text) = args.withdraw {
        let mut words = text.split_whitespace();
        let id = match words.find(|word| word.starts_with(TOKEN_PREFIX)) {
            Some(token) => {
                let token: Token = token.parse().map_err(Failure::error)?;
                token.id().to_string()
            }
            None => text,
        };
        return execute(TrustRequest::Withdraw(id), env).await;
    } else if args.list {
        return execute(TrustRequest::Invitations, env).await;
    }
    let (network, port) = network(&client).await?;
    let options = saved::read(&env.paths)?.unwrap_or_default();
    let addresses = match args.address.is_empty() {
        true => own_addresses(env, options.config()?.host, port).await?,
        false => args.address,
    };
    let are_valid =
        addresses.iter().all(|one| is_address(one)) && ParsedPeers::new(&addresses, port).errors.is_empty();
    if !(1..=MAX_ADDRESSES).contains(&addresses.len()) || !are_valid {
        bail!("Give 1 to {MAX_ADDRESSES} addresses of this host with --address, each as HOST or HOST:PORT.");
    }
    let Ok(seconds @ 1..) = u32::try_from(args.expires.as_secs()) else {
        bail!("--expires must be between 1s and a hundred years.");
    };
    let issuer = network.key.parse::<PublicKey>().map_err(Failure::error);
    let token = Token {
        network: network.fingerprint.parse().map_err(Failure::error)?,
        issuer: issuer?.fingerprint(),
        secret: Hex(weave_mesh::secrets::fresh()),
        addresses,
        settings: options.shared(),
    };
    let (id, uses, is_admin) = (token.id(), args.uses, args.admin);
    let request = TrustRequest::Invite {
        id,
        uses,
        seconds,
        is_admin,
    };
    send(&client, &request).await?;
    let command = if args.token_only { "" } else { "weave join " };
    out(&format!("{command}{}\n", token.encode()));
    let hosts = match uses {
        1 => "one host".to_owned(),
        _ => format!("{uses} hosts"),
    };
    let role = if is_admin { ", as admin" } else { "" };
    let valid = format!(
        "Valid for {hosts}{role}, for {}. Keep it secret; 'weave invite --withdraw {id:.8}' ends it.",
        units::duration(seconds.into())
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
    let recovery = args.recovery_key_file.map(|file| read_recovery_key(Some(&file)));
    let (host, recovery) = (args.host, recovery.transpose()?);
    execute(TrustRequest::Revoke { host, recovery }, env).await
}

pub(super) async fn lock(LockArgs { force }: LockArgs, env: &Env) -> Outcome {
    execute(TrustRequest::Lock { force }, env).await
}

pub(super) async fn recover(args: RecoverArgs, env: &Env) -> Outcome {
    let key = read_recovery_key(args.recovery_key_file.as_deref())?;
    execute(TrustRequest::Recover(key), env).await
}
