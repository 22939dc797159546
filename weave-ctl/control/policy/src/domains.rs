//! Egress rules by domain name (control.md 6.10).
//!
//! Such a rule matches the addresses that WeaveDNS has returned to the container itself for a
//! matching name. `DomainPattern` is a name in a rule, and `NameRules` collects one container's
//! patterns for the DNS server.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::sync::Arc;

use weave_common::policy::UDP;
use weave_types::EMBEDDED_DNS;
use weave_types::hostname::{Hostname, strip_domain};

use crate::document::{RulePeer, Tier};
use crate::rules::{Decision, RuleSet};
use crate::workload::{Port, Workload};
use crate::world::{EgressExemption, RemoteEnd, World};
use crate::{Direction, PolicyError};

/// Address at which Azure's machines reach their platform.
const AZURE_PLATFORM: Ipv4Addr = Ipv4Addr::new(168, 63, 129, 16);

/// Domain name, or `*.` and a name for all names below that one (NPEP-133).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DomainPattern(String);

impl FromStr for DomainPattern {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let name = text.strip_prefix("*.").unwrap_or(text);
        // Reject names that end in a number, which are most likely mistyped addresses or ports.
        let last_label = name
            .trim_end_matches('.')
            .rsplit('.')
            .next()
            .unwrap_or(name);
        let is_numeric = last_label.bytes().all(|byte| byte.is_ascii_digit());
        if name.parse::<Hostname>().is_err() || is_numeric {
            return Err(PolicyError::Domain(text.chars().take(80).collect()));
        }

        Ok(Self(text.trim_end_matches('.').to_ascii_lowercase()))
    }
}

impl DomainPattern {
    /// Returns whether the pattern matches `name`, which must be in lower case and without a
    /// trailing dot.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_prefix("*.") {
            Some(domain) => strip_domain(name, domain).is_some(),
            None => self.0 == name,
        }
    }
}

impl fmt::Display for DomainPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Address that WeaveDNS has given a container for a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameResolution {
    pub address: IpAddr,
    /// Name that the container has asked for, in lower case and without a final dot.
    pub name: String,
    /// Whether the name belongs to the cluster, as opposed to coming from an upstream server.
    pub is_local: bool,
}

/// Names in the egress rules of one container.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NameRules {
    /// Names in the container's `weave.egress` label; `None` if it has no such label.
    listed: Option<Vec<DomainPattern>>,
    /// Names in the label and in all documents.
    named: Vec<DomainPattern>,
    denial: Option<DnsDenial>,
}

/// An `Admin` rule that denies a container's DNS queries. Queries to [`EMBEDDED_DNS`] don't pass
/// through the container's port, so WeaveDNS has to enforce the rule itself.
#[derive(Debug, PartialEq, Eq)]
struct DnsDenial {
    /// Description of the rule, for people.
    rule: String,
    /// Names that earlier rules accept. They may still be resolved, because those rules would be
    /// useless otherwise.
    except: Vec<DomainPattern>,
}

impl DnsDenial {
    /// Returns the position of the rule that denies queries to WeaveDNS at this address.
    fn position_at(set: &RuleSet<'_>, address: IpAddr) -> Option<usize> {
        let server = RemoteEnd {
            is_host: true,
            exemption: Some(EgressExemption::Dns),
            ..set.world.remote(address)
        };
        let port = Port {
            protocol: UDP,
            number: 53,
        };

        match set.decide_for(&server, port) {
            Decision::Denied(position) => Some(position),
            _ => None,
        }
    }

    /// Returns the rule that denies DNS queries, if they are denied at every address of WeaveDNS.
    fn find(set: &RuleSet<'_>) -> Option<Self> {
        let position = Self::position_at(set, EMBEDDED_DNS.into())?;
        if set
            .world
            .exempt
            .keys()
            .any(|address| Self::position_at(set, *address).is_none())
        {
            return None;
        }

        let peers = set
            .rules
            .iter()
            .take(position)
            .filter(|placed| placed.rule.tier == Tier::Admin && !placed.document.is_audit)
            .flat_map(|placed| &placed.rule.peers);
        Some(Self {
            rule: set.rules.get(position)?.to_string(),
            except: peers.filter_map(RulePeer::domain).cloned().collect(),
        })
    }
}

impl NameRules {
    /// Returns whether the container has the label `weave.egress`.
    #[must_use]
    pub fn is_sandbox(&self) -> bool {
        self.listed.is_some()
    }

