//! The modelled servers, as one command sees them.

mod compose;
mod observe;
mod steps;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::task::Poll;

use rand::RngExt as _;
use weave_release::command::{Event, Fault, MadeImages, Servers};
use weave_release::snapshot::{Findings, Query, Survey};
use weave_release::step::{Action, Step};
use weave_release::tree::{ContentHash, Tree};

use crate::incident::Incident;
use crate::invocation::Directory;
use crate::oracle::Rule;
use crate::server::host_name;
use crate::simulation::{Hazard, Simulation};

/// Number of requests beyond which a command is taken to be in a loop.
const MAX_REQUESTS: usize = 2000;

/// Why a step has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trouble {
    Disconnected,
    DiskFull,
    /// The disk lacks the room for an image, which no reserve can give.
    NoRoomForImage,
    ImageMissing,
    FilesMissing,
    FileChanged,
    Fenced,
    NameTaken,
    /// A service that the share leaves alone has the port.
    PortKept,
    PortTaken,
    VolumeInUse,
    NoContainer,
    /// Another server still has an address.
    AddressTaken,
    /// A container whose program has a flaw is not ready.
    Broken,
    NotReady(String),
}

/// The state of one command's connections.
pub struct Session<'a> {
    pub simulation: &'a mut Simulation,
    /// The servers that take part, in the order of the snapshots.
    pub members: Vec<usize>,
    pub directory: Directory,
    /// The trees that the deploying machine can upload.
    pub listings: BTreeMap<ContentHash, Tree>,
    pub hazard: Option<Hazard>,
    pub lost: BTreeSet<usize>,
    pub requests: usize,
}

impl Session<'_> {
    /// Marks a moment at which the hazard may strike, and fails if the server's connection is gone.
    fn pass(&mut self, server: usize) -> Result<(), Trouble> {
        if let Some(hazard) = self.hazard.take_if(|hazard| hazard.delay == 0) {
            self.simulation.suffer(hazard.server, &hazard.incident);

            if hazard.incident == Incident::Interrupt {
                self.lost.extend(&self.members);
            } else if hazard.incident.disconnects() {
                self.lost.insert(hazard.server);
            }
        }
        if let Some(hazard) = &mut self.hazard {
            hazard.delay -= 1;
        }

        self.requests += 1;
        if self.requests > MAX_REQUESTS {
            let oracle = &mut self.simulation.oracle;
            oracle.fail(Rule::WayBack, "the command doesn't end".to_owned());
            self.lost.insert(server);
        }

        if self.lost.contains(&server) {
            Err(Trouble::Disconnected)
        } else {
            Ok(())
        }
    }

    fn fault(&mut self, position: usize, trouble: Trouble) -> Fault {
        let (simulation, host) = (&mut *self.simulation, host_name(self.members[position]));
        simulation
            .trace
            .add(|| format!("    {host} fails: {trouble:?}"));
        simulation.coverage.count("trouble", &trouble);

        let fault = Fault {
            server: Some(position),
            text: format!("{trouble:?}"),
            is_lost: trouble == Trouble::Disconnected,
        };
        simulation.oracle.note_trouble(trouble);
        fault
    }

    fn take(&mut self, action: &Action) -> Result<MadeImages, Trouble> {
        let server = self.members[action.server];
        self.pass(server)?;

        let simulation = &mut *self.simulation;
        simulation.trace.add(|| {
            let (host, step) = (host_name(server), outline(&action.step));
            format!("    {host}: {step} ({})", action.reason)
        });
        simulation.coverage.count("step", &action.step);

        let result = self.apply(server, &action.step);
        let Simulation { oracle, world, .. } = &mut *self.simulation;
        oracle.note_step(world, server, &action.step, result.is_ok());
        self.simulation.watch();

        self.pass(server)?;
        result
    }
}

pub struct Agents<'a>(pub RefCell<Session<'a>>);

impl Servers for Agents<'_> {
    async fn survey(&self, position: usize) -> Result<Survey, Fault> {
        let session = &mut *self.0.borrow_mut();
        let server = session.members[position];

        match session.pass(server) {
            Ok(()) => Ok(session.simulation.survey(server)),
            Err(trouble) => Err(session.fault(position, trouble)),
        }
    }

    async fn inspect(&self, position: usize, query: &Query) -> Result<Findings, Fault> {
        let session = &mut *self.0.borrow_mut();
        let server = session.members[position];

        match session.pass(server) {
            Ok(()) => Ok(session.simulation.inspect(server, session.directory, query)),
            Err(trouble) => Err(session.fault(position, trouble)),
        }
    }

    async fn apply(&self, action: &Action) -> Result<MadeImages, Fault> {
        // The servers of a wave take their steps in any order.
        poll_fn(|_| {
            if self.0.borrow_mut().simulation.random.random_bool(0.5) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;

        let session = &mut *self.0.borrow_mut();
        session
            .take(action)
            .map_err(|trouble| session.fault(action.server, trouble))
    }

    fn announce(&self, event: Event<'_>) {
        let simulation = &mut *self.0.borrow_mut().simulation;

        if let Event::Returning(faults, number) = event {
            simulation
                .trace
                .add(|| format!("  returning to {number} after {faults:?}"));
        }
        simulation.oracle.note_event(&simulation.world, event);
    }
}

/// Describes a step in one line.
fn outline(step: &Step) -> String {
    match step {
        Step::Stage { services, .. } => format!("Stage({services:?})"),
        Step::SaveShare { number, .. } => format!("SaveShare({number})"),
        Step::Install(share) => {
            let services = share.services.iter();
            let images: Vec<_> = services
                .map(|(name, service)| format!("{name}={}", service.image.identity))
                .collect();
            format!("Install({images:?}, leaving {:?})", share.left_alone)
        }
        Step::Record(ledger) => {
            let numbers: Vec<_> = ledger.releases.iter().map(|own| own.number).collect();
            let pending = ledger.pending.as_ref().map(|release| release.number);
            let [data, claims] = [&ledger.data, &ledger.claims].map(|records| {
                let lines = records.iter().map(|record| {
                    let image = record.image.as_ref().map_or("", |image| &image.identity);
                    format!(
                        "{}@{} {} {image}",
                        record.service, record.host, record.place
                    )
                });
                lines.collect::<Vec<_>>().join(", ")
            });
            format!(
                "Record(#{} {numbers:?}, pending {pending:?}, data [{data}], claims [{claims}])",
                ledger.sequence
            )
        }
        Step::CreateNetworks { allowed, .. } => format!("CreateNetworks({allowed:?})"),
        Step::Finish { networks, .. } => format!("Finish({:?})", networks.placed),
        Step::Await(expectations) => format!("Await({:?})", expectations.keys()),
        Step::Hold(holds) => {
            let modes = holds.iter().map(|(name, hold)| (name, hold.mode));
            format!("Hold({:?})", Vec::from_iter(modes))
        }
        Step::WriteFiles(changes) => format!(
            "WriteFiles({:?}, deleting {:?})",
            changes.writes.keys(),
            changes.deletions.keys()
        ),
        other => format!("{other:?}"),
    }
}
