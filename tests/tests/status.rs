//! Status pages, JSON output, metrics, and access to the daemon's HTTP ports.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weave_tests::lab::{Container, Host, Lab, Plan, Underlay, netns};
use weave_tests::process::{run, wait_for};
use weave_tests::proxied::response;
use weave_tests::traffic::bulk_tcp;

const LIMIT: Duration = Duration::from_secs(60);
/// Ports of the daemon's HTTP API, status pages and metrics.
const CONTROL: u16 = 6784;
const STATUS: u16 = 6782;
const METRICS: u16 = 6781;

/// Sends an HTTP request from a network namespace and returns status code and body.
fn get(netns: &str, address: impl Into<IpAddr>, port: u16, path: &str) -> Result<(u16, String)> {
    let to = SocketAddr::new(address.into(), port);
    netns::inside(netns, || {
        let mut stream = TcpStream::connect_timeout(&to, LIMIT).with_context(|| format!("{to}"))?;
        stream.set_read_timeout(Some(LIMIT))?;
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n"
        )?;

        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        response(&answer)
    })
}

/// Returns the value of the first metric whose line contains all `parts`.
fn sample(host: &Host, parts: &[&str]) -> Result<Option<f64>> {
    let (status, text) = get(host.netns(), Ipv4Addr::LOCALHOST, METRICS, "/metrics")?;
    ensure!(status == 200, "{status}: {text}");
    let line = text
        .lines()
        .find(|line| parts.iter().all(|part| line.contains(part)));
    let value = line.and_then(|line| line.rsplit_once(' ')?.1.parse().ok());
    Ok(value)
}

/// Returns the number of packets that the fast path has encapsulated.
fn encapsulated_packets(host: &Host) -> Result<f64> {
    sample(host, &["weave_fastdp_packets_total{verdict=\"encap\"}"])?
        .context("the metric does not exist")
}

/// Returns the number of packets that sleeve has carried in one direction between this host and the
/// second.
fn sleeve_packets(host: &Host, direction: &str) -> Result<Option<f64>> {
    let direction = format!("direction=\"{direction}\"");
    let parts = [
        "weave_peer_packets_total{",
        &direction,
        "nickname=\"h2\"",
        "overlay=\"sleeve\"",
    ];
    sample(host, &parts)
}

/// Returns a status page as JSON.
fn json(host: &Host, page: &[&str]) -> Result<Value> {
    let args = [&["status"], page, &["--output", "json"]].concat();
    Ok(serde_json::from_str(&host.weave(&args)?.ok()?)?)
}

