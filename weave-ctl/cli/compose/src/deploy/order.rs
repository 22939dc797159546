//! Decides in which order services change on their servers. No I/O.
//!
//! A rollout is a series of waves. In each, every server gives all its services of that wave to one
//! run of Compose, which follows `depends_on` among them. A new wave is only needed where Compose
//! cannot wait by itself: for another server, another replica, or a service that starts first.

use std::collections::BTreeMap;

use super::protocol::{Change, ServerPlan, ServicePlan};
use crate::project::{Services, StartCondition};

/// Services by the index of their server.
pub(super) type ServicesByServer = BTreeMap<usize, Services>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wave {
    /// Dependencies that must be healthy, or have completed, before the wave starts.
    pub dependencies: ServicesByServer,
    /// Replicas that must be serving again before the wave interrupts the next ones.
    pub replicas: ServicesByServer,
    pub services: ServicesByServer,
}

/// Marks the services that restart because a dependency is replaced, or because an interrupted
/// deployment still `owed` that. Returns their names.
pub(super) fn add_restarts(plans: &mut [ServerPlan], owed: &Services) -> Services {
    let all = plans.iter().flat_map(|plan| &plan.services);
    let replaced: Services = all
        .filter(|(_, service)| service.change == Change::Update)
        .map(|(name, _)| name.clone())
        .collect();

    let mut restarted = Services::new();
    for (name, service) in plans.iter_mut().flat_map(|plan| &mut plan.services) {
        let mut dependencies = service.depends_on.iter();
        let is_due = owed.contains(name)
            || dependencies.any(|(other, edge)| edge.restart && replaced.contains(other));

        if is_due
            && service.is_running
            && matches!(service.change, Change::Keep | Change::Scale | Change::Start)
        {
            service.change = Change::Restart;
            restarted.insert(name.clone());
        }
    }

    restarted
}

pub(super) fn waves(plans: &[ServerPlan]) -> Vec<Wave> {
    let mut schedule = Schedule {
        plans,
        levels: BTreeMap::new(),
        waves: Vec::new(),
    };

    for plan in plans {
        for name in plan.services.keys() {
            schedule.place(name);
        }
    }

    schedule.waves
}

struct Schedule<'a> {
    plans: &'a [ServerPlan],
    /// For each replica that changes, the index of its wave. For any other, the first wave in which
    /// all that it depends on has started.
    levels: BTreeMap<&'a str, BTreeMap<usize, usize>>,
    waves: Vec<Wave>,
}

impl<'a> Schedule<'a> {
    fn replicas(&self, name: &'a str) -> impl Iterator<Item = (usize, &'a ServicePlan)> + use<'a> {
        let plans = self.plans.iter().enumerate();

        plans.filter_map(move |(server, plan)| Some((server, plan.services.get(name)?)))
    }

    fn place(&mut self, name: &'a str) {
        if self.levels.contains_key(name) {
            return;
        }
        // The entry also ends a cycle, which services of different releases could form.
        self.levels.insert(name, BTreeMap::new());

        let mut interrupted: Option<(usize, usize)> = None;
        for (server, service) in self.replicas(name) {
            let mut level = self.earliest_level(server, service);

            if interrupts(service) {
                if let Some((previous, previous_level)) = interrupted {
                    level = level.max(previous_level + 1);
                    add(&mut self.wave(level).replicas, previous, name);
                }
                interrupted = Some((server, level));
            }

            if service.change != Change::Keep {
                add(&mut self.wave(level).services, server, name);
                self.await_dependencies(server, service, level);
            }
            self.levels.entry(name).or_default().insert(server, level);
        }
    }

    fn earliest_level(&mut self, server: usize, service: &'a ServicePlan) -> usize {
        let mut earliest = 0;

        for name in service.depends_on.keys() {
            self.place(name);

            for (other_server, other) in self.replicas(name) {
                let needs_no_wave = other.change == Change::Keep
                    || (other_server == server && is_batched(service) && is_batched(other));
                earliest =
                    earliest.max(self.level(name, other_server) + usize::from(!needs_no_wave));
            }
        }

        earliest
    }

    /// Has a wave wait for those dependencies of a service that its run of Compose doesn't start.
    fn await_dependencies(&mut self, server: usize, service: &'a ServicePlan, level: usize) {
        for (name, edge) in &service.depends_on {
            for (other_server, other) in self.replicas(name) {
                let is_in_same_run = other_server == server
                    && other.change != Change::Keep
                    && self.level(name, server) == level;

                if edge.condition != StartCondition::Started && !is_in_same_run {
                    add(&mut self.wave(level).dependencies, other_server, name);
                }
            }
        }
    }

    fn level(&self, name: &str, server: usize) -> usize {
        let level = self.levels.get(name).and_then(|levels| levels.get(&server));

        level.copied().unwrap_or_default()
    }

    fn wave(&mut self, level: usize) -> &mut Wave {
        if self.waves.len() <= level {
            self.waves.resize_with(level + 1, Wave::default);
        }

        &mut self.waves[level]
    }
}

