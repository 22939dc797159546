//! Confirmed allocations and releases of addresses survive a killed daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::load::{self, LoadOutcome, Request};
use weave_tests::process::{self, LIMIT};

const CLIENTS: usize = 16;
/// Number of allocations that each client requests. The daemon is killed before all of them are
/// answered.
const ALLOCATIONS: usize = 5000;

fn id(round: usize, client: usize, number: usize) -> String {
    format!("r{round}c{client}n{number}")
}

/// Returns the requests of one client. Every second address is released immediately after its
/// allocation.
fn client_requests(round: usize, client: usize) -> Vec<Request> {
    let requests = (0..ALLOCATIONS).flat_map(|number| {
        let id = id(round, client, number);
        let free = (number % 2 == 1).then(|| Request::free(&id));
        [Some(Request::allocate(&id)), free].into_iter().flatten()
    });
    requests.collect()
}

/// Sends requests, kills the daemon while they are processed, and returns the answers.
fn load_and_kill(host: &Host, round: usize) -> Result<LoadOutcome> {
    let scripts: Vec<Vec<Request>> = (0..CLIENTS)
        .map(|client| client_requests(round, client))
        .collect();
    let answered = AtomicUsize::new(0);
    let address = host.control_socket()?;

    std::thread::scope(|scope| {
        let client = scope.spawn(|| load::run(address, &scripts, LIMIT, &answered));

        let killed = process::wait_for_without_backoff("1000 answers", LIMIT, || {
            Ok((answered.load(Ordering::Relaxed) >= 1000).then_some(()))
        })
        .and_then(|()| host.kill_daemon());
        let load = client
            .join()
            .map_err(|_| anyhow::anyhow!("the client panicked"))?;
        killed.and(load)
    })
}

/// Returns the ID and the addresses in an entry of `GET /ip`.
fn parse_owner(owner: &Value) -> Option<(String, Vec<String>)> {
    let addresses = owner["addrs"]
        .as_array()?
        .iter()
        .map(|address| address.as_str().map(str::to_owned))
        .collect::<Option<_>>()?;
    Some((owner["containerid"].as_str()?.to_owned(), addresses))
}

/// Returns the allocated addresses of each owner, as the daemon reports them.
fn owned(host: &Host) -> Result<BTreeMap<String, Vec<String>>> {
    let body = host.page("/ip")?;
    let body: Value = serde_json::from_str(&body)?;
    let owners = body["owned"].as_array().cloned().unwrap_or_default();
    owners
        .iter()
        .map(|owner| {
            parse_owner(owner).context("the daemon reported an owner in an unknown format")
        })
        .collect()
}

#[test]
#[ignore = "needs root"]
fn confirmed_allocations_survive_sigkill() {
    Plan::mesh(1).test("durable", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;

        // Address of each owner according to all confirmed requests.
        let mut expected: BTreeMap<String, String> = BTreeMap::new();
        for round in 0..3 {
            // Applies each confirmed request to `expected`: POST allocates an address, any other
            // request releases it.
            let load = load_and_kill(host, round)?;
            let mut unanswered = BTreeSet::new();
            for (client, answers) in load.answers.iter().enumerate() {
                let requests = client_requests(round, client);
                for (request, answer) in requests.iter().zip(answers) {
                    ensure!(answer.status < 300, "{request:?}: {answer:?}");
                    let id = request.path.trim_start_matches("/ip/").to_owned();
                    match request.method {
                        "POST" => expected.insert(id, answer.body.clone()),
                        _ => expected.remove(&id),
                    };
                }
                // The first unanswered request may or may not have been processed.
                let open = requests.get(answers.len());
                unanswered.extend(open.map(|r| r.path.trim_start_matches("/ip/").to_owned()));
            }
            ensure!(
                !unanswered.is_empty(),
                "all requests were answered before the daemon was killed"
            );

            // After a restart, no confirmed allocation is lost.
            host.launch(&[])?;
            let owned = owned(host)?;
            for (id, address) in &expected {
                let has = owned.get(id);
                let kept = has.is_some_and(|a| a.iter().eq([address]));
                ensure!(
                    kept || unanswered.contains(id),
                    "{id} was allocated {address}, but owns {has:?}"
                );
            }

            // No confirmed release is undone, and no address has two owners.
            let mut seen = BTreeSet::new();
            for (id, addresses) in &owned {
                let known = expected.contains_key(id) || unanswered.contains(id);
                ensure!(known, "{id} owns {addresses:?} after releasing its address");
                for address in addresses {
                    ensure!(seen.insert(address), "{address} has two owners");
                }
            }

            println!(
                "round {round}: {} owners kept, {} requests without a response",
                owned.len(),
                unanswered.len()
            );

            // The next round starts from the daemon's state, which settles the unanswered requests.
            expected = owned
                .into_iter()
                .filter_map(|(id, a)| Some((id, a.into_iter().next()?)))
                .collect();
        }
        Ok(())
    });
}
