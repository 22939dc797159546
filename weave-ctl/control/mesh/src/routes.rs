//! Routing tables, computed from the topology (wire.md 4.4).
//!
//! `Routes` stores the next hop towards each peer and this peer's position in each broadcast tree.
//! Gossip and data frames have separate tables, because data frames use only connections that are
//! established at both ends.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use weave_types::name::PeerName;

use super::peers::TopologyTable;

/// Selection of the connections used for routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Edges {
    /// Established at both ends: for data frames.
    Established,
    /// Connections that the sending end reports, established or not. Used for gossip. With host
    /// keys, the other end must report the connection too.
    All,
}

/// Position of this peer in the broadcast tree of another peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct BroadcastTree {
    /// Neighbour that forwards the broadcasts to this peer; `None` at the root, or if no neighbour
    /// does. Broadcasts from any other neighbour are dropped, because that neighbour has a
    /// different view of the topology and frames could loop (wire.md 12.13).
    pub from: Option<PeerName>,
    /// Neighbours to which this peer forwards the broadcasts.
    pub to: Vec<PeerName>,
}

/// Adjacency lists of all peers, indexed by peer number. All lists are concatenated in `list`, and
/// `ends` marks where each one ends. With hundreds of peers, allocating a vector per peer would
/// cost more than the searches.
#[derive(Debug, Default)]
struct PeerGraph {
    list: Vec<u32>,
    ends: Vec<usize>,
}

impl PeerGraph {
    /// Ends the list of the current peer.
    fn close(&mut self) {
        self.ends.push(self.list.len());
    }

    /// Returns the graph of the edges for whose two ends `keep` returns true.
    fn filtered(&self, keep: impl Fn(u32, u32) -> bool) -> Self {
        let mut graph = Self::default();
        for from in 0..self.len() as u32 {
            let kept = self.neighbours(from).iter().filter(|to| keep(from, **to));
            graph.list.extend(kept);
            graph.close();
        }
        graph
    }

    /// Number of peers.
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn has_edge(&self, from: u32, to: u32) -> bool {
        self.neighbours(from).binary_search(&to).is_ok()
    }

    fn neighbours(&self, peer_index: u32) -> &[u32] {
        let peer_index = peer_index as usize;
        let Some(&end) = self.ends.get(peer_index) else {
            return &[];
        };
        let start = self.ends[..peer_index].last().copied().unwrap_or(0);
        self.list.get(start..end).unwrap_or_default()
    }
}

/// First hop towards each peer, `None` if unreachable; the start leads to itself.
type Hops = Vec<Option<u32>>;

/// Position of this peer in the spanning tree that all floods of a partial mesh follow.
#[derive(Debug, Default)]
struct SharedTree {
    /// First hop along the tree towards each peer.
    hops: Hops,
    neighbours: Vec<PeerName>,
}

/// Routing tables of one peer for one state of the topology. Peers are numbered in the order of
/// their names, because that order decides between equal paths.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    names: Vec<PeerName>,
    /// UIDs of the peers' processes.
    uids: Vec<u64>,
    own: Option<u32>,
    established: PeerGraph,
    all: PeerGraph,
    unicast: Hops,
    unicast_all: Hops,
    weights: Vec<(PeerName, u32)>,
    cache: HashMap<(PeerName, Edges), BroadcastTree>,
    /// The tree of all floods; `None` in a full mesh, where each origin has its own.
    shared_tree: Option<SharedTree>,
}

