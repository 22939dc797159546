//! The whole cluster from one host: `ls`, `ping`, `flows`, `doctor --all`, `policy suggest` and
//! `map` (docs/reference/inspection.md).

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weave_tests::endpoints::keep_busy;
use weave_tests::engine::need;
use weave_tests::lab::{Host, Lab, Options, Plan};
use weave_tests::policy::{
    App, apply, begin_connection, deny_egress, exchange, network_policy, run_with_file,
};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::sleeve::PASSWORD;

/// Options for a cluster with a password whose containers use the fast path.
fn closed() -> Options {
    Options::new()
        .password(PASSWORD)
        .trusted_subnets("0.0.0.0/0,::/0")
}

/// Waits until the JSON of a command passes `check`.
fn wait_json(host: &Host, line: &str, check: impl Fn(&Value) -> bool) -> Result<Value> {
    let args: Vec<_> = line.split(' ').chain(["--json"]).collect();
    wait_for(line, 2 * LIMIT, || {
        let output = host.weave(&args)?;
        let value = serde_json::from_str(&output.stdout).with_context(|| output.to_string())?;
        ensure!(check(&value), "{output}");
        Ok(Some(value))
    })
}

/// Waits until `weave ping` names a cause, and checks that its explanation contains `words`.
fn wait_cause(host: &Host, ends: &str, cause: &str, words: &str) -> Result<()> {
    wait_json(host, &format!("ping {ends}"), |found| {
        found["fault"]["cause"] == cause && found["fault"].to_string().contains(words)
    })?;
    Ok(())
}

fn wait_text(host: &Host, line: &str, parts: &[&str]) -> Result<()> {
    wait_for(line, 2 * LIMIT, || {
        let output = host.weave(&line.split(' ').collect::<Vec<_>>())?;
        let text = output
            .stdout
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        ensure!(parts.iter().all(|part| text.contains(part)), "{output}");
        ensure!(
            output.stdout.lines().all(|line| line.chars().count() <= 80),
            "{output}"
        );
        Ok(Some(()))
    })
}

/// Returns the aggregates between two services with a verdict.
fn aggregates<'a>(flows: &'a Value, from: &str, to: &str, denied: bool) -> Vec<&'a Value> {
    let all = flows["flows"].as_array().into_iter().flatten();
    all.filter(|aggregate| {
        aggregate["from"]["service"] == from
            && aggregate["to"]["service"] == to
            && aggregate["denied"] == denied
    })
    .collect()
}

/// Returns the number of allowed connections from `client` to a port of `server`.
fn counted_connections(flows: &Value, port: u16) -> Option<u64> {
    aggregates(flows, "client", "server", false)
        .iter()
        .find(|aggregate| aggregate["port"]["number"] == port)
        .and_then(|aggregate| aggregate["connections"].as_u64())
}

/// Returns the number of bytes in allowed connections from `client` to `server`.
fn counted_bytes(flows: &Value) -> u64 {
    aggregates(flows, "client", "server", false)
        .iter()
        .filter_map(|aggregate| aggregate["bytes"].as_u64())
        .sum()
}

