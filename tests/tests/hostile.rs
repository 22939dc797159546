//! Short attack on a cluster without a password, by a machine that is not a peer. `cargo xtask soak
//! --hostile` runs the long version.

use std::io::Write as _;
use std::net::Ipv4Addr;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use serde_json::json;
use weave_tests::hostile::{Hostile, send_policy_records};
use weave_tests::lab::Plan;
use weave_tests::policy::{self, App, apply, network_policy, only_between};
use weave_tests::process::{LIMIT, wait_for};

#[test]
#[ignore = "needs root"]
fn cluster_recovers_from_an_attack() {
    let hostile = Hostile {
        seed: 1,
        time: Duration::from_secs(10),
    };
    Hostile::plan().test("stranger", |lab| {
        let summary = hostile.run(lab)?;
        // `eprintln!` cannot be used, because the test harness hides its output.
        let _ignored = writeln!(std::io::stderr(), "{summary}");
        Ok(())
    });
}

/// The stranger swaps the labels of two containers, in the name of their host and of one that does
/// not exist. A full store is tested in the simulator (sim_forged.rs).
#[test]
#[ignore = "needs root"]
fn forged_policy_records_do_not_last() {
    Plan::mesh(3).without_keys().test("forged-policy", |lab| {
        let (first, second, stranger) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        first.launch(&[])?;
        second.launch(&[&first.address().to_string()])?;

        let (server, client, evil) = (App::attach(first, "server")?, App::attach(second, "client")?, App::attach(second, "evil")?);
        client.container.wait_ping(server.ip)?;
        apply(first, &only_between("client", "server", 80))?;
        let listener = server.listen(80)?;

        let now = UNIX_EPOCH.elapsed()?.as_millis() as u64;
        let record = |origin: &str, content| json!({"origin": origin, "version": now + 60_000, "content": content});
        let claim = |address, app| json!({"workload": {"namespace": "default", "labels": {"app": app}}, "addresses": [address], "since": u64::MAX});
        let swap = json!({"endpoints": {"bucket": 0, "endpoints": [claim(evil.ip, "client"), claim(client.ip, "evil")]}});
        let filed = |name| {
            let id = json!({"kind": "NetworkPolicy", "namespace": "default", "name": name});
            json!({"document": {"id": id, "file": "f.yaml", "source": network_policy(name, "nobody", json!({}))}})
        };

        let (real, unreal) = (second.peer_name(), "fe:00:00:00:00:01");
        let records = [record(unreal, swap.clone()), record(&real, swap), record(unreal, filed("forged"))];

        wait_for("the forged records to arrive", LIMIT, || {
            send_policy_records(stranger, first, &records)?;
            Ok(first.weave(&["policy", "list"])?.ok()?.contains("forged").then_some(()))
        })?;
        first.weave(&["policy", "delete", "forged"])?.ok()?;

        let check_recovery = || {
            wait_for("the real labels", LIMIT, || {
                let check = |from: &App| first.weave(&["policy", "check", &from.ip.to_string(), &format!("{}:80", server.ip)]);
                Ok((check(&client)?.code == 0 && check(&evil)?.code == 2).then_some(()))
            })?;
            ensure!(policy::report(first)?.documents == 2);
            evil.cannot_connect(&listener)
        };
        check_recovery()?;
        client.connect(&listener)?;

        // The real host's labels also count while it is away, and after a restart.
        second.kill_daemon()?;
        first.weave(&["stop", "--keep-traffic"])?.ok()?;
        first.launch(&[])?;
        check_recovery()
    });
}

/// Each document would take gigabytes if its parts were multiplied out. The host where it enters
/// refuses it, and a host that gets it from a peer all the same goes on.
#[test]
#[ignore = "needs root"]
fn oversized_policies_do_not_end_a_daemon() {
    Plan::mesh(2).without_keys().test("oversized", |lab| {
        let (host, stranger) = (lab.host(1)?, lab.host(2)?);
        host.launch(&[])?;
        let daemons = host.daemon_pids();
        for pid in &daemons {
            host.sh(&format!("prlimit --pid {pid} --data={} --core=0", 1 << 30))?;
        }
        let (server, client) = (App::attach(host, "server")?, App::attach(host, "client")?);
        App::attach(host, "victim")?;

        let block = |n: u32| json!({"ipBlock": {"cidr": format!("{}/32", Ipv4Addr::from(0xc612_0000 + 2 * n))}});
        let port = |n: u32| json!({"port": 2 * n + 1});
        let ports = |count| (0..count).map(port).collect::<Vec<_>>();
        let blocks: Vec<_> = (0..10_000).map(block).collect();
        let by_block = |n| json!({"from": [block(n)], "ports": [port(n)]});
        let by_anyone = json!({"from": [{"ipBlock": {"cidr": "198.18.0.0/15"}}], "ports": ports(20_000)});
        let nested: Vec<_> = (0..8_000).map(by_block).chain([by_anyone]).collect();

        let documents = [
            ("many-rules", json!({"ingress": vec![json!({}); 70_000]})),
            ("nested-blocks", json!({"ingress": nested})),
        ];
        for (name, spec) in &documents {
            let text = network_policy(name, "victim", spec.clone()).to_string();
            let refusal = policy::run_with_file(host, &["apply"], &text)?;
            ensure!(refusal.code != 0 && refusal.stderr.contains("more than"), "{name}: {}", refusal.stderr);
        }

        let now = UNIX_EPOCH.elapsed()?.as_millis() as u64;
        let wide = ("wide", json!({"ingress": [{"from": blocks, "ports": ports(20_000)}]}));
        let records = documents.into_iter().chain([wide]).map(|(name, spec)| {
            let id = json!({"kind": "NetworkPolicy", "namespace": "default", "name": name});
            let document = json!({"id": id, "source": network_policy(name, "victim", spec)});
            json!({"origin": "fe:00:00:00:00:01", "version": now, "content": {"document": document}})
        });
        send_policy_records(stranger, host, &records.collect::<Vec<_>>())?;
        wait_for("the last record", LIMIT, || {
            Ok(host.weave(&["policy", "list"])?.ok()?.contains("wide").then_some(()))
        })?;

        // Other containers still start, and other policies still take effect.
        let late = App::attach(host, "late")?;
        apply(host, &only_between("client", "server", 80))?;
        let listener = server.listen(80)?;
        client.connect(&listener)?;
        late.cannot_connect(&listener)?;
        ensure!(host.daemon_pids() == daemons, "the daemon has restarted");
        Ok(())
    });
}
