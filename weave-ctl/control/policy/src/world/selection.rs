//! Decides which containers and addresses a policy or a rule selects.

use std::sync::Arc;

use super::{LocalPort, RemoteEnd, World};
use crate::Direction;
use crate::block::AddressBlock;
use crate::document::{Document, NAME_LABEL, PodSelector, PolicyAction, RulePeer};
use crate::rules::PlacedRule;
use crate::selector::SelectorMatch;
use crate::workload::{Labels, Workload};

impl World {
    /// Returns the policies whose verdicts depend on knowing the container behind `port`. All other
    /// policies treat its addresses like any unknown address.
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
        let contains = |block: &AddressBlock| {
            port.addresses
                .iter()
                .any(|own| block.contains((*own).into()))
        };
        let is_named = placed.rule.peers.iter().any(|peer| match peer {
            RulePeer::Pods(pods) => self.may_select(pods, workload),
            // Address rules can depend on the container too, because a flooded frame is denied if
            // it would reach a known container at a forbidden address.
            RulePeer::Addresses { block, except } => {
                let is_forbidden = placed.rule.action != PolicyAction::Accept && contains(block);
                is_egress && (is_forbidden || except.iter().any(contains))
            }
            RulePeer::Nodes(_) | RulePeer::Unsupported | RulePeer::Domain(_) => false,
        });

        let names_ports = !workload.ports.is_empty() || !workload.inherited.ports.is_empty();
        is_named || (is_egress && names_ports && placed.has_named_ports())
    }

    /// Returns whether `pods` may select a container. If the container has exited, its namespace
    /// may be gone too, and that namespace's labels unknown.
    fn may_select(&self, pods: &PodSelector, workload: &Workload) -> bool {
        pods.labels.selects(workload) != SelectorMatch::No
            && workload
                .namespaces()
                .any(|namespace| self.may_select_namespace(pods, namespace))
    }

    /// Returns whether a namespace may be among those of `pods`. If its labels are unknown, only
    /// conditions on its name count.
    fn may_select_namespace(&self, pods: &PodSelector, namespace: &str) -> bool {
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
            .is_some_and(|policy| self.selects(&policy.subject, workload) != SelectorMatch::No)
    }

    pub(crate) fn namespace_labels(&self, namespace: &str) -> &Labels {
        static NONE: Labels = Labels::new();
        self.namespaces.get(namespace).unwrap_or(&NONE)
    }

    /// Returns whether a container would be among `pods` if it were in this namespace.
    pub(crate) fn selects_in(
        &self,
        pods: &PodSelector,
        workload: &Workload,
        namespace: &str,
    ) -> SelectorMatch {
        match pods.labels.selects(workload) {
            found
                if found != SelectorMatch::No
                    && pods.namespaces.matches(self.namespace_labels(namespace)) =>
            {
                found
            }
            _ => SelectorMatch::No,
        }
    }

    pub(crate) fn selects(&self, pods: &PodSelector, workload: &Workload) -> SelectorMatch {
        let own = self.selects_in(pods, workload, &workload.namespace);
        let mut others = workload.inherited.namespaces.iter();
        let is_certain = (own == SelectorMatch::Yes && workload.inherited.keeps_project)
            || others.all(|other| self.selects_in(pods, workload, other) == own);
        if is_certain {
            own
        } else {
            SelectorMatch::Maybe
        }
    }

    pub(crate) fn matches(&self, peer: &RulePeer, remote: &RemoteEnd<'_>) -> SelectorMatch {
        let is_match = match peer {
            RulePeer::Pods(pods) => {
                return remote
                    .workload
                    .map_or(SelectorMatch::No, |workload| self.selects(pods, workload));
            }
            RulePeer::Nodes(selector) => remote.node.is_some_and(|labels| selector.matches(labels)),
            RulePeer::Addresses { block, except } => {
                let is_excepted = |addresses: AddressBlock| addresses.is_in_any(except);
                let is_inside =
                    |addresses: AddressBlock| block.contains(addresses) && !is_excepted(addresses);
                let mut aliases = remote
                    .aliases
                    .iter()
                    .map(|alias| AddressBlock::from(*alias));
                is_inside(remote.addresses)
                    || (!is_excepted(remote.addresses) && aliases.any(is_inside))
            }
            RulePeer::Unsupported => false,
            RulePeer::Domain(pattern) => remote.names.iter().any(|name| pattern.matches(name)),
        };
        if is_match {
            SelectorMatch::Yes
        } else {
            SelectorMatch::No
        }
    }
}
