//! Tokens, recovery keys, and the requests that change who belongs to a cluster (cli.md 4.18).
//!
//! `invite` turns an `Invitation` into an `IssuedToken`, with which new hosts can find this one and
//! join. The other functions withdraw a token, revoke a host, or make this host an admin with the
//! recovery key.

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::time::Duration;

use weave_api_types::Router;
use weave_api_types::hosts::Cluster;
use weave_api_types::v1::cluster::{
    self, Recover, Recovered, RevokeHost, Revoked, Secret, WithdrawInvitation,
};
use weave_membership::roster::token::{JoinToken, MAX_ADDRESSES, RECOVERY_PREFIX, TOKEN_PREFIX};
use weave_membership::roster::{Hex, PublicKey, SecretKey};
use weave_netlink::link::container_bridges;
use weave_netlink::{Netlink, underlay};
use weave_node_handle::peer_names::ParsedPeers;
use weave_types::socket_address::{is_link_local, is_private};

use crate::launch::{read_password, saved};
use crate::{Env, Failure, own_address};

/// Returns a recovery key in the form that API requests use.
pub(crate) fn secret_of(key: &SecretKey) -> Secret {
    Secret::new(&Hex::from(key.clone()).0)
}

/// Returns the text in which a user keeps a recovery key.
pub(crate) fn recovery_text(key: &SecretKey) -> String {
    format!("{RECOVERY_PREFIX}{}", Hex::from(key.clone()))
}

/// Reads a secret from a file or, if `file` is `None` or `-`, from standard input. At a terminal it
/// prompts without echo.
pub(crate) fn read_secret(
    file: Option<&Path>,
    what: &str,
) -> Result<zeroize::Zeroizing<String>, Failure> {
    let secret = match file.filter(|file| *file != Path::new("-")) {
        None if io::stdin().is_terminal() => {
            crate::password::ask(&format!("Paste the {what}: ")).map_err(Failure::error)?
        }
        file => read_password(file.unwrap_or(Path::new("/dev/stdin")), what)?,
    };

    Ok(String::from_utf8_lossy(secret.as_bytes())
        .into_owned()
        .into())
}

fn read_recovery_key(file: Option<&Path>) -> Result<Secret, Failure> {
    let text = read_secret(file, "recovery key")?;
    let mut words = text.split_whitespace();
    match words.find_map(|word| word.strip_prefix(RECOVERY_PREFIX)?.parse::<Hex<32>>().ok()) {
        Some(seed) => Ok(Secret::new(&seed.0)),
        None => {
            bail!("This is not a complete recovery key: one is {RECOVERY_PREFIX} and 64 digits.")
        }
    }
}

/// Returns the addresses at which other machines may reach this one, IPv4 first.
async fn own_addresses(
    env: &Env,
    only: Option<std::net::IpAddr>,
    port: u16,
) -> Result<Vec<String>, Failure> {
    let nl = Netlink::current().await?;
    let links = nl.links().await?;
    let weave = links.iter().find(|link| link.name == env.bridge);
    let bridges = container_bridges(&links, &env.docker_bridge).chain(weave);
    let internal: Vec<_> = bridges.map(|bridge| bridge.index).collect();

    let mut all: Vec<_> = underlay::addresses(&nl).await?.into_iter().collect();
    all.retain(
        |(index, ip)| match only.filter(|only| !only.is_unspecified()) {
            Some(only) => only == *ip,
            None => !internal.contains(index) && !ip.is_loopback() && !is_link_local(*ip),
        },
    );
    all.sort_by_key(|(_, ip)| ip.is_ipv6());

    Ok(all
        .into_iter()
        .take(MAX_ADDRESSES)
        .map(|(_, ip)| std::net::SocketAddr::new(ip, port).to_string())
        .collect())
}

/// Returns the addresses for a token: the advertised ones, the public ones that neighbours know,
/// and those of interfaces.
async fn known_addresses(
    env: &Env,
    config: weave_config::Config,
    router: &Router,
) -> Result<Vec<String>, Failure> {
    let mut all = config.advertise_address;
    all.extend(router.public_addresses.iter().map(ToString::to_string));
    all.extend(own_addresses(env, config.host, router.port).await?);

    let mut distinct = Vec::new();
    for address in all {
        if distinct.len() < MAX_ADDRESSES && !distinct.contains(&address) {
            distinct.push(address);
        }
    }
    Ok(distinct)
}

