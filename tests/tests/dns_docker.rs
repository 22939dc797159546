//! WeaveDNS for Docker containers: names of attached containers, their resolv.conf, and their hosts
//! files.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{Engine, GATEWAY, directory, need};
use weave_tests::lab::{Host, Lab, Plan, Underlay, netns};
use weave_tests::process::{self, LIMIT, wait_for};

/// Script that creates the image `names`: the image `box` with the program `getent` of glibc, and a
/// program that resolves names through musl.
const IMAGE: &str = r#"
cd "$1" && cp -r image names && mkdir -p names/etc
cp "$(command -v getent)" names/bin/getent && for file in $(ldd "$(command -v getent)" | grep -o '/[^ ]*'); do
    mkdir -p "names$(dirname "$file")" && cp -L "$file" "names$file" || exit 1
done
echo 'hosts: files dns' > names/etc/nsswitch.conf
musl-gcc -static -o names/bin/musl -x c - <<'END' || exit 1
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
int main(int argc, char **argv) {
    struct sockaddr_in at = { .sin_family = AF_INET };
    char text[256];
    if (argc == 2 && inet_pton(AF_INET, argv[1], &at.sin_addr)) {
        if (getnameinfo((void *)&at, sizeof at, text, sizeof text, 0, 0, NI_NAMEREQD)) return 2;
        printf("%s %s\n", argv[1], text);
        return 0;
    }
    struct addrinfo hints = { .ai_family = AF_INET, .ai_socktype = SOCK_STREAM }, *found;
    if (argc != 2 || getaddrinfo(argv[1], 0, &hints, &found)) return 2;
    for (; found; found = found->ai_next) {
        getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, 0, 0, NI_NUMERICHOST);
        printf("%s %s\n", text, argv[1]);
    }
    return 0;
}
END
tar -C names -cf names.tar . && docker import names.tar names
"#;

/// Commands that resolve names to IPv4 addresses, through glibc and musl.
const RESOLVERS: [&[&str]; 2] = [&["getent", "ahostsv4"], &["musl"]];

/// Docker engine with the image `names`.
struct ResolverEngine<'a> {
    engine: Engine<'a>,
}

impl<'a> ResolverEngine<'a> {
    fn start(host: &'a Host) -> Result<Self> {
        for program in ["getent", "musl-gcc"] {
            need(program)?;
        }
        let engine = Engine::start(host)?;
        let directory = directory(host)?.display().to_string();
        host.exec(&["sh", "-c", IMAGE, "sh", &directory])?.ok()?;
        Ok(Self { engine })
    }

    fn run(&self, name: &str, options: &[&str]) -> Result<String> {
        self.engine
            .run_with("names", &[&["--name", name][..], options].concat())
    }

    fn exec(&self, container: &str, args: &[&str]) -> Result<String> {
        self.engine
            .docker(&[&["exec", container][..], args].concat())?
            .ok()
    }

    /// Runs `weave attach --with-dns`.
    fn attach(&self, container: &str) -> Result<Ipv4Addr> {
        let printed = self
            .engine
            .weave(&["attach", "--with-dns", container])?
            .ok()?;
        Ok(printed.trim().parse()?)
    }

    /// Waits until both C libraries in the container resolve `name` to exactly these addresses.
    fn wait_resolved(&self, container: &str, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
        let mut expected: Vec<String> = addresses.iter().map(Ipv4Addr::to_string).collect();
        expected.sort_unstable();

        for resolver in RESOLVERS {
            let what = format!("{name} at {expected:?} by {resolver:?} in {container}");
            wait_for(&what, LIMIT, || {
                let args = [&["exec", container][..], resolver, &[name]].concat();
                let output = self.engine.docker(&args)?;
                let mut found: Vec<&str> = output
                    .stdout
                    .lines()
                    .filter_map(|line| line.split_whitespace().next())
                    .collect();
                found.sort_unstable();
                // `getent` prints one line for each kind of socket.
                found.dedup();
                ensure!(found == expected, "{output}");
                Ok(Some(()))
            })?;
        }
        Ok(())
    }

