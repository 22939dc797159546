//! Paths that open at the first packet (docs/reference/sizing.md).

use anyhow::{Context as _, Result, ensure};
use weave_tests::endpoints::attach_all;
use weave_tests::lab::{Host, Lab, Options, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Returns three hosts of which the outer two have these options, and are connected only to the one
/// in the middle.
pub(crate) fn star(options: impl Fn() -> Options) -> Plan {
    let outer = || options().arg("--conn-limit=1");
    Plan::mesh(3)
        .host_options(1, outer())
        .host_options(3, outer())
}

fn counter(host: &Host, name: &str) -> Result<u64> {
    let sleeve = host.report()?.sleeve.context("no sleeve")?;
    sleeve.counters.get(name).copied().context("no counter")
}

pub(crate) fn wait_idle(lab: &Lab) -> Result<()> {
    for (from, to) in [(1, 3), (3, 1)] {
        let peer = lab.host(to)?.peer_name();
        wait_for("an idle peer", LIMIT, || {
            let idle = lab.host(from)?.report()?.router.idle_peers;
            Ok(idle.contains(&peer).then_some(()))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn the_first_packet_of_a_pair_waits_for_its_keys_and_opens_a_direct_path() {
    star(Options::new).test("on-demand", |lab| {
        lab.launch_all(&["--full-mesh-limit=2"])?;
        let ends = attach_all(lab)?;
        wait_idle(lab)?;

        let (first, last) = (lab.host(1)?, lab.host(3)?);
        let hosts = first.weave(&["hosts"])?;
        ensure!(hosts.stdout.contains(" idle "), "{hosts}");

        ends[0].container.wait_ping(ends[2].ip)?;
        let held = counter(first, "held")? + counter(last, "held")?;
        ensure!(held > 0, "no frame has waited");
        for host in [first, last] {
            ensure!(counter(host, "drop_held")? == 0, "a waiting frame was lost");
        }

        let _pings = ends[0]
            .container
            .spawn(&["ping", "-qi", "0.2", &ends[2].ip.to_string()])?;
        first.wait_connection_to(last, &["path=direct"])?;
        Ok(())
    });
}
