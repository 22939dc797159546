//! Reduces the findings of all hosts to their root causes, for `weave doctor --all`. One fault
//! often produces findings on many hosts. `ClusterView::causes` follows each finding to the one
//! that explains it, and merges those into one `RootCause` each. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;
use weave_doctor::{FindingCode, Severity, subjects_overlap};

use crate::merge::some_of;
use crate::messages::{ClusterView, Finding, Host};

/// Maximum length of a chain of causes. The links come from other hosts and could form a cycle, so
/// following them needs a limit.
const MAX_DEPTH: usize = 8;
/// Maximum number of duplicate addresses that are reported. They usually all have the same cause.
const MAX_DUPLICATES: usize = 5;

/// Finding that is not caused by any other finding.
#[derive(Debug, Serialize)]
pub struct RootCause {
    #[serde(flatten)]
    pub finding: Finding,
    /// Nicknames of the hosts that report the finding. Its text comes from the first of them.
    pub hosts: Vec<String>,
    /// IDs of the findings that this one causes, each with the hosts that report it.
    pub effects: BTreeMap<String, BTreeSet<String>>,
}

/// A finding, and the host that reports it.
#[derive(Clone, Copy)]
struct Reported<'a> {
    host: &'a Host,
    finding: &'a Finding,
}

/// Identity of a root cause. Findings with equal keys are merged.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CauseKey<'a> {
    severity: Severity,
    id: &'a str,
    shared_cause: &'a str,
    subjects: Option<&'a Vec<String>>,
    /// The reporting peer, if the finding is about a pair of hosts.
    other_end: Option<&'a String>,
    description: Option<&'a String>,
}

impl<'a> Reported<'a> {
    fn key(self) -> CauseKey<'a> {
        let Self { host, finding } = self;
        // Findings about the same subject are worded differently on each host (ages, counts), so
        // only compare the text of findings that concern just the reporting host.
        let is_shared = !finding.subjects.is_empty()
            || finding.code().is_some_and(FindingCode::is_cluster_wide);
        let is_mutual = finding.code().is_some_and(FindingCode::is_mutual);

        CauseKey {
            severity: finding.severity(),
            id: &finding.id,
            shared_cause: &finding.shared_cause,
            subjects: finding.shared_cause.is_empty().then_some(&finding.subjects),
            other_end: is_mutual.then_some(&host.peer),
            description: (!is_shared).then_some(&finding.what),
        }
    }
}

impl ClusterView {
    /// Returns each cause once, the worst first.
    #[must_use]
    pub fn causes(&self) -> Vec<RootCause> {
        let mut causes = BTreeMap::new();
        for host in &self.hosts {
            for finding in &host.findings {
                let reported = Reported { host, finding };
                let chain = std::iter::successors(Some(reported), |effect| self.cause_of(*effect));
                let root = chain.take(MAX_DEPTH).last().unwrap_or(reported);

                let cause = causes.entry(root.key()).or_insert_with(|| RootCause {
                    finding: root.finding.clone(),
                    hosts: vec![root.host.name.clone()],
                    effects: BTreeMap::new(),
                });
                if finding.id != root.finding.id {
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

    /// Finds addresses that containers on several hosts have. A single host can only detect this
    /// for containers with names in WeaveDNS, and the containers of a Docker swarm have none.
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
    fn cause_of<'a>(&'a self, reported: Reported<'a>) -> Option<Reported<'a>> {
        let Reported {
            host,
            finding: effect,
        } = reported;
        if let Some(cause) = host.findings.iter().find(|finding| {
            effect.follows_from.contains(&finding.id)
                && subjects_overlap(&finding.subjects, &effect.subjects)
        }) {
            return Some(Reported {
                host,
                finding: cause,
            });
        }

        let code = effect.code()?;
        let [subject] = effect.subjects.as_slice() else {
            return None;
        };
        let peer = self.hosts.iter().find(|peer| peer.peer == *subject)?;

        peer.findings
            .iter()
            .map(|finding| Reported {
                host: peer,
                finding,
            })
            .find(|candidate| explains_on_peer(*candidate, reported, code))
    }
}

/// Returns whether `candidate`, a finding on a peer, explains `reported`, which is another host's
/// finding about that peer. `code` is the code of `reported`.
fn explains_on_peer(candidate: Reported<'_>, reported: Reported<'_>, code: FindingCode) -> bool {
    let Reported {
        host: peer,
        finding: theirs,
    } = candidate;
    let Reported {
        host,
        finding: effect,
    } = reported;

    if theirs.id != effect.id {
        let is_cause = theirs
            .code()
            .is_some_and(|cause| code.causes_on_peer().contains(&cause));
        let concerns_host = theirs.subjects.is_empty() || theirs.subjects.contains(&host.peer);
        return is_cause && concerns_host && theirs.severity() <= effect.severity();
    }

    // Both hosts report the same problem about each other. Blame the peer if it has the problem
    // with several hosts, and otherwise whichever has the lower name.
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

        view.causes()
            .iter()
            .map(|cause| format!("{} on {}", cause.finding.id, cause.hosts.join(" ")))
            .collect()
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
