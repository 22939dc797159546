//! Distinguishes the labels and variables that a container inherits from its image from those that
//! the operator has set. The image's author may be untrusted, so inherited values must not grant
//! the container anything.
//!
//! Docker merges the two, so only a value that differs from the image's is certainly the
//! operator's.

use std::collections::BTreeSet;

use serde::Deserialize;
use weave_containers::ImageConfig;
use weave_host_net::bandwidth::{BandwidthLimits, InvalidLimit};
use weave_types::sources::{self, InvalidSources, Sources};

use crate::DockerContainer;
use crate::labels::BoundedLabels;
use crate::weave_cidr::VARIABLE;

/// Label with which the operator declares that the image's labels are trusted, if set to `true`.
const TRUST: &str = "weave.trust-image";
const COMPOSE_PREFIX: &str = "com.docker.compose.";
/// Labels that show that Compose started the container, unless they come from the image. An image
/// can forge some of them but not all, as it can't contain its own ID. That ID is the value of
/// `image`, and part of `config-hash` in Compose 1.
const STARTED_BY_COMPOSE: [&str; 4] = ["image", "config-hash", "container-number", "oneoff"];
/// Labels that Compose gives to each container, and to the images that it builds.
const SET_BY_COMPOSE: [&str; 3] = ["project", "service", "version"];
const RATE: &str = "weave.rate";
const BURST: &str = "weave.burst";

/// An `ImageConfig` whose labels are deserialized with the same size limits as a container's.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct BoundedImageConfig {
    labels: Option<BoundedLabels>,
    env: Option<Vec<String>>,
}

impl From<BoundedImageConfig> for ImageConfig {
    fn from(BoundedImageConfig { labels, env }: BoundedImageConfig) -> Self {
        Self {
            labels: labels.map(|labels| labels.0),
            env,
        }
    }
}

/// Drops the environment variables that weave does not read, which may be secret.
pub(crate) fn without_other_variables(mut image: ImageConfig) -> ImageConfig {
    if let Some(env) = &mut image.env {
        env.retain(|entry| entry.starts_with(VARIABLE));
    }

    image
}

impl DockerContainer {
    /// Returns whether the container has any labels or `WEAVE_CIDR`, which might come from its
    /// image. Only then does the image need to be inspected.
    pub(crate) fn may_inherit(&self) -> bool {
        !self.labels.is_empty() || self.address_variable().is_some()
    }

    fn address_variable(&self) -> Option<&String> {
        self.env.iter().find(|entry| entry.starts_with(VARIABLE))
    }

    /// True if `WEAVE_CIDR` may come from the image.
    #[must_use]
    pub fn inherits_addresses(&self) -> bool {
        self.address_variable().is_some_and(|entry| {
            let image = self.image.as_ref();
            image.is_none_or(|image| image.env.iter().flatten().any(|other| other == entry))
        })
    }

    /// Returns the value of a label that is certainly not from the image.
    fn own_label(&self, key: &str) -> Option<&String> {
        let labels = self.image.as_ref()?.labels.as_ref();
        let of_image = labels.and_then(|labels| labels.get(key));
        self.labels
            .get(key)
            .filter(|value| Some(*value) != of_image)
    }

    /// Returns the keys of the labels that may come from the image: all of them if the image is
    /// unknown.
    #[must_use]
    pub fn inherited_labels(&self) -> BTreeSet<String> {
        if self.own_label(TRUST).is_some_and(|value| value == "true") {
            return BTreeSet::new();
        }

        let is_of_compose = STARTED_BY_COMPOSE
            .iter()
            .any(|name| self.own_label(&format!("{COMPOSE_PREFIX}{name}")).is_some());
        self.labels
            .keys()
            .filter(|key| match key.strip_prefix(COMPOSE_PREFIX) {
                Some(name) if is_of_compose && SET_BY_COMPOSE.contains(&name) => false,
                _ => self.own_label(key).is_none(),
            })
            .cloned()
            .collect()
    }

    /// Returns the source addresses that the label `weave.allow-source` permits. The label is
    /// ignored if it comes from the image, even if the operator trusts the image's other labels.
    ///
    /// # Errors
    /// If the label is invalid.
    pub fn sources(&self) -> Result<Sources, InvalidSources> {
        self.own_label(sources::LABEL)
            .map_or(Ok(Sources::None), |text| text.parse())
    }

    /// Returns whether the container has the label `weave.egress`, valid or not.
    pub fn is_sandbox(&self) -> bool {
        self.labels.contains_key(weave_policy::sandbox::LABEL)
    }

