//! `weave compose serve`: the part of a deployment that runs on a server, as the user who has logged
//! in with SSH.
//!
//! The agent carries out the requests that arrive on its standard input. It reads no file of the
//! user's project: all that it knows is in its *target*, the share that it was given or has recalled.

mod command;
mod containers;
mod former;
mod images;
mod live;
mod model;
mod networks;
mod plan;
mod process;
mod store;
mod survey;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt as _, BufReader, Stdout};
use tokio::sync::mpsc;

use self::model::Directories;
use self::store::{HostState, Store};
use super::frames::{Frame, GREETING};
use super::ledger::{Ledger, MachineId, ReleaseNumber};
use super::protocol::{Request, Response, VERSION};
use super::share::Share;
use crate::engine::ServiceContainer;
use crate::program::Compose;
use crate::project::Services;
use crate::{Env, Failure, Outcome};

/// Time without a frame after which the deploying machine counts as gone.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which Compose may go on after that. Interrupting it could leave containers half replaced.
const TIME_TO_FINISH: Duration = Duration::from_secs(300);

/// Serves the requests of one deployment or, if there is one, runs an encoded Compose command.
///
/// # Errors
/// If the command fails, or the output is closed.
pub async fn serve(project: &str, command: Option<&str>, env: &Env) -> Outcome {
    if let Some(encoded) = command {
        return command::run(project, encoded).await;
    }

    let (sender, input) = mpsc::channel(1);
    let mut reader = tokio::spawn(read_frames(sender));

    let mut link = Link {
        input,
        output: tokio::io::stdout(),
    };
    link.output
        .write_all(GREETING)
        .await
        .map_err(Failure::error)?;
    link.output.flush().await.map_err(Failure::error)?;

    let mut agent = Agent::new(project, env)?;
    while let Some(request) = link.next_request().await {
        let patience = match request {
            Some(Request::Start { .. } | Request::StartFirst(_) | Request::Finish { .. }) => {
                TIME_TO_FINISH
            }
            _ => Duration::ZERO,
        };
        let abandoned = async {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "however the reader ends, no request follows"
            )]
            let _ = (&mut reader).await;
            tokio::time::sleep(patience).await;
        };

        let response: Response<Value> = tokio::select! {
            biased;
            result = agent.handle(request, &mut link) => result.map_err(|failure| failure.text),
            () = abandoned => break,
        };

        if link
            .send(&Frame::message(&response).map_err(Failure::error)?)
            .await
            .is_err()
            || reader.is_finished()
        {
            break;
        }
    }

    // Returning would wait for the thread that reads standard input, which a dead link blocks.
    drop(agent);
    std::process::exit(0)
}

/// Passes on the frames of standard input, until that ends or goes silent.
async fn read_frames(frames: mpsc::Sender<Frame>) {
    let mut input = BufReader::with_capacity(1 << 20, tokio::io::stdin());

    while let Ok(Ok(frame)) = tokio::time::timeout(SILENCE_TIMEOUT, Frame::read(&mut input)).await {
        if frame != Frame::Heartbeat && frames.send(frame).await.is_err() {
            return;
        }
    }
}

/// The agent's end of the connection.
struct Link {
    input: mpsc::Receiver<Frame>,
    output: Stdout,
}

impl Link {
    /// Returns `None` at the end, and `Some(None)` for a request of another version. Skips the data
    /// that a failed request has left unread.
    async fn next_request(&mut self) -> Option<Option<Request>> {
        loop {
            if let Frame::Message(json) = self.input.recv().await? {
                return Some(serde_json::from_slice(&json).ok());
            }
        }
    }

    /// Returns the next part of a file or an image; `None` at its end.
    async fn next_data(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        match self.input.recv().await {
            Some(Frame::Data(part)) => Ok(Some(part)),
            Some(Frame::EndOfData) => Ok(None),
            _ => bail!("The transfer has ended early."),
        }
    }

    async fn send(&mut self, frame: &Frame) -> Outcome {
        frame.write(&mut self.output).await.map_err(Failure::error)
    }
}

/// State of the agent during one deployment.
struct Agent<'a> {
    project: &'a str,
    env: &'a Env,
    store: Store,
    lock: Option<File>,
    /// The server's key in `x-weave.hosts`.
    host: String,
    machine: MachineId,
    /// Name of weave's IPAM driver for bridges.
    ipam_driver: String,

    ledger: Ledger,
    state: HostState,
    directories: Directories,
    /// The project's containers when it was last checked or recalled.
    containers: Vec<ServiceContainer>,
    /// Services that were running before the deployment.
    was_running: Services,
    /// Names of the project's images that the server had before the deployment.
    given_images: BTreeSet<String>,

    /// The server's share of the current release.
    current: Share,
    target: Share,
    /// Whether the target is the share of an earlier release.
    is_target_recalled: bool,
    /// Whether the target is what ran before the first release.
    is_target_former: bool,
    /// Copies of live paths that only the container of `run` sees.
    private_copies: BTreeMap<PathBuf, PathBuf>,
    /// IDs of the containers that were judged to have failed.
    failed: BTreeSet<String>,
    /// `None` until it is needed.
    compose: Option<Compose>,
}

impl<'a> Agent<'a> {
    fn new(project: &'a str, env: &'a Env) -> Result<Self, Failure> {
        Ok(Self {
            project,
            env,
            store: Store::of(project)?,
            lock: None,
            host: String::new(),
            machine: MachineId::default(),
            ledger: Ledger::default(),
            state: HostState::default(),
            directories: Directories::default(),
            containers: Vec::new(),
            was_running: Services::new(),
            current: Share::default(),
            target: Share::default(),
            is_target_recalled: false,
            is_target_former: false,
            ipam_driver: String::new(),
            given_images: BTreeSet::new(),
            private_copies: BTreeMap::new(),
            failed: BTreeSet::new(),
            compose: None,
        })
    }

