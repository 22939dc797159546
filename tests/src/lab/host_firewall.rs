//! Typical firewall of a host: Docker's default rules in the chain FORWARD and those of ufw in
//! INPUT. Only the ports that README names are open.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::netns;

/// Rules for `iptables-restore`; `ICMP` stands for the name of the protocol. Packets of Docker's
/// own bridges are accepted.
const RULES: &str = "*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
:DOCKER-USER - [0:0]
:DOCKER-FORWARD - [0:0]
-A INPUT -i lo -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -m conntrack --ctstate INVALID -j DROP
-A INPUT -p ICMP -j ACCEPT
-A INPUT -p tcp -m tcp --dport 22 -j ACCEPT
-A INPUT -p tcp -m tcp --dport 6783 -j ACCEPT
-A INPUT -p udp -m udp --dport 6783 -j ACCEPT
-A INPUT -p udp -m udp --dport 6784 -j ACCEPT
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-FORWARD
-A DOCKER-FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER-FORWARD -i docker0 -j ACCEPT
-A DOCKER-FORWARD -o br-+ -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A DOCKER-FORWARD -i br-+ -j ACCEPT
COMMIT
";
/// Restore programs for IPv4 and IPv6, with the name of ICMP in each.
const FAMILIES: [(&str, &str); 2] = [
    ("iptables-restore", "icmp"),
    ("ip6tables-restore", "ipv6-icmp"),
];
/// Kernel settings that make bridged packets pass the firewall. They are the default once
/// `br_netfilter` is loaded, which Docker does.
const BRIDGED: [&str; 2] = [
    "net.bridge.bridge-nf-call-iptables",
    "net.bridge.bridge-nf-call-ip6tables",
];

/// Replaces all rules in the table `filter` by the typical ones, as at boot or after a reload of
/// the firewall.
///
/// # Errors
/// If iptables is not installed, or it refuses the rules.
pub fn load(netns: &str) -> Result<()> {
    for (program, icmp) in FAMILIES {
        restore(netns, program, &RULES.replace("ICMP", icmp))?;
    }
    Ok(())
}

/// Sets up the firewall of a new host, and its kernel settings as Docker needs them.
pub(super) fn set_up(netns: &str) -> Result<()> {
    filter_bridged(netns);
    load(netns)
}

/// Makes bridged packets pass the firewall.
pub(super) fn filter_bridged(netns: &str) {
    // Older kernels have one setting for all network namespaces, which may be missing.
    for setting in BRIDGED {
        let _missing = netns::sysctl(netns, setting, "1");
    }
}

/// Opens a port for incoming connections or packets.
pub(super) fn open(netns: &str, protocol: &str, port: u16) -> Result<()> {
    for program in ["iptables", "ip6tables"] {
        let port = port.to_string();
        let rule = [
            "-w", "-I", "INPUT", "-p", protocol, "--dport", &port, "-j", "ACCEPT",
        ];
        netns::run_in(netns, &[&[program][..], &rule].concat())?.ok()?;
    }
    Ok(())
}

fn restore(netns: &str, program: &str, rules: &str) -> Result<()> {
    let mut command = Command::new(program);
    command.stdin(Stdio::piped()).stderr(Stdio::piped());
    netns::enter(&mut command, netns)?;
    let mut child = match command.spawn() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            anyhow::bail!("needs {program}");
        }
        child => child?,
    };

    child
        .stdin
        .take()
        .context("no input")?
        .write_all(rules.as_bytes())?;

    let output = child.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} refused\n{rules}{printed}"
    );
    Ok(())
}
