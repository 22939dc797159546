//! Simulation of named networks (control.md 11). The ledger fails any run in which an address is
//! given twice.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt as _;
use serde_json::json;
use weave_ipam::mode::InitMode;
use weave_membership::roster::Hex;
use weave_mesh::core::MeshInput;
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_networks::{CHANNEL, NetworkRequest};
use weave_node::TrustRequest;
use weave_sim::{ClientRequest, Daemon, LaunchOptions, Settings, Stall, World, name};
use weave_types::address::{Cidr, IpNetwork};
use weave_types::name::PeerName;
use weave_types::network::{Network, NetworkReference, NetworkSpec, NetworkStanding, halves};
use weave_types::routes::Route;

const RANGE: &str = "10.32.0.0/12";
/// Range with only 16 slots, in which the hashes of names collide all the time.
const SMALL_RANGE: &str = "10.32.0.0/19";
/// Subnet outside the allocation range.
const EXTERNAL: &str = "172.22.1.0/24";

struct Cluster(World<Daemon>);

impl Cluster {
    /// Starts a cluster whose first host owns all addresses at first.
    fn new(seed: u64, peers: usize, range: &str) -> Self {
        let range: Cidr = range.parse().unwrap();
        let settings = Settings {
            seed,
            peers,
            discovery: true,
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| LaunchOptions {
            range,
            init: InitMode::Seed(vec![name(0)]),
            has_password: false,
            has_fast_path: true,
        });

        for node in 0..peers {
            world.nodes[node].default_subnet = halves(range).unwrap()[0];
            world.launch(node, &[usize::from(node == 0)]);
        }
        world.run(15);

        Self(world)
    }

    /// Starts a cluster with host keys, whose first host is the admin. As after a migration, the
    /// default subnet is the whole range.
    fn migrated(seed: u64, peers: usize) -> Self {
        let mut world = World::with_members(seed, peers, 0, 32);
        for node in 0..peers {
            world.crash(node);
            world.nodes[node].default_subnet = RANGE.parse().unwrap();
            world.launch(node, &[usize::from(node == 0)]);
        }
        world.run(30);
        Self(world)
    }

    /// Returns the hosts from which a host accepts addresses of a subnet.
    fn senders(&self, node: usize, subnet: &str) -> BTreeSet<PeerName> {
        let subnet: IpNetwork = subnet.parse().unwrap();
        let owners = self.0.nodes[node].allowed.as_ref().unwrap().owners.iter();
        let inside = owners
            .filter(|(prefix, _)| subnet.contains(prefix.ip()) || prefix.contains(subnet.ip()));
        inside.map(|(_, owner)| *owner).collect()
    }

    fn ask(&mut self, node: usize, request: NetworkRequest) {
        self.0.send_request(node, ClientRequest::Network(request));
    }

    fn create(&mut self, node: usize, name: &str, subnet: Option<&str>) {
        let spec = NetworkSpec {
            name: name.parse().unwrap(),
            subnet: subnet.map(|subnet| subnet.parse().unwrap()),
            internal: None,
            gateway: weave_types::network::GatewayChoice::NoneIfNew,
        };
        self.ask(
            node,
            NetworkRequest::Acquire(spec, NetworkReference::User, Vec::new()),
        );
    }

    fn remove(&mut self, node: usize, name: &str) {
        self.ask(node, NetworkRequest::Remove(name.parse().unwrap()));
    }

    /// Allocates an address on a network, for a container that is called like the network.
    fn attach(&mut self, node: usize, name: &str) {
        let subnet = self.0.nodes[node]
            .node()
            .networks()
            .named(name)
            .unwrap()
            .network
            .subnet;
        self.0
            .send_request(node, ClientRequest::AllocateIn(name.to_owned(), subnet));
    }

    fn detach(&mut self, node: usize, name: &str) {
        self.0
            .send_request(node, ClientRequest::Release(name.to_owned()));
    }

    /// Waits for all answers, and returns the refusals among them.
    fn refusals(&mut self) -> String {
        self.0
            .run_until("all answers", 20, |world| world.ledger.all_answered());
        std::mem::take(&mut self.0.ledger.network_refusals).join("\n")
    }

    #[track_caller]
    fn succeed(&mut self) {
        assert_eq!(self.refusals(), "", "{}", self.0.replay);
    }

    /// Waits until all running hosts have the same table, and returns it.
    fn agree(&mut self) -> Vec<(Network, NetworkStanding)> {
        self.0.run(2);
        let hosts = self.0.running_nodes();
        self.0.run_until("one table", 1200, |world| {
            world.converged()?;
            let other = hosts
                .iter()
                .find(|node| table(world, **node) != table(world, hosts[0]));
            other.map_or(Ok(()), |node| Err(format!("peer {node} differs")))
        });

        table(&self.0, hosts[0])
    }

