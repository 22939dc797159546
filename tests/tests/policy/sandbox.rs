//! Egress by name: the label `weave.egress`, and `domainNames` (control.md 6.10).

mod load;
mod losses;

use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use socket2::SockRef;
use weave_tests::echo::Server;
use weave_tests::engine::{Engine, GATEWAY, need};
use weave_tests::lab::netns;
use weave_tests::name_server::query;
use weave_tests::policy::{apply, deny_egress, network_policy, report};
use weave_tests::process::{LIMIT, wait_for};

use super::outside::{EgressFixture, METADATA, OTHER, SITE, check_closed, plan, reach};

const DOCKER_DNS: &str = "127.0.0.11:53";

/// Sends a query for a name from a container to every server that it could try, including each port
/// of its loopback.
fn ask_everywhere(site: &EgressFixture<'_>, container: &str, name: &str) -> Result<()> {
    netns::inside(container, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        let mut servers = vec![
            DOCKER_DNS.to_owned(),
            format!("{GATEWAY}:53"),
            format!("{}:53", site.outside.address()),
        ];
        for line in std::fs::read_to_string("/proc/thread-self/net/udp")?
            .lines()
            .skip(1)
        {
            let port = line
                .split(':')
                .nth(2)
                .and_then(|rest| rest.get(..4))
                .context("no port")?;
            servers.push(format!("127.0.0.11:{}", u16::from_str_radix(port, 16)?));
        }

        for server in servers {
            let _ = socket.send_to(&query(name), server);
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_reaches_what_its_label_lists_and_nothing_else() {
    plan(2).test("pol-sandbox", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        let label = "--net=weave --cap-drop=NET_RAW --label=weave.egress=example.org:443,*.example.com:443,db:80";
        let first = site.engine.sh(&format!(
            "set -f; docker run --rm {label} box sh -c 'ping -c1 -W1 {OTHER} >/dev/null && echo escaped & echo | busybox nc example.org 443; wait'"
        ))?;
        ensure!(first.starts_with("server") && !first.contains("escaped"), "{first}");

        let _neighbours = [site.run("db", "--net=weave")?, site.run("web", "--net=weave")?];
        let sandbox = site.run("box", &format!("{label} --dns={}", site.outside.address()))?;
        site.expect("box", &[], &[&format!("{SITE}:443")])?;

        let by_address = [format!("{}:80", site.address_of("web", "weave")?), format!("{GATEWAY}:443"), format!("{METADATA}:80")];
        site.expect("box", &["example.org:443", "a.b.example.com:443", "db:80"], &by_address.each_ref().map(String::as_str))?;
        let by_name = ["example.org:80", "example.com:443", "secret.example.org:443", "web:80", "private.example.com:443", "metadata.example.com:443"];
        site.expect("box", &[], &by_name)?;

        host.sh("ip route add local 198.18.1.0/24 dev lo")?;
        site.expect("box", &[], &["many.example.com:443"])?;
        let rows = ["box secret.example.org 53/udp DENIED", "box example.org 80/tcp DENIED", "names don't open private"];
        site.wait_printed("flows --denied box", &rows)?;

        let other = lab.host(2)?;
        other.launch(&[&host.address().to_string()])?;
        for to in ["example.org:443", &format!("{SITE}:443"), "db:80"] {
            wait_for("the verdict on another host", LIMIT, || other.weave(&["policy", "check", "box", to])?.ok().map(Some))?;
        }
        other.weave(&["policy", "check", "box", &format!("{OTHER}:443")])?.fails_with(2)?;

        ask_everywhere(&site, &sandbox.netns, "secret.other.example")?;
        let lasting = reach(&sandbox.netns, &format!("{SITE}:443"))?;

        site.engine.weave(&["stop"])?.ok()?;
        ask_everywhere(&site, &sandbox.netns, "secret.other.example")?;
        check_closed(&sandbox.netns, &[&format!("{OTHER}:443")])?;
        lasting.request()?;

        site.launch()?;
        site.expect("box", &["new.example.com:443"], &["other.example:443"])?;
        lasting.request()?;
        reach(&sandbox.netns, &format!("{SITE}:443"))?;
        site.wait_printed("flows box", &["box example.org 443/tcp allowed"])?;
        ensure!(!site.dns.has_seen("secret"), "an unlisted name has left the host");

        apply(lab.admin()?, &[deny_egress("box", "db")])?;
        site.expect("box", &["example.org:443"], &["db:80"])?;
        lasting.request()?;

        let _typo = site.run("typo", "--net=weave --cap-drop=NET_RAW --label=weave.egress=example.org:443,https://example.com")?;
        site.expect("typo", &[], &["example.org:443", &format!("{SITE}:443")])?;
        let _loose = site.run("loose", "--cap-drop=NET_RAW --label=weave.egress=")?;
        site.wait_printed("doctor", &["weave.egress is malformed", "loose is cut off"])
    });
}

/// Returns policies that let the containers with this label `app` reach some domains, and nothing
/// else.
fn only_names(app: &str, domains: &[&str]) -> [Value; 2] {
    let subject =
        json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": app}}}});
    let rule = json!({"action": "Accept", "to": [{"domainNames": domains}]});
    let spec = json!({"tier": "Admin", "priority": 1, "subject": subject, "egress": [rule]});
    let names = json!({"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": "names"}, "spec": spec});
    [
        names,
        network_policy(app, app, json!({"policyTypes": ["Egress"]})),
    ]
}

#[test]
#[ignore = "needs root"]
fn a_new_rule_opens_earlier_lookups_unless_they_lead_to_the_host() {
    plan(1).test("pol-recall", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        host.sh("ip route add local 198.18.1.0/24 dev lo")?;
        let early = site.run(
            "early",
            &format!("--net=weave --dns={}", site.outside.address()),
        )?;
        site.expect("early", &["example.org:443", "many.example.com:443"], &[])?;

        apply(
            lab.admin()?,
            &only_names("early", &["example.org", "*.example.com"]),
        )?;
        site.expect(
            "early",
            &[&format!("{SITE}:443")],
            &[&format!("{OTHER}:443")],
        )?;
        check_closed(&early.netns, &["198.18.1.1:443"])
    });
}

