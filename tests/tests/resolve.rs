//! ARP requests and IPv6 neighbour solicitations: which containers receive and answer them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result, ensure};
use weave_overlay::fastdp::table::BpfHashMap;
use weave_tests::lab::{Container, Host, Lab, Plan, netns};
use weave_tests::packets::{self, FrameSender};
use weave_tests::process::{LIMIT, wait_for};

const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
const BROADCAST: [u8; 6] = [0xff; 6];
const ALL_NODES: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];

/// Returns the value of a counter of the fast path.
fn read_counter(host: &Host, counter: &str) -> Result<u64> {
    let format = format!("{{{{.FastDatapath.Counters.{counter}}}}}");
    Ok(host
        .weave(&["report", "-f", &format])?
        .ok()?
        .trim()
        .parse()?)
}

/// Container with an address of each family.
struct DualStack<'a> {
    host: &'a Host,
    container: Container,
    ipv4: Ipv4Addr,
    ipv6: Ipv6Addr,
}

impl<'a> DualStack<'a> {
    fn new(host: &'a Host, name: &str, number: u8) -> Result<Self> {
        let container = host.container(name)?;
        let given = host.attach(&container, &[&format!("10.2.1.{number}/24")])?;
        let end = Self {
            host,
            container,
            ipv4: *given.first().context("attach printed no address")?,
            ipv6: Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, number.into()),
        };

        end.allow(end.ipv6)?;
        end.add(end.ipv6, &["nodad"])?;
        Ok(end)
    }

    /// Lets the container use a further source address. Source validation reads the allowed
    /// addresses from the alias of the host end of the container's interface.
    fn allow(&self, address: Ipv6Addr) -> Result<()> {
        let (port, alias) = self.port()?;
        self.set_alias(&port, &format!("{alias} {address}"))
    }

    fn set_alias(&self, port: &str, alias: &str) -> Result<()> {
        netns::ip(&[
            "-n",
            self.host.netns(),
            "link",
            "set",
            "dev",
            port,
            "alias",
            alias,
        ])
        .map(drop)
    }

    /// Returns the name of the host end, and its alias.
    fn port(&self) -> Result<(String, String)> {
        let mac = self.mac()?.map(|byte| format!("{byte:02x}")).join(":");
        let shown = netns::ip(&[
            "-n",
            self.host.netns(),
            "-o",
            "link",
            "show",
            "master",
            "weave",
        ])?;

        let mut lines = shown.lines();
        let line = lines.find(|line| line.contains(&format!("alias weave {mac}")));
        let (name, alias) = line
            .and_then(|line| Some((line.split(['@', ' ']).nth(1)?, line.split_once("alias ")?.1)))
            .with_context(|| format!("no interface of {mac}: {shown}"))?;
        Ok((name.to_owned(), alias.trim().to_owned()))
    }

    fn mac(&self) -> Result<[u8; 6]> {
        packets::mac(self.container.netns(), "ethwe")
    }

    /// Runs `ip` in the container's network namespace.
    fn inside(&self, args: &[&str]) -> Result<String> {
        netns::ip(&[&["-n", self.container.netns()], args].concat())
    }

    fn add(&self, address: Ipv6Addr, flags: &[&str]) -> Result<()> {
        let address = format!("{address}/64");
        self.inside(&[&["address", "add", &address, "dev", "ethwe"], flags].concat())
            .map(drop)
    }

    fn forget_neighbours(&self) -> Result<()> {
        self.inside(&["neigh", "flush", "dev", "ethwe"]).map(drop)
    }

    /// Returns whether the container has configured an address from the forged router
    /// advertisement.
    fn has_forged_prefix(&self) -> Result<bool> {
        Ok(self.inside(&["-6", "address"])?.contains("fd77:"))
    }

    /// Returns whether the container's neighbour table maps `address` to `mac`.
    fn resolves(&self, address: Ipv6Addr, mac: [u8; 6]) -> Result<bool> {
        let shown = self.inside(&["neigh", "show", &address.to_string()])?;
        Ok(shown.contains(&mac.map(|byte| format!("{byte:02x}")).join(":")))
    }

    /// Sends one ping, and returns whether it was answered within ten seconds.
    fn pings(&self, target: IpAddr) -> Result<bool> {
        let output = self
            .container
            .exec(&["ping", "-n", "-c1", "-W10", &target.to_string()])?;
        Ok(output.success())
    }

    fn wait_pings(&self, target: IpAddr) -> Result<()> {
        wait_for(&format!("an answer from {target}"), LIMIT, || {
            Ok(self.pings(target)?.then_some(()))
        })
    }
}

