//! One table of cases, run against every method of attaching a container.
//!
//! Each `AttachMethod` starts one container with the same labels and bandwidth limit. Each of
//! `CASES` then runs on all these containers before the next one begins.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::engine::Engine;
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::policy::{apply, network_policy};
use weave_tests::process::{self, LIMIT, wait_for};
use weave_tests::proxied::ProxiedEngine;
use weave_tests::runtime::{self, Runtime};

#[derive(Clone, Copy, Debug, PartialEq)]
enum AttachMethod {
    /// `weave attach netns:NAME`
    Namespace,
    /// `weave attach` with a Docker container.
    Command,
    Proxy,
    /// `docker run --net=weave`
    Plugin,
    /// `docker network connect weave`
    Connect,
    /// A pod, as containerd asks for it.
    Cni,
    /// A container of podman 5.
    Netavark,
}

const METHODS: [AttachMethod; 7] = [
    AttachMethod::Namespace,
    AttachMethod::Command,
    AttachMethod::Proxy,
    AttachMethod::Plugin,
    AttachMethod::Connect,
    AttachMethod::Cni,
    AttachMethod::Netavark,
];

type Case = fn(&RuntimeHost<'_>, &ContainerUnderTest) -> Result<()>;

/// Cases in the order in which they run. Each leaves its container as it has found it, but for the
/// limit.
const CASES: [(&str, Case); 12] = [
    ("its labels and its limit apply", labels_and_limit_apply),
    ("it has its names in WeaveDNS", has_dns_names),
    ("commands accept its names", commands_accept_its_names),
    (
        "attach --rate changes its interface",
        rate_changes_its_interface,
    ),
    ("a failed attach changes nothing", failed_attach_is_undone),
    (
        "a detached address cannot be used",
        detached_address_is_useless,
    ),
    ("a new daemon knows it", |site, subject| {
        if subject.method == METHODS[0] {
            site.host().kill_daemon()?;
            site.world.engine.launch(&["--resume"])?;
        }
        commands_accept_its_names(site, subject)
    }),
    (
        "its deleted interface is restored",
        deleted_interface_is_restored,
    ),
    (
        "its renamed port gets its name back",
        renamed_port_is_restored,
    ),
    (
        "a chosen limit outlasts its restart",
        limit_outlasts_restart,
    ),
    (
        "added names and sources outlast its restart",
        choices_outlast_restart,
    ),
    ("its removal leaves nothing", removal_leaves_nothing),
];

/// Host with all runtimes, and a container `db` that accepts only those with the label app=web in
/// the namespace `shop`.
struct RuntimeHost<'a> {
    world: ProxiedEngine<'a>,
    runtime: Runtime<'a>,
    db: Ipv4Addr,
}

/// Container with the label app=web in the namespace `shop`, and a limit of 5 Mbit/s.
struct ContainerUnderTest {
    method: AttachMethod,
    /// Names that its user knows, the usual one first.
    names: Vec<String>,
    /// Names that WeaveDNS is to have.
    dns_names: Vec<&'static str>,
    /// Path of its network namespace.
    netns: String,
    /// Its namespace, unless Docker has made that.
    own: Option<Container>,
    address: Ipv4Addr,
}

