//! Keeps a service from starting without the data that it had. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::ledger::MachineId;
use crate::Outcome;
use crate::project::{Services, join, quoted};

/// Where on a server a service keeps data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum DataPlace {
    /// Volume with this name in Docker.
    Volume(String),
    /// File or directory, spelled as in a share.
    Path(String),
    /// Volume without a name, at this path in the container.
    Anonymous(String),
}

impl fmt::Display for DataPlace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(formatter, "the volume {}", quoted(name)),
            Self::Path(path) => formatter.write_str(&quoted(path)),
            Self::Anonymous(path) => write!(formatter, "the unnamed volume at {}", quoted(path)),
        }
    }
}

/// A service has had a writable place on a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct DataRecord {
    pub service: String,
    pub place: DataPlace,
    pub machine: MachineId,
    /// The server's key in `x-weave.hosts`, for messages.
    pub host: String,
}

/// What a server has at a [`DataPlace`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Presence {
    Missing,
    /// Nothing but what deployments have put there.
    Unused,
    Data,
}

/// What a service will mount in the new release.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ServiceData {
    pub mounted: BTreeSet<DataPlace>,
    /// Paths in the container at which a named volume or a path is mounted.
    pub named_targets: BTreeSet<String>,
    /// The mounted places that are writable, and that each server has for itself.
    pub local: BTreeSet<DataPlace>,
    /// Whether the label `weave.volumes=ignore` exempts the service.
    pub is_exempt: bool,
}

/// What a server has now, and which services it will run.
#[derive(Clone, Debug, Default)]
pub(super) struct ServerData {
    pub machine: MachineId,
    pub host: String,
    pub services: BTreeMap<String, ServiceData>,
    pub presence: BTreeMap<DataPlace, Presence>,
    /// What the existing containers have.
    pub in_use: BTreeSet<DataRecord>,
}

impl ServerData {
    fn presence_of(&self, service: &str, place: &DataPlace) -> Presence {
        if !matches!(place, DataPlace::Anonymous(_)) {
            return self
                .presence
                .get(place)
                .copied()
                .unwrap_or(Presence::Missing);
        }

        // Only a container ties an anonymous volume to its service.
        let mut records = self.in_use.iter();
        if records.any(|record| record.service == service && record.place == *place) {
            Presence::Data
        } else {
            Presence::Missing
        }
    }
}

/// Fails if a service would start without its data, unless it is `accepted`.
pub(super) fn check(
    recorded: &BTreeSet<DataRecord>,
    servers: &[ServerData],
    accepted: &Services,
) -> Outcome {
    let in_use = servers.iter().flat_map(|server| &server.in_use);
    let records: Vec<&DataRecord> = recorded.iter().chain(in_use).collect();

    let mut problems = BTreeSet::new();
    let mut services = Services::new();

    for server in servers {
        for (name, data) in &server.services {
            if data.is_exempt || accepted.contains(name) {
                continue;
            }

            let start = ServiceStart {
                name,
                data,
                server,
                servers,
                records: &records,
            };
            for loss in start.losses() {
                problems.insert(format!(
                    "\n  {name} on {} would start without {loss}",
                    server.host
                ));
                services.insert(name.clone());
            }
        }
    }

    if problems.is_empty() {
        return Ok(());
    }

    bail!(
        "Data doesn't follow its service:{}\nTo move data, run 'weave compose stop {}', and copy it. Then, or if none is needed, repeat \
         this command with:\n  --new-volumes {}",
        join(&problems, ""),
        join(&services, " "),
        join(&services, ",")
    );
}

/// A service that is about to run on a server.
struct ServiceStart<'a> {
    name: &'a str,
    data: &'a ServiceData,
    server: &'a ServerData,
    servers: &'a [ServerData],
    records: &'a [&'a DataRecord],
}

