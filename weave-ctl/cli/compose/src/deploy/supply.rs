//! Gets images and files to the servers: the steps in which the deploying machine takes part.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::Path;
use std::rc::Rc;

use tempfile::NamedTempFile;
use tokio::io::AsyncRead;
use tokio::sync::Mutex;
use weave_release::command::MadeImages;
use weave_release::image::Image;
use weave_release::step::Supply;
use weave_release::tree::ContentHash;

use super::building::build;
use super::connection::AgentConnection;
use super::frames::Frame;
use super::logins::login_for;
use super::progress::{Prominence, say};
use super::protocol::{Pulled, Request};
use super::source::{Builds, Content, Contents, cannot_read};
use crate::project::join;
use crate::{Failure, Outcome};

/// Least space that a file takes on most file systems.
const BLOCK_SIZE: u64 = 4096;

/// The archives that this command has fetched, by their images' identities and the number of layers that
/// they lack. Most servers need the same.
pub(super) type Archives = Mutex<BTreeMap<(String, usize), Rc<NamedTempFile>>>;

pub(super) struct ImageSupplier<'a> {
    pub connections: &'a [Mutex<AgentConnection>],
    pub archives: &'a Archives,
    pub builds: &'a Builds,
}

impl ImageSupplier<'_> {
    pub async fn supply(&self, server: usize, supply: &Supply) -> Result<MadeImages, Failure> {
        match supply {
            Supply::Pull {
                name,
                digest,
                platform,
                is_optional,
            } => {
                let connection = &mut *self.connections[server].lock().await;

                let image =
                    match pull(connection, name, digest.as_ref().unwrap_or(name), platform).await {
                        Err(failure) if *is_optional && !connection.is_lost() => {
                            say(&format!("{}: {}", connection.host, failure.text));
                            None
                        }
                        pulled => Some(Image {
                            is_built: false,
                            ..pulled?
                        }),
                    };
                Ok([(name.clone(), image)].into())
            }
            Supply::Build(names) => {
                let connection = &mut *self.connections[server].lock().await;
                let title = format!("Building {} on {}", join(names, ", "), connection.host);

                let built = connection.show(&title, Prominence::Major, async |connection| {
                    build(connection, self.builds, names).await
                });
                Ok(built
                    .await?
                    .into_iter()
                    .map(|(name, image)| (name, Some(image)))
                    .collect())
            }
            Supply::Fetch {
                image,
                platform,
                holder,
            } => self
                .fetch(server, image, platform, *holder)
                .await
                .map(|()| MadeImages::new()),
        }
    }

    /// Gets a server exactly this image, if it can without the deploying machine's link.
    async fn fetch(
        &self,
        server: usize,
        image: &Image,
        platform: &Option<String>,
        holder: Option<usize>,
    ) -> Outcome {
        let pulled = match image.digest() {
            Some(digest) => Some(
                pull(
                    &mut *self.connections[server].lock().await,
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
                self.copy(&self.connections[holder], &self.connections[server], image)
                    .await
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

    /// Relays an image through this machine, because servers have no logins on each other. Two servers may
    /// copy to each other at once, so this never holds both connections.
    async fn copy(
        &self,
        from: &Mutex<AgentConnection>,
        to: &Mutex<AgentConnection>,
        image: &Image,
    ) -> Outcome {
        let layers = from
            .lock()
            .await
            .call(&Request::ListLayers(image.id.clone()))
            .await?;
        let held: usize = to.lock().await.call(&Request::CountLayers(layers)).await?;

        let partial = self.archive(from, image, held).await?;
        let loaded = load(&mut *to.lock().await, image, partial.path()).await;
        if loaded.is_ok() || held == 0 || to.lock().await.is_lost() {
            return loaded;
        }

        let whole = self.archive(from, image, 0).await?;
        load(&mut *to.lock().await, image, whole.path()).await
    }

    async fn archive(
        &self,
        from: &Mutex<AgentConnection>,
        image: &Image,
        omitted: usize,
    ) -> Result<Rc<NamedTempFile>, Failure> {
        let connection = &mut *from.lock().await;
        let key = (image.identity.clone(), omitted);
        if let Some(archive) = self.archives.lock().await.get(&key) {
            return Ok(archive.clone());
        }

        let title = format!("Fetching {} from {}", image.name, connection.host);
        let saved = connection
            .show(&title, Prominence::Minor, async |connection| {
                save(connection, image, omitted).await
            })
            .await;
        let archive = Rc::new(saved.map_err(|failure| {
            failure!(
                "Cannot get {} from {}: {}",
                image.name,
                connection.host,
                failure.text
            )
        })?);

        self.archives.lock().await.insert(key, archive.clone());
        Ok(archive)
    }
}

/// This machine's login only travels if the registry has refused the server's own.
async fn pull(
    connection: &mut AgentConnection,
    name: &str,
    reference: &str,
    platform: &Option<String>,
) -> Result<Image, Failure> {
    let request = |login| Request::Pull {
        reference: reference.to_owned(),
        platform: platform.clone(),
        login,
    };
    let title = format!("Pulling {name} on {}", connection.host);

    let pulling = async |connection: &mut AgentConnection| {
        let mut pulled = connection.call(&request(None)).await?;
        if matches!(pulled, Pulled::Refused(_))
            && let Some(login) = login_for(name)
        {
            pulled = connection.call(&request(Some(login))).await?;
        }

        match pulled {
            Pulled::Image(image) => Ok(*image),
            Pulled::Refused(text) => bail!(
                "{text}\nThe registry wants a login. If the name is right, run 'docker login' on this machine."
            ),
        }
    };
    connection.show(&title, Prominence::Major, pulling).await
}

async fn save(
    connection: &mut AgentConnection,
    image: &Image,
    omitted: usize,
) -> Result<NamedTempFile, Failure> {
    connection
        .request(&Request::SaveImage {
            image: image.clone(),
            omitted,
        })
        .await?;

    // The whole archive is read even if this machine can't store it, so that the connection stays usable.
    let mut archive = NamedTempFile::new();
    loop {
        match connection.receive().await? {
            Frame::Data(part) => {
                archive = archive.and_then(|mut file| file.write_all(&part).map(|()| file))
            }
            frame @ Frame::Message(_) => break connection.response_in::<()>(frame).await?,
            _ => {}
        }
    }

    archive.map_err(|error| {
        failure!("This machine cannot store it: {error}. Set TMPDIR to a directory that has room.")
    })
}

async fn load(connection: &mut AgentConnection, image: &Image, archive: &Path) -> Outcome {
    let title = format!("Copying {} to {}", image.name, connection.host);
    let file = tokio::fs::File::open(archive)
        .await
        .map_err(cannot_read(archive))?;
    let mut transfer = Transfer {
        done: 0,
        total: file.metadata().await.map_err(cannot_read(archive))?.len(),
    };

    let loading = async |connection: &mut AgentConnection| {
        connection
            .request(&Request::LoadImage {
                identity: image.identity.clone(),
            })
            .await?;
        transfer.send(file, connection).await?;
        connection.response().await
    };
    connection.show(&title, Prominence::Major, loading).await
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
    let mut transfer = Transfer { done: 0, total: 0 };
    let mut space = 0;
    for (content, _) in contents {
        let length = match content {
            Content::Listing(json) => json.len() as u64,
            Content::File(path) => path.metadata().map_err(cannot_read(path))?.len(),
        };
        transfer.total += length;
        space += length.next_multiple_of(BLOCK_SIZE);
    }

    connection.call::<()>(&Request::MakeRoom(space)).await?;
    connection
        .request(&Request::Upload(
            contents.iter().map(|(_, hash)| hash.clone()).collect(),
        ))
        .await?;

    for (content, _) in contents {
        match content {
            Content::Listing(json) => transfer.send(json.as_slice(), connection).await?,
            // The agent notices a file that is gone as one that has changed, and the connection stays in step.
            Content::File(path) => match tokio::fs::File::open(path).await {
                Ok(file) => transfer.send(file, connection).await?,
                Err(_) => connection.send(Frame::EndOfData).await?,
            },
        }
    }

    connection.response().await
}

/// Counts the bytes that are sent, for the user.
struct Transfer {
    done: u64,
    total: u64,
}

impl Transfer {
    async fn send(
        &mut self,
        mut source: impl AsyncRead + Unpin,
        connection: &mut AgentConnection,
    ) -> Outcome {
        loop {
            let frame = Frame::data_from(&mut source)
                .await
                .map_err(Failure::error)?;
            let Frame::Data(part) = &frame else {
                return connection.send(frame).await;
            };

            self.done += part.len() as u64;
            connection.activity.set_bytes(self.done, self.total);
            connection.send(frame).await?;
        }
    }
}