    fn conflicts(&mut self) -> Vec<(String, NetworkStanding)> {
        let conflicts = self
            .agree()
            .into_iter()
            .filter(|(_, state)| *state != NetworkStanding::Active);
        conflicts
            .map(|(network, state)| (network.name.to_string(), state))
            .collect()
    }
}

fn table(world: &World<Daemon>, node: usize) -> Vec<(Network, NetworkStanding)> {
    let networks = world.nodes[node].node().networks();
    networks
        .all()
        .iter()
        .map(|entry| (entry.network.clone(), entry.state))
        .collect()
}

#[test]
fn names_that_all_hosts_create_at_once_get_one_subnet_each() {
    for seed in 0..40 {
        let mut cluster = Cluster::new(seed, 3, SMALL_RANGE);
        for node in 0..3 {
            for number in 0..12 {
                cluster.create(node, &format!("n{seed}-{}", (number + 4 * node) % 12), None);
            }
        }
        cluster.succeed();

        assert_eq!(cluster.conflicts(), [], "seed {seed}");
        assert_eq!(cluster.agree().len(), 12);
    }
}

#[test]
fn a_slow_arbiter_is_waited_for() {
    let mut cluster = Cluster::new(0, 3, SMALL_RANGE);
    for slow in 0..3 {
        cluster.0.stall(slow, Stall::Busy);
        for node in (0..3).filter(|node| *node != slow) {
            for number in 0..4 {
                cluster.create(node, &format!("n{slow}-{number}"), None);
            }
        }

        cluster.0.run(8);
        cluster.0.resume(slow);
        cluster.succeed();
        assert_eq!(cluster.conflicts(), [], "host {slow} was slow");
    }
}

#[test]
fn the_last_host_uses_old_networks_and_creates_new_ones() {
    for seed in 0..12 {
        let mut cluster = Cluster::new(seed, 4, RANGE);
        cluster.create(0, "old", None);
        let before = cluster.agree();

        let survivor = 1 + seed as usize % 3;
        for node in 0..4 {
            cluster.0.crash(node);
        }
        cluster.0.launch(survivor, &[0]);
        assert_eq!(table(&cluster.0, survivor), before);

        cluster.create(survivor, "new", None);
        cluster.succeed();
        cluster.attach(survivor, "old");
        cluster.attach(survivor, "new");
        cluster
            .0
            .send_request(survivor, ClientRequest::Allocate("default".to_owned()));
        cluster.succeed();
    }
}

#[test]
fn a_name_from_both_sides_of_a_partition_is_one_network_once_its_containers_are_recreated() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed, 4, RANGE);
        cluster.0.partition(|node| node / 2);

        for node in [0, 2] {
            for name in ["both", &format!("only{node}")] {
                cluster.create(node, name, None);
                cluster.succeed();
                cluster.attach(node, name);
                cluster.succeed();
            }
        }

        cluster.0.partition(|_| 0);
        assert_eq!(
            cluster.conflicts(),
            [("both".to_owned(), NetworkStanding::Superseded)]
        );

        cluster.detach(2, "both");
        cluster.attach(2, "both");
        cluster.succeed();
        assert_eq!(cluster.conflicts(), []);
    }
}

#[test]
fn subnets_never_overlap_whatever_hosts_do_in_partitions() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(seed, 4, "10.32.0.0/16");
        for _ in 0..150 {
            let world = &mut cluster.0;
            let node = world.rng.random_range(0..4);
            let name = format!("n{}", world.rng.random_range(0..20));
            let sides: u8 = world.rng.random();
            let pause = Duration::from_millis(world.rng.random_range(0..2000));

            match world.rng.random_range(0..12) {
                0 => world.partition(|node| usize::from(sides >> node & 1)),
                1 => {
                    world.crash(node);
                    world.launch(node, &[(node + 1) % 4]);
                }
                2..4 => cluster.remove(node, &name),
                4..6 => cluster.detach(node, &name),
                _ if world.nodes[node].node().networks().named(&name).is_some() => {
                    cluster.attach(node, &name)
                }
                _ => cluster.create(node, &name, None),
            }
            cluster.0.run_for(pause);
        }

        cluster.0.partition(|_| 0);
        let conflicts = cluster.conflicts();
        assert!(
            conflicts
                .iter()
                .all(|(_, state)| *state == NetworkStanding::Superseded),
            "seed {seed}: {conflicts:?}"
        );
    }
}

