//! Checks of the address ring (the table of which peer owns which addresses): conflicts,
//! unreachable owners, and a first division of the range that is still pending.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::hosts::Role;
use weave_api_types::{Ipam, Paxos};
use weave_ipam::operations::EXPOSE;

use super::{CheckInput, Finding, FindingCode, Fix, list, seconds};

/// Advice for a host that should be reachable.
const BRING_BACK: &str = "if weave runs there, allow TCP connections to it in the firewalls, or give its new address to 'weave connect'";

/// First advice for a host without any connection, which may itself be at fault.
pub(super) const CHECK_THIS_HOST: &str = "check this host first: its network and firewall, 'host' and 'port' in 'weave options', and the errors in 'weave status connections'";

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(ipam) = &view.report.ipam {
        conflicts(view, ipam, &mut found);
        lost_addresses(view, ipam, &mut found);
        // A host whose allocation is paused may have an outdated ring, so don't report missing
        // owners. Another finding explains the pause and what to do about it.
        if !ipam.withheld {
            unreachable_owners(view, ipam, &mut found);
        }
        found.extend(ipam.paxos.as_ref().map(consensus));
    }
    found
}

fn conflicts(view: &CheckInput<'_>, ipam: &Ipam, found: &mut Vec<Finding>) {
    let adopt = ring_to_adopt(view, ipam);
    for conflict in &ipam.conflicts {
        let nick = view.names.or_display(&conflict.nickname, &conflict.peer);
        let time = seconds(conflict.since_seconds);
        let what = format!("with {nick} for {time}: {}", conflict.text);
        let finding = Finding::problem(FindingCode::RingConflict, what)
            .about([&conflict.peer])
            .why(
                "the two sides allocate addresses independently, so two containers may get the same address",
            );

        found.push(match adopt {
            _ if conflict.ranges_differ => finding.run(conflict.remedy.clone()),
            Some(peer) if peer == conflict.peer => {
                let peer = peer.to_owned();
                finding
                    .run("weave-ctl doctor --fix, here")
                    .fix(Fix::Adopt { peer })
            }
            // Offer no fix here: the finding about the peer to adopt has one, which solves this
            // too.
            Some(_) => finding,
            None if view.is_weave_net(&conflict.peer) => finding
                .run(format!(
                    "on {nick}, which runs Weave Net 2: weave reset, then launch it again with its password and options"
                ))
                .run(format!(
                    "or, on each host of this side, to adopt the other ring and keep the addresses in use: \
                    curl -d '{{\"peer\":\"{}\"}}' --unix-socket /run/weave/control.sock weave/v1/ipam/adopt",
                    conflict.peer
                )),
            None => finding.run(format!("weave-ctl doctor --fix, on {nick}")),
        });
    }
}

/// Reports addresses that another peer took over while this host was away.
fn lost_addresses(view: &CheckInput<'_>, ipam: &Ipam, found: &mut Vec<Finding>) {
    for lost in &ipam.lost {
        let address = &lost.address;
        // For addresses from Docker's plugin, `ident` is just the address itself. Look up the
        // container that has the address to get a useful name.
        let holder = address
            .parse()
            .ok()
            .and_then(|ip| view.facts.owners.get(&ip));
        let ident = holder.map_or(&lost.ident, |holder| &holder.name);

        let owner = format!("{}({})", lost.peer, lost.nickname);
        let what = match lost.their_ident.as_str() {
            _ if lost.is_disconnected => {
                format!("{ident} is disconnected: its address {address} belongs to {owner} now")
            }
            "" => format!("{address} of {ident} belongs to {owner} now, and is in use there"),
            theirs => {
                format!("{address} is in use twice: by {ident} here, and by {theirs} on {owner}")
            }
        };

        let mut finding =
            Finding::problem(FindingCode::AddressLost, what).why(if lost.is_disconnected {
                "the address was given away while this host was absent"
            } else {
                "two containers have the same address"
            });
        if !ipam.conflicts.is_empty() {
            finding = finding.run("fix the finding 'ring-conflict' first");
        }

        found.push(finding.run(match ident.as_str() {
            EXPOSE => "weave hide && weave expose".to_owned(),
            _ if holder.is_some_and(|holder| holder.needs_restart) => {
                format!(
                    "restart the container, which gives it a new address: docker restart {ident}"
                )
            }
            _ => format!("weave detach {ident} && weave attach {ident}"),
        }));
    }
}

