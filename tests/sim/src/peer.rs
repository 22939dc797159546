//! Simulated peer with address allocation, a disk, and clients.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use weave_ipam::allocator::{Allocator, CHANNEL, Config, Persisted};
use weave_ipam::operations::ClaimOptions;
use weave_mesh::channel::{Channel, ChannelContext, Channels};
use weave_types::Now;
use weave_types::address::{Address, Cidr};

use super::ledger::{AddressLedger, ClientRequest};
use super::{Application, World, name, node_of};

/// Simulated peer: the in-memory state of its daemon, and its disk.
pub struct Peer {
    /// Address allocator.
    pub ipam: Allocator,
    config: Config,
    node: usize,
    disk: Option<Persisted>,
    /// Allocated addresses that are saved on the disk.
    on_disk: BTreeSet<Address>,
    ledger: Rc<RefCell<AddressLedger>>,
}

impl Peer {
    /// Creates a peer with an empty disk.
    #[must_use]
    pub fn new(config: Config, ledger: &Rc<RefCell<AddressLedger>>) -> Self {
        Self {
            ipam: Allocator::new(config.clone(), None),
            node: node_of(config.name),
            config,
            disk: None,
            on_disk: BTreeSet::new(),
            ledger: Rc::clone(ledger),
        }
    }

    /// Returns the peer after a restart, with its saved state loaded.
    #[must_use]
    pub fn after_restart(&self, uid: u64) -> Self {
        let config = Config {
            uid,
            ..self.config.clone()
        };
        self.ledger.borrow_mut().drop_requests(self.node);
        // The state is converted to bytes and back, as by the daemon's database.
        let bytes = serde_json::to_vec(&self.disk).unwrap();
        let disk: Option<Persisted> = serde_json::from_slice(&bytes).unwrap();
        assert_eq!(disk, self.disk);
        Self {
            ipam: Allocator::new(config.clone(), disk.clone()),
            config,
            node: self.node,
            disk,
            on_disk: self.on_disk.clone(),
            ledger: Rc::clone(&self.ledger),
        }
    }

    /// Returns the state that the peer saved last.
    #[must_use]
    pub fn disk(&self) -> Option<Persisted> {
        self.disk.clone()
    }

    /// Returns the peer after a restart from an older snapshot of its disk.
    #[must_use]
    pub fn after_restore(&self, uid: u64, disk: Option<Persisted>) -> Self {
        let owned = disk.iter().flat_map(|disk| disk.owned.values());
        let now: BTreeSet<Address> = owned.flat_map(|o| &o.cidrs).map(|cidr| cidr.addr).collect();
        self.ledger
            .borrow_mut()
            .record_saved(self.node, &self.on_disk, &now);
        let old = Self {
            ipam: Allocator::new(self.config.clone(), None),
            config: self.config.clone(),
            node: self.node,
            disk,
            on_disk: now,
            ledger: Rc::clone(&self.ledger),
        };
        old.after_restart(uid)
    }

    /// Returns the peer after `weave reset` and a restart, with an empty disk.
    #[must_use]
    pub fn reset(&self, uid: u64) -> Self {
        self.ledger.borrow_mut().forget(self.node);
        let config = Config {
            uid,
            ..self.config.clone()
        };
        Self::new(config, &self.ledger)
    }
}

impl Channels for Peer {
    fn names(&self) -> Vec<&'static str> {
        vec![CHANNEL]
    }
    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        (name == CHANNEL).then_some(&mut self.ipam as &mut dyn Channel)
    }
}

impl Application for Peer {
    const CHANNEL: &'static str = CHANNEL;
    const TICK_INTERVAL: Option<Duration> = Some(Duration::from_secs(5));

    fn on_tick(&mut self, out: &mut dyn ChannelContext) {
        self.ipam.tick(out);
    }

    fn next_deadline(&self) -> Option<Now> {
        self.ipam.next_deadline()
    }

    fn on_deadline(&mut self, out: &mut dyn ChannelContext) {
        self.ipam.on_deadline(out);
    }

