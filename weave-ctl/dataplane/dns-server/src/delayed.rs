//! Queries that cannot be answered at once. A query may have to wait for the zone to fill after
//! startup (see [`weave_names::gaps`]), for an upstream lookup that shows whether its name also
//! exists outside the cluster, for its client's egress rules, or for Docker's server.

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep};
use weave_names::containers::DnsClient;

use super::answer::{QueryVerdict, ResponseBuilder, put_error, put_servfail};
use super::client_networks::QueryArrival;
use super::clients::{QueryAdmission, RestrictedClient};
use super::server::DnsServerState;
use super::tcp::resolve_upstream;
use crate::wire::{DnsResponse, RCODE, rcode};

/// Maximum number of waiting UDP queries of one server. Further ones are dropped, and their clients
/// repeat them.
pub(crate) const MAX_DELAYED: usize = 1024;
/// Interval at which a waiting query is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which a waiting query fails. Only a startup that hangs takes this long.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Query with its sender.
#[derive(Clone)]
pub(crate) struct DnsRequest {
    pub(crate) message: Vec<u8>,
    pub(crate) arrival: QueryArrival,
}

/// Result of one attempt to answer a waiting query.
enum Attempt {
    /// The response is complete. It is empty if the query gets none.
    Finished,
    Retry,
}

/// A query that is tried repeatedly until its response is known.
struct WaitingQuery<'a> {
    shared: &'a DnsServerState,
    request: DnsRequest,
    builder: ResponseBuilder<SmallRng>,
    response: Vec<u8>,
    /// Response that Docker's server gave in the previous attempt.
    from_docker: Option<Vec<u8>>,
}

/// Returns the response to a query as soon as it is known. An empty result means that no response
/// must be sent.
pub(crate) async fn answer(shared: &DnsServerState, request: DnsRequest) -> Vec<u8> {
    let builder = ResponseBuilder::new(
        shared.local.clone(),
        SmallRng::seed_from_u64(rand::random()),
    );
    let mut query = WaitingQuery {
        shared,
        request,
        builder,
        response: Vec::new(),
        from_docker: None,
    };

    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Attempt::Finished = query.attempt().await {
            return query.response;
        }
    }

    shared.counters.count(QueryVerdict::Failed);
    put_servfail(&query.request.message, &mut query.response);
    query.response
}

impl WaitingQuery<'_> {
    /// Checks the query against its client's current egress rules, and tries to answer it.
    async fn attempt(&mut self) -> Attempt {
        let shared = self.shared;
        let unconfirmed = self.from_docker.take();
        let client = shared.identify(&self.request.arrival);
        let admission = shared.admit(&shared.zone.read(), client.querier, &self.request.arrival);
        let mut restricted = match admission {
            QueryAdmission::Unrestricted => None,
            QueryAdmission::Restricted(restricted) => Some(restricted),
            QueryAdmission::Ended => {
                self.response.clear();
                return Attempt::Finished;
            }
            QueryAdmission::Unknown => {
                sleep(RETRY_INTERVAL).await;
                return Attempt::Retry;
            }
        };

        if let Some(sandbox) = restricted
            .as_mut()
            .filter(|client| client.rules.limits_lookups())
        {
            match screen(shared, sandbox, client.querier, &self.request.message) {
                Ok(question) => self.request.message = question,
                Err(response) => {
                    shared.counters.count(QueryVerdict::Refused);
                    self.response = response;
                    return Attempt::Finished;
                }
            }
        }

        self.builder.rules = restricted.as_ref().map(|client| Arc::clone(&client.rules));
        let verdict = self.builder.answer(
            &self.request.message,
            &shared.zone.read(),
            &shared.outside,
            client,
            &mut self.response,
        );
        shared.counters.count(verdict);

        let attempt = self
            .act_on(verdict, client.querier, restricted.as_ref(), unconfirmed)
            .await;
        if let (Attempt::Finished, Some(restricted)) = (&attempt, &restricted) {
            shared
                .egress
                .open(
                    restricted,
                    verdict,
                    &self.request.message,
                    &mut self.response,
                )
                .await;
        }

        attempt
    }

    /// Waits or asks an upstream server, if the zone's verdict calls for that. `unconfirmed` is the
    /// response that Docker's server gave in the previous attempt.
    async fn act_on(
        &mut self,
        verdict: QueryVerdict,
        querier: DnsClient,
        restricted: Option<&RestrictedClient>,
        unconfirmed: Option<Vec<u8>>,
    ) -> Attempt {
        let shared = self.shared;
        let upstream = match restricted {
            Some(restricted) => shared.upstream_for(restricted, querier),
            None => shared.upstream(self.builder.bypasses_docker),
        };

        match verdict {
            QueryVerdict::Delay if self.builder.unchecked.is_empty() => {
                sleep(RETRY_INTERVAL).await;
                return Attempt::Retry;
            }
            QueryVerdict::Delay => {
                let unchecked = std::mem::take(&mut self.builder.unchecked);
                shared.outside.check(unchecked, upstream).await;
                return Attempt::Retry;
            }
            // A name that the rules deny or do not list is never sent to an upstream server,
            // whatever the type of the query.
            QueryVerdict::Forward
                if restricted.is_some_and(|client| !client.may_forward(&self.request.message)) =>
            {
                put_error(&self.request.message, rcode::NXDOMAIN, &mut self.response);
            }
            // Docker's server does not separate Compose projects, and may learn of a new container
            // while it handles the query. So use its response only if the next attempt finds that
            // the zone still does not know the name.
            QueryVerdict::Forward if shared.is_docker(upstream) => match unconfirmed {
                Some(response) => self.response = response,
                None => {
                    let response =
                        resolve_upstream(shared, upstream, querier, self.request.clone()).await;
                    self.from_docker = Some(response);
                    return Attempt::Retry;
                }
            },
            QueryVerdict::Forward => {
                self.response =
                    resolve_upstream(shared, upstream, querier, self.request.clone()).await;
            }
            _ => {}
        }

        // Other servers don't know our addresses, and NXDOMAIN would deny their names (RFC 8020).
        if let Some(below) = self.builder.reverse_zone
            && DnsResponse::read(&self.response)
                .is_some_and(|response| response.flags & RCODE == rcode::NXDOMAIN)
            && shared.zone.read().has_address_in(below)
        {
            put_error(&self.request.message, rcode::OK, &mut self.response);
        }

        Attempt::Finished
    }
}

/// Checks the query of a client that may only resolve the names in its rules. Returns the stripped
/// query, or as the error the response that refuses it.
fn screen(
    shared: &DnsServerState,
    sandbox: &mut RestrictedClient,
    querier: DnsClient,
    message: &[u8],
) -> Result<Vec<u8>, Vec<u8>> {
    let search = shared.outside.search_list(&shared.zone.read(), querier);

    shared
        .egress
        .screen(sandbox, &search.domains, message, |rules, name| {
            shared.listed_synonym(querier, rules, name)
        })
}