impl Routes {
    /// Computes the tables of peer `own`.
    #[must_use]
    pub(crate) fn compute(peers: &TopologyTable, own: PeerName) -> Self {
        let names: Vec<PeerName> = peers.iter().map(|p| p.name).collect();

        let [mut all, mut claimed, mut on_demand] = <[PeerGraph; 3]>::default();
        for peer in peers.iter() {
            let mut at = 0;
            // Connections and names are both sorted, so one pass over the names finds all numbers.
            for link in &peer.connections {
                while names.get(at).is_some_and(|n| *n < link.name) {
                    at += 1;
                }
                if names.get(at) == Some(&link.name) {
                    all.list.push(at as u32);
                    if link.established {
                        claimed.list.push(at as u32);
                    }
                    if link.on_demand {
                        on_demand.list.push(at as u32);
                    }
                }
            }

            all.close();
            claimed.close();
            on_demand.close();
        }

        let established = claimed.filtered(|from, to| claimed.has_edge(to, from));
        let own = names.binary_search(&own).ok().map(|i| i as u32);
        if peers.is_locked() {
            // Ignore connections that only one end reports. A member could otherwise attract all
            // unicasts by claiming to be connected to every peer.
            let is_placeholder: Vec<bool> = peers.iter().map(|peer| peer.uid == 0).collect();
            all = all.filtered(|from, to| {
                let is_mutual = all.has_edge(to, from);
                is_mutual || Some(from) == own || is_placeholder[to as usize]
            });
        }

        let mut routes = Self {
            names,
            uids: peers.iter().map(|p| p.uid).collect(),
            own,
            established,
            all,
            ..Self::default()
        };
        if let Some(own) = own {
            routes.unicast = search(&routes.established, own, None).hops;
            routes.unicast_all = search(&routes.all, own, None).hops;
            routes.weights = routes.weigh();
            routes.shared_tree = peers.is_partial().then(|| routes.span(own, &on_demand));
        }

        routes
    }

    /// Computes the shared tree, whose root is the reachable peer with the lowest name.
    ///
    /// Floods get lost while the peers disagree about the tree, so it avoids the connections that
    /// come and go with traffic.
    fn span(&self, own: u32, on_demand: &PeerGraph) -> SharedTree {
        let root = self
            .unicast
            .iter()
            .position(Option::is_some)
            .unwrap_or_default();
        let parents = search_avoiding(&self.established, root as u32, on_demand);
        let tree = self.established.filtered(|from, to| {
            lookup(&parents, from) == Some(to) || lookup(&parents, to) == Some(from)
        });

        SharedTree {
            hops: search(&tree, own, None).hops,
            neighbours: tree
                .neighbours(own)
                .iter()
                .filter_map(|hop| self.name_of_hop(*hop))
                .collect(),
        }
    }

    /// Returns whether the tables are those of a partial mesh.
    #[must_use]
    pub(crate) fn is_partial(&self) -> bool {
        self.shared_tree.is_some()
    }

    /// Returns whether the connection with a neighbour is part of the shared tree.
    #[must_use]
    pub(crate) fn is_in_shared_tree(&self, neighbour: PeerName) -> bool {
        let shared = self.shared_tree.as_ref();
        shared.is_some_and(|tree| tree.neighbours.contains(&neighbour))
    }

    /// Returns each other reachable peer with the first hop that floods take towards it. In a full
    /// mesh, this is the same as the next hop for unicasts.
    pub(crate) fn flood_branches(&self) -> impl Iterator<Item = (PeerName, PeerName)> {
        let hops = self
            .shared_tree
            .as_ref()
            .map_or(&self.unicast, |tree| &tree.hops);
        self.names
            .iter()
            .zip(hops)
            .filter_map(|(to, hop)| Some((*to, self.name_of_hop((*hop)?)?)))
    }

    /// Returns the tree along which the data frames that a peer broadcasts travel.
    pub(crate) fn data_tree(&mut self, origin: PeerName) -> Option<BroadcastTree> {
        let Some(shared) = &self.shared_tree else {
            return self.tree(origin, Edges::Established).cloned();
        };

        let hop = (*shared.hops.get(self.names.binary_search(&origin).ok()?)?)?;
        let from = self.name_of_hop(hop);
        let to = shared.neighbours.iter().filter(|name| Some(**name) != from);
        Some(BroadcastTree {
            from,
            to: to.copied().collect(),
        })
    }

    /// Returns whether data frames take the same paths to the same processes in both tables.
    #[must_use]
    pub(crate) fn same_for_data(&self, other: &Self) -> bool {
        self.is_partial() == other.is_partial()
            && self.data_edges().eq(other.data_edges())
            && self.flood_branches().eq(other.flood_branches())
            && self.reachable_uids().eq(other.reachable_uids())
    }

