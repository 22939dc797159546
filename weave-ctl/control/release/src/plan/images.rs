//! Decides which image each service gets, and how that reaches its servers.
//!
//! Only a pull or a build replaces the image that a service has, whatever its name has come to mean.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::context::{Context, Server};
use crate::goal::{PullPolicy, Sources};
use crate::image::{Image, has_digest, is_same_name};
use crate::refusal::Refusal;
use crate::share::{ServiceShare, Share};
use crate::step::{Action, Reason, Step, Supply, Wave};

/// The steps that get images, without repetitions.
#[derive(Default)]
pub(super) struct Supplies {
    actions: Wave,
    /// Names of the images that each server builds. Compose builds them all at once.
    builds: BTreeMap<usize, BTreeSet<String>>,
}

impl Supplies {
    pub fn add(&mut self, server: usize, step: Step) {
        let action = Action::new(server, step, Reason::Missing);

        if !self.actions.contains(&action) {
            self.actions.push(action);
        }
    }

    pub fn into_wave(mut self) -> Wave {
        for (server, names) in std::mem::take(&mut self.builds) {
            self.add(server, Step::Supply(Supply::Build(names)));
        }

        self.actions
    }

    /// Makes sure that a server has a service's images, and notes the IDs that they have there. Its own is
    /// left out unless it `creates_containers`. Returns whether all can be had.
    pub fn provide(
        &mut self,
        context: &Context<'_>,
        server: &Server<'_>,
        service: &mut ServiceShare,
        creates_containers: bool,
    ) -> bool {
        let own = (
            service.named_image(),
            service.definition().platform.clone(),
            &mut service.image.id,
        );
        let further = service
            .further_images
            .iter_mut()
            .map(|image| (image.clone(), None, &mut image.id));
        let all = creates_containers.then_some(own).into_iter().chain(further);

        let mut is_complete = true;
        for (image, platform, id) in all.filter(|(image, ..)| !image.is_future()) {
            match server.id_of(&image) {
                Some(found) => *id = found,
                None => is_complete &= self.fetch(context, server, &image, platform),
            }
        }
        is_complete
    }

    /// Returns whether another server or a registry has the image.
    fn fetch(
        &mut self,
        context: &Context<'_>,
        server: &Server<'_>,
        image: &Image,
        platform: Option<String>,
    ) -> bool {
        let mut others = context
            .servers
            .iter()
            .filter(|other| other.index != server.index);
        let holder = others.find_map(|other| Some((other.index, other.id_of(image)?)));
        if holder.is_none() && image.digest().is_none() {
            return false;
        }

        let (holder, id) = holder.unzip();
        let image = Image {
            id: id.unwrap_or_default(),
            ..image.clone()
        };
        self.add(
            server.index,
            Step::Supply(Supply::Fetch {
                image,
                platform,
                holder,
            }),
        );
        true
    }
}

/// An image that a service asks for.
#[derive(Clone, Copy)]
pub(super) struct Wish<'a> {
    pub name: &'a str,
    pub platform: Option<&'a String>,
}

impl<'a> Wish<'a> {
    /// Returns the service's own image, and then those of its volumes and hooks.
    pub fn all_of(service: &'a ServiceShare) -> impl Iterator<Item = Self> {
        let definition = service.definition();
        let own = Self {
            name: &definition.image,
            platform: definition.platform.as_ref(),
        };
        let further = definition.further_images().into_iter();

        std::iter::once(own).chain(further.map(|name| Self {
            name,
            platform: None,
        }))
    }

    /// Returns the name of the group of servers that can run the same image as this one.
    pub fn group_of(self, server: &Server<'_>) -> String {
        // Only a registry can give an image its digest, so each server pulls such a one itself.
        if has_digest(self.name) {
            return server.machine.0.clone();
        }
        self.platform.unwrap_or(&server.architecture).clone()
    }
}

/// Gives each managed service of the shares its images.
pub(super) fn choose(
    context: &Context<'_>,
    sources: &Sources,
    shares: &mut [Share],
    supplies: &mut Supplies,
) -> Result<(), Refusal> {
    let mut users = BTreeMap::<String, BTreeSet<usize>>::new();
    for (server, share) in shares.iter().enumerate() {
        for wish in share
            .managed()
            .flat_map(|(_, service)| Wish::all_of(service))
        {
            users
                .entry(wish.name.to_owned())
                .or_default()
                .insert(server);
        }
    }

    let mut chosen = BTreeMap::new();
    for (server, share) in context.servers.iter().zip(shares) {
        for (name, service) in share
            .services
            .iter_mut()
            .filter(|(name, _)| !share.left_alone.contains(*name))
        {
            let mut images = Vec::new();

            for wish in Wish::all_of(service) {
                let key = (name, wish.name.to_owned(), wish.platform.cloned());
                let image = match chosen.entry((key, wish.group_of(server))) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(unknown) => {
                        let users = &users[wish.name];
                        let need = Need::new(context, sources, (name, wish), server, users);
                        unknown.insert(need.resolve(supplies)?.unwrap_or_default())
                    }
                };
                images.push(Image {
                    name: wish.name.to_owned(),
                    ..image.clone()
                });
            }
            (service.image, service.further_images) = (images.remove(0), images);
        }
    }
    Ok(())
}

