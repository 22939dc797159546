//! Name resolution: decides which addresses a client gets for a name, and which name for an address
//! (control.md 2.9). This module does no I/O.
//!
//! `Zone::resolve` takes a `WantedName` and the *querier*, the host or container that asks. It
//! searches the querier's networks in order, preferring the querier's own project, and returns a
//! `LookupOutcome`.
//!
//! Names are in wire format and in lower case. The *head* of a name is its labels, without the
//! local domain and without the final zero. An *outside* name is one that is not in the local
//! domain.

mod docker;

use std::net::IpAddr;
use std::sync::Arc;

use weave_membership::roster::RosterHost;
use weave_types::network::Network;

use crate::authority::is_public_suffix;
use crate::containers::{ContainerLink, DnsClient};
use crate::entry::NameScope;
use crate::gaps::ZoneGaps;
use crate::view::{ClientNetwork, ClientNetworkKind, ClientView};
use crate::zone::{MAX_NAME, Zone, ZoneAnswer, wire};

/// Name that is looked up.
#[derive(Clone, Copy)]
pub struct WantedName<'a> {
    /// Labels without the local domain and the final zero.
    pub head: &'a [u8],
    /// Local domain.
    pub domain: &'a [u8],
    /// Whether the queried name ends in the local domain.
    pub is_inside: bool,
    /// Whether the server takes the place of Docker's, and so answers all names that Docker would.
    pub beside_docker: bool,
    pub rival: OutsideRival,
}

/// Whether a name outside the cluster competes with the queried name, for example through the
/// search list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutsideRival {
    None,
    /// An outside name exists, so only entries that [may hide](Zone::may_hide) it are returned.
    Exists,
    /// An egress rule of the querier refers to the outside name, so no entry of the cluster is
    /// returned.
    InRule,
}

impl WantedName<'_> {
    /// Returns whether the name has dots and is outside the local domain, so that it could be an
    /// Internet name.
    #[must_use]
    pub fn is_outside(&self) -> bool {
        !self.is_inside && !is_single_label(self.head)
    }
}

/// Result of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupOutcome {
    Found,
    /// No container on the querier's networks has the name.
    Missing,
    /// The name is missing, and the querier is only on internal networks: no other server may be
    /// asked.
    NoExit,
    /// The name exists, but belongs to other projects or services. The query must not be passed to
    /// Docker's server, which ignores projects and would answer it.
    Foreign,
    /// The answer depends on something that is not known yet.
    Undecided,
}

fn is_single_label(head: &[u8]) -> bool {
    head.first()
        .is_some_and(|length| usize::from(*length) + 1 == head.len())
}

/// Returns the ways to divide a head into a name and a suffix, the shortest suffix first.
pub(crate) fn splits(head: &[u8]) -> Vec<(&[u8], &[u8])> {
    let mut all = Vec::new();
    let mut at = 0;
    while let Some(length) = head.get(at) {
        if at > 0 {
            all.push(head.split_at(at));
        }
        at += usize::from(*length) + 1;
    }

    all.reverse();
    all
}

/// Returns whether `head`, in wire format, is the same name as the dotted `text`, ignoring case.
pub(crate) fn spells(mut head: &[u8], text: &str) -> bool {
    for label in text.split('.') {
        let Some(([length, letters @ ..], rest)) = head.split_at_checked(label.len() + 1) else {
            return false;
        };
        if usize::from(*length) != label.len() || !letters.eq_ignore_ascii_case(label.as_bytes()) {
            return false;
        }
        head = rest;
    }
    head.is_empty()
}

/// Converts a name from text to lower-case wire format without the final zero; empty if invalid.
fn head_of(text: &str) -> Vec<u8> {
    let mut head = wire(&text.to_ascii_lowercase())
        .unwrap_or_default()
        .into_vec();
    head.pop();
    head
}

/// Converts `head` from wire format to dotted text.
fn text_of(mut head: &[u8]) -> String {
    let mut labels = Vec::new();
    while let Some((length, rest)) = head.split_first()
        && let Some((label, rest)) = rest.split_at_checked(usize::from(*length))
    {
        labels.push(String::from_utf8_lossy(label));
        head = rest;
    }
    labels.join(".")
}

fn is_project(suffix: &[u8], scope: &NameScope) -> bool {
    scope
        .project()
        .is_some_and(|project| spells(suffix, project))
}