    fn reachable_uids(&self) -> impl Iterator<Item = u64> {
        self.uids
            .iter()
            .zip(&self.unicast)
            .filter(|(_, hop)| hop.is_some())
            .map(|(uid, _)| *uid)
    }

    fn data_edges(&self) -> impl Iterator<Item = (Option<&PeerName>, Option<&PeerName>)> {
        (0..).zip(&self.names).flat_map(move |(number, from)| {
            let to = self.established.neighbours(number).iter();
            to.map(move |to| (Some(from), self.names.get(*to as usize)))
        })
    }

    /// Next hop towards a peer; `None` without a route, and for the local peer.
    #[must_use]
    pub(crate) fn next_hop(&self, to: PeerName, edges: Edges) -> Option<PeerName> {
        let hops = match edges {
            Edges::All => &self.unicast_all,
            Edges::Established => &self.unicast,
        };
        let to = self.names.binary_search(&to).ok()?;
        self.name_of_hop((*hops.get(to)?)?)
    }

    /// Returns the name of the peer with this number, or `None` for the local peer.
    fn name_of_hop(&self, hop: u32) -> Option<PeerName> {
        (Some(hop) != self.own).then_some(*self.names.get(hop as usize)?)
    }

    /// Unicast table for data frames: destination and next hop (`None` for the local peer).
    pub(crate) fn unicast(&self) -> impl Iterator<Item = (PeerName, Option<PeerName>)> {
        self.names
            .iter()
            .zip(&self.unicast)
            .filter_map(|(to, hop)| Some((*to, self.name_of_hop((*hop)?))))
    }

    /// Neighbours to which broadcasts of this originator are forwarded.
    pub(crate) fn broadcast(&mut self, origin: PeerName, edges: Edges) -> &[PeerName] {
        self.tree(origin, edges).map_or(&[], |tree| &tree.to)
    }

    /// Returns the broadcast tree of a peer, computed on first use; `None` for an unknown peer.
    fn tree(&mut self, origin: PeerName, edges: Edges) -> Option<&BroadcastTree> {
        let known = self.names.binary_search(&origin).ok().zip(self.own);
        // The cache contains known origins only, so it cannot grow beyond the table of peers.
        let (origin_number, own) = known?;

        let graph = match edges {
            Edges::All => &self.all,
            Edges::Established => &self.established,
        };

        let names = &self.names;
        let tree = self.cache.entry((origin, edges)).or_insert_with(|| {
            let found = search(graph, origin_number as u32, Some(own));
            let is_reached = found.hops.get(own as usize).is_some_and(Option::is_some);
            let list = if is_reached {
                graph.neighbours(own)
            } else {
                &[]
            };

            BroadcastTree {
                from: lookup(&found.parents, own)
                    .and_then(|parent| names.get(parent as usize).copied()),
                to: list
                    .iter()
                    .filter(|peer| found.hops.get(**peer as usize).is_some_and(Option::is_none))
                    .filter_map(|peer| names.get(*peer as usize).copied())
                    .collect(),
            }
        });
        Some(tree)
    }

    /// Broadcast trees for data frames, of all peers that can reach this one.
    pub(crate) fn broadcasts(&mut self) -> BTreeMap<PeerName, BroadcastTree> {
        let reachable: Vec<PeerName> = self.unicast().map(|(name, _)| name).collect();
        reachable
            .into_iter()
            .filter_map(|origin| Some((origin, self.data_tree(origin)?)))
            .collect()
    }

    /// Number of peers that gossip can reach, including this one. It determines the fan-out
    /// (wire.md 4.3).
    #[must_use]
    pub(crate) fn gossip_entries(&self) -> usize {
        self.unicast_all.iter().filter(|h| h.is_some()).count()
    }

    /// Neighbours with the number of peers behind each.
    #[must_use]
    pub(crate) fn weights(&self) -> &[(PeerName, u32)] {
        &self.weights
    }

    fn weigh(&self) -> Vec<(PeerName, u32)> {
        let mut counts = BTreeMap::new();
        let hops = self.unicast_all.iter().flatten();
        for name in hops.filter_map(|hop| self.name_of_hop(*hop)) {
            *counts.entry(name).or_insert(0) += 1;
        }
        counts.into_iter().collect()
    }
}

