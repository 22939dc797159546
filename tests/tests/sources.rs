//! `attach --allow-source`: containers that send from more than their own addresses.

use anyhow::{Result, ensure};
use weave_tests::engine::{Engine, directory, need};
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::process::{self, BackgroundProcess, LIMIT, wait_for};

const FLOATING: &str = "10.47.255.10";

/// Waits until `doctor` prints all of `parts`.
pub(crate) fn wait_doctor(host: &Host, parts: &[&str]) -> Result<()> {
    wait_for("the finding", LIMIT, || {
        let doctor = host.weave(&["doctor"])?;
        let text = doctor
            .stdout
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        ensure!(parts.iter().all(|part| text.contains(part)), "{doctor}");
        Ok(Some(()))
    })
}

/// Runs this machine's keepalived in the network namespace of the container `lb`.
fn keepalived(engine: &Engine<'_>, interface: &str, priority: u8) -> Result<BackgroundProcess> {
    let dir = directory(engine.host())?.display().to_string();
    let config = format!(
        "vrrp_instance lb {{\n interface {interface}\n virtual_router_id 7\n priority {priority}\n advert_int 1\n \
         garp_master_refresh 1\n virtual_ipaddress {{\n {FLOATING}/12\n }}\n}}\n"
    );
    std::fs::write(format!("{dir}/keepalived.conf"), config)?;

    let script = format!(
        "exec nsenter --net --target $(docker inspect --format '{{{{.State.Pid}}}}' lb) keepalived --vrrp --dont-fork \
         --log-console --no-syslog -f {dir}/keepalived.conf --pid {dir}/keepalived.pid --vrrp_pid {dir}/vrrp.pid"
    );
    BackgroundProcess::start(engine.command("sh")?.args(["-c", &script]))
}

