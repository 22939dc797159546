//! Decides which containers and addresses a policy or a rule selects.

use std::sync::Arc;

use super::{LocalPort, Remote, World};
use crate::Direction;
use crate::block::Block;
use crate::document::{Action, Document, NAME_LABEL, Peer, Pods};
use crate::rules::PlacedRule;
use crate::selector::Match;
use crate::workload::{Labels, Workload};

impl World {
    /// Returns the policies whose verdicts depend on whether a host knows the container of a port. All others treat its
    /// addresses like unknown ones.
    pub fn policies_about(&self, port: &LocalPort) -> impl Iterator<Item = &Arc<Document>> {
        self.policies().filter(move |document| {
            Direction::BOTH
                .into_iter()
                .flat_map(|direction| PlacedRule::all(document, direction))
                .any(|placed| self.singles_out(&placed, port))
        })
    }

    fn singles_out(&self, placed: &PlacedRule<'_>, port: &LocalPort) -> bool {
        let Some(workload) = &port.workload else {
            return true;
        };

        let is_egress = placed.direction == Direction::Egress;
        let contains = |block: &Block| {
            port.addresses
                .iter()
                .any(|own| block.contains((*own).into()))
        };
        let is_named = placed.rule.peers.iter().any(|peer| match peer {
            Peer::Pods(pods) => self.may_select(pods, workload),
            // A flood is denied if it would reach a known container at a forbidden address.
            Peer::Addresses { block, except } => {
                let is_forbidden = placed.rule.action != Action::Accept && contains(block);
                is_egress && (is_forbidden || except.iter().any(contains))
            }
            Peer::Nodes(_) | Peer::Unsupported | Peer::Domain(_) => false,
        });

        let names_ports = !workload.ports.is_empty() || !workload.inherited.ports.is_empty();
        is_named || (is_egress && names_ports && placed.has_named_ports())
    }

    /// Returns whether a container may be among `pods`. If it has ended, its namespace may be gone, with unknown labels.
    fn may_select(&self, pods: &Pods, workload: &Workload) -> bool {
        pods.labels.selects(workload) != Match::No
            && workload
                .namespaces()
                .any(|namespace| self.may_select_namespace(pods, namespace))
    }

    /// Returns whether a namespace may be among those of `pods`. If its labels are unknown, only conditions on its name count.
    fn may_select_namespace(&self, pods: &Pods, namespace: &str) -> bool {
        match self.namespaces.get(namespace) {
            Some(labels) => pods.namespaces.matches(labels),
            None => pods
                .namespaces
                .0
                .iter()
                .filter_map(|requirement| requirement.required_value(NAME_LABEL))
                .all(|name| name == namespace),
        }
    }

    /// Returns whether a document's rules may apply to a container.
    #[must_use]
    pub fn is_subject(&self, document: &Document, workload: &Workload) -> bool {
        document
            .policy
            .as_ref()
            .is_some_and(|policy| self.selects(&policy.subject, workload) != Match::No)
    }

    pub(crate) fn namespace_labels(&self, namespace: &str) -> &Labels {
        static NONE: Labels = Labels::new();
        self.namespaces.get(namespace).unwrap_or(&NONE)
    }

    /// Returns whether a container would be among `pods` if it were in this namespace.
    pub(crate) fn selects_in(&self, pods: &Pods, workload: &Workload, namespace: &str) -> Match {
        match pods.labels.selects(workload) {
            found
                if found != Match::No
                    && pods.namespaces.matches(self.namespace_labels(namespace)) =>
            {
                found
            }
            _ => Match::No,
        }
    }

    pub(crate) fn selects(&self, pods: &Pods, workload: &Workload) -> Match {
        let own = self.selects_in(pods, workload, &workload.namespace);
        let mut others = workload.inherited.namespaces.iter();
        let is_certain = (own == Match::Yes && workload.inherited.keeps_project)
            || others.all(|other| self.selects_in(pods, workload, other) == own);
        if is_certain { own } else { Match::Maybe }
    }

    pub(crate) fn matches(&self, peer: &Peer, remote: &Remote<'_>) -> Match {
        let is_match = match peer {
            Peer::Pods(pods) => {
                return remote
                    .workload
                    .map_or(Match::No, |workload| self.selects(pods, workload));
            }
            Peer::Nodes(selector) => remote.node.is_some_and(|labels| selector.matches(labels)),
            Peer::Addresses { block, except } => {
                let is_excepted =
                    |addresses: Block| except.iter().any(|except| except.contains(addresses));
                let is_inside =
                    |addresses: Block| block.contains(addresses) && !is_excepted(addresses);
                let mut aliases = remote.aliases.iter().map(|alias| Block::from(*alias));
                is_inside(remote.addresses)
                    || (!is_excepted(remote.addresses) && aliases.any(is_inside))
            }
            Peer::Unsupported => false,
            Peer::Domain(pattern) => remote.names.iter().any(|name| pattern.matches(name)),
        };
        if is_match { Match::Yes } else { Match::No }
    }
}
