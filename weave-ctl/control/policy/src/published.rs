//! Ports that Docker publishes (control.md 6.9).
//!
//! Docker translates most connections to these ports, so the container's port sees the real client.
//! Connections from local containers and IPv6 clients end at `docker-proxy` instead, which connects
//! again as the host. The rules here check those connections before they reach the proxy.
//!
//! A container on another host arrives with that host's address, so its own host applies the
//! denials of the `Admin` tier. Docker only reports a port that it has chosen after the server has
//! started. Until then, the denials apply to all ports of the server's host.

mod chains;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::Direction;
use crate::document::{PolicyAction, Tier};
use crate::rules::{Decision, RuleSet};
use crate::workload::{Port, has_ports};
use crate::world::{RemoteEnd, World};
pub use chains::{CheckedInterfaces, chain_of, write};

/// Maximum number of published ports per container that are announced to other hosts. IPv4 and IPv6
/// count separately.
const MAX_ANNOUNCED: usize = 128;

/// Port of a container at an address of its host (`docker run --publish`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// Address and port on the host. An unspecified address means all addresses of its family.
    pub frontend: SocketAddr,
    /// Port in the container.
    pub target: Port,
}

impl PublishedPort {
    /// Port number of [`Self::frontend`] while Docker has yet to choose one.
    pub const PENDING: u16 = 0;

    /// Returns whether Docker has not chosen the host port yet, so that it could be any port.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.frontend.port() == Self::PENDING
    }
}

/// Returns the published ports of one container that other hosts need to know about.
#[must_use]
pub fn announced(all: &[PublishedPort]) -> Vec<PublishedPort> {
    let mut ports: Vec<_> = all
        .iter()
        .copied()
        .filter(|port| has_ports(port.target.protocol) && !port.frontend.ip().is_loopback())
        .collect();
    ports.sort_by_key(|port| port.frontend.port());
    ports.truncate(MAX_ANNOUNCED);
    ports
}

impl World {
    /// Returns whether any rule of the tier `Admin` denies something.
    #[must_use]
    pub fn has_admin_denials(&self) -> bool {
        self.documents
            .iter()
            .flat_map(|document| &document.policy)
            .flat_map(|policy| policy.rules.iter().flatten())
            .any(|rule| rule.tier == Tier::Admin && rule.action == PolicyAction::Deny)
    }

    /// Adds the ports that another host, which has the addresses `host`, publishes for its
    /// container at `server`.
    pub fn add_published_elsewhere(
        &mut self,
        host: &BTreeSet<IpAddr>,
        server: IpAddr,
        ports: &[PublishedPort],
    ) {
        for PublishedPort { frontend, target } in announced(ports) {
            let port = Port {
                number: frontend.port(),
                ..target
            };
            for &address in host.difference(&self.host) {
                let is_wildcard =
                    frontend.ip().is_unspecified() && frontend.is_ipv4() == address.is_ipv4();
                if is_wildcard || frontend.ip() == address {
                    // Keep a list of servers, because several hosts behind one NAT share an
                    // address.
                    self.published_elsewhere
                        .entry((address, port))
                        .or_default()
                        .push((server, target));
                }
            }
        }
    }

    /// If an `Admin` rule denies a local container access to the server behind another host's
    /// published port, returns the rule's direction and the server's address and port.
    pub(crate) fn denial_elsewhere(
        &self,
        client: IpAddr,
        host: IpAddr,
        port: Port,
    ) -> Option<(Direction, IpAddr, Port)> {
        self.workload(client)?;

        let pending = Port {
            number: PublishedPort::PENDING,
            ..port
        };
        [port, pending]
            .into_iter()
            .filter_map(|port| self.published_elsewhere.get(&(host, port)))
            .flatten()
            .find_map(|&(server, port)| {
                let mut ends = [client, server].map(|address| self.remote(address));
                if let Some(holder) = self.unjoined.get(&server) {
                    ends[1].workload = Some(&holder.workload);
                }
                let direction = Direction::BOTH
                    .into_iter()
                    .find(|direction| self.admin_denies_between(*direction, &ends, port))?;
                Some((direction, server, port))
            })
    }

    /// Returns the weave address of the container that is published at an address and port of this
    /// host, and its own port.
    #[must_use]
    pub fn published_at(&self, address: IpAddr, port: Port) -> Option<(IpAddr, Port)> {
        let (published, server) =
            self.published
                .iter()
                .find(|(PublishedPort { frontend, target }, _)| {
                    let is_wildcard =
                        frontend.ip().is_unspecified() && frontend.is_ipv4() == address.is_ipv4();
                    let has_address =
                        frontend.ip() == address || (is_wildcard && self.host.contains(&address));
                    has_address
                        && (target.protocol, frontend.port()) == (port.protocol, port.number)
                })?;
        Some((*server, published.target))
    }

    /// Returns whether a rule of the tier `Admin` keeps a client from a server. The client's other
    /// egress rules apply to the address that it has connected to.
    pub(crate) fn admin_denies(&self, direction: Direction, ends: [IpAddr; 2], port: Port) -> bool {
        self.admin_denies_between(direction, &ends.map(|address| self.remote(address)), port)
    }

    fn admin_denies_between(
        &self,
        direction: Direction,
        [client, server]: &[RemoteEnd<'_>; 2],
        port: Port,
    ) -> bool {
        let (own, other) = match direction {
            Direction::Egress => (client, server),
            Direction::Ingress => (server, client),
        };

        let Some(workload) = own.workload else {
            return false;
        };
        let set = RuleSet::for_forwarding(self, workload, direction);
        matches!(set.decide_for(other, port), Decision::Denied(at) if set.rules[at].rule.tier == Tier::Admin)
    }
}