/// Waits until the client reaches the floating address at the container `lb` of this engine.
fn wait_served_by(client: &Container, engine: &Engine<'_>) -> Result<()> {
    wait_for("the floating address", LIMIT, || {
        client.exec(&["ping", "-c1", "-W1", FLOATING])?.ok()?;

        let neighbour = client.exec(&["ip", "neighbour", "show", FLOATING])?.ok()?;
        let own = engine.docker(&["exec", "lb", "ip", "link"])?.ok()?;
        ensure!(
            neighbour
                .split(' ')
                .nth(4)
                .is_some_and(|mac| own.contains(mac)),
            "{neighbour}"
        );
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn keepalived_fails_over_between_two_hosts() {
    Plan::mesh(2).test("vrrp", |lab: &Lab| {
        need("keepalived")?;
        let (first, second) = (Engine::start(lab.host(1)?)?, Engine::start(lab.host(2)?)?);
        first.launch(&["--ipalloc-init=consensus=2"])?;
        second.launch(&[
            "--ipalloc-init=consensus=2",
            &first.host().address().to_string(),
        ])?;
        for host in lab.hosts() {
            lab.grant(host, &format!("{FLOATING}/32"))?;
        }
        let (client, _) = second.host().attached("client")?;

        // A label that comes from the image does not allow any source address.
        let import = format!(
            "docker import -c 'LABEL weave.allow-source=any' {}/image.tar evil",
            directory(first.host())?.display()
        );
        process::run(first.command("sh")?.args(["-c", &import]), LIMIT)?.ok()?;
        first.run_with(
            "evil",
            &[
                "--name=lb",
                "--network=weave",
                "--label=weave.trust-image=true",
            ],
        )?;
        let master = keepalived(&first, "ethwe0", 200)?;

        wait_doctor(
            first.host(),
            &[
                &format!("packets of lb from {FLOATING}"),
                &format!("weave attach --allow-source {FLOATING} lb"),
            ],
        )?;
        client.no_ping(FLOATING.parse::<std::net::IpAddr>()?)?;

        first
            .weave(&["attach", "--allow-source", FLOATING, "lb"])?
            .ok()?;
        wait_served_by(&client, &first)?;
        let doctor = first.weave(&["doctor"])?.findings()?;
        ensure!(!doctor.contains("packets of lb"), "{doctor}");

        second.run_with(
            "box",
            &[
                "--name=lb",
                &format!("--label=weave.allow-source={FLOATING}"),
            ],
        )?;
        second.attach("lb")?;
        let _backup = keepalived(&second, "ethwe", 100)?;

        drop(master);
        // The shell that has started keepalived is not its only process.
        let end = format!(
            "kill $(cat {}/*.pid) || true",
            directory(first.host())?.display()
        );
        process::run(first.command("sh")?.args(["-c", &end]), LIMIT)?.ok()?;
        first.docker(&["stop", "--time=0", "lb"])?.ok()?;
        wait_served_by(&client, &second)?;

        // The choice outlasts restarts of the daemon and of the container.
        first.host().kill_daemon()?;
        first.launch(&["--resume"])?;
        first.docker(&["start", "lb"])?.ok()?;
        let _master = keepalived(&first, "ethwe0", 200)?;
        wait_served_by(&client, &first)
    });
}

#[test]
#[ignore = "needs root"]
fn a_network_includes_no_address_of_another_container() {
    Plan::mesh(2).trusted().dual_stack().test("given", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        lab.launch_all(&["--ipv6"])?;
        let (server, to) = first.attached("server")?;
        let router = first.container("router")?;
        let own = first.attach(&router, &["--allow-source=10.32.0.0/12,fd00:7::/48"])?;

        let sh = |container: &Container, script: &str| container.exec(&["sh", "-ec", script])?.ok();
        // The server counts the requests, because its replies may go to the rightful owner of an
        // address.
        let arrives = |from: &str| -> Result<bool> {
            let count = || sh(&server, "awk '/^Icmp: [0-9]/ {print $10}' /proc/net/snmp");
            let before = count()?;
            let mac = sh(&server, "ip -br link show ethwe | awk '{print $3}'")?;
            sh(&router, &format!("ip neighbour replace {to} lladdr {} dev ethwe; ip address replace {from}/32 dev ethwe
                                  ping -c2 -i0.2 -W1 -I {from} {to} || true; ip address del {from}/32 dev ethwe", mac.trim()))?;
            Ok(count()? != before)
        };
        let wait = |from: &str, expected: bool| wait_for(&format!("{from}: {expected}"), LIMIT, || Ok((arrives(from)? == expected).then_some(())));

        wait("10.40.0.77", true)?;
        ensure!(!arrives("10.48.0.1")?);

        let remote = second.container("remote")?;
        second.attach(&remote, &["10.40.0.77/12"])?;
        wait("10.40.0.77", false)?;
        wait_doctor(first, &["from 10.40.0.77", &format!("{} has this address", remote.id())])?;
        ensure!(!arrives(&first.attached("local")?.1.to_string())?);
        second.detach(&remote, &[])?;
        wait("10.40.0.77", true)?;

        sh(&router, "ip address add fd00:7:0:9::1/48 dev ethwe nodad")?;
        first.weave(&["attach", "fd00:7::2/48", &server.id()])?.ok()?;
        router.wait_ping("fd00:7::2".parse::<std::net::IpAddr>()?)?;

        // A bridge in the container sends with the MAC addresses of the machines behind it.
        sh(&router, "ip link add inner link ethwe up type macvlan; ip address add 10.40.0.78/32 dev inner")?;
        let behind = || router.exec(&["ping", "-c1", "-W1", "-I", "inner", &to.to_string()]);
        ensure!(!behind()?.success());
        wait_doctor(first, &["with the MAC address", "--allow-source any"])?;
        ensure!(first.attach(&router, &["--allow-source=any"])? == own);
        wait_for("an answer behind the bridge", LIMIT, || behind()?.ok().map(Some))?;
        first.attach(&router, &["--allow-source=none"])?;
        ensure!(!behind()?.success() && !arrives("10.40.0.77")?);
        Ok(())
    });
}