#[test]
#[ignore = "needs root"]
fn status_pages_json_metrics_and_watch() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("status-pages", |lab: &Lab| {
            let [first, second] = lab.hosts() else {
                anyhow::bail!("the lab does not have two hosts")
            };

            let socket = first.run_dir().join("control.sock");
            let socket = socket
                .to_str()
                .context("the path of the socket is not UTF-8")?;
            let both = format!("127.0.0.1:{CONTROL},{socket}");
            let metrics = format!("127.0.0.1:{METRICS}");
            first.launch(&["--http-addr", &both, "--metrics-addr", &metrics])?;
            let address = first.address().to_string();
            second.launch(&[&address])?;
            first.wait_connections(1, "established unencrypted fastdp")?;

            check_text_against_report(first, second)?;

            // All pages are available as JSON, also through the Unix socket.
            let summary = json(first, &[])?;
            ensure!(
                summary["Router"]["Connections"]["established"] == 1,
                "{summary}"
            );

            let peers = json(first, &["peers"])?;
            ensure!(
                peers.as_array().is_some_and(|peers| peers.len() == 2),
                "{peers}"
            );

            let connections = json(first, &["connections"])?;
            ensure!(
                connections[0]["Remote"]["Name"] == second.peer_name(),
                "{connections}"
            );

            let paths = json(first, &["paths", "h2"])?;
            let rows = paths["hosts"][0]["paths"].as_array().context("no paths")?;
            ensure!(
                rows.iter().filter(|row| row["selected"] == true).count() == 1,
                "{paths}"
            );
            first.weave(&["status", "paths", "nobody"])?.fails_with(1)?;
            ensure!(json(second, &["targets"])? == Value::from(vec![address]));

            let mut command = first.command("weave-ctl")?;
            command.env("WEAVE_HTTP_ADDR", socket);
            let page = run(command.args(["status", "ipam", "-o", "json"]), LIMIT)?.ok()?;
            let page: Value = serde_json::from_str(&page)?;
            ensure!(page["Owners"].is_array(), "{page}");

            // Only the owner and the group may use the socket.
            let mode = std::fs::metadata(socket)?.permissions().mode();
            ensure!(mode & 0o777 == 0o660, "{mode:o}");

            // Packets on both overlays are counted. On sleeve, probes are sent even without
            // traffic.
            let (here, _) = first.attached("here")?;
            let (there_container, there) = second.attached("there")?;
            here.wait_ping(there)?;
            // The check is repeated, because some packets use sleeve after a late heartbeat.
            wait_for("five pings in the metrics", LIMIT, || {
                let before = encapsulated_packets(first)?;
                here.exec(&["ping", "-c", "5", "-i", "0.2", &there.to_string()])?
                    .ok()?;
                let after = encapsulated_packets(first)?;
                ensure!(after >= before + 5.0, "{before} {after}");
                Ok(Some(()))
            })?;

            check_traffic_metrics([first, second], [&here, &there_container], there)?;
            wait_for("packets of sleeve in the metrics", LIMIT, || {
                let both = [sleeve_packets(first, "in")?, sleeve_packets(first, "out")?];
                Ok(both
                    .iter()
                    .all(|n| n.is_some_and(|n| n > 0.0))
                    .then_some(()))
            })?;

            // The metrics also cover BPF maps, gossip and round-trip times.
            let peers_known = sample(first, &["weave_bpf_map_entries{map=\"PEERS\"}"])?;
            ensure!(peers_known.is_some_and(|n| n >= 1.0), "{peers_known:?}");
            let gossip = ["weave_gossip_received_bytes_total{channel=\"IPallocation\"}"];
            wait_for("gossip and round-trip time in the metrics", LIMIT, || {
                let gossip = sample(first, &gossip)?.unwrap_or(0.0);
                let round_trip = sample(first, &["weave_peer_round_trip_seconds{nickname=\"h2\""])?;
                Ok((gossip > 0.0 && round_trip.is_some_and(|s| s > 0.0 && s < 10.0)).then_some(()))
            })?;

            // `--watch` prints the page repeatedly until Ctrl-C, without escape sequences if the
            // output is not a terminal.
            let watch = first.spawn(&["weave-ctl", "status", "connections", "--watch=0.1"])?;
            wait_for("three printed pages", LIMIT, || {
                let pages = watch.printed()?.matches(" established ").count();
                Ok((pages >= 3).then_some(()))
            })?;

            let watched = watch.interrupt(LIMIT)?;
            ensure!(
                watched.success() && !watched.stdout.contains('\x1b'),
                "{watched}"
            );
            Ok(())
        });
}

/// Returns the traffic between the first and the second host on the fast path: packets and bytes
/// received, packets and bytes sent.
fn fastdp_traffic(host: &Host) -> Result<[f64; 4]> {
    let mut numbers = [0.0; 4];
    let names = [
        ("packets", "in"),
        ("bytes", "in"),
        ("packets", "out"),
        ("bytes", "out"),
    ];
    for (number, (unit, direction)) in numbers.iter_mut().zip(names) {
        let family = format!("weave_peer_{unit}_total{{");
        let direction = format!("direction=\"{direction}\"");
        let parts = [&family, &direction, "nickname=\"h2\"", "overlay=\"fastdp\""];
        *number = sample(host, &parts)?.with_context(|| format!("no metric contains {parts:?}"))?;
    }
    Ok(numbers)
}

