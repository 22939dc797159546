//! Ephemeral hosts that come and go in a cluster with host keys.

use weave_ipam::mode::InitMode;
use weave_membership::roster::{
    Applicant, Credentials, Fingerprint, Hex, Roster, RosterStatement, SecretKey, SignaturePurpose,
};
use weave_node::{AddressUse, TrustRequest};
use weave_types::address::Address;

use crate::{ClientRequest, Daemon, LaunchOptions, Settings, World, name};

/// Number of permanent hosts. The first is the admin.
pub const PERMANENT: usize = 3;
/// Absence after which an ephemeral host is removed, in seconds.
pub const ABSENCE: u32 = 30;
/// ID of the admin's token.
const TOKEN: Fingerprint = Fingerprint::from_bytes([1; 16]);

pub(crate) fn key(node: usize) -> SecretKey {
    Hex::hash_of(&node.to_be_bytes()).into()
}

pub(crate) fn applicant(node: usize) -> Applicant {
    Applicant {
        name: name(node),
        nickname: format!("host{node}"),
    }
}

/// Size of the state that a permanent host stores.
#[derive(Debug, PartialEq, Eq)]
pub struct Footprint {
    ring_entries: usize,
    roster_records: usize,
    /// Keys in the store, and peers in the address book.
    saved: (Vec<String>, usize),
    nicknames: usize,
    peers: usize,
}

impl World<Daemon> {
    /// Launches the permanent hosts, each with a container, and issues a token for ephemeral ones.
    #[must_use]
    pub fn with_ephemeral_token(seed: u64, ephemeral: usize) -> Self {
        Self::with_ephemeral_token_and_limit(seed, ephemeral, 32)
    }

    /// Like [`Self::with_ephemeral_token`], with this `--full-mesh-limit` on all hosts.
    #[must_use]
    pub fn with_ephemeral_token_and_limit(
        seed: u64,
        ephemeral: usize,
        full_mesh_limit: usize,
    ) -> Self {
        let mut world = Self::with_members(seed, PERMANENT, ephemeral, full_mesh_limit);
        world.invite(100, Some(ABSENCE));
        world
    }

    /// Has the admin issue its token. Hosts that join with it are ephemeral if `absence` is set.
    pub(crate) fn invite(&mut self, uses: u32, absence: Option<u32>) {
        let invite = TrustRequest::Invite {
            projects: Vec::new(),
            networks: Vec::new(),
            id: TOKEN,
            uses,
            seconds: u32::MAX,
            is_admin: false,
            absence,
        };
        self.ask_admin(&invite);
        self.run(1);
    }

    pub(crate) fn ask_admin(&mut self, request: &TrustRequest) {
        let request = serde_json::to_string(request).unwrap();
        self.send_request(0, ClientRequest::Trust(request));
    }

