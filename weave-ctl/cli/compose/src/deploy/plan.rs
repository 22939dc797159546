//! Orders the steps of a deployment, and describes them to the user. This module does no I/O.
//!
//! Each host's agent reports a `HostPlan`. `steps` merges these plans into one sequence of
//! `RolloutStep`s. After the rollout, `stale_clients` uses the `RolloutProgress` to find services
//! that may still be using an old address of another service.

use std::collections::{BTreeMap, BTreeSet};

use super::protocol::{HostPlan, RemovalTime, ServiceChange, ServiceRelations};
use crate::Services;
use crate::project::join;

/// Change of one service on one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RolloutStep {
    pub action: RolloutAction,
    pub service: String,
    /// Position in the list of hosts.
    pub host: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RolloutAction {
    Start,
    Await,
    Remove,
}

/// Returns the steps of a deployment in order.
///
/// A service starts once its dependencies are ready, and its replicas start one host at a time.
/// Independent services start together, as each may need half a minute to pass its first health
/// check.
pub(super) fn steps(plans: &[HostPlan]) -> Vec<RolloutStep> {
    let mut steps = removals(plans, RemovalTime::First);

    for wave in waves(&relations(plans)) {
        for replica in 0..plans.len() {
            steps.extend(steps_of_replica(
                plans,
                &wave,
                replica,
                RolloutAction::Start,
            ));
            steps.extend(steps_of_replica(
                plans,
                &wave,
                replica,
                RolloutAction::Await,
            ));
        }
    }

    steps.extend(removals(plans, RemovalTime::Last));
    steps
}

/// Returns one step for replica number `replica` of each service, counting the hosts that run the
/// service from 0. Services with fewer replicas are skipped.
fn steps_of_replica(
    plans: &[HostPlan],
    services: &Services,
    replica: usize,
    action: RolloutAction,
) -> Vec<RolloutStep> {
    let mut steps = Vec::new();

    for service in services {
        let mut hosts = (0..plans.len()).filter(|host| plans[*host].services.contains_key(service));

        if let Some(host) = hosts.nth(replica) {
            let service = service.clone();
            steps.push(RolloutStep {
                action,
                service,
                host,
            });
        }
    }

    steps
}

fn removals(plans: &[HostPlan], time: RemovalTime) -> Vec<RolloutStep> {
    let mut steps = Vec::new();

    for (host, plan) in plans.iter().enumerate() {
        for (service, _) in plan
            .leaving
            .iter()
            .filter(|(_, departure)| **departure == time)
        {
            steps.push(RolloutStep {
                action: RolloutAction::Remove,
                service: service.clone(),
                host,
            });
        }
    }

    steps
}

fn relations(plans: &[HostPlan]) -> BTreeMap<String, ServiceRelations> {
    plans
        .iter()
        .flat_map(|plan| plan.relations.clone())
        .collect()
}

/// Sorts services into groups so that each service depends only on services in earlier groups.
/// Cycles are not expected, because Compose has already rejected them.
fn waves(relations: &BTreeMap<String, ServiceRelations>) -> Vec<Services> {
    let mut waiting: Services = relations.keys().cloned().collect();
    let mut waves = Vec::new();

    while !waiting.is_empty() {
        let mut wave = waiting.clone();
        wave.retain(|name| relations[name].depends_on.is_disjoint(&waiting));

        if wave.is_empty() {
            wave.clone_from(&waiting);
        }

        waiting = &waiting - &wave;
        waves.push(wave);
    }

    waves
}

/// Returns the line that tells the user what will change on a host.
pub(super) fn describe(plan: &HostPlan) -> String {
    let mut parts = Vec::new();

    match plan.changed_files {
        0 => {}
        1 => parts.push(format!("change 1 file in {}", plan.directory.display())),
        count => parts.push(format!(
            "change {count} files in {}",
            plan.directory.display()
        )),
    }

    for (verb, kind) in [
        ("create", ServiceChange::Create),
        ("update", ServiceChange::Update),
        ("keep", ServiceChange::Keep),
    ] {
        let services = plan.services.iter().filter(|(_, change)| **change == kind);
        let names = join(services.map(|(name, _)| name), ", ");

        if !names.is_empty() {
            parts.push(format!("{verb} {names}"));
        }
    }

    if !plan.leaving.is_empty() {
        parts.push(format!("remove {}", join(plan.leaving.keys(), ", ")));
    }

    if parts.is_empty() {
        return "no services".to_owned();
    }

    parts.join("; ")
}