    /// Returns whether the container may resolve a name.
    #[must_use]
    pub fn may_resolve(&self, name: &str) -> bool {
        self.listed
            .as_ref()
            .is_none_or(|listed| listed.iter().any(|pattern| pattern.matches(name)))
    }

    /// Returns whether the container's queries for some names must not leave the host.
    #[must_use]
    pub fn limits_lookups(&self) -> bool {
        self.is_sandbox() || self.denial.is_some()
    }

    /// Returns the description of the `Admin` rule that forbids forwarding queries for `name` to
    /// upstream servers, if there is one.
    #[must_use]
    pub fn denial_of(&self, name: &str) -> Option<&str> {
        let denial = self.denial.as_ref()?;
        let is_accepted = denial.except.iter().any(|pattern| pattern.matches(name));
        (!is_accepted).then_some(&denial.rule)
    }

    /// Returns the names without a wildcard in the container's label.
    pub fn listed_names(&self) -> impl Iterator<Item = &str> {
        self.listed
            .iter()
            .flatten()
            .map(|pattern| pattern.0.as_str())
            .filter(|pattern| !pattern.starts_with('*'))
    }

    /// Returns whether any rule contains a domain name.
    #[must_use]
    pub fn has_names(&self) -> bool {
        !self.named.is_empty()
    }

    /// Returns whether any rule matches this name.
    #[must_use]
    pub fn has(&self, name: &str) -> bool {
        self.named.iter().any(|pattern| pattern.matches(name))
    }

    /// Returns whether `name` is matched by a rule meant for names outside the cluster's `domain`.
    /// That can also happen to a local name, through a wildcard such as `*.local`.
    #[must_use]
    pub fn has_as_outside(&self, name: &str, domain: &str) -> bool {
        self.named
            .iter()
            .filter(|pattern| pattern.0.contains('.') && strip_domain(&pattern.0, domain).is_none())
            .any(|pattern| pattern.matches(name))
    }
}

/// Limits on the DNS queries of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsRestriction {
    /// The container has no egress rule.
    None,
    /// Its labels are unknown, and the host has rules that may apply to it.
    Unknown,
    Rules(Arc<NameRules>),
}

/// Interface of a container, as a client of WeaveDNS.
#[derive(Clone, Debug)]
pub struct DnsPolicyClient {
    /// Interface index of the container's port, which distinguishes it from earlier containers with
    /// the same address.
    pub port: u32,
    pub restriction: DnsRestriction,
}

/// Interfaces of this host's attached containers, by each of their addresses.
pub type Clients = BTreeMap<IpAddr, DnsPolicyClient>;

impl World {
    /// Returns the names in the egress rules of a container; `None` if it has no egress rule.
    #[must_use]
    pub fn name_rules(&self, workload: &Workload) -> Option<NameRules> {
        let set = RuleSet::new(self, workload, Direction::Egress);
        let mut rules = NameRules {
            denial: DnsDenial::find(&set),
            ..NameRules::default()
        };

        for placed in &set.rules {
            let patterns = placed
                .rule
                .peers
                .iter()
                .filter_map(RulePeer::domain)
                .cloned();
            rules.named.extend(patterns.clone());
            if placed.rule.tier == Tier::Label {
                rules.listed.get_or_insert_default().extend(patterns);
            }
        }

        (!set.rules.is_empty()).then_some(rules)
    }

    /// Like [`NameRules::limits_lookups`], for the container behind a port.
    #[must_use]
    pub fn limits_lookups(&self, ifindex: u32) -> bool {
        let workload = self
            .ports
            .get(&ifindex)
            .and_then(|port| port.workload.as_deref());
        workload.is_some_and(|workload| self.limits_lookups_of(workload))
    }

    /// Like [`Self::limits_lookups`], for a container that has no port yet.
    #[must_use]
    pub fn limits_lookups_of(&self, workload: &Workload) -> bool {
        self.name_rules(workload)
            .is_some_and(|rules| rules.limits_lookups())
    }

    /// Returns whether the rules for domain names may have changed since `earlier`.
    #[must_use]
    pub fn has_other_names_than(&self, earlier: &Self) -> bool {
        !self.has_same_documents(earlier) || !self.sandboxes.keys().eq(earlier.sandboxes.keys())
    }