impl<'a> RuntimeHost<'a> {
    fn host(&self) -> &'a Host {
        self.engine().host()
    }

    fn engine(&self) -> &Engine<'a> {
        &self.world.engine
    }

    fn weave(&self, line: &str) -> Result<process::Output> {
        self.engine()
            .weave(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn docker(&self, line: &str) -> Result<String> {
        self.engine()
            .docker(&line.split_whitespace().collect::<Vec<_>>())?
            .ok()
    }

    /// Runs a script with the host's programs in the network namespace of a container.
    fn inside(&self, subject: &ContainerUnderTest, script: &str) -> Result<process::Output> {
        let netns = format!("--net={}", subject.netns);
        process::run(
            self.engine()
                .command("nsenter")?
                .args([&netns, "sh", "-ec", script]),
            LIMIT,
        )
    }

    /// Returns all that shows of a container's interfaces, without the numbers that a new interface
    /// changes.
    fn state(&self, subject: &ContainerUnderTest) -> Result<String> {
        let ps = self.weave(&format!("ps {}", subject.names[0]))?.ok()?;
        let inside = self
            .inside(
                subject,
                "ip -4 route | sort; ip -br address | sed 's/@[^ ]*//; s/ fe80[^ ]*//' | tr -s ' ' | sort",
            )?
            .ok()?;
        Ok(ps + &inside + &self.engine().owned()?)
    }

    fn wait_limit(&self, subject: &ContainerUnderTest, rate: &str) -> Result<()> {
        wait_for("the limit", LIMIT, || {
            let ps = self.weave(&format!("ps {}", subject.names[0]))?.ok()?;
            let is_right = ps.contains(&format!(" {}/", subject.address))
                && ps.ends_with(&format!(" rate={rate}\n"));
            ensure!(is_right && ps.lines().count() == 1, "{ps}");
            Ok(Some(()))
        })
    }

    fn wait_reaches_db(&self, subject: &ContainerUnderTest) -> Result<()> {
        wait_for("an answer of db", LIMIT, || {
            self.inside(subject, &format!("ping -c1 -W1 {}", self.db))?
                .ok()
                .map(|_| Some(()))
        })
    }

    fn dns_names_at(&self, address: Ipv4Addr) -> Result<Vec<String>> {
        let dns = self.host().report()?.dns.context("no WeaveDNS")?;
        let mut names: Vec<_> = dns
            .entries
            .into_iter()
            .filter(|entry| entry.tombstone == 0 && entry.address == address.to_string())
            .filter(|entry| !entry.hostname.ends_with(".shop.weave.local."))
            .map(|entry| entry.hostname.replace(".weave.local.", ""))
            .collect();
        names.sort();
        Ok(names)
    }

    /// Calls the plugin as containerd or netavark does, to add or to remove an interface.
    fn call_plugin(&self, method: AttachMethod, netns: &str, adds: bool) -> Result<Value> {
        if method == AttachMethod::Netavark {
            let options = json!({"label.app": "web", "label.weave.namespace": "shop"});
            let network = self
                .runtime
                .netavark(
                    &["create"],
                    &json!({"name": "weave", "driver": "weave", "options": options}),
                )?
                .ok()?;
            ensure!(network["ipam_options"]["driver"] == "none", "{network}");

            let input = json!({
                "container_id": "7".repeat(64), "container_name": "podman5", "port_mappings": null, "network": network,
                "network_options": {"interface_name": "eth0", "aliases": ["7".repeat(12), "five", "full.weave.local"], "static_ips": ["10.32.0.50"]},
            });
            return self
                .runtime
                .netavark(&[if adds { "setup" } else { "teardown" }, netns], &input)?
                .ok();
        }

        let mut config = runtime::config("1.0.0");
        let labels =
            json!([{"key": "app", "value": "web"}, {"key": "weave.namespace", "value": "shop"}]);
        config["args"] = json!({"cni": {"labels": labels}});
        config["runtimeConfig"] =
            json!({"bandwidth": {"ingressRate": 5_000_000, "egressRate": 5_000_000}});

        let variables = [
            ("CNI_COMMAND", if adds { "ADD" } else { "DEL" }),
            ("CNI_CONTAINERID", &"c".repeat(64)),
            ("CNI_NETNS", netns),
            ("CNI_IFNAME", "eth0"),
            (
                "CNI_ARGS",
                "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=cart;K8S_POD_UID=1",
            ),
        ];
        self.runtime.run("weave-net", &variables, &config)?.ok()
    }

    fn start(&self, method: AttachMethod) -> Result<ContainerUnderTest> {
        let name = format!("{method:?}").to_lowercase();
        let docker_options = format!(
            "--label=app=web --label=weave.rate=5mbit --label=com.docker.compose.project=shop \
             --label=com.docker.compose.service={name}-service --label=password=very!secret"
        );
        let run = |more: &str| {
            self.docker(&format!(
                "run --detach --name={name} {docker_options} {more} box sleep 100000"
            ))
        };
        let by_hand = "attach --namespace=shop --label=app=web --rate=5mbit";

        let own = matches!(
            method,
            AttachMethod::Namespace | AttachMethod::Cni | AttachMethod::Netavark
        )
        .then(|| self.host().container(&name))
        .transpose()?;
        let mut netns = own
            .iter()
            .map(|own| format!("/run/netns/{}", own.netns()))
            .collect::<String>();
        let mut names = vec![name.clone(), format!("{name}-service")];

        let dns_names = match method {
            AttachMethod::Namespace => {
                names = own.iter().map(Container::id).collect();
                self.weave(&format!("{by_hand} {}", names[0]))?.ok()?;
                vec![]
            }
            AttachMethod::Command => {
                run("--net=none --hostname=chosen.weave.local")?;
                self.engine().attach(&name)?;
                vec!["chosen"]
            }
            AttachMethod::Proxy => {
                let options: Vec<_> = docker_options.split_whitespace().collect();
                self.world.run_detached(&name, &options)?;
                vec!["proxy"]
            }
            AttachMethod::Plugin => {
                run("--net=weave --hostname=rabbit1").map(|_| vec!["plugin", "rabbit1"])?
            }
            AttachMethod::Connect => {
                run("")?;
                self.docker("network connect --alias=old weave connect")?;
                vec!["connect", "old"]
            }
            AttachMethod::Cni => {
                self.call_plugin(method, &netns, true)?;
                names = vec!["shop/cart".to_owned(), "c".repeat(12)];
                vec![]
            }
            AttachMethod::Netavark => {
                let status = self.call_plugin(method, &netns, true)?;
                let has_dns = status["dns_search_domains"][0] == "weave.local";
                ensure!(
                    has_dns
                        && status["dns_server_ips"][0]
                            == status["interfaces"]["eth0"]["subnets"][0]["gateway"],
                    "{status}"
                );

                names = vec!["podman5".to_owned(), "five".to_owned()];
                let limited = self.weave("attach --rate=5mbit podman5")?;
                ensure!(
                    limited.success() && limited.stderr.contains("only until"),
                    "{limited}"
                );
                ensure!(self.weave("ps")?.ok()?.contains("\npodman5 "));
                vec!["five", "full", "podman5"]
            }
        };

        if own.is_none() {
            netns = format!(
                "/proc/{}/ns/net",
                self.world.inspect(&name, "{{.State.Pid}}")?
            );
            names.push(self.world.inspect(&name, "{{.Id}}")?);
        }

        let address = self.world.cidrs(&names[0])?.concat();
        let address = address.split('/').next().context("no address")?.parse()?;
        Ok(ContainerUnderTest {
            method,
            names,
            dns_names,
            netns,
            own,
            address,
        })
    }
}

fn labels_and_limit_apply(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    site.wait_limit(subject, "5mbit")?;
    site.wait_reaches_db(subject)
}

fn has_dns_names(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    wait_for("the names", LIMIT, || {
        let names = site.dns_names_at(subject.address)?;
        ensure!(names == subject.dns_names, "{names:?}");
        Ok(Some(()))
    })?;

    if subject.method == AttachMethod::Netavark {
        let answer = site.inside(
            subject,
            "busybox nslookup -type=a five.weave.local $(ip route | awk '/default/ {print $3}')",
        )?;
        ensure!(
            answer.stdout.contains(&subject.address.to_string()),
            "{answer}"
        );
    }
    Ok(())
}

fn commands_accept_its_names(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    for name in &subject.names {
        let ps = site.weave(&format!("ps {name}"))?.ok()?;
        ensure!(
            ps.contains(&format!(" {}/", subject.address)),
            "ps {name}: {ps}"
        );

        // Values that no selector can name may be secret, and must not be shown.
        let shown = site.weave(&format!("policy show {name}"))?.ok()?;
        ensure!(
            shown.contains("app=web") && !shown.contains("secret"),
            "{shown}"
        );

        site.weave(&format!("dns-add {name} -h extra.weave.local"))?
            .ok()?;
        ensure!(
            site.dns_names_at(subject.address)?
                .contains(&"extra".to_owned()),
            "dns-add {name}"
        );
        site.weave(&format!("dns-remove {name} -h extra.weave.local"))?
            .ok()?;
    }
    has_dns_names(site, subject)
}

fn rate_changes_its_interface(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    let before = site.state(subject)?;
    let printed = site
        .weave(&format!("attach --rate=9mbit {}", subject.names[0]))?
        .ok()?;
    let after = site.state(subject)?;
    ensure!(printed.trim() == subject.address.to_string(), "{printed}");
    ensure!(
        after == before.replace("5mbit", "9mbit"),
        "before: {before}\nafter: {after}"
    );
    Ok(())
}

fn failed_attach_is_undone(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    let before = site.state(subject)?;
    // The allocator refuses the first, and only the kernel the second.
    for bad in [format!("{}/12", site.db), "224.0.0.9/24".to_owned()] {
        site.weave(&format!(
            "attach --rate=1mbit net:10.33.0.0/24 10.34.0.1/24 {bad} {}",
            subject.names[0]
        ))?
        .fails_with(1)?;
        let after = site.state(subject)?;
        ensure!(after == before, "before: {before}\nafter {bad}: {after}");
    }
    site.wait_reaches_db(subject)
}

fn detached_address_is_useless(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    let (before, name) = (site.state(subject)?, &subject.names[0]);
    let ping = format!("ping -c1 -W0.3 -I 10.32.77.7 {}", site.db);
    site.weave(&format!("attach 10.32.77.7/12 {name}"))?.ok()?;
    wait_for("an answer to the further address", LIMIT, || {
        site.inside(subject, &ping)?.ok().map(Some)
    })?;

    ensure!(site.weave(&format!("detach 10.32.77.7/12 {name}"))?.ok()? == "10.32.77.7\n");
    let spoofed = site.inside(
        subject,
        &format!(
            "ip address add 10.32.77.7/32 dev lo; {ping} || echo dropped; ip address del 10.32.77.7/32 dev lo"
        ),
    )?;
    ensure!(spoofed.stdout.ends_with("dropped\n"), "{spoofed}");

    let after = site.state(subject)?;
    ensure!(after == before, "before: {before}\nafter: {after}");
    Ok(())
}

fn deleted_interface_is_restored(
    site: &RuntimeHost<'_>,
    subject: &ContainerUnderTest,
) -> Result<()> {
    let before = site.state(subject)?;
    site.inside(
        subject,
        &format!(
            "ip link del $(ip -o address show to {} | cut -d' ' -f2)",
            subject.address
        ),
    )?
    .ok()?;

    wait_for("the interface", LIMIT, || {
        let after = site.state(subject)?;
        ensure!(after == before, "before: {before}\nafter: {after}");
        Ok(site
            .host()
            .log()
            .contains(&format!("{} had lost its interface", subject.names[0]))
            .then_some(()))
    })?;
    site.wait_reaches_db(subject)
}

fn renamed_port_is_restored(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    let find = format!(
        "ip -o link | grep -Fw {} | cut -d' ' -f2 | cut -d@ -f1",
        subject.address
    );
    let port = site.host().sh(&find)?;
    let name = port.trim();

    site.host().sh(&format!(
        "ip -batch - <<EOF\nlink set {name} down\nlink set {name} name other\nEOF"
    ))?;

    // A command does not wait for the next periodic check.
    site.weave(&format!("attach --rate=9mbit {}", subject.names[0]))?
        .ok()?;
    ensure!(site.host().sh(&find)? == port);
    site.wait_reaches_db(subject)
}

/// Other runtimes make a new interface for each run, with the limit that they ask for.
fn limit_outlasts_restart(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    if matches!(subject.method, AttachMethod::Command | AttachMethod::Proxy) {
        site.docker(&format!("restart --time=0 {}", subject.names[0]))?;
        site.wait_limit(subject, "9mbit")?;
        has_dns_names(site, subject)?;
    }
    Ok(())
}

fn choices_outlast_restart(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    let name = &subject.names[0];
    site.weave(&format!("dns-add {name} -h kept"))?.ok()?;
    site.weave(&format!("attach --allow-source=192.0.2.0/24 {name}"))?
        .ok()?;

    match subject.method {
        // A namespace does not restart, and a pod gets another address.
        AttachMethod::Namespace | AttachMethod::Cni => {}
        AttachMethod::Netavark => [false, true].into_iter().try_for_each(|adds| {
            site.call_plugin(subject.method, &subject.netns, adds)
                .map(drop)
        })?,
        _ => drop(site.docker(&format!("restart --time=0 {name}"))?),
    }

    let address = subject.address;
    wait_for("the choices", LIMIT, || {
        let (names, links) = (site.dns_names_at(address)?, site.host().sh("ip -o link")?);
        let port = links.lines().find(|line| {
            line.split([' ', '\\'])
                .any(|word| word == address.to_string())
        });
        ensure!(
            port.is_some_and(|port| port.contains("+192.0.2.0/24")),
            "{links}"
        );
        ensure!(names.contains(&"kept".to_owned()), "{names:?}");
        Ok(Some(()))
    })
}

fn removal_leaves_nothing(site: &RuntimeHost<'_>, subject: &ContainerUnderTest) -> Result<()> {
    let (name, address) = (&subject.names[0], subject.address);
    if matches!(
        subject.method,
        AttachMethod::Plugin | AttachMethod::Connect | AttachMethod::Cni | AttachMethod::Netavark
    ) {
        let refused = site.weave(&format!("detach {name}"))?.fails_with(1)?;
        ensure!(refused.contains("belongs to its runtime"), "{refused}");
    }

    match subject.method {
        AttachMethod::Namespace | AttachMethod::Command => {
            drop(site.weave(&format!("detach {name}"))?.ok()?)
        }
        AttachMethod::Proxy | AttachMethod::Plugin => {
            drop(site.docker(&format!("rm --force {name}"))?)
        }
        AttachMethod::Connect => drop(site.docker("network disconnect weave connect")?),
        AttachMethod::Cni | AttachMethod::Netavark => {
            drop(site.call_plugin(subject.method, &subject.netns, false)?)
        }
    }

    wait_for("the release", LIMIT, || {
        let all = site.engine().owned()? + &site.weave("ps")?.ok()?;
        ensure!(!all.contains(&format!("{address}/")), "{all}");
        Ok(site.dns_names_at(address)?.is_empty().then_some(()))
    })?;

    if let Some(own) = &subject.own {
        ensure!(
            own.exec(&["ip", "-o", "link"])?
                .ok()?
                .matches("link/ether")
                .count()
                == 0
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn every_way_of_attaching_passes_the_same_cases() {
    Plan::members(1).test("methods", |lab: &Lab| {
        let host = lab.host(1)?;
        let world = ProxiedEngine::start(host)?;
        world.engine.launch(&["--resolv-conf=/dev/null"])?;

        let db = host
            .attach(&host.container("db")?, &["--label=app=db"])?
            .pop()
            .context("no address")?;

        let shop = json!({"matchLabels": {"kubernetes.io/metadata.name": "shop"}});
        let peer =
            json!({"podSelector": {"matchLabels": {"app": "web"}}, "namespaceSelector": shop});
        apply(
            lab.admin()?,
            &[network_policy(
                "db",
                "db",
                json!({"ingress": [{"from": [peer]}]}),
            )],
        )?;

        host.attached("stranger")?.0.no_ping(db)?;
        let site = RuntimeHost {
            world,
            runtime: Runtime::new(host)?,
            db,
        };

        let subjects = METHODS.map(|method| {
            site.start(method)
                .with_context(|| format!("{method:?}: the start"))
        });
        let subjects: Vec<ContainerUnderTest> = subjects.into_iter().collect::<Result<_>>()?;
        for (what, case) in CASES {
            for subject in &subjects {
                case(&site, subject).with_context(|| format!("{:?}: {what}", subject.method))?;
            }
        }

        let log = host.log();
        ensure!(
            !log.contains("refused a request from Docker") && !log.contains("cannot "),
            "{log}"
        );
        Ok(())
    });
}
