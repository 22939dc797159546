//! Situations from public reports of ordinary users.

use anyhow::{Result, ensure};
use weave_tests::compose::{create_cluster, in_project, start_engines, write_file};
use weave_tests::engine::Engine;
use weave_tests::lab::Plan;
use weave_tests::process::{LIMIT, wait_for};

#[test]
#[ignore = "needs root"]
fn a_host_with_a_vpn_joins_and_keeps_its_signed_name() {
    Plan::mesh(2).test("vpn-routes", |lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        admin.weave(&["init", "--no-restart"])?.ok()?;

        member.sh("ip tuntap add tun0 mode tun; ip link set tun0 up
             for route in 0.0.0.0/1 128.0.0.0/1 10.0.0.0/8 172.16.0.0/12; do ip route add $route dev tun0; done")?;

        let token = admin.weave(&["invite"])?.ok()?.replace("weave join", "");
        let printed = member.sh(&format!("weave-ctl join --no-restart --nickname edge {} 2>&1", token.trim()))?;
        ensure!(!printed.contains("ipalloc") && !printed.contains("overlap"), "{printed}");

        member.sh("weave-ctl network create --subnet 172.22.1.0/24 mail; ! weave-ctl doctor | grep route-overlap")?;

        let refusal = member.weave(&["options", "set", "--nickname", "nas"])?.fails_with(1)?;
        ensure!(refusal.contains("weave join --nickname nas"), "{refusal}");

        // Weave Net's commands keep their exit status, but say that nothing has happened.
        for command in ["rmpeer", "forget"] {
            let output = admin.weave(&[command, "misspelt"])?;
            ensure!(output.success() && output.stderr.contains("WARNING"), "{output}");
        }

        Ok(())
    });
}

/// Returns a project whose thirty auxiliary addresses leave only the two ends of the range.
fn project_with_full_range() -> String {
    let reserved: Vec<String> = (33..63)
        .map(|last| format!("a{last}: 172.22.1.{last}"))
        .collect();

    format!(
        "services: {{web: {{image: box, command: sleep 1000, stop_signal: SIGKILL}}}}
networks: {{default: {{ipam: {{config: [{{subnet: 172.22.1.0/24, ip_range: 172.22.1.32/27, aux_addresses: {{{}}}}}]}}}}}}",
        reserved.join(", ")
    )
}

#[test]
#[ignore = "needs root, Compose 2"]
fn an_ip_range_is_used_to_its_ends_and_then_reported_as_full() {
    Plan::mesh(2).test("full-range", |lab| {
        let engines = start_engines(&lab.hosts()[..1])?;
        create_cluster(lab.host(2)?, &engines)?;

        write_file(&engines[0], "shop", "compose.yaml", &project_with_full_range())?;
        let script = "weave-ctl compose setup; docker compose up -d --scale web=2; ! docker compose up -d --scale web=3 2>&1";

        let printed = in_project(&engines[0], "shop", script)?;
        ensure!(printed.contains("all addresses of the range 172.22.1.32/27"), "{printed}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn all_replicas_return_to_a_range_that_they_fill() {
    const PROJECT: &str = "
services: {web: {image: box, command: sleep 600, stop_signal: KILL}}
networks: {default: {ipam: {config: [{subnet: 172.22.1.0/24, ip_range: 172.22.1.8/30}]}}}
";

    Plan::mesh(2).test("refilled", |lab| {
        let engines = start_engines(&lab.hosts()[..1])?;
        create_cluster(lab.host(2)?, &engines)?;
        write_file(&engines[0], "shop", "compose.yaml", PROJECT)?;

        // A container that kept its former address as well would leave none for the last one.
        let script = "weave-ctl compose setup; docker compose up -d --scale web=4; docker compose down; \
                      docker compose up -d --scale web=4; docker compose ps --quiet | wc -l";
        let printed = in_project(&engines[0], "shop", script)?;

        ensure!(printed.trim_end().ends_with('4'), "{printed}");
        Ok(())
    });
}

fn allocated(engine: &Engine<'_>) -> Result<u64> {
    let report = engine.host().report()?;

    Ok(report.ipam.map_or(0, |ipam| ipam.active_ips))
}

#[test]
#[ignore = "needs root, Compose 2"]
fn an_address_that_docker_has_not_released_becomes_free() {
    Plan::mesh(2).test("leaked", |lab| {
        let engines = start_engines(&lab.hosts()[..1])?;
        create_cluster(lab.host(2)?, &engines)?;

        let engine = &engines[0];
        engine.run("web", "weave")?;
        let before = allocated(engine)?;

        // This is what the plugin leaves behind if Docker's call to release the address is lost.
        engine.sh(
            "curl --silent --fail -X POST --unix-socket $WEAVE_RUN_DIR/control.sock weave/ip/_",
        )?;
        ensure!(allocated(engine)? == before + 1);

        wait_for("the release of only that address", LIMIT, || {
            Ok((allocated(engine)? == before).then_some(()))
        })?;
        ensure!(
            engine
                .host()
                .log()
                .matches("that Docker no longer uses")
                .count()
                == 1
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn former_addresses_yield_to_containers_of_other_hosts() {
    Plan::mesh(2).test("formeryield", |lab| {
        let (needy, holder) = (Engine::start(lab.host(1)?)?, Engine::start(lab.host(2)?)?);
        needy.launch(&[])?;
        holder.launch(&[&needy.host().address().to_string()])?;
        needy.host().wait_connections(1, "established")?;
        needy.sh("weave-ctl grant h2 --no-quota")?;
        for engine in [&needy, &holder] {
            engine.sh("weave-ctl network create --subnet=172.22.1.0/29 shop")?;
        }

        holder.run_with("box", &["--net=shop", "--name=web", "--stop-signal=KILL"])?;
        let restart = || -> Result<String> {
            let format = "{{.NetworkSettings.Networks.shop.IPAddress}}";
            let former = holder.sh(&format!("docker inspect -f '{format}' web"))?;
            holder.sh("docker restart web")?;

            holder.wait_ping("web", former.trim())?;
            Ok(former.trim().to_owned())
        };

        let former = restart()?;
        needy.run_with("box", &["--net=shop", "--name=fixed", "--ip", &former])?;
        needy.wait_ping("fixed", "web")?;

        // The subnet has five addresses for containers.
        restart()?;
        for name in ["third", "fourth", "fifth"] {
            needy.run(name, "shop")?;
            holder.wait_ping("web", name)?;
        }
        Ok(())
    });
}
