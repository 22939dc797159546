//! Decides in which order services change on their servers.
//!
//! Each service that changes gets a level: a higher one than its dependencies have, and than the replicas
//! that have to be ready before it is interrupted.

use std::collections::BTreeMap;
use std::time::Duration;

use super::changes::ServiceChange;
use crate::model::StartCondition;
use crate::step::{Change, HoldMode};

/// Time for which a replica must have run before the next is interrupted. It shows that the first stays up.
const REPLICA_PAUSE: Duration = Duration::from_secs(5);
/// Time for which clients may shun a replica that has refused them. nginx does so for ten seconds.
const SHUNNING_TIME: Duration = Duration::from_secs(11);

/// A service on the server with this index.
pub(super) type Replica<'a> = (usize, &'a String);

#[derive(Default)]
pub(super) struct Level<'a> {
    /// Replicas that must be ready before the level starts, and for how long.
    pub awaited: BTreeMap<Replica<'a>, Duration>,
    /// Time for clients to return to them before the next replica refuses, and that replica's server.
    pub pause: Option<(usize, Duration)>,
    pub started: Vec<Replica<'a>>,
}

pub(super) fn levels<'a>(changes: &[BTreeMap<&'a String, ServiceChange<'a>>]) -> Vec<Level<'a>> {
    let mut schedule = Schedule {
        changes,
        ends: BTreeMap::new(),
        levels: Vec::new(),
    };

    for name in changes.iter().flat_map(BTreeMap::keys) {
        schedule.place(name);
    }
    schedule.levels
}

struct Schedule<'a, 'c> {
    changes: &'c [BTreeMap<&'a String, ServiceChange<'a>>],
    /// For each service, the first level at which it has started everywhere, with all that it depends on.
    ends: BTreeMap<&'a String, usize>,
    levels: Vec<Level<'a>>,
}

impl<'a, 'c> Schedule<'a, 'c> {
    fn replicas(
        &self,
        name: &'a String,
    ) -> impl Iterator<Item = (usize, &'c ServiceChange<'a>)> + use<'a, 'c> {
        self.changes
            .iter()
            .enumerate()
            .filter_map(move |(server, changes)| Some((server, changes.get(name)?)))
    }

    /// Gives each replica of a service its level, and returns the level that follows them.
    fn place(&mut self, name: &'a String) -> usize {
        if let Some(end) = self.ends.get(name) {
            return *end;
        }
        // The entry also ends a cycle, which services of different releases could form.
        self.ends.insert(name, 0);

        // The last replica that serves is replaced last.
        let mut replicas: Vec<_> = self.replicas(name).collect();
        replicas.sort_by_key(|(_, own)| own.interrupts());

        let mut end = 0;
        let mut earlier = Vec::new();
        let mut has_refused = false;
        for (server, own) in replicas {
            let mut level = own
                .service
                .depends_on
                .keys()
                .map(|other| self.place(other))
                .max()
                .unwrap_or_default();

            if own.interrupts() {
                level = level.max(end);
                let delay = own.service.definition().deploy.update_config.delay;
                let pause = delay.unwrap_or(REPLICA_PAUSE);
                self.level(level)
                    .awaited
                    .extend(earlier.iter().map(|other| ((*other, name), pause)));

                let refuses = own.hold == Some(HoldMode::Refuse);
                if refuses && has_refused && delay.is_none() {
                    self.level(level).pause = Some((server, SHUNNING_TIME));
                }
                has_refused |= refuses;
            }
            if own.change != Change::Keep {
                self.await_dependencies(own, level);
                self.level(level).started.push((server, name));
                level += 1;
            }

            // A replica that an interrupted command has replaced may never have become ready.
            if own.change != Change::Keep || !own.is_ailing {
                earlier.push(server);
            }
            end = end.max(level);
        }

        self.ends.insert(name, end);
        end
    }

    fn await_dependencies(&mut self, own: &ServiceChange<'a>, level: usize) {
        for (name, _) in own
            .service
            .depends_on
            .iter()
            .filter(|(_, edge)| edge.condition != StartCondition::Started)
        {
            for (server, _) in self.replicas(name) {
                self.level(level).awaited.entry((server, name)).or_default();
            }
        }
    }

    fn level(&mut self, level: usize) -> &mut Level<'a> {
        if self.levels.len() <= level {
            self.levels.resize_with(level + 1, Level::default);
        }

        &mut self.levels[level]
    }
}