fn fits_five_pings(packets: f64, bytes: f64) -> bool {
    // 5210 = 5 frames of 1042 bytes: 1000 of payload, 8 of ICMP, 20 of IPv4 and 14 of Ethernet.
    packets >= 5.0 && (5210.0..9000.0).contains(&bytes)
}

/// Checks that the metrics of the fast path grow by the size of pings and of a TCP transfer to
/// `address`.
fn check_traffic_metrics(
    hosts: [&Host; 2],
    ends: [&Container; 2],
    address: Ipv4Addr,
) -> Result<()> {
    let [first, second] = hosts;
    let address_text = address.to_string();
    // The limits allow for ARP and IPv6 packets, but not for counting packets twice. The check is
    // repeated, because a busy machine may lose heartbeats, so that some packets use sleeve.
    wait_for("the bytes of five pings in the metrics", LIMIT, || {
        let before = fastdp_traffic(first)?;
        ends[0]
            .exec(&["ping", "-c", "5", "-i", "0.2", "-s", "1000", &address_text])?
            .ok()?;
        let after = fastdp_traffic(first)?;
        let grown = [0, 1, 2, 3].map(|i| after[i] - before[i]);
        Ok(
            (fits_five_pings(grown[0], grown[1]) && fits_five_pings(grown[2], grown[3]))
                .then_some(()),
        )
    })?;

    // The bytes sent exceed the TCP payload by less than 20%.
    const TCP_BYTES: usize = 8 << 20;
    wait_for("the bytes of a TCP transfer in the metrics", LIMIT, || {
        let before = fastdp_traffic(first)?;
        bulk_tcp(ends[0].netns(), ends[1].netns(), address, TCP_BYTES)?;
        let after = fastdp_traffic(first)?;
        let [packets, bytes] = [2, 3].map(|i| after[i] - before[i]);
        // Segments combined by offloading are counted as separate packets.
        let (low, high) = (TCP_BYTES as f64, TCP_BYTES as f64 * 1.2);
        Ok(((low..high).contains(&bytes) && bytes / packets < 1500.0).then_some(()))
    })?;

    // The receiving host reports the same transfer in its JSON status.
    let report = json(second, &["connections"])?;
    let traffic = &report[0]["Remote"]["Traffic"]["fastdp"];
    let [packets, bytes] =
        ["PacketsIn", "BytesIn"].map(|name| traffic[name].as_f64().unwrap_or_default());
    ensure!(
        bytes > TCP_BYTES as f64 && bytes / packets < 1500.0,
        "wrong traffic at the other host: {report}"
    );
    Ok(())
}