/// An admin signs for the addresses outside the allocation range only after it has heard from all
/// its neighbours.
#[test]
fn a_network_can_be_created_right_after_the_lock() {
    for subnet in [None, Some(EXTERNAL)] {
        let settings = Settings {
            seed: 1,
            peers: 3,
            discovery: true,
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| LaunchOptions {
            range: RANGE.parse().unwrap(),
            init: InitMode::Seed(vec![name(0), name(1)]),
            has_password: true,
            has_fast_path: true,
        });

        for node in 0..3 {
            world.nodes[node].default_subnet = RANGE.parse().unwrap();
            world.launch(node, &[usize::from(node == 0)]);
        }
        world.run(5);

        let create = TrustRequest::Create(Hex([7; 32]).into());
        world.send_request(
            0,
            ClientRequest::Trust(serde_json::to_string(&create).unwrap()),
        );
        world.run(5);

        // The admin restarts, and one of its peers doesn't answer.
        world.crash(0);
        world.stall(2, Stall::Paused);
        world.launch(0, &[1, 2]);
        world.run(1);
        let lock = TrustRequest::Lock { force: false };
        world.send_request(
            0,
            ClientRequest::Trust(serde_json::to_string(&lock).unwrap()),
        );
        world.run(1);

        let mut cluster = Cluster(world);
        cluster.create(1, "shop", subnet);
        cluster.succeed();
    }
}

#[test]
fn a_refilled_reserve_of_slots_stays_where_it_is() {
    for peers in [6, 8, 10] {
        let mut cluster = Cluster::new(1, peers, "10.32.0.0/17");
        for number in 0..24 {
            cluster.create(number % peers, &format!("net{number}"), None);
            cluster.succeed();
        }
        let mut later_ring = || {
            cluster.0.run(150);
            let allocator = cluster.0.nodes[0].node().allocator().unwrap();
            allocator.ring().entries.clone()
        };

        assert!(later_ring() == later_ring(), "{peers} hosts");
    }
}

#[test]
fn subnets_return_to_the_pool() {
    let mut cluster = Cluster::new(1, 3, SMALL_RANGE);
    for number in 0..17 {
        cluster.create(number % 2, &format!("n{number}"), None);
        cluster.0.run(1);
    }
    assert!(cluster.refusals().contains("no free subnet"));

    cluster.attach(1, "n0");
    cluster.agree();
    cluster.remove(2, "n0");
    assert!(cluster.refusals().contains("host1 has containers"));

    cluster.detach(1, "n0");
    cluster.remove(2, "n0");
    cluster.succeed();
    cluster.create(2, "n16", None);
    cluster.succeed();

    cluster.0.crash(1);
    assert_eq!(
        cluster.agree().len(),
        16,
        "the networks of an unreachable host remain"
    );
    cluster.0.send_request(0, ClientRequest::Remove(1));
    cluster.succeed();
    assert_eq!(cluster.agree().len(), 8);
}

#[test]
fn a_given_subnet_is_used_or_refused_with_the_reason() {
    let mut cluster = Cluster::new(1, 3, RANGE);
    cluster.create(1, "given", Some("10.47.1.0/24"));
    cluster.0.send_request(
        1,
        ClientRequest::AllocateIn("cidr".to_owned(), "10.46.0.0/16".parse().unwrap()),
    );
    cluster.succeed();
    assert_eq!(cluster.agree()[0].0.subnet.to_string(), "10.47.1.0/24");

    cluster.0.crash(0);
    for (name, subnet, reason) in [
        (
            "given",
            "10.47.2.0/24",
            "already exists with the subnet 10.47.1.0/24",
        ),
        ("other", "10.47.0.0/22", "overlaps 10.47.1.0/24"),
        ("other", "10.46.1.0/24", "WEAVE_CIDR"),
        ("other", "172.28.0.0/16", "outside 10.40.0.0/13"),
        ("other", "10.47.8.1/24", "host bits"),
        ("other", "10.47.8.0/24", "doesn't respond"),
    ] {
        cluster.create(2, name, Some(subnet));
        let refusal = cluster.refusals();
        assert!(refusal.contains(reason), "{subnet}: {refusal}");
    }

    cluster.0.send_request(
        2,
        ClientRequest::AllocateIn("wide".to_owned(), "10.47.0.0/16".parse().unwrap()),
    );
    assert!(cluster.refusals().contains("the network given"));
}