/// Returns `NAME` if a head is `NAME.PROJECT` for the project of this scope.
fn without_project<'a>(head: &'a [u8], scope: &NameScope) -> Option<&'a [u8]> {
    splits(head)
        .into_iter()
        .find(|(_, suffix)| is_project(suffix, scope))
        .map(|(name, _)| name)
}

/// Returns whether a head is `NAME.PROJECT` for the project of an answer.
fn is_full_name(head: &[u8], answer: &ZoneAnswer) -> bool {
    without_project(head, &answer.scope).is_some()
}

/// State of one lookup. Each search method adds its answers to `found`, and returns whether there
/// are any.
struct ZoneSearch<'a> {
    zone: &'a Zone,
    wanted: WantedName<'a>,
    found: &'a mut Vec<ZoneAnswer>,
    /// Whether a name that was looked up is still expected from other hosts, so that the result may
    /// be incomplete.
    is_incomplete: bool,
    /// Whether the name belongs to other projects or services; see [`LookupOutcome::Foreign`].
    is_foreign: bool,
    /// Container that asks; `None` for the host.
    view: Option<&'a ClientView<'a>>,
    projects: ProjectFilter,
}

/// Which projects' names a step of a lookup considers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProjectFilter {
    /// Only the querier's. Containers without a project count as one project.
    Own,
    All,
}

impl<'a> ZoneSearch<'a> {
    /// Returns the entries of a name on all networks.
    fn entries(&mut self, head: &[u8]) -> &'a [ZoneAnswer] {
        let mut buffer = [0; MAX_NAME];
        let Some(name) = buffer.get_mut(..head.len() + self.wanted.domain.len()) else {
            return &[];
        };

        let (front, back) = name.split_at_mut(head.len());
        front.copy_from_slice(head);
        back.copy_from_slice(self.wanted.domain);

