//! Reduces the findings of all hosts to their causes, for `weave doctor --all`. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;
use weave_doctor::{FindingCode, subjects_overlap};

use crate::merge::some_of;
use crate::messages::{ClusterView, Finding, Host};

/// Longest chain of causes that is followed. Other hosts supply the links, which might form a
/// cycle.
const MAX_DEPTH: usize = 8;
/// Most duplicate addresses that are reported. They usually have one cause.
const MAX_DUPLICATES: usize = 5;

/// Finding that follows from no other.
#[derive(Debug, Serialize)]
pub struct RootCause {
    #[serde(flatten)]
    pub finding: Finding,
    /// Nicknames of the hosts that report it. The text is that of the first.
    pub hosts: Vec<String>,
    /// IDs of the findings that follow from it, each with the hosts that report it.
    pub effects: BTreeMap<String, BTreeSet<String>>,
}

type Reported<'a> = (&'a Host, &'a Finding);

impl ClusterView {
    /// Returns each cause once, the worst first.
    #[must_use]
    pub fn causes(&self) -> Vec<RootCause> {
        let mut causes = BTreeMap::new();
        for host in &self.hosts {
            for finding in &host.findings {
                let chain =
                    std::iter::successors(Some((host, finding)), |effect| self.cause_of(*effect));
                let (origin, root) = chain.take(MAX_DEPTH).last().unwrap_or((host, finding));

                // Descriptions of the same subject differ in ages and counts.
                let is_shared = !root.subjects.is_empty()
                    || root.code().is_some_and(FindingCode::is_cluster_wide);
                let description = (!is_shared).then_some(&root.what);
                let other_end = root
                    .code()
                    .is_some_and(FindingCode::is_mutual)
                    .then_some(&origin.peer);
                let subjects = root.shared_cause.is_empty().then_some(&root.subjects);
                let key = (
                    root.severity(),
                    &root.id,
                    &root.shared_cause,
                    subjects,
                    other_end,
                    description,
                );

                let cause = causes.entry(key).or_insert_with(|| RootCause {
                    finding: root.clone(),
                    hosts: vec![origin.name.clone()],
                    effects: BTreeMap::new(),
                });
                if finding.id != root.id {
                    cause
                        .effects
                        .entry(finding.id.clone())
                        .or_default()
                        .insert(host.name.clone());
                } else if !cause.hosts.contains(&host.name) {
                    cause.hosts.push(host.name.clone());
                }
            }
        }

        let mut causes: Vec<_> = causes
            .into_values()
            .chain(self.differing_domains())
            .collect();
        if !causes
            .iter()
            .any(|cause| cause.finding.code() == Some(FindingCode::DuplicateAddress))
        {
            causes.extend(self.duplicate_addresses());
        }

        causes.sort_by_key(|cause| cause.finding.severity());
        causes
    }

    /// Compares the addresses of containers. A host by itself knows only those with names in
    /// WeaveDNS, which a swarm lacks.
    fn duplicate_addresses(&self) -> Vec<RootCause> {
        let mut users = BTreeMap::<IpAddr, BTreeMap<&str, &str>>::new();
        for host in &self.hosts {
            for address in host
                .containers
                .iter()
                .flat_map(|container| &container.addresses)
            {
                users
                    .entry(*address)
                    .or_default()
                    .insert(&host.peer, &host.name);
            }
        }
        users.retain(|_, hosts| hosts.len() > 1);

        users
            .into_iter()
            .take(MAX_DUPLICATES)
            .map(|(address, hosts)| RootCause {
                finding: Finding {
                    id: FindingCode::DuplicateAddress.to_string(),
                    severity: "problem".to_owned(),
                    what: format!("containers on several hosts have the same address {address}"),
                    why: "connections to the address reach either container".to_owned(),
                    run: vec![
                    "weave ls, to find the containers".to_owned(),
                    "create their Docker networks with different values of --subnet or --ip-range"
                        .to_owned(),
                ],
                    ..Finding::default()
                },
                hosts: hosts.into_values().map(str::to_owned).collect(),
                effects: BTreeMap::new(),
            })
            .collect()
    }

    /// Compares the DNS domains of the hosts, which no host can do by itself.
    fn differing_domains(&self) -> Option<RootCause> {
        let mut domains = BTreeMap::<String, Vec<String>>::new();
        for host in self.hosts.iter().filter(|host| !host.domain.is_empty()) {
            let domain = host.domain.trim_end_matches('.').to_ascii_lowercase();
            domains.entry(domain).or_default().push(host.name.clone());
        }
        if domains.len() < 2 {
            return None;
        }

        let groups = domains
            .iter()
            .map(|(domain, hosts)| format!("{domain} on {}", some_of(hosts)))
            .collect::<Vec<_>>()
            .join("; ");

        let finding = Finding {
            id: FindingCode::DnsDomainDiffers.to_string(),
            severity: "warning".to_owned(),
            what: format!("the hosts have different DNS domains: {groups}"),
            why: "containers cannot resolve the names in another host's domain".to_owned(),
            run: vec!["weave options set --dns-domain DOMAIN, on the hosts that differ".to_owned()],
            ..Finding::default()
        };

        Some(RootCause {
            finding,
            hosts: domains.into_values().flatten().collect(),
            effects: BTreeMap::new(),
        })
    }

