//! Changes the containers on all servers to those of a release, and back if that fails.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_client::output::note;

use super::data::DataPlace;
use super::ledger::{FORMER, Release, ReleaseNumber};
use super::order::{self, ServicesByServer, Wave};
use super::protocol::{Change, Departure, Findings, Request, ServerPlan, ServerState, ServicePlan};
use super::servers::Servers;
use super::staging::ServerImages;
use crate::project::{Services, join};
use crate::{Failure, Outcome};

/// Pause between interrupting two replicas of a service. It shows that the first stays up, and gives
/// clients time to learn that it is back.
const REPLICA_PAUSE: Duration = Duration::from_secs(5);

/// The way from what runs to a release.
pub(super) struct Rollout {
    pub release: Release,
    /// In the order of the servers.
    pub plans: Vec<ServerPlan>,
    /// Services that the release has, but that are not started or checked.
    skipped: Services,
    /// Whether a failure only ends the rollout after everything else has been tried.
    is_persistent: bool,
}

impl Rollout {
    /// Has each server compare its target with what it runs.
    pub async fn plan(
        servers: &mut Servers,
        release: Release,
        images: &[ServerImages],
    ) -> Result<Self, Failure> {
        let mut plans = servers
            .ask(|index| Request::Plan(images.get(index).cloned().unwrap_or_default()))
            .await?;
        order::add_restarts(&mut plans, &servers.ledger.owed_restarts);

        Ok(Self {
            release,
            plans,
            skipped: Services::new(),
            is_persistent: false,
        })
    }

    /// Plans the return to an earlier release. Also returns what the servers have found, and the
    /// services that keep a newer image, which they do if `may_spare` accepts them.
    ///
    /// Jobs don't run again, as an old migration doesn't undo a new one.
    pub async fn plan_return(
        servers: &mut Servers,
        release: Release,
        may_spare: impl Fn(&str, &ServicePlan) -> bool,
    ) -> Result<(Self, Vec<Findings>, Services), Failure> {
        let places: BTreeSet<DataPlace> = servers
            .ledger
            .data
            .iter()
            .map(|record| record.place.clone())
            .collect();
        let number = release.number;
        let mut spared = vec![Services::new(); servers.all.len()];

        let recall = |spared: &Services| Request::Recall {
            number,
            spared: spared.clone(),
            places: places.clone(),
        };
        let mut findings = servers.ask(|index| recall(&spared[index])).await?;
        let mut rollout = Self::plan(servers, release, &[]).await?;

        for (plan, spared) in rollout.plans.iter().zip(&mut spared) {
            *spared = upgraded_services(plan);
            spared.retain(|name| may_spare(name, &plan.services[name]));
        }

        if spared.iter().any(|services| !services.is_empty()) {
            findings = servers.ask(|index| recall(&spared[index])).await?;
            rollout = Self::plan(servers, rollout.release, &[]).await?;
        }

        rollout.skip(|_, service| service.is_job);
        Ok((rollout, findings, spared.into_iter().flatten().collect()))
    }

    pub fn skip(&mut self, is_skipped: impl Fn(&str, &ServicePlan) -> bool) {
        for plan in &mut self.plans {
            let skipped = plan
                .services
                .extract_if(.., |name, service| is_skipped(name, service));
            self.skipped.extend(skipped.map(|(name, _)| name));
        }
    }

    /// Returns the services that `is_selected` accepts, for each server that has any.
    pub fn select(&self, is_selected: impl Fn(&ServicePlan) -> bool) -> ServicesByServer {
        let mut selected = ServicesByServer::new();

        for (index, plan) in self.plans.iter().enumerate() {
            for (name, _) in plan
                .services
                .iter()
                .filter(|(_, service)| is_selected(service))
            {
                selected.entry(index).or_default().insert(name.clone());
            }
        }

        selected
    }

    /// Records the release as pending, and has each server make sure that it can run its share.
    pub async fn begin(&self, servers: &mut Servers) -> Outcome {
        let restarted = self.select(|service| service.change == Change::Restart);
        servers.ledger.owed_restarts = restarted.into_values().flatten().collect();
        servers.ledger.begin(&self.release);

        let ledger = servers.next_ledger();
        let number = self.release.number;
        servers
            .tell(|_| {
                Some(Request::Begin {
                    ledger: ledger.clone(),
                    number,
                })
            })
            .await
    }