        self.is_incomplete |= self.zone.gaps.expects(name);
        self.zone.answers(name)
    }

    fn take(&mut self, head: &[u8], is_wanted: impl Fn(&ZoneAnswer) -> bool) -> bool {
        for answer in self.entries(head) {
            if is_wanted(answer) && self.admits(head, answer) {
                self.found.push(answer.clone());
            }
        }
        !self.found.is_empty()
    }

    /// Returns whether `answer`, an entry for `head` on one of the querier's networks, may be
    /// returned to the querier.
    fn admits(&self, head: &[u8], answer: &ZoneAnswer) -> bool {
        if let Some(view) = self.view
            && ![view.scope, &NameScope::WeaveNet].contains(&&answer.scope)
            && (self.projects == ProjectFilter::Own || self.is_usurper(head, answer, view))
        {
            return false;
        }

        !self.yields_to_outside(answer)
            && (is_single_label(head) || self.admits_dotted(head, answer))
    }

    /// Returns whether `answer` comes from a host that is limited to certain projects, and has a
    /// name that the client's project declares, links to, or recently had. Such an answer is
    /// dropped, so that while the project's own service is down, its clients are not sent to a host
    /// that may not run the project.
    fn is_usurper(&self, head: &[u8], answer: &ZoneAnswer, view: &ClientView<'_>) -> bool {
        if !self.zone.is_from_scoped_host(answer) {
            return false;
        }

        let mut links = view.places.iter().flat_map(|place| place.links);
        let is_link_alias =
            links.any(|link| spells(head, &link.alias) && !spells(head, &link.target));
        let is_declared = view.project_names.iter().any(|name| spells(head, name));

        is_link_alias || is_declared || self.was_in_project(head, view.scope)
    }

    /// Returns whether a project has recently had a name, in the cluster or on a bridge of this
    /// host.
    fn was_in_project(&self, head: &[u8], scope: &NameScope) -> bool {
        let zone = self.zone;
        let now = zone.containers.clock.now();

        zone.former_names
            .contains(now, scope, &[head, self.wanted.domain].concat())
            || zone
                .containers
                .former_names
                .contains(now, scope, &[head, &[0]].concat())
    }

    fn yields_to_outside(&self, answer: &ZoneAnswer) -> bool {
        let scope = self.view.map(|view| view.scope);

        self.wanted.rival == OutsideRival::Exists
            && !self
                .zone
                .may_hide(answer, &text_of(self.wanted.head), scope)
    }

    /// Returns whether an entry whose name has dots may be returned to the querier. Any user of a
    /// named network can register any name there, so such a name must not shadow a name outside
    /// that network.
    fn admits_dotted(&self, head: &[u8], answer: &ZoneAnswer) -> bool {
        let Some(network) = answer.tags.network.as_deref() else {
            return true;
        };
        let Some(view) = self.view else {
            return self.zone.trusts(answer, &text_of(head));
        };

        // Reject an untrusted name from another project, because it could impersonate
        // `NAME.PROJECT` of a third one.
        if self.wanted.is_inside
            && answer.scope != *view.scope
            && !self.zone.trusts(answer, &text_of(head))
        {
            return false;
        }

        // Also reject a name that looks like `NAME.NETWORK` for another of the querier's networks,
        // unless it belongs to the querier's own project.
        let suffixes = splits(self.wanted.head);
        let mut others = view
            .places
            .iter()
            .filter(|place| place.kind != ClientNetworkKind::Named(network));
        let is_own_project = answer.scope == *view.scope && view.scope.project().is_some();
        is_own_project
            || !others.any(|place| {
                suffixes
                    .iter()
                    .any(|(_, suffix)| spells(suffix, place.name))
            })
    }

    /// Returns whether `suffix` may be read as the name of a project or network. With host keys,
    /// public suffixes such as `com` may not. Any member could create a project `com`, and the
    /// search list would then turn a query for `example.com` into its `example.com.weave.local`.
    fn may_qualify(&self, suffix: &[u8]) -> bool {
        let label = suffix
            .get(1..)
            .and_then(|label| std::str::from_utf8(label).ok());
        self.zone.members.is_none()
            || (is_single_label(suffix) && label.is_some_and(|label| !is_public_suffix(label)))
    }

    /// Tries the whole name, then `NAME.NETWORK`, then `NAME.PROJECT.DOMAIN`.
    fn for_container(&mut self, view: &'a ClientView<'a>) -> bool {
        self.view = Some(view);
        if self.on_first(self.wanted.head, &view.places, view.scope) {
            return true;
        }

        for (name, suffix) in splits(self.wanted.head) {
            for place in &view.places {
                if spells(suffix, place.name) && self.on_first(name, &[*place], view.scope) {
                    return true;
                }
                if let ClientNetworkKind::Named(network) = place.kind
                    && self.wanted.is_inside
                    && self.may_qualify(suffix)
                    && self.take(name, |answer| {
                        answer.is_on(network) && is_project(suffix, &answer.scope)
                    })
                {
                    return true;
                }
            }
        }

        false
    }

    /// Searches `places` in order, and takes the answers from the first network on which the
    /// querier's project has the name, or else from the first on which any project has it. Links
    /// are tried before all other names, and a link hides the same name on its network.
    fn on_first(&mut self, head: &[u8], places: &[ClientNetwork<'_>], scope: &NameScope) -> bool {
        const ORDER: [ProjectFilter; 2] = [ProjectFilter::Own, ProjectFilter::All];

        for projects in ORDER {
            self.projects = projects;

            for place in places {
                // The last link wins, as in Docker. Compose lists the links to local replicas
                // before the link to the service.
                let link = place.links.iter().rfind(|link| spells(head, &link.alias));
                if link.is_some_and(|link| self.through(link, place, scope)) {
                    return true;
                }
            }
        }

        for projects in ORDER {
            self.projects = projects;

            for place in places {
                let is_link = place.links.iter().any(|link| spells(head, &link.alias));
                if !is_link && self.on(head, place, scope) {
                    return true;
                }
            }
        }

        false
    }

    fn through(
        &mut self,
        link: &ContainerLink,
        place: &ClientNetwork<'_>,
        scope: &NameScope,
    ) -> bool {
        let target = wire(&link.target.to_ascii_lowercase()).unwrap_or_default();
        let Some((_, target)) = target.split_last() else {
            return false;
        };

        match place.kind {
            ClientNetworkKind::Named(network) if link.is_service => {
                // Docker's server would follow the link to any container with the target's name. If
                // one exists, mark the name as foreign, so that the query is not passed to Docker.
                self.is_foreign |= self
                    .entries(target)
                    .iter()
                    .any(|answer| answer.is_on(network));
                self.take(target, |answer| {
                    answer.is_on(network) && answer.tags.is_service && answer.scope == *scope
                })
            }
            _ => self.on(target, place, scope),
        }
    }

    fn on(&mut self, head: &[u8], place: &ClientNetwork<'_>, scope: &NameScope) -> bool {
        match place.kind {
            ClientNetworkKind::Named(network) => self.take(head, |answer| answer.is_on(network)),
            ClientNetworkKind::Default
                if self.projects == ProjectFilter::Own && !self.has_on_default(head, scope) =>
            {
                false
            }
            ClientNetworkKind::Default => self.on_default(head, scope),
            ClientNetworkKind::Docker if self.wanted.is_inside || !self.wanted.beside_docker => {
                false
            }
            ClientNetworkKind::Docker => {
                let only = (self.projects == ProjectFilter::Own).then_some(scope);
                let addresses = self.zone.containers.addresses_on(place.name, head, only);
                self.found
                    .extend(addresses.into_iter().map(ZoneAnswer::of_docker));
                !self.found.is_empty()
            }
        }
    }

    /// Returns whether the project `scope` has the name `head` on the default network. Always false
    /// without a project, because such names are shared by all projects there.
    fn has_on_default(&mut self, head: &[u8], scope: &NameScope) -> bool {
        let zone = self.zone;
        let mut entries = self.entries(head).iter();

        scope.project().is_some()
            && entries.any(|answer| answer.scope == *scope && zone.is_on_default(answer))
    }

    /// Takes the answers of one scope on the default network, and those of Weave Net's hosts.
    fn on_default(&mut self, head: &[u8], own: &NameScope) -> bool {
        if self.wanted.is_outside() && !self.wanted.beside_docker {
            return false;
        }

        let zone = self.zone;
        let is_inside = self.wanted.is_inside;
        let all = self.entries(head).iter().filter(|answer| {
            zone.is_on_default(answer) && (is_inside || !is_full_name(head, answer))
        });
        let named = all.clone().find(|answer| is_full_name(head, answer));
        let chosen = named.or_else(|| all.clone().find(|answer| answer.scope == *own));
        let chosen = chosen.map_or(&NameScope::Plain, |answer| &answer.scope);

        for answer in all {
            if answer.scope == *chosen || answer.scope == NameScope::WeaveNet {
                if !self.yields_to_outside(answer) {
                    self.found.push(answer.clone());
                }
            } else if answer.local && self.wanted.beside_docker {
                self.is_foreign = true;
            }
        }

        // Weave Net hosts register names without a project. So for `NAME.PROJECT` of the querier's
        // own project, also take their entries for `NAME`.
        if is_inside && let Some(short) = without_project(head, own) {
            return self.take(short, |answer| answer.scope == NameScope::WeaveNet);
        }
        !self.found.is_empty()
    }

    /// Resolves a query from the host. Tries the default network, then `NAME.NETWORK` and
    /// `NAME.PROJECT`, and finally the short name on all networks, provided that it is unambiguous.
    fn for_host(&mut self) -> bool {
        let head = self.wanted.head;
        if self.on_default(head, &NameScope::Plain) {
            return true;
        }

        // The host belongs to no project, so reset the flag. For the host, only an ambiguous name
        // counts as foreign.
        self.is_foreign = false;
        if self.wanted.is_outside() {
            return false;
        }

        let zone = self.zone;
        for (name, suffix) in splits(head) {
            if !self.may_qualify(suffix) {
                continue;
            }

            // The suffix could name a network or a project. The network normally wins. But a host
            // that is limited to certain projects can pick any network name, so prefer the project
            // if only such hosts have the name there.
            let prefers_network = self.entries(name).iter().any(|answer| {
                zone.is_active(answer)
                    && names_network(suffix, answer)
                    && !zone.is_from_scoped_host(answer)
            });
            if (prefers_network && self.take_on_network(name, suffix))
                || self.take(name, |answer| {
                    zone.is_active(answer) && is_project(suffix, &answer.scope)
                })
                || self.take_on_network(name, suffix)
            {
                keep_one_network(self.found);
                return true;
            }
        }

        // Ignore hosts that are limited to certain projects here. They must not be able to capture
        // another project's short name, or make it ambiguous.
        if !is_single_label(head)
            || !self.take(head, |answer| {
                zone.is_active(answer) && !zone.is_from_scoped_host(answer)
            })
        {
            return false;
        }

        let mut pairs = self.found.iter().zip(self.found.iter().skip(1));
        self.is_foreign = pairs.any(|(a, b)| !is_same_service(a, b));
        keep_one_network(self.found);
        !self.is_foreign
    }

    /// Takes the answers for `name` on the active network that `suffix` names.
    fn take_on_network(&mut self, name: &[u8], suffix: &[u8]) -> bool {
        let zone = self.zone;
        self.take(name, |answer| {
            zone.is_active(answer) && names_network(suffix, answer)
        })
    }

    /// Returns whether the answer may depend on who asks.
    fn needs_querier(&mut self) -> bool {
        let head = self.wanted.head;
        if !self.wanted.is_outside()
            || (self.wanted.beside_docker && !self.entries(head).is_empty())
        {
            return true;
        }

        let networks = &self.zone.networks;
        splits(head).into_iter().any(|(_, suffix)| {
            networks
                .in_force()
                .any(|entry| spells(suffix, entry.network.name.as_str()))
        })
    }

    fn run(&mut self, querier: DnsClient, view: &'a ClientView<'a>) -> LookupOutcome {
        let zone = self.zone;
        if (zone.containers.is_unknown(querier) || zone.awaits_docker) && self.needs_querier() {
            return LookupOutcome::Undecided;
        }

        if self.wanted.rival == OutsideRival::InRule {
            // Don't report the name as missing, because Docker's server would then answer with a
            // local container.
            return if view.has_exit() {
                LookupOutcome::Foreign
            } else {
                LookupOutcome::NoExit
            };
        }

        let is_found = if querier == DnsClient::Host {
            self.for_host()
        } else {
            self.for_container(view)
        };

        if self.is_incomplete {
            return LookupOutcome::Undecided;
        }
        if is_found {
            return LookupOutcome::Found;
        }

        // Queries that may be for Internet names are never delayed.
        let may_wait = !self.wanted.is_outside() || !view.has_exit();
        if may_wait && (!matches!(zone.gaps, ZoneGaps::Nothing) || view.expects_neighbour(zone)) {
            LookupOutcome::Undecided
        } else if self.is_foreign {
            LookupOutcome::Foreign
        } else {
            view.missing()
        }
    }
}