/// Returns whether a service changes in its wave's common run of Compose.
fn is_batched(service: &ServicePlan) -> bool {
    // Compose stops a service before it runs the job that precedes it. A job in a wave of its own
    // can take its time, or fail, while the old containers still serve.
    service.change != Change::Keep && !service.starts_first && !service.is_job
}

fn interrupts(service: &ServicePlan) -> bool {
    service.is_running && matches!(service.change, Change::Update | Change::Restart)
}

fn add(services: &mut ServicesByServer, server: usize, name: &str) {
    services.entry(server).or_default().insert(name.to_owned());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::{Dependency, join};

    /// Each line is `SERVER SERVICE CHANGE [DEPENDENCY…]`. A dependency with `!` must be healthy.
    fn schedule(lines: &[&str]) -> String {
        let mut plans = vec![ServerPlan::default(); 2];

        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            let change = match words[2] {
                "create" => Change::Create,
                "update" => Change::Update,
                _ => Change::Keep,
            };

            let depends_on = words[3..].iter().map(|word| {
                let condition = if word.ends_with('!') {
                    StartCondition::Healthy
                } else {
                    StartCondition::Started
                };
                (
                    word.trim_end_matches(['!', '+']).to_owned(),
                    Dependency {
                        condition,
                        restart: word.ends_with('+'),
                    },
                )
            });
            let service = ServicePlan {
                change,
                depends_on: depends_on.collect(),
                is_running: change != Change::Create,
                ..ServicePlan::default()
            };
            plans[usize::from(words[0] == "b")]
                .services
                .insert(words[1].to_owned(), service);
        }
        add_restarts(&mut plans, &Services::new());

        let mut steps = Vec::new();
        for wave in waves(&plans) {
            for (verb, part) in [
                ("await", wave.dependencies),
                ("pause", wave.replicas),
                ("up", wave.services),
            ] {
                steps.extend(part.iter().map(|(server, names)| {
                    format!("{verb} {} {}", ["a", "b"][*server], join(names, ","))
                }));
            }
        }
        steps.join("; ")
    }

    #[test]
    fn only_another_server_or_replica_needs_another_wave() {
        for (lines, expected) in [
            (&["a db create", "a web create db!"][..], "up a db,web"),
            (&["a db keep", "a web update db!"], "await a db; up a web"),
            (&["b db create", "a web create db"], "up b db; up a web"),
            (
                &["b db create", "a web create db!"],
                "up b db; await b db; up a web",
            ),
            (&["a web create", "b web create"], "up a web; up b web"),
            (
                &["a web update", "b web update"],
                "up a web; pause a web; up b web",
            ),
            (
                &["b db update", "b api keep db", "a web update api"],
                "up b db; up a web",
            ),
            (
                &["b db update", "a web keep db+", "a other keep db"],
                "up b db; up a web",
            ),
            (&["a db keep", "b web keep db!"], ""),
        ] {
            assert_eq!(schedule(lines), expected, "{lines:?}");
        }
    }
}