/// Checks that the text pages contain the same values as the report (cli.md 8.7).
fn check_text_against_report(first: &Host, second: &Host) -> Result<()> {
    let page = |page: &str| first.weave(&["status", page])?.ok();
    let report = |format: &str| first.weave(&["report", "-f", format])?.ok();
    first
        .weave(&["dns-add", "192.0.2.7", "-h", "db.weave.local"])?
        .ok()?;
    wait_for("the DNS name in the report", LIMIT, || {
        Ok((report("{{len .DNS.Entries}}")? == "1").then_some(()))
    })?;

    // Each line of the summary equals the value that a Go template extracts from the report.
    // The second host reports its end of the connection by gossip, which may arrive after the name.
    let text = wait_for("both ends of the connection in the summary", LIMIT, || {
        let text = first.weave(&["status"])?.ok()?;
        ensure!(text.contains("(with 2 established connections)"), "{text}");
        Ok(Some(text))
    })?;

    for (label, format, after) in [
        ("Name", "{{.Router.Name}}({{.Router.NickName}})", "\n"),
        ("Targets", "{{len .Router.Targets}}", "\n"),
        (
            "Connections",
            "{{len .Router.Connections}}",
            " (1 established)\n",
        ),
        (
            "Peers",
            "{{len .Router.Peers}}",
            " (with 2 established connections)\n",
        ),
        ("DefaultSubnet", "{{.IPAM.DefaultSubnet}}", "\n"),
        ("Domain", "{{.DNS.Domain}}", "\n"),
        ("Entries", "{{len .DNS.Entries}}", "\n"),
    ] {
        let value = report(format)?;
        let line = format!("{label:>15}: {value}{after}");
        ensure!(text.contains(&line), "{line:?} is missing in {text}");
    }

    // The version check is shown as disabled in both.
    ensure!(text.contains("version check update disabled"), "{text}");
    let check =
        "{{with .VersionCheck}}{{.Enabled}} {{.Success}} {{printf \"%q\" .NewVersion}}{{end}}";
    ensure!(report(check)? == "false false \"\"", "{}", report(check)?);

    // Both list the same targets.
    let targets = "{{range .Router.Targets}}{{.}}{{\"\\n\"}}{{end}}";
    let listed = second.weave(&["report", "-f", targets])?.ok()?;
    ensure!(listed == format!("{}\n", first.address()), "{listed:?}");
    ensure!(second.weave(&["status", "targets"])?.ok()? == listed);

    // The other pages show the peers, the DNS name and the connection.
    let peers = page("peers")?;
    for host in [first, second] {
        let known = format!("{}({})", host.peer_name(), host.name());
        ensure!(peers.contains(&known), "{known} is missing in {peers}");
    }
    ensure!(page("dns")?.starts_with("db "), "{}", page("dns")?);

    let connections = second.weave(&["status", "connections"])?.ok()?;
    let remote = connections.split_whitespace().nth(1);
    let expected = SocketAddr::new(first.address(), 6783).to_string();
    ensure!(remote == Some(expected.as_str()), "{connections}");

    wait_for(
        "the admin's addresses and the member's reserve",
        LIMIT,
        || {
            let owners = page("ipam")?;
            let has_both = owners.contains("(h1)") && owners.contains("(h2)");
            ensure!(owners.lines().count() == 2 && has_both, "{owners}");
            Ok(Some(()))
        },
    )
}

#[test]
#[ignore = "needs root"]
fn containers_cannot_use_the_http_api() {
    let addresses = [
        "10.32.7.7/12",
        "198.51.100.7",
        "10.33.0.1/24",
        "10.33.0.2/24",
    ];
    check_api_access(Underlay::Ipv4, "0.0.0.0", addresses);
    check_api_access(Underlay::Ipv4, "[::]", addresses);
}

#[test]
#[ignore = "needs root"]
fn containers_cannot_use_the_http_api_over_ipv6() {
    let addresses = [
        "fd77:6561:7665::707/64",
        "2001:db8:9::7",
        "fd77:6561:7665::1:1/120",
        "fd77:6561:7665::1:2/120",
    ];
    check_api_access(Underlay::Ipv6, "[::]", addresses);
}

/// Runs `ip` with space-separated arguments in a network namespace.
fn ip(namespace: &str, args: String) -> Result<String> {
    let words: Vec<_> = ["-n", namespace]
        .into_iter()
        .chain(args.split(' '))
        .collect();
    netns::ip(&words)
}

