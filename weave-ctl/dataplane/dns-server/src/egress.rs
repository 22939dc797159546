//! Queries of containers with egress rules (control.md 6.10).
//!
//! A response is delayed until the kernel allows the container to reach its addresses, so the first
//! packet to them is never denied. `DnsEgress` requests that with an `EgressOpening`. A sandbox is
//! a container that may only resolve the names in its rules. Its queries are stripped down to the
//! question before they go to an upstream server, so they cannot carry other data out.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::{mpsc, oneshot};
use weave_policy::domains::{Clients, NameResolution, NameRules};
use weave_types::hostname::strip_domain;

use crate::answer::{QueryVerdict, put_error, put_servfail};
use crate::clients::{DnsClientTable, RestrictedClient};
use crate::dry_run::DryRuns;
use crate::lookups::{QueryFate, RecentLookups};
use crate::wire::{self, DnsResponse, Query, rcode};

/// Maximum time for which a response waits for its addresses to be allowed in the kernel.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Request to let a container reach the addresses of an answer.
#[derive(Debug)]
pub struct EgressOpening {
    /// An address of the container.
    pub client: IpAddr,
    /// The addresses in the answer, each with the name that resolved to it.
    pub resolved: Vec<NameResolution>,
    /// Time for which the container may cache them.
    pub ttl: Duration,
    done: oneshot::Sender<()>,
}

impl EgressOpening {
    /// Lets the delayed response go to the client if `result` is `Ok`, and otherwise fails the
    /// query.
    pub fn finish(self, result: Result<(), String>) {
        match result {
            Ok(()) => drop(self.done.send(())),
            Err(error) => {
                tracing::warn!(%error, client = %self.client, "cannot allow the addresses of a name")
            }
        }
    }
}

impl RestrictedClient {
    /// Returns whether a query that has passed [`DnsEgress::screen`] may go to an upstream server.
    pub(crate) fn may_forward(&self, message: &[u8]) -> bool {
        let question = Query::read(message).ok().and_then(|query| query.question);
        let name = question
            .map(|question| wire::text(question.name))
            .unwrap_or_default();
        self.synonym.is_none() && self.rules.denial_of(&name).is_none()
    }
}

/// State that all servers of a host share.
pub(crate) struct DnsEgress {
    /// Local domain in lower case, without a final dot.
    pub(crate) domain: String,
    clients: RwLock<DnsClientTable>,
    pub(crate) opener: OnceLock<mpsc::UnboundedSender<EgressOpening>>,
    pub(crate) lookups: RecentLookups,
    pub(crate) dry_runs: DryRuns,
}

impl DnsEgress {
    pub(crate) fn new(domain: String, awaits_policy: bool) -> Self {
        Self {
            domain,
            clients: RwLock::new(DnsClientTable::new(awaits_policy)),
            opener: OnceLock::new(),
            lookups: RecentLookups::default(),
            dry_runs: DryRuns::default(),
        }
    }

    pub(crate) fn set_clients(&self, clients: Clients) {
        let mut table = self.clients.write();
        table.set(clients, Instant::now());
    }

