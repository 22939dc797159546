//! Has the daemon hold back a service's connections, and pass its addresses on.
//!
//! A hold is a lease. The [`Keeper`] renews it beside whatever step is being taken, and ends it as
//! soon as the service can serve, which may be long before the deployment waits for that.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use weave_api_types::v1::Operation;
use weave_endpoints::replicas::{
    ComposeService, HandOver, HoldService, InheritAddresses, ListReplicas, ReleaseService, Replicas,
};
use weave_release::container::ContainerState;
use weave_release::health::Expectation;
use weave_release::step::{Addresses, ContainerIds, Hold, HoldMode};

use super::containers;
use super::context::Agent;
use super::process::docker;
use crate::deploy::protocol::Report;
use crate::engine::{self, ServiceContainer};
use crate::project::{Services, join};
use crate::{Env, Failure, Outcome, program};

/// Time between two renewals, well within the daemon's lease of ten seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// Time limit for the daemon's answer. It may have to ask another host for an address.
const ANSWER_TIME: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two runs of a health check that has yet to pass, and the time limit of each.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
const CHECK_TIME: Duration = Duration::from_secs(10);

struct KeptHold {
    hold: Hold,
    /// Whether the containers that it waits for have been started.
    is_started: bool,
}

/// The holds of one deployment on this server.
pub(super) struct Keeper<'a> {
    project: &'a str,
    env: &'a Env,
    /// Stays locked during a request, so that no renewal overtakes a release.
    holds: Mutex<BTreeMap<String, KeptHold>>,
}

impl<'a> Keeper<'a> {
    pub fn new(project: &'a str, env: &'a Env) -> Self {
        Self {
            project,
            env,
            holds: Mutex::default(),
        }
    }

    fn service(&self, name: &str) -> ComposeService {
        ComposeService {
            project: self.project.to_owned(),
            name: name.to_owned(),
        }
    }

    async fn ask<O: Operation>(&self, request: &O) -> Result<O::Response, Failure> {
        let answer = timeout(ANSWER_TIME, self.env.client().send(request)).await;

        answer.map_err(|_| failure!("weave does not answer. Run 'weave doctor'."))?
    }

    /// Returns what the daemon knows of the project's clients.
    pub async fn replicas(&self) -> Result<Replicas, Failure> {
        let project = self.project.to_owned();
        self.ask(&ListReplicas { project }).await
    }

    async fn renew(&self, name: &str, mode: HoldMode) -> Outcome {
        let request = HoldService {
            service: self.service(name),
            refuses: mode == HoldMode::Refuse,
        };
        self.ask(&request).await.map(drop)
    }

    async fn hold(&self, wanted: BTreeMap<String, Hold>) -> Outcome {
        let mut holds = self.holds.lock().await;
        let requests = wanted
            .iter()
            .map(|(name, hold)| self.renew(name, hold.mode));
        let results = join_all(requests).await;

        for (name, mut hold) in wanted {
            // A release that has failed doesn't tell on which ports the service listens.
            let earlier = holds.get(&name).and_then(|kept| kept.hold.until.as_ref());
            if let Some((until, earlier)) = hold.until.as_mut().zip(earlier)
                && until.ports.is_empty()
            {
                until.ports.clone_from(&earlier.ports);
            }

            let is_started = false;
            holds.insert(name, KeptHold { hold, is_started });
        }
        results.into_iter().collect()
    }

    /// Lets the holds of some services end once their containers can serve.
    pub async fn note_started(&self, services: &Services) {
        for (name, kept) in self.holds.lock().await.iter_mut() {
            kept.is_started |= services.contains(name);
        }
    }

    /// Ends the holds that `is_meant` selects. If the daemon fails to, their leases run out.
    async fn release_where(&self, is_meant: impl Fn(&String, &KeptHold) -> bool) -> Outcome {
        let mut holds = self.holds.lock().await;
        let ended = holds.extract_if(.., |name, kept| is_meant(name, kept));

        self.end_holds(ended.map(|(name, _)| name).collect()).await
    }

    /// Asks the daemon to end the holds of these services, all at once.
    async fn end_holds(&self, names: Vec<String>) -> Outcome {
        let requests = names.iter().map(async |name| {
            let service = self.service(name);
            self.ask(&ReleaseService { service }).await.map(drop)
        });
        join_all(requests).await.into_iter().collect()
    }

    pub async fn release(&self, services: &Services) -> Outcome {
        self.release_where(|name, _| services.contains(name)).await
    }

    /// Ends all holds of the project, including those of a deployment that has died.
    pub async fn release_all(&self) -> Outcome {
        self.holds.lock().await.clear();

        let held = self.replicas().await?.held;
        self.end_holds(Vec::from_iter(held)).await
    }

