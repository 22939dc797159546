//! `weave compose serve`: the part of a deployment that runs on a server, as the user who has logged
//! in with SSH.
//!
//! The agent observes the server (`survey`, `findings`) and takes the planner's steps (`apply`), as the
//! requests on its standard input say. It decides nothing.

mod apply;
mod archive;
mod blobs;
mod command;
mod containers;
mod context;
mod findings;
mod former;
mod garbage;
mod images;
mod live;
mod model;
mod networks;
mod process;
mod snapshots;
mod store;
mod survey;
mod traffic;
mod waiting;

use std::fs::File;
use std::io::{self, Write as _};
use std::time::Duration;

use serde::Serialize;
use tokio::io::BufReader;
use weave_release::step::Step;

use self::context::Agent;
pub use self::garbage::forget_secrets;
use self::traffic::Keeper;
use super::frames::{Frame, GREETING};
use super::link::Link;
use super::protocol::{LockMode, Opening, Request, Response, VERSION};
use crate::{Env, Failure, Outcome, engine};

/// Time for which a step may go on when the deploying machine is gone. It spares the next command most
/// half-replaced containers, and still lets it have the lock soon.
const TIME_TO_FINISH: Duration = Duration::from_secs(3);
/// Time for which clients then still wait for containers that are starting.
const TIME_TO_SERVE: Duration = Duration::from_secs(7);

/// Serves the requests of one deployment or, if there is one, runs an encoded Compose command.
///
/// # Errors
/// If the command fails, or the output is closed.
pub async fn serve(project: &str, command: Option<&str>, env: &Env) -> Outcome {
    if let Some(encoded) = command {
        return command::run(project, encoded).await;
    }

    io::stdout().write_all(GREETING).map_err(Failure::error)?;
    let link = Link::spawn(async || {
        Ok((
            BufReader::with_capacity(1 << 20, tokio::io::stdin()),
            tokio::io::stdout(),
        ))
    });
    let mut link = link.map_err(Failure::error)?;
    let keeper = Keeper::new(project, env);
    let mut session = Session {
        project,
        env,
        keeper: &keeper,
        agent: None,
        lock: None,
    };

    let serving = async {
        let served = serve_requests(&mut session, &mut link).await;
        let _late = tokio::time::timeout(TIME_TO_SERVE, keeper.wait_for_started()).await;
        served
    };
    let served = tokio::select! {
        served = serving => served,
        never = keeper.run() => match never {},
    };

    session.unlock().await;
    served
}

async fn serve_requests(session: &mut Session<'_>, link: &mut Link) -> Outcome {
    // Any other frame is data that a failed request has left unread.
    while let Some(frame) = link.receive().await {
        let Frame::Message(json) = frame else {
            continue;
        };
        let request = serde_json::from_slice(&json).ok();

        let may_finish = match &request {
            Some(Request::Apply(step)) => !matches!(
                **step,
                Step::Await(_) | Step::Drain(_) | Step::Hold(_) | Step::Pause(_)
            ),
            _ => false,
        };
        let closed = link.closed();
        let abandoned = async {
            closed.await;
            tokio::time::sleep(if may_finish {
                TIME_TO_FINISH
            } else {
                Duration::ZERO
            })
            .await;
        };

        let response = tokio::select! {
            biased;
            response = session.handle(request, link) => response?,
            () = abandoned => break,
        };
        if !link.send(response).await {
            break;
        }
    }

    Ok(())
}

struct Session<'a> {
    project: &'a str,
    env: &'a Env,
    keeper: &'a Keeper<'a>,
    /// `None` until the deploying machine has said which server this is.
    agent: Option<Agent<'a>>,
    lock: Option<File>,
}

impl Session<'_> {
    /// Ends the holds before the next command can get the lock. If that fails, their leases run out.
    async fn unlock(&mut self) {
        if let Some(_lock) = self.lock.take() {
            let _released = tokio::time::timeout(TIME_TO_FINISH, self.keeper.release_all()).await;
        }
    }

    /// `None` stands for a request of another version.
    async fn handle(
        &mut self,
        request: Option<Request>,
        link: &mut Link,
    ) -> Result<Frame, Failure> {
        let (request, agent) = match (request, &self.agent) {
            (
                Some(Request::Open {
                    version: VERSION,
                    host,
                    lock,
                }),
                _,
            ) => return reply(self.open(host, lock, link).await),
            (Some(request), Some(agent)) => (request, agent),
            _ => {
                return reply::<()>(Err(failure!(
                    "weave has another version there than here. Install the same on both."
                )));
            }
        };

        match request {
            Request::Open { .. } | Request::Unlock => {
                self.unlock().await;
                reply(Outcome::Ok(()))
            }
            Request::Survey => reply(survey::survey(agent).await),
            Request::Inspect(query) => reply(findings::answer(agent, *query).await),
            Request::Stash(variables) => reply(command::stash(self.project, &variables)),
            _ if self.lock.is_none() => reply::<()>(Err(failure!("The project is not locked."))),

            Request::Apply(step) => reply(apply::apply(agent, *step).await),
            Request::FindMissing(trees) => reply(blobs::missing(&agent.store, &trees)),
            Request::MakeRoom(bytes) => reply(blobs::check_room(&agent.store, bytes)),
            Request::Upload(hashes) => reply(blobs::receive(&agent.store, &hashes, link).await),

            Request::Pull {
                reference,
                platform,
                login,
            } => reply(images::pull(agent, &reference, platform.as_deref(), login).await),
            Request::OpenEngine(names) => reply(images::open_engine(agent, &names, link).await),
            Request::KeepBuilt(names) => reply(images::keep_built(agent, names).await),

            Request::ListLayers(id) => reply(engine::layers(&id).await),
            Request::CountLayers(layers) => reply(engine::common_layers(&layers).await),
            Request::SaveImage { image, omitted } => {
                reply(archive::save(agent, &image, omitted, link).await)
            }
            Request::LoadImage { identity } => reply(archive::load(agent, &identity, link).await),
        }
    }

    async fn open(
        &mut self,
        host: String,
        mode: LockMode,
        link: &Link,
    ) -> Result<Opening, Failure> {
        let agent = self.agent.insert(Agent::new(
            self.project,
            self.env,
            self.keeper,
            host,
            link.reporter.clone(),
        )?);

        if mode != LockMode::None {
            self.lock = agent.store.lock(mode == LockMode::Wait).await?;
        }
        Ok(Opening {
            is_busy: mode != LockMode::None && self.lock.is_none(),
            survey: survey::survey(agent).await?,
        })
    }
}

fn reply<T: Serialize>(result: Result<T, Failure>) -> Result<Frame, Failure> {
    let response: Response<T> = result.map_err(|failure| failure.text);

    Frame::message(&response).map_err(Failure::error)
}