    /// Carries out the plans, and returns once every server was seen to run exactly the release.
    pub async fn run(&self, servers: &mut Servers) -> Result<Vec<ServerState>, Failure> {
        self.prepare(servers).await?;

        let mut outcome = Ok(());
        for wave in order::waves(&self.plans) {
            let result = self.run_wave(servers, &wave, &mut outcome).await;
            self.bear(result, &mut outcome)?;
        }

        let awaited = self.select(|service| !is_ailing(service));
        let result = await_ready(servers, &awaited, Duration::ZERO).await;
        self.bear(result, &mut outcome)?;

        let finished = servers
            .ask(|_| Request::Finish {
                skipped: self.skipped.clone(),
            })
            .await;
        outcome.and(finished)
    }

    async fn prepare(&self, servers: &mut Servers) -> Outcome {
        servers
            .tell(|index| {
                let leaving = self.plans[index].leaving.iter();
                let early = leaving.filter(|(_, departure)| **departure == Departure::First);
                let services: Services = early.map(|(name, _)| name.clone()).collect();

                (!services.is_empty()).then_some(Request::Stop(services))
            })
            .await?;

        servers
            .tell(|index| {
                self.plans[index]
                    .has_outdated_networks
                    .then_some(Request::RemoveNetworks)
            })
            .await?;

        // Servers that create one network at the same time would each choose a subnet for it.
        for server in &mut servers.all {
            server.connection.call::<()>(&Request::Install).await?;
        }
        Ok(())
    }

    async fn run_wave(&self, servers: &mut Servers, wave: &Wave, outcome: &mut Outcome) -> Outcome {
        for (services, pause) in [
            (&wave.dependencies, Duration::ZERO),
            (&wave.replicas, REPLICA_PAUSE),
        ] {
            let result = await_ready(servers, services, pause).await;
            self.bear(result, outcome)?;
        }

        let started = servers.each(async |index, server| {
            let plans = &self.plans[index].services;
            let names = wave.services.get(&index).into_iter().flatten().cloned();
            let (overlapping, services): (Services, Services) =
                names.partition(|name| plans[name].starts_first);

            if !services.is_empty() {
                note(&format!(
                    "Starting {} on {}",
                    join(&services, ", "),
                    server.host()
                ));

                let restarted = services
                    .iter()
                    .filter(|name| plans[*name].change == Change::Restart);
                let restarted = restarted.cloned().collect();
                server
                    .connection
                    .call::<()>(&Request::Start {
                        services,
                        restarted,
                    })
                    .await?;
            }

            for name in overlapping {
                note(&format!(
                    "Starting {name} on {} beside its old containers",
                    server.host()
                ));
                server
                    .connection
                    .call::<()>(&Request::StartFirst(name))
                    .await?;
            }
            Ok(())
        });

        started.await.map(drop)
    }

    /// Passes on a failure, unless the rollout is persistent. Then `outcome` keeps the first one.
    fn bear(&self, result: Outcome, outcome: &mut Outcome) -> Outcome {
        if !self.is_persistent {
            return result;
        }

        if outcome.is_ok() {
            *outcome = result;
        }
        Ok(())
    }

    /// Records the release as the current one, with the data that its services now have.
    pub async fn complete(&self, servers: &mut Servers, states: &[ServerState]) -> Outcome {
        let ledger = &mut servers.ledger;

        let deployed: BTreeSet<&String> = self
            .plans
            .iter()
            .flat_map(|plan| plan.services.keys())
            .collect();
        ledger.data.retain(|record| {
            !deployed.contains(&record.service) && !matches!(record.place, DataPlace::Anonymous(_))
        });
        ledger
            .data
            .extend(states.iter().flat_map(|state| state.in_use.clone()));

        if self.release.number == FORMER {
            ledger.abandon();
        } else {
            ledger.complete(self.release.clone());
        }
        servers.record().await
    }

    /// Waits for the services that were ailing before the rollout, and that it hasn't changed.
    pub async fn await_ailing(&self, servers: &mut Servers) -> Outcome {
        await_ready(servers, &self.select(is_ailing), Duration::ZERO).await
    }

