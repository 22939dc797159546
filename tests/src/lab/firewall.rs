//! Firewalls and limited paths between hosts, through nftables rules in the underlay's bridges or
//! on a host. Neither host is notified of dropped packets.
//!
//! Each set of rules is a `Block` with a table of its own, which is deleted when the value is
//! dropped.

use std::io::Write;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};

use super::{Host, Lab, netns};

/// UDP port of sleeve.
pub const SLEEVE_PORT: u16 = 6783;
/// UDP port of the fast path (VXLAN).
pub const VXLAN_PORT: u16 = 6784;

/// Firewall rules that drop packets, until this value is dropped or [`Block::unblock`] removes
/// them.
#[derive(Debug)]
pub struct Block {
    netns: String,
    family: &'static str,
    table: String,
}

impl Block {
    fn new(lab: &Lab, rules: &[String]) -> Result<Self> {
        Self::with_verdict(lab, rules, "drop")
    }

    fn with_verdict(lab: &Lab, rules: &[String], verdict: &str) -> Result<Self> {
        Self::in_hook(lab.underlay(), "bridge", "forward", rules, verdict)
    }

    fn in_hook(
        netns: String,
        family: &'static str,
        hook: &str,
        rules: &[String],
        verdict: &str,
    ) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let block = Self {
            netns,
            family,
            table: format!("lab{}", COUNT.fetch_add(1, Ordering::Relaxed)),
        };

        let rules: String = rules
            .iter()
            .map(|rule| format!("    {rule} counter {verdict}\n"))
            .collect();
        // With br_netfilter, older kernels skip chains of priority 0.
        let text = format!(
            "table {family} {} {{\n  chain {hook} {{\n    type filter hook {hook} priority -200;\n{rules}  }}\n}}\n",
            block.table
        );

        // Each block has its own table, so that removing the table removes all its rules.
        let mut command = Command::new("nft");
        command
            .args(["-f", "-"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped());
        netns::enter(&mut command, &block.netns)?;

        let mut child = command.spawn().context("cannot run nft")?;
        child
            .stdin
            .take()
            .context("no input")?
            .write_all(text.as_bytes())?;

        let output = child.wait_with_output()?;
        ensure!(
            output.status.success(),
            "nft refused\n{text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(block)
    }

    /// Returns the number of packets that the rules have dropped.
    ///
    /// # Errors
    /// If the rules no longer exist.
    pub fn dropped(&self) -> Result<u64> {
        let list = netns::run_in(
            &self.netns,
            &["nft", "list", "table", self.family, &self.table],
        )?
        .ok()?;
        let counts = list.split("counter packets ").skip(1);
        Ok(counts
            .filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok())
            .sum())
    }

    /// Removes the rules.
    ///
    /// # Errors
    /// If nft fails.
    pub fn unblock(self) -> Result<()> {
        let result = self.delete();
        std::mem::forget(self);
        result
    }

    fn delete(&self) -> Result<()> {
        netns::run_in(
            &self.netns,
            &["nft", "delete", "table", self.family, &self.table],
        )?
        .ok()
        .map(drop)
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let _gone_with_the_lab = self.delete();
    }
}

fn match_addresses(from: IpAddr, to: IpAddr) -> String {
    let family = if from.is_ipv4() { "ip" } else { "ip6" };
    format!("{family} saddr {from} {family} daddr {to}")
}

/// Returns nftables matches for packets in both directions between two hosts.
fn match_both_directions(a: &Host, b: &Host) -> Result<Vec<String>> {
    let pairs = a.pairs_with(b);
    ensure!(!pairs.is_empty(), "{} cannot reach {}", a.name(), b.name());
    Ok(pairs
        .into_iter()
        .flat_map(|(a, b)| [match_addresses(a, b), match_addresses(b, a)])
        .collect())
}

/// Prefixes a rule with the match for a path, and replaces `IP` in it by the path's address family.
fn rule_for_path(path: &str, rule: &str) -> String {
    let family = path.split(' ').next().unwrap_or_default();
    let mut rule = rule.replace("IP", family);

    // Recent kernels refuse the write of a single byte into which nft turns this statement.
    for (name, bits) in [("not-ect", 0), ("ect1", 0x10), ("ect0", 0x20), ("ce", 0x30)] {
        let raw = format!("@nh,0,16 set @nh,0,16 & 0xffcf | {bits}");
        rule = rule.replace(&format!("ip6 ecn set {name}"), &raw);
    }

    format!("{path} {rule}")
}

