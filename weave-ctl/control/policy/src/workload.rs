//! Containers and pods as policy documents see them: namespace, labels and named ports.
//!
//! A `Workload` is built from a container's labels. Labels that may come from the image are kept
//! apart, because they may restrict the container but must not grant it anything. The module also
//! parses ports, and checks names, label keys and label values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use crate::{PolicyError, sandbox};
use serde::{Deserialize, Serialize};
use weave_common::policy::{ICMP, ICMPV6, SCTP, TCP, UDP, protocol_port};
use weave_mesh::sanitize::printable;
pub(crate) use weave_types::DEFAULT_NAMESPACE;

/// Values by key.
pub type Labels = BTreeMap<String, String>;

/// Label with the namespace of a container.
pub const NAMESPACE_LABEL: &str = "weave.namespace";
const COMPOSE_LABEL: &str = "com.docker.compose.project";
/// Label with the name of a container's service in Compose.
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// Prefix of labels that name a port: `weave.port.http=8080`.
const PORT_LABEL: &str = "weave.port.";
/// Placeholder for label values that are invalid in a selector, and so can never be matched.
const OTHER_VALUE: &str = "*";
/// Maximum number of labels of a container.
pub const MAX_LABELS: usize = 512;
/// Maximum size of a container's description in JSON, in bytes. It needs a limit because every host
/// stores it, and the image controls most of it.
const MAX_BYTES: usize = 32 << 10;
const PROTOCOLS: [(&str, u8); 5] = [
    ("tcp", TCP),
    ("udp", UDP),
    ("sctp", SCTP),
    ("icmp", ICMP),
    ("icmpv6", ICMPV6),
];

/// Container or pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Workload {
    pub name: String,
    pub namespace: String,
    pub labels: Labels,
    /// Ports that documents may refer to by name.
    pub ports: BTreeSet<(String, Port)>,
    #[serde(skip_serializing_if = "InheritedFromImage::is_empty")]
    pub inherited: InheritedFromImage,
    /// Value of the label [`sandbox::LABEL`]. It can only restrict, so it also applies when it
    /// comes from the image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<String>,
}

/// Labels that a container may have inherited from its image. Docker merges image labels with those
/// from the operator, so the true source is unknown. Such labels can therefore restrict the
/// container, but never grant it anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct InheritedFromImage {
    pub(crate) labels: Labels,
    /// Other namespaces in which the labels would put the container.
    pub(crate) namespaces: BTreeSet<String>,
    /// Whether the container's namespace is its Compose project. If so, it keeps that project's
    /// rights even though `namespaces` names others.
    pub(crate) keeps_project: bool,
    /// Ports that the labels name.
    pub(crate) ports: BTreeSet<(String, Port)>,
}

impl InheritedFromImage {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Workload {
    /// Describes a container by its labels. Labels with invalid keys are left out. Values that are
    /// invalid in a selector are replaced by `*`, because the description is sent to all hosts, and
    /// such values can be long or secret.
    ///
    /// # Errors
    /// The reason why the labels cannot be used.
    pub fn of_container(name: &str, labels: Labels) -> Result<Self, PolicyError> {
        Self::of_docker(name, labels, &BTreeSet::new())
    }

    /// Like [`Self::of_container`], but the labels whose keys are in `inherited` may come from the
    /// container's image.
    ///
    /// # Errors
    /// The reason why the labels cannot be used.
    pub fn of_docker(
        name: &str,
        mut labels: Labels,
        inherited: &BTreeSet<String>,
    ) -> Result<Self, PolicyError> {
        labels.retain(|key, _| check_key(key).is_ok());
        if labels.len() > MAX_LABELS {
            return Err(PolicyError::TooManyLabels(name.to_owned(), MAX_LABELS));
        }

        let egress = labels
            .get(sandbox::LABEL)
            .map(|value| sandbox::normalise(value));
        let (of_image, labels): (Labels, Labels) = labels
            .into_iter()
            .partition(|(key, _)| inherited.contains(key));

        let chosen = labels.get(NAMESPACE_LABEL);
        let project = labels.get(COMPOSE_LABEL);
        if let Some(name) = chosen {
            check_name(name).map_err(|why| why.at(format!("label {NAMESPACE_LABEL}")))?;
        }
        let namespace =
            printable_text(chosen.or(project).map_or(DEFAULT_NAMESPACE, String::as_str));
        let namespaces: BTreeSet<String> = [NAMESPACE_LABEL, COMPOSE_LABEL]
            .into_iter()
            .filter_map(|key| of_image.get(key))
            .filter(|other| chosen.is_none() && **other != namespace && check_name(other).is_ok())
            .cloned()
            .collect();

        let workload = Self {
            name: printable_text(name),
            namespace,
            ports: named_ports(&labels).collect::<Result<_, _>>()?,
            inherited: InheritedFromImage {
                keeps_project: project.is_some() && !namespaces.is_empty(),
                namespaces,
                ports: named_ports(&of_image).flatten().collect(),
                labels: selectable(of_image),
            },
            labels: selectable(labels),
            egress,
        };

        if encoded_size(&workload) > MAX_BYTES {
            return Err(PolicyError::LabelsTooLarge(workload.name, MAX_BYTES >> 10));
        }

        Ok(workload)
    }

    /// Returns the container's namespace, followed by those that its image names.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.namespace).chain(&self.inherited.namespaces)
    }