fn names_network(suffix: &[u8], answer: &ZoneAnswer) -> bool {
    let network = answer.tags.network.as_ref();
    network.is_some_and(|network| spells(suffix, network.name.as_str()))
}

/// Returns whether two answers for the same name are replicas of one service, or one container on
/// two networks.
fn is_same_service(a: &ZoneAnswer, b: &ZoneAnswer) -> bool {
    let is_same_container = a.tags.is_primary && b.tags.is_primary && a.origin == b.origin;
    a.scope == b.scope
        && (a.scope.project().is_some() || a.tags.network == b.tags.network || is_same_container)
}

/// Keeps one address of each replica, if possible on a network that is not internal.
fn keep_one_network(answers: &mut Vec<ZoneAnswer>) {
    if let Some(best) = answers.iter().map(network_rank).min() {
        answers.retain(|answer| network_rank(answer) == best);
    }
}

/// Orders answers by their network: the default network first, and internal networks last.
fn network_rank(answer: &ZoneAnswer) -> Option<(bool, Arc<Network>)> {
    answer
        .tags
        .network
        .clone()
        .map(|network| (network.internal, network))
}

impl ZoneAnswer {
    fn is_on(&self, network: &Network) -> bool {
        self.tags.network.as_deref() == Some(network)
    }
}

