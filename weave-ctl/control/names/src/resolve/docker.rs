//! Predicts what Docker's embedded DNS server would do with a query.
//!
//! WeaveDNS uses this to find the names for which Docker's answer would be wrong, and to forward
//! queries to the same upstream servers that Docker would use.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{OutsideRival, WantedName, head_of, is_full_name, spells, splits};
use crate::containers::{DnsClient, NetworkMembership};
use crate::view::{ClientNetwork, ClientNetworkKind, ClientView};
use crate::zone::{Zone, ZoneAnswer};

impl Zone {
    /// Returns the names, with their final zero, that Docker's server could resolve to a container
    /// that WeaveDNS would not give to `querier`. This happens because Docker ignores projects, and
    /// skips a network on which the name exists only on other hosts.
    #[must_use]
    pub fn unsafe_with_docker(&self, querier: DnsClient, domain: &[u8]) -> Vec<Vec<u8>> {
        let view = ClientView::of(self, querier);
        let places = ClientNetwork::all_of_docker(self, querier);

        let mut heads = BTreeSet::new();
        for (name, _) in self.all() {
            heads.extend(name.strip_suffix(domain).map(<[u8]>::to_vec));
        }
        for link in places.iter().flat_map(|place| place.links) {
            heads.insert(head_of(&link.alias));
        }

        let mut names = Vec::new();
        for head in &heads {
            let mut possible = self.answers_of_docker(head, domain, &places);
            // The position of the default network in Docker's search order varies between releases,
            // so assume that Docker can return any other project's container on it.
            if let Some(default) = view
                .places
                .iter()
                .find(|place| place.kind == ClientNetworkKind::Default)
            {
                let local = self.local_answers(head, domain, default).into_iter();
                possible.extend(local.filter(|answer| answer.scope != *view.scope));
            }
            if possible.is_empty() {
                continue;
            }

            let wanted = WantedName {
                head,
                domain,
                is_inside: false,
                beside_docker: true,
                rival: OutsideRival::None,
            };
            let mut allowed = Vec::new();
            self.search(wanted, &mut allowed).for_container(&view);
            let is_safe = possible.iter().all(|answer| {
                allowed
                    .iter()
                    .any(|other| self.is_same_container(answer, other))
            });
            if !is_safe {
                names.push([head.as_slice(), &[0]].concat());
            }
        }

        names
    }

    /// Returns the upstream servers to which Docker's server would forward this query from the
    /// host; `None` if Docker might do anything else, such as answer the query itself.
    #[must_use]
    pub fn forwarders_of_docker(
        &self,
        wanted: WantedName<'_>,
        querier: DnsClient,
    ) -> Option<&[IpAddr]> {
        let container = self.containers.find(querier)?;
        let head = wanted.head;
        let suffixes = splits(head);
        let may_answer = !wanted.is_outside()
            || self.awaits_docker
            || self.containers.has_name(head)
            || container
                .networks
                .iter()
                .any(|membership| may_have_name(membership, head, &suffixes))
            || ClientView::of(self, querier).expects_neighbour(self);

        // Ignore the forwarders if the user has chosen nameservers for the container, because the
        // container can forge its list of forwarders but not those nameservers.
        if may_answer || container.forwarders.is_empty() || !container.nameservers.is_empty() {
            return None;
        }
        Some(&container.forwarders)
    }

    /// Returns Docker's answer for `head` on these networks. Docker tries the links on all networks
    /// first, and then the name itself on the networks where no link has that alias.
    fn answers_of_docker(
        &self,
        head: &[u8],
        domain: &[u8],
        places: &[ClientNetwork<'_>],
    ) -> Vec<ZoneAnswer> {
        let mut linked = Vec::new();
        let mut direct = Vec::new();
        for place in places {
            match place.links.iter().rfind(|link| spells(head, &link.alias)) {
                Some(link) => {
                    linked.push(self.local_answers(&head_of(&link.target), domain, place))
                }
                None => direct.push(self.local_answers(head, domain, place)),
            }
        }

        let mut all = linked.into_iter().chain(direct);
        all.find(|answers| !answers.is_empty()).unwrap_or_default()
    }

    /// Returns the containers of this host that Docker knows by a name on one network.
    fn local_answers(
        &self,
        head: &[u8],
        domain: &[u8],
        place: &ClientNetwork<'_>,
    ) -> Vec<ZoneAnswer> {
        let name = [head, domain].concat();
        let local = self.answers(&name).iter().filter(|answer| answer.local);
        match place.kind {
            ClientNetworkKind::Named(network) => local
                .filter(|answer| answer.is_on(network))
                .cloned()
                .collect(),
            ClientNetworkKind::Default => local
                .filter(|answer| self.is_on_default(answer) && !is_full_name(head, answer))
                .cloned()
                .collect(),
            ClientNetworkKind::Docker => {
                let addresses = self.containers.addresses_on(place.name, head, None);
                addresses.into_iter().map(ZoneAnswer::of_docker).collect()
            }
        }
    }

    /// Returns whether two answers are equal, or lead to one container of this host.
    fn is_same_container(&self, a: &ZoneAnswer, b: &ZoneAnswer) -> bool {
        a == b
            || self
                .container_id(a)
                .is_some_and(|id| self.container_id(b) == Some(id))
    }

    /// Returns the ID of the container of this host to which an answer leads, if it is known.
    fn container_id(&self, answer: &ZoneAnswer) -> Option<&str> {
        let address = answer
            .addr
            .map(IpAddr::V4)
            .or(answer.ipv6.map(IpAddr::V6))?;
        let container = self.containers.find(DnsClient::Address(address))?;
        Some(container.id.as_str()).filter(|id| !id.is_empty())
    }
}

/// Returns whether Docker's server may know the name `head` on a network. `suffixes` lists the ways
/// to split `head` into a name and a suffix.
fn may_have_name(membership: &NetworkMembership, head: &[u8], suffixes: &[(&[u8], &[u8])]) -> bool {
    // Other drivers may have names on other hosts, as Swarm's does.
    !membership.is_weave
        || membership
            .links
            .iter()
            .any(|link| spells(head, &link.alias))
        || suffixes
            .iter()
            .any(|(_, suffix)| spells(suffix, &membership.network))
}
