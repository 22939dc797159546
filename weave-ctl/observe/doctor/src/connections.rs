//! Checks for connections that fail: peers that don't answer, handshakes that are refused, and
//! connections on which no overlay works. A *target* is a peer that the user gave to `weave launch`
//! or `weave connect`, as opposed to one that was discovered through other peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_api_types::{Connection, ConnectionAttempt, State};
use weave_types::connection::ErrorKind;

use super::ring::CHECK_THIS_HOST;
use super::{CheckInput, Finding, FindingCode, Fix, Severity, list, seconds};

/// Time in seconds after which a connection without a working overlay is reported.
const MAX_PENDING: u64 = 2;

/// Targets that don't answer, grouped by the error and by the peer that last answered at their
/// address. Each group maps a target's address to its description.
type UnreachedTargets<'a> = BTreeMap<(&'a str, Option<&'a str>), BTreeMap<&'a str, String>>;

/// Discovered peers that no longer answer at their last address.
struct LostPeers<'a> {
    /// Address and error of each failed attempt.
    attempts: Vec<String>,
    /// Name of each peer, or its address if the name is unknown.
    peers: BTreeSet<&'a String>,
}

impl CheckInput<'_> {
    /// Returns the target that resolves to `address`, as the user wrote it. Returns `None` for a
    /// peer that was discovered.
    pub(super) fn target(&self, address: &str) -> Option<String> {
        let dialled: SocketAddr = address.parse().ok()?;

        self.report
            .router
            .targets
            .iter()
            .find(|target| {
                target
                    .split(',')
                    .any(|part| self.resolves_to(part, dialled))
            })
            .cloned()
    }

    /// Returns whether one address of a target, given as `HOST` or `HOST:PORT`, resolves to
    /// `dialled`.
    fn resolves_to(&self, target: &str, dialled: SocketAddr) -> bool {
        if let Ok(address) = target.parse::<SocketAddr>() {
            return address == dialled;
        }

        let (host, port) = match target.rsplit_once(':') {
            Some((host, port)) if !host.contains(':') => (host, port.parse().ok()),
            _ => (target, Some(self.report.router.port)),
        };
        let found = self.facts.resolved.get(host).cloned();
        let ips = host.parse::<IpAddr>().map(|ip| vec![ip]).ok().or(found);

        port == Some(dialled.port()) && ips.is_some_and(|ips| ips.contains(&dialled.ip()))
    }
}

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let router = &view.report.router;
    let mut found = Vec::new();

    let mut unreached = UnreachedTargets::new();
    for connection in &router.connections {
        if let Some(attempt) = &connection.attempt {
            if is_refusal(attempt) {
                found.extend(refusal(view, connection, attempt));
            } else if view.target(&connection.address).is_some() {
                // Only report targets here. The topology check reports discovered peers.
                let next = match attempt.retry_seconds {
                    Some(wait) => format!("{} (next try in {})", connection.address, seconds(wait)),
                    None => connection.address.clone(),
                };
                unreached
                    .entry((&attempt.error, attempt.peer.as_deref()))
                    .or_default()
                    .insert(&connection.address, next);
            }
        }
        found.extend(without_overlay(view, connection));
    }

    broken_indirect_paths(view, &mut found);
    password_change(view, &mut found);
    unresolved_targets(view, &mut found);

    let lost = find_lost_peers(view);
    let has_lost_peers = !lost.attempts.is_empty();
    report_lost_peers(view, lost, &unreached, &mut found);
    unreached_targets(view, unreached, has_lost_peers, &mut found);

    found
}

/// Reports peers without a TCP connection to which no overlay works.
fn broken_indirect_paths(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    for peer in &view.report.router.indirect_peers {
        let Some(why) = &peer.failure else { continue };
        let name = view.names.display(&peer.name);
        found.push(
            Finding::problem(
                FindingCode::PathBroken,
                format!("no overlay works between this host and {name}: {why}"),
            )
            .about([&peer.name])
            .why("container traffic gets through neither directly nor through a relay")
            .run("weave status paths, on both hosts"),
        );
    }
}

/// Reports a password change that has not been finished.
fn password_change(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    if let Some(change) = &view.report.router.password_change {
        let finding = Finding::warning(
            FindingCode::PasswordChange,
            "the password of the cluster is being changed",
        )
        .why("the previous password remains valid until the change is finished on every host");
        found.push(change.steps().into_iter().fold(finding, Finding::run));
    }
}

/// Reports targets whose names can't be resolved.
fn unresolved_targets(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    for (target, why) in &view.report.router.unresolved {
        let Some(why) = why else { continue };
        found.push(
            Finding::warning(FindingCode::TargetUnresolved, why.clone())
                .why("this host cannot connect to a peer that was given by name; it looks the name up again from time to time")
                .run("add the name to DNS or /etc/hosts, or give an IPv4 address: weave connect ADDR")
                .run(format!(
                    "weave forget {target}, if this peer is not needed any more"
                )),
        );
    }
}