/// Returns the entry of a peer in a table of first hops or of predecessors.
fn lookup(table: &[Option<u32>], peer: u32) -> Option<u32> {
    table.get(peer as usize).copied().flatten()
}

/// Result of [`search`].
struct SearchResult {
    hops: Hops,
    /// Predecessor of each peer on its path.
    parents: Vec<Option<u32>>,
}

/// Breadth-first search from a peer, each level in order of names, until the stop peer is reached.
fn search(graph: &PeerGraph, from: u32, stop: Option<u32>) -> SearchResult {
    let mut hops: Hops = vec![None; graph.len()];
    if let Some(start) = hops.get_mut(from as usize) {
        *start = Some(from);
    }

    let mut level = vec![from];
    let mut reached = 1;
    let mut parents = vec![None; graph.len()];

    // In a full mesh, all peers are reached after the first level.
    'levels: while !level.is_empty() && reached < graph.len() {
        level.sort_unstable();
        for peer in std::mem::take(&mut level) {
            if stop == Some(peer) {
                break 'levels;
            }

            let via = lookup(&hops, peer);
            for neighbour in graph.neighbours(peer) {
                if let Some(hop @ None) = hops.get_mut(*neighbour as usize) {
                    *hop = if peer == from { Some(*neighbour) } else { via };
                    level.push(*neighbour);
                    reached += 1;
                    if let Some(parent) = parents.get_mut(*neighbour as usize) {
                        *parent = Some(peer);
                    }
                }
            }
        }
    }

    SearchResult { hops, parents }
}