    fn resolv_conf(&self, container: &str) -> Result<String> {
        self.exec(container, &["busybox", "cat", "/etc/resolv.conf"])
    }

    fn hosts_file(&self, container: &str) -> Result<String> {
        self.exec(container, &["busybox", "cat", "/etc/hosts"])
    }
}

/// Launches the daemon with WeaveDNS on the address of Docker's bridge, and without upstream name
/// servers.
fn launch(host: &Host, args: &[&str]) -> Result<()> {
    let listen = format!("--dns-listen-address={GATEWAY}:53");
    host.launch(&[&[listen.as_str(), "--resolv-conf=/dev/null"][..], args].concat())
}

/// Options of a container that is the DNS server of its host.
const PUBLISH_53: [&str; 3] = [
    "--publish=53:53/udp",
    "--publish=53:53/tcp",
    "--stop-signal=KILL",
];

/// Waits until `doctor` prints a text.
fn wait_finding(engine: &Engine<'_>, text: &str) -> Result<()> {
    wait_for(text, LIMIT, || {
        let shown = engine.weave(&["doctor"])?.stdout;
        let words: Vec<_> = shown.split_whitespace().collect();
        ensure!(words.join(" ").contains(text), "{shown}");
        Ok(Some(()))
    })
}

/// Waits until a name of the cluster fails with a temporary error at the address of Docker's
/// bridge.
fn wait_standby_answer(host: &Host) -> Result<()> {
    wait_for("an answer from the standby process", LIMIT, || {
        for transport in ["+notcp", "+tcp"] {
            let answer = host.sh(&format!(
                "dig +tries=1 {transport} @{GATEWAY} db.weave.local"
            ))?;
            ensure!(answer.contains("status: SERVFAIL"), "{answer}");
        }
        Ok(Some(()))
    })
}