impl Zone {
    /// Replaces the content of `found` with the answers for `querier`. It is left empty unless the
    /// result is [`LookupOutcome::Found`].
    pub fn resolve(
        &self,
        wanted: WantedName<'_>,
        querier: DnsClient,
        found: &mut Vec<ZoneAnswer>,
    ) -> LookupOutcome {
        found.clear();
        let view = ClientView::of(self, querier);
        let outcome = self.search(wanted, found).run(querier, &view);
        if outcome != LookupOutcome::Found {
            found.clear();
        }
        keep_ready(found);

        for answer in found.iter_mut().filter(|answer| answer.local) {
            if let Some(named) = &mut answer.addr {
                *named = self
                    .containers
                    .own_address(querier, *named)
                    .unwrap_or(*named);
            }
        }
        outcome
    }

    /// Like [`Self::resolve`] for this host, but does not wait for Docker or for names that were
    /// never seen. With [`LookupOutcome::Undecided`], `found` has the answers so far.
    pub(crate) fn resolve_now(
        &self,
        wanted: WantedName<'_>,
        found: &mut Vec<ZoneAnswer>,
    ) -> LookupOutcome {
        let mut search = self.search(wanted, found);
        let outcome = if search.for_host() {
            LookupOutcome::Found
        } else if search.is_foreign {
            return LookupOutcome::Foreign;
        } else {
            LookupOutcome::Missing
        };

        keep_ready(search.found);
        if search.is_incomplete {
            LookupOutcome::Undecided
        } else {
            outcome
        }
    }