impl CheckInput<'_> {
    /// Returns the advice for removing a host permanently. It stresses that the host must be gone,
    /// because removing a host that is still running leads to duplicate addresses.
    pub(super) fn removal(&self, peer: &str) -> String {
        let name = self.names.argument(peer);
        let Some(cluster) = &self.report.cluster else {
            return format!("weave rmpeer {name}, on exactly one host, if it is gone for good");
        };

        let admins = cluster
            .hosts
            .iter()
            .filter(|host| host.role == Role::Admin && host.name != peer);
        match admins.min_by_key(|host| host.last_seen_seconds.unwrap_or(u64::MAX)) {
            Some(admin) => format!(
                "weave revoke {name}, on {}, if it is gone for good",
                admin.nick_name
            ),
            None => format!(
                "if {name}, the only admin, is gone for good: restore its backup, or run 'weave recover' with the recovery key, and then 'weave revoke {name}'"
            ),
        }
    }

    /// As [`Self::removal`], for the first few of these hosts.
    pub(super) fn removals<'a>(&self, peers: impl Iterator<Item = &'a str>) -> Vec<String> {
        const MAX_STEPS: usize = 3;

        peers
            .take(MAX_STEPS)
            .map(|peer| self.removal(peer))
            .collect()
    }

    /// Lists the first few of these peers by the names that users know.
    fn list_peers<'a>(&self, peers: impl IntoIterator<Item = &'a str>) -> String {
        let names: Vec<_> = peers
            .into_iter()
            .map(|peer| self.names.display(peer))
            .collect();
        list(&names)
    }

    /// Returns whether this neighbour is a Weave Net peer.
    fn is_weave_net(&self, peer: &str) -> bool {
        self.remotes()
            .any(|remote| remote.name == peer && remote.implementation.is_none())
    }
}

/// Returns the peer whose ring this host should adopt, if any. The side with fewer peers adopts the
/// other ring. In a tie, this host adopts if the other peer has the lower name, or runs Weave Net,
/// which cannot adopt a ring.
fn ring_to_adopt<'a>(view: &CheckInput<'_>, ipam: &'a Ipam) -> Option<&'a str> {
    let conflicting: BTreeSet<&str> = ipam
        .conflicts
        .iter()
        .filter(|conflict| !conflict.ranges_differ)
        .map(|conflict| conflict.peer.as_str())
        .collect();
    let first = *conflicting.first()?;

    let names = view.remotes().map(|remote| remote.name.as_str());
    let ours = 1 + names.filter(|name| !conflicting.contains(name)).count();
    let this_side_yields = match conflicting.len().cmp(&ours) {
        Ordering::Less => false,
        Ordering::Greater => true,
        Ordering::Equal => view.is_weave_net(first) || view.report.router.name.as_str() > first,
    };
    this_side_yields.then_some(first)
}

/// Part of the allocation range that belongs to one unreachable peer.
#[derive(Default)]
struct UnreachableSpace {
    /// Number of addresses.
    size: u64,
    /// Time for which the peer has been unreachable, in seconds, if known.
    since: Option<u64>,
}

/// Reports peers that own addresses but can't be reached.
fn unreachable_owners(view: &CheckInput<'_>, ipam: &Ipam, found: &mut Vec<Finding>) {
    let mut unreachable: BTreeMap<&str, UnreachableSpace> = BTreeMap::new();
    for entry in ipam.entries.iter().filter(|entry| !entry.is_known_peer) {
        let space = unreachable.entry(&entry.peer).or_default();
        space.size += entry.size;
        space.since = space.since.max(entry.unreachable_seconds);
    }

    let expected: Vec<&str> = unreachable
        .extract_if(.., |name, _| view.may_be_absent(name))
        .map(|(name, _)| name)
        .collect();
    expected_absences(view, expected, found);
    if !unreachable.is_empty() {
        unexpected_absences(view, ipam, unreachable, found);
    }
}

