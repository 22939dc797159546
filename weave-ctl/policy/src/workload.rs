//! Containers and pods as policy documents see them: namespace, labels and named ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weave_common::policy::{ICMP, ICMPV6, SCTP, TCP, UDP, protocol_port};
use weave_mesh::sanitize::printable;

/// Values by key.
pub type Labels = BTreeMap<String, String>;

/// Namespace of containers and documents that name none.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";
/// Label with the namespace of a container.
pub const NAMESPACE_LABEL: &str = "weave.namespace";
const COMPOSE_LABEL: &str = "com.docker.compose.project";
/// Prefix of labels that name a port: `weave.port.http=8080`.
const PORT_LABEL: &str = "weave.port.";
/// Replacement for values that no selector can name.
const OTHER_VALUE: &str = "*";
/// Maximum number of labels of a container.
const MAX_LABELS: usize = 512;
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
}

impl Workload {
    /// Describes a container by its labels. Labels with invalid keys are left out. Values that no selector can name are
    /// replaced by `*`, because the description goes to all hosts, and such values are long and may be secret.
    ///
    /// # Errors
    /// The reason why the labels cannot be used.
    pub fn of_container(name: &str, mut labels: Labels) -> Result<Self, String> {
        let chosen = labels.get(NAMESPACE_LABEL);
        chosen
            .map_or(Ok(()), |name| check_name(name))
            .map_err(|why| format!("label {NAMESPACE_LABEL}: {why}"))?;
        let namespace = chosen
            .or(labels.get(COMPOSE_LABEL))
            .map_or(DEFAULT_NAMESPACE, String::as_str);
        let namespace = printable(namespace.as_bytes()).to_string();
        labels.retain(|key, _| check_key(key).is_ok());
        if labels.len() > MAX_LABELS {
            return Err(format!(
                "container {name} has more than {MAX_LABELS} labels: remove some"
            ));
        }
        let mut ports = BTreeSet::new();
        for (key, value) in &mut labels {
            if let Some(port) = key.strip_prefix(PORT_LABEL) {
                ports.insert((
                    port.to_owned(),
                    value.parse().map_err(|why| format!("label {key}: {why}"))?,
                ));
            }
            if check_value(value).is_err() {
                OTHER_VALUE.clone_into(value);
            }
        }
        let name = printable(name.as_bytes()).to_string();
        Ok(Self {
            name,
            namespace,
            labels,
            ports,
        })
    }

    /// Returns whether all texts are safe to print, as those from other hosts may not be.
    pub(crate) fn is_printable(&self) -> bool {
        let labels = self.labels.iter().flat_map(<[&String; 2]>::from);
        let mut texts = labels
            .chain([&self.name, &self.namespace])
            .chain(self.ports.iter().map(|(name, _)| name));
        texts.all(|text| !text.contains(char::is_control))
    }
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
    /// Returns protocol and port as one number: the protocol in bits 16 to 23, the port in the bits below.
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
    known.map_or_else(|| format!("protocol {protocol}"), |(name, _)| (*name).to_owned())
}

/// Returns whether packets of an IP protocol have ports.
#[must_use]
pub fn has_ports(protocol: u8) -> bool {
    matches!(protocol, TCP | UDP | SCTP)
}

impl FromStr for Port {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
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
            (Ok(number @ 1..), Some(&(_, protocol))) if has_ports(protocol) => Ok(Self { protocol, number }),
            _ => Err(format!(
                "{text:?} is not a port: write it like 80, 53/udp or 9899/sctp"
            )),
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

fn check_word(text: &str, what: &str, max: usize) -> Result<(), String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric();
    if text.len() <= max
        && text.starts_with(is_plain)
        && text.chars().all(|c| is_plain(c) || "-_.".contains(c))
    {
        return Ok(());
    }
    let truncated: String = text.chars().take(80).collect();
    Err(format!(
        "{truncated:?} is not a valid {what}: use up to {max} letters, digits, '-', '_' and '.', and begin with a letter or digit"
    ))
}

/// Checks the name of a namespace or document. Names of Compose projects are valid, unlike in Kubernetes.
///
/// # Errors
/// The rule that the name breaks.
pub fn check_name(text: &str) -> Result<(), String> {
    check_word(text, "name", 253)
}

pub(crate) fn check_key(text: &str) -> Result<(), String> {
    text.splitn(2, '/')
        .try_for_each(|part| check_word(part, "label key", 253))
}

pub(crate) fn check_value(text: &str) -> Result<(), String> {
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
pub fn parse_label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write a label as KEY=VALUE")?;
    check_key(key)?;
    match key.starts_with(PORT_LABEL) {
        true => drop(value.parse::<Port>()?),
        false => check_value(value)?,
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Serialisation of a shared [`Workload`] as a copy.
pub(crate) mod shared {
    use std::sync::Arc;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Workload;

    pub(crate) fn serialize<S: Serializer>(workload: &Workload, serializer: S) -> Result<S::Ok, S::Error> {
        workload.serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<Workload>, D::Error> {
        Workload::deserialize(deserializer).map(Arc::new)
    }
}