    /// Returns to the release that ran before this one failed, and describes the result.
    pub async fn undo(&self, servers: &mut Servers, previous: Release) -> String {
        let name = describe(previous.number);
        note(&format!("Returning to {name}"));

        match self.restore(servers, previous).await {
            Ok(spared) => format!(
                "The deployment has failed, and {name} is serving.{}",
                describe_spared(&spared)
            ),
            Err(failure) => format!(
                "The deployment has failed, and so has the return to {name}:\n{}\nOnce that is fixed, deploy again, or run 'weave compose rollback'.",
                failure.text
            ),
        }
    }

    async fn restore(&self, servers: &mut Servers, previous: Release) -> Result<Services, Failure> {
        // A database may still be converting its data. How that ends decides whether it is spared.
        for (index, services) in
            self.select(|service| !service.exposed_data.is_empty() && !service.is_job)
        {
            for name in services {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "only the wait matters; the next step inspects the containers"
                )]
                let _ =
                    await_ready(servers, &[(index, [name].into())].into(), Duration::ZERO).await;
            }
        }

        // Dependents only restart again if their dependency really goes back.
        servers.ledger.owed_restarts.clear();
        let (mut rollout, _, spared) = Self::plan_return(servers, previous, |_, _| true).await?;

        let running: Services = servers
            .all
            .iter()
            .flat_map(|server| server.survey.running.clone())
            .collect();
        rollout.skip(|name, service| !running.contains(name) && service.change != Change::Update);
        rollout.is_persistent = true;

        // A service that the failed release has disturbed must be serving again, changed or not.
        for (plan, before) in rollout.plans.iter_mut().zip(&self.plans) {
            for (name, service) in &mut plan.services {
                service.is_unchanged = before.services.get(name).is_some_and(is_ailing);
            }
        }

        rollout.begin(servers).await?;
        let states = rollout.run(servers).await?;
        rollout.complete(servers, &states).await?;
        Ok(spared)
    }
}

/// Returns the services that have started well on a newer image. That may have converted their data,
/// which the older one would then damage.
fn upgraded_services(plan: &ServerPlan) -> Services {
    let services = || plan.services.iter().filter(|(_, service)| !service.is_job);

    // Services that share data are parts of one application, and must have the same version.
    let failed = services().filter(|(_, service)| !service.is_serving);
    let doomed: BTreeSet<&DataPlace> = failed
        .flat_map(|(_, service)| &service.exposed_data)
        .collect();

    let upgraded = services().filter(|(_, service)| {
        let data = &service.exposed_data;
        // In the project's own image, a path is code with caches in it, rather than a database.
        let is_code =
            service.is_built && data.iter().all(|place| matches!(place, DataPlace::Path(_)));

        !data.is_empty() && !is_code && data.iter().all(|place| !doomed.contains(place))
    });
    upgraded.map(|(name, _)| name.clone()).collect()
}

/// Returns whether a service has a problem that the new release is not to blame for.
fn is_ailing(service: &ServicePlan) -> bool {
    service.is_unchanged
        && !service.is_serving
        && !service.is_job
        && matches!(service.change, Change::Keep | Change::Start)
}

async fn await_ready(
    servers: &mut Servers,
    services: &ServicesByServer,
    pause: Duration,
) -> Outcome {
    servers
        .tell(|index| {
            Some(Request::Await {
                services: services.get(&index)?.clone(),
                pause,
            })
        })
        .await
}

fn describe(number: ReleaseNumber) -> String {
    match number {
        FORMER => "what ran before".to_owned(),
        _ => format!("release {number}"),
    }
}

/// Returns a line, after a line feed, about the services that were not downgraded.
pub(super) fn describe_spared(spared: &Services) -> String {
    if spared.is_empty() {
        return String::new();
    }

    format!(
        "\nNOT downgraded: {}. Each has a writable volume, and has started well on a newer image, which may have converted its data.",
        join(spared, ", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_that_share_data_go_back_together() {
        let service = |volume: &str, is_serving| ServicePlan {
            exposed_data: [DataPlace::Volume(volume.to_owned())].into(),
            is_serving,
            ..ServicePlan::default()
        };
        let services = [
            ("db", service("rows", true)),
            ("backend", service("sites", false)),
            ("frontend", service("sites", true)),
        ];
        let plan = ServerPlan {
            services: services.map(|(name, plan)| (name.to_owned(), plan)).into(),
            ..ServerPlan::default()
        };

        assert_eq!(upgraded_services(&plan), ["db".to_owned()].into());
    }
}