    /// Returns whether the container has the label `weave.rate`, valid or not.
    pub(crate) fn has_rate(&self) -> bool {
        self.labels.contains_key(RATE)
    }

    /// Returns the bandwidth limits from the labels `weave.rate` and `weave.burst`, or `None` if
    /// there is no rate. Labels that come from the image can only tighten the limits, never loosen
    /// them.
    ///
    /// # Errors
    /// If a label is invalid.
    pub fn bandwidth(&self) -> Result<Option<BandwidthLimits>, InvalidLimit> {
        let Some(rate) = self.labels.get(RATE) else {
            return Ok(None);
        };

        let inherited = self.inherited_labels();
        let mut limits = BandwidthLimits::parse(rate, self.labels.get(BURST).map(String::as_str));
        if inherited.contains(BURST)
            && !limits.as_ref().is_ok_and(|limits| limits.has_short_burst())
        {
            limits = BandwidthLimits::parse(rate, None);
        }

        if inherited.contains(RATE) {
            return Ok(limits.ok().filter(|limits| limits.is_set()));
        }
        limits.map(Some)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns a container that was created with the labels `given` from an image with the labels
    /// `of_image`.
    fn container(of_image: &str, given: &str) -> DockerContainer {
        DockerContainer {
            labels: parse_labels(&format!("{of_image} {given}")),
            image: Some(ImageConfig {
                labels: Some(parse_labels(of_image)),
                env: None,
            }),
            ..DockerContainer::default()
        }
    }

    /// Parses space-separated `KEY=VALUE` pairs, in which `c.` abbreviates Compose's prefix.
    fn parse_labels(text: &str) -> BTreeMap<String, String> {
        text.split_whitespace()
            .map(|pair| pair.split_once('=').unwrap())
            .map(|(key, value)| (key.replace("c.", COMPOSE_PREFIX), value.to_owned()))
            .collect()
    }

    #[test]
    fn only_a_value_that_differs_from_that_of_the_image_is_evidence() {
        for (of_image, given, inherited) in [
            ("a=1 b=1 d=1", "a=1 b=2 e=1", "a d"),
            (
                "c.project=p c.service=s a=1",
                "c.project=p c.service=s c.oneoff=False",
                "a",
            ),
            ("c.project=p c.oneoff=False", "", "c.oneoff c.project"),
            (
                "c.project=p c.oneoff=False",
                "c.project=p c.oneoff=False c.image=1",
                "c.oneoff",
            ),
            ("a=1", "weave.trust-image=true", ""),
            ("a=1 weave.trust-image=true", "", "a weave.trust-image"),
        ] {
            let found: Vec<_> = container(of_image, given)
                .inherited_labels()
                .into_iter()
                .collect();
            assert_eq!(
                found.join(" ").replace(COMPOSE_PREFIX, "c."),
                inherited,
                "{of_image}; {given}"
            );
        }

        let unknown_image = DockerContainer {
            image: None,
            ..container("", "a=1 weave.trust-image=true")
        };
        assert_eq!(unknown_image.inherited_labels().len(), 2);
    }

    #[test]
    fn an_image_allows_no_source_address() {
        for (of_image, given, expected) in [
            ("", "weave.allow-source=any", Sources::Any),
            ("weave.allow-source=any", "", Sources::None),
            (
                "weave.allow-source=invalid",
                "weave.trust-image=true",
                Sources::None,
            ),
        ] {
            assert_eq!(
                container(of_image, given).sources(),
                Ok(expected),
                "{of_image}; {given}"
            );
        }
    }

    #[test]
    fn an_image_lifts_no_bandwidth_limit() {
        let limits = |burst| Some(BandwidthLimits::parse("8mbit", burst).unwrap());

        for (of_image, given, expected) in [
            ("weave.burst=1gb", "weave.rate=8mbit", limits(None)),
            ("weave.burst=invalid", "weave.rate=8mbit", limits(None)),
            ("weave.burst=20kb", "weave.rate=8mbit", limits(Some("20kb"))),
            (
                "weave.rate=8mbit",
                "weave.rate=8mbit weave.burst=1gb",
                limits(Some("1gb")),
            ),
            ("weave.rate=none", "weave.rate=8mbit", limits(None)),
            // The image can't remove a limit: `None` leaves an attached container's limit
            // unchanged.
            ("weave.rate=none", "", None),
        ] {
            assert_eq!(
                container(of_image, given).bandwidth(),
                Ok(expected),
                "{of_image}; {given}"
            );
        }
    }
}