#[test]
fn a_new_network_avoids_addresses_that_another_allocator_has_given() {
    let mut cluster = Cluster::new(1, 2, RANGE);
    cluster.create(0, "shop", None);
    let first_choice = cluster.agree()[0].0.subnet;

    cluster.remove(0, "shop");
    cluster.agree();
    cluster.0.attach(1, "foreign", first_choice.addr + 2);
    cluster.agree();

    cluster.create(0, "shop", None);
    assert_ne!(cluster.agree()[0].0.subnet, first_choice);
}

#[test]
fn forged_records_do_no_lasting_harm() {
    let mut cluster = Cluster::new(1, 3, RANGE);
    cluster.create(2, "shop", None);
    let real = cluster.agree();

    let network = json!({"name": "forged", "subnet": "10.40.0.0/13", "internal": false});
    let uses = json!([{"created": 0, "network": network, "holders": ["user"]}]);
    // Host 1 has no record yet, and host 9 does not exist.
    for (host, version) in [(2, 1_u64 << 62), (2, 1 << 63), (1, u64::MAX), (9, 1)] {
        let record = json!({"peer": name(host), "nickname": "", "version": version, "uses": uses, "occupied": []});
        let message = MeshMessage::Gossip(GossipEnvelope {
            channel: CHANNEL.to_owned(),
            source: name(1),
            payload: record.to_string().into_bytes(),
        });

        let conn = cluster.0.nodes[0]
            .node()
            .mesh()
            .connection_to(name(1))
            .unwrap();
        cluster.0.input(0, MeshInput::Received { conn, message });
        assert_eq!(cluster.agree(), real);
    }
}