impl Host {
    /// Makes the host's own firewall drop incoming packets that match `rule` of nftables, e.g. `udp
    /// dport 6784`.
    ///
    /// # Errors
    /// If nft fails.
    pub fn drop_incoming(&self, rule: &str) -> Result<Block> {
        Block::in_hook(
            self.netns().to_owned(),
            "inet",
            "input",
            &[rule.to_owned()],
            "drop",
        )
    }

    /// Like [`Host::drop_incoming`], for packets that the host sends.
    ///
    /// # Errors
    /// If nft fails.
    pub fn drop_outgoing(&self, rule: &str) -> Result<Block> {
        Block::in_hook(
            self.netns().to_owned(),
            "inet",
            "output",
            &[rule.to_owned()],
            "drop",
        )
    }
}

/// Matches the first bytes of a TCP stream for frames (wire.md 14.1), behind a TCP header with
/// timestamps.
const STREAM: &str = "meta l4proto tcp @th,256,56 0x7765617665f0f0";

impl Lab {
    /// Drops all packets of the fast path (VXLAN) between two hosts.
    ///
    /// # Errors
    /// If the hosts share no segment, or nft fails.
    pub fn block_vxlan(&self, a: &Host, b: &Host) -> Result<Block> {
        self.block_udp(a, b, VXLAN_PORT)
    }

    /// Drops all packets of sleeve between two hosts, fragments included, and lets no stream for
    /// them open.
    ///
    /// # Errors
    /// As [`Lab::block_vxlan`].
    pub fn block_sleeve(&self, a: &Host, b: &Host) -> Result<Block> {
        let rules: Vec<_> = match_both_directions(a, b)?
            .into_iter()
            .flat_map(|path| {
                [
                    format!("{path} udp dport {SLEEVE_PORT}"),
                    format!("{path} {STREAM}"),
                ]
            })
            .collect();
        Block::new(self, &rules)
    }

    /// Lets no TCP stream for frames open, so that hosts depend on UDP.
    ///
    /// # Errors
    /// If nft fails.
    pub fn block_streams(&self) -> Result<Block> {
        Block::new(self, &[STREAM.to_owned()])
    }

    /// Drops all packets of the encrypted fast path.
    ///
    /// # Errors
    /// If nft fails.
    pub fn block_esp(&self) -> Result<Block> {
        Block::new(self, &["meta l4proto 50".to_owned()])
    }

    /// Applies an nftables rule to the packets between two hosts, as a router that marks them. `IP`
    /// in the rule stands for `ip` or `ip6`.
    ///
    /// # Errors
    /// As [`Lab::block_vxlan`].
    pub fn change_packets(&self, a: &Host, b: &Host, rule: &str) -> Result<Block> {
        let rules: Vec<_> = match_both_directions(a, b)?
            .iter()
            .map(|path| rule_for_path(path, rule))
            .collect();
        Block::with_verdict(self, &rules, "accept")
    }

    fn block_udp(&self, a: &Host, b: &Host, port: u16) -> Result<Block> {
        let rules: Vec<_> = match_both_directions(a, b)?
            .into_iter()
            .map(|path| format!("{path} udp dport {port}"))
            .collect();
        Block::new(self, &rules)
    }

    /// Drops all packets between two hosts.
    ///
    /// # Errors
    /// As [`Lab::block_vxlan`].
    pub fn block_all(&self, a: &Host, b: &Host) -> Result<Block> {
        Block::new(self, &match_both_directions(a, b)?)
    }

    /// Divides the hosts into two groups that cannot reach each other. `side` contains the group of
    /// each host, in the order of the hosts.
    ///
    /// # Errors
    /// If nft fails.
    pub fn partition(&self, side: &[bool]) -> Result<Block> {
        let hosts = |wanted: bool| {
            let hosts = self.hosts.iter().zip(side);
            hosts
                .filter(move |(_, side)| **side == wanted)
                .map(|(host, _)| host)
        };

        let mut rules = Vec::new();
        for host in hosts(true) {
            for other in hosts(false) {
                rules.extend(match_both_directions(host, other)?);
            }
        }

        Block::new(self, &rules)
    }

