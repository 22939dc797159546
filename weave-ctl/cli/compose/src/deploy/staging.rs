//! Puts images and files on the servers, before any container changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use docker_credential::DockerCredential;
use serde_json::json;
use weave_client::output::note;

use super::connection::AgentConnection;
use super::frames::Frame;
use super::images::{ImageNeed, Renewal, Supply, registry_of};
use super::protocol::{Findings, Logins, Request, Response};
use super::servers::{Server, Servers};
use super::source::{Content, Contents};
use super::tree::ContentHash;
use crate::engine::Image;
use crate::project::join;
use crate::{Failure, Outcome};

/// Time between two reports on a transfer.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);

/// The images of one server, by their names.
pub(super) type ServerImages = BTreeMap<String, Image>;

/// Brings images to the servers that need them.
pub(super) struct ImageStaging<'a> {
    pub servers: &'a mut Servers,
    pub findings: &'a [Findings],
    pub contents: &'a Contents,
    /// Whether to change nothing, and let an unknown image stand for one that would be made.
    pub is_dry_run: bool,
}

impl ImageStaging<'_> {
    pub async fn run(
        mut self,
        rounds: &[Vec<ImageNeed<'_>>],
    ) -> Result<Vec<ServerImages>, Failure> {
        let architectures: Vec<String> = self
            .servers
            .all
            .iter()
            .map(|server| server.survey.architecture.clone())
            .collect();
        let architectures: Vec<&str> = architectures.iter().map(String::as_str).collect();
        let mut staged = vec![ServerImages::new(); architectures.len()];

        for round in rounds {
            let mut supplies: Vec<Supply<'_>> = round
                .iter()
                .flat_map(|need| need.supplies(&architectures, self.findings))
                .collect();

            if self.is_dry_run {
                for supply in &supplies {
                    for server in &supply.servers {
                        staged[*server].insert(
                            supply.need.name.clone(),
                            supply.image.clone().unwrap_or_default(),
                        );
                    }
                }
                continue;
            }

            self.make(&mut supplies).await?;
            self.distribute(&supplies, &mut staged).await?;
        }

        Ok(staged)
    }

    /// Builds or pulls the images that no server has.
    async fn make(&mut self, supplies: &mut [Supply<'_>]) -> Outcome {
        let contents = self.contents;
        let all = &*supplies;

        let made = self.servers.each(async |index, server| {
            let own = all
                .iter()
                .filter(|supply| supply.origin == index && supply.image.is_none());
            let (built, pulled): (Vec<_>, Vec<_>) =
                own.partition(|supply| supply.need.recipe.is_some());
            let mut images = ServerImages::new();

            for supply in pulled {
                images.insert(
                    supply.need.name.clone(),
                    pull_first(server, supply.need, all).await?,
                );
            }
            images.extend(build(server, &built, contents).await?);
            Ok(images)
        });
        let made = made.await?;

        for supply in supplies.iter_mut().filter(|supply| supply.image.is_none()) {
            supply.image = made[supply.origin].get(&supply.need.name).cloned();
        }
        Ok(())
    }

    /// Gives each server the image of its supply, and the name for it.
    async fn distribute(
        &mut self,
        supplies: &[Supply<'_>],
        staged: &mut [ServerImages],
    ) -> Outcome {
        let findings = self.findings;
        let wanted_by = |index: usize| {
            let own = supplies
                .iter()
                .filter(move |supply| supply.servers.contains(&index));
            own.filter_map(|supply| Some((supply, supply.image.as_ref()?)))
        };

        let found = self.servers.each(async |index, server| {
            let mut images = ServerImages::new();

            for (supply, image) in wanted_by(index) {
                let held = supply.need.held_by(&findings[index]);
                let held = if supply.origin == index {
                    Some(image)
                } else {
                    held
                };

                let own = match held.filter(|held| held.identity == image.identity) {
                    Some(held) => Some(held.clone()),
                    None => fetch(server, supply.need, image).await?,
                };
                images.extend(own.map(|own| (supply.need.name.clone(), own)));
            }
            Ok(images)
        });

        for (index, mut images) in found.await?.into_iter().enumerate() {
            for (supply, image) in wanted_by(index) {
                let need = supply.need;
                let own = match images.remove(&need.name) {
                    Some(own) => own,
                    None => self.copy(supply, image, index).await?,
                };

                let is_named = need
                    .held_by(&findings[index])
                    .is_some_and(|held| held.id == own.id)
                    && findings[index]
                        .images
                        .get(&need.name)
                        .is_some_and(|named| named.id == own.id);
                if !is_named {
                    let inputs = need.recipe.map(|recipe| recipe.inputs.clone());
                    let request = Request::NameImage {
                        name: need.name.clone(),
                        id: own.id.clone(),
                        inputs,
                    };
                    self.servers.all[index]
                        .connection
                        .call::<()>(&request)
                        .await?;
                }

                staged[index].insert(need.name.clone(), own);
            }
        }

        Ok(())
    }

    /// Relays an image through this machine, because servers have no logins on each other.
    async fn copy(
        &mut self,
        supply: &Supply<'_>,
        image: &Image,
        receiver: usize,
    ) -> Result<Image, Failure> {
        let [from, to] = self
            .servers
            .all
            .get_disjoint_mut([supply.origin, receiver])
            .map_err(Failure::error)?;
        let mut transfer = Transfer::new(format!(
            "Copying {} from {} to {}",
            supply.need.name,
            from.host(),
            to.host()
        ));
        note(&transfer.subject);

        from.connection
            .request(&Request::SaveImage(image.clone()))
            .await?;
        to.connection
            .request(&Request::LoadImage {
                identity: image.identity.clone(),
            })
            .await?;

        let saved = loop {
            match from.connection.receive().await? {
                Frame::Message(json) => {
                    break serde_json::from_slice::<Response<()>>(&json).map_err(Failure::error)?;
                }
                frame => transfer.send(frame, &mut to.connection).await?,
            }
        };

        to.connection.send(Frame::EndOfData).await?;
        let loaded = to.connection.response().await;

        saved.map_err(|text| failure!("{}: {text}", from.host()))?;
        loaded
    }
}

/// Pulls an image that no server of this architecture has.
async fn pull_first(
    server: &mut Server,
    need: &ImageNeed<'_>,
    supplies: &[Supply<'_>],
) -> Result<Image, Failure> {
    if need.renewal == Renewal::Never {
        bail!(
            "{}: No server has the image {}, and its pull_policy is 'never'.",
            server.host(),
            need.name
        );
    }

    // The tag may have moved since servers of another architecture pulled it.
    let mut others = supplies.iter().filter(|other| other.need.name == need.name);
    let digest = others.find_map(|other| need.digest_of(other.image.as_ref()?));

    pull(server, need, digest.unwrap_or_else(|| need.name.clone())).await
}

/// Has a server get exactly this image without the deploying machine's link, if it can.
async fn fetch(
    server: &mut Server,
    need: &ImageNeed<'_>,
    image: &Image,
) -> Result<Option<Image>, Failure> {
    let identity = image.identity.clone();
    let kept: Option<Image> = server
        .connection
        .call(&Request::FindImage { identity })
        .await?;

    let Some(digest) = need.digest_of(image).filter(|_| kept.is_none()) else {
        return Ok(kept);
    };

    // The registry may no longer have it, or be out of this server's reach.
    let pulled = pull(server, need, digest).await.ok();
    Ok(pulled.filter(|pulled| pulled.identity == image.identity))
}

pub(super) async fn pull(
    server: &mut Server,
    need: &ImageNeed<'_>,
    reference: String,
) -> Result<Image, Failure> {
    note(&format!("Pulling {} on {}", need.name, server.host()));
    let request = |logins| Request::Pull {
        reference: reference.clone(),
        platform: need.platform.clone(),
        logins,
    };

    call_with_logins(&mut server.connection, request, [&need.name]).await
}

async fn build(
    server: &mut Server,
    supplies: &[&Supply<'_>],
    contents: &Contents,
) -> Result<ServerImages, Failure> {
    let recipes: Vec<_> = supplies
        .iter()
        .filter_map(|supply| supply.need.recipe)
        .collect();
    if recipes.is_empty() {
        return Ok(ServerImages::new());
    }

    // The server learns of a tree's files from its listing, so this takes two rounds.
    let trees = recipes
        .iter()
        .flat_map(|recipe| recipe.build.trees.values());
    let find_missing = Request::FindMissing(trees.map(|(hash, _)| hash.clone()).collect());
    for _ in 0..2 {
        let missing = server.connection.call(&find_missing).await?;
        upload(server, &missing, contents).await?;
    }

    let names = supplies.iter().map(|supply| &supply.need.name);
    note(&format!(
        "Building {} on {}",
        join(names, ", "),
        server.host()
    ));

    let request = |logins| Request::Build {
        builds: recipes.iter().map(|recipe| recipe.build.clone()).collect(),
        logins,
    };
    call_with_logins(
        &mut server.connection,
        request,
        recipes.iter().flat_map(|recipe| &recipe.bases),
    )
    .await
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

/// Sends a server the content for some hashes.
pub(super) async fn upload(
    server: &mut Server,
    hashes: &BTreeSet<ContentHash>,
    contents: &Contents,
) -> Outcome {
    if hashes.is_empty() {
        return Ok(());
    }

    let mut transfer = Transfer::new(format!("Sending files to {}", server.host()));
    let connection = &mut server.connection;
    connection
        .request(&Request::Upload(hashes.iter().cloned().collect()))
        .await?;

    for hash in hashes {
        match contents.get(hash) {
            Some(Content::Listing(json)) => transfer.send_all(json.as_slice(), connection).await?,
            Some(Content::File(path)) => {
                let file = tokio::fs::File::open(path).await;
                let file =
                    file.map_err(|error| failure!("Cannot read {}: {error}", path.display()))?;
                transfer.send_all(file, connection).await?;
            }
            None => bail!(
                "{}: A file of an earlier release is missing. Deploy all services.",
                connection.host
            ),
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
