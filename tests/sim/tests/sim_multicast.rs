//! The channel of multicast groups in a line of peers: what each neighbour needs, with peers that
//! lack the channel, forged records, and full tables.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::net::Ipv4Addr;
use std::time::Duration;

use serde_json::json;
use weave_mesh::channel::{Channel, ChannelContext, Channels};
use weave_mesh::core::MeshInput;
use weave_mesh::message::{GossipEnvelope, MeshMessage};
use weave_node::multicast::{CHANNEL, Filters, Groups, LIMITS, MulticastChannel};
use weave_sim::{Application, MeshWorld, Settings, name};

/// Peer that has the channel, or only relays it, as Weave Net and earlier versions do.
#[derive(Default)]
struct Host {
    channel: Option<MulticastChannel>,
    filters: Filters,
}

impl Channels for Host {
    fn names(&self) -> Vec<&'static str> {
        self.channel.iter().map(|_| CHANNEL).collect()
    }

    fn get(&mut self, name: &str) -> Option<&mut dyn Channel> {
        if name != CHANNEL {
            return None;
        }
        Some(self.channel.as_mut()?)
    }
}

impl Application for Host {
    const CHANNEL: &'static str = CHANNEL;
    const TICK_INTERVAL: Option<Duration> = Some(Duration::from_secs(5));

    fn on_tick(&mut self, out: &mut dyn ChannelContext) {
        if let Some(channel) = &mut self.channel {
            channel.tick(out);
        }
    }
}

type World = MeshWorld<Host>;

fn groups(numbers: impl IntoIterator<Item = u32>) -> Groups {
    numbers
        .into_iter()
        .map(|number| Ipv4Addr::from_bits(0xef00_0000 + number).into())
        .collect()
}

fn uid(world: &World, node: usize) -> u64 {
    world.nodes[node].mesh.own().unwrap().uid
}

fn listen(world: &mut World, node: usize, groups: Groups) {
    let fresh = MulticastChannel::new(name(node), uid(world, node));
    world.act(node, |host, out| {
        host.channel.get_or_insert(fresh).listen(out, Some(groups))
    });
}

fn unconnected(peers: usize) -> World {
    let settings = Settings {
        seed: 1,
        peers,
        discovery: false,
        conn_limit: 0,
        same_short_id: false,
    };
    World::new(settings, |_| Host::default())
}

/// Returns peers that each have a connection to the one before, and listen to their number.
fn line(peers: usize) -> World {
    let mut world = unconnected(peers);
    for node in 0..peers {
        listen(&mut world, node, groups([node as u32]));
    }
    for node in 1..peers {
        world.connect(node, &[node - 1]);
    }
    world.run(60);
    world
}

fn filters(world: &mut World, node: usize) -> Filters {
    let peer = &mut world.nodes[node].process;
    let channel = peer.app.channel.as_mut().unwrap();
    channel.topology_changed();
    if let Some(filters) = channel.take_filters(&peer.mesh, false) {
        peer.app.filters = filters;
    }
    peer.app.filters.clone()
}

/// Waits until `node` sends these groups to its neighbour `to`; `None` for all.
fn wait_sends(world: &mut World, seconds: u64, node: usize, to: usize, expected: Option<&[u32]>) {
    let expected = expected.map(|numbers| groups(numbers.iter().copied()));
    world.run_until("the filter", seconds, |world| {
        let found = filters(world, node)
            .remove(&name(to))
            .map(|(_, groups)| groups);
        (found == expected)
            .then_some(())
            .ok_or(format!("{found:?}"))
    });
}

#[test]
fn a_neighbour_needs_the_groups_of_the_peers_behind_it() {
    let mut world = line(4);
    wait_sends(&mut world, 1, 0, 1, Some(&[1, 2, 3]));
    wait_sends(&mut world, 1, 2, 1, Some(&[0, 1]));
    listen(&mut world, 3, groups([7]));
    wait_sends(&mut world, 1, 0, 1, Some(&[1, 2, 7]));

    // The last peer returns as a version without the channel, before the others have forgotten its
    // record.
    world.crash(3);
    world.restart(3, Host::default(), &[2]);
    world.run(60);
    wait_sends(&mut world, 1, 0, 1, None);
    wait_sends(&mut world, 1, 2, 1, Some(&[0, 1]));
}

#[test]
fn the_owner_corrects_a_forged_record() {
    let mut world = line(4);
    let first = world.unix_time(3).unsigned_abs() << 20;

    for version in [
        first + (1 << 40),
        first + (1 << 62),
        first + (1 << 63),
        u64::MAX - 1,
    ] {
        let record =
            json!({"peer": name(3), "uid": uid(&world, 3), "version": version, "groups": []});
        let message = MeshMessage::Gossip(GossipEnvelope {
            channel: CHANNEL.to_owned(),
            source: name(1),
            payload: record.to_string().into_bytes(),
        });

        let conn = world.nodes[0].mesh.connection_to(name(1)).unwrap();
        world.input(0, MeshInput::Received { conn, message });
        assert_eq!(
            filters(&mut world, 0)[&name(1)].1,
            groups([1, 2]),
            "no effect"
        );
        wait_sends(&mut world, 120, 0, 1, Some(&[1, 2, 3]));
    }
}

#[test]
fn peers_for_whose_groups_there_is_no_room_get_all() {
    let fitting = LIMITS.total / LIMITS.per_origin;
    let most = LIMITS.per_origin as u32;
    let mut world = line(3);
    listen(&mut world, 0, groups(0..=most));
    wait_sends(&mut world, 1, 1, 0, None);
    wait_sends(&mut world, 1, 1, 2, Some(&[2]));

    // Only the centre of this star has the channel.
    let mut world = unconnected(fitting + 2);
    listen(&mut world, 0, Groups::new());
    for node in 1..fitting + 2 {
        world.connect(node, &[0]);
    }
    world.run(10);

    for node in 1..fitting + 2 {
        let record = json!({"peer": name(node), "uid": uid(&world, node), "version": 1, "groups": groups(0..most)});
        world.act(0, |host, out| {
            let channel = host.channel.as_mut().unwrap();
            channel
                .on_gossip(out, record.to_string().as_bytes())
                .unwrap();
        });
    }

    assert_eq!(filters(&mut world, 0).len(), fitting);
}