#[test]
#[ignore = "needs root"]
fn the_tools_take_a_name_for_what_the_source_gets() {
    plan(1).test("pol-search", |lab| {
        let site = EgressFixture::start(lab)?;
        let _namesakes = ["wiki", "db", "cache"]
            .map(|name| site.run(name, "--net=weave"))
            .into_iter()
            .collect::<Result<Vec<_>>>()?;

        let label =
            format!("--label=weave.egress=wiki.example.com:443,mail.example.com:443,example.org:443,cache:80,{OTHER}:443");
        let hosts = format!("--add-host=db:{OTHER}");
        site.engine.run_with(
            "box",
            &[
                "--name=box",
                "--net=weave",
                "--cap-drop=NET_RAW",
                "--dns-search=example.com",
                &label,
                &hosts,
            ],
        )?;

        site.wait_printed(
            "policy check box wiki:443",
            &["wiki means wiki.example.com", "write default/wiki"],
        )?;

        site.engine.weave(&["policy", "check", "box", "example.org:443"])?.ok()?;
        check_closed(&site.engine.netns_of("box")?, &[&format!("{SITE}:443")])?;
        site.engine.weave(&["policy", "check", "box", "secret.example.org:443"])?.fails_with(2)?;
        ensure!(!site.connects("box", "later.example.org:443")?, "an unlisted name works");
        site.wait_printed("flows box", &["later.example.org"])?;
        let flows = site.engine.weave(&["flows", "box"])?.ok()?;
        ensure!(!flows.contains("wiki") && !flows.contains("secret"), "a check has counted as traffic: {flows}");

        site.expect(
            "box",
            &["wiki:443", "mail:443", "db:443", "cache:80"],
            &["wiki:80", "mail:80", "db:80", "cache:443"],
        )?;
        ensure!(!site.dns.has_seen("cache") && !site.dns.has_seen("secret"), "an unlisted name has left the host");

        // A short name needs its search domain in the label, and is then no denial.
        site.expect("box", &[], &["git:443"])?;
        site.wait_printed("flows --denied box", &["box git 53/udp"])?;
        site.engine.sh(r#"flows=$(weave-ctl flows --denied box); ! echo "$flows" | grep -E 'mail +53/udp'"#)?;
        let options = ["--name=short", "--net=weave", "--dns-search=example.com", "--cap-drop=NET_RAW", "--label=weave.egress=git:443"];
        site.engine.run_with("box", &options)?;
        site.wait_printed("policy check short git:443", &["denied", "such as git.example.com"])?;
        site.expect("short", &[], &["git:443"])?;
        site.wait_printed("flows --denied short", &["short git.example.com 53/udp"])?;
        ensure!(!site.dns.has_seen("git.example.com"), "an unlisted name has left the host");

        // Each client reaches only the server that it gets for the name `db`, which is never the
        // container of that name.
        site.engine.sh("docker network create side && weave-ctl network create own")?;
        let _on_bridge = site.run("on-bridge", "--net=side --network-alias=db")?;
        let _on_own = site.run("on-own", "--net=own --network-alias=db")?;
        let _linked = site.run("linked", "--net=weave --link=wiki:db")?;
        let _mixed = site.run("mixed", "--net=side")?;
        site.engine.sh("docker network connect weave mixed")?;
        let _apart = site.run("apart", "--net=own")?;

        apply(lab.admin()?, &[network_policy("db", "db", json!({"policyTypes": ["Ingress"]}))])?;
        site.wait_printed("policy check linked default/db:80", &["denied"])?;
        for client in ["linked", "mixed", "apart"] {
            site.expect(client, &["db:80"], &[])?;
        }
        site.wait_printed("policy check apart wiki:80", &["can't look up wiki"])
    });
}

#[test]
#[ignore = "needs root"]
fn an_admin_denial_keeps_queries_on_the_host() {
    plan(1).test("pol-no-dns", |lab| {
        let site = EgressFixture::start(lab)?;
        let subject = json!({"namespaces": {}});
        let deny_after = |accepted: Value| {
            let egress = json!([{"action": "Accept", "to": [accepted]}, {"action": "Deny", "to": [{"networks": ["0.0.0.0/0"]}]}]);
            let spec = json!({"tier": "Admin", "priority": 1, "subject": subject, "egress": egress});
            let document = json!({"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": "closed"}, "spec": spec});
            apply(lab.admin()?, &[document])
        };

        let plain = site.run("plain", "--net=weave")?;
        deny_after(json!({"domainNames": ["example.org"]}))?;
        let _sandbox = site.run("box", "--net=weave --cap-drop=NET_RAW --label=weave.egress=example.org,*.example.com")?;
        for client in ["plain", "box"] {
            site.expect(client, &["example.org:443", "localhost:80"], &["secret.example.com:443"])?;
        }

        site.wait_printed("policy check plain secret.example.com:443", &["DNS query is blocked", "closed"])?;
        ask_everywhere(&site, &plain.netns, "secret.example.com")?;
        site.engine.weave(&["stop"])?.ok()?;
        ask_everywhere(&site, &plain.netns, "secret.example.com")?;
        ensure!(!site.dns.has_seen("secret"), "a denied query has left the host");

        site.launch()?;
        deny_after(json!({"networks": ["127.0.0.11/32", format!("{OTHER}/32")]}))?;
        site.expect("plain", &["other.example:443"], &["example.org:443"])
    });
}

