//! Data directories of earlier releases, with which the daemon must start and lose nothing (control.md 8.1, 8.6).
//!
//! `tests/data` has an archive for each release that changed a format. The folder `wait`, with the program that delays
//! Docker containers until they are attached, is left out, because each daemon writes it again.

use anyhow::ensure;
use weave_tests::engine::Engine;
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// The archive comes from a host with a second peer, Docker and CNI containers, an exposed bridge, a DNS name, a
/// service and a policy. After its daemon was killed, the containers at 10.32.0.2 (Docker's plugin) and 10.32.0.4 (CNI)
/// were removed.
#[test]
#[ignore = "needs root"]
fn the_daemon_reads_a_data_directory_of_3_0_0_alpha_1() {
    Plan::mesh(1).without_keys().test("upgrade", |lab: &Lab| {
        let host = lab.host(1)?;
        let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/data/weave-3.0.0-alpha.1.tar.gz");
        let folder = host.data_dir().display().to_string();
        host.exec(&["tar", "-xzf", archive, "-C", &folder])?.ok()?;
        // Docker does not run yet, as during a boot, and so cannot report that the other containers are gone.
        let engine = Engine::prepare(host)?;
        // That version saved no options, so nothing shows that the host had no password.
        engine.launch(&["--resume", "--no-password"])?;

        // Targets, address ring, DNS name, service, policy and exposed address are all restored.
        for (command, expected) in [
            (&["status", "targets"][..], "192.168.77.9"),
            (&["status", "ipam"], "7a:00:00:00:00:01(h1) 786432 IPs"),
            (&["status", "ipam"], "7a:00:00:00:00:02() 262144 IPs"),
            (&["status", "dns"], "db 10.32.7.7 weave:extern"),
            (&["service", "list"], "export *:8080 -> 10.32.7.7:80"),
            (&["policy", "list"], "NetworkPolicy shop/closed enforce"),
            (&["ps", "weave:expose"], "10.32.5.5/12"),
            (&["status"], "Address: 10.32.5.5/12 (service,"),
        ] {
            wait_for(&format!("`{expected}` in {command:?}"), LIMIT, || {
                let printed = engine.weave(command)?.ok()?;
                let words: Vec<&str> = printed.split_whitespace().collect();
                ensure!(words.join(" ").contains(expected), "{printed}");
                Ok(Some(()))
            })?;
        }

        // The addresses of the two removed containers are released, but 10.32.0.3 stays allocated.
        wait_for(
            "only the addresses of removed containers to be released",
            LIMIT,
            || {
                let owned = engine.owned()?;
                let in_use = [2, 3, 4].map(|last| owned.contains(&format!("10.32.0.{last}/12")));
                ensure!(in_use == [false, true, false], "{owned}");
                Ok(Some(()))
            },
        )
    });
}
