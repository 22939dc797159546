//! Requests of the deploying machine, and the responses of an agent. Each request gets one response.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weave_docker_client::registry::Login;
use weave_release::image::Image;
use weave_release::snapshot::{Query, Survey};
use weave_release::step::Step;
use weave_release::tree::ContentHash;

use crate::{Failure, Outcome};

/// Version of this protocol. Both ends must have the same.
pub(super) const VERSION: u32 = 5;

/// Result of a request, or the message for the user.
pub(super) type Response<T> = Result<T, String>;

/// The comment of each request names its response. Those from `Apply` on need the project's lock.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Describes the server: [`Opening`].
    Open {
        version: u32,
        host: String,
        lock: LockMode,
    },
    Unlock,
    /// Describes the server again: [`Survey`].
    Survey,
    /// Answers the planner's questions: its findings.
    Inspect(Box<Query>),
    /// Saves variables for a forwarded command, since other users can read a command line: the name of
    /// the file.
    Stash(BTreeMap<String, String>),

    /// Takes any step but a supply, for which the following requests are.
    Apply(Box<Step>),

    /// Which of these trees, or of their files, the server lacks: a set of hashes.
    FindMissing(BTreeSet<ContentHash>),
    /// Fails unless the disk has room for this many bytes of files.
    MakeRoom(u64),
    /// Is followed by the content for each hash.
    Upload(Vec<ContentHash>),

    /// Pulls an image, with this login or else the server's own: [`Pulled`].
    Pull {
        reference: String,
        platform: Option<String>,
        login: Option<Login>,
    },
    /// Opens a tunnel to the engine, for building the images with these names. A second response
    /// follows its traffic.
    OpenEngine(BTreeSet<String>),
    /// Protects the images that were built under these names: an [`Image`] for each name.
    KeepBuilt(BTreeSet<String>),

    /// The digests of the layers of the image with this ID.
    ListLayers(String),
    /// The number of these layers that some image of the server starts with.
    CountLayers(Vec<String>),
    /// The response, `()`, follows the image's archive, which lacks the `omitted` lowest layers.
    SaveImage {
        image: Image,
        omitted: usize,
    },
    /// Is followed by an archive.
    LoadImage {
        identity: String,
    },
}

/// Outcome of a pull that has not simply failed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Pulled {
    Image(Box<Image>),
    /// The registry wants another login. The text is the engine's.
    Refused(String),
}

/// Progress that an agent reports before it responds.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// A line that stays.
    Note(String),
    /// The present state of the step, which the next one replaces.
    Status(String),
    Bytes {
        done: u64,
        total: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LockMode {
    /// The command only looks, and writes nothing.
    None,
    Try,
    Wait,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Opening {
    /// Whether another command has the lock that was asked for.
    pub is_busy: bool,
    pub survey: Survey,
}

/// Compose command that an agent runs in place of serving requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ForwardedCommand {
    pub host: String,
    pub verb: String,
    pub arguments: Vec<String>,
    /// Positions of the arguments that name services.
    pub service_positions: Vec<usize>,
    /// For `run`, the name of the share that was prepared.
    pub prepared: Option<String>,
    /// The response to [`Request::Stash`].
    pub stashed: Option<String>,
    /// Whether the output starts with a greeting, so that a login shell's can be told from it.
    pub greets: bool,
}

/// Passes on the exit status of a program that has printed its own messages.
pub(super) fn exit_with(code: Option<i32>) -> Outcome {
    match code {
        Some(0) => Ok(()),
        code => Err(Failure::silent(
            code.and_then(|code| code.try_into().ok()).unwrap_or(1),
        )),
    }
}