/// Returns the target address of an ARP request or a neighbour solicitation.
fn requested_address(frame: &[u8]) -> Option<IpAddr> {
    match frame.get(12..14)? {
        // ARP with operation 1 (request).
        [8, 6] if frame.get(21) == Some(&1) => {
            Some(Ipv4Addr::from(*frame.get(38..)?.first_chunk::<4>()?).into())
        }
        // IPv6 with ICMPv6 type 135 (neighbour solicitation).
        [0x86, 0xdd] if frame.get(54) == Some(&135) => {
            Some(Ipv6Addr::from(*frame.get(62..)?.first_chunk::<16>()?).into())
        }
        _ => None,
    }
}

/// Returns whether a frame has ARP operation 2 (reply) and the sender address `sender`.
fn is_arp_reply_from(frame: &[u8], sender: Ipv4Addr) -> bool {
    frame.get(20..22) == Some(&[0, 2]) && frame.get(28..32) == Some(&sender.octets())
}

/// Asks for the address `unknown`, and returns the addresses that `bystander` was asked for up to
/// that request.
fn requests_up_to_marker(
    requester: &DualStack<'_>,
    bystander: &FrameSender,
    unknown: IpAddr,
) -> Result<Vec<IpAddr>> {
    ensure!(!requester.pings(unknown)?);
    // Keep asking: after a late heartbeat, requests use sleeve for a while and bypass the
    // bystander's VXLAN device.
    let _ping = requester
        .container
        .spawn(&["ping", "-n", &unknown.to_string()])?;

    let mut received = Vec::new();
    while received.last() != Some(&unknown) {
        received.extend(requested_address(&bystander.receive()?));
    }
    Ok(received)
}

/// Launches all daemons and waits for a full mesh on the fast path.
fn launch(lab: &Lab) -> Result<()> {
    lab.launch_all(&[])?;
    lab.grant_all("10.2.1.0/24")?;
    lab.grant_all("fd01::/64")?;
    lab.grant_all("fe80::/64")?;

    let others = lab.hosts().len() - 1;
    lab.hosts()
        .iter()
        .try_for_each(|host| host.wait_connections(others, "established unencrypted fastdp"))
}