/// A service needs an image on the servers of one group. The answer is the same for each of them.
struct Need<'a> {
    context: &'a Context<'a>,
    sources: &'a Sources,
    service: &'a str,
    name: &'a str,
    platform: Option<&'a String>,
    group: String,
    /// The servers of the group, beginning with those on which a service has an image of this name.
    servers: Vec<&'a Server<'a>>,
    /// The first of them, which pulls the image.
    origin: &'a Server<'a>,
    users: usize,
}

impl<'a> Need<'a> {
    fn new(
        context: &'a Context<'a>,
        sources: &'a Sources,
        (service, wish): (&'a str, Wish<'a>),
        server: &'a Server<'a>,
        users: &BTreeSet<usize>,
    ) -> Self {
        let group = wish.group_of(server);

        let members = context
            .servers
            .iter()
            .filter(|other| wish.group_of(other) == group);
        let (mut servers, others): (Vec<_>, Vec<_>) =
            members.partition(|other| users.contains(&other.index));
        let (origin, users) = (servers.first().copied().unwrap_or(server), servers.len());
        servers.extend(others);

        Self {
            context,
            sources,
            service,
            name: wish.name,
            platform: wish.platform,
            group,
            servers,
            origin,
            users,
        }
    }

    /// Returns the pull policy as it applies now, which is never [`PullPolicy::Every`].
    fn policy(&self) -> PullPolicy {
        match self
            .sources
            .images
            .get(self.name)
            .map(|source| source.pull_policy)
        {
            Some(PullPolicy::Every(interval)) => match self.origin.tag_age(self.name) {
                Some(age) if age < interval => PullPolicy::Missing,
                _ => PullPolicy::Always,
            },
            policy => policy.unwrap_or_default(),
        }
    }

    /// Returns the image; `None` if it has to be made first.
    fn resolve(&self, supplies: &mut Supplies) -> Result<Option<Image>, Refusal> {
        let policy = self.policy();

        if self
            .sources
            .images
            .get(self.name)
            .is_some_and(|source| source.is_buildable)
        {
            return Ok(self.resolve_buildable(policy, supplies));
        }
        if let Some(image) = self.made().flatten() {
            return Ok(Some(image.clone()));
        }

        if policy != PullPolicy::Always {
            if let Some(image) = self.pulled_earlier() {
                return Ok(Some(image));
            }
            if let Some(image) = self.in_use()?.or_else(|| self.named().cloned()) {
                return Ok(Some(Image {
                    is_built: false,
                    ..image
                }));
            }
        }

        if policy == PullPolicy::Never {
            return Err(Refusal::NoImage {
                host: self.origin.host.to_owned(),
                name: self.name.to_owned(),
            });
        }
        self.pull(supplies, false);
        Ok(None)
    }

    /// Like Compose, weave prefers an image that somebody else has made, if it is there or
    /// `pull_policy` asks for it.
    fn resolve_buildable(&self, policy: PullPolicy, supplies: &mut Supplies) -> Option<Image> {
        if self.sources.rebuilds || policy == PullPolicy::Build {
            return self.built(supplies);
        }

        let attempt = self.made();
        let published = match attempt {
            Some(made) => made.cloned(),
            None if policy == PullPolicy::Always => None,
            None => self
                .pulled_earlier()
                .or_else(|| self.pinned().next())
                .or_else(|| self.named().cloned()),
        };

        if attempt.is_none() && published.is_none() && policy >= PullPolicy::Missing {
            self.pull(supplies, true);
            return None;
        }
        match published.filter(|image| !image.is_built && self.is_available(image)) {
            Some(image) => {
                let name = crate::text::quoted(self.name);
                self.context.note(format!("NOTE: The image {name} exists, and the project has not built it, so it is used as it is. To build it, add --build."));
                Some(image)
            }
            None => self.built(supplies),
        }
    }

