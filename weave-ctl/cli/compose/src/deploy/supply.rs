//! Gets images and files to the servers: the steps in which the deploying machine takes part.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use docker_credential::DockerCredential;
use serde_json::json;
use tokio::sync::Mutex;
use weave_client::output::note;
use weave_release::command::MadeImages;
use weave_release::image::Image;
use weave_release::step::Supply;
use weave_release::tree::ContentHash;

use super::connection::AgentConnection;
use super::frames::Frame;
use super::protocol::{Build, Logins, Request, Response};
use super::source::{Bundle, Content, Contents};
use crate::project::join;
use crate::{Failure, Outcome};

/// Time between two reports on a transfer.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// Least space that a file takes on most file systems.
const BLOCK_SIZE: u64 = 4096;

pub(super) async fn get_images(
    connections: &[Mutex<AgentConnection>],
    server: usize,
    supply: &Supply,
    bundle: &Bundle,
) -> Result<MadeImages, Failure> {
    match supply {
        Supply::Pull {
            name,
            digest,
            platform,
            is_optional,
        } => {
            let connection = &mut *connections[server].lock().await;

            let image =
                match pull(connection, name, digest.as_ref().unwrap_or(name), platform).await {
                    Err(failure) if *is_optional && !connection.is_lost() => {
                        note(&format!("{}: {}", connection.host, failure.text));
                        None
                    }
                    pulled => Some(Image {
                        is_built: false,
                        ..pulled?
                    }),
                };
            Ok([(name.clone(), image)].into())
        }
        Supply::Build(names) => build(&mut *connections[server].lock().await, names, bundle).await,
        Supply::Fetch {
            image,
            platform,
            holder,
        } => fetch(connections, server, image, platform, *holder)
            .await
            .map(|()| MadeImages::new()),
    }
}

async fn pull(
    connection: &mut AgentConnection,
    name: &String,
    reference: &str,
    platform: &Option<String>,
) -> Result<Image, Failure> {
    note(&format!("Pulling {name} on {}", connection.host));
    let request = |logins| Request::Pull {
        reference: reference.to_owned(),
        platform: platform.clone(),
        logins,
    };

    call_with_logins(connection, request, [name]).await
}

/// Gets a server exactly this image, if it can without the deploying machine's link.
async fn fetch(
    connections: &[Mutex<AgentConnection>],
    server: usize,
    image: &Image,
    platform: &Option<String>,
    holder: Option<usize>,
) -> Outcome {
    let pulled = match image.digest() {
        Some(digest) => Some(
            pull(
                &mut *connections[server].lock().await,
                &image.name,
                digest,
                platform,
            )
            .await,
        ),
        None => None,
    };

    // The registry may no longer have it, or be out of this server's reach.
    match (pulled, holder) {
        (Some(Ok(pulled)), _) if pulled.is_same(image) => Ok(()),
        (_, Some(holder)) => {
            // Two servers may copy to each other at once.
            let mut first = connections[server.min(holder)].lock().await;
            let mut second = connections[server.max(holder)].lock().await;

            if holder < server {
                copy(&mut first, &mut second, image).await
            } else {
                copy(&mut second, &mut first, image).await
            }
        }
        (pulled, None) => bail!(
            "The release's version of {} is gone from the servers and from its registry. To deploy the present one, run 'weave compose pull' first.{}",
            image.name,
            pulled
                .and_then(Result::err)
                .map(|failure| format!("\n{}", failure.text))
                .unwrap_or_default()
        ),
    }
}

/// Relays an image through this machine, because servers have no logins on each other.
async fn copy(from: &mut AgentConnection, to: &mut AgentConnection, image: &Image) -> Outcome {
    let mut transfer = Transfer::new(format!(
        "Copying {} from {} to {}",
        image.name, from.host, to.host
    ));
    note(&transfer.subject);
    to.request(&Request::LoadImage {
        identity: image.identity.clone(),
    })
    .await?;

    // The whole archive is read even if the receiver fails, so that the sender's connection stays usable.
    let mut sent = Ok(());
    let saved = async {
        from.request(&Request::SaveImage(image.clone())).await?;
        loop {
            match from.receive().await? {
                Frame::Message(json) => {
                    return serde_json::from_slice::<Response<()>>(&json)
                        .map_err(Failure::error)?
                        .map_err(Failure::error);
                }
                frame => sent = transfer.send(frame, to).await,
            }
        }
    };
    let saved = saved.await;

    sent?;
    to.send(Frame::EndOfData).await?;
    let loaded = to.response().await;

    saved.map_err(|failure| {
        failure!(
            "Cannot get {} from {}: {}",
            image.name,
            from.host,
            failure.text
        )
    })?;
    loaded
}

async fn build(
    connection: &mut AgentConnection,
    names: &BTreeSet<String>,
    bundle: &Bundle,
) -> Result<MadeImages, Failure> {
    let recipes: Vec<_> = names
        .iter()
        .filter_map(|name| bundle.recipes.get(name))
        .collect();

    let trees = recipes
        .iter()
        .flat_map(|recipe| recipe.build.trees.values());
    send_trees(
        connection,
        trees.map(|(hash, _)| hash.clone()).collect(),
        &bundle.contents,
    )
    .await?;
    note(&format!(
        "Building {} on {}",
        join(names, ", "),
        connection.host
    ));

    let builds = || {
        recipes.iter().map(|recipe| Build {
            inputs: recipe.planned.inputs.clone(),
            ..recipe.build.clone()
        })
    };
    let request = |logins| Request::Build {
        builds: builds().collect(),
        logins,
    };
    let built: BTreeMap<String, Image> = call_with_logins(
        connection,
        request,
        recipes.iter().flat_map(|recipe| &recipe.bases),
    )
    .await?;

    Ok(built
        .into_iter()
        .map(|(name, image)| {
            (
                name,
                Some(Image {
                    is_built: true,
                    ..image
                }),
            )
        })
        .collect())
}

