//! Simulation of WeaveDNS on many peers: which names each peer knows after additions, deletions,
//! crashes and partitions.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;
use weave_mesh::channel::{Channel, ChannelContext, Channels};
use weave_names::entry::DnsEntryId;
use weave_names::names::{CHANNEL, NameFilter, Names, TOMBSTONE_LIFE};
use weave_sim::{Application, Faults, MeshWorld, Settings, name, node_of};

const DOMAIN: &str = "weave.local.";

/// Simulated peer with WeaveDNS.
struct Dns {
    names: Names,
    /// Whether WeaveDNS is switched off, as by `--no-dns`.
    off: bool,
}

impl Dns {
    fn new(node: usize) -> Self {
        Self {
            names: Names::new(name(node), DOMAIN),
            off: false,
        }
    }
}

impl Channels for Dns {
    fn names(&self) -> Vec<&'static str> {
        if self.off { Vec::new() } else { vec![CHANNEL] }
    }

    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        (name == CHANNEL && !self.off).then_some(&mut self.names as &mut dyn Channel)
    }
}

impl Application for Dns {
    const CHANNEL: &'static str = CHANNEL;
    const TICK_INTERVAL: Option<Duration> = Some(Duration::from_secs(5));

    fn on_tick(&mut self, out: &mut dyn ChannelContext) {
        self.names.tick(out);
    }
}

type World = MeshWorld<Dns>;

/// Expected DNS entries: index of the owning peer, and name.
type Model = BTreeSet<(usize, String)>;

fn world(seed: u64, peers: usize, is_weave_net: impl Fn(usize) -> bool) -> (World, Model) {
    let settings = Settings {
        seed,
        peers,
        discovery: seed.is_multiple_of(2),
        conn_limit: 0,
        same_short_id: false,
    };

    let mut world = World::new(settings, Dns::new);
    for (n, node) in world.nodes.iter_mut().enumerate() {
        node.is_weave_net = is_weave_net(n);
    }

    for node in 1..peers {
        let to = world.rng.random_range(0..node);
        world.connect(node, &[to]);
    }

    (world, Model::new())
}

fn add(world: &mut World, model: &mut Model, node: usize, what: &str) {
    world.act(node, |dns, out| {
        dns.names
            .register(out, "c", [10, 0, 0, 1].into(), what)
            .unwrap()
    });
    model.insert((node, format!("{what}.{DOMAIN}")));
}

fn delete(world: &mut World, model: &mut Model, node: usize, what: &str) {
    let filter = NameFilter {
        name: Some(what.to_owned()),
        ..NameFilter::default()
    };
    world.act(node, |dns, out| dns.names.remove(out, &filter));
    model.remove(&(node, format!("{what}.{DOMAIN}")));
}

/// Checks that all running peers know exactly the names of running peers.
fn check_names(world: &World, model: &Model) -> Result<(), String> {
    let up = world.running_nodes();
    let expected: Model = model
        .iter()
        .filter(|(n, _)| up.contains(n))
        .cloned()
        .collect();

    for node in up.into_iter().filter(|node| !world.nodes[*node].app.off) {
        let live: Model = world.nodes[node]
            .app
            .names
            .entries()
            .filter(|(_, state)| state.is_live())
            .map(|(id, _)| id)
            .map(|id: &DnsEntryId| (node_of(id.origin()), id.hostname().to_owned()))
            .collect();

        if live != expected {
            let lacks: Vec<_> = expected.difference(&live).collect();
            let wrong: Vec<_> = live.difference(&expected).collect();
            return Err(format!("peer {node} lacks {lacks:?} and has {wrong:?}"));
        }
    }

    Ok(())
}

fn wait_names(world: &mut World, model: &Model, what: &str, limit: u64) {
    world.run_until(what, limit, |world| check_names(world, model));
}