#[test]
#[ignore = "needs root"]
fn the_tools_judge_all_addresses_and_ask_only_the_servers_of_the_source() {
    plan(2).test("pol-answers", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        let _db = site.run("db", "--net=weave")?;
        let _web = site.run("web", &format!("--net=weave --add-host=fixed.example.com:{SITE}"))?;

        let allow = |rule| {
            apply(
                lab.admin()?,
                &[network_policy(
                    "web",
                    "web",
                    json!({"policyTypes": ["Egress"], "egress": [rule]}),
                )],
            )
        };

        allow(json!({}))?;
        site.expect("web", &["db:80", "example.org:443"], &[])?;
        // `ping` has also sent ICMP, to try large packets.
        site.wait_printed("policy suggest", &["weave.egress=db:80,example.org:443"])?;

        let blocks =
            json!([{"ipBlock": {"cidr": "198.18.1.0/28"}}, {"ipBlock": {"cidr": format!("{SITE}/32")}}]);
        allow(json!({"to": blocks}))?;
        for (tool, verdict) in [("policy check", "denied:"), ("ping", "FAILED")] {
            site.wait_printed(
                &format!("{tool} web many.example.com:443"),
                &[verdict, "85 of the 100 addresses"],
            )?;
        }

        let latin1 = r"for file in hosts resolv.conf; do echo -e '# caf\0351' >>/etc/$file; done";
        site.engine.docker(&["exec", "web", "sh", "-c", latin1])?.ok()?;
        site.expect("web", &["fixed.example.com:443", "example.org:443"], &[])?;

        let other = lab.host(2)?;
        other.launch(&[&site.dns.option_for(other, "")?, &host.address().to_string()])?;
        wait_for("a verdict on another host", LIMIT, || {
            other
                .weave(&["policy", "check", "web", "example.org:443"])?
                .ok()
                .map(Some)
        })?;

        site.engine
            .docker(&[
                "exec",
                "web",
                "sh",
                "-c",
                "echo nameserver 127.0.0.2 >/etc/resolv.conf",
            ])?
            .ok()?;
        other
            .weave(&["policy", "check", "web", "secret.example.com:443"])?
            .fails_with(1)?;

        let server = site.outside.address();
        let _own = site.run("own", &format!("--net=weave --label=app=web --dns={server}"))?;
        site.wait_printed(
            "policy check own secret.example.com:443",
            &["denied:", &format!("keeps it from its DNS server {server}")],
        )?;
        ensure!(
            !site.dns.has_seen("secret"),
            "a check has asked a server that the source doesn't reach"
        );
        site.wait_printed("ping example.org:443", &["run 'weave expose'"])
    });
}