/// Adds notes about owners that are absent because they are revoked or ephemeral.
fn expected_absences(view: &CheckInput<'_>, owners: Vec<&str>, found: &mut Vec<Finding>) {
    let (revoked, ephemeral): (Vec<&str>, Vec<&str>) =
        owners.into_iter().partition(|name| view.is_revoked(name));

    if !revoked.is_empty() {
        let what = format!(
            "revoked hosts still own addresses: {}",
            view.list_peers(revoked)
        );
        found.push(
            Finding::note(FindingCode::OwnerRemoved, what)
                .why("they are taken over about 15 s after all other hosts are reachable at the same time")
                .run("if another host is gone for good: weave revoke NAME"),
        );
    }

    if !ephemeral.is_empty() {
        let what = format!("ephemeral hosts are absent: {}", view.list_peers(ephemeral));
        let why = "the admin that has invited them removes them when their absence has lasted long enough";
        let run = "if that admin is gone for good, revoke it: weave revoke NAME";
        found.push(
            Finding::note(FindingCode::OwnerRemoved, what)
                .why(why)
                .run(run),
        );
    }
}

/// Reports owners that should be reachable. They share one finding if this host reaches no owner or
/// has no connection at all, and otherwise get one each.
fn unexpected_absences(
    view: &CheckInput<'_>,
    ipam: &Ipam,
    unreachable: BTreeMap<&str, UnreachableSpace>,
    found: &mut Vec<Finding>,
) {
    let is_isolated = !view.report.router.has_connection();
    let total = ipam.range_num_ips.max(1);
    if unreachable.len() == owner_count(ipam) {
        let names = view.list_peers(unreachable.keys().copied());
        let what = format!("all addresses belong to peers that cannot be reached: {names}");
        let mut finding = Finding::problem(FindingCode::AllOwnersUnreachable, what)
            .why("no addresses can be allocated on this host");
        let connect = "weave connect ADDRESS, if one of them is running";
        if is_isolated {
            finding = finding.run(CHECK_THIS_HOST);
        }

        finding = finding.run(connect);
        finding
            .run
            .extend(view.removals(unreachable.keys().copied()));
        found.push(finding);
        return;
    }

    // An isolated host cannot tell whether it or the others are at fault.
    if is_isolated {
        let names = view.list_peers(unreachable.keys().copied());
        let what = format!("this host has no connection, and so reaches none of {names}");
        let mut finding = Finding::problem(FindingCode::OwnerUnreachable, what)
            .about(unreachable.keys())
            .why("they may be running: the fault can be on this host, and hosts behind NAT may need one with an open port to find each other, or to relay")
            .run(CHECK_THIS_HOST)
            .run("weave launch --resume, on a host on which weave has stopped")
            .run(BRING_BACK);
        finding
            .run
            .extend(view.removals(unreachable.keys().copied()));

        return found.push(finding);
    }

    for (name, UnreachableSpace { size, since }) in unreachable {
        let since = since
            .map(|s| format!(" for {}", seconds(s)))
            .unwrap_or_default();
        let shown = view.names.display(name);
        let percent = size as f64 * 100.0 / total as f64;
        let what = format!(
            "{shown} has been unreachable{since}, and owns {size} addresses ({percent:.1}% of the range)"
        );

        found.push(
            Finding::warning(FindingCode::OwnerUnreachable, what)
                .about([name])
                .why("other hosts cannot use these addresses until the peer returns or is removed")
                .run(format!(
                    "weave launch --resume, on {shown}, if weave has stopped there"
                ))
                .run(BRING_BACK)
                .run(view.removal(name)),
        );
    }
}

fn owner_count(ipam: &Ipam) -> usize {
    let owners: BTreeSet<&str> = ipam
        .entries
        .iter()
        .map(|entry| entry.peer.as_str())
        .collect();
    owners.len()
}

fn consensus(paxos: &Paxos) -> Finding {
    let quorum = paxos.quorum;
    let known = paxos.known_nodes;
    let undivided = "the address range is not divided yet";
    let finding = if !paxos.elector {
        let what = format!("{undivided}, and this host cannot divide it because it is an observer");
        Finding::warning(FindingCode::NoRing, what)
            .why("no addresses can be allocated on any host")
            .run("connect this host to one that was launched without --ipalloc-init observer")
    } else if known < quorum {
        let what = format!("{undivided}: {quorum} peers must agree, and {known} are known");
        Finding::problem(FindingCode::NoQuorum, what)
            .why("no addresses can be allocated until enough peers are connected")
            .run("start or connect the missing peers (weave status connections shows why a connection fails)")
            .run("or, if the cluster is smaller: weave options set --ipalloc-init consensus=COUNT, with the real number of hosts")
    } else {
        let what = format!("{known} peers are negotiating how to divide the address range");
        Finding::note(FindingCode::Voting, what)
            .why("no addresses can be allocated until they agree")
    };

    finding.temporary()
}
