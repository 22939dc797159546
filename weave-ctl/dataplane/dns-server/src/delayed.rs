//! Queries that have to wait: for the zone after a start (see [`weave_names::gaps`]), for a check
//! of outside names, for their client's egress rules, or for Docker's server.

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep};

use super::answer::{QueryVerdict, ResponseBuilder, put_error, put_servfail};
use super::client_networks::QueryArrival;
use super::clients::QueryAdmission;
use super::server::DnsServerState;
use super::tcp::resolve_upstream;
use crate::wire::rcode;

/// Maximum number of held UDP queries of one server. Further ones are dropped, and their clients
/// repeat them.
pub(crate) const MAX_DELAYED: usize = 1024;
/// Interval at which a held query is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which a held query fails. Only a start that hangs takes longer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Query with its sender.
#[derive(Clone)]
pub(crate) struct DnsRequest {
    pub(crate) message: Vec<u8>,
    pub(crate) arrival: QueryArrival,
}

/// Returns the response to a query as soon as it is known; nothing if there is to be none.
pub(crate) async fn answer(shared: &DnsServerState, mut request: DnsRequest) -> Vec<u8> {
    let mut builder = ResponseBuilder::new(
        shared.local.clone(),
        SmallRng::seed_from_u64(rand::random()),
    );
    let mut out = Vec::new();
    let deadline = Instant::now() + TIMEOUT;
    let mut from_docker = None;

    while Instant::now() < deadline {
        let unconfirmed = from_docker.take();
        let client = shared.identify(&request.arrival);
        let admission = shared.admit(&shared.zone.read(), client.querier, &request.arrival);
        let mut restricted = match admission {
            QueryAdmission::Unrestricted => None,
            QueryAdmission::Restricted(restricted) => Some(restricted),
            QueryAdmission::Ended => return Vec::new(),
            QueryAdmission::Unknown => {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
        };

        let outside = &*shared.outside;
        if let Some(limited) = restricted
            .as_mut()
            .filter(|client| client.rules.limits_lookups())
        {
            let search = outside.search_list(&shared.zone.read(), client.querier);
            match shared
                .egress
                .screen(limited, &search.domains, &request.message, |rules, name| {
                    shared.listed_synonym(client.querier, rules, name)
                }) {
                Ok(question) => request.message = question,
                Err(response) => {
                    shared.counters.count(QueryVerdict::Refused);
                    return response;
                }
            }
        }

        builder.rules = restricted.as_ref().map(|client| Arc::clone(&client.rules));
        let verdict = builder.answer(
            &request.message,
            &shared.zone.read(),
            outside,
            client,
            &mut out,
        );
        shared.counters.count(verdict);

        let upstream = match &restricted {
            Some(restricted) => shared.upstream_for(restricted, client.querier),
            None => shared.upstream(builder.bypasses_docker),
        };
        match verdict {
            QueryVerdict::Delay if builder.unchecked.is_empty() => {
                sleep(RETRY_INTERVAL).await;
                continue;
            }
            QueryVerdict::Delay => {
                shared
                    .outside
                    .check(std::mem::take(&mut builder.unchecked), upstream)
                    .await;
                continue;
            }
            // An unlisted or denied name never leaves the host, whatever the type of the query.
            QueryVerdict::Forward
                if restricted
                    .as_ref()
                    .is_some_and(|client| !client.may_forward(&request.message)) =>
            {
                put_error(&request.message, rcode::NXDOMAIN, &mut out);
            }
            // Docker's server knows no projects, and may learn of a new container while it has the
            // query. So its response counts only if the zone leaves the name to it afterwards, too.
            QueryVerdict::Forward if shared.is_docker(upstream) => match unconfirmed {
                Some(response) => out = response,
                None => {
                    from_docker = Some(
                        resolve_upstream(shared, upstream, client.querier, request.clone()).await,
                    );
                    continue;
                }
            },
            QueryVerdict::Forward => {
                out = resolve_upstream(shared, upstream, client.querier, request.clone()).await
            }
            _ => {}
        }

        if let Some(restricted) = &restricted {
            shared
                .egress
                .open(restricted, verdict, &request.message, &mut out)
                .await;
        }
        return out;
    }

    shared.counters.count(QueryVerdict::Failed);
    put_servfail(&request.message, &mut out);
    out
}
