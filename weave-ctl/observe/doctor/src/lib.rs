//! Checks behind `weave-ctl doctor`: they find problems on a host and in its cluster, and suggest
//! what to do.
//!
//! Each check is a pure function from the daemon's report and the state of the host to a list of
//! findings; there is one file for each kind of check.

mod clocks;
mod code;
mod connections;
mod containers;
mod daemon;
mod dns_port;
pub mod facts;
pub(crate) mod finding;
mod host;
mod hosts;
mod ipv6;
pub mod joining;
mod limits;
mod maps;
mod mtu;
mod names;
mod networks;
mod overlays;
mod policy;
mod ring;
mod space;
mod stale_addresses;
#[cfg(test)]
mod tests;
pub mod text;
mod topology;
mod traffic;
mod versions;
mod volumes;

use std::collections::BTreeMap;

pub use code::FindingCode;
pub use facts::HostFacts;
pub use finding::{Finding, Fix, Severity, link_causes, subjects_overlap};
pub use host::missing_container_dns;
use names::PeerNicknames;
use weave_api_types::hosts::Role;
use weave_api_types::{RemotePeerStatus, Report};

/// Input of the checks of a running daemon.
struct CheckInput<'a> {
    report: &'a Report,
    facts: &'a HostFacts,
    names: PeerNicknames,
    /// Roles in the roster, by peer name. A name can have several roles, because a member may reuse
    /// the name of a revoked host.
    roles: BTreeMap<&'a str, Vec<Role>>,
}

impl<'a> CheckInput<'a> {
    fn new(report: &'a Report, facts: &'a HostFacts) -> Self {
        let names = PeerNicknames::new(report);
        let mut roles = BTreeMap::<_, Vec<_>>::new();
        for host in report.cluster.iter().flat_map(|cluster| &cluster.hosts) {
            roles.entry(host.name.as_str()).or_default().push(host.role);
        }

        Self {
            report,
            facts,
            names,
            roles,
        }
    }

    /// Peers at the other end of this host's connections.
    fn remotes(&self) -> impl Iterator<Item = &'a RemotePeerStatus> + use<'a> {
        self.report.router.remotes().map(|(_, remote)| remote)
    }
}

/// Runs all checks and returns the findings, the most severe first. Without a report (no daemon)
/// only the host is checked.
#[must_use]
pub fn findings(report: Option<&Report>, facts: &HostFacts) -> Vec<Finding> {
    let mut found = daemon::check(report, facts);
    found.extend(host::check(report, facts));
    found.extend(host::unchecked(facts));

    if let Some(report) = report {
        let view = CheckInput::new(report, facts);
        for check in [
            hosts::check,
            ring::check,
            space::check,
            names::check,
            networks::check,
            connections::check,
            overlays::check,
            topology::check,
            clocks::check,
            mtu::check,
            ipv6::check,
            maps::check,
            limits::check,
            policy::check,
            traffic::check,
            versions::check,
            volumes::check,
            containers::check,
            stale_addresses::check,
            dns_port::check,
        ] {
            found.extend(check(&view));
            // If this host is excluded from the cluster, all later findings would follow from that,
            // and give the wrong advice.
            if matches!(&report.cluster, Some(cluster) if cluster.exclusion.is_some()) {
                break;
            }
        }
    }

    found.sort_by_key(|finding| finding.severity);
    link_causes(&mut found);
    found
}

/// Returns the problems and warnings that `weave status` shows. These are the `findings` that can
/// be derived from the report alone and are not temporary. Sharing the checks ensures that `doctor`
/// reports every problem that `status` shows.
#[must_use]
pub fn problems(report: &Report) -> Vec<String> {
    lasting_findings(report, HostFacts::default())
        .map(|finding| finding.what)
        .collect()
}

/// Like `problems`, but returns each finding's code too, and appends its first remedy to the text.
/// `known` contains any facts about the host that the caller already has.
pub fn lasting(report: &Report, known: HostFacts) -> impl Iterator<Item = (&'static str, String)> {
    lasting_findings(report, known).map(|finding| match finding.run.first() {
        Some(remedy) => (
            finding.id.into(),
            format!("{}. To do: {remedy}", finding.what),
        ),
        None => (finding.id.into(), finding.what),
    })
}

/// As [`lasting`], but returns the whole findings.
pub fn lasting_findings(report: &Report, known: HostFacts) -> impl Iterator<Item = Finding> {
    let facts = HostFacts {
        version: report.version.clone(),
        ..known
    };

    // Report nothing for a Weave Net daemon, which is recognised by its missing `process` section.
    let mut found = report
        .process
        .as_ref()
        .map(|_| findings(Some(report), &facts))
        .unwrap_or_default();

    found.retain(|finding| finding.severity != Severity::Note && !finding.temporary);
    link_causes(&mut found);
    found.into_iter()
}

/// Joins the first five items and counts the rest: `a, b, c, d, e and 3 more`.
fn list(items: &[String]) -> String {
    const SHOWN: usize = 5;
    match items.split_at_checked(SHOWN) {
        None | Some((_, [])) => items.join(", "),
        Some((shown, more)) => format!("{} and {} more", shown.join(", "), more.len()),
    }
}

/// Formats a duration in a suitable unit.
fn seconds(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7199 => format!("{} min", seconds / 60),
        7200..=172_799 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86400),
    }
}
