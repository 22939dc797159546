//! Containers in different subnets cannot reach each other, even with forged addresses.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{Context, Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Container, Host, Lab, Plan, netns};
use weave_tests::packets::{self, FrameSender, SERVICE_TAG, TAG};
use weave_tests::process::{LIMIT, wait_for};

const IPV4: u16 = 0x0800;
const ARP: u16 = 0x0806;
/// VLAN tags of test frames. Linux receivers accept packets behind up to three tags.
const TAGS: [&[u16]; 6] = [
    &[],
    &[TAG],
    &[SERVICE_TAG],
    &[TAG, TAG],
    &[SERVICE_TAG, TAG],
    &[TAG, TAG, TAG],
];
const PORT: u16 = 5998;

fn run_ip(container: &Container, args: &[&str]) -> Result<()> {
    netns::ip(&[&["-n", container.netns()], args].concat()).map(drop)
}

/// Returns the value of a drop counter of the fast path.
fn dropped(host: &Host, counter: &str) -> Result<u64> {
    let format = format!("{{{{.FastDatapath.Counters.{counter}}}}}");
    Ok(host
        .weave(&["report", "-f", &format])?
        .ok()?
        .trim()
        .parse()?)
}

#[test]
#[ignore = "needs root"]
fn the_debug_log_contains_dropped_frames_with_a_reason() {
    Plan::mesh(1).test("framelog", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--log-level=debug"])?;
        let (forger, target) = (host.container("forger")?, host.container("target")?);
        host.attach(&forger, &["10.2.1.1/24"])?;
        let target = host.attach(&target, &["10.2.1.2/24"])?[0];
        forger.wait_ping(target)?;

        // The container replaces its address by one that weave has not assigned to it. The log
        // names its MAC address.
        run_ip(&forger, &["address", "flush", "dev", "ethwe"])?;
        run_ip(&forger, &["address", "add", "10.2.1.99/24", "dev", "ethwe"])?;
        forger.no_ping(target)?;

        let link = netns::ip(&["-n", forger.netns(), "link", "show", "dev", "ethwe"])?;
        let mac = link
            .split_whitespace()
            .skip_while(|word| *word != "link/ether")
            .nth(1);
        let frame = format!(
            "Frame from {} to",
            mac.context("the interface has no MAC address")?
        );

        wait_for("the dropped frame in the log", LIMIT, || {
            let log = host.log();
            let is_logged = log
                .lines()
                .any(|line| line.contains(&frame) && line.contains("source IP address is forged"));
            Ok(is_logged.then_some(()))
        })
    });
}

/// Attaches a new container with an explicit address.
fn attach_at(host: &Host, name: &str, address: &str) -> Result<(Container, Ipv4Addr)> {
    let container = host.container(name)?;
    let addrs = host.attach(&container, &[address])?;
    Ok((container, addrs[0]))
}

#[test]
#[ignore = "needs root"]
fn frames_with_forged_addresses_are_dropped() {
    Plan::mesh(2).trusted().test("isolate", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        first.launch(&[])?;
        second.launch(&[&first.address().to_string()])?;
        lab.grant_all("10.2.0.0/16")?;
        first.wait_connection_to(second, &["fastdp", "established"])?;

        let (red, _) = attach_at(first, "red1", "10.2.1.1/24")?;
        let (_red2, red2) = attach_at(second, "red2", "10.2.1.2/24")?;
        let (blue, blue1) = attach_at(first, "blue1", "10.2.2.1/24")?;
        let (_blue2, blue2) = attach_at(second, "blue2", "10.2.2.2/24")?;

        // Containers reach only their own subnet.
        red.wait_ping(red2)?;
        blue.wait_ping(blue2)?;
        for target in [blue1, blue2] {
            red.no_ping(target)?;
        }

        // Packets are dropped if the container gives itself an address of the other subnet.
        let spoofed = dropped(first, "drop_spoofed_ip")?;
        run_ip(&red, &["address", "add", "10.2.2.99/24", "dev", "ethwe"])?;
        for target in [blue1, blue2] {
            red.no_ping(target)?;
        }
        ensure!(
            dropped(first, "drop_spoofed_ip")? > spoofed,
            "the frame was not dropped as forged"
        );

        // They are still dropped after a restart of the daemon.
        first.kill_daemon()?;
        first.launch(&["--resume"])?;
        first.wait_connection_to(second, &["fastdp", "established"])?;
        for target in [blue1, blue2] {
            red.no_ping(target)?;
        }

        // Once attached with this address, the container may use it; after detaching, it may not.
        run_ip(&red, &["address", "del", "10.2.2.99/24", "dev", "ethwe"])?;
        first.attach(&red, &["10.2.2.99/24"])?;
        red.wait_ping(blue2)?;
        first.detach(&red, &["10.2.2.99/24"])?;
        // The daemon learns of the detach from the kernel, and handles that before it answers a
        // request.
        first.weave(&["status"])?.ok()?;
        run_ip(&red, &["address", "add", "10.2.2.99/24", "dev", "ethwe"])?;
        red.no_ping(blue2)?;
        run_ip(&red, &["address", "del", "10.2.2.99/24", "dev", "ethwe"])?;

        // Frames are dropped if the container changes its MAC address.
        red.wait_ping(red2)?;
        let mac = ["link", "set", "ethwe", "address", "02:00:00:00:00:99"];
        run_ip(&red, &mac)?;
        red.no_ping(red2)?;
        ensure!(
            dropped(first, "drop_spoofed_mac")? > 0,
            "the frame was not dropped as forged"
        );

        // `--no-spoof-check` allows forged addresses.
        first.weave(&["stop"])?.ok()?;
        first.launch(&["--resume", "--no-spoof-check"])?;
        first.wait_connection_to(second, &["fastdp", "established"])?;
        red.wait_ping(red2)?;
        run_ip(&red, &["address", "add", "10.2.2.99/24", "dev", "ethwe"])?;
        wait_for("a ping response to a forged address", LIMIT, || {
            Ok(red
                .exec(&["ping", "-c1", "-W1", &blue2.to_string()])?
                .success()
                .then_some(()))
        })
    });
}