    /// Returns the finding that explains this one, on the same host or on the peer that it is
    /// about.
    fn cause_of<'a>(&'a self, (host, effect): Reported<'a>) -> Option<Reported<'a>> {
        if let Some(cause) = host.findings.iter().find(|finding| {
            effect.follows_from.contains(&finding.id)
                && subjects_overlap(&finding.subjects, &effect.subjects)
        }) {
            return Some((host, cause));
        }

        let code = effect.code()?;
        let [subject] = effect.subjects.as_slice() else {
            return None;
        };
        let peer = self.hosts.iter().find(|peer| peer.peer == *subject)?;

        peer.findings
            .iter()
            .find(|&theirs| explains_on_peer((peer, theirs), (host, effect), code))
            .map(|cause| (peer, cause))
    }
}

/// Returns whether a finding on a peer explains the finding `effect`, with the code `code`, that
/// `host` has about that peer.
fn explains_on_peer(
    (peer, theirs): Reported<'_>,
    (host, effect): Reported<'_>,
    code: FindingCode,
) -> bool {
    if theirs.id != effect.id {
        let is_cause = theirs
            .code()
            .is_some_and(|cause| code.causes_on_peer().contains(&cause));
        let concerns_host = theirs.subjects.is_empty() || theirs.subjects.contains(&host.peer);
        return is_cause && concerns_host && theirs.severity() <= effect.severity();
    }

    // The fault is more likely at a host that has it with several peers. Names break the tie.
    let is_preferred = theirs.subjects.len() > 1 || peer.peer < host.peer;
    code.is_mutual() && theirs.subjects.contains(&host.peer) && is_preferred
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Container;

    /// Returns the causes for hosts with one finding each: name, ID, and subjects.
    fn causes(hosts: &[(&str, &str, &str)]) -> Vec<String> {
        let mut view = ClusterView::default();
        for &(name, id, subjects) in hosts {
            let finding = Finding {
                id: id.to_owned(),
                what: format!("as {name} puts it"),
                subjects: subjects.split_whitespace().map(str::to_owned).collect(),
                ..Finding::default()
            };
            view.hosts.push(Host {
                name: name.to_owned(),
                peer: name.to_owned(),
                findings: vec![finding],
                ..Host::default()
            });
        }
        let line = |cause: &RootCause| format!("{} on {}", cause.finding.id, cause.hosts.join(" "));
        view.causes().iter().map(line).collect()
    }

    #[test]
    fn duplicate_addresses_are_found_without_names() {
        let mut view = ClusterView::default();
        for (name, last) in [("a", 2), ("b", 3), ("c", 2)] {
            let container = Container {
                addresses: vec![IpAddr::from([10, 0, 1, last])],
                ..Container::default()
            };
            view.hosts.push(Host {
                name: name.to_owned(),
                peer: name.to_owned(),
                containers: vec![container],
                ..Host::default()
            });
        }
        let found = view.causes();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].hosts, ["a", "c"]);
        view.hosts[0].findings.push(found[0].finding.clone());
        assert_eq!(view.causes().len(), 1);
    }

    #[test]
    fn differing_domains_are_reported() {
        let count = |domains: [&str; 3]| {
            let hosts = domains.map(|domain| Host {
                domain: domain.to_owned(),
                ..Host::default()
            });
            let view = ClusterView {
                hosts: hosts.into(),
                ..ClusterView::default()
            };
            view.causes().len()
        };
        assert_eq!(count(["weave.local.", "Weave.Local.", ""]), 0);
        assert_eq!(count(["weave.local.", "weave.local.", "other."]), 1);
    }

    #[test]
    fn a_shared_cause_is_reported_once() {
        let mut view = ClusterView::default();
        for (subject, cause) in [("a", "no ESP"), ("b", "no ESP"), ("c", "not offered")] {
            let finding = Finding {
                id: FindingCode::OnSleeve.to_string(),
                subjects: vec![subject.to_owned()],
                shared_cause: cause.to_owned(),
                ..Finding::default()
            };
            view.hosts.push(Host {
                findings: vec![finding],
                ..Host::default()
            });
        }
        assert_eq!(view.causes().len(), 2);
    }

    #[test]
    fn one_cause_is_reported_once() {
        assert_eq!(
            causes(&[("a", "mtu-differs", ""), ("b", "mtu-differs", "")]),
            ["mtu-differs on a b"]
        );
        let stuck = "stuck-on-sleeve";
        assert_eq!(
            causes(&[("a", stuck, "b"), ("b", stuck, "a")]),
            ["stuck-on-sleeve on a b"]
        );
        assert_eq!(
            causes(&[("a", stuck, "c"), ("b", stuck, "c"), ("c", stuck, "a b")]),
            ["stuck-on-sleeve on c a b"]
        );
        assert_eq!(
            causes(&[("a", "on-sleeve", "b"), ("b", "no-fast-path", "")]),
            ["no-fast-path on b"]
        );
        assert_eq!(
            causes(&[
                ("a", "owner-unreachable", "x"),
                ("b", "owner-unreachable", "x")
            ])
            .len(),
            1
        );
    }

    #[test]
    fn findings_about_different_things_stay_apart() {
        assert_eq!(
            causes(&[("a", "path-broken", "c"), ("b", "path-broken", "c")]).len(),
            2
        );
        assert_eq!(
            causes(&[
                ("a", "owner-unreachable", "x"),
                ("b", "owner-unreachable", "y")
            ])
            .len(),
            2
        );
        assert_eq!(
            causes(&[("a", "on-sleeve", "b c"), ("b", "no-fast-path", "")]).len(),
            2
        );
        assert_eq!(
            causes(&[("a", "path-broken", "c"), ("b", "path-broken", "a")]).len(),
            2
        );
        assert_eq!(
            causes(&[("a", "disk-full", ""), ("b", "disk-full", "")]).len(),
            2
        );
    }
}
