//! The summary that `weave launch` prints once the daemon has started. `describe` turns the report
//! into a `JoinSummary`: whether the host has joined, over which paths, what is wrong, and what to
//! do next. It reuses some of `doctor`'s checks, with shorter wording.

use std::collections::BTreeMap;

use weave_api_types::{Connection, OverlayInUse, Report, State};
use weave_types::connection::ErrorKind;
use weave_types::fallback::Fallback;

use super::{
    CheckInput, Finding, FindingCode, HostFacts, Severity, connections, hosts, list, ring,
};

/// Findings of `doctor` that [`unreached`] replaces by shorter ones.
const UNREACHED: [FindingCode; 2] = [FindingCode::TargetUnreachable, FindingCode::PeersLost];

/// Maximum number of problems in the text; `doctor` shows all.
const MAX_PROBLEMS: usize = 3;

/// State of a host that has just been launched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinSummary {
    /// Whether waiting longer is unlikely to change the text.
    pub is_settled: bool,
    /// Whether traffic flows to another host.
    pub has_joined: bool,
    /// Lines about hosts, path and encryption, or about what is wrong, and the next step.
    pub text: String,
}

/// Describes the connections of a new daemon.
#[must_use]
pub fn describe(report: &Report, facts: &HostFacts) -> JoinSummary {
    let router = &report.router;
    let view = CheckInput::new(report, facts);

    let (established, one_way): (Vec<_>, Vec<_>) =
        in_state(report, State::Established).partition(|connection| is_mutual(report, connection));
    let pending = [in_state(report, State::Pending).collect(), one_way].concat();
    let problems = problems(&view, &pending, &established);
    let is_alone = router.connections.is_empty() && router.targets.is_empty();

    let name = &router.nick_name;
    let members = report
        .cluster
        .as_ref()
        .map_or(0, |cluster| cluster.hosts.len());
    let mut lines = vec![match established.len() {
        0 if is_alone && members > 1 => {
            format!("weave runs on {name}, which is a member, but not connected yet.")
        }
        0 if is_alone => format!("weave runs on {name}, the only host so far."),
        0 => format!("weave runs on {name}, but has not joined a cluster. It keeps trying."),
        _ => format!("Joined: {name} is one of {} hosts.", router.peers.len()),
    }];
    for ((path, reason), hosts) in paths(&established) {
        lines.push(format!("  Path:       {path} to {}", list(&hosts)));
        let hint = "'weave doctor' explains what to do if this persists";
        lines.extend(
            reason.map(|reason| format!("              because {reason}\n              {hint}")),
        );
    }

    lines.push(format!(
        "  Encryption: {}",
        encryption(report, &established)
    ));

    for problem in problems.iter().take(MAX_PROBLEMS) {
        let why = Some(problem.why).filter(|why| !why.is_empty());
        lines.push(format!("  Problem:    {}", problem.what));
        lines.extend(why.map(|why| format!("              {why}")));
        lines.extend(
            problem
                .run
                .first()
                .map(|step| format!("  To do:      {step}")),
        );
    }

    let cluster = report.cluster.as_ref();
    let own = cluster.and_then(|cluster| cluster.hosts.iter().find(|host| host.key == cluster.key));
    let scope = own.map(|host| host.projects.as_slice()).unwrap_or_default();
    if !scope.is_empty() {
        lines.push(format!(
            "  Scope:      {}; other hosts ignore the names and labels of other projects",
            scope.join(", ")
        ));
    }

    let next = next_step(report, !problems.is_empty(), established.len(), scope);
    lines.push(next);

    let is_changing = in_state(report, State::Connecting).next().is_some()
        || !pending.is_empty()
        || established
            .iter()
            .any(|connection| may_become_faster(connection));
    JoinSummary {
        has_joined: !established.is_empty(),
        is_settled: !is_changing
            && (is_alone || !problems.is_empty() || router.peers.len() > established.len().max(1)),
        text: lines.join("\n") + "\n",
    }
}

/// Returns the line that suggests what to do next. `scope` lists the projects that this host is
/// limited to, if any.
fn next_step(report: &Report, has_problems: bool, established: usize, scope: &[String]) -> String {
    match established {
        _ if has_problems => "Next: 'weave doctor' checks again, and lists all problems.".to_owned(),
        0 if report.cluster.as_ref().is_some_and(|cluster| cluster.hosts.len() > 1) => {
            "Next: run 'weave connect ADDRESS' on this host or on another, with the address of the other one.".to_owned()
        }
        0 if report.cluster.is_some() => {
            "Next: 'weave invite' prints the command that adds another host.".to_owned()
        }
        0 if report.router.encryption => {
            "Next: on another host, run 'weave launch --password-file FILE ADDRESS_OF_THIS_HOST'.".to_owned()
        }
        0 => "Next: any host on a private network can join this cluster. To restrict access, run 'weave stop' and 'weave init'."
            .to_owned(),
        _ if !scope.is_empty() => {
            "Next: in a Compose project of the scope, run 'weave compose setup'.".to_owned()
        }
        // A running proxy shows that Docker is present on this host.
        _ if report.plugin.is_some() && report.proxy.is_some() => {
            "Next: docker run --net=weave --name NAME IMAGE".to_owned()
        }
        _ => "Next: weave attach CONTAINER".to_owned(),
    }
}

