//! Model of a daemon's holds, and of the addresses that it passes from container to container.

use std::net::Ipv4Addr;

use weave_release::step::{Addresses, ContainerIds, Hold, HoldMode};

use crate::container::Container;
use crate::server::Server;
use crate::world::World;

#[derive(Clone, Debug)]
pub struct KeptHold {
    pub hold: Hold,
    pub is_started: bool,
}

impl Server {
    /// Returns what happens to the new connections of a service, if they are held back.
    #[must_use]
    pub fn hold_of(&self, service: &str, now: u64) -> Option<HoldMode> {
        let KeptHold { hold, is_started } = self.holds.get(service)?;

        let has_ended = hold.until.as_ref().is_some_and(|until| {
            let all = self
                .containers_of(service)
                .map(|own| own.describe(self, now));
            let awaited = Vec::from_iter(all.filter(|own| until.is_about(own)));
            *is_started && !awaited.is_empty() && awaited.iter().all(|own| until.may_serve(own))
        });
        (!has_ended).then_some(hold.mode)
    }

    /// Removes containers, and keeps their addresses for their successors.
    pub(crate) fn remove(&mut self, is_meant: impl Fn(&Container) -> bool) {
        let removed = Vec::from_iter(self.containers.extract_if(.., |own| is_meant(own)));

        for mut ended in removed {
            let mut others = self.containers.iter();
            if others.all(|other| other.addresses.is_disjoint(&ended.addresses))
                && !ended.addresses.is_empty()
            {
                let addresses = std::mem::take(&mut ended.addresses);
                self.vacant.push((ended.service, addresses));
            }
        }
    }

    /// Returns the running container of a service that is to get addresses.
    fn heir(&mut self, service: &str, givers: &ContainerIds, now: u64) -> Option<&mut Container> {
        let all = self.containers.iter_mut();

        all.filter(|own| own.service == service && !givers.contains(&own.id))
            .filter(|own| own.state(now).is_running())
            .min_by_key(|own| own.addresses.len())
    }

    pub(crate) fn hand_over(&mut self, ids: &ContainerIds, now: u64) {
        let givers = self.containers.iter().filter(|own| ids.contains(&own.id));

        for giver in Vec::from_iter(givers.cloned()) {
            let mut others = self.containers.iter().filter(|own| !ids.contains(&own.id));
            if others.all(|other| other.addresses.is_disjoint(&giver.addresses))
                && let Some(heir) = self.heir(&giver.service, ids, now)
            {
                heir.addresses.extend(giver.addresses);
            }
        }
    }
}

impl World {
    /// Gives a container that joins its service a predecessor's addresses, or else a new one.
    pub(crate) fn give_address(&mut self, index: usize, position: usize) {
        let fresh = Ipv4Addr::from_bits(self.next_serial() as u32);
        let server = &mut self.servers[index];
        let container = &mut server.containers[position];
        if container.is_unlisted || !container.addresses.is_empty() {
            return;
        }

        let mut vacant = server.vacant.iter();
        container.addresses = match vacant.rposition(|(service, _)| *service == container.service) {
            Some(latest) => server.vacant.remove(latest).1,
            None => [std::net::IpAddr::V4(fresh).into()].into(),
        };
    }

    /// Returns whether a service has got all of these addresses that it could.
    pub(crate) fn inherit(&mut self, index: usize, service: &str, addresses: &Addresses) -> bool {
        let now = self.now;
        let mut missing = addresses.clone();

        for (position, server) in self.servers.iter().enumerate() {
            let is_kept = position != index && server.holds.contains_key(service);

            for own in server.containers_of(service) {
                if position == index && own.is_up(now) {
                    missing = &missing - &own.addresses;
                } else if (is_kept || own.is_up(now)) && !own.addresses.is_disjoint(addresses) {
                    return false;
                }
            }
            let mut vacant = server.vacant.iter();
            if is_kept && vacant.any(|(_, kept)| !kept.is_disjoint(addresses)) {
                return false;
            }
        }
        if self.servers[index]
            .heir(service, &ContainerIds::new(), now)
            .is_none()
        {
            return true;
        }

        for server in &mut self.servers {
            let of_containers = server.containers.iter_mut().map(|own| &mut own.addresses);
            for kept in of_containers.chain(server.vacant.iter_mut().map(|(_, kept)| kept)) {
                *kept = &*kept - &missing;
            }
            server.vacant.retain(|(_, kept)| !kept.is_empty());
        }
        for address in missing {
            if let Some(heir) = self.servers[index].heir(service, &ContainerIds::new(), now) {
                heir.addresses.insert(address);
            }
        }
        true
    }
}
