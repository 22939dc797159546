//! Peer addresses as users write them, `host[:port]` (wire.md 5.1), and their resolution. Commas
//! separate several addresses of one peer, as in a join token.
//!
//! `ParsedPeers` separates IP addresses from host names without any DNS query. `resolve` and
//! `resolve_again` look the names up, and if there are several addresses, choose the one that
//! accepts a connection first.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use tokio::task::JoinSet;
use weave_membership::roster::token::{RECOVERY_PREFIX, TOKEN_PREFIX};
use weave_mesh::targets::ResolvedPeer;
use weave_transport as transport;
use weave_types::socket_address::is_link_local;
use weave_types::usable::{self, UnusableValue};

/// Time limit for resolving a name again after its first resolution.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the first resolution. It is long because the C library waits for each
/// unresponsive name server in turn.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which the next address of a name is tried, while the previous attempt still runs (RFC
/// 8305 section 8).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses that are tried for one peer.
const MAX_ADDRESSES: usize = 16;

/// Reason why a peer address given by the user can't be dialled.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("invalid peer name \"{0}\", should be host[:port]")]
    Invalid(String),
    #[error(
        "a token is not a peer: run 'weave join' with it, or put it into a file and set token-file"
    )]
    Token,
    #[error("a recovery key is not a peer: give a host name or an address")]
    RecoveryKey,
    #[error("address {0}:0: too many colons in address")]
    TooManyColons(String),
    #[error(
        "cannot connect to peer \"{0}\": a link-local address needs its interface, as in {1}%eth0"
    )]
    NoInterface(String, IpAddr),
    #[error("the peer address {0}")]
    Unusable(#[from] UnusableValue),
    #[error("cannot resolve peer \"{host}\": {why}")]
    Unresolved { host: String, why: String },
}

/// Peers given by the user, sorted into IP addresses, host names and invalid entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParsedPeers {
    /// Peers given by IP address.
    pub known: Vec<ResolvedPeer>,
    /// Peers given by host name, not resolved yet.
    pub names: Vec<String>,
    /// Error message for each invalid peer.
    pub errors: Vec<String>,
}

impl ParsedPeers {
    /// Classifies peers without DNS queries.
    pub fn new(peers: &[String], our_port: u16) -> Self {
        let mut parsed = Self::default();

        for text in peers {
            let all: Result<Vec<_>, _> = text
                .split(',')
                .map(|part| classify(text, part, our_port))
                .collect();
            match all.map(|all| all.into_iter().next().flatten()) {
                Ok(Some(peer)) => parsed.known.push(peer),
                Ok(None) => parsed.names.push(text.clone()),
                Err(error) => parsed.errors.push(error.to_string()),
            }
        }

        parsed
    }
}

/// Checks one address of the peer `text`. Returns `None` for a host name.
fn classify(text: &str, part: &str, our_port: u16) -> Result<Option<ResolvedPeer>, PeerError> {
    // Reject secrets that were given by mistake, because peers are logged, shown to all users and
    // sent to DNS servers.
    if text.contains(TOKEN_PREFIX) {
        return Err(PeerError::Token);
    }
    if text.contains(RECOVERY_PREFIX) {
        return Err(PeerError::RecoveryKey);
    }

    let (host, port) = split(part)?;
    let Some(ip) = parse_ip(host) else {
        return Ok(None);
    };

    if is_link_local(ip) {
        return Err(PeerError::NoInterface(text.to_owned(), ip));
    }
    usable::server(ip)?;

    Ok(Some(resolved(text, ip, port, our_port)))
}

