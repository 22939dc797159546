//! The daemon repairs interfaces, addresses, routes, firewall rules and BPF pins that other
//! programs have changed or deleted.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weave_tests::lab::{Container, Host, Lab, Plan, netns};
use weave_tests::netkit::wait_linked;
use weave_tests::process::{LIMIT, wait_for};

/// Returns a field of an interface as JSON text, in which strings keep their quotes.
fn json_field(link: &Value, key: &str) -> String {
    link.get(key).map(Value::to_string).unwrap_or_default()
}

fn is_weave_interface(quoted_name: &str) -> bool {
    ["\"weave", "\"vxlan-", "\"vethw"]
        .iter()
        .any(|start| quoted_name.starts_with(start))
}

/// Returns everything on the host that belongs to weave, without numbers that change when a device
/// is created again.
fn host_state(host: &Host) -> Result<Vec<String>> {
    let links: Value = serde_json::from_str(&host.exec(&["ip", "-j", "link"])?.ok()?)?;
    let mut all: Vec<String> = links
        .as_array()
        .into_iter()
        .flatten()
        .filter(|link| is_weave_interface(&json_field(link, "ifname")))
        .map(|link| {
            let up = json_field(link, "flags").contains("\"UP\"");
            format!(
                "{} {} {} {up}",
                json_field(link, "ifname"),
                json_field(link, "master"),
                json_field(link, "mtu")
            )
        })
        .collect();

    for directory in std::fs::read_dir(host.bpf_dir())?.flatten() {
        for pin in std::fs::read_dir(directory.path())?.flatten() {
            let name = pin.file_name().to_string_lossy().into_owned();
            let kind = name.trim_end_matches(|c: char| c.is_ascii_digit());
            all.push(format!("pin {kind}"));
        }
    }
    all.sort();

    for words in [
        "ip -4 -br address show dev weave",
        "ip route show dev weave",
        "nft list table ip weave",
        "nft --stateless list table inet weave",
    ] {
        let words: Vec<&str> = words.split(' ').collect();
        let shown = host.exec(&words)?.ok()?;
        all.push(shown.split_whitespace().collect::<Vec<_>>().join(" "));
    }

    Ok(all)
}

/// Host under test with its original state, a container on it, and the address of a container on
/// another host.
struct RepairScenario<'a> {
    host: &'a Host,
    container: Container,
    remote_address: Ipv4Addr,
    before: Vec<String>,
}

impl RepairScenario<'_> {
    fn sh(&self, script: &str) -> Result<()> {
        let output = self.host.exec(&["sh", "-ec", script])?;
        output.ok().map(drop).with_context(|| script.to_owned())
    }

    /// Waits until the host has its original state, and pings the other host's container. The
    /// neighbour table is flushed first, so that the address has to be resolved again.
    fn wait_repaired(&self, after: &str) -> Result<()> {
        wait_for(
            &format!("the original state of the host after: {after}"),
            LIMIT,
            || {
                let now = host_state(self.host)?;
                ensure!(
                    now == self.before,
                    "before: {:#?}\nnow: {now:#?}",
                    self.before
                );
                Ok(Some(()))
            },
        )?;

        netns::ip(&[
            "-n",
            self.container.netns(),
            "neighbour",
            "flush",
            "dev",
            "ethwe",
        ])?;
        self.container
            .wait_ping(self.remote_address)
            .with_context(|| after.to_owned())
    }
}

#[test]
#[ignore = "needs root"]
fn the_daemon_repairs_changes_of_the_host() {
    Plan::mesh(2).trusted().test("upkeep", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        let ((container, address), (_, remote_address)) = (host.attached("c1")?, other.attached("c2")?);
        host.weave(&["expose"])?.ok()?;
        container.wait_ping(remote_address)?;
        host.wait_connections(1, "established unencrypted fastdp")?;

        // A pin `underlay-` shows that the kernel has BPF links. A new port gets its links after
        // `attach` returns, so wait for them before recording the state.
        if host_state(host)?.iter().any(|line| line == "pin underlay-") {
            wait_linked(host, &container)?;
        }
        let before = host_state(host)?;

        // Name of the host end of the container's interface.
        let port = before.iter().find_map(|line| line.strip_prefix("\"vethwepl")?.split('"').next());
        let port = format!("vethwepl{}", port.context("the container has no port on the bridge")?);
        // `rm` fails if the daemon restores a pin meanwhile.
        let remove_pins = format!("until rm -r {}; do :; done", host.bpf_dir().display());
        let pair = RepairScenario {
            host,
            container,
            remote_address,
            before,
        };

        // Each of these changes is undone, and the container keeps its address.
        for script in [
            "ip link del weave",
            "ip link set weave down",
            "ip link set weave mtu 1000",
            "ip link set PORT nomaster",
            "ip link set PORT down",
            "ip link set PORT mtu 1000",
            "ip link del PORT",
            "ip link del vxlan-6784",
            "ip link set vxlan-6784 nomaster",
            "ip link del vethwe-sleeve",
            "ip link set vethwe-sleeve down",
            "ip address flush dev weave",
            "ip route flush dev weave",
            "REMOVE_PINS",
            "nft flush ruleset",
            "ip link del weave; ip link del vxlan-6784; ip link del vethwe-sleeve; ip link set PORT down; REMOVE_PINS",
        ] {
            let script = script.replace("PORT", &port).replace("REMOVE_PINS", &remove_pins);
            pair.sh(&script)?;
            pair.wait_repaired(&script)?;
        }

        ensure!(host.attach(&pair.container, &[])? == [address], "the container has another address");
        let status = host.weave(&["status"])?.ok()?;
        ensure!(status.contains("Service: upkeep") && status.contains("bridge "), "{status}");

        // If the underlay MTU changes while the bridge is missing, the bridge returns as it was.
        // This once crashed the daemon.
        pair.sh("ip link del weave; ip link set eth0 mtu 1400")?;
        pair.wait_repaired("a change of the MTU")?;
        pair.sh("ip link set eth0 mtu 1500")?;

        // Repeated deletions must not fill the log.
        let lines = host.log().lines().count();
        pair.sh("for i in $(seq 50); do ip link del weave || true; sleep 0.05; done 2>/dev/null")?;
        pair.wait_repaired("fifty deletions")?;
        let more = host.log().lines().count() - lines;
        ensure!(more < 50, "{more} new lines in the log");

        // Changes without a running daemon are repaired at its start.
        host.kill_daemon()?;
        pair.sh("ip link del weave; ip link del vxlan-6784")?;
        host.launch(&["--resume"])?;
        pair.wait_repaired("a deletion without a daemon")
    });
}
