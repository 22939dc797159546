//! Detects host settings that packets would evade if the fast path bypassed the host's IP stack.
//!
//! An administrator may protect or steer traffic between hosts with IPsec policies, or with routing
//! rules that match on a firewall mark, the type of service or the source port. `Steering` reads
//! both, and reports whether they affect the packets for a peer.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use weave_netlink::underlay::{self, FIRST_SOURCE_PORT, UnderlayFlow, UnderlayPath};
use weave_netlink::{NetError, Netlink};

use crate::xfrm::{self, ForeignPolicy, Xfrm};

/// A packet property that a routing rule matches on, and that only the host's IP stack determines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RuleSelector {
    Mark(u32),
    SourcePort(u16),
    Tos(u8),
}

impl RuleSelector {
    /// Returns a sample value for the property that this rule attribute matches on. A route lookup
    /// with that value reveals whether the rule changes the route.
    fn from_attribute(attribute: RuleAttribute) -> Option<Self> {
        match attribute {
            RuleAttribute::FwMark(mark) => Some(Self::Mark(mark)),
            // A rule that matches packets without certain bits also affects those that have them,
            // so try the mask as a mark.
            RuleAttribute::FwMask(mask) if mask != u32::MAX => Some(Self::Mark(mask)),
            RuleAttribute::SourcePortRange(ports) => Some(Self::SourcePort(match ports.start {
                0..=FIRST_SOURCE_PORT => ports.end.saturating_add(1).max(FIRST_SOURCE_PORT),
                start => start,
            })),
            _ => None,
        }
    }
}

/// The IPsec policies and routing rules that were read from the kernel.
struct Settings {
    policies: Vec<ForeignPolicy>,
    selectors: BTreeSet<RuleSelector>,
}

/// A snapshot of the host's IPsec policies and routing rules, or the error from reading them.
pub struct Steering(Result<Settings, NetError>);

impl Steering {
    /// Reads the policies and rules of a host.
    pub async fn read(nl: &Netlink) -> Self {
        Self(Self::try_read(nl).await)
    }

    async fn try_read(nl: &Netlink) -> Result<Settings, NetError> {
        let policies = match Xfrm::open(nl.ns()).await {
            Err(error) if xfrm::is_unsupported(&error) => Vec::new(),
            xfrm => xfrm?.foreign_policies()?,
        };

        let request = Message::GetRule(RuleMessage::default());
        let rules = match nl.dump("list routing rules", request).await {
            Err(error) if error.errno() == Some(libc::EOPNOTSUPP) => Vec::new(),
            rules => rules?,
        };

        let mut selectors = BTreeSet::new();
        for rule in rules {
            if let Message::NewRule(rule) = rule {
                selectors
                    .extend((rule.header.tos != 0).then_some(RuleSelector::Tos(rule.header.tos)));
                selectors.extend(
                    rule.attributes
                        .into_iter()
                        .filter_map(RuleSelector::from_attribute),
                );
            }
        }

        // A packet may have to match one rule to reach the next, so try all the marks combined as
        // well.
        let bits = selectors.iter().fold(0, |bits, selector| match selector {
            RuleSelector::Mark(mark) => bits | mark,
            _ => bits,
        });
        selectors.extend((bits != 0).then_some(RuleSelector::Mark(bits)));

        Ok(Settings {
            policies,
            selectors,
        })
    }

    /// Returns the reason why the VXLAN packets of `flow` must pass through the host's IP stack, or
    /// `None` if they may bypass it. `path` is their normal route. We can't know which marks the
    /// firewall sets, so any mark that would change the route counts as a reason.
    pub async fn objection(
        &self,
        nl: &Netlink,
        flow: UnderlayFlow,
        path: &UnderlayPath,
    ) -> Option<String> {
        let Settings {
            policies,
            selectors,
        } = match &self.0 {
            Ok(settings) => settings,
            Err(error) => return Some(error.to_string()),
        };

        let (_, port) = flow.ports?;
        if policies
            .iter()
            .any(|policy| policy.covers(path.source, SocketAddr::new(flow.remote, port)))
        {
            return Some("an IPsec policy of this host covers the peer".to_owned());
        }

        for selector in selectors {
            let (other, text) = match *selector {
                RuleSelector::Mark(mark) => (
                    UnderlayFlow {
                        mark: Some(mark),
                        ..flow
                    },
                    format!("fwmark {mark:#x}"),
                ),
                RuleSelector::Tos(tos) => (UnderlayFlow { tos, ..flow }, format!("tos {tos:#x}")),
                RuleSelector::SourcePort(from) => (
                    UnderlayFlow {
                        ports: Some((from, port)),
                        ..flow
                    },
                    format!("source port {from}"),
                ),
            };

            // Ignore marks that lead to this host (as for a transparent proxy) or have no route: if
            // the tunnel's packets had them, no heartbeat would arrive.
            if let Ok(other) = underlay::path_of(nl, other).await
                && !other.local
                && (other.oif, other.gateway) != (path.oif, path.gateway)
            {
                return Some(format!(
                    "a routing rule sends packets with {text} by {}",
                    other.device
                ));
            }
        }

        None
    }
}
