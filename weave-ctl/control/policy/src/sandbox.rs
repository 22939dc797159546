//! The label `weave.egress`, which makes a container a *sandbox*: it connects only to the
//! destinations that the label lists (control.md 6.10).
//!
//! The label is converted to a document in a tier that precedes all others. Its entries pass a
//! connection on to the later tiers, and its last rule denies everything else. The label can
//! therefore restrict a container, but never grant it anything.

use std::net::IpAddr;

use weave_common::policy::{ICMP, ICMPV6, UDP};
use weave_types::text::Append as _;

use crate::block::AddressBlock;
use crate::document::{
    Document, DocumentKind, PolicyAction, Rule, RulePeer, RulePorts, Tier, join,
};
use crate::rules::{Decision, RuleSet};
use crate::workload::{Port, Workload};
use crate::world::{EgressExemption, RemoteEnd, World};
use crate::{Direction, PolicyError};

/// Key of the label.
pub const LABEL: &str = "weave.egress";
/// Maximum length of its value, in bytes.
pub const MAX_LENGTH: usize = 8192;
/// nftables match for DNS queries above the rate limit. It counts bytes, so that large datagrams
/// and batches (UDP GSO) cannot get around the limit.
const DNS_LIMIT: &str = "limit rate over 8 kbytes/second";

/// Returns the reason why a sandbox can't look up a name, for people.
#[must_use]
pub fn refusal(sandbox: Option<&Workload>) -> String {
    match sandbox
        .and_then(|sandbox| sandbox.egress.as_deref())
        .map(check)
    {
        Some(Err(why)) => format!("blocked by Label {LABEL}, which is malformed: {why}"),
        _ => format!("blocked by Label {LABEL}: the name is not listed, so it does not resolve"),
    }
}

/// Checks a value of the label.
///
/// # Errors
/// The first entry that is malformed, with the reason.
pub fn check(value: &str) -> Result<(), PolicyError> {
    entries(value).map(drop)
}

/// Returns an `inet` chain that blocks sandboxes from any other DNS server that takes over the port
/// of WeaveDNS, or `None` if no sandbox needs that. This has to be a firewall rule, because the
/// daemon notices such a server only later, or may not be running.
#[must_use]
pub fn chain(world: &World) -> Option<String> {
    let redirected = world
        .exempt
        .iter()
        .filter(|(ip, kind)| **kind == EgressExemption::RedirectedDns && !ip.is_loopback());

    let mut pairs = Vec::new();
    for port in world.ports.values() {
        let Some(sandbox) = port
            .workload
            .as_deref()
            .filter(|workload| workload.egress.is_some())
        else {
            continue;
        };

        let rules = RuleSet::new(world, sandbox, Direction::Egress);
        for (server, _) in redirected.clone() {
            let other = RemoteEnd {
                exemption: None,
                ..world.remote(*server)
            };
            let dns = Port {
                protocol: UDP,
                number: 53,
            };
            if let Decision::Denied(_) = rules.decide_for(&other, dns) {
                pairs.extend(
                    port.addresses
                        .iter()
                        .filter(|own| own.is_ipv4())
                        .map(|own| format!("{own} . {server}")),
                );
            }
        }
    }

    (!pairs.is_empty()).then(|| other_dns_chain(&pairs))
}

/// Returns the chain that drops DNS queries between these pairs of a sandbox and a server.
///
/// Its priority is 1001, after the chain that redirects queries for WeaveDNS to another port. Any
/// query still addressed to port 53 is then for another server.
fn other_dns_chain(pairs: &[String]) -> String {
    let pairs = pairs.join(", ");

    format!(
        r#"
        chain other_dns {{
            type filter hook input priority 1001; policy accept;
            meta l4proto {{ tcp, udp }} th dport 53 ip saddr . ip daddr {{ {pairs} }} counter drop
        }}
        "#
    )
}

/// Returns an `inet` chain that rate-limits each sandbox, so that it cannot fill the queue of the
/// host's DNS socket, which all containers share. Returns `None` if there are no sandboxes. The DNS
/// servers inside containers need no limit, because each has its own queue.
#[must_use]
pub fn rate_chain(world: &World) -> Option<String> {
    let mut rules = String::new();
    for port in world.ports.values() {
        let is_sandbox = port
            .workload
            .as_ref()
            .is_some_and(|workload| workload.egress.is_some());
        let sources = join(port.addresses.iter().filter(|own| own.is_ipv4()), ", ");
        if is_sandbox && !sources.is_empty() {
            writeln!(
                rules,
                "udp dport 53 ip saddr {{ {sources} }} {DNS_LIMIT} drop"
            );
        }
    }

    (!rules.is_empty()).then(|| dns_rate_chain(&rules))
}