/// Checks who may use the HTTP API if it listens on the wildcard address `any`. `exposed` is the
/// bridge's address, `foreign` is outside the range of containers, and `near1` and `near2` are
/// underlay addresses within that range.
fn check_api_access(underlay: Underlay, any: &str, [exposed, foreign, near1, near2]: [&str; 4]) {
    let address_of = |cidr: &str| weave_types::address::parse(cidr).map(|cidr| cidr.ip());
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .underlay(underlay)
        .without_firewall()
        .test(&format!("guard-{underlay:?}"), |lab: &Lab| {
            let [first, second] = lab.hosts() else {
                anyhow::bail!("the lab does not have two hosts")
            };

            let all = |port: u16| format!("{any}:{port}");
            let (control, status, metrics) = (all(CONTROL), all(STATUS), all(METRICS));
            first.launch(&[
                "--http-addr",
                &control,
                "--status-addr",
                &status,
                "--metrics-addr",
                &metrics,
                // The container uses a forged source address, which would otherwise be dropped.
                "--no-spoof-check",
            ])?;
            let (container, _) = first.attached("inside")?;

            // The host has an address on the bridge, and is the container's default gateway.
            let (bridge, host) = (address_of(exposed)?, first.address());
            // The IPv6 address follows from the IPv4 address.
            first.weave(&["expose", "--route", "10.32.7.7/12"])?.ok()?;
            ip(
                container.netns(),
                format!("route replace default via {bridge}"),
            )?;

            // The container also uses an address outside the range, to which the host has a route.
            ip(
                container.netns(),
                format!("address add {foreign} dev ethwe nodad"),
            )?;
            ip(first.netns(), format!("route add {foreign} dev weave"))?;
            ip(
                container.netns(),
                format!("route add {host} via {bridge} src {foreign}"),
            )?;

            // The container may read only the metrics, whichever address it connects to. The host
            // may use the API.
            for (address, target) in [(bridge, "the bridge"), (host, "the host's own address")] {
                for port in [CONTROL, STATUS] {
                    let (status, body) = get(container.netns(), address, port, "/status")?;
                    ensure!(
                        status == 403 && body.contains("containers"),
                        "{target}, {port}: {status} {body}"
                    );
                }
                let (status, _) = get(container.netns(), address, METRICS, "/metrics")?;
                ensure!(status == 200, "metrics through {target}: {status}");

                for port in [CONTROL, STATUS] {
                    let (status, body) = get(first.netns(), address, port, "/status")?;
                    ensure!(
                        status == 200,
                        "request from the host through {target}, port {port}: {status} {body}"
                    );
                }
            }

            // Other hosts may read the status.
            let (status, body) = get(second.netns(), host, STATUS, "/status")?;
            ensure!(status == 200, "request from another host: {status} {body}");

            // A host whose underlay address is within the range of containers is not mistaken for a
            // container.
            for (host, address) in [(first, near1), (second, near2)] {
                ip(
                    host.netns(),
                    format!("address add {address} dev eth0 nodad"),
                )?;
            }
            let neighbour = address_of(near1)?;
            ip(
                container.netns(),
                format!("route add {neighbour} via {bridge}"),
            )?;

            let (status, body) = get(second.netns(), neighbour, STATUS, "/status")?;
            ensure!(
                status == 200,
                "request from a host with an address of the range: {status} {body}"
            );
            let (status, body) = get(container.netns(), neighbour, STATUS, "/status")?;
            ensure!(
                status == 403,
                "request from a container to this address: {status} {body}"
            );
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn the_http_api_answers_only_the_host_by_default() {
    // A firewall would hide the difference, because other hosts would get no response in any case.
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .without_firewall()
        .test("status-loopback", |lab: &Lab| {
            let [first, second] = lab.hosts() else {
                anyhow::bail!("the lab does not have two hosts")
            };
            first.launch(&[])?;
            for port in [CONTROL, STATUS] {
                let (status, _) = get(first.netns(), Ipv4Addr::LOCALHOST, port, "/status")?;
                ensure!(status == 200, "{status}");
                let result = get(second.netns(), first.address(), port, "/status");
                ensure!(result.is_err(), "{result:?}");
            }

            // Messages and exit status for misspelt commands (cli.md 1.3).
            let wrong = first.weave(&["stauts"])?;
            ensure!(
                wrong.code == 1
                    && wrong
                        .stderr
                        .starts_with("Unknown weave command 'stauts'\nDid you mean 'status'?\n"),
                "{wrong}"
            );

            let page = first.weave(&["status", "conections"])?;
            let text =
                "Invalid 'weave status' sub-command: conections\nDid you mean 'connections'?\n";
            ensure!(page.code == 1 && page.stderr.contains(text), "{page}");
            Ok(())
        });
}