impl ServiceStart<'_> {
    /// Describes the data that the service would lack.
    fn losses(&self) -> Vec<String> {
        let mut losses = Vec::new();

        for record in self.records {
            let is_own = record.service == self.name;
            // A service may have been renamed, so what counts is also who had the place.
            let is_inherited = self.data.local.contains(&record.place)
                && !matches!(record.place, DataPlace::Anonymous(_))
                && !self.had_here(&record.place);

            if is_own || is_inherited {
                losses.extend(self.loss_of(record));
            }
        }

        // The project may have run before there were any records.
        for place in &self.data.local {
            let is_recorded = self.records.iter().any(|record| record.place == *place);
            if is_recorded || self.server.presence_of(self.name, place) == Presence::Data {
                continue;
            }

            let is_servers_own = matches!(place, DataPlace::Path(path) if !path.starts_with('.'));
            for other in self.servers.iter().filter(|_| !is_servers_own) {
                if other.presence_of(self.name, place) == Presence::Data
                    && !other.services.contains_key(self.name)
                {
                    losses.push(format!("{place}, which is on {}", other.host));
                }
            }
        }

        losses
    }

    fn had_here(&self, place: &DataPlace) -> bool {
        self.records.iter().any(|record| {
            let is_same_user =
                record.service == self.name || !matches!(place, DataPlace::Anonymous(_));
            is_same_user && record.place == *place && record.machine == self.server.machine
        })
    }

    fn loss_of(&self, record: &DataRecord) -> Option<String> {
        let place = &record.place;

        // A server that is gone cannot say whether it had anything.
        let holder = self
            .servers
            .iter()
            .find(|server| server.machine == record.machine);
        let presence = holder.map_or(Presence::Data, |server| {
            server.presence_of(&record.service, place)
        });

        let (is_mounted, is_local) = match place {
            DataPlace::Anonymous(target) => (!self.data.named_targets.contains(target), true),
            _ => (
                self.data.mounted.contains(place),
                self.data.local.contains(place),
            ),
        };
        let is_here = record.machine == self.server.machine;

        match presence {
            Presence::Unused => None,
            Presence::Data if !is_mounted => Some(format!("{place}, which it no longer mounts")),
            _ if !is_mounted || !is_local => None,
            Presence::Missing if is_here => Some(format!("{place}, which is no longer there")),
            Presence::Data if !self.had_here(place) && holder.is_none() => {
                Some(format!("{place}, which was on the former {}", record.host))
            }
            Presence::Data if !self.had_here(place) => {
                Some(format!("{place}, which is on {}", record.host))
            }
            Presence::Missing | Presence::Data => None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn volume(name: &str) -> DataPlace {
        DataPlace::Volume(name.to_owned())
    }

    fn server(
        name: &str,
        runs: Option<(&str, DataPlace)>,
        has: Option<(DataPlace, Presence)>,
    ) -> ServerData {
        let services = runs.map(|(service, place)| {
            let local = BTreeSet::from([place]);
            (
                service.to_owned(),
                ServiceData {
                    mounted: local.clone(),
                    local,
                    ..ServiceData::default()
                },
            )
        });

        ServerData {
            machine: MachineId(name.to_owned()),
            host: name.to_owned(),
            services: services.into_iter().collect(),
            presence: has.into_iter().collect(),
            ..ServerData::default()
        }
    }

    /// Checks servers against the record that `db` had the volume `data` on `one`.
    fn verdict(servers: &[ServerData]) -> String {
        let record = DataRecord {
            service: "db".to_owned(),
            place: volume("data"),
            machine: MachineId("one".to_owned()),
            host: "one".to_owned(),
        };
        let recorded = BTreeSet::from([record]);
        let accepted = Services::from(["db", "postgres"].map(str::to_owned));

        check(&recorded, servers, &accepted).unwrap();
        check(&recorded, servers, &Services::new())
            .map_or_else(|failure| failure.text, |()| String::new())
    }

    #[test]
    fn a_service_starts_only_where_its_data_is() {
        let db = || Some(("db", volume("data")));
        let full = || Some((volume("data"), Presence::Data));
        let unused = Some((volume("data"), Presence::Unused));

        assert_eq!(verdict(&[server("one", db(), full())]), "");
        assert_eq!(
            verdict(&[server("one", None, unused), server("two", db(), None)]),
            ""
        );

        for (servers, expected) in [
            (vec![server("one", db(), None)], "no longer there"),
            (vec![server("two", db(), None)], "was on the former one"),
            (
                vec![server("one", db(), full()), server("two", db(), None)],
                "db on two would",
            ),
            // A stale copy from an earlier stay is not the data.
            (
                vec![server("one", None, full()), server("two", db(), full())],
                "is on one",
            ),
            (
                vec![server("one", Some(("db", volume("other"))), full())],
                "no longer mounts",
            ),
            (
                vec![server("two", Some(("postgres", volume("data"))), None)],
                "--new-volumes postgres",
            ),
        ] {
            assert!(
                verdict(&servers).contains(expected),
                "{expected}: {}",
                verdict(&servers)
            );
        }
    }
}
