//! The label `weave.egress`, which makes a container a *sandbox*: it connects only to the
//! destinations that the label lists (control.md 6.10).
//!
//! The label is converted to a document in a tier that precedes all others. Its entries pass a
//! connection on to the later tiers, and its last rule denies everything else. The label can
//! therefore restrict a container, but never grant it anything.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::policy::{ICMP, ICMPV6, UDP};
use weave_types::nft_table::TableContent;

use crate::block::AddressBlock;
use crate::document::{Document, DocumentKind, PolicyAction, Rule, RulePeer, RulePorts, Tier};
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

/// Writes the chains of an `inet` table that keep sandboxes to their share of WeaveDNS.
pub fn write(content: &mut TableContent, world: &World) {
    block_other_dns(content, world);
    limit_queries(content, world);
}

/// Blocks sandboxes from any other DNS server that takes over the port of WeaveDNS. This has to be a
/// firewall rule, because the daemon notices such a server only later, or may not be running.
fn block_other_dns(content: &mut TableContent, world: &World) {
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

    if !pairs.is_empty() {
        // This runs after the chain that redirects queries for WeaveDNS to another port. Any query
        // still addressed to port 53 is then for another server.
        let pairs = content.set("other_dns_pairs", "ipv4_addr . ipv4_addr", pairs);
        let rule = format!(
            "meta l4proto {{ tcp, udp }} th dport 53 ip saddr . ip daddr {pairs} counter drop"
        );
        content.base_chain("other_dns", ("filter", "input", 1001), rule);
    }
}

/// Limits the rate of each sandbox, so that it cannot fill the queue of the host's DNS socket, which
/// all containers share. The DNS servers inside containers need no limit, because each has its own
/// queue.
fn limit_queries(content: &mut TableContent, world: &World) {
    let mut jumps = BTreeMap::new();
    for (ifindex, port) in &world.ports {
        let workload = port.workload.as_ref();
        if workload.is_some_and(|workload| workload.egress.is_some()) {
            let chain = format!("dns_rate_of{ifindex}");
            content.chain(&chain, format!("{DNS_LIMIT} drop"));

            let sources = port.addresses.iter().filter(|own| own.is_ipv4());
            jumps.extend(sources.map(|source| (source, format!("goto {chain}"))));
        }
    }

    if !jumps.is_empty() {
        let jumps = content.map("dns_rates", "ipv4_addr : verdict", jumps);
        let rule = format!("udp dport 53 ip saddr vmap {jumps}");
        content.base_chain("dns_rate", ("filter", "input", 0), rule);
    }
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