/// Splits a link-local address from the name or index of its interface: `fe80::1%eth0` (RFC 4007
/// section 11). Such a peer is resolved like a host name, because the interface may appear later.
fn split_zone(host: &str) -> Option<(Ipv6Addr, &str)> {
    let (ip, interface) = host.split_once('%')?;
    let ip = ip.parse().ok().filter(Ipv6Addr::is_unicast_link_local)?;
    Some((ip, interface))
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

fn resolved(text: &str, ip: IpAddr, port: Option<u16>, our_port: u16) -> ResolvedPeer {
    ResolvedPeer {
        text: text.to_owned(),
        addr: SocketAddr::new(ip, port.unwrap_or(our_port)),
        port_given: port.is_some(),
    }
}

/// Resolves a host name for the first time. `from` is the address from which this host dials, if
/// given.
///
/// # Errors
/// Fails if the text is invalid, or the name has no address.
pub async fn resolve(
    text: &str,
    our_port: u16,
    from: Option<IpAddr>,
) -> Result<ResolvedPeer, PeerError> {
    let found = candidates(text, our_port, from, FIRST_LOOKUP_TIMEOUT).await?;
    let fastest = first_to_answer(&found, None, from).await;

    fastest
        .or(found.into_iter().next())
        .ok_or_else(|| PeerError::Unresolved {
            host: text.to_owned(),
            why: "no address found".to_owned(),
        })
}

/// Resolves a peer's name again, and returns a new address if the name no longer resolves to
/// `known` or another of its addresses answers sooner (wire.md 12.6). Returns `None` if `known` is
/// still the best address, or the name cannot be resolved.
pub async fn resolve_again(
    text: &str,
    known: SocketAddr,
    our_port: u16,
    from: Option<IpAddr>,
) -> Option<ResolvedPeer> {
    let found = candidates(text, our_port, from, LOOKUP_TIMEOUT)
        .await
        .ok()?;

    let peer = match first_to_answer(&found, Some(known), from).await {
        Some(peer) => peer,
        None if found.iter().any(|peer| peer.addr == known) => return None,
        None => found.into_iter().next()?,
    };

    (peer.addr != known).then_some(peer)
}

/// Returns all addresses of a peer. A name that cannot be resolved is an error only if the peer has
/// no other address.
async fn candidates(
    text: &str,
    our_port: u16,
    from: Option<IpAddr>,
    limit: Duration,
) -> Result<Vec<ResolvedPeer>, PeerError> {
    let mut all: Vec<ResolvedPeer> = Vec::new();
    let mut failure = None;

    for part in text.split(',') {
        let (host, port) = split(part)?;
        match addresses_of_host(host, port.unwrap_or(our_port), from, limit).await {
            Ok(found) => all.extend(found.into_iter().map(|addr| ResolvedPeer {
                text: text.to_owned(),
                addr,
                port_given: port.is_some(),
            })),
            Err(error) => failure = Some(error),
        }
    }

    match failure {
        Some(error) if all.is_empty() => Err(error),
        _ => Ok(all),
    }
}

async fn addresses_of_host(
    host: &str,
    port: u16,
    from: Option<IpAddr>,
    limit: Duration,
) -> Result<Vec<SocketAddr>, PeerError> {
    if let Some((ip, interface)) = split_zone(host) {
        // Look the index up each time, because it changes when the interface is recreated.
        let zone = interface.parse().or_else(|_| if_nametoindex(interface));
        let zone =
            zone.map_err(|_| unresolved(host, format!("this host has no interface {interface}")))?;
        return Ok(vec![SocketAddrV6::new(ip, port, 0, zone).into()]);
    }

    let found = tokio::time::timeout(limit, lookup(host, from))
        .await
        .map_err(|_| unresolved(host, "the name servers do not answer".to_owned()))?
        .map_err(|error| unresolved(host, error.to_string()))?;

    Ok(found
        .into_iter()
        .map(|ip| SocketAddr::new(ip, port))
        .collect())
}

fn unresolved(host: &str, why: String) -> PeerError {
    PeerError::Unresolved {
        host: host.to_owned(),
        why,
    }
}

/// Returns the addresses of a name that can be dialled from the address `from`, in the order in
/// which the C library recommends them (RFC 6724).
async fn lookup(host: &str, from: Option<IpAddr>) -> std::io::Result<Vec<IpAddr>> {
    let found = tokio::net::lookup_host((host, 0)).await?;

    let mut addresses: Vec<IpAddr> = Vec::new();
    for ip in found.map(|address| address.ip().to_canonical()) {
        let is_dialable =
            !is_link_local(ip) && from.is_none_or(|from| from.is_ipv4() == ip.is_ipv4());
        if is_dialable && !addresses.contains(&ip) {
            addresses.push(ip);
        }
    }

    Ok(addresses)
}

/// Dials the addresses in quick succession, and returns the first that accepts a connection (RFC
/// 8305). Returns `None` if none accepts, or if there are fewer than two to choose from.
///
/// IPv6 is tried before IPv4. `known` is tried first of all, so that a name server that rotates its
/// answers doesn't change the peer's address at each lookup.
async fn first_to_answer(
    found: &[ResolvedPeer],
    known: Option<SocketAddr>,
    from: Option<IpAddr>,
) -> Option<ResolvedPeer> {
    if found.len() < 2 {
        return None;
    }

    let mut ordered = found.to_vec();
    ordered.sort_by_key(|peer| (Some(peer.addr) != known, peer.addr.is_ipv4()));
    ordered.truncate(MAX_ADDRESSES);

    let mut attempts = JoinSet::new();
    for peer in ordered {
        attempts.spawn(async move {
            let stream = transport::dial(peer.addr, from).await.ok()?;
            // Another site may use the same private subnet, so this host may have the peer's
            // address itself. Ignore such a connection.
            let is_own =
                stream.local_addr().ok()?.ip() == peer.addr.ip() && !peer.addr.ip().is_loopback();
            (!is_own).then_some(peer)
        });

        // Give this attempt a head start. If an attempt fails, the next one starts immediately.
        if let Ok(Some(Ok(Some(peer)))) =
            tokio::time::timeout(ATTEMPT_DELAY, attempts.join_next()).await
        {
            return Some(peer);
        }
    }

    while let Some(attempt) = attempts.join_next().await {
        if let Ok(Some(peer)) = attempt {
            return Some(peer);
        }
    }

    None
}

/// Splits `host[:port]`. Port 0 counts as no port.
fn split(text: &str) -> Result<(&str, Option<u16>), PeerError> {
    let invalid = || PeerError::Invalid(text.to_owned());
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (host, rest) = rest.split_once(']').ok_or_else(invalid)?;
            (host, rest.strip_prefix(':'))
        }
        None if parse_ip(text).is_some() || split_zone(text).is_some() => (text, None),
        None if text.matches(':').count() > 1 => {
            return Err(PeerError::TooManyColons(text.to_owned()));
        }
        None => match text.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        },
    };

    if host.is_empty() || host.contains(char::is_whitespace) {
        return Err(invalid());
    }

    let port = port
        .map(str::parse::<u16>)
        .transpose()
        .map_err(|_| invalid())?;
    Ok((host, port.filter(|port| *port != 0)))
}
