//! Has this machine's Compose build images on a server's engine.
//!
//! BuildKit fetches the files, secrets and logins that a build needs, and its cache knows what has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tokio::net::UnixListener;
use tokio::process::Command;
use weave_release::image::{Image, is_same_name};

use super::connection::AgentConnection;
use super::process::run_with;
use super::progress::Activity;
use super::protocol::Request;
use super::source::Builds;
use super::tunnel;
use crate::program::{draft, output};
use crate::{Failure, Outcome};

/// Number of a failed build's last lines that are shown.
const QUOTED_LINES: usize = 200;
/// Text before the name of a base image in BuildKit's output. Compose passes on no other account of them.
const BASE_IMAGE_STEP: &str = "] load metadata for ";

/// Builds the images with these names, and returns them.
pub(super) async fn build(
    connection: &mut AgentConnection,
    builds: &Builds,
    names: &BTreeSet<String>,
) -> Result<BTreeMap<String, Image>, Failure> {
    check_buildx().await?;

    // Whoever can open the socket is root on the server.
    let cannot_listen =
        |error| failure!("Cannot make a socket in the temporary directory: {error}");
    let directory = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .map_err(cannot_listen)?;
    let socket = directory.path().join("engine");
    let listener = UnixListener::bind(&socket).map_err(cannot_listen)?;

    connection
        .call::<()>(&Request::OpenEngine(names.clone()))
        .await?;
    let mut builder = Builder {
        builds,
        socket: &socket,
        activity: connection.activity.clone(),
        begun: BTreeSet::new(),
    };
    let (end, carried) = tunnel::pair();
    let building = async {
        tokio::select! {
            outcome = builder.build(names) => outcome,
            () = tunnel::forward(&listener, end) => Err(failure!("The connection to Docker has ended during the build.")),
        }
    };

    let (built, carried) = tokio::join!(building, connection.carry(carried));
    carried.and(built)?;
    connection.call(&Request::KeepBuilt(names.clone())).await
}

/// Without buildx, Compose would send the server the whole context and all of this machine's logins.
async fn check_buildx() -> Outcome {
    let mut command = Command::new("docker");
    command.args(["buildx", "version"]);

    output(command).await.map(drop).map_err(|_| {
        failure!(
            "To build an image, this machine needs 'docker buildx', but no engine. Install the package docker-buildx-plugin, \
             which Debian and Ubuntu call docker-buildx."
        )
    })
}

struct Builder<'a> {
    builds: &'a Builds,
    socket: &'a Path,
    activity: Activity,
    /// The sets of images whose build has begun. Such a set is up to date, or waits for its own bases.
    begun: BTreeSet<BTreeSet<String>>,
}

impl Builder<'_> {
    /// Compose doesn't order builds by their `FROM` lines. So if one turns out to start from another of
    /// the project's images, that is built, and then this one again.
    async fn build(&mut self, names: &BTreeSet<String>) -> Outcome {
        self.begun.insert(names.clone());

        loop {
            let mut bases = BTreeSet::new();
            let outcome = self.run_compose(names, &mut bases).await;

            // An image may start from an older one of its own name.
            bases.retain(|base| names.iter().any(|name| name != base));
            if bases.is_empty() || self.begun.contains(&bases) {
                return outcome;
            }

            Box::pin(self.build(&bases)).await?;
        }
    }

    /// Adds to `bases` the project's images that BuildKit has looked up.
    async fn run_compose(&self, names: &BTreeSet<String>, bases: &mut BTreeSet<String>) -> Outcome {
        let Builds {
            compose,
            files,
            services,
            overrides,
        } = self.builds;
        let overrides = draft(overrides)?;

        let mut command = compose.command(&[&files[..], &[overrides.path().to_owned()]].concat());
        command
            .args(["--progress", "plain", "build", "--"])
            .args(names.iter().filter_map(|name| services.get(name)));
        self.direct_to_server(&mut command);

        let built = run_with(command, QUOTED_LINES, |line| {
            self.activity.set_status(line);

            if let Some((_, base)) = line.split_once(BASE_IMAGE_STEP) {
                bases.extend(
                    services
                        .keys()
                        .filter(|name| is_same_name(name, base))
                        .cloned(),
                );
            }
        });
        built
            .await
            .map_err(|failure| failure!("The build has failed. {}", failure.text))
    }

    /// Overrides the settings that are about this machine's own engine, also those in `.env`.
    fn direct_to_server(&self, command: &mut Command) {
        command.env("DOCKER_HOST", format!("unix://{}", self.socket.display()));
        command
            .env("BUILDX_BUILDER", "default")
            .env("DOCKER_BUILDKIT", "1");
        for name in [
            "DOCKER_CONTEXT",
            "DOCKER_TLS",
            "DOCKER_TLS_VERIFY",
            "DOCKER_DEFAULT_PLATFORM",
        ] {
            command.env(name, "");
        }

        // An attestation has the time in it, and would give each cached build another ID.
        command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
    }
}