    fn search<'a>(
        &'a self,
        wanted: WantedName<'a>,
        found: &'a mut Vec<ZoneAnswer>,
    ) -> ZoneSearch<'a> {
        ZoneSearch {
            zone: self,
            wanted,
            found,
            is_incomplete: false,
            is_foreign: false,
            view: None,
            projects: ProjectFilter::All,
        }
    }

    /// Returns the name that a querier gets for an address, in its original letter case.
    ///
    /// # Errors
    /// The reason why there is none.
    pub fn name_of(
        &self,
        address: IpAddr,
        querier: DnsClient,
        domain: &[u8],
    ) -> Result<Vec<u8>, LookupOutcome> {
        let view = ClientView::of(self, querier);
        let Some(entry) = self.reverse(address) else {
            if self.gaps.may_name(address) {
                return Err(LookupOutcome::Undecided);
            }
            // Look the address up on Docker's own networks. Docker's server could answer too, but
            // queries from a container that is only on internal networks are never passed to it.
            let mut places = view.places.iter();
            let name = places.find_map(|place| self.containers.name_on(place.name, address));
            return name.ok_or(view.missing());
        };

        if self.containers.is_unknown(querier) {
            return Err(LookupOutcome::Undecided);
        }
        let network = entry.tags.network.as_deref();
        if querier != DnsClient::Host && !view.is_on(network) {
            return Err(view.missing());
        }

        let Some(network) = network else {
            return Ok(entry.name.to_vec());
        };

        let mut name = entry.name.to_vec();
        name.truncate(name.len().saturating_sub(domain.len()));
        name.extend(wire(network.name.as_str()).ok_or(view.missing())?);
        if querier == DnsClient::Host {
            name.pop();
            name.extend(domain);
        }

        if name.len() > MAX_NAME {
            return Err(view.missing());
        }
        Ok(name)
    }

    /// Returns whether an answer comes from another host that is limited to some projects.
    #[must_use]
    pub fn is_from_scoped_host(&self, answer: &ZoneAnswer) -> bool {
        let origin = self
            .members
            .as_ref()
            .and_then(|members| members.get(answer.origin));

        !answer.local && origin.is_some_and(RosterHost::has_scope)
    }

    /// Returns whether an answer is on the default network, both for its origin and for this host.
    fn is_on_default(&self, answer: &ZoneAnswer) -> bool {
        answer.tags.network.is_none()
            && answer
                .addr
                .is_none_or(|addr| self.networks.at(addr.into()).is_none())
    }

    /// Returns whether the answer is on the network that this host currently knows under that name,
    /// rather than on a conflicting network with the same name.
    fn is_active(&self, answer: &ZoneAnswer) -> bool {
        let Some(network) = answer.tags.network.as_deref() else {
            return self.is_on_default(answer);
        };
        let active = self.networks.named(network.name.as_str());
        active.is_some_and(|active| active.network == *network)
    }
}

/// Removes the replicas that are not ready, unless no ready replica is reachable. The exception is
/// needed because the replicas of a database must find each other in order to become healthy.
fn keep_ready(answers: &mut Vec<ZoneAnswer>) {
    if answers
        .iter()
        .any(|answer| answer.reachable && !answer.tags.is_unready)
    {
        answers.retain(|answer| !answer.tags.is_unready);
    }
}

#[cfg(test)]
#[path = "resolve_tests.rs"]
mod tests;
