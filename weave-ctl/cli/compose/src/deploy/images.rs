//! Decides where each image comes from, so that a name means one image on all servers. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::protocol::Findings;
use super::source::Recipe;
use crate::engine::Image;

/// When an image is made anew: built or pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Renewal {
    Never,
    IfMissing,
    Always,
}

impl Renewal {
    /// Reads a service's `pull_policy`.
    pub fn of_policy(policy: &str) -> Self {
        match policy {
            "never" => Self::Never,
            "" | "missing" | "if_not_present" | "build" => Self::IfMissing,
            _ => Self::Always,
        }
    }
}

/// An image that some servers need.
#[derive(Clone, Debug)]
pub(super) struct ImageNeed<'a> {
    pub name: String,
    pub platform: Option<String>,
    /// `None` unless the project builds the image.
    pub recipe: Option<&'a Recipe>,
    pub renewal: Renewal,
    pub servers: BTreeSet<usize>,
}

/// How the servers of one architecture get an image.
#[derive(Debug)]
pub(super) struct Supply<'a> {
    pub need: &'a ImageNeed<'a>,
    /// Server that has the image, or makes it.
    pub origin: usize,
    /// `None` until it has been made.
    pub image: Option<Image>,
    pub servers: Vec<usize>,
}

impl<'a> ImageNeed<'a> {
    /// Returns the version that a server had before the deployment.
    pub fn held_by<'b>(&self, findings: &'b Findings) -> Option<&'b Image> {
        match self.recipe {
            Some(recipe) => findings.builds.get(&recipe.inputs),
            None => findings.images.get(&self.name),
        }
    }

    pub fn supplies(&'a self, architectures: &[&str], findings: &[Findings]) -> Vec<Supply<'a>> {
        // Only a registry can give an image its digest, so each server pulls such a one itself.
        let is_digest = self.name.contains('@');
        let group_of = |server: usize| match &self.platform {
            _ if is_digest => server.to_string(),
            Some(platform) => platform.clone(),
            None => architectures[server].to_owned(),
        };

        let mut groups = BTreeMap::<String, Vec<usize>>::new();
        for server in &self.servers {
            groups.entry(group_of(*server)).or_default().push(*server);
        }

        let supplies = groups.into_iter().map(|(group, servers)| {
            // What runs on a server that needs the image counts before what lies around on another.
            let held = (0..findings.len())
                .filter(|server| group_of(*server) == group && self.renewal != Renewal::Always)
                .filter_map(|server| Some((server, self.held_by(&findings[server])?)))
                .max_by_key(|(server, image)| (servers.contains(server), image.created));

            Supply {
                need: self,
                origin: held.map_or(servers[0], |(server, _)| server),
                image: held.map(|(_, image)| image.clone()),
                servers,
            }
        });
        supplies.collect()
    }

    /// Returns the reference by which a registry has exactly this image.
    pub fn digest_of(&self, image: &Image) -> Option<String> {
        let repository = match self.name.rsplit_once(':') {
            Some((repository, tag)) if !tag.contains('/') => repository,
            _ => &self.name,
        };

        let digests = image.digests.iter().filter(|_| self.recipe.is_none());
        let mut own = digests.filter(|digest| {
            digest
                .split_once('@')
                .is_some_and(|(name, _)| repository.ends_with(name))
        });
        own.next().cloned()
    }
}

/// Has the servers that may build an image need its prerequisites too. Returns the images in rounds,
/// of which each depends only on earlier ones.
pub(super) fn in_rounds<'a>(
    mut needs: BTreeMap<String, ImageNeed<'a>>,
    recipes: &'a BTreeMap<String, Recipe>,
) -> Vec<Vec<ImageNeed<'a>>> {
    let mut pending: Vec<ImageNeed<'_>> = needs.values().cloned().collect();

    while let Some(dependent) = pending.pop() {
        for name in dependent
            .recipe
            .iter()
            .flat_map(|recipe| &recipe.prerequisites)
        {
            let need = needs.entry(name.clone()).or_insert_with(|| ImageNeed {
                name: name.clone(),
                recipe: recipes.get(name),
                ..dependent.clone()
            });

            need.servers.extend(&dependent.servers);
            pending.push(need.clone());
        }
    }

    let mut rounds = BTreeMap::<usize, Vec<ImageNeed<'_>>>::new();
    for need in needs.into_values() {
        rounds
            .entry(depth(&need.name, recipes))
            .or_default()
            .push(need);
    }
    rounds.into_values().collect()
}

fn depth(image: &str, recipes: &BTreeMap<String, Recipe>) -> usize {
    let prerequisites = recipes
        .get(image)
        .into_iter()
        .flat_map(|recipe| &recipe.prerequisites);

    prerequisites
        .map(|name| depth(name, recipes) + 1)
        .max()
        .unwrap_or_default()
}

/// Returns the name under which Docker's configuration has the login for an image's registry.
pub(super) fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _))
            if host != "docker.io" && (host.contains(['.', ':']) || host == "localhost") =>
        {
            host
        }
        _ => "https://index.docker.io/v1/",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_made_once_for_each_architecture_and_a_new_replica_gets_the_running_one() {
        let holding = |created| Findings {
            images: [(
                "app".to_owned(),
                Image {
                    created,
                    ..Image::default()
                },
            )]
            .into(),
            ..Findings::default()
        };
        let findings = [
            Findings::default(),
            holding(1),
            holding(2),
            Findings::default(),
        ];
        let architectures = ["amd64", "amd64", "amd64", "arm64"];

        for (servers, renewal, expected) in [
            (&[0, 1][..], Renewal::IfMissing, &[(1, true)][..]),
            (&[1, 2], Renewal::IfMissing, &[(2, true)]),
            (&[0], Renewal::Never, &[(2, true)]),
            (&[0, 1, 3], Renewal::Always, &[(0, false), (3, false)]),
        ] {
            let need = ImageNeed {
                name: "app".to_owned(),
                platform: None,
                recipe: None,
                renewal,
                servers: servers.iter().copied().collect(),
            };
            let supplies = need.supplies(&architectures, &findings);

            let origins: Vec<_> = supplies
                .iter()
                .map(|supply| (supply.origin, supply.image.is_some()))
                .collect();
            assert_eq!(origins, expected, "{servers:?}");
        }
    }
}
