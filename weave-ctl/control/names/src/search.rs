//! Search lists, through which a member's name in the local domain can hide a name outside it
//! (control.md 2.10).
//!
//! With the search list `weave.local corp.example`, a resolver asks for `wiki.weave.local` before
//! `wiki.corp.example`. With `ndots:2` it also asks for `example.dev.weave.local` before
//! `example.dev`.

use weave_types::hostname::{Hostname, strip_domain};

use crate::authority::is_public_suffix;
use crate::containers::DnsClient;
use crate::entry::NameScope;
use crate::view::ClientView;
use crate::zone::{Zone, ZoneAnswer};

/// Maximum number of search domains that are read. A container can write its own `resolv.conf`.
const MAX_DOMAINS: usize = 32;

/// Settings of a resolver that decide which names it tries, from resolv.conf(5).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SearchList {
    /// Search domains, in lower case and without a final dot.
    pub domains: Vec<String>,
    /// A name with at least this many dots is tried as written before the search domains; `None` if
    /// unknown.
    pub ndots: Option<usize>,
}

/// Name outside the local domain that a resolver may try instead of a name of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OutsideName {
    /// Name in lower case, without a final dot.
    pub name: String,
    /// Search domain that was appended to form the name; empty for the root. A match that comes
    /// only from a wildcard record in this domain is ignored.
    pub search_domain: Option<String>,
    /// Whether to assume that the name exists until an upstream server has answered for it.
    pub is_presumed: bool,
}

impl SearchList {
    /// Reads the text of a `resolv.conf`. Invalid parts are ignored, as resolvers do.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut domains = Vec::new();
        let mut ndots = 1;

        for line in text.to_ascii_lowercase().lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("search" | "domain") => {
                    domains = words
                        .filter(|word| word.parse::<Hostname>().is_ok())
                        .map(|word| word.trim_end_matches('.').to_owned())
                        .take(MAX_DOMAINS)
                        .collect();
                }
                Some("options") => {
                    let mut values =
                        words.filter_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    ndots = values.next_back().unwrap_or(ndots);
                }
                _ => {}
            }
        }

        Self {
            domains,
            ndots: Some(ndots),
        }
    }

    /// Returns the names that a resolver tries for `name`, in its order, in lower case and without
    /// a final dot.
    #[must_use]
    pub fn candidates(&self, name: &str) -> Vec<String> {
        let name = name.to_ascii_lowercase();
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }

        let mut all: Vec<_> = self
            .domains
            .iter()
            .map(|domain| format!("{name}.{domain}"))
            .collect();
        if name.matches('.').count() >= self.ndots.unwrap_or(1) {
            all.insert(0, name);
        } else {
            all.push(name);
        }

        all.retain(|candidate| candidate.parse::<Hostname>().is_ok());
        all
    }

    /// Returns the names in the search domains that an answer for `head` in the local `domain` may
    /// hide. Both are in lower case, without a final dot.
    #[must_use]
    pub fn hidden_by(&self, head: &str, domain: &str) -> Vec<OutsideName> {
        let mut names = Vec::new();

        for other in &self.domains {
            if other != domain && strip_domain(other, domain).is_none() {
                names.push(OutsideName {
                    name: format!("{head}.{other}"),
                    search_domain: Some(other.clone()),
                    is_presumed: false,
                });
            }
        }

        names
    }

    /// Returns `head` itself, if it has dots and the resolver may try it only after the local
    /// domain.
    #[must_use]
    pub fn tried_last(&self, head: &str) -> Option<OutsideName> {
        let dots = head.matches('.').count();
        let is_tried_last = dots > 0 && self.ndots.is_none_or(|ndots| dots < ndots);

        is_tried_last.then(|| OutsideName {
            name: head.to_owned(),
            search_domain: None,
            is_presumed: self.ndots.is_some(),
        })
    }
}

impl OutsideName {
    /// Returns a name that the application has asked for without the local domain.
    #[must_use]
    pub fn as_written(name: &str) -> Self {
        let top_level = name.rsplit_once('.').map(|(_, label)| label);

        Self {
            name: name.to_owned(),
            // Treat a single label as a name in the root domain, so that a server that answers
            // every label is detected as a wildcard.
            search_domain: top_level.is_none().then(String::new),
            // Assume that the name exists only if it ends in a public suffix, so that projects with
            // names like `xmpp.meet.jitsi` work without an upstream server. Exclude `local`, where
            // systemd-resolved fails all queries.
            is_presumed: top_level.is_some_and(|label| label != "local" && is_public_suffix(label)),
        }
    }

    /// Returns the domain in which a made-up name shows whether a server answers for any name.
    /// `None` for a name on the internet, which counts even if it comes from a wildcard.
    #[must_use]
    pub fn wildcard_domain(&self) -> Option<&str> {
        let (_, parent) = self.name.split_once('.').unwrap_or_default();
        let top_level = parent.rsplit('.').next().unwrap_or_default();
        self.search_domain
            .as_deref()
            .or((!is_public_suffix(top_level)).then_some(parent))
    }

    /// Returns whether the name is reserved for the client or its host, such as `localhost`. Such a
    /// name exists although no DNS server has it (RFC 6761 section 6.3).
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        ["localhost", "docker.internal", "containers.internal"]
            .into_iter()
            .any(|domain| self.name == domain || strip_domain(&self.name, domain).is_some())
    }
}

impl Zone {
    /// Returns whether the host that registered `answer` is trusted to define the name `head` for
    /// all clients.
    pub(crate) fn trusts(&self, answer: &ZoneAnswer, head: &str) -> bool {
        let Some(members) = &self.members else {
            return true;
        };
        answer.local
            || members
                .get(answer.origin)
                .is_some_and(|host| host.may_shadow(head))
    }

    /// Returns whether an answer for `head` may be returned even though it hides a name outside the
    /// cluster. `scope` is the project of the querying container.
    #[must_use]
    pub fn may_hide(&self, answer: &ZoneAnswer, head: &str, scope: Option<&NameScope>) -> bool {
        // A project's services keep their short names, on whichever host they run.
        let is_own_service =
            !head.contains('.') && answer.scope.project().is_some() && Some(&answer.scope) == scope;

        is_own_service || self.trusts(answer, head)
    }

    /// Returns the scope of the container that asks; `None` for the host.
    #[must_use]
    pub fn scope_of(&self, querier: DnsClient) -> Option<&NameScope> {
        (querier != DnsClient::Host).then(|| ClientView::of(self, querier).scope)
    }

    /// Returns whether a querier is on any network that is not internal.
    #[must_use]
    pub fn has_exit(&self, querier: DnsClient) -> bool {
        ClientView::of(self, querier).has_exit()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ndots_decides_whether_the_search_domains_come_first() {
        for (options, name, expected) in [
            ("", "Wiki", "wiki.a.example wiki.b.example wiki"),
            (
                "",
                "wiki.eng",
                "wiki.eng wiki.eng.a.example wiki.eng.b.example",
            ),
            ("ndots:0", "wiki", "wiki wiki.a.example wiki.b.example"),
            (
                "ndots:2",
                "wiki.eng",
                "wiki.eng.a.example wiki.eng.b.example wiki.eng",
            ),
            ("ndots:2", "wiki.eng.", "wiki.eng"),
        ] {
            let search =
                SearchList::parse(&format!("search a.example b.example.\noptions {options}"));
            assert_eq!(search.candidates(name).join(" "), expected);
        }
    }
}
