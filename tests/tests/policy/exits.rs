//! Interfaces that Docker gives an attached container, and its published ports (control.md 6.9).

use std::fs;
use std::net::{SocketAddr, UdpSocket};

use anyhow::ensure;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use weave_tests::compose::{in_project, write_file};
use weave_tests::echo::Server;
use weave_tests::engine::{self, Engine, GATEWAY};
use weave_tests::lab::netns;
use weave_tests::policy::{apply, deny_egress, network_policy, run_with_file};
use weave_tests::process::{LIMIT, wait_for};

use super::outside::{EgressFixture, METADATA, OTHER, SITE, check_closed, plan, reach};

/// Returns a policy by which an app connects only to [`SITE`].
fn only_site(app: &str) -> Value {
    network_policy(
        app,
        app,
        json!({"egress": [{"to": [{"ipBlock": {"cidr": format!("{SITE}/32")}}]}]}),
    )
}

#[test]
#[ignore = "needs root"]
fn rules_hold_on_dockers_interfaces_from_the_first_packet_and_without_the_daemon() {
    plan(1).test("pol-exits", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;
        let host = engine.host();
        apply(lab.admin()?, &[only_site("db"), only_site("late"), only_site("plain")])?;

        let first = engine.sh(&format!(
            "docker run --rm -l app=db --net weave box sh -c '
             ping -c1 -W1 {OTHER} >/dev/null; echo $?; until ping -c1 -W1 {SITE} >/dev/null; do :; done'"
        ))?;
        ensure!(first.trim() == "1", "status of the forbidden first packet: {first}");

        let allowed = format!("{SITE}:443");
        let denied = [OTHER, METADATA, GATEWAY, &host.address().to_string()].map(|ip| format!("{ip}:443"));
        let denied = denied.each_ref().map(String::as_str);
        let db = site.run("db", "--net=weave")?;
        let late = site.run("late", "")?;
        let plain = site.run("plain", "")?;
        engine.attach("late")?;

        for name in ["db", "late"] {
            site.expect(name, &[&allowed], &denied)?;
        }
        site.wait_printed("flows db", &[&format!("db {SITE} 443/tcp allowed"), &format!("db {METADATA} 443/tcp DENIED")])?;

        let late_on_bridge = format!("{}:80", site.address_of("late", "bridge")?);
        check_closed(&plain.netns, &[&late_on_bridge])?;
        for to in denied {
            reach(&plain.netns, to)?;
        }

        engine.weave(&["stop"])?.ok()?;
        engine.sh("docker network create side && docker network connect side late && docker network connect side plain")?;
        check_closed(&late.netns, &[&format!("{}:80", site.address_of("plain", "side")?)])?;
        check_closed(&db.netns, &denied)?;
        reach(&db.netns, &allowed)?;

        site.launch()?;
        site.expect("late", &[&allowed], &denied)?;

        engine.weave(&["detach", "late"])?.ok()?;
        reach(&late.netns, denied[0])?;
        reach(&plain.netns, &late_on_bridge)?;
        engine.attach("late")?;
        check_closed(&late.netns, &denied)?;

        engine.sh("docker rm -f db")?;
        let refusal = engine.weave(&["stop", "--for-weave-net"])?.fails_with(1)?;
        ensure!(refusal.contains("rules of these containers: late"), "{refusal}");

        // A reset leaves the restricted container closed, also on an interface that it gets later.
        engine.sh("docker update --restart=always late plain")?;
        engine.weave(&["stop"])?.ok()?;
        let reset = engine.weave(&["reset", "--force"])?;
        let policies = engine.sh("docker inspect -f '{{.HostConfig.RestartPolicy.Name}}' late plain")?;
        ensure!(policies == "no\nalways\n", "{policies}");
        ensure!(reset.success() && reset.stderr.contains("restricted container late"), "{reset}");
        engine.sh("docker network create other && docker network connect other late")?;
        check_closed(&late.netns, &denied)?;
        reach(&plain.netns, denied[0]).map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_on_dockers_bridge_neither_lends_labels_nor_escapes_a_denial() {
    plan(1).test("pol-bridge", |lab| {
        let site = EgressFixture::start(lab)?;
        let [db, web, thief] = [
            site.run("db", "")?,
            site.run("web", "")?,
            site.run("thief", "")?,
        ];
        let on_weave = site.engine.attach("db")?;
        site.engine.attach("web")?;

        let from_web =
            json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]});
        apply(lab.admin()?, &[network_policy("db", "db", from_web)])?;

        let [server, client] = [
            site.address_of("db", "bridge")?,
            site.address_of("web", "bridge")?,
        ];
        reach(&web.netns, &format!("{server}:80"))?;

        let receiver = netns::inside(&db.netns, || Ok(UdpSocket::bind((server, 9000))?))?;
        let forger = netns::inside(&thief.netns, || {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            socket.set_ip_transparent_v4(true)?;
            socket.bind(&SocketAddr::new(client, 0).into())?;
            Ok(UdpSocket::from(socket))
        })?;

        wait_for("a denial", LIMIT, || {
            forger.send_to(b"x", (server, 9000))?;
            Ok(site
                .engine
                .weave(&["flows"])?
                .ok()?
                .contains("9000/udp")
                .then_some(()))
        })?;

        receiver.set_nonblocking(true)?;
        ensure!(
            receiver.recv(&mut [0]).is_err(),
            "the forged packet has arrived"
        );

        let mut denial = deny_egress("web", "db");
        denial["spec"]["egress"][0]["to"] = json!([{"networks": [format!("{on_weave}/32")]}]);
        apply(lab.admin()?, &[denial])?;
        site.expect("web", &[], &[&format!("{server}:80")])
    });
}