/// Joins messages of the form `HOST: TEXT`. A text that several hosts report appears once, after
/// all their names.
pub(super) fn merge_problems(problems: &[String]) -> String {
    let mut hosts_by_text = BTreeMap::<&str, Vec<&str>>::new();

    for problem in problems {
        let (host, text) = problem.split_once(": ").unwrap_or(("ssh", problem));
        hosts_by_text.entry(text).or_default().push(host);
    }

    let mut lines: Vec<String> = hosts_by_text
        .iter()
        .map(|(text, hosts)| format!("{}: {text}", hosts.join(", ")))
        .collect();
    lines.sort();

    lines.join("\n")
}

/// What the steps of a deployment have done so far.
#[derive(Debug, Default)]
pub(super) struct RolloutProgress {
    /// Services for which new containers were started, in the order of starting.
    pub started: Vec<String>,
    /// New addresses of each service, on all hosts.
    pub addresses: BTreeMap<String, BTreeSet<String>>,
}

/// A service whose address has changed, and the clients that may have cached the old address.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StaleClients {
    pub server: String,
    pub clients: Services,
}

/// Finds the services that may have cached an outdated address. These share a network with a
/// service whose address has changed, and were not restarted after that change.
pub(super) fn stale_clients(plans: &[HostPlan], progress: &RolloutProgress) -> Vec<StaleClients> {
    let relations = relations(plans);
    let mut found = Vec::new();

    for (server, addresses) in &progress.addresses {
        let mut former = plans
            .iter()
            .filter_map(|plan| plan.addresses.get(server))
            .flatten();
        if addresses.is_empty() || former.all(|address| addresses.contains(address)) {
            continue;
        }

        let Some(own) = relations.get(server) else {
            continue;
        };
        let later: Vec<&String> = progress
            .started
            .iter()
            .skip_while(|name| *name != server)
            .collect();

        let mut clients = own.clients.clone();
        clients.retain(|name| {
            let is_running = progress
                .addresses
                .get(name)
                .is_some_and(|all| !all.is_empty());
            is_running && !later.contains(&name)
        });

        if !clients.is_empty() {
            let server = server.clone();
            found.push(StaleClients { server, clients });
        }
    }

    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Services {
        text.split_whitespace().map(str::to_owned).collect()
    }

    /// Returns the plan of a host with these services. `app` depends on `db`, and `edge` on `app`.
    fn host(services: &str) -> HostPlan {
        let mut plan = HostPlan::default();

        for (name, depends_on, clients) in [
            ("app", "db", "edge"),
            ("db", "", "app edge"),
            ("edge", "app", "db"),
        ] {
            let relations = ServiceRelations {
                depends_on: names(depends_on),
                clients: names(clients),
            };
            plan.relations.insert(name.to_owned(), relations);
        }
        for name in names(services) {
            plan.services.insert(name, ServiceChange::Update);
        }

        plan
    }

    #[test]
    fn services_start_after_their_dependencies_and_leave_when_that_is_safe() {
        let mut plans = [host("app edge"), host("app db"), host("")];
        plans[2].leaving = [
            ("app".into(), RemovalTime::Last),
            ("db".into(), RemovalTime::First),
        ]
        .into();

        let steps = steps(&plans);
        let texts = steps
            .iter()
            .map(|step| format!("{:?} {}@{}", step.action, step.service, step.host));

        assert_eq!(
            texts.collect::<Vec<_>>().join(", "),
            "Remove db@2, Start db@1, Await db@1, Start app@0, Await app@0, Start app@1, Await app@1, Start edge@0, Await edge@0, \
             Remove app@2"
        );
    }

    #[test]
    fn independent_services_start_together() {
        let mut plans = [host("app db")];
        plans[0]
            .relations
            .values_mut()
            .for_each(|service| service.depends_on.clear());

        let actions: Vec<RolloutAction> = steps(&plans).iter().map(|step| step.action).collect();
        assert_eq!(
            actions,
            [
                RolloutAction::Start,
                RolloutAction::Start,
                RolloutAction::Await,
                RolloutAction::Await
            ]
        );
    }

    #[test]
    fn only_clients_that_outlive_an_address_are_named() {
        let mut plans = [host("app db edge")];
        plans[0].addresses.insert("app".into(), names("old"));

        let mut progress = RolloutProgress {
            started: vec!["app".into()],
            addresses: ["app", "db", "edge"]
                .map(|name| (name.into(), names("new")))
                .into(),
        };
        let expected = StaleClients {
            server: "app".into(),
            clients: names("edge"),
        };
        assert_eq!(stale_clients(&plans, &progress), [expected]);

        progress.started.push("edge".into());
        assert_eq!(stale_clients(&plans, &progress), []);
    }
}