/// Waits until `server` resolves `db.weave.local` to `db` for the network namespace `from`, over
/// UDP and TCP.
fn wait_answer(from: &str, server: &str, db: Ipv4Addr) -> Result<()> {
    wait_for(&format!("an answer from {server}"), LIMIT, || {
        for transport in ["+notcp", "+tcp"] {
            let dig = [
                "dig",
                "+short",
                "+tries=1",
                transport,
                &format!("@{server}"),
                "db.weave.local",
            ];
            ensure!(netns::run_in(from, &dig)?.ok()?.trim() == db.to_string());
        }
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn port_53_stays_free_after_init_and_conflicts_are_named() {
    Plan::mesh(1).without_keys().test("port53", |lab: &Lab| {
        let host = lab.host(1)?;
        let world = ResolverEngine::start(host)?;
        let weave = |args: &[&str]| world.engine.weave(args)?.ok();

        // `launch` binds the port, as Weave Net does.
        world.engine.launch(&[])?;
        ensure!(world.run("pihole", &PUBLISH_53).is_err());
        wait_finding(&world.engine, "pihole cannot start")?;
        weave(&["reset"])?;

        weave(&["init", "--no-restart", "--resolv-conf=/dev/null"])?;
        let exposed = weave(&["expose"])?;
        let bound = host.sh("ss -Hltun 'sport < 1024'")?;
        ensure!(bound.is_empty(), "{bound}");

        let (namespace, db) = host.attached("db")?;
        weave(&["dns-add", &db.to_string(), "-h", "db.weave.local"])?;
        world.run("plugin", &["--net=weave"])?;
        world.run(
            "args",
            &weave(&["dns-args"])?.split_whitespace().collect::<Vec<_>>(),
        )?;
        world.run("attached", &[])?;
        world.attach("attached")?;

        let wait_names = |containers: &[&str]| {
            ensure!(weave(&["dns-lookup", "db"])?.trim() == db.to_string());
            // Containers of podman and CNI also ask at the exposed address.
            wait_answer(namespace.netns(), exposed.trim(), db)?;
            containers
                .iter()
                .try_for_each(|name| world.wait_resolved(name, "db", &[db]))
        };
        wait_names(&["plugin", "args", "attached"])?;

        // Another server gets the address of Docker's bridge, but not that of the weave bridge.
        host.sh("docker start pihole")?;
        host.sh(&format!("! dig +tries=1 +time=1 @{GATEWAY} db.weave.local"))?;
        world.run(
            "later",
            &weave(&["dns-args"])?.split_whitespace().collect::<Vec<_>>(),
        )?;
        world.engine.attach("later")?;
        wait_names(&["plugin", "later"])?;
        wait_finding(&world.engine, "WeaveDNS does not answer args")?;

        host.sh("docker stop pihole; nft delete table ip weave-dns")?;
        wait_answer(host.netns(), GATEWAY, db)?;

        // The standby process answers as long as containers depend on the port.
        weave(&["stop"])?;
        wait_standby_answer(host)?;
        host.sh("docker kill args later")?;

        // Whoever takes the port of a stopped daemon gets no query, and does not keep the next one
        // from answering.
        weave(&["stop"])?;
        let _squatter = wait_for("the port", LIMIT, || {
            netns::inside(host.netns(), || Ok(Some(UdpSocket::bind("0.0.0.0:6753")?)))
        })?;
        let refused = host.exec(&["dig", "+tries=1", &format!("@{GATEWAY}"), "db.weave.local"])?;
        ensure!(refused.stdout.contains("connection refused"), "{refused}");
        weave(&["launch", "--resume"])?;
        wait_answer(host.netns(), GATEWAY, db)?;
        wait_finding(&world.engine, "6753")?;

        host.sh("docker start args")?;
        weave(&["reset"])?;
        let bound = host.sh("ss -Hltun 'sport = 53'")?;
        ensure!(bound.is_empty(), "{bound}");
        ensure!(!host.sh("nft list tables")?.contains("weave"));
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn attached_docker_containers_have_dns_names() {
    Plan::mesh(2).test("dnsdocker", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        let world = ResolverEngine::start(host)?;
        launch(host, &["--ipalloc-init=consensus=1"])?;
        let peer = host.address_towards(other)?.to_string();
        other.launch(&[
            "--dns-listen-address=127.0.0.1:53",
            "--ipalloc-init=consensus=1",
            &peer,
        ])?;

        // The domain is part of the host name (`ant`), given separately (`bee`), or missing
        // (`cat`).
        world.run("ant", &["--hostname", "ant.weave.local"])?;
        world.run("bee", &["--hostname", "bee", "--domainname", "weave.local"])?;
        world.run("cat", &["--hostname", "cat"])?;
        let before = world.resolv_conf("ant")?;
        // An attached container has a DNS name. Its name servers change only with `--with-dns`.
        let a = world.engine.attach("ant")?;
        ensure!(world.resolv_conf("ant")? == before);
        ensure!(
            world.attach("ant")? == a,
            "the second attach returned another address"
        );
        let b = world.attach("bee")?;
        world.attach("cat")?;

        // Names can be resolved with and without the domain, in any case. A container finds its own
        // name in its hosts file, which Docker writes.
        for (from, name, address) in [
            ("bee", "ant.weave.local", a),
            ("cat", "ant", a),
            ("ant", "bee", b),
            ("cat", "Bee.Weave.Local", b),
        ] {
            world.wait_resolved(from, name, &[address])?;
            world.wait_resolved(from, "nope", &[])?;
        }

        // Reverse lookups work with both C libraries.
        for resolver in [&["getent", "hosts"][..], &["musl"]] {
            // The C libraries give up after a few seconds without an answer.
            let text = wait_for("an answer to the reverse lookup", LIMIT, || {
                world
                    .exec("cat", &[resolver, &[&a.to_string()]].concat())
                    .map(Some)
            })?;
            ensure!(text.contains("ant.weave.local"), "{resolver:?}: {text}");
        }

        // Names are also resolved on other hosts, and names added there are resolved here.
        let lookup = |name: &str| other.weave(&["dns-lookup", name])?.ok();
        wait_for("the name bee on the other host", LIMIT, || {
            Ok((lookup("bee")? == format!("{b}\n")).then_some(()))
        })?;
        ensure!(
            lookup("cat")?.is_empty(),
            "a container without a domain has a DNS name"
        );
        lab.grant(other, "192.0.2.8")?;
        other
            .weave(&["dns-add", "192.0.2.8", "-h", "far.weave.local"])?
            .ok()?;
        world.wait_resolved("ant", "far", &[Ipv4Addr::new(192, 0, 2, 8)])?;

        // Several containers can have the same name. The addresses of stopped ones are omitted.
        world.run("bee2", &["--hostname", "bee.weave.local"])?;
        let b2 = world.engine.attach("bee2")?;
        world.wait_resolved("ant", "bee", &[b, b2])?;
        world.engine.docker(&["kill", "bee"])?.ok()?;
        world.wait_resolved("ant", "bee", &[b2])?;
        wait_for(
            "only the second address of bee on the other host",
            LIMIT,
            || Ok((lookup("bee")? == format!("{b2}\n")).then_some(())),
        )?;

        // A container attached with `--without-dns` has no name.
        world.run("dog", &["--hostname", "dog.weave.local"])?;
        world
            .engine
            .weave(&["attach", "--without-dns", "dog"])?
            .ok()?;
        world.wait_resolved("ant", "dog", &[])?;

        // The previous name servers remain in resolv.conf, so that they are used while the daemon
        // does not run.
        let during = world.resolv_conf("ant")?;
        ensure!(before.lines().all(|line| during.contains(line)), "{during}");

        // A restarted daemon knows the names of running containers.
        host.kill_daemon()?;
        launch(host, &["--resume"])?;
        world.wait_resolved("cat", "ant", &[a])?;
        world.wait_resolved("ant", "bee", &[b2])?;

        // A detached container has no DNS name, and its original name servers.
        world.engine.weave(&["detach", "ant"])?.ok()?;
        ensure!(
            world.resolv_conf("ant")? == before,
            "{}",
            world.resolv_conf("ant")?
        );
        world.wait_resolved("cat", "ant", &[])?;
        Ok(())
    });
}

/// Cases of cli.md 8.3: another domain, containers that start and stop, and a stopped daemon.
#[test]
#[ignore = "needs root"]
fn names_follow_starts_and_stops_of_containers() {
    Plan::members(1).test("dnsrounds", |lab: &Lab| {
        let host = lab.host(1)?;
        let world = ResolverEngine::start(host)?;
        let domain = "--dns-domain=Corp.example.";
        launch(host, &[domain])?;
        let weave = |args: &[&str]| world.engine.weave(args)?.ok();

        // Names may be in subdomains. The container's own search domains are used as well.
        world.run(
            "app",
            &[
                "--hostname",
                "app.corp.example",
                "--dns-search",
                "sub.corp.example",
            ],
        )?;
        world.run("db", &["--hostname", "db.sub.corp.example"])?;
        let app = world.attach("app")?;
        let db = world.attach("db")?;
        world.wait_resolved("app", "db", &[db])?;
        world.wait_resolved("db", "app", &[app])?;
        // `dns-lookup` does not use the container's search domain `sub.corp.example`.
        wait_lookup(host, "db", &[])?;

        // After each kill and start of a container, its name resolves only to running containers.
        let name = ["--hostname", "web.corp.example"];
        let mut live = Vec::new();
        for web in ["web1", "web2"] {
            world.run(web, &name)?;
            live.push((web, world.engine.attach(web)?));
        }
        for round in 0..5 {
            let (web, _) = live.remove(0);
            world.engine.docker(&["kill", web])?.ok()?;
            wait_lookup(host, "web", &live)?;
            world.engine.docker(&["start", web])?.ok()?;
            live.push((web, world.engine.attach(web)?));
            wait_lookup(host, "web", &live)?;
            let entries = host.weave(&["status", "dns"])?.ok()?;
            let webs = entries
                .lines()
                .filter(|line| line.starts_with("web "))
                .count();
            ensure!(webs == 2, "round {round}: {entries}");
        }

        // `dns-add` without a name uses the container's host name. All names of a container are
        // removed with it.
        world.run("dog", &["--hostname", "dog.corp.example"])?;
        let dog = weave(&["attach", "--without-dns", "dog"])?.trim().parse()?;
        wait_lookup(host, "dog", &[])?;
        weave(&["dns-add", "dog"])?;
        weave(&["dns-add", "192.0.2.50", "dog", "-h", "extra.corp.example"])?;
        wait_lookup(host, "dog", &[("dog", dog)])?;
        wait_lookup(host, "extra", &[("dog", Ipv4Addr::new(192, 0, 2, 50))])?;
        world.engine.docker(&["rm", "--force", "dog"])?.ok()?;
        for gone in ["dog", "extra"] {
            wait_lookup(host, gone, &[])?;
        }

        // After `stop` and `launch`, the names of running containers are known again.
        host.weave(&["stop"])?.ok()?;
        world.engine.docker(&["rm", "--force", "web2"])?.ok()?;
        launch(host, &[domain])?;
        live.retain(|(web, _)| *web != "web2");
        wait_lookup(host, "web", &live)?;
        world.wait_resolved("app", "db", &[db])?;

        // With `--no-dns`, containers keep their name servers.
        host.weave(&["stop"])?.ok()?;
        launch(host, &["--no-dns"])?;
        world.run("plain", &["--hostname", "plain.corp.example"])?;
        let before = world.resolv_conf("plain")?;
        let output = world.engine.weave(&["attach", "--with-dns", "plain"])?;
        ensure!(output.success() && output.stderr.is_empty(), "{output}");
        ensure!(world.resolv_conf("plain")? == before);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn containers_keep_their_own_hosts_entries_and_name_servers() {
    Plan::members(1).test("dnsfiles", |lab: &Lab| {
        let host = lab.host(1)?;
        let world = ResolverEngine::start(host)?;
        launch(host, &[])?;

        // `--rewrite-hosts` enters all attached addresses into the hosts file. Entries from `docker
        // run --add-host` are kept, unless `attach --add-host` gives the same name.
        let options = [
            "--hostname",
            "ant.weave.local",
            "--add-host",
            "db:10.0.0.7",
            "--add-host",
            "old:10.0.0.8",
        ];
        world.run("ant", &options)?;
        let args = [
            "attach",
            "net:default",
            "10.99.0.1/24",
            "--rewrite-hosts",
            "--add-host",
            "old:10.0.0.9",
            "ant",
        ];
        let printed = world.engine.weave(&args)?.ok()?;
        let address = printed
            .split(' ')
            .next()
            .context("attach printed no address")?;
        let hosts = world.hosts_file("ant")?;
        for line in [
            format!("{address:<15} ant.weave.local ant"),
            format!("{:<15} ant.weave.local ant", "10.99.0.1"),
            format!("{:<15}  db", "10.0.0.7"),
            format!("{:<15}  old", "10.0.0.9"),
        ] {
            ensure!(
                hosts.lines().any(|l| l == line),
                "{line:?} is missing in\n{hosts}"
            );
        }
        ensure!(!hosts.contains("10.0.0.8"), "{hosts}");
        world.wait_resolved("ant", "db", &[Ipv4Addr::new(10, 0, 0, 7)])?;

        // `--rewrite-hosts` fails for a plain network namespace, which has no hosts file, and
        // attaches nothing.
        let blue = host.container("blue")?;
        let message = host
            .weave(&["attach", "--rewrite-hosts", &blue.id()])?
            .fails_with(1)?;
        ensure!(message.contains("no hosts file"), "{message}");
        ensure!(
            host.weave(&["ps", &blue.id()])?.ok()?.trim().is_empty(),
            "the container was attached despite the error"
        );

        // Name servers given with `docker run --dns` are kept, with a warning.
        world.run(
            "bee",
            &["--hostname", "bee.weave.local", "--dns", "192.0.2.53"],
        )?;
        let kept = world.resolv_conf("bee")?;
        let output = world.engine.weave(&["attach", "--with-dns", "bee"])?;
        ensure!(
            output.success() && output.stderr.contains("given with --dns"),
            "{output}"
        );
        ensure!(world.resolv_conf("bee")? == kept);

        // A container that is started with the output of `dns-args` uses WeaveDNS without
        // `--with-dns`. Scripts pass the other arguments of `docker run` to `dns-args`, which must
        // accept them.
        let args = host
            .weave(&["dns-args", "-h", "cat.weave.local", "--name=cat"])?
            .ok()?;
        ensure!(
            args == format!("--dns={GATEWAY} --dns-search=weave.local."),
            "{args}"
        );
        let args: Vec<&str> = args.split(' ').collect();
        world.run("cat", &args)?;
        let output = world.engine.weave(&["attach", "cat"])?;
        ensure!(output.success() && output.stderr.is_empty(), "{output}");
        let [b] = lookup_addresses(host, "bee")?[..] else {
            anyhow::bail!("bee does not have exactly one address")
        };
        world.wait_resolved("cat", "bee", &[b])?;

        // WeaveDNS is entered as a name server only if the container can reach it.
        world.run("dog", &["--network", "none"])?;
        let kept = world.resolv_conf("dog")?;
        let output = world.engine.weave(&["attach", "--with-dns", "dog"])?;
        ensure!(
            output.success() && output.stderr.contains("no route to WeaveDNS"),
            "{output}"
        );
        ensure!(world.resolv_conf("dog")? == kept);
        Ok(())
    });
}

/// Waits until `dns-lookup` prints exactly the addresses of these containers.
fn wait_lookup(host: &Host, name: &str, containers: &[(&str, Ipv4Addr)]) -> Result<()> {
    let mut expected: Vec<Ipv4Addr> = containers.iter().map(|(_, address)| *address).collect();
    expected.sort_unstable();
    wait_for(&format!("{name} at {expected:?}"), LIMIT, || {
        let mut found = lookup_addresses(host, name)?;
        found.sort_unstable();
        ensure!(found == expected, "{found:?}");
        Ok(Some(()))
    })
}

fn lookup_addresses(host: &Host, name: &str) -> Result<Vec<Ipv4Addr>> {
    let text = host.weave(&["dns-lookup", name])?.ok()?;
    text.lines().map(|line| Ok(line.parse()?)).collect()
}

/// Docker's masquerading rule gives the host's own queries to the address of Docker's bridge
/// another source address.
#[test]
#[ignore = "needs root"]
fn a_docker_host_resolves_names_and_its_neighbours_do_not() {
    Plan::mesh(2)
        .underlay(Underlay::Ipv4)
        .test("dnshost", |lab: &Lab| {
            let (host, neighbour) = (lab.host(1)?, lab.host(2)?);
            let engine = Engine::start(host)?;
            host.launch(&["--resolv-conf=/dev/null"])?;
            host.weave(&["dns-add", "192.0.2.1", "-h", "db.weave.local"])?
                .ok()?;

            ensure!(lookup_addresses(host, "db")? == [Ipv4Addr::new(192, 0, 2, 1)]);
            let nslookup = ["busybox", "nslookup", "-type=a", "db.weave.local", GATEWAY];
            for network in ["host", "bridge"] {
                let run = ["run", "--rm", "--network", network, "box"];
                let output = engine.docker(&[&run[..], &nslookup].concat())?;
                ensure!(
                    output.stdout.contains("192.0.2.1"),
                    "--network {network}: {output}"
                );
            }

            // A name that does not exist is no failure, but one that no DNS server can look up is.
            ensure!(lookup_addresses(host, "nope")?.is_empty());
            let message = host
                .weave(&["dns-lookup", "www.example.com"])?
                .fails_with(1)?;
            ensure!(message.contains("SERVFAIL"), "{message}");

            // A machine with a route to Docker's bridge is refused.
            host.open_port("udp", 53)?;
            let via = host.address().to_string();
            neighbour
                .exec(&["ip", "route", "add", GATEWAY, "via", &via])?
                .ok()?;
            let mut lookup = neighbour.command("weave-ctl")?;
            lookup
                .env("DNS_ADDRESS", GATEWAY)
                .args(["dns-lookup", "db"]);
            let message = process::run(&mut lookup, LIMIT)?.fails_with(1)?;
            ensure!(message.contains("REFUSED"), "{message}");
            Ok(())
        });
}