    fn save(&mut self) {
        if let Some(changes) = self.ipam.take_changes() {
            changes.apply(&mut self.disk);
            let records = self.disk.iter().flat_map(|state| state.owned.values());
            let cidrs = records.flat_map(|record| &record.cidrs);
            let addresses = cidrs.map(|cidr| cidr.addr).collect();
            self.ledger
                .borrow_mut()
                .record_saved(self.node, &self.on_disk, &addresses);
            self.on_disk = addresses;
        }
    }

    fn answer(&mut self, now: Now) {
        for (request, reply) in self.ipam.take_replies() {
            self.ledger.borrow_mut().answer(self.node, request, reply, now);
        }
    }
}

impl World<Peer> {
    /// Sends a client's request to a peer. [`ClientRequest::Remove`] is only recorded; use [`Self::remove`] for it.
    pub fn send_request(&mut self, node: usize, operation: ClientRequest) {
        let now = self.now;
        self.act(node, |peer, out| {
            let request = peer
                .ledger
                .borrow_mut()
                .record_request(node, operation.clone(), now);
            let subnet = peer.config.allocation_range;
            match operation {
                ClientRequest::Allocate(id) => peer.ipam.allocate(out, request, &id, subnet, true),
                ClientRequest::Remove => {}
                ClientRequest::Claim(id, addr) => {
                    let cidr = Cidr { addr, ..subnet };
                    peer.ipam.claim(out, request, &id, cidr, ClaimOptions::default());
                }
            }
        });
    }

    /// Releases all addresses of an ID at a peer.
    pub fn free(&mut self, node: usize, id: &str) {
        self.act(node, |peer, _| {
            peer.ledger.borrow_mut().free(node, id);
            // There may be none to release.
            let _ = peer.ipam.free_all(id);
        });
    }

    /// Runs `weave rmpeer` at the peer `node` for the peer `gone`.
    pub fn remove(&mut self, node: usize, gone: usize) {
        let now = self.now;
        self.act(node, |peer, out| {
            let request = peer
                .ledger
                .borrow_mut()
                .record_request(node, ClientRequest::Remove, now);
            let name = name(gone).to_string();
            peer.ipam.remove_peer(out, request, &name, false);
        });
    }

    /// Panics if the address ledger has recorded a violation.
    pub fn check_ledger(&self, ledger: &RefCell<AddressLedger>) {
        if let Some(violation) = &ledger.borrow().violation {
            self.fail(violation);
        }
    }

    /// Checks that all running peers have the same address ring.
    pub fn rings_agree(&self) -> Result<(), String> {
        let up = self.running_nodes();
        let Some((first, others)) = up.split_first() else {
            return Ok(());
        };
        let ring = self.nodes[*first].app.ipam.ring();
        for other in others {
            let theirs = self.nodes[*other].app.ipam.ring();
            if theirs.entries != ring.entries {
                let both = ring.entries.iter().zip(&theirs.entries);
                let differ = both.clone().filter(|(a, b)| a != b).count();
                let example = both.clone().find(|(a, b)| a != b);
                return Err(format!(
                    "the address rings of peers {first} and {other} differ: {} and {} entries, {differ} of them: {example:?}",
                    ring.entries.len(),
                    theirs.entries.len()
                ));
            }
        }
        Ok(())
    }

    /// Checks that all running peers still know the addresses that their clients own.
    pub(crate) fn check_addresses_kept(&self, ledger: &RefCell<AddressLedger>) -> Result<(), String> {
        for node in self.running_nodes() {
            let owned = self.nodes[node].app.ipam.owned();
            let owned: BTreeSet<(Address, &str)> = owned
                .iter()
                .flat_map(|(id, cidrs)| cidrs.iter().map(move |cidr| (cidr.addr, id.as_str())))
                .collect();
            for user in ledger.borrow().addresses_owned_at(node) {
                if !owned.contains(&user) {
                    return Err(format!("peer {node} has lost {:#x} of {}", user.0, user.1));
                }
            }
        }
        Ok(())
    }
}
