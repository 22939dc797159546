//! Finds the images that a project builds, and where each image comes from.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use jiff::{Span, SpanRelativeTo};
use serde_json::{Value, json};
use weave_release::goal::{ImageSource, PullPolicy};
use weave_release::image::is_same_name;
use weave_release::share::ServiceShare;

use super::git::Listing;
use super::reader::ProjectReader;
use crate::Failure;
use crate::deploy::cutting::image_name;
use crate::deploy::references::{entries, items};
use crate::program::Compose;
use crate::project::{Project, quoted, unescape};

/// The program, files and service names with which Compose builds a project's images.
#[derive(Default)]
pub(in crate::deploy) struct Builds {
    pub compose: Compose,
    pub files: Vec<PathBuf>,
    /// The service that builds each image, by each name that a service has for the image.
    pub services: BTreeMap<String, String>,
    /// A Compose file with which `build` makes the images that `up` would.
    pub overrides: String,
}

/// A service that has a `build`.
struct Builder<'a> {
    image: String,
    name: &'a String,
    definition: &'a Value,
}

/// Those that are being deployed come first. The others need no server.
pub(super) struct Builders<'a>(Vec<Builder<'a>>);

impl<'a> Builders<'a> {
    pub fn of(selected: &'a Project, whole: &'a Project) -> Self {
        let others = entries(&whole.document["services"])
            .filter(|(name, _)| !selected.services.contains_key(*name));
        let all = entries(&selected.document["services"])
            .map(|entry| (selected, entry))
            .chain(others.map(|entry| (whole, entry)));

        let builders = all.filter(|(_, (_, definition))| definition["build"].is_object());
        Self(
            builders
                .map(|(project, (name, definition))| Builder {
                    image: image_name(project, name),
                    name,
                    definition,
                })
                .collect(),
        )
    }

    fn find(&self, image: &str) -> Option<&Builder<'a>> {
        self.0
            .iter()
            .find(|builder| is_same_name(&builder.image, image))
    }

    /// Says where the images of some of a project's services come from.
    pub fn image_sources(
        &self,
        project: &Project,
        services: &BTreeMap<&String, ServiceShare>,
    ) -> Result<BTreeMap<String, ImageSource>, Failure> {
        let mut sources = BTreeMap::<String, ImageSource>::new();

        for (name, service) in services {
            let definition = service.definition();
            let own = pull_policy(&project.document["services"][name])?;

            for image in definition
                .further_images()
                .into_iter()
                .chain([&definition.image])
            {
                let builder = self.find(image);
                let pull_policy = match builder {
                    Some(builder) if *image != definition.image => pull_policy(builder.definition)?,
                    _ => own,
                };

                let source = sources.entry(image.clone()).or_insert(ImageSource {
                    pull_policy,
                    is_buildable: builder.is_some(),
                });
                source.pull_policy = source.pull_policy.max(pull_policy);
            }
        }
        Ok(sources)
    }

    /// Prepares the builds of these images.
    pub fn builds<'n>(
        &self,
        reader: &ProjectReader,
        images: impl Iterator<Item = &'n String> + Clone,
    ) -> Result<Builds, Failure> {
        // In a sparse checkout, a build would succeed with files missing.
        let contexts = images
            .clone()
            .filter_map(|image| self.find(image)?.definition["build"]["context"].as_str());
        for context in BTreeSet::from_iter(contexts)
            .into_iter()
            .filter(|path| path.starts_with('/'))
        {
            Listing::of(Path::new(&unescape(context)))?;
        }

        let mut overrides = "services:\n".to_owned();
        for Builder {
            image,
            name,
            definition,
        } in &self.0
        {
            overrides += &format!("  {}:\n    image: {}\n", json!(name), json!(image));

            // Like `up`, build only for the platform that will run the image.
            if items(&definition["build"]["platforms"]).count() > 1 {
                overrides += "    build:\n      platforms: !reset []\n";
            }
        }

        let names = images
            .cloned()
            .chain(self.0.iter().map(|builder| builder.image.clone()));
        let (compose, files) = reader.unmarked();
        Ok(Builds {
            services: names
                .filter_map(|image| Some((image.clone(), self.find(&image)?.name.clone())))
                .collect(),
            compose,
            files,
            overrides,
        })
    }
}

fn pull_policy(definition: &Value) -> Result<PullPolicy, Failure> {
    let every = |interval: &str| {
        let duration = interval
            .parse::<Span>()
            .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()));

        duration
            .map(|duration| PullPolicy::Every(duration.unsigned_abs()))
            .map_err(|_| {
                failure!(
                    "Cannot read the interval {} of a pull_policy. Write it like 'every_1d12h'.",
                    quoted(interval)
                )
            })
    };

    match definition["pull_policy"].as_str() {
        None => Ok(PullPolicy::Unspecified),
        Some("never") => Ok(PullPolicy::Never),
        Some("missing" | "if_not_present") => Ok(PullPolicy::Missing),
        Some("build") => Ok(PullPolicy::Build),
        Some("daily") => every("1d"),
        Some("weekly") => every("1w"),
        Some(other) => other
            .strip_prefix("every_")
            .map_or(Ok(PullPolicy::Always), every),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_interval_is_the_sum_of_its_parts(weeks in 0..9u64, days in 0..99u64, minutes in 0..999u64) {
            let service = json!({"pull_policy": format!("every_{weeks}w{days}d{minutes}m")});
            let expected = Duration::from_hours((weeks * 7 + days) * 24) + Duration::from_mins(minutes);

            prop_assert_eq!(pull_policy(&service).unwrap(), PullPolicy::Every(expected));
        }
    }
}
