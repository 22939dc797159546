//! The model's network policy, written from docs/reference/policy.md and control.md 6.2.

use std::net::Ipv4Addr;

/// Place of a policy in the order of rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    /// The label `weave.egress`.
    Label,
    Admin,
    /// A NetworkPolicy. `Admin` and `Baseline` are ClusterNetworkPolicies.
    Namespace,
    Baseline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Accept,
    Deny,
    Pass,
}

/// Value of a container's label `app`.
pub(super) type App = &'static str;

/// Stands for a container without that label.
pub(super) const NO_APP: App = "";

/// An address, and the label of the container that has it.
pub(super) type End = (Ipv4Addr, Option<App>);

/// Other ends that a rule matches.
#[derive(Clone, Copy, Debug)]
pub(super) enum Peers {
    /// Containers with this label, or all.
    Containers(Option<App>),
    Block {
        network: Ipv4Addr,
        prefix: u32,
        except: Option<Ipv4Addr>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub action: Action,
    pub peers: Peers,
    /// TCP and UDP port; `None` is all.
    pub port: Option<u16>,
}

impl Rule {
    pub fn matches(&self, (ip, app): End, port: u16) -> bool {
        let is_peer = match self.peers {
            Peers::Containers(wanted) => app.is_some() && (wanted.is_none() || wanted == app),
            Peers::Block {
                network,
                prefix,
                except,
            } => (network.to_bits() ^ ip.to_bits()).leading_zeros() >= prefix && except != Some(ip),
        };
        is_peer && self.port.is_none_or(|own| own == port)
    }

    /// Returns whether the rule is a `Deny` for a single address, and that is one of `addresses`.
    fn denies_one_of(&self, addresses: &[Ipv4Addr], port: u16) -> bool {
        let is_single = matches!(self.peers, Peers::Block { prefix: 32, .. });
        self.action == Action::Deny
            && is_single
            && addresses.iter().any(|ip| self.matches((*ip, None), port))
    }

    /// Returns whether the rule's `except` names this address for this port.
    pub fn excepts(&self, ip: Ipv4Addr, port: u16) -> bool {
        matches!(self.peers, Peers::Block { except, .. } if except == Some(ip))
            && self.port.is_none_or(|own| own == port)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Policy {
    pub tier: Tier,
    /// Label of the selected containers; `None` selects all.
    pub subject: Option<App>,
    pub direction: Direction,
    pub rules: Vec<Rule>,
}

impl Policy {
    /// Returns the rules of the label `weave.egress`: its entries, which pass, and a denial of the
    /// rest (control.md 6.10).
    pub fn sandbox(mut rules: Vec<Rule>) -> Self {
        let peers = Peers::Block {
            network: Ipv4Addr::UNSPECIFIED,
            prefix: 0,
            except: None,
        };
        rules.push(Rule {
            action: Action::Deny,
            peers,
            port: None,
        });
        Self {
            tier: Tier::Label,
            subject: None,
            direction: Direction::Egress,
            rules,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Allowed,
    /// A NetworkPolicy selects the container, and no rule matches.
    Isolated,
    /// A rule denies.
    Denied,
}

/// The policies that select one container in one direction, in the order of their priorities.
pub(super) struct SelectedPolicies<'a>(pub Vec<&'a Policy>);

impl SelectedPolicies<'_> {
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.0.iter().flat_map(|policy| &policy.rules)
    }

    pub fn decide(&self, other: End, port: u16) -> Decision {
        self.decide_with(other, &[], port)
    }

    /// As [`Self::decide`], for a secondary port of the container with these weave addresses. A
    /// `Deny` of one of them holds there.
    pub fn decide_with(&self, other: End, primary: &[Ipv4Addr], port: u16) -> Decision {
        for tier in [Tier::Label, Tier::Admin, Tier::Namespace, Tier::Baseline] {
            let policies = self.0.iter().filter(|policy| policy.tier == tier);
            let mut rules = policies.clone().flat_map(|policy| &policy.rules);
            match rules
                .find(|rule| rule.matches(other, port) || rule.denies_one_of(primary, port))
                .map(|rule| rule.action)
            {
                Some(Action::Accept) => return Decision::Allowed,
                Some(Action::Deny) => return Decision::Denied,
                None if tier == Tier::Namespace && policies.count() > 0 => {
                    return Decision::Isolated;
                }
                Some(Action::Pass) | None => {}
            }
        }

        Decision::Allowed
    }
}