    /// Launches the permanent hosts of a cluster with host keys, each with a container. The first
    /// is the admin.
    #[must_use]
    pub fn with_members(
        seed: u64,
        permanent: usize,
        ephemeral: usize,
        full_mesh_limit: usize,
    ) -> Self {
        let settings = Settings {
            seed,
            peers: permanent + ephemeral,
            discovery: true,
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = Self::with_daemons(settings, |_| LaunchOptions {
            range: "10.32.0.0/12".parse().unwrap(),
            init: InitMode::Consensus(None),
            has_password: false,
            has_fast_path: true,
        });
        world.full_mesh_limit = full_mesh_limit;
        for host in &mut world.nodes {
            host.default_subnet = "10.32.0.0/13".parse().unwrap();
        }

        let created = Roster::create(&Hex([7; 32]).into(), key(0).public(), applicant(0)).unwrap();
        let admissions: Vec<_> = (1..permanent)
            .map(|node| {
                key(0).sign(
                    SignaturePurpose::Roster,
                    &RosterStatement::admit_member(key(node).public(), applicant(node)),
                )
            })
            .collect();
        let roster = created
            .with(admissions.iter().map(String::as_str))
            .unwrap_or(created);

        for node in 0..permanent {
            world.nodes[node].set_credentials(Credentials::new(key(node), roster.clone()));
            world.launch(node, &[0][..node.min(1)]);
        }
        for node in 0..permanent {
            world.start_container(node, "lasting");
        }

        world
    }

    /// Has the admin admit a host with the token, and launches that host.
    pub fn join_ephemeral(&mut self, node: usize) {
        self.join_together(node..node + 1);
    }

    /// Has the admin admit several hosts with the token at once, and launches them.
    pub(crate) fn join_together(&mut self, nodes: std::ops::Range<usize>) {
        for node in nodes.clone() {
            self.apply(0, (key(node).public(), TOKEN, applicant(node)));
        }

        for node in nodes {
            let roster = self.wait_briefly("an admission", |world| {
                let roster = world.nodes[0].saved_credentials()?.roster.clone();
                roster
                    .member(key(node).public())
                    .is_some()
                    .then_some(roster)
            });
            self.nodes[node].set_credentials(Credentials::new(key(node), roster));
            self.launch(node, &[0]);
        }
    }

    /// Attaches a container, and returns its address.
    pub fn start_container(&mut self, node: usize, id: &str) -> Address {
        self.send_request(node, ClientRequest::Allocate(id.to_owned()));
        let address = self.wait_briefly("an address", |world| {
            let mut owned = world.ledger.addresses_owned_at(node);
            owned
                .find(|(_, owner)| *owner == id)
                .map(|(address, _)| address)
        });

        self.attach(node, id, address);
        address
    }

    /// Runs until `probe` has a result, which is checked ten times a second for a minute.
    fn wait_briefly<T>(&mut self, what: &str, probe: impl Fn(&Self) -> Option<T>) -> T {
        for _ in 0..600 {
            if let Some(result) = probe(self) {
                return result;
            }
            self.run_for(std::time::Duration::from_millis(100));
        }

        self.fail(&format!("no {what}"))
    }

    /// Returns whether the kernel of a host lets it use an address now.
    #[must_use]
    pub fn may_use(&self, node: usize, address: Address) -> bool {
        match &self.nodes[node].containers.allowed {
            None | Some(AddressUse::Unlimited) => true,
            Some(AddressUse::AllBut(lost)) => !lost.contains(&address),
            Some(AddressUse::Forbidden) => false,
            Some(AddressUse::Leased { until, ranges, .. }) => {
                self.now < *until && ranges.iter().any(|range| range.contains(address))
            }
        }
    }

    /// Returns what a host stores.
    #[must_use]
    pub fn footprint(&self, node: usize) -> Footprint {
        let host = &self.nodes[node];
        let values = host.saved_values();
        let address_book = values[weave_node::KNOWN_PEERS_KEY].as_array().unwrap();
        Footprint {
            ring_entries: host.allocator().sizes().entries,
            roster_records: host.saved_credentials().unwrap().roster.keys().len(),
            saved: (values.keys().cloned().collect(), address_book.len()),
            nicknames: host.allocator().sizes().nicknames,
            peers: host.node().mesh().peers().count(),
        }
    }

    /// Lets an ephemeral host join and run a container with a name. Every third one leaves, and the
    /// others vanish.
    fn come_and_go(&mut self, node: usize) {
        self.join_ephemeral(node);
        self.start_container(node, "job");

        let name = format!("job{node}");
        self.send_request(node, ClientRequest::Name { name, exists: true });
        self.run(2);

        if node.is_multiple_of(3) {
            self.send_request(node, ClientRequest::Leave);
            self.run(1);
        }

        self.crash(node);
        self.erase(node);
        // Handshakes that are under way still read the memory of more recent hosts.
        if node >= PERMANENT + 100 {
            self.free_memory(node - 100);
        }
    }
}

/// Waits until vanished hosts have been removed, and returns what each permanent host stores then.
fn settle(world: &mut World<Daemon>) -> Vec<Footprint> {
    // Unused blocks return within two minutes.
    world.run(u64::from(ABSENCE) + 150);

    (0..PERMANENT).map(|node| world.footprint(node)).collect()
}

/// Lets this number of ephemeral hosts come and go in a row, after a first one. Returns a summary.
///
/// # Panics
/// If a permanent host stores more at the end than after the first of them.
#[must_use]
pub fn churn(seed: u64, hosts: usize) -> String {
    let mut world = World::with_ephemeral_token(seed, 1 + hosts);

    world.come_and_go(PERMANENT);
    let before = settle(&mut world);

    let mut most = 0;
    for node in (PERMANENT + 1..).take(hosts) {
        world.come_and_go(node);
        most = most.max(world.footprint(0).ring_entries);
    }

    let after = settle(&mut world);
    assert_eq!(after, before, "seed {seed}");
    world.start_container(0, "last");

    let Footprint {
        ring_entries,
        roster_records,
        ..
    } = after[0];
    format!(
        "{hosts} ephemeral hosts: {ring_entries} ring entries (at most {most}) and {roster_records} roster records, as before"
    )
}