/// Finds the discovered peers that don't answer, except those that are expected to be absent.
fn find_lost_peers<'a>(view: &CheckInput<'a>) -> LostPeers<'a> {
    let mut attempts = Vec::new();
    let mut peers = BTreeSet::new();

    for (connection, attempt) in view.report.router.attempts() {
        let may_be_absent = attempt
            .peer
            .as_ref()
            .is_some_and(|peer| view.may_be_absent(peer));
        if !is_refusal(attempt) && !may_be_absent && view.target(&connection.address).is_none() {
            attempts.push(format!("{}: {}", connection.address, attempt.error));
            peers.insert(attempt.peer.as_ref().unwrap_or(&connection.address));
        }
    }

    LostPeers { attempts, peers }
}

/// Reports lost peers: as a problem if this host has no connection left, and otherwise as a note.
fn report_lost_peers(
    view: &CheckInput<'_>,
    lost: LostPeers<'_>,
    unreached: &UnreachedTargets<'_>,
    found: &mut Vec<Finding>,
) {
    let router = &view.report.router;
    let LostPeers { attempts, peers } = lost;
    if attempts.is_empty() {
        return;
    }

    if !router.has_connection() {
        let what = format!("no peer answers at its last address: {}", list(&attempts));
        let lost = Finding::problem(FindingCode::PeersLost, what)
            .why("this host has lost all its peers, and keeps trying to reach them");
        found.push(if unreached.is_empty() {
            lost.run(CHECK_THIS_HOST)
                .run("check that weave runs on those hosts, and that this host can reach them over the network")
                .run("weave connect ADDR, if they have new addresses")
                .run(format!("only if a host is gone for good: {}", view.removal_command()))
        } else {
            lost.run("fix target-unreachable first: hosts behind NAT may need that host to find each other, or to relay")
        });
    }

    // If some peer in the topology isn't connected directly, the topology check reports that
    // instead.
    if view.remotes().next().is_some() && view.remotes().count() + 1 >= router.peers.len() {
        // This is only a note, because hosts may leave for good, and peers may report addresses
        // that only they can reach.
        let what = format!(
            "peers that this host has learnt of do not answer: {}",
            list(&attempts)
        );
        found.push(
            Finding::note(FindingCode::PeerNotAnswering, what)
                .about(peers)
                .run(format!(
                    "if one will not return: {}",
                    view.removal_command()
                ))
                .temporary(),
        );
    }
}

/// Reports the targets that don't answer, with one finding for each error and peer.
fn unreached_targets(
    view: &CheckInput<'_>,
    unreached: UnreachedTargets<'_>,
    has_lost_peers: bool,
    found: &mut Vec<Finding>,
) {
    // A target that has never answered may simply not be set up yet. So it is only a problem if
    // this host used to have peers and now has none.
    let has_had_peers = has_lost_peers || unreached.keys().any(|(_, peer)| peer.is_some());
    let severity = if has_had_peers && !view.report.router.has_connection() {
        Severity::Problem
    } else {
        Severity::Warning
    };

    for ((error, peer), targets) in unreached {
        let subjects = match peer {
            Some(peer) => vec![peer],
            None => targets.keys().copied().collect(),
        };
        let shown = list(&targets.values().cloned().collect::<Vec<_>>());
        let given: BTreeSet<String> = targets
            .keys()
            .filter_map(|address| view.target(address))
            .collect();
        let given: Vec<String> = given.into_iter().collect();

        found.push(
            Finding::new(severity, FindingCode::TargetUnreachable, format!("{shown}: {error}"))
                .about(subjects)
                .why("this host cannot connect to a peer that was given at its start or to 'weave connect'")
                .run("start weave on that host, or allow TCP connections to it in the firewalls")
                .run(format!("weave forget {}, if it will not return", given.join(" "))),
        );
    }
}

/// Finding about a connection on which no overlay works.
fn without_overlay(view: &CheckInput<'_>, connection: &Connection) -> Option<Finding> {
    if connection.state != State::Pending {
        return None;
    }
    let remote = connection.remote.as_ref()?;

    let ends = format!(
        "this host and {} ({})",
        view.names.display(&remote.name),
        connection.address
    );

    let finding = match &remote.failure {
        Some(why) => Finding::problem(
            FindingCode::PathBroken,
            format!("no overlay works between {ends}: {why}"),
        )
        .why("container traffic does not get through, unless only the peer's daemon hangs"),
        None if remote.overlay_seconds >= MAX_PENDING => {
            let time = seconds(remote.overlay_seconds);
            let reason = remote.fallback.as_ref().map(ToString::to_string);
            let reason = reason
                .as_deref()
                .unwrap_or("no heartbeat has been answered");
            let what = format!("no overlay has worked between {ends} for {time}: {reason}");
            Finding::problem(FindingCode::ConnectionPending, what)
                .why("the hosts are connected over TCP, but container traffic does not get through")
        }
        None => return None,
    };

    Some(
        finding
            .about([&remote.name])
            .run(allow_udp(view.report.router.port, [connection])),
    )
}

