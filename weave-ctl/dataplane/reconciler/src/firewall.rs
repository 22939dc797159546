//! This daemon's firewall rules, and the state of the host from which they are generated.
//! [`crate::firewall_tasks`] keeps them in the kernel.

mod gateway_rules;
pub(crate) mod port_rules;
pub(crate) mod traffic_rules;

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use weave_netlink::link::Link;
use weave_types::address::Cidr;

use gateway_rules::GatewayRules;
use port_rules::PortRules;
use traffic_rules::TrafficRules;

/// The parts of the host's state from which the rules are generated.
#[derive(Clone, Default)]
pub(crate) struct FirewallInputs {
    pub(crate) links: Arc<[Link]>,
    /// Address ranges for which traffic from outside is not masqueraded.
    pub(crate) ranges: Vec<Cidr>,
    /// Peers that the operator has configured.
    pub(crate) peers: Vec<SocketAddr>,
}

/// Rules of the host, and what they are made from.
pub(crate) struct Firewall {
    pub(crate) port_rules: PortRules,
    pub(crate) traffic_rules: TrafficRules,
    pub(crate) gateway_rules: GatewayRules,
    wanted: watch::Sender<FirewallInputs>,
    changed: watch::Sender<()>,
}

impl Firewall {
    pub(crate) fn new(port_rules: PortRules, traffic_rules: TrafficRules) -> Self {
        Self {
            port_rules,
            traffic_rules,
            gateway_rules: GatewayRules::default(),
            wanted: watch::Sender::default(),
            changed: watch::Sender::default(),
        }
    }

    /// Returns a receiver that is notified when another program may have changed the firewall.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Tells the receivers from [`Self::changes`] to check their rules.
    pub(crate) fn announce_change(&self) {
        self.changed.send_replace(());
    }

    /// Returns a receiver of the state from which the rules are generated.
    pub(crate) fn inputs(&self) -> watch::Receiver<FirewallInputs> {
        self.wanted.subscribe()
    }

    /// Requests that the rules be adapted to the host's interfaces.
    pub(crate) fn adapt(&self, links: &[Link]) {
        self.wanted
            .send_modify(|wanted| wanted.links = links.into());
    }

    /// Requests that traffic from outside to these ranges not be masqueraded (`--no-masq-local`).
    pub(crate) fn set_local_ranges(&self, ranges: Vec<Cidr>) {
        self.wanted.send_modify(|wanted| wanted.ranges = ranges);
    }

    /// Requests that the mesh ports be opened on the interfaces that lead to these peers.
    pub(crate) fn set_given_peers(&self, peers: Vec<SocketAddr>) {
        self.wanted.send_modify(|wanted| wanted.peers = peers);
    }
}