    /// Waits for the services that have been started to serve, and ends the other holds.
    pub async fn wait_for_started(&self) {
        let is_awaited = |kept: &KeptHold| kept.is_started && kept.hold.until.is_some();
        let _expire = self.release_where(|_, kept| !is_awaited(kept)).await;

        while !self.holds.lock().await.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Renews the holds, and ends each when its service can serve.
    pub async fn run(&self) -> Infallible {
        tokio::select! {
            never = self.keep_renewing() => never,
            never = self.keep_watching() => never,
        }
    }

    async fn keep_renewing(&self) -> Infallible {
        loop {
            sleep(RENEWAL_INTERVAL).await;

            // A daemon that is restarting gets the hold with the next renewal.
            let holds = self.holds.lock().await;
            let renewals = holds
                .iter()
                .map(|(name, kept)| self.renew(name, kept.hold.mode));
            let _failures = timeout(RENEWAL_INTERVAL, join_all(renewals)).await;
        }
    }

    async fn keep_watching(&self) -> Infallible {
        loop {
            sleep(POLL_INTERVAL).await;

            let awaited: Vec<(String, Expectation)> = (self.holds.lock().await.iter())
                .filter(|(_, kept)| kept.is_started)
                .filter_map(|(name, kept)| Some((name.clone(), kept.hold.until.clone()?)))
                .collect();

            // The step that waits for the same containers reports an engine that fails.
            let _failures = join_all(awaited.iter().map(async |(name, until)| {
                if can_serve(self.project, name, until).await? {
                    let is_same = |kept: &KeptHold| kept.hold.until.as_ref() == Some(until);
                    self.release_where(|own, kept| own == name && kept.is_started && is_same(kept))
                        .await?;
                }
                Outcome::Ok(())
            }))
            .await;
        }
    }
}

async fn can_serve(project: &str, name: &str, until: &Expectation) -> Result<bool, Failure> {
    let mut containers = engine::containers_of(project, |own| own == name).await?;
    containers.retain(|container| until.is_about(&container.facts));

    let verdicts = containers
        .iter()
        .map(async |container| match container.facts.state {
            ContainerState::Starting => passes_check(container).await,
            _ => until.may_serve(&container.with_ports()),
        });
    Ok(!containers.is_empty() && join_all(verdicts).await.into_iter().all(|serves| serves))
}

/// Runs a container's health check, because Docker does so only after up to half a minute.
async fn passes_check(container: &ServiceContainer) -> bool {
    let mut command = docker(["exec", &container.facts.id]);
    command.args(&container.check_command).kill_on_drop(true);

    let has_passed = matches!(
        timeout(CHECK_TIME, program::output(command)).await,
        Ok(Ok(_))
    );
    if !has_passed {
        sleep(CHECK_INTERVAL).await;
    }
    has_passed
}

/// A service without a hold is only interrupted, which must not stand in the way of an undo.
pub(super) async fn hold(agent: &Agent<'_>, holds: BTreeMap<String, Hold>) -> Outcome {
    let names = join(holds.keys(), ", ");

    // A waiting client pauses longer and longer. If its next attempt met this hold too, it would time out.
    let held = async {
        let times = agent.keeper.replicas().await?.retry_times;
        let serving = holds.iter().filter(|(_, hold)| hold.is_serving);

        if let Some(longest) = serving.filter_map(|(name, _)| times.get(name)).max() {
            let status = "first letting in the clients of the last update".to_owned();
            agent.reporter.send(&Report::Status(status));
            sleep(Duration::from_millis(*longest)).await;
        }
        agent.keeper.hold(holds).await
    };

    if let Err(failure) = held.await {
        agent.say(&format!(
            "WARNING: Connections to {names} may be refused for a moment. {}",
            failure.text
        ));
    }
    Ok(())
}

pub(super) async fn inherit(agent: &Agent<'_>, name: &str, addresses: Addresses) -> Outcome {
    let request = InheritAddresses {
        service: agent.keeper.service(name),
        addresses: addresses.into_iter().collect(),
    };

    let inherited = agent.keeper.ask(&request).await;
    inherited.map(drop).map_err(|failure| {
        failure!(
            "{name} has lost an address: {}. Restart the services that look its name up only once, as nginx does.",
            failure.text.trim_end_matches('.')
        )
    })
}

pub(super) async fn hand_over(agent: &Agent<'_>, ids: &ContainerIds) -> Outcome {
    let request = HandOver {
        containers: ids.iter().cloned().collect(),
    };
    if agent.keeper.ask(&request).await?.is_done {
        return Ok(());
    }

    // Two containers can't share an address here, so connections wait until the old ones are gone.
    let old = containers::select(agent, |container| ids.contains(&container.id)).await?;
    let services: Services = old.iter().map(|own| own.service.clone()).collect();
    let mut known = agent.keeper.replicas().await?.addresses;

    let holds = services
        .iter()
        .map(|name| (name.clone(), Hold::UNTIL_RELEASED));
    hold(agent, holds.collect()).await?;
    drain(agent, ids).await?;
    containers::stop(agent, &old).await?;

    for container in &old {
        let addresses = known.remove(&container.id).into_iter().flatten();
        inherit(agent, &container.service, addresses.collect()).await?;
    }
    agent.keeper.release(&services).await
}

/// Waits until each container has no client, or its `stop_grace_period` has passed.
pub(super) async fn drain(agent: &Agent<'_>, ids: &ContainerIds) -> Outcome {
    let start = Instant::now();
    let mut busy = engine::containers(agent.project).await?;
    busy.retain(|container| ids.contains(&container.facts.id));

    loop {
        busy.retain(|own| start.elapsed() < own.grace_period && own.may_have_clients());
        if busy.is_empty() {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
