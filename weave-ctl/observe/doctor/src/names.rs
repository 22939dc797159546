//! Names of peers in the output, and checks for names that are not unique.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::Report;
use weave_types::connection::ErrorKind;

use super::{CheckInput, Finding, FindingCode, Fix, list, seconds};

/// Nicknames of all peers that the report mentions.
pub(super) struct PeerNicknames {
    /// Nickname by peer name.
    nick: BTreeMap<String, String>,
    /// Peer names by nickname, for nicknames that several peers use.
    shared: BTreeMap<String, BTreeSet<String>>,
}

impl PeerNicknames {
    pub(super) fn new(report: &Report) -> Self {
        let peers = report.router.peers.iter().map(|p| (&p.name, &p.nick_name));
        let owners = report
            .ipam
            .iter()
            .flat_map(|ipam| &ipam.entries)
            .map(|entry| (&entry.peer, &entry.nickname));
        // Collect the router's nicknames last, so that they override the older ones in the ring.
        let mut nick: BTreeMap<String, String> = owners
            .chain(peers)
            .filter(|(_, nick)| !nick.is_empty())
            .map(|(name, nick)| (name.clone(), nick.clone()))
            .collect();

        // After a reboot, only the roster may know the nickname of an owner in the ring. The
        // roster's other hosts are skipped, as they may have been replaced under the same nickname.
        let entries = report.ipam.iter().flat_map(|ipam| &ipam.entries);
        let in_ring: BTreeSet<&String> = entries.map(|entry| &entry.peer).collect();
        for host in report.cluster.iter().flat_map(|cluster| &cluster.hosts) {
            if in_ring.contains(&host.name) && !host.nick_name.is_empty() {
                nick.entry(host.name.clone())
                    .or_insert_with(|| host.nick_name.clone());
            }
        }

        let mut shared: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (name, nick) in &nick {
            shared.entry(nick.clone()).or_default().insert(name.clone());
        }
        shared.retain(|_, names| names.len() > 1);

        Self { nick, shared }
    }

    /// Returns the name to show: the nickname, with the peer name if several peers have that
    /// nickname.
    pub(super) fn display(&self, name: &str) -> String {
        match self.nick.get(name) {
            Some(nick) if self.shared.contains_key(nick) => format!("{nick} ({name})"),
            Some(nick) => nick.clone(),
            None => name.to_owned(),
        }
    }

    /// Returns `nickname`, or the result of `display` for the peer `name` if the nickname is empty.
    pub(super) fn or_display(&self, nickname: &str, name: &str) -> String {
        match nickname {
            "" => self.display(name),
            _ => nickname.to_owned(),
        }
    }

    /// Returns a name for the peer that is safe and unambiguous as an argument of a command such as
    /// `rmpeer`.
    pub(super) fn argument(&self, name: &str) -> String {
        match self.nick.get(name).filter(|nick| {
            nick.chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        }) {
            Some(nick) if !self.shared.contains_key(nick) => nick.clone(),
            _ => name.to_owned(),
        }
    }
}

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    name_collisions(view, &mut found);
    duplicate_nicknames(view, &mut found);
    short_id_conflicts(view, &mut found);
    found
}

/// Reports other peers that use this host's peer name.
fn name_collisions(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let router = &view.report.router;

    for collision in &router.collisions {
        let nick = match collision.nick_name.as_str() {
            "" => "another peer",
            nick => nick,
        };
        let at = match collision.address.as_str() {
            "" => String::new(),
            address => format!(" at {address}"),
        };
        let ago = seconds(collision.seconds_ago);
        let mut what = format!("{nick}{at} had the same peer name as this host {ago} ago");
        if !collision.outcome.is_empty() {
            what.push_str(&format!(": {}", collision.outcome));
        }

        found.push(if collision.resolves_itself {
            Finding::note(FindingCode::NameCollision, what)
                .why("the hosts are clones of each other; nothing needs to be done")
        } else if view.report.cluster.is_some() {
            Finding::problem(FindingCode::NameCollision, what)
                .why("two hosts with one key disconnect each other; this finding stays for ten minutes after the last collision")
                .run("weave hosts, on both, says which one is the clone")
        } else {
            name_collision(what)
        });
    }

    for (connection, attempt) in router.attempts() {
        if attempt.code != ErrorKind::NameCollision || !router.collisions.is_empty() {
            continue;
        }

        let mut finding = name_collision(format!("{}: {}", connection.address, attempt.error));
        if attempt.retry_seconds.is_none()
            && let Some(target) = view.target(&connection.address)
        {
            finding = finding.fix(Fix::Reconnect { target });
        }
        found.push(finding);
    }
}

/// Reports nicknames that several peers use.
fn duplicate_nicknames(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    for (nick, names) in &view.names.shared {
        // Don't count revoked hosts: a host that joins again reuses its old nickname.
        let count = names.iter().filter(|name| !view.is_revoked(name)).count();
        if count < 2 {
            continue;
        }

        let names = list(&names.iter().cloned().collect::<Vec<_>>());
        let what = format!("the nickname {nick} belongs to {count} peers: {names}");
        let finding = Finding::warning(FindingCode::DuplicateNickname, what);

        found.push(match view.report.cluster {
            Some(_) => finding
                .why("commands that are given this nickname ask for a key instead")
                .run("weave revoke KEY, on an admin, if 'weave hosts' shows that one of them is gone")
                .run("otherwise, on all of these hosts but one: 'weave reset', and 'weave join --nickname OTHER' with a new token"),
            None => finding
                .why("a command that is given this nickname may affect the wrong peer")
                .run("weave options set --nickname OTHER, on all of these hosts but one")
                .run("until then, give 'weave rmpeer' the internal name, as listed above"),
        });
    }
}

/// Reports peers that have the same short ID, which identifies a peer on the fast path.
fn short_id_conflicts(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let router = &view.report.router;
    let mut ids: BTreeMap<u16, Vec<String>> = BTreeMap::new();
    // Zero is skipped, because the report also uses it for peers without a short ID.
    for peer in router.peers.iter().filter(|peer| peer.short_id != 0) {
        let name = view.names.display(&peer.name);
        ids.entry(peer.short_id).or_default().push(name);
    }

    for (id, peers) in ids.into_iter().filter(|(_, peers)| peers.len() > 1) {
        let what = format!("{} have the same short ID {id}", list(&peers));
        found.push(
            Finding::warning(FindingCode::ShortIdConflict, what)
                .why("traffic on the fast path may reach the wrong host")
                .run("wait a few seconds until one of them chooses another ID; if the conflict persists, restart one of them")
                .temporary(),
        );
    }
}

fn name_collision(what: String) -> Finding {
    Finding::problem(FindingCode::NameCollision, what)
        .why("two peers with the same name cannot connect to each other")
        .run("on one of the two hosts, which may be a clone of the other: weave reset --force && weave launch --name NEW_NAME --password-file FILE ...")
}