#[test]
fn names_converge_after_crashes_partitions_and_deletions() {
    for seed in 0..6 {
        // Depending on the seed, no peer, a third of the peers, or all of them use the gossip
        // protocol of Weave Net peers.
        let (mut world, mut model) = world(seed, 9, |n| match seed % 3 {
            0 => false,
            1 => n % 3 == 0,
            _ => true,
        });
        for node in 0..9 {
            // All clocks are wrong. With Weave Net peers the error must be small, because it
            // extends the life of tombstones (records of deleted names).
            let most = if seed % 3 == 0 { 3600 } else { 100 };
            world.nodes[node].skew = (seed as i64 - 3) * (node as i64 % 3) * most;
            add(&mut world, &mut model, node, "same");
            add(&mut world, &mut model, node, &format!("own{node}"));
        }
        wait_names(&mut world, &model, "all peers to know all names", 120);

        // A name is deleted during a partition, and one peer restarts without its names.
        world.partition(|node| usize::from(node > 5));
        world.run(10);
        delete(&mut world, &mut model, 0, "same");
        delete(&mut world, &mut model, 7, "own7");
        add(&mut world, &mut model, 8, "late");
        world.crash(3);
        model.retain(|(node, _)| *node != 3);
        world.restart(3, Dns::new(3), &[0, 7]);
        world.run(30);
        add(&mut world, &mut model, 3, "again");

        world.partition(|_| 0);
        world.faults = Faults {
            lost: 50,
            duplicated: 50,
            delayed: 50,
        };
        wait_names(
            &mut world,
            &model,
            "all peers to know all names after a partition",
            600,
        );
        world.run(90);
        check_names(&world, &model).unwrap();
        world.faults = Faults::default();

        // Names are added and deleted in quick succession.
        for round in 0..60 {
            let node = world.rng.random_range(0..9);
            let what = format!("n{}", world.rng.random_range(0..3));
            match round % 2 {
                0 => add(&mut world, &mut model, node, &what),
                _ => delete(&mut world, &mut model, node, &what),
            }
            world.run_for(Duration::from_millis(300));
        }

        world.crash(8);
        wait_names(
            &mut world,
            &model,
            "all peers to know all names after many changes",
            120,
        );

        // Tombstones expire in the end, and no deleted name returns.
        world.run(TOMBSTONE_LIFE.as_secs() + 900);
        check_names(&world, &model).unwrap();
        for node in world.running_nodes() {
            let names = &world.nodes[node].app.names;
            let live = model.iter().filter(|(n, _)| *n != 8).count();
            assert_eq!(names.entries().count(), live, "seed {seed}, {node}");
            assert_eq!(names.skipped(), 0);
        }
    }
}

/// Changes must spread quickly over many hops, not only through the digests that peers exchange
/// every 30 s.
#[test]
fn changes_of_names_spread_within_seconds() {
    for (seed, with_weave_net) in [(1, false), (3, true)] {
        let (mut world, mut model) = world(seed, 16, |n| with_weave_net && n % 4 == 1);
        wait_names(&mut world, &model, "all peers to know all names", 60);
        world.run_until("a converged mesh", 120, World::converged);
        world.run(31);

        for round in 0..8 {
            add(&mut world, &mut model, round, "new");
            wait_names(&mut world, &model, "all peers to know the new name", 3);
            delete(&mut world, &mut model, round, "new");
            wait_names(
                &mut world,
                &model,
                "all peers to forget the deleted name",
                3,
            );
        }
    }
}

/// The three inner peers of a line of five have no WeaveDNS, as with `--no-dns`.
#[test]
fn peers_without_dns_relay_names() {
    let settings = Settings {
        seed: 5,
        peers: 5,
        discovery: false,
        conn_limit: 0,
        same_short_id: false,
    };
    let mut world: World = MeshWorld::new(settings, Dns::new);
    let mut model = Model::new();

    for node in 1..5 {
        world.nodes[node].app.off = (1..4).contains(&node);
        world.connect(node, &[node - 1]);
    }
    world.run_until("a converged line", 120, World::converged);

    for node in [0, 4] {
        add(&mut world, &mut model, node, &format!("own{node}"));
    }
    wait_names(&mut world, &model, "both ends to know all names", 30);

    delete(&mut world, &mut model, 4, "own4");
    wait_names(
        &mut world,
        &model,
        "both ends to forget the deleted name",
        30,
    );

    // No message is relayed in circles.
    let before = world.traffic.clone();
    world.run(300);
    let messages = world.traffic.since(&before).total().messages;
    assert!(messages < 5 * 300, "{messages} messages without any change");
}