/// What a token allows.
pub struct Invitation {
    /// Number of hosts that can join.
    pub uses: u32,
    /// Whether the joining hosts become admins.
    pub is_admin: bool,
    /// How long the hosts may be unreachable before they are removed; `None` for permanent hosts.
    pub absence: Option<Duration>,
    /// Compose projects to which the hosts are limited; empty for no limit.
    pub projects: Vec<String>,
    /// Networks that the hosts may use in addition to the networks of their projects.
    pub networks: Vec<String>,
    /// How long the token is valid.
    pub lifetime: Duration,
    /// Addresses at which the hosts reach this one, as `HOST[:PORT]`; empty for all its known
    /// addresses.
    pub addresses: Vec<String>,
}

/// A token that the daemon accepts.
pub struct IssuedToken {
    /// Public identifier, in hexadecimal.
    pub id: String,
    /// The secret text.
    pub token: String,
    /// Whether no address in the token can be reached from the internet.
    pub has_only_private_addresses: bool,
    /// Names in the token that this host cannot resolve. Other hosts may still be able to.
    pub unresolved: Vec<String>,
}

/// Issues a token for the cluster of this host.
///
/// # Errors
/// If the addresses or the lifetime are invalid, or this host is not an admin.
pub async fn invite(
    invitation: Invitation,
    cluster: &Cluster,
    router: &Router,
    env: &Env,
) -> Result<IssuedToken, Failure> {
    let options = saved::read(&env.paths)?.unwrap_or_default();
    let addresses = if invitation.addresses.is_empty() {
        known_addresses(env, options.config()?, router).await?
    } else {
        invitation.addresses
    };

    for address in &addresses {
        own_address::check(address).map_err(|why| Failure::error(format!("--address: {why}")))?;
    }
    if !(1..=MAX_ADDRESSES).contains(&addresses.len()) {
        bail!(
            "Give 1 to {MAX_ADDRESSES} addresses of this host with --address, each as HOST or HOST:PORT."
        );
    }
    let Ok(seconds @ 1..) = u32::try_from(invitation.lifetime.as_secs()) else {
        bail!("--expires must be between 1s and a hundred years.");
    };

    let parsed = ParsedPeers::new(&addresses, router.port);
    let mut unresolved = Vec::new();
    for name in &parsed.names {
        if !own_address::resolves(name).await {
            unresolved.push(name.clone());
        }
    }

    let issuer = cluster.key.parse::<PublicKey>().map_err(Failure::error);
    let token = JoinToken {
        cluster: cluster.fingerprint.parse().map_err(Failure::error)?,
        issuer: issuer?.fingerprint(),
        secret: Hex(weave_mesh::secrets::fresh()),
        addresses,
        settings: options.shared()?,
    };

    let request = cluster::Invitation {
        id: token.id().to_string(),
        uses: invitation.uses,
        seconds,
        is_admin: invitation.is_admin,
        projects: invitation.projects,
        networks: invitation.networks,
        absence_seconds: invitation
            .absence
            .map(|absence| absence.as_secs().try_into().unwrap_or(u32::MAX)),
    };
    env.client().send(&request).await?;

    Ok(IssuedToken {
        id: token.id().to_string(),
        token: token.encode().to_string(),
        has_only_private_addresses: parsed.names == unresolved
            && parsed.known.iter().all(|peer| is_private(peer.addr.ip())),
        unresolved,
    })
}

/// Withdraws a token, given by its ID or in full.
///
/// # Errors
/// If the token is damaged or unknown.
pub async fn withdraw(text: String, env: &Env) -> Result<(), Failure> {
    let mut words = text.split_whitespace();
    let id = match words.find(|word| word.starts_with(TOKEN_PREFIX)) {
        Some(token) => {
            let token: JoinToken = token.parse().map_err(Failure::error)?;
            token.id().to_string()
        }
        None => text,
    };

    env.client().send(&WithdrawInvitation { id }).await?;
    Ok(())
}

/// Revokes a host, with the recovery key if its file is given.
///
/// # Errors
/// If the key can't be read, or the daemon refuses.
pub async fn revoke(host: String, key_file: Option<&Path>, env: &Env) -> Result<Revoked, Failure> {
    let recovery_key = match key_file {
        Some(file) => Some(read_recovery_key(Some(file))?),
        None => None,
    };
    weave_client::output::progress("Revoking, and waiting for the other hosts to confirm...");
    env.client().send(&RevokeHost { host, recovery_key }).await
}

/// Makes this host an admin, with the recovery key from a file or standard input.
///
/// # Errors
/// If the key can't be read, or is not the cluster's.
pub async fn recover(key_file: Option<&Path>, env: &Env) -> Result<Recovered, Failure> {
    let recovery_key = read_recovery_key(key_file)?;
    env.client().send(&Recover { recovery_key }).await
}
