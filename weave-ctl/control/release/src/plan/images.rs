//! Decides which image each service gets, and how that reaches its servers.
//!
//! Only a pull or a build replaces the image that a service has, whatever its name has come to mean.

use std::collections::{BTreeMap, BTreeSet};

use super::context::{Context, Server};
use crate::goal::{ImageSource, PullPolicy, Recipe, Sources};
use crate::image::{Image, is_same_name};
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

    /// Makes sure that a server has an image, and returns it as it is there. Returns `None` if it is
    /// nowhere to be had.
    pub fn provide(
        &mut self,
        context: &Context<'_>,
        server: &Server<'_>,
        image: &Image,
        platform: Option<&String>,
    ) -> Option<Provided> {
        if let Some(id) = server.id_of(image) {
            return Some(Provided::Here(id));
        }

        let mut others = context
            .servers
            .iter()
            .filter(|other| other.index != server.index);
        let holder = others.find_map(|other| Some((other.index, other.id_of(image)?)));
        if holder.is_none() && image.digest().is_none() {
            return None;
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
                platform: platform.cloned(),
                holder,
            }),
        );
        Some(Provided::Soon)
    }
}

pub(super) enum Provided {
    /// The server has the image under this ID.
    Here(String),
    Soon,
}

/// Returns the name of the group of servers that can run the same image of a service as this one.
pub(super) fn group_of(server: &Server<'_>, service: &ServiceShare) -> String {
    let definition = service.definition();

    // Only a registry can give an image its digest, so each server pulls such a one itself.
    if definition.image.contains('@') {
        return server.machine.0.clone();
    }
    definition
        .platform
        .clone()
        .unwrap_or_else(|| server.architecture.clone())
}

/// Gives each managed service of the shares its image.
pub(super) fn choose(
    context: &Context<'_>,
    sources: &Sources,
    shares: &mut [Share],
    supplies: &mut Supplies,
) -> Result<(), Refusal> {
    let mut chosen = BTreeMap::new();

    for (server, share) in context.servers.iter().zip(&*shares) {
        for (name, service) in share.managed() {
            let group = group_of(server, service);
            if chosen.contains_key(&(name.clone(), group.clone())) {
                continue;
            }

            let need = Need::new(context, sources, shares, (name, service), server);
            let image = need
                .resolve(supplies)?
                .unwrap_or_else(|| Image::future(need.name));
            chosen.insert(
                (name.clone(), group),
                Image {
                    name: need.name.to_owned(),
                    ..image
                },
            );
        }
    }

    for (server, share) in context.servers.iter().zip(shares) {
        for (name, service) in share
            .services
            .iter_mut()
            .filter(|(name, _)| !share.left_alone.contains(*name))
        {
            if let Some(image) = chosen.get(&(name.clone(), group_of(server, service))) {
                service.image = image.clone();
            }
        }
    }
    Ok(())
}

/// A service needs an image on the servers of one group.
struct Need<'a> {
    context: &'a Context<'a>,
    sources: &'a Sources,
    service: &'a str,
    name: &'a str,
    platform: Option<&'a String>,
    group: String,
    /// The servers of the group, beginning with those on which a service has an image of this name.
    servers: Vec<&'a Server<'a>>,
    /// The first of them, which makes the image.
    origin: &'a Server<'a>,
    users: usize,
}

impl<'a> Need<'a> {
    fn new(
        context: &'a Context<'a>,
        sources: &'a Sources,
        shares: &[Share],
        (service, own): (&'a String, &'a ServiceShare),
        server: &'a Server<'a>,
    ) -> Self {
        let definition = own.definition();
        let group = group_of(server, own);

        let members = context
            .servers
            .iter()
            .filter(|other| group_of(other, own) == group);
        let (mut servers, others): (Vec<_>, Vec<_>) = members.partition(|other| {
            shares[other.index]
                .managed()
                .any(|(_, used)| used.definition().image == definition.image)
        });
        let (origin, users) = (servers.first().copied().unwrap_or(server), servers.len());
        servers.extend(others);

        Self {
            context,
            sources,
            service,
            name: &definition.image,
            platform: definition.platform.as_ref(),
            group,
            servers,
            origin,
            users,
        }
    }

