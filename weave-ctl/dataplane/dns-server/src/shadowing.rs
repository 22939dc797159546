//! Prevents a container on another host from shadowing a name outside the cluster, for example by
//! calling itself `example.com`; see [`weave_names::search`].
//!
//! Only upstream servers know whether the outside name exists, so the first query waits for them.
//! `OutsideNames` caches the result for later queries, refreshes it in the background, and keeps it
//! while those servers are down.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use weave_api_types::Notice;
use weave_names::containers::DnsClient;
use weave_names::resolve::WantedName;
use weave_names::search::{OutsideName, SearchList};
use weave_names::zone::{self, Zone, ZoneAnswer};
use weave_policy::domains::NameRules;
use weave_process::problems;

use crate::upstream::Upstream;
use crate::wire::{self, DnsResponse, Transport, rcode};

/// Age at which a result is renewed.
const LIFETIME: Duration = Duration::from_secs(30);
/// Maximum time for which a query waits for the upstream servers. This is shorter than the timeout
/// of common resolvers.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of results of one server.
const MAX_NAMES: usize = 16_384;
/// Maximum number of names that one server checks at the same time. Each query may need one for
/// each search domain.
const MAX_CHECKS: usize = 32;

/// Result for one outside name.
struct OutsideNameCheck {
    exists: bool,
    checked: Instant,
    /// Whether a server has answered. If not, `exists` is a guess.
    is_confirmed: bool,
}

impl OutsideNameCheck {
    fn is_due(&self) -> bool {
        let lifetime = if self.is_confirmed { LIFETIME } else { TIMEOUT };

        self.checked.elapsed() > lifetime
    }
}

/// Outside names that compete with the answers to one query.
#[derive(Default)]
pub(crate) struct OutsideRivals {
    /// Whether any is known to exist.
    pub(crate) exists: bool,
    /// Names that have no recent result, and must be passed to [`OutsideNames::check`].
    pub(crate) unchecked: Vec<OutsideName>,
}

/// Cache that records which outside names exist, among those that the clients of one server may
/// have meant.
pub(crate) struct OutsideNames {
    /// Source of this host's search list; `None` if nothing is checked.
    host: Option<Arc<Upstream>>,
    known: Mutex<HashMap<OutsideName, OutsideNameCheck>>,
    checks: Semaphore,
}

impl Default for OutsideNames {
    fn default() -> Self {
        Self {
            host: None,
            known: Mutex::default(),
            checks: Semaphore::new(MAX_CHECKS),
        }
    }
}

impl OutsideNames {
    pub(crate) fn new(host: Arc<Upstream>) -> Self {
        Self {
            host: Some(host),
            ..Self::default()
        }
    }

    /// Returns the outside names that `answers` would shadow without permission: whether any of
    /// them is known to exist, and which still have to be checked.
    pub(crate) fn rivals(
        &self,
        zone: &Zone,
        wanted: WantedName<'_>,
        querier: DnsClient,
        rules: Option<&NameRules>,
        answers: &[ZoneAnswer],
    ) -> OutsideRivals {
        if self.host.is_none()
            || zone.members.is_none()
            || answers.iter().all(|answer| answer.local)
        {
            return OutsideRivals::default();
        }

        let mut names = self.hidden_names(zone, wanted, querier, answers);

        // Skip the names that the client's rules forbid. It cannot have meant them, and checking
        // them would leak them to an upstream server.
        if let Some(rules) = rules {
            names.retain(|outside| {
                rules.may_resolve(&outside.name) && rules.denial_of(&outside.name).is_none()
            });
        }

        let known = self.known.lock();
        let exists = names
            .iter()
            .filter_map(|name| known.get(name))
            .any(|result| result.exists);
        names.retain(|name| known.get(name).is_none_or(OutsideNameCheck::is_due));

        OutsideRivals {
            exists,
            unchecked: names,
        }
    }

    /// Returns the outside names that the querier's resolver would try if the zone did not answer.
    /// Only considers answers from hosts without a grant to shadow the name.
    fn hidden_names(
        &self,
        zone: &Zone,
        wanted: WantedName<'_>,
        querier: DnsClient,
        answers: &[ZoneAnswer],
    ) -> Vec<OutsideName> {
        let head = wire::text(wanted.head);
        let scope = zone.scope_of(querier);

        let ungranted: Vec<&ZoneAnswer> = answers
            .iter()
            .filter(|answer| !zone.may_hide(answer, &head, scope))
            .collect();
        if ungranted.is_empty() || !zone.has_exit(querier) || ends_in_compose_network(&head) {
            return Vec::new();
        }

        // Assume that a container which queries the host's address has the local domain in its
        // search list. It gets that from its host name, or from `attach`.
        let domain = wire::text(wanted.domain);
        let search = self.search_list(zone, querier);
        let searches_domain = search.domains.contains(&domain)
            || (querier != DnsClient::Host && !wanted.beside_docker);
        if (wanted.is_inside || querier == DnsClient::Host) && !searches_domain {
            return Vec::new();
        }

        let foreign: Vec<&ZoneAnswer> = ungranted
            .into_iter()
            .filter(|answer| Some(&answer.scope) != scope)
            .collect();
        let mut names = search.hidden_by(&head, &domain);

        if wanted.is_inside {
            names.extend(search.tried_last(&head));
        }

        // A single label is rarely an outside name, so it is sent upstream only for another
        // project's container.
        let is_on_shared_network = foreign.iter().any(|answer| answer.tags.network.is_some());
        if wanted.is_outside() || (is_on_shared_network && !head.contains('.')) {
            names.push(OutsideName::as_written(&head));
        }

        // Decide what to assume if no upstream server answers. A project keeps its own names, but a
        // dotted name from another project's scoped host, the least trusted kind, is presumed to
        // hide an outside name.
        let is_from_scoped_host = foreign
            .iter()
            .any(|answer| zone.is_from_scoped_host(answer));
        for outside in &mut names {
            let is_suspect =
                outside.is_presumed || (is_from_scoped_host && outside.name.contains('.'));
            outside.is_presumed = is_suspect && !foreign.is_empty();
        }

        names
    }

