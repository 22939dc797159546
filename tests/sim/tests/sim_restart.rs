//! Simulation of daemons that are restarted while their hosts are busy: the kernels must forward all the time.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use weave_ipam::mode::InitMode;
use weave_sim::{Launch, Settings, World, name};

const SEEDS: u64 = 40;
/// Interval at which the kernels' tables are checked.
const STEP: Duration = Duration::from_millis(1);

#[test]
fn frames_are_forwarded_throughout_a_restart_however_slow_the_kernels_are() {
    for seed in 0..SEEDS {
        let settings = Settings {
            seed,
            peers: 2,
            discovery: true,
            conn_limit: 0,
            same_short_id: false,
        };
        let mut world = World::with_daemons(settings, |_| Launch {
            range: "10.32.0.0/24".parse().unwrap(),
            init: InitMode::Seed(vec![name(0)]),
            has_password: seed % 5 == 0,
            has_fast_path: true,
        });
        world.launch(0, &[1]);
        world.launch(1, &[]);
        world.run(10);
        world.delay_kernel(usize::from(seed % 4 < 2), Duration::from_millis(seed * 10));
        let restarted = usize::from(seed % 2 == 1);
        world.crash(restarted);
        world.launch(restarted, &[1 - restarted]);
        for _ in 0..10_000 {
            world.run_for(STEP);
            if !(world.forwards(0, 1) && world.forwards(1, 0)) {
                world.fail("frames are lost");
            }
        }
        world.run_until("a connection", 0, |world| world.full_mesh());
    }
}