/// Returns the advice to open the UDP ports that these connections need. `own` is this host's port.
pub(super) fn allow_udp<'a>(
    own: u16,
    connections: impl IntoIterator<Item = &'a Connection>,
) -> String {
    // On the fast path both ends use the port of the peer that was dialled (wire.md 8.2), so
    // outbound connections need the remote's port as well.
    let ports: BTreeSet<u16> = connections
        .into_iter()
        .filter(|connection| connection.outbound)
        .filter_map(|connection| connection.address.rsplit_once(':')?.1.parse().ok())
        .chain([own])
        .collect();

    let pairs = ports
        .iter()
        .map(|port| format!("{port} and {}", port.wrapping_add(1)))
        .collect::<Vec<_>>()
        .join(", and ");
    format!("allow UDP {pairs} in the firewalls between the hosts, in both directions")
}

/// Returns whether the peer has answered, and one end has refused the connection for a known
/// reason.
fn is_refusal(attempt: &ConnectionAttempt) -> bool {
    !matches!(
        attempt.code,
        ErrorKind::Refused | ErrorKind::Unreachable | ErrorKind::Other
    )
}

/// Returns the finding about a refusal, unless that is harmless or another check reports it.
fn refusal(
    view: &CheckInput<'_>,
    connection: &Connection,
    attempt: &ConnectionAttempt,
) -> Option<Finding> {
    let address = &connection.address;
    let text = format!("{address}: {}", attempt.error);

    let finding = match attempt.code {
        ErrorKind::Ourself => {
            let target = view.target(address)?;
            Finding::note(
                FindingCode::TargetIsOurselves,
                format!("the target {target} is this host itself"),
            )
            .why("this is harmless; the daemon does not retry")
            .run(format!("weave forget {target}"))
            .fix(Fix::Forget { target })
        }
        ErrorKind::PeerHasNoPassword => password_differs(
            text,
            "this host was launched with a password, that peer without one",
        ),
        ErrorKind::PeerNeedsPassword => password_differs(
            text,
            "that peer was launched with a password, this host without one",
        ),
        ErrorKind::WrongPassword => password_differs(text, "the hosts have different passwords"),
        ErrorKind::Stranger => stranger(connection, attempt),
        ErrorKind::Limit => Finding::warning(FindingCode::ConnectionLimit, text)
            .why("traffic to that peer is relayed by other hosts, if possible")
            .run("weave options set --conn-limit COUNT (0 for no limit), on the host at its limit"),
        ErrorKind::NoCommonOverlay => Finding::problem(FindingCode::NoCommonOverlay, text)
            .why("one of the two cannot use the fast path, and the other cannot use sleeve")
            .run("weave status, on both hosts, shows why an overlay is missing"),
        ErrorKind::IncompatibleVersion => Finding::problem(FindingCode::IncompatibleVersion, text)
            .why("the two hosts cannot connect")
            .run("weave version --verbose, on both hosts; then upgrade the older one"),
        ErrorKind::NameCollision
        | ErrorKind::Duplicate
        | ErrorKind::Refused
        | ErrorKind::Unreachable
        | ErrorKind::Other => return None,
    };

    Some(finding.about([address]))
}

/// Explains the refusal of a public address, to the host that has refused or to the refused one.
fn stranger(connection: &Connection, attempt: &ConnectionAttempt) -> Finding {
    let Connection { address, .. } = connection;
    let why = "without a password or host keys, anyone on the internet could join";
    let keys = "or give the cluster host keys: 'weave reset', then 'weave init' and 'weave invite'";

    if connection.outbound {
        let what = format!("{address} refuses this host: {}", attempt.error);
        return Finding::problem(FindingCode::StrangerRefused, what)
            .why(why)
            .run(format!("weave connect ADDRESS_OF_THIS_HOST, on {address}"))
            .run(keys);
    }

    let ip = address.parse().map_or_else(
        |_| address.clone(),
        |address: SocketAddr| address.ip().to_string(),
    );
    Finding::warning(
        FindingCode::StrangerRefused,
        format!("a host was refused: {}", attempt.error),
    )
    .why(why)
    .run(format!("weave connect {ip}, if that host is yours"))
    .run(keys)
}

fn password_differs(what: String, why: &'static str) -> Finding {
    Finding::problem(FindingCode::PasswordDiffers, what)
        .why(why)
        .run("weave stop && weave launch --resume --password-file FILE, on the host with the wrong password; FILE has that of the others")
}