    /// Returns the image; `None` if it has to be made first.
    fn resolve(&self, supplies: &mut Supplies) -> Result<Option<Image>, Refusal> {
        let usual = ImageSource::default();
        let source = self.sources.images.get(self.name).unwrap_or(&usual);

        if let Some(recipe) = &source.recipe {
            return Ok(self.resolve_buildable(source.pull_policy, recipe, supplies));
        }
        if let Some(image) = self.made(self.name).flatten() {
            return Ok(Some(image.clone()));
        }

        if source.pull_policy != PullPolicy::Always {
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

        if source.pull_policy == PullPolicy::Never {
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
    fn resolve_buildable(
        &self,
        policy: PullPolicy,
        recipe: &Recipe,
        supplies: &mut Supplies,
    ) -> Option<Image> {
        if self.sources.rebuilds || policy == PullPolicy::Build {
            return self.built(self.name, recipe, supplies);
        }

        let attempt = self.made(self.name);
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
            None => self.built(self.name, recipe, supplies),
        }
    }

    /// Returns the result of this command's pull or build of an image.
    fn made(&self, name: &str) -> Option<Option<&'a Image>> {
        self.servers
            .iter()
            .filter_map(|server| server.made(name))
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
            let matching = services.filter(move |(name, service)| {
                is_wanted(name) && service.definition().platform.as_ref() == self.platform
            });
            matching.map(|(_, service)| server.pinned_image(service))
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
        let is_renewed = self
            .sources
            .images
            .get(self.name)
            .is_some_and(|source| source.pull_policy == PullPolicy::Always);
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

    /// Returns the project's own build of an image; `None` if that has to be made first.
    fn built(&self, name: &str, recipe: &Recipe, supplies: &mut Supplies) -> Option<Image> {
        let made = self
            .made(name)
            .flatten()
            .filter(|image| image.is_built)
            .cloned();
        let may_reuse = !self.sources.rebuilds && !recipe.is_always_run;

        if let Some(image) = made.or_else(|| {
            may_reuse
                .then(|| self.built_earlier(name, recipe))
                .flatten()
        }) {
            return Some(Image {
                name: name.to_owned(),
                is_built: true,
                inputs: Some(recipe.inputs.clone()),
                ..image
            });
        }

        let mut bases = Vec::new();
        for base in &recipe.prerequisites {
            let recipe = self
                .sources
                .images
                .get(base)
                .and_then(|source| source.recipe.as_ref());
            let image = recipe.and_then(|recipe| self.built(base, recipe, supplies));

            if let Some(Provided::Here(id)) = image.and_then(|image| {
                supplies.provide(self.context, self.origin, &image, self.platform)
            }) {
                bases.push(Step::NameImage {
                    name: base.clone(),
                    id,
                });
            }
        }

        if bases.len() == recipe.prerequisites.len() {
            bases
                .into_iter()
                .for_each(|step| supplies.add(self.origin.index, step));
            supplies
                .builds
                .entry(self.origin.index)
                .or_default()
                .insert(name.to_owned());
        }
        None
    }

    fn built_earlier(&self, name: &str, recipe: &Recipe) -> Option<Image> {
        let has_inputs = |image: &Image| {
            image.inputs.as_ref() == Some(&recipe.inputs) && self.is_available(image)
        };
        let own = self
            .pinned()
            .chain(self.images_of(|_| true))
            .filter(|_| name == self.name)
            .find(has_inputs);

        own.or_else(|| {
            self.servers
                .iter()
                .find_map(|server| server.image(server.builds.get(&recipe.inputs)?).cloned())
        })
    }
}
