//! Limits of a member of a cluster with host keys.

use serde_json::json;
use weave_networks::Request;
use weave_sim::{ClientRequest, Daemon, World};
use weave_types::network::{Holder, NetworkSpec};

#[test]
fn a_member_gets_half_of_a_subnet_unless_its_quota_is_lifted() {
    let mut world = World::with_ephemeral_token(1, 0);
    let subnet = "10.40.1.0/24".parse().unwrap();
    let spec = NetworkSpec {
        name: "shop".parse().unwrap(),
        subnet: Some(subnet),
        internal: None,
    };
    world.send_request(0, ClientRequest::Network(Request::Hold(spec, Holder::User)));
    world.run(5);
    let allocate = |world: &mut World<Daemon>, prefix: &str, count| {
        for number in 0..count {
            world.send_request(1, ClientRequest::AllocateIn(format!("{prefix}{number}"), subnet));
        }
        world.run_until("answers", 120, |world| world.ledger.all_answered());
        let owned = world.ledger.addresses_owned_at(1);
        owned
            .filter(|(address, _)| subnet.range().contains(*address))
            .count()
    };
    let share = allocate(&mut world, "first", 150);
    assert!((127..=128).contains(&share), "{share}");
    assert!(world.ledger.network_refusals[0].contains("weave grant host1 --no-quota"));
    let grant = json!({"grant": {"host": "host1", "add": {"no_quota": true}}});
    world.send_request(0, ClientRequest::Trust(grant.to_string()));
    world.run(5);
    assert_eq!(allocate(&mut world, "second", 50), share + 50);
}

/// `cargo xtask soak` runs 200 seeds. `WEAVE_SIM_SEEDS=FIRST..END` selects others here.
#[test]
fn a_hostile_member_harms_no_other_host_and_leaves_nothing_behind() {
    let seeds = std::env::var("WEAVE_SIM_SEEDS").unwrap_or_else(|_| "0..4".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();
    let fails = |seed: &u64| std::panic::catch_unwind(|| weave_sim::hostile::run(*seed)).is_err();
    let failed = Vec::from_iter(seeds.filter(fails));
    assert!(failed.is_empty(), "seeds {failed:?}");
}
