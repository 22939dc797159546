//! Names the containers that [lack a function](weave_linux::omissions), for the report.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::Notice;
use weave_linux::link::Link;
use weave_linux::omissions::{self, Function};
use weave_linux::{NetError, connections, gwbridge};

use crate::{Endpoints, Record, Runtime};

pub(crate) const NAMES: Function = Function {
    effect: "a name is missing from WeaveDNS",
    advice: "correct the name or alias, and create the container again",
};
pub(crate) const NAMESERVER: Function = Function {
    effect: "WeaveDNS is missing from /etc/resolv.conf",
    advice: "create the container again with 'docker run $(weave dns-args)'",
};
pub(crate) const FORMER_ADDRESS: Function = Function {
    effect: "an address from before the restart is missing",
    advice: "add another one with 'weave attach ADDRESS CONTAINER'",
};
const IPV6_CLIENTS: Function = Function {
    effect: "clients that connect over IPv6, also to localhost, can't reach a published port",
    advice: "let the server listen on IPv6 too, or publish the port at an IPv4 address, as in 0.0.0.0:8080:80",
};

/// Returns the container's ports that Docker publishes at an IPv6 address, for an interface of the plugin.
fn published_on_ipv6(record: &Record) -> BTreeSet<u16> {
    let all = record
        .container
        .labels
        .iter()
        .flat_map(|labels| &labels.published);
    let on_ipv6 = all.filter(|port| record.runtime == Runtime::Plugin && port.frontend.is_ipv6());
    on_ipv6.map(|port| port.target.number).collect()
}

/// Returns the outcome of a step with these failures.
pub(crate) fn outcome(failures: &[String]) -> Result<(), String> {
    if failures.is_empty() {
        Ok(())
    } else {
        Err(failures.join("; "))
    }
}

impl Endpoints {
    /// Returns one notice for all containers that lack the same function for the same reason.
    pub async fn degraded(&self) -> Vec<Notice> {
        if let Err(error) = self.check_ipv6_clients().await {
            tracing::debug!(%error, "cannot check the published ports");
        }
        let omitted = omissions::all();
        if omitted.is_empty() {
            return Vec::new();
        }
        let links = self.0.nl.links().await.unwrap_or_default();
        let mut groups = BTreeMap::<_, BTreeSet<String>>::new();
        for (&(function, index), reason) in &omitted {
            let port = links.iter().find(|link| link.index == index);
            let name = port.map_or_else(
                || format!("interface {index}"),
                |port| self.name_behind(port, &links),
            );
            groups.entry((function, reason)).or_default().insert(name);
        }
        let notices = groups
            .into_iter()
            .map(|((function, reason), names)| Notice::Degraded {
                containers: names.into_iter().collect(),
                effect: function.effect.to_owned(),
                reason: reason.clone(),
                advice: function.advice.to_owned(),
            });
        notices.collect()
    }

    /// Finds the servers that relied on Docker's proxy to translate IPv6, which it stops doing once their bridge has IPv6.
    async fn check_ipv6_clients(&self) -> Result<(), NetError> {
        let records = self.0.select(|record| !published_on_ipv6(record).is_empty());
        if records.is_empty() || !gwbridge::has_ipv6(&self.0.nl).await? {
            return Ok(());
        }
        for record in records {
            if let Some(namespace) = &record.container.namespace
                && let Some(ns) = namespace.open().await
                && let Ok(ipv4_only) = ns.run(connections::ipv4_only_ports).await?
            {
                let outcome = if ipv4_only.is_disjoint(&published_on_ipv6(&record)) {
                    Ok(())
                } else {
                    Err(
                        "the server listens only on IPv4, and a network with enable_ipv6 has given docker_gwbridge IPv6",
                    )
                };
                IPV6_CLIENTS.record(&record.port, outcome);
            }
        }
        Ok(())
    }

    /// Returns the name of the container behind a port of any kind, or else that of the port.
    fn name_behind(&self, port: &Link, links: &[Link]) -> String {
        let is_sibling = |link: &&Link| link.peer_nsid.is_some() && link.peer_nsid == port.peer_nsid;
        let ports = Vec::from_iter(links.iter().filter(is_sibling).map(|link| &link.name));
        let mut records = self
            .0
            .select(|record| ports.contains(&&record.port) && !record.container.name.is_empty());
        records
            .pop()
            .map_or_else(|| port.name.clone(), |record| record.container.name)
    }
}