/// Runs Dijkstra's algorithm from `root`, and returns the predecessor of each peer on its best
/// path. The best path uses the fewest edges of `avoided` (in either direction). Ties go to the
/// path with the fewest hops, and then to the lowest predecessor.
fn search_avoiding(graph: &PeerGraph, root: u32, avoided: &PeerGraph) -> Vec<Option<u32>> {
    let mut parents = vec![None; graph.len()];
    let mut costs = vec![(u32::MAX, u32::MAX); graph.len()];
    costs[root as usize] = (0, 0);

    let mut frontier = BTreeSet::from([((0, 0), root)]);
    while let Some(((penalty, hops), peer)) = frontier.pop_first() {
        for &next in graph.neighbours(peer) {
            let is_avoided = avoided.has_edge(peer, next) || avoided.has_edge(next, peer);
            let cost = (penalty + u32::from(is_avoided), hops + 1);
            if (cost, Some(peer)) < (costs[next as usize], parents[next as usize]) {
                costs[next as usize] = cost;
                parents[next as usize] = Some(peer);
                frontier.insert((cost, next));
            }
        }
    }

    parents
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::super::summary::{ConnectionSummary, PeerSummary};
    use super::*;

    fn name(letter: char) -> PeerName {
        PeerName::from_u64(u64::from(letter)).unwrap()
    }

    fn peers(own: char, links: &[(char, &str)]) -> TopologyTable {
        let summary = |(from, to): &(char, &str)| PeerSummary {
            name: name(*from),
            nickname: String::new(),
            uid: 1,
            version: 1,
            short_id: None,
            connections: to
                .chars()
                .filter(|c| c.is_alphabetic())
                .map(|c| ConnectionSummary {
                    name: name(c.to_ascii_uppercase()),
                    remote_addr: String::new(),
                    outbound: true,
                    established: c.is_uppercase(),
                    on_demand: false,
                })
                .collect(),
            addresses: Vec::new(),
            full_mesh_limit: None,
            signature: None,
        };

        let own_summary = links.iter().find(|l| l.0 == own).map(summary).unwrap();
        let mut peers = TopologyTable::new(own_summary);
        peers.apply(links.iter().map(summary).collect());
        peers
    }

    fn text(hops: &[PeerName]) -> String {
        hops.iter().map(|n| char::from(n.to_bytes()[5])).collect()
    }

    /// The computed routes match the worked example in wire.md 4.4.
    #[test]
    fn worked_example() {
        let links = [
            ('A', "BC"),
            ('B', "AD"),
            ('C', "AD"),
            ('D', "BCE"),
            ('E', "D"),
        ];

        for (own, unicast, broadcast) in [
            ('A', "-BCBB", ["BC", "C", "B", "", ""]),
            ('B', "A-ADD", ["D", "AD", "", "A", "A"]),
            ('C', "AA-DD", ["", "", "AD", "", ""]),
            ('D', "BBC-E", ["E", "E", "E", "BCE", "BC"]),
            ('E', "DDDD-", ["", "", "", "", "D"]),
        ] {
            let mut routes = Routes::compute(&peers(own, &links), name(own));
            for edges in [Edges::Established, Edges::All] {
                let hop = |c| {
                    routes
                        .next_hop(name(c), edges)
                        .map_or("-".to_owned(), |n| text(&[n]))
                };
                assert_eq!(
                    "ABCDE".chars().map(hop).collect::<String>(),
                    unicast,
                    "unicast at {own}"
                );
                let lists: Vec<String> = "ABCDE"
                    .chars()
                    .map(|c| text(routes.broadcast(name(c), edges)))
                    .collect();
                assert_eq!(lists, broadcast, "broadcasts at {own}");
            }
        }
    }

    /// The neighbour that forwards a broadcast to a peer has that peer in its own list.
    #[test]
    fn both_ends_of_a_branch_agree() {
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..50 {
            let count = rng.random_range(2..12);
            let all: Vec<char> = ('A'..='Z').take(count).collect();
            let mut links: BTreeMap<char, String> =
                all.iter().map(|c| (*c, String::new())).collect();

            for (at, a) in all.iter().enumerate() {
                for b in all.get(at + 1..).unwrap() {
                    if !rng.random_bool(0.3) {
                        continue;
                    }
                    links.get_mut(a).unwrap().push(*b);
                    links.get_mut(b).unwrap().push(*a);
                }
            }

            let links: Vec<(char, &str)> = links.iter().map(|(c, to)| (*c, to.as_str())).collect();
            let trees: BTreeMap<PeerName, BTreeMap<PeerName, BroadcastTree>> = all
                .iter()
                .map(|c| {
                    (
                        name(*c),
                        Routes::compute(&peers(*c, &links), name(*c)).broadcasts(),
                    )
                })
                .collect();

            for (own, trees_here) in &trees {
                for (origin, tree) in trees_here {
                    let senders: Vec<PeerName> = trees
                        .iter()
                        .filter(|(_, there)| there.get(origin).is_some_and(|t| t.to.contains(own)))
                        .map(|(name, _)| *name)
                        .collect();
                    assert_eq!(
                        tree.from.into_iter().collect::<Vec<_>>(),
                        senders,
                        "{links:?}"
                    );
                }
            }
        }
    }

    /// In the topology given here, a lower-case letter is a connection that is reported but not
    /// established.
    #[test]
    fn data_requires_both_ends_and_gossip_one() {
        let mut routes = Routes::compute(
            &peers('A', &[('A', "Bc"), ('B', "a"), ('C', "A")]),
            name('A'),
        );

        assert_eq!(routes.next_hop(name('B'), Edges::Established), None);
        assert_eq!(routes.next_hop(name('C'), Edges::Established), None);
        assert_eq!(routes.next_hop(name('B'), Edges::All), Some(name('B')));
        assert_eq!(routes.next_hop(name('C'), Edges::All), Some(name('C')));
        assert_eq!(routes.unicast().collect::<Vec<_>>(), [(name('A'), None)]);
        assert!(routes.broadcast(name('A'), Edges::Established).is_empty());
        assert_eq!(text(routes.broadcast(name('A'), Edges::All)), "BC");
        assert!(
            routes.broadcast(name('Z'), Edges::All).is_empty(),
            "unknown origin"
        );
        assert!(routes.cache.len() <= 4);
    }

    #[test]
    fn weights_count_the_peers_behind_a_neighbour() {
        let links = [
            ('A', "BC"),
            ('B', "AD"),
            ('C', "AD"),
            ('D', "BCE"),
            ('E', "D"),
        ];

        let routes = Routes::compute(&peers('A', &links), name('A'));
        assert_eq!(routes.weights(), [(name('B'), 3), (name('C'), 1)]);
        assert_eq!(routes.gossip_entries(), 5);
    }
}