    /// Drops UDP packets to `port` in one direction only.
    ///
    /// # Errors
    /// As [`Lab::block_vxlan`].
    pub fn block_one_way(&self, from: &Host, to: &Host, port: u16) -> Result<Block> {
        let pairs = from.pairs_with(to).into_iter();
        let rules =
            pairs.map(|(from, to)| format!("{} udp dport {port}", match_addresses(from, to)));
        Block::new(self, &rules.collect::<Vec<_>>())
    }

    /// Drops UDP packets, and fragments of them, whose IP length is above `bytes`. TCP connections
    /// are not affected. Segmentation offload is switched off on all links.
    ///
    /// # Errors
    /// As [`Lab::block_vxlan`].
    pub fn drop_longer_than(&self, bytes: u16) -> Result<Block> {
        self.disable_offloads()?;
        // The length field of IPv6 does not include the 40-byte header.
        let payload = bytes.saturating_sub(40);
        Block::new(
            self,
            &[
                format!("ip protocol udp ip length > {bytes}"),
                format!("ip6 nexthdr udp ip6 length > {payload}"),
            ],
        )
    }

    /// Drops all IP fragments. Segmentation offload is switched off on all links.
    ///
    /// # Errors
    /// As [`Lab::block_vxlan`].
    pub fn drop_fragments(&self) -> Result<Block> {
        self.disable_offloads()?;
        Block::new(
            self,
            &[
                "ip frag-off & 0x3fff != 0".to_owned(),
                "ip6 nexthdr ipv6-frag".to_owned(),
            ],
        )
    }

    /// Switches segmentation and checksum offload off on the hosts' ends of all links. Packets are
    /// then sent as on a real cable: no longer than the MTU, and with valid checksums.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn disable_offloads(&self) -> Result<()> {
        for host in &self.hosts {
            for device in host.devices() {
                disable_device_offloads(host.netns(), &device)?;
            }
        }
        Ok(())
    }
}

/// Switches segmentation and checksum offload of `device` off for sent packets.
pub(crate) fn disable_device_offloads(netns: &str, device: &str) -> Result<()> {
    netns::ip(&["-n", netns, "link", "set", device, "gso_max_segs", "1"])?;
    netns::inside(netns, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        for command in [ETHTOOL_STXCSUM, ETHTOOL_STSO, ETHTOOL_SGSO] {
            ethtool_set(&socket, device, command, false)
                .with_context(|| format!("cannot switch offloads of {device} off"))?;
        }
        Ok(())
    })
}

impl Lab {
    /// Makes the hosts get single packets, and join them as they do behind a network card (GRO). A
    /// veth pair otherwise passes a packet of 64 kB on as a whole.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn segment_on_the_link(&self) -> Result<()> {
        for host in self.hosts() {
            let port = format!("p{}-0", host.number());
            netns::ip(&[
                "-n",
                &self.underlay(),
                "link",
                "set",
                &port,
                "gso_max_segs",
                "1",
            ])?;
            set_offload(&self.underlay(), &port, ETHTOOL_STSO, false)?;
            set_offload(host.netns(), "eth0", ETHTOOL_SGRO, true)?;
        }

        Ok(())
    }
}

/// Switches one offload of a device in a network namespace on or off.
fn set_offload(netns: &str, device: &str, command: u32, is_on: bool) -> Result<()> {
    netns::inside(netns, || {
        Ok(ethtool_set(
            &UdpSocket::bind("0.0.0.0:0")?,
            device,
            command,
            is_on,
        )?)
    })
}

const ETHTOOL_SGRO: u32 = 0x2c;
const ETHTOOL_STXCSUM: u32 = 0x17;
const ETHTOOL_STSO: u32 = 0x1f;
const ETHTOOL_SGSO: u32 = 0x24;

#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

fn ethtool_set(socket: &UdpSocket, device: &str, command: u32, is_on: bool) -> std::io::Result<()> {
    let mut value = EthtoolValue {
        command,
        data: is_on.into(),
    };

    // SAFETY: all-zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request
        .ifr_name
        .iter_mut()
        .zip(device.bytes().take(libc::IFNAMSIZ - 1))
    {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request.ifr_ifru.ifru_data = (&raw mut value).cast();

    // SAFETY: the request has a NUL-terminated name and points to a live ethtool_value.
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