/// Container in two subnets that receives UDP packets.
struct SpoofingTarget {
    container: Container,
    mac: [u8; 6],
    /// Address in the sender's subnet, and address in the subnet to which the sender has no access.
    addresses: [Ipv4Addr; 2],
    socket: UdpSocket,
}

impl SpoofingTarget {
    fn new(host: &Host, addresses: [&str; 2]) -> Result<Self> {
        let container = host.container("target")?;
        let given = host.attach(&container, &addresses)?;
        let socket = netns::inside(container.netns(), || {
            Ok(UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))?)
        })?;
        socket.set_read_timeout(Some(LIMIT))?;

        Ok(Self {
            mac: packets::mac(container.netns(), "ethwe")?,
            addresses: given
                .try_into()
                .ok()
                .context("attach did not return two addresses")?,
            container,
            socket,
        })
    }

    /// Returns sender and text of the next UDP packet.
    fn next(&self) -> Result<(SocketAddr, String)> {
        let mut text = [0; 100];
        let (len, from) = self.socket.recv_from(&mut text)?;
        let text = text.get(..len).unwrap_or_default();
        Ok((from, String::from_utf8_lossy(text).into_owned()))
    }

    /// Returns whether the container's neighbour table contains `neighbour` with this MAC address.
    fn knows(&self, neighbour: Ipv4Addr, mac: [u8; 6]) -> Result<bool> {
        let shown = netns::ip(&[
            "-n",
            self.container.netns(),
            "neigh",
            "show",
            &neighbour.to_string(),
        ])?;
        Ok(shown.contains(&mac.map(|byte| format!("{byte:02x}")).join(":")))
    }
}

