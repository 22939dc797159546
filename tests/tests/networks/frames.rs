//! The datapath keeps networks apart, also against containers that write their own frames.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{Engine, matching_client};
use weave_tests::lab::{Container, Host, Plan};
use weave_tests::packets::{self, FrameSender, TAG};
use weave_tests::process::{LIMIT, wait_for};

const POOL: &str = "--ipalloc-default-subnet=10.32.0.0/13";
const DEFAULT: &str = "weave";
const BROADCAST: [u8; 6] = [0xff; 6];
const IPV4: u16 = 0x0800;
const ARP: u16 = 0x0806;
/// EtherType for experiments.
const NOT_IP: u16 = 0x88b5;

/// Container that may send from any address, and captures all that it gets.
struct CapturingContainer {
    network: &'static str,
    container: Container,
    address: Ipv4Addr,
    socket: FrameSender,
}

impl CapturingContainer {
    fn attach(host: &Host, name: &str, network: &'static str) -> Result<Self> {
        let container = host.container(name)?;
        let mut options = vec!["--allow-source", "any"];
        if network != DEFAULT {
            options.extend(["--network", network]);
        }
        let address = host
            .attach(&container, &options)?
            .pop()
            .context("no address")?;
        let socket = FrameSender::open(container.netns(), "ethwe")?;

        Ok(Self {
            network,
            container,
            address,
            socket,
        })
    }

    fn attack(&self, victim: &Self) -> Result<()> {
        let mut payloads = vec![(NOT_IP, vec![0; 50])];
        for source in [self.address, victim.address, Ipv4Addr::new(192, 0, 2, 1)] {
            payloads.push((
                ARP,
                packets::arp_request(self.socket.mac, source, victim.address),
            ));
            for target in [victim.address, Ipv4Addr::BROADCAST] {
                payloads.push((IPV4, packets::udp(source, target, 9, "attack")));
            }
        }

        for (ether_type, payload) in payloads {
            for tags in [&[][..], &[TAG, TAG]] {
                for to in [victim.socket.mac, BROADCAST] {
                    self.socket
                        .send(to, &packets::tagged(tags, ether_type, &payload))?;
                }
            }
        }

        Ok(())
    }

    /// Reads the capture until all other members of the network have broadcast `last`.
    fn check_capture(&self, all: &[Self], last: &str) -> Result<()> {
        let mut awaited: BTreeSet<_> = all
            .iter()
            .filter(|other| other.network == self.network)
            .map(|other| other.address)
            .collect();
        awaited.remove(&self.address);

        while !awaited.is_empty() {
            let frame = self.socket.receive()?;
            let Some(sender) = all.iter().find(|other| frame[6..12] == other.socket.mac) else {
                continue;
            };
            ensure!(
                sender.network == self.network,
                "{last}: {} got a frame of {}: {frame:02x?}",
                self.address,
                sender.address
            );
            if frame.ends_with(last.as_bytes()) {
                awaited.remove(&sender.address);
            }
        }

        Ok(())
    }
}

fn check(all: &[CapturingContainer], phase: &str) -> Result<()> {
    for from in all {
        for to in all.iter().filter(|to| to.address != from.address) {
            if from.network == to.network {
                from.container.wait_ping(to.address)?;
            } else {
                from.attack(to)?;
            }
        }
    }

    for from in all {
        let packet = packets::udp(from.address, Ipv4Addr::BROADCAST, 9, phase);
        from.socket
            .send(BROADCAST, &packets::tagged(&[], IPV4, &packet))?;
    }

    all.iter()
        .try_for_each(|member| member.check_capture(all, phase))
}

#[test]
#[ignore = "needs root"]
fn raw_frames_stay_in_their_network() {
    Plan::mesh(2).trusted().test("netframes", |lab| {
        lab.launch_all(&[POOL])?;
        let first = lab.host(1)?;
        let second = lab.host(2)?;
        first.wait_connection_to(second, &["established", "fastdp"])?;
        second.wait_connection_to(first, &["established", "fastdp"])?;

        for host in lab.hosts() {
            host.weave(&["network", "create", "shop", "--subnet=172.22.1.0/24"])?
                .ok()?;
            host.weave(&["network", "create", "vault", "--internal"])?
                .ok()?;
        }

        let mut all = Vec::new();
        for host in lab.hosts() {
            for network in [DEFAULT, "shop", "vault"] {
                all.push(CapturingContainer::attach(host, network, network)?);
            }
        }
        check(&all, "on the fast path")?;

        second.kill_daemon()?;
        check(&all, "without a daemon")?;

        second.launch(&[POOL, "--no-fastdp", &first.address().to_string()])?;
        first.wait_connection_to(second, &["established", "sleeve"])?;
        second.wait_connection_to(first, &["established", "sleeve"])?;
        all.push(CapturingContainer::attach(second, "late", "shop")?);
        check(&all, "with --no-fastdp")?;

        first.kill_daemon()?;
        second.kill_daemon()?;
        std::fs::remove_file(second.data_dir().join("weave.redb"))?;
        second.launch(&[POOL, "--no-fastdp"])?;
        check(&all[3..], "after a loss of data")
    });
}

/// Returns the MAC address of a container's first Ethernet interface.
fn mac_of(engine: &Engine<'_>, name: &str) -> Result<String> {
    let links = engine.sh(&format!("docker exec {name} busybox ip link"))?;
    let mut words = links
        .split_whitespace()
        .skip_while(|word| *word != "link/ether");
    words.nth(1).map(str::to_owned).context("no interface")
}

#[test]
#[ignore = "needs root"]
fn a_chosen_mac_address_disturbs_no_other_network() {
    Plan::mesh(2).trusted().dual_stack().test("netmacs", |lab| {
        let first = Engine::start(lab.host(1)?)?;
        let second = Engine::start(lab.host(2)?)?;
        first.launch(&[POOL])?;
        second.launch(&[POOL, &first.host().address().to_string()])?;

        // A newer client refuses `--mac-address` with an engine before API 1.44.
        let docker = matching_client()?.display().to_string();
        let run = |engine: &Engine<'_>, name: &str, options: &str| {
            engine.sh(&format!(
                "'{docker}' run -d --name {name} --stop-timeout 0 {options} box sleep 9999"
            ))
        };

        for engine in [&first, &second] {
            engine.sh("weave-ctl network create shop; weave-ctl network create wiki")?;
        }

        run(&first, "victim", "--net shop")?;
        run(&second, "client", "--net shop")?;
        let mac = mac_of(&first, "victim")?;

        for (engine, name, network) in [
            (&first, "near", "wiki"),
            (&second, "far", "wiki"),
            (&first, "plain", DEFAULT),
        ] {
            run(
                engine,
                name,
                &format!("--net {network} --mac-address {mac}"),
            )?;
            ensure!(mac_of(engine, name)? == mac);
        }

        // The host's frames take the bridge.
        first.sh("weave-ctl expose --route")?;
        first.sh("busybox ping -c1 -w20 $(weave-ctl dns-lookup plain | head -1)")?;
        for (engine, from, to) in [(&first, "near", "far"), (&second, "client", "victim")] {
            for family in ["-4", "-6"] {
                let ping = format!("docker exec {from} busybox ping {family} -c1 -W1 {to}");
                wait_for(&ping, LIMIT, || engine.sh(&ping).map(Some))?;
            }
            let findings = engine.sh("weave-ctl doctor --json || true")?;
            ensure!(!findings.contains("source-refused"), "{findings}");
        }
        Ok(())
    });
}
