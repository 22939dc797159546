//! The fast path on the running kernel, and the features that this kernel has. Lines that begin
//! with `FEATURE` become the table in docs/reference/kernels.md.

use anyhow::{Result, ensure};
use weave_overlay::fastdp::maps::FastPathMaps;
use weave_tests::endpoints::{attach_all, bulk_tcp_both_ways, first_and_last, implied_ipv6};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::verifier::verified_instructions;

/// Most instructions that the verifier of Linux 6.12 may process for one program.
///
/// Kernels refuse a program at a million, but their counts for the same program differ tenfold. A
/// limit that suits all of them would notice no costly loop, so this one is checked on a single
/// kernel.
const MAX_VERIFIED_INSTRUCTIONS: u32 = 130_000;

#[test]
#[ignore = "needs root, the reference kernel"]
fn each_program_is_cheap_to_verify() -> Result<()> {
    let counts = verified_instructions()?;
    println!("verified instructions: {counts:#?}");
    ensure!(counts.contains_key("weave_port"), "programs are missing");

    for (program, count) in counts {
        ensure!(
            count <= MAX_VERIFIED_INSTRUCTIONS,
            "{program} costs the verifier {count} instructions, more than {MAX_VERIFIED_INSTRUCTIONS}"
        );
    }
    Ok(())
}

/// Reports a feature as present if `command` succeeds.
fn probe(host: &Host, name: &str, command: &str) -> Result<()> {
    let works = host
        .exec(&command.split(' ').collect::<Vec<_>>())?
        .success();
    println!("FEATURE {name}: {}", if works { "yes" } else { "no" });
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn the_programs_load_and_carry_traffic() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("kernel", |lab: &Lab| {
            lab.launch_all(&[])?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            for log in [second.log(), first.log()] {
                ensure!(!log.contains("cannot load"), "{log}");
            }

            first.wait_connection_to(second, &["established unencrypted fastdp"])?;
            second.wait_connection_to(first, &["established unencrypted fastdp"])?;

            // The BPF programs carry TCP traffic, as their counters show.
            let ends = attach_all(lab)?;
            let (near, far) = first_and_last(&ends)?;
            near.container.wait_ping(far.ip)?;
            let maps = FastPathMaps::open(first.bpf_dir())?;
            // On a slow machine, late heartbeats can move a whole transfer to sleeve (the userspace
            // overlay), so transfers are repeated until the counters rise. A failed transfer ends
            // the test at once.
            wait_for("a transfer on the fast path", LIMIT, || {
                let transfer = bulk_tcp_both_ways(near, far, 200_000);
                let counters = maps.counters()?;
                let is_counted = counters.encap > 0 && counters.decap > 0;
                ensure!(is_counted || transfer.is_err(), "{counters:?}");
                Ok(Some(transfer))
            })??;
            println!("FEATURE redirect_peer: yes");

            near.container.wait_ping(implied_ipv6(far.ip))?;

            // The VXLAN packet keeps the user ID of a local sender, and must pass although that
            // user is not root.
            first.weave(&["expose"])?.ok()?;
            // ping gives up at once if ARP gets no answer within three seconds.
            wait_for("a ping response for an unprivileged user", LIMIT, || {
                first.ping_as_nobody(far.ip).map(Some)
            })?;

            // The remaining features are optional, and are only reported.
            let status = first.weave(&["status"])?.ok()?;
            let attach = if status.contains("Attach: tcx") {
                "TCX"
            } else {
                "clsact"
            };
            println!("FEATURE attached by: {attach}");

            println!(
                "FEATURE ESP: {}",
                if first.has_esp()? { "yes" } else { "no" }
            );
            probe(first, "netkit", "ip link add probe type netkit")?;
            probe(first, "Open vSwitch", "genl ctrl get name ovs_datapath")
        });
}
