//! Name resolution for the destination of `ping` and `policy check`. The result depends on the
//! source's networks, links, search list and `/etc/hosts`, so the lookup runs in that container.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures_util::{StreamExt as _, stream};
use weave_inspect::messages::{
    ClusterView, Container, Found, Kind, Outcome, Probe, RunProbe, Test,
};
use weave_types::hostname::Hostname;

use super::{TIMEOUT, call};
use crate::client::DaemonClient;
use crate::note;
use crate::terminal::with_progress;

/// Number of hosts that are asked at once.
const CONCURRENCY: usize = 4;

/// What the name of a destination resolves to for a group of sources.
pub(super) struct ResolvedDestination {
    /// Name or address to test.
    pub(super) text: String,
    /// Containers that the name resolves to for these sources. If empty, `text` still has to be
    /// resolved like any other name on the command line.
    pub(super) servers: Vec<Container>,
}

impl ResolvedDestination {
    pub(super) fn literal(text: impl ToString) -> Self {
        Self {
            text: text.to_string(),
            servers: Vec::new(),
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        let [own, others] =
            [self, other].map(|meaning| meaning.servers.iter().map(|server| &server.addresses));
        self.text == other.text && own.eq(others)
    }
}

/// Groups `sources` by what the name `text` resolves to for them. Prints a note if the result isn't
/// what the user would expect.
pub(super) async fn group_by_meaning(
    client: &DaemonClient,
    view: &ClusterView,
    sources: Vec<Container>,
    text: &str,
) -> Vec<(ResolvedDestination, Vec<Container>)> {
    if !depends_on_source(view, text) {
        return vec![(ResolvedDestination::literal(text), sources)];
    }

    // Do one lookup per host. Replicas on the same host have the same DNS settings, but those on
    // different hosts may not, because Docker copies each host's search domains.
    let mut by_host = BTreeMap::<String, Vec<Container>>::new();
    for source in sources {
        by_host.entry(source.host.clone()).or_default().push(source);
    }

    let answers = stream::iter(by_host.into_values())
        .map(|replicas: Vec<Container>| async move {
            let result = match replicas.first() {
                Some(first) => look_up(client, view, first, text).await,
                None => None,
            };
            (result, replicas)
        })
        .buffered(CONCURRENCY);
    let answers: Vec<_> = with_progress(Some("Looking up the name ..."), answers.collect()).await;

    let mut groups = Vec::<(ResolvedDestination, Vec<Container>)>::new();
    for (result, replicas) in answers {
        let (meaning, remark) = match result.zip(replicas.first()) {
            Some((result, source)) => interpret(view, source, text, result),
            None => (ResolvedDestination::literal(text), None),
        };

        if let Some((_, group)) = groups.iter_mut().find(|(known, _)| known.is_same(&meaning)) {
            group.extend(replicas);
            continue;
        }

        if let Some(remark) = remark {
            note(&format!("NOTE: {remark}"));
        }
        groups.push((meaning, replicas));
    }

    groups
}

/// Returns whether `text` is a name that the source container would resolve through DNS. Names of
/// weave hosts, and all names in Kubernetes, are resolved by other rules.
fn depends_on_source(view: &ClusterView, text: &str) -> bool {
    let is_name = text.parse::<Hostname>().is_ok() && text.parse::<IpAddr>().is_err();
    let is_host = view.host_called(text).is_some() && view.containers_called(text).is_empty();
    is_name && !is_host && view.kubernetes.is_none()
}

/// Asks the host of `source` to resolve a name as that container would. Returns the result or the
/// reason for the failure, or `None` if the lookup couldn't be attempted.
async fn look_up(
    client: &DaemonClient,
    view: &ClusterView,
    source: &Container,
    text: &str,
) -> Option<Result<Found, String>> {
    if source.end.kind != Kind::Container {
        return None;
    }

    let host = view.hosts.iter().find(|host| host.name == source.host)?;
    let request = RunProbe {
        peer: host.peer.clone(),
        probe: Probe {
            address: *source.addresses.first()?,
            test: Test::DryRunLookup(text.to_owned()),
        },
    };

    match call(client, &request, TIMEOUT).await {
        Ok(Outcome::Found(found)) => Some(Ok(found)),
        Ok(Outcome::Unreachable(why)) => Some(Err(why)),
        // The host allows no inspection, or the source has no process.
        Ok(_) => None,
        Err(failure) => {
            note(&format!(
                "NOTE: cannot tell how {} looks up {text}: {}",
                source.end, failure.text
            ));
            None
        }
    }
}

/// Turns the result of a lookup into the destination to test. Also returns a note for the user if
/// that isn't the destination they would expect.
fn interpret(
    view: &ClusterView,
    source: &Container,
    text: &str,
    result: Result<Found, String>,
) -> (ResolvedDestination, Option<String>) {
    let who = format!("{} on {}", source.end, source.host);
    let namesakes = view.containers_called(text);
    let found = result.as_ref().ok();

    let Some((found, address)) =
        found.and_then(|found| Some((found, found.addresses.iter().min()?)))
    else {
        let why = result.err().map(|why| format!(" ({why})"));
        let remark = match view.resolve(text, Some(&source.end.namespace)).as_deref() {
            Ok([server, ..]) => Some(format!(
                "programs in {who} can't look up {text}{}, so this tests {} by its address.",
                why.unwrap_or_default(),
                server.end.folded()
            )),
            // For a name with dots, the test itself reports the failed lookup, so no note is
            // needed.
            _ if text.contains('.') => None,
            _ => why.map(|why| format!("{who} can't look up {text}{why}.")),
        };
        return (ResolvedDestination::literal(text), remark);
    };

    let servers = view.containers_behind(text, &found.addresses);
    if !servers.is_empty() {
        let text = text.to_owned();
        return (ResolvedDestination { text, servers }, None);
    }

    let is_as_written = found
        .name
        .as_ref()
        .is_none_or(|name| name.eq_ignore_ascii_case(text.trim_end_matches('.')));
    if namesakes.is_empty() && is_as_written {
        return (ResolvedDestination::literal(text), None);
    }

    let meaning = match found.name.as_ref().filter(|name| name.contains('.')) {
        Some(name) => ResolvedDestination::literal(format!("{name}.")),
        None => ResolvedDestination::literal(address),
    };
    if meaning.text.eq_ignore_ascii_case(text) {
        return (meaning, None);
    }

    let mut remark = format!(
        "for {who}, {text} means {}.",
        meaning.text.trim_end_matches('.')
    );
    if let Some(Container { end, .. }) = namesakes.first() {
        remark += &format!(
            " To test a container of that name instead, write {}/{}.",
            end.namespace, end.name
        );
    }

    (meaning, Some(remark))
}