/// Looks a name up, and connects to the last address of the answer.
fn look_up_and_connect(socket: &UdpSocket, name: &str) -> Result<()> {
    let mut answer = [0; 512];
    socket.send(&query(name))?;
    let length = wait_for("an answer", LIMIT, || Ok(Some(socket.recv(&mut answer)?)))?;

    let address = Ipv4Addr::from(*answer[..length].last_chunk::<4>().context("no answer")?);
    ensure!(
        address.octets()[0] == 198,
        "{name} has no address: {:?}",
        &answer[..length]
    );

    let stream = TcpStream::connect_timeout(&(address, 443).into(), LIMIT)?;
    Ok(SockRef::from(&stream).set_linger(Some(Duration::ZERO))?)
}

#[test]
#[ignore = "needs root"]
fn no_connection_is_denied_however_often_the_addresses_of_a_name_change() {
    plan(1).test("pol-names", |lab| {
        let site = EgressFixture::start(lab)?;
        let host = site.engine.host();
        apply(lab.admin()?, &only_names("quiet", &["*.example.com"]))?;
        let quiet = site.run("quiet", "--net=weave")?;
        let busy = site.run(
            "busy",
            "--net=weave --cap-drop=NET_RAW --label=weave.egress=*.example.com:443,example.org:443",
        )?;

        site.expect("quiet", &["many.example.com:443"], &[])?;
        site.expect("busy", &["example.org:443"], &[])?;
        let lasting = reach(&busy.netns, &format!("{SITE}:443"))?;

        netns::inside(&busy.netns, || {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect(DOCKER_DNS)?;
            socket.set_read_timeout(Some(LIMIT))?;
            // A cached answer would repeat an address.
            (0..10_000).try_for_each(|number| {
                look_up_and_connect(&socket, &format!("n{number}.example.com"))
            })
        })?;

        let flows = site.engine.weave(&["flows", "--denied"])?.ok()?;
        ensure!(!flows.contains("DENIED"), "{flows}");
        let denied = report(host)?.usage.denied;
        ensure!(denied.iter().all(|rule| rule.packets == 0), "{denied:?}");
        lasting.request()?;

        site.expect("quiet", &["many.example.com:443"], &["example.org:443"])?;
        (1..=100)
            .try_for_each(|last| reach(&quiet.netns, &format!("198.18.1.{last}:443")).map(drop))
    });
}