#[test]
fn two_hundred_networks_have_addresses_on_every_host() {
    let mut cluster = Cluster::new(1, 3, RANGE);
    let names: Vec<_> = (0..200).map(|number| format!("n{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        cluster.create(number % 3, name, None);
    }
    cluster.succeed();

    cluster.0.run(10);
    let subnets: BTreeSet<_> = cluster
        .agree()
        .into_iter()
        .map(|(network, _)| network.subnet)
        .collect();
    assert_eq!(subnets.len(), 200);

    cluster.0.partition(|node| node);
    for name in &names {
        for node in 0..3 {
            cluster.attach(node, name);
        }
    }
    cluster.succeed();
}

#[test]
fn one_host_after_the_other_gets_every_address_of_a_small_network() {
    for (seed, subnet) in (0..).zip(["10.44.0.0/28", "10.44.0.16/28", "10.47.255.240/28"]) {
        let mut cluster = Cluster::new(seed, 4, RANGE);
        cluster.create(0, "tiny", Some(subnet));
        cluster.succeed();
        cluster.0.run(10);

        let subnet = subnet.parse().unwrap();
        for node in [2, 1, 3] {
            for number in 0..14 {
                let request = ClientRequest::AllocateIn(format!("c{number}"), subnet);
                cluster.0.send_request(node, request);
                cluster.succeed();
            }

            for number in 0..14 {
                cluster.detach(node, &format!("c{number}"));
            }
            cluster.succeed();
        }
    }
}

#[test]
fn an_external_subnet_exists_only_for_the_hosts_that_accept_it() {
    let mut cluster = Cluster::migrated(1, 3);
    cluster.create(1, "mail", Some(EXTERNAL));
    cluster.succeed();
    cluster.attach(1, "mail");
    cluster.succeed();
    cluster.agree();

    let inside = "172.22.1.7".parse().unwrap();
    for bystander in [0, 2] {
        assert!(
            cluster.0.nodes[bystander]
                .node()
                .networks()
                .at(inside)
                .is_none()
        );
        assert_eq!(cluster.senders(bystander, EXTERNAL), [].into());
        assert!(
            cluster.0.nodes[1]
                .allowed
                .as_ref()
                .unwrap()
                .is_hidden(name(bystander), inside)
        );
    }

    for (name, subnet, reason) in [
        ("mail", None, "--subnet 172.22.1.0/24"),
        ("other", Some("172.22.0.0/16"), "the network mail"),
        ("other", Some("10.33.0.0/24"), "the default network"),
        ("other", Some("10.48.0.0/12"), "automatic subnets"),
        ("other", Some("127.1.0.0/24"), "reserved"),
    ] {
        cluster.create(2, name, subnet);
        let refusal = cluster.refusals();
        assert!(refusal.contains(reason), "{subnet:?}: {refusal}");
    }

    let spec = NetworkSpec {
        name: "mail".parse().unwrap(),
        subnet: EXTERNAL.parse().ok(),
        internal: None,
        gateway: weave_types::network::GatewayChoice::NoneIfNew,
    };
    let route = Route {
        destination: "172.22.0.0/16".parse().unwrap(),
        device: "vpn0".to_owned(),
        is_on_link: false,
    };
    cluster.ask(
        2,
        NetworkRequest::Acquire(spec, NetworkReference::User, vec![route]),
    );
    assert!(cluster.refusals().contains("172.22.0.0/16 through vpn0"));

    cluster.create(0, "mail", Some(EXTERNAL));
    cluster.succeed();
    cluster.remove(0, "mail");
    assert!(cluster.refusals().contains("host1 has containers"));
    assert_eq!(cluster.senders(0, EXTERNAL), [].into());

    // The admin is needed only to create the network.
    cluster.0.crash(0);
    cluster.create(2, "mail", Some(EXTERNAL));
    cluster.succeed();
    cluster.attach(2, "mail");
    cluster.succeed();
    cluster.0.run(5);
    assert!(cluster.senders(1, EXTERNAL).contains(&name(2)));
    assert!(cluster.senders(2, EXTERNAL).contains(&name(1)));
}

#[test]
fn the_last_member_of_a_migrated_cluster_uses_old_networks_and_creates_new_ones() {
    for seed in 0..4 {
        let mut cluster = Cluster::migrated(seed, 3);
        cluster.create(0, "old", None);
        cluster.create(2, "given", Some(EXTERNAL));
        cluster.succeed();
        cluster.0.run(10);

        for node in 0..3 {
            cluster.0.crash(node);
        }
        cluster.0.launch(2, &[0]);

        for name in ["old", "given", "new"] {
            cluster.create(2, name, None);
            cluster.succeed();
            cluster.attach(2, name);
            cluster.succeed();
        }
    }
}

#[test]
fn a_custom_subnet_returns_without_the_admin() {
    let mut cluster = Cluster::migrated(1, 3);
    for _ in 0..2 {
        for member in [1, 2] {
            cluster.create(member, "mail", Some(EXTERNAL));
        }
        cluster.succeed();

        for member in [1, 2] {
            cluster.attach(member, "mail");
            cluster.succeed();
            cluster.detach(member, "mail");
        }
        assert_eq!(cluster.conflicts(), []);

        for member in [1, 2] {
            cluster.remove(member, "mail");
            cluster.refusals();
        }

        // Other unused blocks return within this time.
        cluster.0.run(150);
        assert_eq!(cluster.agree(), []);

        if cluster.0.running_nodes().contains(&0) {
            cluster.0.crash(0);
            cluster.0.run(60);
        }
    }
}

#[test]
fn external_networks_never_mix_or_double_an_address_in_partitions_and_crashes() {
    const SUBNETS: [&str; 4] = [
        EXTERNAL,
        "172.22.1.128/25",
        "172.22.0.0/16",
        "192.168.7.0/26",
    ];
    for seed in 0..6 {
        let mut cluster = Cluster::migrated(seed, 4);
        for step in 0..100 {
            let world = &mut cluster.0;
            let node = world.rng.random_range(0..4);
            let number = world.rng.random_range(0..SUBNETS.len());
            let sides: u8 = world.rng.random();

            match world.rng.random_range(0..12) {
                0 => world.partition(|node| usize::from(sides >> node & 1)),
                1 => world.partition(|_| 0),
                2 => {
                    world.crash(node);
                    world.launch(node, &[usize::from(node == 0)]);
                }
                3..7 => cluster.create(node, &format!("n{number}"), Some(SUBNETS[number])),
                _ => {
                    let networks = world.nodes[node].node().networks();
                    for entry in networks.in_force() {
                        let request = ClientRequest::AllocateIn(
                            format!("{}-{step}", entry.network.name),
                            entry.network.subnet,
                        );
                        world.send_request(node, request);
                    }
                }
            }
            cluster.0.run(1);
        }

        cluster.0.partition(|_| 0);
        assert_eq!(cluster.conflicts(), [], "seed {seed}");
        let owned = (0..4).map(|node| cluster.0.ledger.addresses_owned_at(node).count());
        assert!(owned.sum::<usize>() > 10, "seed {seed}");
    }
}

#[test]
fn a_member_has_subnets_for_a_month_without_the_admin_and_then_names_it() {
    let mut cluster = Cluster::migrated(1, 3);
    cluster.0.crash(0);
    cluster.0.crash(2);
    cluster.0.run(60);

    for number in 0..24 {
        cluster.create(1, &format!("n{number}"), None);
        cluster.succeed();
    }

    for number in 24..70 {
        cluster.create(1, &format!("n{number}"), None);
        cluster.0.run(1);
    }
    assert!(cluster.refusals().contains("belong to the admin"));

    cluster.create(1, "given", Some(EXTERNAL));
    assert!(cluster.refusals().contains("needs the admin"));
}