fn in_state(report: &Report, state: State) -> impl Iterator<Item = &Connection> {
    report
        .router
        .connections
        .iter()
        .filter(move |connection| connection.state == state)
}

/// Returns the problems of the connections. `pending` lists the connections that carry no traffic
/// yet.
fn problems(
    view: &CheckInput<'_>,
    pending: &[&Connection],
    established: &[&Connection],
) -> Vec<Finding> {
    let has_joined = !established.is_empty();
    let router = &view.report.router;
    let mut problems = [
        hosts::check(view),
        connections::check(view),
        ring::check(view),
    ]
    .concat();
    problems.retain(|finding| {
        finding.severity != Severity::Note && !finding.temporary && !UNREACHED.contains(&finding.id)
    });

    for finding in problems
        .iter_mut()
        .filter(|finding| finding.id == FindingCode::PasswordDiffers)
    {
        // Leave the error text out, because the finding's `why` says the same in fewer words.
        let address = list(&finding.subjects);
        finding.what = format!("{address} does not accept this host");
        finding.run = vec![
            "run 'weave stop', and launch again with the password of the other hosts".to_owned(),
        ];
    }

    // Once a host has joined an encrypted cluster, only report the targets that the user gave.
    // Discovered hosts may be behind NAT, and aren't expected to accept connections.
    problems.extend(
        router
            .connections
            .iter()
            .filter(|connection| {
                !(has_joined && router.encryption) || view.target(&connection.address).is_some()
            })
            .filter_map(unreached),
    );

    if !has_joined && problems.is_empty() {
        for (connection, attempt) in router.attempts() {
            let what = format!("{}: {}", connection.address, attempt.error);
            if attempt.code != ErrorKind::Ourself {
                problems.push(Finding::problem(FindingCode::TargetUnreachable, what));
            }
        }
    }

    problems.extend(pending.iter().map(|connection| {
        let address = &connection.address;
        let what =
            format!("{address} answers over TCP, but container traffic does not get through");
        Finding::problem(FindingCode::ConnectionPending, what)
            .run(connections::allow_udp(router.port, [*connection]))
    }));

    problems
}

/// Returns whether the remote host also reports the connection as established.
fn is_mutual(report: &Report, connection: &Connection) -> bool {
    let name = connection.remote.as_ref().map(|remote| &remote.name);
    report
        .router
        .peers
        .iter()
        .filter(|peer| Some(&peer.name) == name)
        .flat_map(|peer| &peer.connections)
        .any(|back| back.name == report.router.name && back.established)
}

/// Explains a connection attempt that failed before the handshake began.
fn unreached(connection: &Connection) -> Option<Finding> {
    let (host, port) = connection.address.rsplit_once(':')?;
    let error = connection.attempt.as_ref().map(|attempt| attempt.code);

    let (what, step) = if error == Some(ErrorKind::Refused) {
        (
            format!("{host} refuses connections at TCP port {port}"),
            format!("start weave on that host, or allow TCP {port} in its firewall"),
        )
    } else if error == Some(ErrorKind::Unreachable) || connection.state == State::Connecting {
        (
            format!("{host} does not answer at TCP port {port}"),
            format!("check the address, and allow TCP {port} in the firewalls between the hosts"),
        )
    } else {
        return None;
    };

    Some(Finding::problem(FindingCode::TargetUnreachable, what).run(step))
}

/// Returns whether a connection is on sleeve only because the fast path has not answered yet.
fn may_become_faster(connection: &Connection) -> bool {
    let remote = connection.remote.as_ref();
    let reason = remote.and_then(|remote| remote.fallback.as_ref());
    connection.is_on_sleeve() && reason.is_none_or(Fallback::is_initial)
}

/// Groups the neighbours' names by the path in use, and by the reason why it isn't the fast path.
fn paths<'a>(
    established: &[&'a Connection],
) -> BTreeMap<(&'static str, Option<&'a Fallback>), Vec<String>> {
    let mut paths: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for remote in established
        .iter()
        .filter_map(|connection| connection.remote.as_ref())
    {
        let path = match remote.overlay {
            OverlayInUse::Sleeve => "sleeve (in userspace, slower)",
            _ => "fast path (in the kernel)",
        };
        let names = paths.entry((path, remote.fallback.as_ref())).or_default();
        names.push(remote.nick_name.clone());
    }
    paths
}

fn encryption(report: &Report, established: &[&Connection]) -> String {
    let plain: Vec<_> = established
        .iter()
        .filter(|connection| !connection.is_encrypted())
        .flat_map(|connection| &connection.remote)
        .map(|remote| remote.nick_name.clone())
        .collect();

    let port = report.router.port;
    if !report.router.encryption {
        format!(
            "none. Without a password, any machine on a private network that reaches TCP {port} can join"
        )
    } else if plain.is_empty() {
        "on".to_owned()
    } else {
        format!("on, except to hosts in trusted subnets: {}", list(&plain))
    }
}
