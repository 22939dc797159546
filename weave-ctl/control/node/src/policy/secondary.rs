//! Applies policy to the interfaces that attached containers have on networks other than weave's.
//! The host end of such an interface is called a secondary port (control.md 6.9).

use std::collections::{BTreeMap, BTreeSet};

use weave_policy::sandbox;
use weave_policy::world::{LocalPort, SecondaryPort, World};
use weave_types::sources::Sources;

use super::{Policy, PortInfo};

/// Interfaces of all attached containers of this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtherInterfaces {
    /// Secondary ports, by interface index. [`SecondaryPort::primary`] is set only if a runtime has
    /// reported it.
    pub ports: BTreeMap<u32, (PortInfo, SecondaryPort)>,
    /// Interfaces inside the containers, by [`PortInfo::netns_id`].
    pub containers: BTreeMap<i32, ContainerInterfaces>,
}

/// Interfaces inside one container, by their indices there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerInterfaces {
    /// Interfaces that lead to a port of this host, or nowhere.
    pub filtered: BTreeSet<u32>,
    /// Names of the interfaces that lead out without a port on this host, such as macvlan.
    pub unfiltered: BTreeMap<u32, String>,
}

impl OtherInterfaces {
    /// Returns the names of the unfiltered interfaces of the container behind a port.
    pub(super) fn unfiltered(&self, port: &PortInfo) -> Vec<String> {
        let interfaces = port.netns_id.and_then(|id| self.containers.get(&id));
        interfaces
            .into_iter()
            .flat_map(|all| all.unfiltered.values().cloned())
            .collect()
    }
}

impl Policy {
    /// Returns the port on the weave bridge from which each secondary port inherits its labels.
    fn primaries(&self) -> BTreeMap<u32, u32> {
        let labelled = self.ports.labelled_by_namespace();

        let ports = self.others.ports.iter();
        ports
            .filter_map(|(ifindex, (info, secondary))| {
                let told = secondary
                    .primary
                    .filter(|primary| self.ports.get(*primary).is_some());
                let primary = told.or_else(|| labelled.get(&info.netns_id?).copied())?;
                Some((*ifindex, primary))
            })
            .collect()
    }

    /// Adds the secondary ports to a snapshot that has all other ports.
    pub(super) fn add_secondary_ports(&self, world: &mut World) {
        let primaries = self.primaries();

        for (ifindex, (info, secondary)) in &self.others.ports {
            let primary = primaries.get(ifindex).copied();
            let holder = primary.and_then(|primary| self.enforced_owner(primary));
            let addresses = info
                .sender
                .as_ref()
                .map(|sender| sender.addresses.clone())
                .unwrap_or_default();

            // WeaveDNS recognizes a sandbox by its source address. Keep a sandbox's port closed
            // until its addresses are known, by leaving it without labels.
            let holder =
                holder.filter(|holder| holder.workload.egress.is_none() || !addresses.is_empty());
            if let Some(holder) = &holder {
                let own = addresses
                    .iter()
                    .filter(|address| !world.host.contains(address));
                world
                    .secondary
                    .extend(own.map(|address| (*address, holder.clone())));
            }

            let port = LocalPort {
                workload: holder.map(|holder| holder.workload),
                addresses,
                netns_id: info.netns_id,
                secondary: Some(SecondaryPort {
                    primary,
                    ..secondary.clone()
                }),
            };
            world.ports.insert(*ifindex, port);
        }
    }

    /// Returns all ports that need the filters of network policy.
    pub(super) fn filtered_ports(&self) -> Vec<PortInfo> {
        let mut all: Vec<_> = self
            .ports
            .iter()
            .map(|(_, port)| port.info.clone())
            .collect();
        let primaries = self.primaries();

        for (ifindex, (info, _)) in &self.others.ports {
            let primary = primaries
                .get(ifindex)
                .and_then(|primary| self.ports.get(*primary));
            let sender = primary.and_then(|port| port.info.sender.as_ref());

            let mut info = info.clone();
            // A container that acts as a router forwards other senders' packets in both directions,
            // so do not check source addresses on its secondary ports.
            if sender.is_some_and(|sender| sender.sources != Sources::None) {
                info.sender = None;
            }
            all.push(info);
        }

        all
    }

    /// Returns warnings about the container behind a port, for cases where its rules do not work as
    /// the user would expect.
    pub(super) fn problems_of(&self, ifindex: u32) -> Vec<String> {
        let mut problems = Vec::new();
        let world = &self.last.world;
        let workload = world
            .ports
            .get(&ifindex)
            .and_then(|port| port.workload.as_deref());
        let Some((port, workload)) = self.ports.get(ifindex).zip(workload) else {
            return problems;
        };

        if let Some(Err(why)) = workload.egress.as_deref().map(sandbox::check) {
            problems.push(format!(
                "{workload} can't connect to anything, because its label {} is malformed: {why}",
                sandbox::LABEL
            ));
        }

        let unfiltered = self.others.unfiltered(&port.info);
        if !unfiltered.is_empty() && world.enforced_on(Some(workload)).is_some() {
            problems.push(format!(
                "the rules of {workload} can't be enforced on its interface {}, which has no port on this host: use a bridge or a \
                 weave network instead",
                unfiltered.join(" and ")
            ));
        }

        problems
    }
}