    /// Returns whether all strings are free of control characters. Data from other hosts must be
    /// checked before it is printed.
    pub(crate) fn is_printable(&self) -> bool {
        self.labels
            .iter()
            .chain(&self.inherited.labels)
            .flat_map(<[&String; 2]>::from)
            .chain([&self.name])
            .chain(&self.egress)
            .chain(self.namespaces())
            .chain(self.ports.iter().map(|(name, _)| name))
            .all(|text| !text.contains(char::is_control))
    }
}

fn printable_text(text: &str) -> String {
    printable(text.as_bytes()).to_string()
}

/// Returns the number of bytes that a value takes in a record.
pub(crate) fn encoded_size(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(usize::MAX, |encoded| encoded.len())
}

/// Returns the ports that labels name.
fn named_ports(labels: &Labels) -> impl Iterator<Item = Result<(String, Port), PolicyError>> {
    labels.iter().filter_map(|(key, value)| {
        let name = key.strip_prefix(PORT_LABEL)?;
        let port = Port::from_str(value).map_err(|why| why.at(format!("label {key}")));
        Some(port.map(|port| (name.to_owned(), port)))
    })
}

/// Replaces the values that are invalid in a selector with a placeholder.
fn selectable(mut labels: Labels) -> Labels {
    for value in labels
        .values_mut()
        .filter(|value| check_value(value).is_err())
    {
        OTHER_VALUE.clone_into(value);
    }
    labels
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Destination port of a connection, with its IP protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Port {
    pub protocol: u8,
    /// Zero for protocols without ports.
    pub number: u16,
}

impl Port {
    /// Returns protocol and port as one number: the protocol in bits 16 to 23, the port in the bits
    /// below.
    pub(crate) fn index(self) -> u32 {
        protocol_port(self.protocol, self.number)
    }

    /// Returns the port for a result of [`protocol_port`].
    #[must_use]
    pub fn from_index(index: u32) -> Self {
        Self {
            protocol: (index >> 16) as u8,
            number: index as u16,
        }
    }
}

/// Returns the name of an IP protocol in lower case.
#[must_use]
pub fn protocol_name(protocol: u8) -> String {
    let known = PROTOCOLS.iter().find(|(_, number)| *number == protocol);
    known.map_or_else(
        || format!("protocol {protocol}"),
        |(name, _)| (*name).to_owned(),
    )
}

/// Returns whether packets of an IP protocol have ports.
#[must_use]
pub fn has_ports(protocol: u8) -> bool {
    matches!(protocol, TCP | UDP | SCTP)
}

impl FromStr for Port {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        if text.eq_ignore_ascii_case("icmp") {
            return Ok(Self {
                protocol: ICMP,
                number: 0,
            });
        }

        let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let protocol = PROTOCOLS
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(protocol));
        match (number.parse(), protocol) {
            (Ok(number @ 1..), Some(&(_, protocol))) if has_ports(protocol) => {
                Ok(Self { protocol, number })
            }
            _ => Err(PolicyError::Port(text.to_owned())),
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if has_ports(self.protocol) {
            write!(f, "{}/", self.number)?;
        }
        f.write_str(&protocol_name(self.protocol))
    }
}

fn check_word(text: &str, what: &'static str, max: usize) -> Result<(), PolicyError> {
    if text.len() <= max
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    {
        return Ok(());
    }

    Err(PolicyError::Word(
        text.chars().take(80).collect(),
        what,
        max,
    ))
}

/// Checks the name of a namespace or document. Names of Compose projects are valid, unlike in
/// Kubernetes.
///
/// # Errors
/// The rule that the name breaks.
pub fn check_name(text: &str) -> Result<(), PolicyError> {
    check_word(text, "name", 253)
}

/// Checks the key of a label.
///
/// # Errors
/// If a part of it is empty, too long or has a character that is not allowed.
pub fn check_key(text: &str) -> Result<(), PolicyError> {
    text.splitn(2, '/')
        .try_for_each(|part| check_word(part, "label key", 253))
}

pub(crate) fn check_value(text: &str) -> Result<(), PolicyError> {
    if text.is_empty() {
        Ok(())
    } else {
        check_word(text, "label value", 63)
    }
}

/// Parses `KEY=VALUE`.
///
/// # Errors
/// The rule that the label breaks.
///
/// # Examples
/// ```
/// use weave_policy::workload::parse_label;
///
/// let (key, value) = parse_label("example.com/tier=frontend")?;
/// assert_eq!(key, "example.com/tier");
/// assert_eq!(value, "frontend");
/// assert!(parse_label("tier").is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn parse_label(text: &str) -> Result<(String, String), PolicyError> {
    let (key, value) = text.split_once('=').ok_or(PolicyError::LabelWithoutValue)?;
    check_key(key)?;
    if key.starts_with(PORT_LABEL) {
        value.parse::<Port>()?;
    } else if key == sandbox::LABEL {
        sandbox::check(value)?;
    } else {
        check_value(value)?
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Serialisation of a shared [`Workload`] as a copy.
pub(crate) mod shared {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Workload;

    pub(crate) fn serialize<S: Serializer>(
        workload: &Workload,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        workload.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Arc<Workload>, D::Error> {
        Workload::deserialize(deserializer).map(Arc::new)
    }
}