#[test]
#[ignore = "needs root"]
fn requests_for_a_known_address_are_not_flooded() {
    Plan::mesh(3)
        .trusted()
        .dual_stack()
        .test("resolve", |lab: &Lab| {
            launch(lab)?;
            let requester = DualStack::new(lab.host(1)?, "requester", 1)?;
            let owner = DualStack::new(lab.host(2)?, "owner", 2)?;
            // The third host has no container, so it receives only requests that are flooded.
            let bystander = FrameSender::open(lab.host(3)?.netns(), "vxlan-6784")?;

            for (target, [first_marker, second_marker], [answered, to_owner]) in [
                (
                    owner.ipv4.into(),
                    [IpAddr::from([10, 2, 1, 98]), IpAddr::from([10, 2, 1, 99])],
                    ["arp_answered", "arp_to_owner"],
                ),
                (
                    owner.ipv6.into(),
                    ["fd01::98".parse()?, "fd01::99".parse()?],
                    ["ns_answered", "ns_to_owner"],
                ),
            ] {
                requester.wait_pings(target)?;
                // A request for an unknown address is always flooded and serves as a marker:
                // reading up to it discards any earlier flooded request for `target`.
                requests_up_to_marker(&requester, &bystander, first_marker)?;

                // Requests for a known address are answered locally or sent only to the owner's
                // host.
                let before = [
                    read_counter(requester.host, answered)?,
                    read_counter(requester.host, to_owner)?,
                ];
                for _ in 0..3 {
                    requester.forget_neighbours()?;
                    ensure!(requester.pings(target)?, "no answer from {target}");
                }
                let after = [
                    read_counter(requester.host, answered)?,
                    read_counter(requester.host, to_owner)?,
                ];

                ensure!(
                    after[0] > before[0],
                    "no request for {target} was answered locally"
                );
                let requests = after.iter().sum::<u64>() - before.iter().sum::<u64>();
                ensure!(
                    requests >= 3,
                    "only {requests} of 3 requests for {target} were handled without flooding"
                );

                // Up to a second marker, the third host receives no request for `target`.
                let received = requests_up_to_marker(&requester, &bystander, second_marker)?;
                ensure!(
                    !received.contains(&target),
                    "another host was asked for {target}"
                );
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn an_address_that_moved_unnoticed_is_found() {
    Plan::mesh(3)
        .trusted()
        .dual_stack()
        .test("resmoved", |lab: &Lab| {
            launch(lab)?;
            let requester = DualStack::new(lab.host(1)?, "requester", 1)?;
            let old = DualStack::new(lab.host(2)?, "old", 2)?;
            for target in [old.ipv4.into(), old.ipv6.into()] {
                requester.wait_pings(target)?;
            }

            // The addresses move to a container on the third host. The BPF map `OWNERS` records who
            // has each address.
            let mut owners =
                BpfHashMap::<[u8; 16], [u8; 16]>::open(requester.host.bpf_dir(), "OWNERS")?;
            let before = owners.entries()?;
            netns::destroy(old.container.netns())?;
            DualStack::new(lab.host(3)?, "new", 2)?;

            // Requests go to the old owner first, but the new one is found in the end.
            for (address, counter) in [
                (old.ipv4.to_ipv6_mapped(), "arp_to_owner"),
                (old.ipv6, "ns_to_owner"),
            ] {
                let entry = before.iter().find(|(key, _)| *key == address.octets());
                let (key, owner) = entry.with_context(|| format!("{address} had no owner"))?;

                // The check is repeated, because an announcement that uses sleeve may arrive late
                // and correct the entry.
                wait_for("a request to the old owner", LIMIT, || {
                    // Restore the stale entry, as if the new container's announcement had been
                    // lost.
                    owners.set(*key, Some(*owner))?;
                    requester.forget_neighbours()?;
                    let asked = read_counter(requester.host, counter)?;
                    // The requester's host may first answer from the stale entry. The container's
                    // kernel verifies that answer within seconds, and then asks again.
                    requester.wait_pings(address.to_canonical())?;
                    ensure!(
                        read_counter(requester.host, counter)? > asked,
                        "the old owner was not asked first"
                    );
                    Ok(Some(()))
                })?;
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn duplicate_addresses_are_found_on_other_hosts() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("resdup", |lab: &Lab| {
            launch(lab)?;
            let requester = DualStack::new(lab.host(1)?, "requester", 1)?;
            let owner = DualStack::new(lab.host(2)?, "owner", 2)?;
            for target in [owner.ipv4.into(), owner.ipv6.into()] {
                requester.wait_pings(target)?;
            }

            // IPv4: an ARP probe (sender address 0.0.0.0, RFC 5227) is answered.
            let socket = FrameSender::open(requester.container.netns(), "ethwe")?;
            let probe = packets::arp_request(socket.mac, Ipv4Addr::UNSPECIFIED, owner.ipv4);
            socket.send(BROADCAST, &packets::tagged(&[], ARP, &probe))?;
            while !is_arp_reply_from(&socket.receive()?, owner.ipv4) {}

            // IPv6: the kernel's duplicate address detection rejects the owner's address.
            requester.allow(owner.ipv6)?;
            wait_for("the duplicate to be found", LIMIT, || {
                // The daemon may not have noticed yet that the address is allowed.
                let taken = format!("{}/64", owner.ipv6);
                let _ = requester.inside(&["address", "del", &taken, "dev", "ethwe"]);
                requester.add(owner.ipv6, &[])?;
                wait_for("the end of the detection", LIMIT, || {
                    let shown = requester.inside(&["-6", "address", "show", "dev", "ethwe"])?;
                    let line = shown
                        .lines()
                        .find(|line| line.contains(&taken))
                        .context("the address is gone")?;
                    let is_over = !line.contains(" tentative") || line.contains("dadfailed");
                    Ok(is_over.then(|| line.contains("dadfailed")))
                })
                .map(|found| found.then_some(()))
            })
        });
}

#[test]
#[ignore = "needs root"]
fn forged_router_and_neighbour_advertisements_are_dropped() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("resforge", |lab: &Lab| {
            launch(lab)?;
            let forger = DualStack::new(lab.host(1)?, "forger", 1)?;
            let victim = DualStack::new(lab.host(2)?, "victim", 2)?;
            let neighbour = DualStack::new(lab.host(2)?, "friend", 3)?;
            // Make the victim accept router advertisements and configure addresses from them.
            let settings = ["accept_ra=2", "autoconf=1"]
                .map(|setting| format!("net.ipv6.conf.ethwe.{setting}"));
            let command = ["sysctl", "-qw", &settings[0], &settings[1]];
            victim.container.exec(&command)?.ok()?;
            victim.wait_pings(neighbour.ipv6.into())?;
            victim.wait_pings(forger.ipv6.into())?;

            let socket = FrameSender::open(forger.container.netns(), "ethwe")?;
            let [a, b, c, d, e, f] = socket.mac;
            // The forger's link-local address, derived from its MAC address (modified EUI-64).
            let local = Ipv6Addr::from([
                0xfe,
                0x80,
                0,
                0,
                0,
                0,
                0,
                0,
                a ^ 2,
                b,
                c,
                0xff,
                0xfe,
                d,
                e,
                f,
            ]);
            let all: Ipv6Addr = "ff02::1".parse()?;

            // Router advertisement with a prefix from which hosts choose their addresses.
            let mut router = vec![
                134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0, 3, 4, 64, 0xc0,
            ];
            router.extend([0, 0, 0x70, 0x80, 0, 0, 0x70, 0x80, 0, 0, 0, 0]);
            router.extend("fd77::".parse::<Ipv6Addr>()?.octets());
            // Neighbour advertisement with the override flag, which maps the neighbour's address to
            // the forger.
            let mut claim = vec![136, 0, 0, 0, 0x20, 0, 0, 0];
            claim.extend(neighbour.ipv6.octets());
            claim.extend([2, 1]);
            claim.extend(socket.mac);

            let send = |message: &[u8]| {
                let packet = packets::icmpv6(local, all, message);
                socket.send(ALL_NODES, &packets::tagged(&[], IPV6, &packet))
            };

            // The forger's host drops and counts both messages.
            let counters = ["drop_router_advertisement", "drop_spoofed_ip"];
            for (message, counter) in [&router, &claim].into_iter().zip(counters) {
                let before = read_counter(forger.host, counter)?;
                send(message)?;
                wait_for("the packet to be dropped", LIMIT, || {
                    Ok((read_counter(forger.host, counter)? > before).then_some(()))
                })?;
            }
            // The ping is sent after the forged packets, so they would have arrived by the time it
            // is answered.
            ensure!(forger.pings(victim.ipv6.into())?);
            ensure!(!victim.has_forged_prefix()? && !victim.resolves(neighbour.ipv6, socket.mac)?);

            // Clearing the alias turns source validation off. The victim then accepts both
            // messages, so they are valid.
            let (port, _) = forger.port()?;
            forger.set_alias(&port, "")?;
            wait_for("the router advertisement to be accepted", LIMIT, || {
                send(&router)?;
                Ok(victim.has_forged_prefix()?.then_some(()))
            })?;
            wait_for("the neighbour advertisement to be accepted", LIMIT, || {
                send(&claim)?;
                Ok(victim.resolves(neighbour.ipv6, socket.mac)?.then_some(()))
            })
        });
}