    /// Returns the result of this command's pull or build of an image.
    fn made(&self) -> Option<Option<&'a Image>> {
        self.servers
            .iter()
            .filter_map(|server| server.made(self.name))
            .max_by_key(Option::is_some)
    }

    fn pulled_earlier(&self) -> Option<Image> {
        let mut pulled = self.context.history.pulled.iter();

        pulled
            .find(|(group, image)| {
                *group == self.group && image.name == self.name && self.is_available(image)
            })
            .map(|(_, image)| image.clone())
    }

    /// Returns the images that the services which `is_wanted` accepts have under this name: those of the
    /// current release before those of their containers, unless a container is newer than the records.
    fn images_of(&self, is_wanted: impl Fn(&str) -> bool + Copy) -> impl Iterator<Item = Image> {
        let released = self.servers.iter().flat_map(move |server| {
            let services = self
                .context
                .current_share(server)
                .into_iter()
                .flat_map(|share| &share.services);
            services
                .filter(move |(name, _)| is_wanted(name))
                .flat_map(move |(_, service)| {
                    let has_platform = service.definition().platform.as_ref() == self.platform;
                    let further = service
                        .further_images
                        .iter()
                        .filter(|_| self.platform.is_none());

                    has_platform
                        .then(|| server.pinned_image(service))
                        .into_iter()
                        .chain(further.cloned())
                })
        });

        let running = move |is_known: bool| {
            self.servers.iter().flat_map(move |server| {
                let containers = server.containers.iter().filter(move |container| {
                    let platform = server
                        .version_of(container)
                        .map(|version| version.definition().platform.as_ref());
                    is_wanted(&container.service)
                        && platform.is_some() == is_known
                        && platform.is_none_or(|platform| platform == self.platform)
                });
                containers.map(|container| server.image_of(container))
            })
        };

        // An image that a service was told to keep has another name than the service asks for.
        running(false)
            .chain(released)
            .chain(running(true))
            .filter(|image| is_same_name(&image.name, self.name))
    }

    fn pinned(&self) -> impl Iterator<Item = Image> {
        self.images_of(|name| name == self.service)
    }

    /// Returns the image that the service has, or else one that another service has under this name.
    fn in_use(&self) -> Result<Option<Image>, Refusal> {
        if let Some(image) = self.pinned().find(|image| self.is_available(image)) {
            return Ok(Some(image));
        }

        let mut records = self
            .context
            .history
            .data
            .iter()
            .filter(|record| record.service == self.service);
        if let Some(record) = records.find(|_| self.pinned().next().is_some()) {
            return Err(Refusal::UnpinnedImage {
                host: record.host.clone(),
                service: self.service.to_owned(),
                name: self.name.to_owned(),
            });
        }
        Ok(self
            .images_of(|_| true)
            .find(|image| self.is_available(image)))
    }

    /// Returns the newest image that the name means on a server that needs it, or else on another.
    fn named(&self) -> Option<&'a Image> {
        let newest = |servers: &[&Server<'a>]| {
            servers
                .iter()
                .filter_map(|server| server.image(self.name))
                .filter(|image| self.platform.is_none_or(|platform| image.suits(platform)))
                .max_by_key(|image| image.created)
        };
        let (users, others) = self.servers.split_at(self.users);

        newest(users).or_else(|| newest(others))
    }

    fn is_available(&self, image: &Image) -> bool {
        let mut containers = self.servers.iter().flat_map(|server| &server.containers);

        containers.any(|container| container.image_id == image.id)
            || image.digest().is_some()
            || self
                .servers
                .iter()
                .any(|server| server.id_of(image).is_some())
    }

    fn pull(&self, supplies: &mut Supplies, is_optional: bool) {
        // The tag may have moved since servers of another architecture pulled it.
        let shares = self
            .context
            .servers
            .iter()
            .filter_map(|server| self.context.current_share(server));
        let mut others = shares
            .filter_map(|share| share.services.get(self.service))
            .filter(|other| other.image.name == self.name);
        let is_renewed = self.policy() == PullPolicy::Always;
        let digest = others
            .find_map(|other| other.image.digest().cloned())
            .filter(|_| !is_renewed);

        let pull = Supply::Pull {
            name: self.name.to_owned(),
            digest,
            platform: self.platform.cloned(),
            is_optional,
        };
        supplies.add(self.origin.index, Step::Supply(pull));
    }

    /// Returns the project's own build of an image; `None` if that has to be made first. Only the
    /// builder knows whether an input has changed, so each command asks it.
    fn built(&self, supplies: &mut Supplies) -> Option<Image> {
        let earlier = || self.pinned().chain(self.images_of(|_| true));

        // On a server without the cache, the same sources would give another image. That matters most
        // for an image that still exists.
        let users = &self.servers[..self.users];
        let builder = earlier()
            .filter(|image| self.is_available(image))
            .chain(earlier())
            .find_map(|image| {
                users
                    .iter()
                    .find(|server| image.builder.as_ref() == Some(&server.machine))
            })
            .unwrap_or(&self.origin);

        let Some(made) = self.made().flatten().filter(|image| image.is_built) else {
            supplies
                .builds
                .entry(builder.index)
                .or_default()
                .insert(self.name.to_owned());
            return None;
        };

        let has_content = |image: &Image| {
            let held = |server: &&Server<'a>| server.image(&server.id_of(image)?);
            image.is_same(made)
                || self
                    .servers
                    .iter()
                    .filter_map(held)
                    .any(|held| held.content == made.content)
        };
        Some(Image {
            is_built: true,
            builder: Some(builder.machine.clone()),
            ..earlier().find(has_content).unwrap_or_else(|| made.clone())
        })
    }
}
