//! Errors of network policy.

use crate::document::DocumentId;
use crate::field::InvalidField;

/// Reason why a name, file, record or query is rejected. Where possible, the message says how to
/// fix it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "each variant is described by its text")]
pub enum PolicyError {
    #[error(
        "{0:?} is not a valid {1}: use up to {2} letters, digits, '-', '_' and '.', and begin with a letter or digit"
    )]
    Word(String, &'static str, usize),
    #[error("{0:?} is not a port: write it like 80, 53/udp or 9899/sctp")]
    Port(String),
    #[error("{0:?} is not the name of a port: write a number without quotes, a range with endPort")]
    PortName(String),
    #[error("{0:?} is not a domain name: write it like example.org or *.example.org")]
    Domain(String),
    #[error("a URL is not a destination: write it like example.org:443")]
    Url,
    #[error(
        "it has several colons: separate entries with commas, and write IPv6 like [2001:db8::1]:443"
    )]
    Colons,
    #[error("it is longer than {0} bytes: use wildcards, such as *.example.org")]
    LabelTooLong(usize),
    #[error("write a label as KEY=VALUE")]
    LabelWithoutValue,
    #[error("container {0} has more than {1} labels: remove some")]
    TooManyLabels(String, usize),
    #[error(
        "the labels of container {0}, with those of its image, take more than {1} KiB: remove some"
    )]
    LabelsTooLarge(String, usize),
    #[error("{0} is larger than {size} MiB: divide it", size = .1 >> 20)]
    TooLarge(String, usize),
    #[error("{0} has more than {1} rules in one direction: put their addresses into fewer rules")]
    TooManyRules(DocumentId, usize),
    #[error(
        "{0} needs more than {1} entries in the kernel, one for each pair of a rule and a port: use ranges of ports, or fewer rules"
    )]
    TooManyEntries(DocumentId, usize),
    #[error("not valid YAML: {0}")]
    Yaml(String),
    #[error(transparent)]
    Field(#[from] InvalidField),
    #[error("{0} is there twice: rename or remove one")]
    Duplicate(DocumentId),
    #[error(
        "{0} has no namespace, and selects no container in 'default'. It would select some in: {1}. Set metadata.namespace to the one that you mean"
    )]
    OtherNamespace(String, String),
    #[error("{0}")]
    Record(&'static str),
    #[error("it is not signed by a host that may publish it")]
    Unauthorised,
    #[error(
        "the policies and labels exceed {0} MiB from one host, or {1} MiB from all: delete some"
    )]
    Full(usize, usize),
    #[error("only an admin can change policies, and this host is none: see 'weave hosts'")]
    NotAdmin,
    #[error("{0} is ambiguous: write {choices}", choices = .1.join(" or "))]
    Ambiguous(String, Vec<String>),
    #[error("no attached container is called {0}: give its name, NAMESPACE/NAME, or an address")]
    NoContainer(String),
    #[error("no container has the address {0}: see 'weave ps'")]
    NoOwner(std::net::IpAddr),
    #[error("there is no document {0}: see 'weave policy list'")]
    NoDocument(String),
    #[error("{0} and {1} have no common address family")]
    NoCommonFamily(String, String),
    /// Another error, with the place or the action that it concerns.
    #[error("{0}: {1}")]
    At(String, Box<Self>),
}

impl PolicyError {
    /// Adds the place or the action that the error concerns.
    pub(crate) fn at(self, place: String) -> Self {
        Self::At(place, Box::new(self))
    }
}

/// Converts the error to its message for the user.
impl From<PolicyError> for String {
    fn from(error: PolicyError) -> Self {
        error.to_string()
    }
}