#[test]
#[ignore = "needs root"]
fn vlan_tags_do_not_hide_forged_addresses() {
    Plan::mesh(2).trusted().test("isotags", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        first.launch(&[])?;
        second.launch(&[&first.address().to_string()])?;
        lab.grant_all("10.2.0.0/16")?;
        first.wait_connection_to(second, &["fastdp", "established"])?;

        let red = first.container("red")?;
        let own = *first
            .attach(&red, &["10.2.1.1/24"])?
            .first()
            .context("attach printed no address")?;
        let forged = Ipv4Addr::new(10, 2, 2, 99);
        let sender = FrameSender::open(red.netns(), "ethwe")?;

        for target in [
            SpoofingTarget::new(first, ["10.2.1.2/24", "10.2.2.2/24"])?,
            SpoofingTarget::new(second, ["10.2.1.3/24", "10.2.2.3/24"])?,
        ] {
            let [same_subnet, other] = target.addresses;
            red.wait_ping(same_subnet)?;
            let send = |tags: &[u16], ethertype: u16, packet: &[u8]| {
                sender.send(target.mac, &packets::tagged(tags, ethertype, packet))
            };

            // Forged UDP and ARP packets are dropped behind any tags. So are packets that end one
            // byte before the end of the source address (16 bytes into IPv4, 18 into ARP).
            let before = dropped(first, "drop_spoofed_ip")?;
            let udp_packet = packets::udp(forged, other, PORT, "spoofed");
            let arp_request = packets::arp_request(sender.mac, forged, other);
            let mut sent = 0;
            for tags in TAGS {
                let truncated = |packet: &[u8], len| packet.get(..len).unwrap_or_default().to_vec();
                for (ethertype, packet) in [
                    (IPV4, udp_packet.clone()),
                    (IPV4, truncated(&udp_packet, 15)),
                    (ARP, arp_request.clone()),
                    (ARP, truncated(&arp_request, 17)),
                ] {
                    send(tags, ethertype, &packet)?;
                    sent += 1;
                }
            }

            // More tags than the check examines.
            send(&[TAG; 4], IPV4, &udp_packet)?;
            sent += 1;
            // An 802.2 SNAP frame, which is not examined, because no receiver accepts IPv4 in such
            // frames.
            let snap = [&[0xaa, 0xaa, 3, 0, 0, 0, 8, 0], &udp_packet[..]].concat();
            send(&[], u16::try_from(snap.len())?, &snap)?;

            wait_for("all forged frames to be dropped", LIMIT, || {
                Ok((dropped(first, "drop_spoofed_ip")? >= before + sent).then_some(()))
            })?;
            ensure!(
                !target.knows(forged, sender.mac)?,
                "the receiver accepted a forged ARP request"
            );

            // Frames with valid addresses arrive, with and without tags. As they are the first to
            // arrive, no forged frame did.
            for tags in TAGS {
                let text = format!("{tags:?}");
                send(tags, IPV4, &packets::udp(own, same_subnet, PORT, &text))?;
                let got = target.next().with_context(|| format!("tags {text}"))?;
                ensure!(
                    got == (SocketAddr::from((own, PORT)), text),
                    "{got:?} arrived"
                );
                run_ip(&target.container, &["neigh", "flush", "dev", "ethwe"])?;
                send(
                    tags,
                    ARP,
                    &packets::arp_request(sender.mac, own, same_subnet),
                )?;
                wait_for("the receiver to accept an ARP request", LIMIT, || {
                    Ok(target.knows(own, sender.mac)?.then_some(()))
                })?;
            }

            ensure!(
                dropped(first, "drop_spoofed_ip")? == before + sent,
                "a frame with valid addresses was dropped"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn frames_with_forged_addresses_are_dropped_in_docker_networks() {
    Plan::members(1).test("isodocker", |lab: &Lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&["--ipalloc-init=consensus=1"])?;
        engine.run_with("box", &["--net=weave", "--name=target"])?;
        engine.run_with("box", &["--net=weave", "--name=red", "--cap-add=NET_ADMIN"])?;

        let format = "{{.NetworkSettings.Networks.weave.IPAddress}}";
        let target = engine
            .docker(&["inspect", "--format", format, "target"])?
            .ok()?;
        let red = |args: &[&str]| engine.docker(&[&["exec", "red"], args].concat());
        let ping = ["ping", "-c", "2", "-W", "1", target.trim()];
        wait_for("a ping response", LIMIT, || red(&ping)?.ok().map(Some))?;

        // Packets with a forged IP address are dropped, and the valid address keeps working.
        let before = dropped(host, "drop_spoofed_ip")?;
        red(&["ip", "address", "add", "10.33.0.99/12", "dev", "ethwe0"])?.ok()?;
        let from = [
            "ping",
            "-c",
            "2",
            "-W",
            "1",
            "-I",
            "10.33.0.99",
            target.trim(),
        ];
        let pinged = red(&from)?;
        ensure!(!pinged.success(), "unexpected ping response: {pinged}");
        ensure!(
            dropped(host, "drop_spoofed_ip")? > before,
            "the frame was not dropped as forged"
        );
        wait_for("a ping response from the valid address", LIMIT, || {
            red(&ping)?.ok().map(Some)
        })?;

        // Frames with a forged MAC address are dropped.
        red(&[
            "ip",
            "link",
            "set",
            "ethwe0",
            "address",
            "02:00:00:00:00:99",
        ])?
        .ok()?;
        let pinged = red(&ping)?;
        ensure!(!pinged.success(), "unexpected ping response: {pinged}");
        ensure!(
            dropped(host, "drop_spoofed_mac")? > 0,
            "the frame was not dropped as forged"
        );
        Ok(())
    });
}
