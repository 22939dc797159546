//! Lists the containers that are [missing a feature](weave_process::problems), for the status
//! report.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::Notice;
use weave_netlink::link::Link;
use weave_process::problems::{ContainerFeature, Problem};

use crate::Endpoints;

pub(crate) const SEGMENT_SIZE: ContainerFeature = ContainerFeature {
    effect: "TCP connections that it routes for an inner network may stall",
    advice: "install nftables on the host, or give the inner network the MTU of weave",
};
pub(crate) const ROLLBACK: ContainerFeature = ContainerFeature {
    effect: "an interface keeps the sources and limits of a 'weave attach' that has failed",
    advice: "repeat 'weave attach' with the settings that the container should have",
};
pub(crate) const NAMES: ContainerFeature = ContainerFeature {
    effect: "a name is missing from WeaveDNS",
    advice: "correct the name or alias, and create the container again",
};
pub(crate) const NAMESERVER: ContainerFeature = ContainerFeature {
    effect: "WeaveDNS is missing from /etc/resolv.conf",
    advice: "create the container again with 'docker run $(weave dns-args)'",
};
pub(crate) const TRANSLATION: ContainerFeature = ContainerFeature {
    effect: "a program that listens only on the container's own address is not reached by name",
    advice: "install nftables 0.9.7 or later on the host, or let the program listen on all addresses",
};
pub(crate) const FORMER_ADDRESS: ContainerFeature = ContainerFeature {
    effect: "an address from before the restart is missing",
    advice: "add another one with 'weave attach ADDRESS CONTAINER'",
};

/// Combines a step's failures into one result, which is `Ok` if there were none.
pub(crate) fn outcome(failures: &[String]) -> Result<(), String> {
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.join("; "))
    }
}

impl Endpoints {
    /// Returns one notice for each group of containers that are missing the same feature for the
    /// same reason.
    pub async fn degraded(&self, problems: &[Problem]) -> Vec<Notice> {
        if !problems
            .iter()
            .any(|problem| matches!(problem, Problem::Degraded { .. }))
        {
            return Vec::new();
        }

        #[expect(
            clippy::disallowed_methods,
            reason = "a notice then names the interface in place of the container"
        )]
        let links = self.0.nl.links().await.unwrap_or_default();
        let mut groups = BTreeMap::<_, BTreeSet<String>>::new();

        for problem in problems {
            let Problem::Degraded {
                feature,
                port,
                reason,
            } = problem
            else {
                continue;
            };

            let name = match links.iter().find(|link| link.index == *port) {
                Some(link) => self.name_behind(link, &links),
                None => format!("interface {port}"),
            };
            groups.entry((feature, reason)).or_default().insert(name);
        }

        let notices = groups
            .into_iter()
            .map(|((feature, reason), names)| Notice::Degraded {
                containers: names.into_iter().collect(),
                effect: feature.effect.to_owned(),
                reason: reason.clone(),
                advice: feature.advice.to_owned(),
            });
        notices.collect()
    }

    /// Returns the name of the container behind a port of any kind, or the port's own name if the
    /// container is unknown.
    fn name_behind(&self, port: &Link, links: &[Link]) -> String {
        let ports: Vec<_> = links
            .iter()
            .filter(|link| link.peer_nsid.is_some() && link.peer_nsid == port.peer_nsid)
            .map(|link| &link.name)
            .collect();
        let mut records = self
            .0
            .select(|record| ports.contains(&&record.port) && !record.container.name.is_empty());

        records
            .pop()
            .map_or_else(|| port.name.clone(), |record| record.container.name)
    }
}