/// Makes a package archive and a repository in the current directory.
const PUBLISH: &str = r#"
echo contents > tool.deb
printf 'Package: tool\nVersion: 1\nArchitecture: all\nFilename: tool.deb\nSize: 9\nSHA256: %s\n' $(sha256sum < tool.deb | cut -d' ' -f1) > Packages
git init -q repo && cd repo && echo cloned > file && git add file
git -c user.name=test -c user.email=test@example.org commit -qm first && git update-server-info
"#;
/// Fetches from both with the programs of the host.
const FETCH: &str = r#"
echo 'http 80/tcp' > /etc/services
mkdir -p /tmp /etc/apt/apt.conf.d /var/lib/apt/lists/partial /var/cache/apt/archives/partial /var/lib/dpkg && cd /tmp && : > /var/lib/dpkg/status
echo 'deb [trusted=yes] http://deb.example.com ./' > /etc/apt/sources.list
apt-get -qq update && apt-get -qq download tool && cat tool_1_all.deb
git clone -q http://example.org/repo/.git && cat repo/file
git clone -q http://other.example/repo/.git other || echo refused
"#;

#[test]
#[ignore = "needs root"]
fn apt_and_git_work_in_a_sandbox() {
    plan(1).test("pol-apt-git", |lab| {
        ["apt-get", "git"].into_iter().try_for_each(need)?;
        let mut site = EgressFixture::start(lab)?;
        site.servers.clear();

        let files = tempfile::tempdir()?;
        let directory = files.path().display().to_string();
        site.outside.sh(&format!("cd {directory}\n{PUBLISH}"))?;
        let _server = site
            .outside
            .spawn(&["busybox", "httpd", "-f", "-p", "80", "-h", &directory])?;

        let mounts: String = ["/usr", "/lib", "/lib64"]
            .into_iter()
            .filter(|path| std::fs::exists(path).unwrap_or(false))
            .map(|path| format!(" --volume={path}:{path}:ro"))
            .collect();
        let fetch = |options: &str| {
            let options =
                format!("run --rm --net=weave --dns-search=. {mounts} {options} box sh -c");
            site.engine.docker(
                &options
                    .split_whitespace()
                    .chain([FETCH])
                    .collect::<Vec<_>>(),
            )
        };

        // Without the label apt follows an SRV record, as it does at Debian's archive.
        fetch(&format!("--name=first --dns={}", site.outside.address()))?.ok()?;
        let suggested =
            "weave.egress=_http._tcp.deb.example.com:53/udp,example.org:80,mirror.example.com:80";
        site.wait_printed(
            "policy suggest",
            &[&format!("{suggested},other.example:80 ")],
        )?;

        for label in [suggested, "weave.egress=deb.example.com:80,example.org:80"] {
            let output = fetch(&format!("--cap-drop=NET_RAW --label={label}"))?;
            ensure!(output.stdout == "contents\ncloned\nrefused\n", "{output}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_tools_follow_the_resolver_of_each_kind_of_sandbox() {
    plan(1).test("pol-resolver", |lab| {
        let site = EgressFixture::start(lab)?;
        let engine = &site.engine;
        let label = format!("--cap-drop=NET_RAW --label=weave.egress=example.org:443,db:80,{OTHER}:443");
        engine.sh(&format!("for job in 1 2 3; do docker run --rm --name job$job --net=weave {label} box sh -c 'echo | busybox nc example.org 443'; done"))?;
        let _db = site.run("db", "--net=weave --network-alias=database")?;
        let _sandbox = site.run("box", &format!("--net=weave {label} --add-host=fixed.example:{OTHER}"))?;
        site.expect("box", &["database:80", "db:80", "fixed.example:443"], &["fixed.example:80"])?;

        site.wait_printed("policy list", &["Label weave.egress enforce 1"])?;
        site.wait_printed("flows", &["job1 example.org", "job2 example.org", "job3 example.org"])?;

        let _late = site.run("late", &format!("{label} --dns={}", site.outside.address()))?;
        engine.attach("late")?;
        site.wait_printed("policy check late example.org:443", &["denied", "does not ask WeaveDNS"])?;

        let weave = engine.host().binary().display();
        engine.sh(&format!("docker $({weave} config) run -d --name proxied {label} box sleep 100000"))?;
        site.expect("proxied", &["example.org:443"], &[])?;
        engine.sh("docker network create side && docker network connect side proxied")?;
        site.expect("proxied", &["example.org:443"], &["example.com:443"])?;

        engine.sh("docker network create --subnet=198.18.1.0/24 --gateway=198.18.1.254 public")?;
        let _neighbour = site.run("neighbour", "--net=public --ip=198.18.1.1")?;
        let _wildcard = site.run("wildcard", "--net=weave --cap-drop=NET_RAW --label=weave.egress=*.example.com:80")?;
        engine.sh("docker network connect --ip=198.18.1.200 public wildcard")?;
        site.expect("wildcard", &["outside.example.com:80"], &["many.example.com:80"])?;

        engine.sh("docker rm -f late")?;
        wait_for("the end of the finding", LIMIT, || Ok((!engine.weave(&["doctor"])?.findings()?.contains("weave.egress")).then_some(())))?;
        engine.sh("docker network create -o com.docker.network.container_iface_prefix=net odd")?;
        let _plain = site.run("plain", "--net=odd")?;

        engine.weave(&["stop"])?.ok()?;
        engine.sh("docker network connect odd proxied")?;
        check_closed(&engine.netns_of("proxied")?, &[&format!("{}:80", site.address_of("plain", "odd")?)])
    });
}

#[test]
#[ignore = "needs root"]
fn a_sandbox_does_not_reach_a_server_that_takes_port_53_of_its_host() {
    plan(0).test("pol-port53", |lab| {
        let engine = Engine::start(lab.host(1)?)?;
        let host = engine.host();
        engine.weave(&["init", "--no-restart"])?.ok()?;
        engine.run("db", "weave")?;

        engine.run_with(
            "box",
            &[
                "--name=box",
                "--cap-drop=NET_RAW",
                "--label=weave.egress=db",
                &format!("--dns={GATEWAY}"),
            ],
        )?;
        engine.attach("box")?;
        wait_for("the sandbox's name", LIMIT, || {
            engine
                .sh("docker exec box busybox nslookup -type=a db.weave.local")
                .map(Some)
        })?;

        engine.weave(&["stop"])?.ok()?;
        let _server = Server::start(host.netns(), 53, "server")?;
        let port_53 = format!("{GATEWAY}:53");
        reach(&engine.netns_of("db")?, &port_53)?;
        check_closed(&engine.netns_of("box")?, &[&port_53])
    });
}