    /// Returns the addresses of this host's upstream servers, in their order.
    pub(crate) fn servers(&self) -> impl Iterator<Item = IpAddr> {
        self.host
            .iter()
            .flat_map(|host| host.servers())
            .map(|server| server.ip())
    }

    /// Returns the search list of a querier. If that is unknown, returns the host's domains,
    /// because container runtimes copy them.
    pub(crate) fn search_list(&self, zone: &Zone, querier: DnsClient) -> SearchList {
        if let Some(known) = zone.containers.search_list(querier) {
            return known.clone();
        }

        let mut search = self
            .host
            .as_deref()
            .map(Upstream::search_list)
            .unwrap_or_default();
        if querier != DnsClient::Host {
            search.ndots = None;
        }
        search
    }

    /// Asks the upstream servers for these names. Waits only for those without an earlier result.
    pub(crate) async fn check(self: &Arc<Self>, names: Vec<OutsideName>, upstream: &Arc<Upstream>) {
        let mut new = Vec::new();
        for name in names {
            let update = Arc::clone(self).update(name.clone(), Arc::clone(upstream));
            if let Some(known) = self.known.lock().get_mut(&name) {
                known.checked = Instant::now();
                tokio::spawn(update);
            } else {
                new.push(update);
            }
        }
        join_all(new).await;
    }

    async fn update(self: Arc<Self>, name: OutsideName, upstream: Arc<Upstream>) {
        let asked = Instant::now();
        // Acquire the permit before the timeout starts, so that queueing does not make a name count
        // as missing.
        let _permit = self.checks.acquire().await;
        if self
            .known
            .lock()
            .get(&name)
            .is_some_and(|known| known.checked > asked)
        {
            return;
        }

        let found = timeout(TIMEOUT, exists(&name, &upstream))
            .await
            .ok()
            .flatten();

        let mut known = self.known.lock();
        let earlier = known.get(&name).map(|known| known.exists);
        let exists = found.or(earlier).unwrap_or(name.is_presumed);
        if exists {
            problems::set_passing_notice(&name.name, Notice::NameWithheld(name.name.clone()));
        }
        if exists && earlier != Some(true) {
            tracing::warn!(
                outside_name = name.name,
                has_upstream_answered = found.is_some(),
                "ignoring a member's name that may hide an outside name; to prefer it, run 'weave grant HOST --domain NAME'"
            );
        }

        if earlier.is_none() && known.len() >= MAX_NAMES {
            known.clear();
        }
        let result = OutsideNameCheck {
            exists,
            checked: Instant::now(),
            is_confirmed: found.is_some(),
        };
        known.insert(name, result);
    }
}

/// Returns whether a name has the form `SERVICE.PROJECT_NETWORK`. No outside domain has an
/// underscore.
fn ends_in_compose_network(name: &str) -> bool {
    name.rsplit_once('.')
        .is_some_and(|(_, label)| label.contains('_'))
}

/// Returns whether a name has addresses of its own; `None` if no server answers. An answer proves
/// nothing if a made-up name beside it gets one too. It would override every name in the cluster.
async fn exists(name: &OutsideName, upstream: &Upstream) -> Option<bool> {
    if name.is_reserved() {
        return Some(true);
    }

    let own = addresses(&name.name, upstream).await?;
    if own.is_empty() {
        return Some(false);
    }

    let Some(domain) = name.wildcard_domain() else {
        return Some(true);
    };

    let unused = format!("weave-{:08x}.{domain}", rand::random::<u32>());
    // Some servers fail unknown names instead of denying them, which shows no wildcard either.
    let of_wildcard = addresses(&unused, upstream).await;
    Some(of_wildcard.is_none_or(|addresses| addresses.is_empty()))
}

/// Returns the IPv4 addresses of a name, or else its IPv6 addresses.
pub(crate) async fn addresses(name: &str, upstream: &Upstream) -> Option<BTreeSet<IpAddr>> {
    let name = zone::wire(name)?;
    for kind in [wire::A, wire::AAAA] {
        let query = wire::query(&name, kind, Some(wire::COMMON_UDP_SIZE));
        let mut response =
            DnsResponse::read(&upstream.query_servers(&query, Transport::Udp).await?)?;
        if response.flags & wire::TC != 0 {
            response = DnsResponse::read(&upstream.query_servers(&query, Transport::Tcp).await?)?;
        }

        match response.flags & wire::RCODE {
            rcode::OK if response.addresses.is_empty() => {}
            rcode::OK | rcode::NXDOMAIN => return Some(response.addresses.into_iter().collect()),
            _ => return None,
        }
    }
    Some(BTreeSet::new())
}