/// Makes a request that needs a registry. This machine's logins only travel if the server's own
/// don't suffice.
async fn call_with_logins<'a, T: serde::de::DeserializeOwned>(
    connection: &mut AgentConnection,
    request: impl Fn(Logins) -> Request,
    images: impl IntoIterator<Item = &'a String>,
) -> Result<T, Failure> {
    // Only its text tells a refusal from a build that fails by itself, and would fail again.
    const SIGNS_OF_REFUSAL: [&str; 5] = [
        "auth",
        "docker login",
        "access denied",
        "forbidden",
        "toomanyrequests",
    ];

    let failure = match connection.call(&request(Logins::new())).await {
        Ok(result) => return Ok(result),
        Err(failure) => failure,
    };

    let text = failure.text.to_lowercase();
    if !SIGNS_OF_REFUSAL.iter().any(|sign| text.contains(sign)) {
        return Err(failure);
    }

    let registries: BTreeSet<&str> = images.into_iter().map(|image| registry_of(image)).collect();
    let logins: Logins = registries.into_iter().filter_map(login_for).collect();
    if logins.is_empty() {
        return Err(failure);
    }

    connection.call(&request(logins)).await
}

fn login_for(registry: &str) -> Option<(String, serde_json::Value)> {
    let entry = match docker_credential::get_credential(registry).ok()? {
        DockerCredential::IdentityToken(token) => json!({"identitytoken": token}),
        DockerCredential::UsernamePassword(user, password) => {
            json!({"auth": BASE64.encode(format!("{user}:{password}").as_bytes())})
        }
    };

    Some((registry.to_owned(), entry))
}

/// Returns the name under which Docker's configuration has the login for an image's registry.
fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _))
            if host != "docker.io" && (host.contains(['.', ':']) || host == "localhost") =>
        {
            host
        }
        _ => "https://index.docker.io/v1/",
    }
}

/// Sends a server what it lacks of some trees, as far as this machine has it.
pub(super) async fn send_trees(
    connection: &mut AgentConnection,
    trees: BTreeSet<ContentHash>,
    contents: &Contents,
) -> Outcome {
    if trees.is_empty() {
        return Ok(());
    }

    // The server learns of a tree's files from its listing, so this takes two rounds.
    let find_missing = Request::FindMissing(trees);
    for _ in 0..2 {
        let missing: BTreeSet<ContentHash> = connection.call(&find_missing).await?;
        let available: Vec<_> = missing
            .into_iter()
            .filter_map(|hash| Some((contents.get(&hash)?, hash)))
            .collect();
        if available.is_empty() {
            break;
        }
        upload(connection, &available).await?;
    }
    Ok(())
}

async fn upload(connection: &mut AgentConnection, contents: &[(&Content, ContentHash)]) -> Outcome {
    let cannot_read =
        |path: &std::path::Path, error| failure!("Cannot read {}: {error}", path.display());

    let mut bytes = 0;
    for (content, _) in contents {
        let length = match content {
            Content::Listing(json) => json.len() as u64,
            Content::File(path) => path
                .metadata()
                .map_err(|error| cannot_read(path, error))?
                .len(),
        };
        bytes += length.next_multiple_of(BLOCK_SIZE);
    }
    connection.call::<()>(&Request::MakeRoom(bytes)).await?;

    let mut transfer = Transfer::new(format!("Sending files to {}", connection.host));
    connection
        .request(&Request::Upload(
            contents.iter().map(|(_, hash)| hash.clone()).collect(),
        ))
        .await?;

    for (content, _) in contents {
        match content {
            Content::Listing(json) => transfer.send_all(json.as_slice(), connection).await?,
            // The agent notices a file that is gone as one that has changed, and the connection stays in step.
            Content::File(path) => match tokio::fs::File::open(path).await {
                Ok(file) => transfer.send_all(file, connection).await?,
                Err(_) => connection.send(Frame::EndOfData).await?,
            },
        }
    }

    connection.response().await
}

/// Reports on data that takes a while to send.
struct Transfer {
    subject: String,
    bytes: usize,
    reported: Instant,
}

impl Transfer {
    fn new(subject: String) -> Self {
        Self {
            subject,
            bytes: 0,
            reported: Instant::now(),
        }
    }

    async fn send(&mut self, frame: Frame, connection: &mut AgentConnection) -> Outcome {
        if let Frame::Data(part) = &frame {
            self.bytes += part.len();
        }
        if self.reported.elapsed() >= REPORT_INTERVAL {
            note(&format!(
                "{}: {:.1} MB",
                self.subject,
                self.bytes as f64 / 1e6
            ));
            self.reported = Instant::now();
        }

        connection.send(frame).await
    }

    async fn send_all(
        &mut self,
        mut source: impl tokio::io::AsyncRead + Unpin,
        connection: &mut AgentConnection,
    ) -> Outcome {
        loop {
            let frame = Frame::data_from(&mut source)
                .await
                .map_err(Failure::error)?;
            let is_last = frame == Frame::EndOfData;

            self.send(frame, connection).await?;
            if is_last {
                return Ok(());
            }
        }
    }
}