#[test]
#[ignore = "needs root"]
fn an_interface_without_a_port_is_reported() {
    plan(1).test("pol-unfilt", |lab| {
        let site = EgressFixture::start(lab)?;
        apply(lab.admin()?, &[only_site("db")])?;
        let _guests = [site.run("db", "")?, site.run("router", "")?];

        // Like an overlay network of Swarm, whose bridge is in a namespace of its own.
        site.engine
            .sh("pid() { docker inspect --format '{{.State.Pid}}' $1; }
             ip link add lan0 netns $(pid db) type veth peer name lan0 netns $(pid router)
             nsenter -t $(pid db) -n ip link set lan0 up")?;

        site.engine.attach("db")?;
        site.wait_printed("doctor", &["can't be enforced on its interface lan0"])?;
        site.wait_printed(
            &format!("policy check db {OTHER}:80"),
            &["no rule is enforced on the interface lan0"],
        )
    });
}

#[test]
#[ignore = "needs root"]
fn published_ports_judge_the_real_client() {
    plan(2).test("pol-publish", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        let clients = json!([
            {"podSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": ["web", "job"]}]}},
            {"ipBlock": {"cidr": format!("{}/32", site.outside.address())}},
        ]);
        let _db = site.run("db", "--net=weave --publish=8080:80")?;
        let [web, job, stranger] = ["web", "job", "stranger"].map(|name| site.run(name, "--net=weave"));
        let guests = [web?, job?, stranger?, site.run("plain", "")?];

        let frontend = format!("{}:8080", host.address());
        for guest in &guests {
            reach(&guest.netns, &frontend)?;
        }

        apply(lab.admin()?, &[network_policy("db", "db", json!({"ingress": [{"from": clients}]})), deny_egress("job", "db")])?;
        site.expect("web", &[&frontend], &[])?;
        for name in ["job", "stranger"] {
            site.expect(name, &[], &[&frontend])?;
        }

        check_closed(&guests[3].netns, &[&frontend])?;
        reach(site.outside.netns(), &frontend)?;

        site.wait_printed("flows db", &[&format!("{} db 80/tcp allowed", site.outside.address())])?;
        for end in ["stranger", "db"] {
            site.wait_printed(&format!("flows --denied {end}"), &["stranger db 80/tcp DENIED"])?;
        }
        site.wait_printed("ls --json", &["8080->80/tcp"])?;

        apply(lab.admin()?, &[network_policy("db", "db", json!({}))])?;
        check_closed(site.outside.netns(), &[&frontend])?;
        reach(host.netns(), "127.0.0.1:8080")?;

        let other = lab.host(2)?;
        other.launch(&[&host.address().to_string()])?;
        wait_for("the denial on another host", LIMIT, || other.weave(&["policy", "check", OTHER, &frontend])?.fails_with(2).map(Some))?;

        site.engine.sh("docker rm -f db")?;
        let _successor = site.run("successor", "--publish=8080:80")?;
        reach(&guests[2].netns, &frontend)?;

        let _db = site.run("db", "--net=weave --publish=8081:80")?;
        let frontend = format!("{}:8081", host.address());
        check_closed(&guests[2].netns, &[&frontend])?;
        site.engine.sh("weave-ctl stop && docker rm -f db")?;
        let _on_host = Server::start(host.netns(), 8081, "server")?;
        reach(site.outside.netns(), &frontend).map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_forged_source_passes_no_policy_at_a_published_port() {
    plan(1).test("pol-forged", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        host.sh("for setting in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$setting; done")?;

        let db = site.run("db", "--net=weave --publish=5000:5000/udp")?;
        let web = site.run("web", "--net=weave")?;
        let neighbour = site.run("neighbour", "--net=weave")?;
        let on_docker0 = site.run("plain", "")?;
        let target = SocketAddr::new(site.address_of("db", "weave")?, 5000);
        host.weave(&["service", "export", "5002/udp", &target.to_string()])?
            .ok()?;
        host.weave(&["expose", "--route"])?.ok()?;

        let from_web =
            json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]});
        apply(lab.admin()?, &[network_policy("db", "db", from_web)])?;
        site.expect("neighbour", &[], &["db:80"])?;

        let server = netns::inside(&db.netns, || Ok(UdpSocket::bind("0.0.0.0:5000")?))?;
        let frontend = SocketAddr::new(host.address(), 5000);
        let export = SocketAddr::new(host.address(), 5002);
        let outbound = netns::inside(&web.netns, || {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect(frontend)?;
            Ok(socket.local_addr()?.ip())
        })?;

        for forger in [&neighbour.netns, &on_docker0.netns, site.outside.netns()] {
            for source in [site.address_of("web", "weave")?, outbound] {
                for destination in [frontend, export] {
                    let text = format!("{forger} as {source} to {destination}");
                    netns::send_as(forger, source, destination, text.as_bytes())?;
                }
            }
        }

        // A frame that the bridge floods must not reach the export with the host's address as its
        // source.
        let script = format!(
            "ip route add {0} dev ethwe0; ip neighbour add {0} lladdr ff:ff:ff:ff:ff:ff dev ethwe0",
            host.address()
        );
        netns::run_in(&neighbour.netns, &["sh", "-ec", &script])?.ok()?;
        let own = site.address_of("neighbour", "weave")?;
        netns::send_as(&neighbour.netns, own, export, b"a flooded frame")?;

        netns::send_as(&web.netns, outbound, export, b"honest")?;

        let mut buffer = [0; 100];
        server.set_read_timeout(Some(LIMIT))?;

        // The export probes its target with datagrams that have no text.
        let mut length = 0;
        while !buffer[..length].iter().any(u8::is_ascii_alphabetic) {
            length = server.recv(&mut buffer)?;
        }
        let first = String::from_utf8_lossy(&buffer[..length]);

        ensure!(first == "honest", "db has got a datagram from {first}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn expose_opens_nothing_to_an_internal_bridge() {
    plan(1).test("pol-internal", |lab| {
        let site = EgressFixture::start(lab)?;
        site.engine.host().weave(&["expose", "--route"])?.ok()?;
        site.engine
            .sh("docker network create --internal --subnet 172.30.0.0/24 closed")?;
        site.engine
            .sh("docker network create --subnet 172.30.1.0/24 open")?;

        let db = site.run("db", "--net=weave")?;
        let closed = site.run("closed", "--net=closed")?;
        let open = site.run("open", "--net=open")?;
        let server = netns::inside(&db.netns, || Ok(UdpSocket::bind("0.0.0.0:5000")?))?;
        let target = SocketAddr::new(site.address_of("db", "weave")?, 5000);

        // With raw sockets, a container needs no route.
        netns::run_in(
            &closed.netns,
            &["ip", "route", "replace", "default", "via", "172.30.0.1"],
        )?
        .ok()?;
        netns::send_as(
            &closed.netns,
            site.address_of("closed", "closed")?,
            target,
            b"closed",
        )?;
        netns::send_as(
            &open.netns,
            site.address_of("open", "open")?,
            target,
            b"open",
        )?;

        let mut buffer = [0; 100];
        server.set_read_timeout(Some(LIMIT))?;
        let length = server.recv(&mut buffer)?;

        ensure!(
            buffer[..length] == *b"open",
            "the internal bridge reaches db"
        );
        Ok(())
    });
}

