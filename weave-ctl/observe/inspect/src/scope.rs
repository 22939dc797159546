//! A host can be limited to certain projects: its *scope*. This module filters cluster queries, so
//! that such a host neither learns nor reports anything about other projects (control.md 9.1).

use std::collections::BTreeMap;

use weave_api_types::Report;

use crate::messages::{End, Host, Kind};

/// Projects to which a host is limited.
#[derive(Clone, Copy)]
pub(crate) struct HostScope<'a>(&'a [String]);

impl<'a> HostScope<'a> {
    /// Returns the scopes of the hosts that have one, by peer name.
    pub(crate) fn all(report: &'a Report) -> BTreeMap<&'a str, Self> {
        report
            .cluster
            .iter()
            .flat_map(|cluster| &cluster.hosts)
            .filter(|host| !host.role.is_excluded() && !host.projects.is_empty())
            .map(|host| (host.name.as_str(), Self(&host.projects)))
            .collect()
    }

    pub(crate) fn has(self, namespace: &str) -> bool {
        self.0
            .iter()
            .any(|project| project.eq_ignore_ascii_case(namespace))
    }

    /// Returns whether an end is a container of one of the projects.
    fn includes(self, end: &End) -> bool {
        end.kind == Kind::Container && self.has(&end.namespace)
    }

    /// Takes the containers and flows of other projects out of a host's description.
    pub(crate) fn restrict(self, host: &mut Host) {
        host.containers
            .retain(|container| self.includes(&container.end));
        host.aggregates
            .retain(|flow| self.includes(&flow.from) || self.includes(&flow.to));
    }
}