/// Returns the chain that applies the rate limits of the sandboxes to packets for this host.
fn dns_rate_chain(limits: &str) -> String {
    format!(
        r#"
        chain dns_rate {{
            type filter hook input priority 0; policy accept;
            {limits}
        }}
        "#
    )
}

/// Returns a value in the form that is gossiped: printable, and of a limited length. A malformed
/// value stays malformed.
pub(crate) fn normalise(value: &str) -> String {
    value
        .chars()
        .map(|c| match c {
            _ if c.is_ascii_whitespace() => ' ',
            _ if c.is_ascii_graphic() => c,
            _ => '?',
        })
        .take(MAX_LENGTH + 1)
        .collect()
}

/// Generates the document for a value of the label. A malformed value allows nothing.
pub(crate) fn document(value: &str) -> Document {
    let (mut rules, name) = match entries(value) {
        Ok(rules) => (rules, "not listed"),
        Err(_) => (Vec::new(), "malformed"),
    };
    rules.push(Rule {
        tier: Tier::Label,
        action: PolicyAction::Deny,
        name: name.to_owned(),
        peers: Vec::new(),
        ports: Vec::new(),
    });
    Document::generated(DocumentKind::Label, LABEL.to_owned(), [Vec::new(), rules])
}

fn entries(value: &str) -> Result<Vec<Rule>, PolicyError> {
    if value.len() > MAX_LENGTH {
        return Err(PolicyError::LabelTooLong(MAX_LENGTH));
    }

    value
        .split(',')
        .map(str::trim)
        .filter(|text| !text.is_empty())
        .map(|text| entry(text).map_err(|why| why.at(format!("entry \"{text:.80}\""))))
        .collect()
}

/// Parses `DESTINATION[:PORTS]`.
fn entry(text: &str) -> Result<Rule, PolicyError> {
    if text.contains("://") {
        return Err(PolicyError::Url);
    }

    let (destination, ports) = match text.rsplit_once(':') {
        Some((destination, ports)) if !text.ends_with(']') => (destination, parse_ports(ports)?),
        _ => (text, Vec::new()),
    };
    Ok(Rule {
        tier: Tier::Label,
        action: PolicyAction::Pass,
        name: text.to_owned(),
        peers: vec![parse_destination(destination)?],
        ports,
    })
}

/// Parses a name, an address or a block. IPv6 needs brackets, because its last group would look
/// like a port.
fn parse_destination(text: &str) -> Result<RulePeer, PolicyError> {
    let bare = match text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(bare) => bare,
        None if text.contains(':') => return Err(PolicyError::Colons),
        None => text,
    };

    match bare
        .parse::<IpAddr>()
        .ok()
        .map(AddressBlock::from)
        .or_else(|| AddressBlock::parse(bare))
    {
        Some(block) => Ok(block.into()),
        None => text.parse().map(RulePeer::Domain),
    }
}

fn invalid_port(text: &str) -> PolicyError {
    PolicyError::Port(text.chars().take(80).collect())
}

/// Parses `PORT[-PORT][/PROTOCOL]` or `icmp`.
fn parse_ports(text: &str) -> Result<Vec<RulePorts>, PolicyError> {
    let (first, last) = text.split_once('-').unzip();
    let last: Port = last
        .unwrap_or(text)
        .parse()
        .map_err(|_| invalid_port(text))?;

    match first.map(str::parse) {
        None if last.protocol == ICMP => Ok([ICMP, ICMPV6]
            .map(|protocol| RulePorts::Range(protocol, 0..=u16::MAX))
            .into()),
        None => Ok(vec![RulePorts::Range(
            last.protocol,
            last.number..=last.number,
        )]),
        Some(Ok(first @ 1..)) if first <= last.number => {
            Ok(vec![RulePorts::Range(last.protocol, first..=last.number)])
        }
        Some(_) => Err(invalid_port(text)),
    }
}