/// Checks that `job` is kept from a `db` whose port Docker chooses, although the daemon of `other`
/// stalls before it learns the port.
fn check_chosen_port(site: &EgressFixture<'_>, other: &Engine<'_>) -> anyhow::Result<()> {
    let daemon = other.host().reported_pid()?;
    let runtime = engine::directory(other.host())?.join("runtime");
    let script = fs::read_to_string(&runtime)?;
    let stall = format!("case \" $* \" in *' start '*) kill -STOP {daemon} ;; esac; exec runc");
    fs::write(&runtime, script.replace("exec runc", &stall))?;

    other.run_with(
        "box",
        &[
            "--name=chosen",
            "--label=app=db",
            "--net=weave",
            "--publish=8090-8091:80",
        ],
    )?;
    fs::write(&runtime, &script)?;

    let _server = Server::start(&other.netns_of("chosen")?, 80, "server")?;
    let binding = other.sh("docker port chosen 80 | head -1")?;
    let port = binding.trim().rsplit(':').next().unwrap_or_default();
    let frontend = format!("{}:{port}", other.host().address());
    reach(&site.engine.netns_of("web")?, &frontend)?;
    check_closed(&site.engine.netns_of("job")?, &[&frontend])?;

    other.sh(&format!("kill -CONT {daemon}"))?;
    let _on_host = Server::start(other.host().netns(), 8099, "server")?;
    site.expect(
        "job",
        &[&format!("{}:8099", other.host().address())],
        &[&frontend],
    )?;
    other.sh("docker rm -f chosen").map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_denial_holds_at_a_port_that_another_host_publishes() {
    plan(2).test("pol-far-port", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        let _clients = [
            site.run("web", "--net=weave")?,
            site.run("job", "--net=weave")?,
        ];

        let other = Engine::start(lab.host(2)?)?;
        other.launch(&[&host.address().to_string()])?;
        // To the clients' host, the addresses of this network are not those of containers.
        other
            .weave(&["network", "create", "far", "--subnet=172.22.1.0/24"])?
            .ok()?;
        other.run_with(
            "box",
            &[
                "--name=db",
                "--label=app=db",
                "--net=far",
                "--publish=8080:80",
            ],
        )?;
        let _server = Server::start(&other.netns_of("db")?, 80, "server")?;
        let frontend = SocketAddr::new(other.host().address(), 8080).to_string();

        apply(lab.admin()?, &[deny_egress("job", "db")])?;
        site.expect("web", &[&frontend], &[])?;
        site.expect("job", &[], &[&frontend])?;
        site.wait_printed("flows --denied job", &["8080/tcp DENIED"])?;
        check_chosen_port(&site, &other)?;

        let mut denial = deny_egress("db", "web");
        let from = denial["spec"]["egress"][0]["to"].take();
        denial["spec"]["egress"] = json!([]);
        denial["spec"]["ingress"] = json!([{"action": "Deny", "from": from}]);
        apply(lab.admin()?, &[denial])?;
        site.expect("job", &[&frontend], &[])?;
        site.expect("web", &[], &[&frontend])
    });
}

