//! Queries that wait for the zone after a start (see [`weave_names::gaps`]).

use std::net::Ipv4Addr;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep};

use super::answer::{ResponseBuilder, Verdict, put_servfail};
use super::server::Shared;
use super::tcp::resolve_upstream;
use crate::wire::Transport;

/// Maximum number of held UDP queries of one server. Further ones are dropped, and their clients repeat them.
pub(crate) const MAX_HELD: usize = 1024;
/// Interval at which a held query is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which a held query fails. Only a start that hangs takes longer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Query with its sender.
pub(crate) struct Request {
    pub(crate) message: Vec<u8>,
    pub(crate) from: Ipv4Addr,
    /// Address of this server that the client has used.
    pub(crate) to: Option<Ipv4Addr>,
    pub(crate) transport: Transport,
}

/// Returns the response to a query as soon as it is known; nothing if there is to be none.
pub(crate) async fn answer(shared: &Shared, request: Request) -> Vec<u8> {
    let mut builder = ResponseBuilder::new(shared.local.clone(), SmallRng::seed_from_u64(rand::random()));
    let mut out = Vec::new();
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let client = shared.identify(
            shared
                .networks()
                .client(request.transport, request.from, request.to),
        );
        let verdict = builder.answer(
            &request.message,
            &shared.zone.read(),
            &shared.outside,
            client,
            &mut out,
        );
        shared.counters.count(verdict);
        match verdict {
            Verdict::Hold if builder.unchecked.is_empty() => sleep(RETRY_INTERVAL).await,
            Verdict::Hold => {
                let names = std::mem::take(&mut builder.unchecked);
                shared
                    .outside
                    .check(names, shared.upstream(builder.bypasses_docker))
                    .await;
            }
            Verdict::Forward => {
                return resolve_upstream(shared, shared.upstream(builder.bypasses_docker), request).await;
            }
            _ => return out,
        }
    }
    shared.counters.count(Verdict::Failed);
    put_servfail(&request.message, &mut out);
    out
}