#[test]
#[ignore = "needs root"]
fn ping_names_faults_of_containers() {
    Plan::line(3).trusted().test("ping", |lab: &Lab| {
        let ([client, stranger, server], host) = (App::launch_trio(lab)?, lab.host(2)?);
        let (_listener, _socket) = (server.listen(80)?, server.udp(53)?);
        let _local = server.inside(|| Ok(TcpListener::bind("127.0.0.1:81")?))?;

        let hops = [
            "hop h1 -> h2: fast path, not encrypted, MTU",
            "hop h2 -> h3",
            "bytes arrive",
            "answers on 80/tcp in",
        ];
        wait_text(host, "ping client server:80", &hops)?;
        wait_text(
            host,
            "ping client server:53/udp",
            &["OK", "listens on 53/udp"],
        )?;

        wait_text(
            host,
            "ls",
            &[
                &format!("default h1 running {}", client.ip),
                &format!("default h3 running {}", server.ip),
            ],
        )?;

        wait_text(lab.host(1)?, "hosts", &["this host", "fastdp", "via h2"])?;
        wait_text(
            lab.host(1)?,
            "status paths",
            &["h2 * bypass", "h3 * relay via h2 working"],
        )?;
        wait_json(lab.host(1)?, "hosts", |found| {
            found["hosts"][2]["version"] == weave_types::VERSION
                && found["hosts"][2]["round_trip_micros"].is_u64()
        })?;

        wait_text(host, "ping h3", &["OK h2 reaches h3 in"])?;
        wait_text(host, "ping h1 h3", &["hop h1 -> h2", "hop h3 -> h2", "OK"])?;

        host.weave(&["policy", "check", "default/client", "server.default:80"])?
            .ok()?;
        let unknown = host.weave(&["policy", "check", "nobody", "server:80", "--json"])?;
        let printed: Value = serde_json::from_str(&unknown.stdout)?;
        ensure!(
            unknown.code == 1 && printed["error"].is_string(),
            "{unknown}"
        );

        wait_cause(host, "client nobody:80", "unknown-name", "nobody")?;
        wait_cause(host, "client server:82", "nothing-listens", "listens: 80")?;
        wait_cause(
            host,
            "client server:81",
            "nothing-listens",
            "only on 127.0.0.1:81",
        )?;
        wait_cause(host, "client server:54/udp", "nothing-listens", "54/udp")?;
        host.weave(&["ping", "client", "server:82"])?
            .fails_with(2)?;

        let apart = host.container("apart")?;
        host.attach(&apart, &["--label=app=apart", "10.99.0.1/24"])?;
        wait_cause(host, "apart server:80", "other-subnet", "different subnet")?;

        let forge = format!(
            "ip address add 10.47.9.9/32 dev ethwe && ip route add {} dev ethwe src 10.47.9.9",
            server.ip
        );
        stranger.container.exec(&["sh", "-c", &forge])?.ok()?;
        wait_cause(host, "stranger server:80", "forged-source", "10.47.9.9")?;

        let ingress =
            json!({"ingress": [{"from": [{"podSelector": {}}], "ports": [{"port": 8080}]}]});
        apply(lab.admin()?, &[network_policy("only", "server", ingress)])?;
        wait_cause(
            host,
            "client server:80",
            "ingress-denied",
            "if the port were 8080",
        )?;

        apply(lab.admin()?, &[deny_egress("client", "server")])?;
        wait_cause(
            host,
            "client server:8080",
            "egress-denied",
            "ClusterNetworkPolicy deny",
        )?;

        // One replica that does not listen fails the whole service.
        let _listening = client.listen(80)?;
        let _replica = App::attach(host, "client2")?;
        wait_text(
            host,
            "ping server client:80",
            &["nothing listens", "1 of 2 connections work"],
        )
    });
}

#[test]
#[ignore = "needs root"]
fn ping_and_doctor_name_faults_of_hosts() {
    Plan::mesh(2)
        .without_keys()
        .options(closed())
        .test("faults", |lab: &Lab| {
            let ([_client, _, _server], first, second) =
                (App::launch_trio(lab)?, lab.host(1)?, lab.host(2)?);
            wait_text(
                first,
                "doctor --all",
                &["1 h1 · B 2 h2 B ·", "nothing to repair; 2 of 2"],
            )?;

            let near = first.endpoint("busy")?;
            let far = second.endpoint("busy")?;
            let _traffic = keep_busy(&near, &far)?;

            let (_streams, blocked) = (
                lab.block_streams()?,
                second.drop_incoming("udp dport 6783-6784")?,
            );
            wait_cause(first, "client server", "udp-blocked", "allow UDP")?;
            wait_json(first, "doctor --all", |found| {
                found["paths"]["h1"]["h2"] == "down"
                    && found["findings"].to_string().contains("path-broken")
            })?;
            blocked.unblock()?;
            wait_text(first, "ping client server", &["OK"])?;

            lab.disable_offloads()?;
            let mtu_limit = lab.drop_longer_than(1340)?;
            wait_json(first, "ping client server", |found| {
                found["fault"]["cause"] == "mtu-limited"
                    || found["steps"].to_string().contains("MTU-limited: the path")
            })?;
            mtu_limit.unblock()?;

            second.kill_daemon()?;
            lab.link(second, false)?;
            wait_cause(first, "client server", "host-down", "h2 is not reachable")?;
            wait_json(first, "hosts", |found| found["hosts"][1]["path"] == "down")?;
            let listed = first.weave(&["ls"])?;
            ensure!(
                listed.stdout.contains("h2") && listed.stderr.contains("h2: it is not reachable"),
                "{listed}"
            );

            lab.link(second, true)?;
            second.launch(&[
                "--password=the password of another cluster",
                &first.address().to_string(),
            ])?;
            first.weave(&["connect", &second.address().to_string()])?;
            wait_cause(first, "client server", "wrong-password", "password")
        });
}