#[test]
#[ignore = "needs root"]
fn a_container_with_rules_does_not_start_if_the_daemon_dies_meanwhile() {
    plan(1).test("pol-dying", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        apply(lab.admin()?, &[only_site("db")])?;

        let runtime = engine::directory(host)?.join("runtime");
        let script = fs::read_to_string(&runtime)?;
        for label in ["app=db", "weave.egress=example.org"] {
            let run = format!(
                "docker run --rm --cap-drop NET_RAW -l {label} --net weave box sh -c 'echo started' || true"
            );
            ensure!(site.engine.sh(&run)? == "started\n", "{label} does not start");

            // Before Docker 28, the runtime is called after the plugin's last answer.
            let kill = format!("kill -KILL {}; exec runc", host.reported_pid()?);
            fs::write(&runtime, script.replace("exec runc", &kill))?;
            ensure!(
                site.engine.sh(&run)?.is_empty(),
                "{label} has started without weave"
            );
            fs::write(&runtime, &script)?;
            site.launch()?;
        }

        Ok(())
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_suggestion_for_a_compose_project_keeps_what_was_seen_and_blocks_the_rest() {
    plan(1).test("pol-suggest", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;
        let host = engine.host();
        engine.install_compose()?;

        let service = json!({"image": "box", "command": "sleep 100000", "dns": site.outside.address(), "dns_search": "."});
        let mut file = json!({"services": {"web": service, "db": service}, "networks": {"default": {"name": "weave", "external": true}}});
        file["services"]["web"]["ports"] = json!(["8080:80"]);
        write_file(engine, "shop", "compose.yaml", &file.to_string())?;
        in_project(engine, "shop", "docker compose up -d")?;

        let [web, db] = ["shop-web-1", "shop-db-1"];
        let _servers = [Server::start(&engine.netns_of(web)?, 80, "server")?, Server::start(&engine.netns_of(db)?, 80, "server")?];
        let seen = ["db:80", "api.example.com:443", "private.example.com:443", &format!("{GATEWAY}:443")];
        site.expect(web, &seen, &[])?;
        ensure!(site.connects(web, "example.org:443")?, "no connection");
        let lasting = reach(&engine.netns_of(web)?, &format!("{SITE}:443"))?;

        let frontend = format!("{}:8080", host.address());
        reach(site.outside.netns(), &frontend)?;
        site.wait_printed("flows shop", &["shop/web api.example.com 443/tcp allowed"])?;

        let suggested = engine.weave(&["policy", "suggest", "shop"])?.ok()?;
        ensure!(suggested.contains("api.example.com:443,db:80") && !suggested.contains("198.19."), "{suggested}");
        run_with_file(lab.admin()?, &["apply"], &suggested)?.ok()?;

        lasting.request()?;
        site.expect(web, &seen, &["api.example.com:80", "other.example:443", "metadata.example.com:80"])?;
        site.expect(db, &[], &["api.example.com:443", "web:80"])?;
        reach(site.outside.netns(), &frontend).map(drop)
    });
}
