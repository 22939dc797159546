//! Tests of WeaveDNS on several hosts: answers to `dig`, `dns-lookup` and resolvers in containers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weave_tests::engine::need;
use weave_tests::lab::{Container, Host, Lab, Options, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Makes WeaveDNS listen where programs on the host send their queries.
const LISTEN: &str = "--dns-listen-address=127.0.0.1:53";

fn plan(hosts: u8) -> Plan {
    Plan::mesh(hosts)
        .dual_stack()
        .options(Options::new().arg(LISTEN))
}

/// Returns the complete output of `dig` for a query to the host's WeaveDNS.
fn dig(host: &Host, args: &str) -> Result<String> {
    let mut all = vec!["dig", "@127.0.0.1"];
    all.extend(args.split(' '));
    host.exec(&all)?.ok()
}

/// Returns only the answers to a query, sorted.
fn short(host: &Host, args: &str) -> Result<Vec<String>> {
    let mut lines = short_in_order(host, args)?;
    lines.sort_unstable();
    Ok(lines)
}

fn sorted(addresses: &[Ipv4Addr]) -> Vec<String> {
    let mut texts: Vec<String> = addresses.iter().map(Ipv4Addr::to_string).collect();
    texts.sort_unstable();
    texts
}

/// Waits until WeaveDNS on the host returns exactly these answers.
fn wait_short(host: &Host, args: &str, expected: &[String]) -> Result<()> {
    let what = format!("{expected:?} for {args} on {}", host.name());
    wait_for(&what, LIMIT, || {
        let found = short(host, args)?;
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
}

fn weave(host: &Host, args: &str) -> Result<String> {
    let words: Vec<&str> = args.split(' ').collect();
    host.weave(&words)?.ok()
}

/// Runs a command and checks that it prints nothing.
fn weave_silently(host: &Host, args: &str) -> Result<()> {
    let printed = weave(host, args)?;
    ensure!(printed.is_empty(), "{args} printed {printed:?}");
    Ok(())
}

/// Attaches a new container and gives it a DNS name.
fn attach_with_name(host: &Host, name: &str, fqdn: &str) -> Result<(Container, Ipv4Addr)> {
    let (container, address) = host.attached(name)?;
    weave_silently(host, &format!("dns-add {} -h {fqdn}", container.id()))?;
    Ok((container, address))
}

/// Returns the response code in the output of `dig`, such as `NXDOMAIN`.
fn status(answer: &str) -> &str {
    let rest = answer.split_once("status: ").map_or("", |(_, rest)| rest);
    rest.split(',').next().unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn all_hosts_answer_queries_alike() {
    plan(3).test("dnsnames", |lab: &Lab| {
        need("dig")?;
        lab.launch_all(&["--resolv-conf=/dev/null"])?;
        let [first, second, third] = [lab.host(1)?, lab.host(2)?, lab.host(3)?];

        // A name that is used on three hosts resolves to all their addresses, on every host.
        let mut addresses = Vec::new();
        let mut containers = Vec::new();
        for host in lab.hosts() {
            let (container, address) = attach_with_name(host, "web", "Web.weave.local")?;
            addresses.push(address);
            containers.push(container);
        }
        let all = sorted(&addresses);
        let [own, other, _] = addresses[..] else {
            anyhow::bail!("the lab does not have three hosts")
        };
        for host in lab.hosts() {
            wait_short(host, "web.weave.local", &all)?;
        }

        // Case is ignored, and the domain may be omitted.
        for name in ["WEB.Weave.LOCAL", "web", "web."] {
            ensure!(
                short(second, name)? == all,
                "{name}: {:?}",
                short(second, name)?
            );
        }
        let mut looked_up: Vec<String> = weave(third, "dns-lookup web")?
            .lines()
            .map(str::to_owned)
            .collect();
        looked_up.sort_unstable();
        ensure!(looked_up == all, "dns-lookup printed {looked_up:?}");
        ensure!(weave(third, "dns-lookup nope")?.is_empty());

        // Addresses of local containers come first.
        let answer = short_in_order(first, "web.weave.local")?;
        ensure!(
            answer.first() == Some(&own.to_string()),
            "{answer:?} on the host of {own}"
        );

        // Names that differ only in case are the same name. Responses keep the case in which the
        // name was added.
        lab.grant(second, "192.0.2.0/24")?;
        weave_silently(second, "dns-add 192.0.2.9 -h WEB.weave.LOCAL")?;
        let joined = sorted(&[&addresses[..], &[Ipv4Addr::new(192, 0, 2, 9)]].concat());
        wait_short(first, "web.weave.local", &joined)?;
        ensure!(short(first, "-x 192.0.2.9")? == ["WEB.weave.LOCAL."]);
        ensure!(short(third, &format!("-x {other}"))? == ["Web.weave.local."]);
        weave_silently(second, "dns-remove 192.0.2.9 -h WEB.weave.LOCAL")?;
        wait_short(first, "web.weave.local", &all)?;
        wait_short(first, "-x 192.0.2.9", &[])?;

        // A known name without the requested record type gets an empty NOERROR response, an unknown
        // name NXDOMAIN.
        weave_silently(first, "dns-add 192.0.2.10 -h outside.weave.local")?;
        for (question, code) in [
            ("web.weave.local MX", "NOERROR"),
            ("outside.weave.local AAAA", "NOERROR"),
            ("nope.weave.local", "NXDOMAIN"),
            ("nope.weave.local MX", "NXDOMAIN"),
        ] {
            let answer = dig(first, question)?;
            ensure!(
                status(&answer) == code && answer.contains("ANSWER: 0"),
                "{question}: {answer}"
            );
        }
        weave_silently(first, "dns-remove 192.0.2.10 -h outside.weave.local")?;

        // The host itself can have several DNS names; each call of `expose` adds one.
        let exposed = weave(first, "expose -h one.weave.local")?;
        weave(first, "expose -h two.weave.local")?;
        for name in ["one.weave.local", "two.weave.local"] {
            wait_short(third, name, &[exposed.trim().to_owned()])?;
        }
        weave(first, "hide")?;
        wait_short(third, "one.weave.local", &[])?;

        // `dns-remove` removes only this container's address from a shared name, as in a rolling
        // replacement.
        let Some(old) = containers.first() else {
            anyhow::bail!("no container was attached")
        };
        weave_silently(first, &format!("dns-remove {}", old.id()))?;
        let left = sorted(addresses.get(1..).unwrap_or_default());
        for host in lab.hosts() {
            wait_short(host, "web.weave.local", &left)?;
        }

        // A host that was disconnected while a name was removed must not restore this name.
        weave_silently(second, "dns-add 192.0.2.77 -h stale.weave.local")?;
        let stale = ["192.0.2.77".to_owned()];
        wait_short(third, "stale.weave.local", &stale)?;
        wait_short(first, "stale.weave.local", &stale)?;

        let block = lab.partition(&[true, true, false])?;
        second.wait_connections(1, "established")?;
        weave_silently(second, "dns-remove 192.0.2.77 -h stale.weave.local")?;
        weave_silently(second, "dns-add 192.0.2.78 -h fresh.weave.local")?;
        wait_short(first, "stale.weave.local", &[])?;
        block.unblock()?;
        wait_short(third, "fresh.weave.local", &["192.0.2.78".to_owned()])?;
        for host in lab.hosts() {
            wait_short(host, "stale.weave.local", &[])?;
        }

        // A restarted daemon still knows the names of its host's containers.
        third.kill_daemon()?;
        third.launch(&["--resolv-conf=/dev/null", "--resume"])?;
        wait_short(third, "web.weave.local", &left)?;
        wait_short(first, "web.weave.local", &left)
    });
}

/// Checks that a single query, which may take long, gets exactly the expected answer.
fn check_answer(host: &Host, query: &str, expected: &str) -> Result<()> {
    let found = short(host, &format!("+tries=1 +time=30 {query}"))?;
    ensure!(found == [expected], "{query}: {found:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn a_restart_delays_answers_but_does_not_change_them() {
    plan(2).test("dnsrestart", |lab: &Lab| {
        need("dig")?;
        lab.launch_all(&["--resolv-conf=/dev/null"])?;
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        lab.grant(other, "192.0.2.2")?;
        weave_silently(other, "dns-add 192.0.2.2 -h far.weave.local")?;
        wait_short(host, "far", &["192.0.2.2".to_owned()])?;

        let queries = [
            ("far", "192.0.2.2"),
            ("+tcp far", "192.0.2.2"),
            ("-x 192.0.2.2", "far.weave.local."),
        ];

        other.kill_daemon()?;
        wait_for("the other host to vanish", LIMIT, || {
            Ok((!weave(host, "status dns")?.contains("far")).then_some(()))
        })?;
        for (query, expected) in queries {
            check_answer(host, query, expected)?;
        }

        weave(host, "stop")?;
        host.launch(&["--resolv-conf=/dev/null", "--resume"])?;
        std::thread::scope(|scope| {
            let clients = queries
                .map(|(query, expected)| scope.spawn(move || check_answer(host, query, expected)));
            other.launch(&["--resolv-conf=/dev/null", "--resume"])?;
            for client in clients {
                client
                    .join()
                    .map_err(|_| anyhow::anyhow!("a client has panicked"))??;
            }
            Ok(())
        })
    });
}

/// Returns only the answers to a query, in the order received.
fn short_in_order(host: &Host, args: &str) -> Result<Vec<String>> {
    let text = dig(host, &format!("+short {args}"))?;
    Ok(text.lines().map(str::to_owned).collect())
}

#[test]
#[ignore = "needs root"]
fn dns_options_commands_and_response_sizes() {
    plan(2).test("dnsshapes", |lab: &Lab| {
        need("dig")?;
        let (host, other) = (lab.host(1)?, lab.host(2)?);

        // With `--dns-domain`, only names in that domain and its subdomains are served.
        host.launch(&["--dns-domain=Foo.example", "--resolv-conf=/dev/null"])?;
        let args = weave(host, "dns-args")?;
        ensure!(
            args.eq_ignore_ascii_case("--dns=127.0.0.1 --dns-search=foo.example."),
            "dns-args printed {args:?}"
        );
        let (container, address) = attach_with_name(host, "c", "c.sub.foo.example")?;
        let own = [address.to_string()];
        ensure!(short(host, "c.sub.foo.example")? == own);
        ensure!(short(host, "c.sub.weave.local")?.is_empty());
        host.weave(&["dns-add", "192.0.2.1", "-h", "elsewhere.weave.local"])?
            .fails_with(1)?;
        ensure!(
            short(host, "elsewhere.weave.local")?.is_empty(),
            "a name of another domain was added"
        );

        // `dns-add` and `dns-remove` accept addresses with or without a container.
        let id = container.id();
        weave_silently(
            host,
            &format!("dns-add 192.0.2.1 192.0.2.2 {id} -h many.foo.example"),
        )?;
        weave_silently(host, "dns-add 192.0.2.3 192.0.2.4 -h many.foo.example")?;
        let many: Vec<String> = (1..=4).map(|n| format!("192.0.2.{n}")).collect();
        ensure!(short(host, "many.foo.example")? == many);
        weave_silently(
            host,
            &format!("dns-remove 192.0.2.1 {id} -h many.foo.example"),
        )?;
        weave_silently(host, &format!("dns-remove 192.0.2.2 {id}"))?;
        weave_silently(host, "dns-remove 192.0.2.3 -h many.foo.example")?;
        ensure!(short(host, "many.foo.example")? == ["192.0.2.4"]);
        host.weave(&["dns-add", &id])?.fails_with(1)?;

        // Invalid arguments are refused.
        for (wrong, code, part) in [
            ("dns-add 192.0.2.1", 1, "--help"),
            ("dns-add", 1, "--help"),
            ("dns-remove a b", 1, "--help"),
            ("dns-lookup", 1, "--help"),
            ("dns-add netns:nope", 1, "nope"),
        ] {
            let words: Vec<&str> = wrong.split(' ').collect();
            let message = host.weave(&words)?.fails_with(code)?;
            ensure!(message.contains(part), "{wrong}: {message}");
        }

        // Fifty addresses exceed the size of a plain DNS packet over UDP (512 bytes). `dig` gets
        // all of them with each option, because it retries over TCP after a truncated response.
        let fifty: Vec<String> = (1..=50).map(|n| format!("198.51.100.{n}")).collect();
        weave_silently(
            host,
            &format!("dns-add {} -h big.foo.example", fifty.join(" ")),
        )?;
        let all: BTreeSet<&str> = fifty.iter().map(String::as_str).collect();
        for how in ["+noedns", "+tcp", "+bufsize=700", "+bufsize=4096"] {
            let found = short(host, &format!("{how} big.foo.example"))?;
            let found: BTreeSet<&str> = found.iter().map(String::as_str).collect();
            ensure!(found == all, "{how}: {found:?}");
        }

        // `+ignore` turns that retry off, which shows the truncation flag `tc`.
        for (how, expect_truncated) in [
            ("+ignore +noedns", true),
            ("+ignore +bufsize=700", true),
            ("+ignore +bufsize=4096", false),
        ] {
            let answer = dig(host, &format!("{how} big.foo.example"))?;
            let flags = answer.split_once(";; flags:").map_or("", |(_, rest)| rest);
            let is_truncated = flags.split(';').next().unwrap_or_default().contains(" tc");
            ensure!(is_truncated == expect_truncated, "{how}: {answer}");
        }

        // `dns-lookup` prints all addresses, too.
        for name in ["big", "big.foo.example"] {
            let count = weave(host, &format!("dns-lookup {name}"))?.lines().count();
            ensure!(count == 50, "dns-lookup {name}: {count} addresses");
        }

        // With `--no-dns`, DNS commands have no effect and do not fail.
        other.launch(&["--no-dns", &host.address().to_string()])?;
        let (_, _) = other.attached("c")?;
        ensure!(weave(other, "dns-args")?.is_empty());
        weave_silently(other, "dns-add 192.0.2.1 -h x.weave.local")?;
        weave_silently(other, "dns-remove 192.0.2.1 -h x.weave.local")?;
        // `dns-lookup` reports disabled DNS only with exit status 4.
        let off = other.weave(&["dns-lookup", "x"])?;
        ensure!(
            off.code == 4 && off.stdout.is_empty() && off.stderr.is_empty(),
            "{off}"
        );

        // Without a daemon, `dns-args` fails silently with exit status 7, and `dns-add` prints an
        // error.
        other.weave(&["stop"])?.ok()?;
        let stopped = other.weave(&["dns-args"])?;
        ensure!(
            stopped.code == 7 && stopped.stdout.is_empty() && stopped.stderr.is_empty(),
            "{stopped}"
        );
        let message = other.weave(&["dns-add", "192.0.2.1", "-h", "x.weave.local"])?;
        ensure!(
            message.code != 0 && message.stderr.contains("weave container is not present"),
            "{message}"
        );
        Ok(())
    });
}

/// Upstream DNS server for tests.
mod upstream {
    use std::net::UdpSocket;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use anyhow::Result;

    /// Answers queries: `192.0.2.99` for type A, `outside.example.` for PTR, `10 mail.example.` for
    /// MX, and NXDOMAIN for names that start with `nope`.
    pub fn serve(socket: &UdpSocket, stop: &AtomicBool) -> Result<()> {
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        let mut buffer = [0; 1500];
        while !stop.load(Ordering::Relaxed) {
            let Ok((length, from)) = socket.recv_from(&mut buffer) else {
                continue;
            };
            let answer = buffer.get(..length).and_then(answer);
            socket.send_to(&answer.unwrap_or_default(), from)?;
        }
        Ok(())
    }

    /// Builds the response to a query (RFC 1035, section 4.1); `None` if the query is too short.
    fn answer(query: &[u8]) -> Option<Vec<u8>> {
        // The question follows the 12-byte header: a name that ends with a zero byte, then type and
        // class.
        let name = query.get(12..)?;
        let end = 12 + name.iter().position(|byte| *byte == 0)? + 1;
        let question = query.get(12..end + 4)?;
        let kind = u16::from_be_bytes([*query.get(end)?, *query.get(end + 1)?]);
        let missing = name.starts_with(b"\x04nope");

        // Record types: 1 is A, 12 is PTR, 15 is MX.
        let data: &[u8] = match kind {
            1 => &[192, 0, 2, 99],
            12 => b"\x07outside\x07example\x00",
            15 => b"\x00\x0a\x04mail\x07example\x00",
            _ => &[],
        };
        let has_answer = !missing && !data.is_empty();

        // Header: the query's ID; flags (response, recursion desired and available, code 3 for
        // NXDOMAIN); the numbers of questions, answers, authority records and additional records.
        let mut out = query.get(..2)?.to_vec();
        out.extend([
            0x81,
            if missing { 0x83 } else { 0x80 },
            0,
            1,
            0,
            u8::from(has_answer),
            0,
            0,
            0,
            0,
        ]);
        out.extend(question);

        if has_answer {
            // Record: a pointer to the name at offset 12, type, class IN, a TTL of 60 s, data
            // length, data.
            out.extend([0xc0, 12]);
            out.extend(kind.to_be_bytes());
            out.extend([0, 1, 0, 0, 0, 60, 0, u8::try_from(data.len()).ok()?]);
            out.extend(data);
        }
        Some(out)
    }
}

/// Calls `body` while an upstream DNS server runs on `host`.
fn with_upstream<T>(host: &Host, body: impl FnOnce() -> Result<T>) -> Result<T> {
    use std::sync::atomic::{AtomicBool, Ordering};
    let address = (host.address(), 53);
    let socket =
        weave_tests::lab::netns::inside(host.netns(), || Ok(std::net::UdpSocket::bind(address)?))?;
    let stop = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let server = scope.spawn(|| upstream::serve(&socket, &stop));
        let result = body();
        stop.store(true, Ordering::Relaxed);
        server
            .join()
            .map_err(|_| anyhow::anyhow!("the upstream DNS server panicked"))??;
        result
    })
}

#[test]
#[ignore = "needs root"]
fn queries_for_other_domains_are_forwarded() {
    plan(2).test("dnsoutside", |lab: &Lab| {
        need("dig")?;
        let (host, world) = (lab.host(1)?, lab.host(2)?);
        world.open_port("udp", 53)?;

        let resolv = host.run_dir().join("resolv.conf");
        // The first name server does not respond, so WeaveDNS must fall back to the second.
        let text = format!("nameserver 172.30.0.77\nnameserver {}\n", world.address());
        std::fs::write(&resolv, text)?;

        with_upstream(world, || {
            host.launch(&[&format!("--resolv-conf={}", resolv.display())])?;
            ensure!(short(host, "www.example.com")? == ["192.0.2.99"]);
            ensure!(short(host, "www.example.com MX")? == ["10 mail.example."]);
            ensure!(short(host, "-x 203.0.113.5")? == ["outside.example."]);
            ensure!(status(&dig(host, "nope.example.com")?) == "NXDOMAIN");
            // Queries for the domain of WeaveDNS are never forwarded.
            ensure!(status(&dig(host, "www.weave.local")?) == "NXDOMAIN");
            ensure!(weave(host, "dns-lookup www.example.com")? == "192.0.2.99\n");

            // Forwarding continues after resolv.conf has changed. A unit test of weave-dns-server
            // covers the switch of servers.
            std::fs::write(
                &resolv,
                format!("# changed\nnameserver {}\n", world.address()),
            )?;
            wait_short(host, "other.example.com", &["192.0.2.99".to_owned()])
        })
    });
}