    /// Returns the clients of WeaveDNS with their rules.
    #[must_use]
    pub fn clients(&self) -> Clients {
        let mut clients = Clients::new();
        let closes_unknown = self.closes_unknown();

        for (ifindex, port) in &self.ports {
            let restriction = match port
                .workload
                .as_deref()
                .map(|workload| self.name_rules(workload))
            {
                Some(Some(rules)) => DnsRestriction::Rules(Arc::new(rules)),
                None if closes_unknown => DnsRestriction::Unknown,
                Some(None) | None => DnsRestriction::None,
            };

            let client = DnsPolicyClient {
                port: *ifindex,
                restriction,
            };
            clients.extend(
                port.addresses
                    .iter()
                    .map(|address| (*address, client.clone())),
            );
        }

        clients
    }

    /// Returns whether rules for the resolved name may open the resolved address. The owner of a
    /// public name can point it anywhere, so such a name never opens a private address, a container
    /// or this host.
    #[must_use]
    pub fn accepts(&self, resolution: &NameResolution) -> bool {
        let remote = self.remote(resolution.address);
        resolution.is_local
            || (is_public(resolution.address) && !remote.is_host && remote.workload.is_none())
    }

    /// Like [`Self::accepts`], for a specific port. A secondary port never accepts an address on
    /// weave's networks, because through Docker's own interfaces that address leads to an unrelated
    /// machine.
    #[must_use]
    pub fn accepts_at(&self, ifindex: u32, resolution: &NameResolution) -> bool {
        let is_secondary = self
            .ports
            .get(&ifindex)
            .is_some_and(|port| port.secondary.is_some());
        let is_on_weave = resolution.is_local
            && !self.host.contains(&resolution.address)
            && self
                .subnets
                .iter()
                .any(|subnet| subnet.contains(resolution.address));

        self.accepts(resolution) && !(is_secondary && is_on_weave)
    }

    /// Returns advice for the user if the container at `own` has a rule for the resolved name, but
    /// the rule does not open the resolved address.
    #[must_use]
    pub fn private_address_hint(
        &self,
        own: IpAddr,
        resolution: &NameResolution,
        port: Port,
    ) -> Option<String> {
        let NameResolution { address, name, .. } = resolution;
        let is_ignored =
            !self.accepts(resolution) && self.name_rules(self.workload(own)?)?.has(name);
        let advice = if is_metadata(*address) {
            "where clouds hand out the host's credentials".to_owned()
        } else {
            format!("which needs a rule of its own for {port}")
        };

        is_ignored.then(|| format!("{name} is allowed, but names don't open private addresses: it resolves to {address}, {advice}"))
    }

    /// Like [`Self::add_resolution`], for a hypothetical lookup that the container would make
    /// before connecting.
    pub fn assume_resolution(&mut self, own: IpAddr, resolution: &NameResolution) {
        for address in self.addresses_beside(own) {
            self.add_resolution(address, resolution.clone());
        }
        self.assumed.insert(resolution.address);
    }

    /// Lets explanations take into account that the container with the address `own` has resolved a
    /// name.
    pub fn add_resolution(&mut self, own: IpAddr, resolution: NameResolution) {
        if self.accepts(&resolution) {
            self.resolved
                .entry((own, resolution.address))
                .or_default()
                .push(resolution.name);
        }
    }
}

/// Returns whether a cloud may have its metadata service at an address.
#[must_use]
pub fn is_metadata(address: IpAddr) -> bool {
    const ALIBABA: Ipv4Addr = Ipv4Addr::new(100, 100, 100, 200);
    const AMAZON_PREFIX: [u16; 2] = [0xfd00, 0xec2];
    match address {
        IpAddr::V4(ip) => ip.is_link_local() || [AZURE_PLATFORM, ALIBABA].contains(&ip),
        IpAddr::V6(ip) => ip.segments().starts_with(&AMAZON_PREFIX),
    }
}

/// Returns whether an address could belong to a server on the Internet (RFC 6890). The
/// documentation and benchmarking ranges count as public, because labs and transparent proxies use
/// them in place of public addresses.
#[must_use]
pub fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_reserved = matches!(
                ip.octets(),
                [0 | 127 | 224..=255, ..] | [100, 64..=127, ..] | [192, 0, 0, _]
            );
            !is_reserved && !ip.is_private() && !ip.is_link_local() && ip != AZURE_PLATFORM
        }
        IpAddr::V6(ip) => match ip.segments() {
            // NAT64 (RFC 6052).
            [0x64, 0xff9b, 0, 0, 0, 0, ..] => {
                is_public(Ipv4Addr::from_bits(ip.to_bits() as u32).into())
            }
            [first, ..] => first >> 13 == 1,
        },
    }
}