/// `WEAVE_CONNECTIONS=1000000` makes more connections.
fn check_counts(lab: &Lab, overlay: &str) -> Result<()> {
    let count: u64 = std::env::var("WEAVE_CONNECTIONS").map_or(Ok(1000), |text| text.parse())?;
    let first = lab.host(1)?;
    let last = lab.host(2)?;
    let _block = (overlay == "sleeve")
        .then(|| lab.block_vxlan(first, last))
        .transpose()?;

    let [client, stranger, server] = App::launch_trio(lab)?;
    first.wait_connection_to(last, &["established", overlay])?;
    last.wait_connection_to(first, &["established", overlay])?;

    let (listener, sink) = (server.listen(80)?, server.udp(53)?);
    let (to, lasting) = (listener.local_addr()?, client.connect(&listener)?);
    // Otherwise closed connections use up the client's ports.
    client
        .container
        .exec(&["sysctl", "-qw", "net.ipv4.tcp_max_tw_buckets=2000"])?
        .ok()?;
    client.inside(|| {
        (1..count).try_for_each(|_| {
            let (near, (mut far, _)) = (TcpStream::connect(to)?, listener.accept()?);
            drop(near);
            Ok(far.read_to_end(&mut Vec::new()).map(drop)?)
        })
    })?;

    let statistics = client
        .container
        .exec(&["nstat", "-azs", "TcpExtTCPSynRetrans"])?
        .ok()?;
    let repeated: u64 = statistics
        .split_whitespace()
        .nth(2)
        .context("no statistics")?
        .parse()?;

    let socket = client.udp(40000)?;
    (0..20).try_for_each(|_| socket.send_to(b"?", (server.ip, 53)).map(drop))?;
    sink.recv(&mut [0])?;
    sink.send_to(b"!", (client.ip, 40000))?;

    // A scan of all ports, of which most are denied, evicts no other flow.
    apply(
        first,
        &[network_policy(
            "only",
            "server",
            json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "client"}}}]}]}),
        )],
    )?;
    stranger.inside(|| {
        (1..=3000)
            .try_for_each(|port| begin_connection(stranger.ip, (server.ip, port).into()).map(drop))
    })?;
    wait_json(last, "flows", |flows| {
        let denied = aggregates(flows, "stranger", "server", true);
        counted_connections(flows, 80)
            .is_some_and(|found| (count..=count + repeated).contains(&found))
            && counted_connections(flows, 53) == Some(1)
            && aggregates(flows, "server", "client", false).is_empty()
            && denied
                .first()
                .is_some_and(|aggregate| aggregate["rule"].to_string().contains("default/only"))
            && flows["gaps"].to_string().contains("left out")
    })?;

    wait_text(
        first,
        "flows --denied --since 10m server",
        &["stranger server", "DENIED", "near miss"],
    )?;

    // Bytes are counted only while somebody watches.
    wait_json(first, "flows", |flows| counted_bytes(flows) == 0)?;

    let follower = first.spawn(&[&first.binary().to_string_lossy(), "flows", "-f", "client"])?;
    wait_for("a line about the old connection", 2 * LIMIT, || {
        exchange(&lasting)?;
        Ok(follower
            .printed()?
            .contains("client -> server 80/tcp: 0 new connections")
            .then_some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn connections_on_the_fast_path_are_counted_exactly() {
    Plan::mesh(2)
        .trusted()
        .test("count", |lab: &Lab| check_counts(lab, "fastdp"));
}

#[test]
#[ignore = "needs root"]
fn connections_on_sleeve_are_counted_exactly() {
    Plan::mesh(2)
        .trusted()
        .test("count-sleeve", |lab: &Lab| check_counts(lab, "sleeve"));
}

#[test]
#[ignore = "needs root"]
fn flows_and_probes_need_a_password_or_consent_and_root() {
    Plan::mesh(2).without_keys().test("consent", |lab: &Lab| {
        let ([_client, _, _server], first, second) =
            (App::launch_trio(lab)?, lab.host(1)?, lab.host(2)?);

        wait_json(second, "flows", |flows| {
            flows["gaps"]
                .to_string()
                .contains("h1: it answers this only")
                && flows["flows"]
                    .as_array()
                    .is_some_and(|all| all.iter().all(|aggregate| aggregate["at_client"] == false))
        })?;
        wait_cause(second, "client server", "not-tried", "--allow-inspection")?;

        first
            .weave(&["options", "set", "--allow-inspection"])?
            .ok()?;
        wait_text(second, "ping client server", &["OK"])?;

        let user = first.exec(&[
            "setpriv",
            "--reuid=65534",
            "--regid=65534",
            "--clear-groups",
            "curl",
            "-sd{}",
            "127.0.0.1:6784/v1/inspect/query",
        ])?;
        ensure!(user.stdout.contains("only root"), "{user}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_suggested_policy_allows_what_was_seen_and_nothing_else() {
    Plan::mesh(2).trusted().test("suggest", |lab: &Lab| {
        let ([client, stranger, server], host) = (App::launch_trio(lab)?, lab.host(1)?);
        let (used, unused) = (server.listen(5432)?, server.listen(22)?);
        let lasting = client.connect(&used)?;

        // A refused connection is no reason for a rule.
        ensure!(
            stranger
                .inside(|| Ok(TcpStream::connect((server.ip, 23))?))
                .is_err()
        );

        // Nor is a datagram without an answer.
        let (asking, answering) = (client.udp(40000)?, server.udp(5300)?);
        asking.send_to(b"?", (server.ip, 5301))?;
        asking.send_to(b"?", (server.ip, 5300))?;
        answering.recv(&mut [0])?;
        answering.send_to(b"!", (client.ip, 40000))?;
        asking.recv(&mut [0])?;

        // Nor is a test, although the server's host can't tell it from other connections.
        host.weave(&["expose"])?.ok()?;
        host.weave(&["ping", &format!("{}:22", server.ip)])?.ok()?;
        wait_text(
            host,
            "flows",
            &[
                "5432/tcp allowed",
                "23/tcp no reply",
                "5301/udp",
                "22/tcp allowed",
            ],
        )?;

        let text = wait_for(
            "a suggestion for which all hosts have answered",
            LIMIT,
            || {
                let text = host.weave(&["policy", "suggest", "default"])?.ok()?;
                Ok((!text.contains("may be missing")).then_some(text))
            },
        )?;
        ensure!(
            text.matches("kind: NetworkPolicy").count() == 3
                && text.contains("port: 5432")
                && text.contains("port: 5300")
                && !text.contains("port: 5301")
                && !text.contains("port: 23")
                && !text.contains("ipBlock"),
            "{text}"
        );

        run_with_file(host, &["apply", "--audit"], &text)?.ok()?;
        stranger.connect(&used)?;
        wait_text(host, "flows stranger", &["5432/tcp audit", "seen-"])?;

        let map =
            host.sh("weave-ctl map --output $WEAVE_RUN_DIR/map.html; cat $WEAVE_RUN_DIR/map.html")?;
        ensure!(
            map.contains("stranger") && map.contains("5432"),
            "the map lacks a flow"
        );

        run_with_file(host, &["apply"], &text)?.ok()?;
        exchange(&lasting)?;
        // A new replica is allowed by its labels.
        App::attach(lab.host(2)?, "client2")?.connect(&used)?;
        stranger.cannot_connect(&used)?;
        client.cannot_connect(&unused)?;
        server.cannot_connect(&client.listen(5432)?)
    });
}

/// Opens a page in Chromium, and returns its document after the scripts have run.
fn render(host: &Host, page: &str) -> Result<String> {
    // The tests run as root, for whom Chromium has no sandbox.
    let options = "--headless --no-sandbox --disable-gpu --disable-background-networking \
        --disable-component-update --window-size=1600,1000 --virtual-time-budget=1500 --dump-dom";
    let directory = tempfile::tempdir()?;
    let profile = directory.path().display();
    host.sh(&format!(
        "chromium {options} --user-data-dir={profile} '{page}'"
    ))
}

#[test]
#[ignore = "needs root"]
fn a_browser_shows_the_map_and_takes_names_for_text() {
    const HOSTILE: &str = "</script><img src=x>";
    let hostile = Options::new()
        .arg("--allow-inspection")
        .arg(&format!("--nickname={HOSTILE}"));

    // With host keys, the page would show the name with which the host has joined.
    Plan::mesh(2)
        .without_keys()
        .options(Options::new().arg("--allow-inspection"))
        .host_options(2, hostile)
        .test("map", |lab: &Lab| {
            need("chromium")?;
            let ([client, _, server], host, directory) =
                (App::launch_trio(lab)?, lab.host(1)?, tempfile::tempdir()?);
            apply(host, &[deny_egress("client", "server")])?;
            client.cannot_connect(&server.listen(80)?)?;

            let map = host.spawn(&[&host.binary().to_string_lossy(), "map"])?;
            let address = wait_for("the address", LIMIT, || {
                Ok(map
                    .printed()?
                    .split_whitespace()
                    .find(|word| word.starts_with("http"))
                    .map(str::to_owned))
            })?;
            let (root, _token) = address
                .trim_end_matches('/')
                .rsplit_once('/')
                .context("no token")?;

            ensure!(
                !host
                    .exec(&["curl", "-sf", &format!("{root}/data")])?
                    .success()
            );

            let file = directory.path().join("map.html").display().to_string();
            let shows = |page: &str, parts: &[&str]| {
                wait_for(page, 4 * LIMIT, || {
                    host.weave(&["map", "--output", &file])?.ok()?;
                    let document = render(host, page)?;
                    let (shown, _scripts) = document.split_once("</main>").context("no page")?;
                    ensure!(
                        parts.iter().all(|part| shown.contains(part))
                            && !shown.contains("><img src=\"x\""),
                        "{shown}"
                    );
                    Ok(Some(()))
                })
            };

            shows(
                &address,
                &[
                    "class=\"edge denied\"",
                    ">80/tcp<",
                    ">stranger<",
                    "live, from h1",
                ],
            )?;
            shows(
                &format!("file://{file}#hosts"),
                &[
                    "class=\"edge bypass\"",
                    "&lt;/script&gt;&lt;img src=x&gt;",
                    "snapshot of",
                ],
            )
        });
}

#[test]
#[ignore = "needs root"]
fn a_browser_draws_four_projects_without_overlaps_and_marks_ended_containers() {
    // Recorded from four Compose projects on three hosts.
    const PROJECTS: &str = include_str!("../data/map/projects.json");
    const CHECK: &str = include_str!("../data/map/check.js");
    Plan::mesh(1).test("map-layout", |lab: &Lab| {
        need("chromium")?;
        lab.launch_all(&[])?;

        let host = lab.host(1)?;
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("map.html").display().to_string();
        host.weave(&["map", "--output", &file])?.ok()?;

        // The page's Content Security Policy allows no second script.
        let page = std::fs::read_to_string(&file)?;
        let (head, tail) = page.rsplit_once("</script>").context("no script")?;
        std::fs::write(
            &file,
            format!("{head}{CHECK}check({PROJECTS});</script>{tail}"),
        )?;

        let document = render(host, &format!("file://{file}"))?;
        let (_style, body) = document.split_once("</head>").context("no page")?;
        ensure!(body.contains("Found 0 faults"), "{body}");
        Ok(())
    });
}
