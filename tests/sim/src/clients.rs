//! Random clients of a simulated cluster.

use rand::RngExt;
use rand::seq::IteratorRandom;

use super::ClientRequest;
use super::cluster::Cluster;

/// Maximum number of requests without an answer at each peer, beyond which clients only release
/// addresses.
const MAX_REQUESTS: usize = 6;
/// Number of client IDs at an ordinary peer (index 0), and at every eighth peer (index 1), which
/// thus needs more addresses than its share.
const CLIENT_IDS: [usize; 2] = [6, 40];
/// Number of DNS names of each peer.
const NAMES: usize = 2;
/// Number of peers that change a policy document. They have the lowest indexes.
const OPERATORS: usize = 12;

impl Cluster {
    /// Makes random clients send requests: one attempt, plus one for every 32 peers.
    pub(crate) fn send_client_requests(&mut self) {
        for _ in 0..1 + self.world.nodes.len() / 32 {
            let node = self.random_peer();
            if self.world.nodes[node].up
                && self.world.nodes[node].is_serving()
                && !self.leaving[node]
            {
                self.use_addresses(node);
                self.use_names_or_policy(node);
            }
        }
    }

    fn use_addresses(&mut self, node: usize) {
        let world = &mut self.world;
        let range = self.allocation_range.host_range();
        let id = format!(
            "c{node}.{}",
            world
                .rng
                .random_range(0..CLIENT_IDS[usize::from(node % 8 == 7)])
        );

        let request = match world.rng.random_range(0..10) {
            0..3 => ClientRequest::Release(id),
            _ if world.ledger.waiting_at(node).count() >= MAX_REQUESTS => return,
            3 => ClientRequest::Claim(id, world.rng.random_range(range.start..range.end)),
            4 | 5 => ClientRequest::AllocateEarly(id),
            _ => ClientRequest::Allocate(id),
        };
        world.send_request(node, request);
    }

    fn use_names_or_policy(&mut self, node: usize) {
        let world = &mut self.world;

        // The state after two changes at once would depend on their order.
        if world.ledger.waiting_at(node).any(is_change) {
            return;
        }

        let exists = world.rng.random_ratio(2, 3);
        match world.rng.random_range(0..20) {
            0 | 1 => {
                let name = format!("n{node}-{}", world.rng.random_range(0..NAMES));
                world.send_request(node, ClientRequest::Name { name, exists });
            }
            _ if world.nodes[node].is_weave_net => {}
            2 if node < OPERATORS => {
                let edition = exists.then(|| world.rng.random_range(1..=u16::MAX));
                world.send_request(node, ClientRequest::Document(format!("d{node}"), edition));
            }
            3..6 => {
                let owned = world.ledger.addresses_owned_at(node).choose(&mut world.rng);
                if let Some((addr, id)) = owned.map(|(addr, id)| (addr, id.to_owned())) {
                    world.attach(node, &id, addr);
                }
            }
            6 => world.send_request(node, ClientRequest::Report),
            _ => {}
        }
    }

    /// Applies a document that is never deleted. Without one, a host that crashes between enforcing
    /// and saving the only document would keep those rules, and wait for an operator.
    pub(crate) fn apply_lasting_document(&mut self) {
        if let Some(node) = self.world.policy_hosts().first() {
            self.world.send_request(
                *node,
                ClientRequest::Document("lasting".to_owned(), Some(1)),
            );
            self.world.run_until("a lasting document", 60, |world| {
                world.ledger.all_answered()?;
                world.policies_agree()
            });
        }
    }
}

/// Returns whether a request changes a DNS name or a policy document.
fn is_change(request: &ClientRequest) -> bool {
    matches!(
        request,
        ClientRequest::Name { .. } | ClientRequest::Document(..) | ClientRequest::SaveDocument(..)
    )
}