    pub(crate) fn clients(&self) -> RwLockReadGuard<'_, DnsClientTable> {
        self.clients.read()
    }

    /// Returns the spellings under which a rule may list a name. A name with a single label is
    /// equivalent to the same label in the local domain.
    pub(crate) fn spellings(&self, name: String) -> Vec<String> {
        match strip_domain(&name, &self.domain) {
            Some(short) if !short.contains('.') => vec![short.to_owned(), name],
            None if !name.contains('.') => vec![format!("{name}.{}", self.domain), name],
            _ => vec![name],
        }
    }

    /// Checks a sandbox's query against the names in its rules. Returns the query stripped of
    /// everything but its question. `search` contains the client's search domains.
    ///
    /// # Errors
    /// Returns the response to send if the name is not listed. It is NXDOMAIN, so that the client's
    /// resolver continues with its next search domain.
    pub(crate) fn screen(
        &self,
        client: &mut RestrictedClient,
        search: &[String],
        message: &[u8],
        find_synonym: impl Fn(&Arc<NameRules>, &str) -> Option<String>,
    ) -> Result<Vec<u8>, Vec<u8>> {
        let query = Query::read(message)
            .ok()
            .filter(|query| query.header.flags & (wire::QR | wire::OPCODE) == 0);
        let Some(Query {
            header,
            question: Some(question),
            udp_size,
            ..
        }) = query
        else {
            return Err(Vec::new());
        };

        let name = wire::text(question.name);
        let is_listed = self.is_listed(&client.rules, &name);
        if !is_listed {
            client.synonym = find_synonym(&client.rules, &name);
        }
        if is_listed || client.synonym.is_some() {
            let mut plain = wire::query(question.name, question.kind, udp_size);
            plain.splice(..2, header.id.to_be_bytes());
            return Ok(plain);
        }

        let is_container = |name: &str| find_synonym(&client.rules, name).is_some();
        if !self.dry_runs.include(message)
            && let Some(missing) = self.missing_name(&client.rules, search, &name, is_container)
        {
            self.lookups
                .report(client.address, missing, QueryFate::Refused);
        }

        let mut response = Vec::new();
        put_error(message, rcode::NXDOMAIN, &mut response);
        Err(response)
    }

    fn is_listed(&self, rules: &NameRules, name: &str) -> bool {
        let spellings = self.spellings(name.to_owned());
        spellings.iter().any(|name| rules.may_resolve(name))
    }

    /// Returns the name that `weave flows` shows for a refused query. Returns `None` for queries
    /// that the application did not ask for, such as those that a resolver makes while trying its
    /// search domains for a listed name.
    fn missing_name<'a>(
        &self,
        rules: &NameRules,
        search: &[String],
        name: &'a str,
        is_container: impl Fn(&str) -> bool,
    ) -> Option<&'a str> {
        let domains = search.iter().chain([&self.domain]);
        let written = domains
            .filter_map(|domain| strip_domain(name, domain))
            .min_by_key(|head| head.len())
            .unwrap_or(name);

        let leads_to_listed_name = rules.listed_names().any(|listed| {
            search
                .iter()
                .any(|domain| strip_domain(listed, domain) == Some(written))
        });
        if strip_domain(written, "arpa").is_some() || leads_to_listed_name {
            return None;
        }
        if !self.is_listed(rules, written) {
            return Some(written);
        }

        // A container can choose its own search domains, so listing a short name does not allow
        // that name within them. Report the full name, which is what a rule would have to list.
        let needs_full_name = !written.contains('.') && !is_container(written);
        needs_full_name.then_some(name)
    }

    /// If a rule names the queried domain, asks for the addresses in the response to be allowed,
    /// and waits until they are. On failure, replaces the response with SERVFAIL.
    pub(crate) async fn open(
        &self,
        client: &RestrictedClient,
        verdict: QueryVerdict,
        request: &[u8],
        response: &mut Vec<u8>,
    ) {
        let Some((name, answer)) = self.read(request, response) else {
            return;
        };

        let names = self
            .spellings(name)
            .into_iter()
            .chain(client.synonym.clone())
            .filter(|name| client.rules.has(name))
            .filter(|name| {
                verdict != QueryVerdict::Local || !client.rules.has_as_outside(name, &self.domain)
            });
        let resolved: Vec<_> = names
            .flat_map(|name| resolutions(&name, &answer, verdict))
            .collect();
        if resolved.is_empty() {
            return;
        }

        let (done, is_done) = oneshot::channel();
        let opening = EgressOpening {
            client: client.address,
            resolved,
            ttl: Duration::from_secs(answer.ttl.into()),
            done,
        };

        let opened = async {
            // Queue at most one request per container, so that a busy container cannot starve the
            // others.
            let _turn = client.turn.lock().await;
            self.opener.get()?.send(opening).ok()?;
            is_done.await.ok()
        };
        let outcome = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
        if outcome.ok().flatten().is_none() {
            put_servfail(request, response);
        }
    }

    /// Remembers the addresses that an upstream server has given a container.
    pub(crate) fn record(&self, client: Option<IpAddr>, request: &[u8], response: &[u8]) {
        if let Some(client) = client
            && let Some((name, answer)) = self.read(request, response)
        {
            if answer.has_services {
                self.lookups.report(client, &name, QueryFate::Referred);
            }
            self.lookups
                .add(client, resolutions(&name, &answer, QueryVerdict::Forward));
        }
    }

    /// Returns the queried name and the parsed response. Returns `None` if the response contains
    /// neither addresses nor service records, or if the query belongs to a dry run.
    fn read(&self, request: &[u8], response: &[u8]) -> Option<(String, DnsResponse)> {
        if self.dry_runs.include(request) {
            return None;
        }

        let answer = DnsResponse::read(response)
            .filter(|answer| !answer.addresses.is_empty() || answer.has_services)?;
        Some((
            wire::text(Query::read(request).ok()?.question?.name),
            answer,
        ))
    }
}

pub(crate) fn resolutions(
    name: &str,
    answer: &DnsResponse,
    verdict: QueryVerdict,
) -> Vec<NameResolution> {
    answer
        .addresses
        .iter()
        .map(|address| NameResolution {
            address: address.to_canonical(),
            name: name.to_owned(),
            is_local: verdict == QueryVerdict::Local,
        })
        .collect()
}