    async fn handle(
        &mut self,
        request: Option<Request>,
        link: &mut Link,
    ) -> Result<Value, Failure> {
        match request {
            Some(Request::Open {
                version: VERSION,
                host,
                waits,
            }) => reply(self.open(host, waits).await),
            Some(Request::Stash(variables)) => reply(command::stash(self.project, &variables)),
            Some(Request::Unlock) => reply(Ok(self.lock.take().map(drop))),
            Some(request) if self.lock.is_some() => self.handle_locked(request, link).await,
            _ => bail!("weave has another version there than here. Install the same on both."),
        }
    }

    async fn handle_locked(&mut self, request: Request, link: &mut Link) -> Result<Value, Failure> {
        match request {
            Request::Open { .. } | Request::Unlock | Request::Stash(_) => {
                bail!("The project is already open.")
            }

            Request::Check(request) => reply(self.check(*request).await),
            Request::Recall {
                number,
                spared,
                places,
            } => reply(self.recall(number, &spared, places).await),
            Request::Adopt => reply(self.adopt().await),

            Request::FindMissing(trees) => reply(self.store.missing(&trees)),
            Request::Upload(hashes) => reply(self.store.receive(&hashes, link).await),

            Request::Pull {
                reference,
                platform,
                logins,
            } => reply(self.pull(&reference, platform, &logins).await),
            Request::Build { builds, logins } => reply(self.build(builds, &logins).await),
            Request::FindImage { identity } => reply(self.find_image(&identity).await),
            Request::SaveImage(image) => reply(self.save_image(&image, link).await),
            Request::LoadImage { identity } => reply(self.load_image(&identity, link).await),
            Request::NameImage { name, id, inputs } => {
                reply(self.name_image(name, id, inputs).await)
            }

            Request::Plan(images) => reply(self.plan(&images).await),
            Request::PrepareRun => reply(self.prepare_run().await),

            Request::Begin { ledger, number } => reply(self.begin(ledger, number).await),
            Request::Stop(services) => reply(self.stop(&services).await),
            Request::RemoveNetworks => reply(self.remove_networks().await),
            Request::Install => reply(self.install().await),
            Request::Start {
                services,
                restarted,
            } => reply(self.start(&services, &restarted).await),
            Request::StartFirst(service) => reply(self.start_first(&service).await),
            Request::Await { services, pause } => reply(self.await_ready(&services, pause).await),
            Request::Finish { skipped } => reply(self.finish(&skipped).await),
            Request::Record(ledger) => reply(self.record(ledger).await),
        }
    }

    /// Does all that could fail without touching a container, and then records the pending release.
    async fn begin(&mut self, ledger: Ledger, number: ReleaseNumber) -> Outcome {
        self.prepare_target().await?;

        if !self.target.services.is_empty() {
            let draft = self.store.write_draft(&self.render(&self.target, false)?)?;
            let mut command = self.compose_command(draft.path()).await?;
            command.args(["config", "--quiet"]);
            crate::program::output(command).await?;
        }

        self.store.write_share(&number.to_string(), &self.target)?;
        self.save_ledger(ledger)
    }

    /// Unpacks the target's files, and protects its images.
    async fn prepare_target(&mut self) -> Outcome {
        for mount in self
            .target
            .services
            .values()
            .flat_map(|service| service.files.values())
        {
            if let Some(tree) = mount.tree.as_ref().filter(|_| !mount.is_live) {
                self.store.unpack(tree)?;
            }
        }

        self.keep_images(&self.target).await?;
        self.state.directories = Some(self.directories.clone());
        self.store.write_state(&self.state)
    }

    /// Makes the target the share that `weave compose ps` and its like work with.
    async fn install(&mut self) -> Outcome {
        self.remove_leftovers().await?;
        self.create_networks().await?;

        self.store.write_model(&self.render(&self.target, false)?)?;
        self.store.write_share(store::INSTALLED, &self.target)
    }

    async fn prepare_run(&mut self) -> Result<String, Failure> {
        if !self.network_plan(false).await?.outdated.is_empty() {
            bail!("A network of the project has changed. Run 'weave compose up' first.");
        }

        self.prepare_target().await?;
        self.create_networks().await?;

        let name = format!(
            "{}{}",
            store::RUN_PREFIX,
            jiff::Timestamp::now().as_nanosecond()
        );
        self.provide_live_files(&name)?;

        self.store.write_share(&name, &self.target)?;
        self.store
            .write_run_model(&name, &self.render(&self.target, true)?)?;
        Ok(name)
    }

    async fn record(&mut self, ledger: Ledger) -> Outcome {
        self.save_ledger(ledger)?;

        // The release is in place, whether or not there is now a file too many.
        if let Err(failure) = self.clean_up().await {
            self.say(&format!(
                "WARNING: cannot remove older releases: {}",
                failure.text
            ));
        }
        Ok(())
    }

    async fn clean_up(&mut self) -> Outcome {
        let shares = self
            .store
            .collect_garbage(&self.ledger.kept_numbers(), &self.state)?;

        self.remove_old_images(&shares).await?;
        self.store.write_state(&self.state)
    }

    fn save_ledger(&mut self, ledger: Ledger) -> Outcome {
        self.store.write_ledger(&ledger)?;
        self.ledger = ledger;
        Ok(())
    }

    /// Prints a line for the user.
    fn say(&self, line: &str) {
        process::say(&self.host, line);
    }
}

fn reply(result: Result<impl Serialize, Failure>) -> Result<Value, Failure> {
    result.map(|value| json!(value))
}
