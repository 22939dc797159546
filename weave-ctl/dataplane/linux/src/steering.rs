//! What the host's owner has set up to protect or steer traffic between hosts, and what packets would evade if they skipped
//! the host's stack: IPsec policies, and routing rules whose outcome depends on a mark, the type of service or the source port.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};

use crate::underlay::{self, FIRST_SOURCE_PORT, Flow, Path};
use crate::xfrm::{self, ForeignPolicy, Xfrm};
use crate::{NetError, Netlink};

/// Property of a packet that the stack decides, and that a routing rule tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Selector {
    Mark(u32),
    SourcePort(u16),
    Tos(u8),
}

/// Policies and rules at one moment, or the reason why they are unknown.
pub struct Steering(Result<(Vec<ForeignPolicy>, BTreeSet<Selector>), NetError>);

impl Steering {
    /// Reads the policies and rules of a host.
    pub async fn read(nl: &Netlink) -> Self {
        let both = async {
            let policies = match Xfrm::open(nl.ns()).await {
                Err(error) if xfrm::is_unsupported(&error) => Vec::new(),
                xfrm => xfrm?.foreign_policies()?,
            };
            let rules = match nl
                .dump(
                    "list routing rules",
                    Message::GetRule(RuleMessage::default()),
                )
                .await
            {
                Err(error) if error.errno() == Some(libc::EOPNOTSUPP) => Vec::new(),
                rules => rules?,
            };
            let mut attributes = Vec::new();
            let mut all = BTreeSet::new();
            for rule in rules {
                if let Message::NewRule(rule) = rule {
                    all.extend((rule.header.tos != 0).then_some(Selector::Tos(rule.header.tos)));
                    attributes.extend(rule.attributes);
                }
            }
            let selectors = attributes
                .into_iter()
                .filter_map(|attribute| match attribute {
                    RuleAttribute::FwMark(mark) => Some(Selector::Mark(mark)),
                    // A rule for packets without certain bits steers those that have them.
                    RuleAttribute::FwMask(mask) if mask != u32::MAX => Some(Selector::Mark(mask)),
                    RuleAttribute::SourcePortRange(ports) => {
                        Some(Selector::SourcePort(match ports.start {
                            0..=FIRST_SOURCE_PORT => {
                                ports.end.saturating_add(1).max(FIRST_SOURCE_PORT)
                            }
                            start => start,
                        }))
                    }
                    _ => None,
                });
            all.extend(selectors);
            // A mark may have to pass one rule to reach the next.
            let bits = all.iter().fold(0, |bits, selector| match selector {
                Selector::Mark(mark) => bits | mark,
                _ => bits,
            });
            all.extend((bits != 0).then_some(Selector::Mark(bits)));
            Ok((policies, all))
        };
        Self(both.await)
    }

    /// Returns the reason why VXLAN packets of this flow, whose route is `path`, must take the stack. Which marks a
    /// firewall sets cannot be known, so each one counts that would lead elsewhere.
    pub async fn objection(&self, nl: &Netlink, flow: Flow, path: &Path) -> Option<String> {
        let (policies, selectors) = match &self.0 {
            Ok(both) => both,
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
                Selector::Mark(mark) => (
                    Flow {
                        mark: Some(mark),
                        ..flow
                    },
                    format!("fwmark {mark:#x}"),
                ),
                Selector::Tos(tos) => (Flow { tos, ..flow }, format!("tos {tos:#x}")),
                Selector::SourcePort(from) => (
                    Flow {
                        ports: Some((from, port)),
                        ..flow
                    },
                    format!("source port {from}"),
                ),
            };
            // Marks for transparent proxies lead to this host, and others nowhere. No heartbeat with them would arrive.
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
