//! Saves WeaveDNS names across restarts of the daemon: a name from `weave dns-add` lasts until `weave dns-remove`, or
//! until the container ends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::Value;
use weave_dns::names::Filter;

use super::calls::is_docker_id;
use super::core::Daemon;
use crate::store;

/// Saved names that need special treatment.
#[derive(Default)]
pub(super) struct SavedNames {
    /// Names of Docker containers that the user removed; they are not registered automatically again.
    removed: BTreeSet<String>,
    /// Docker containers with names from an earlier run, which may have ended meanwhile.
    restored: BTreeSet<String>,
}

/// Encodes a name for a key of the store as `ADDRESS HOSTNAME CONTAINER`, with the address in hexadecimal. Only the
/// container ID may contain spaces.
pub(super) fn encode(container: &str, addr: IpAddr, hostname: &str) -> String {
    let addr = match addr {
        IpAddr::V4(addr) => format!("{:08x}", u32::from(addr)),
        IpAddr::V6(addr) => format!("{:032x}", u128::from(addr)),
    };
    format!("{addr} {hostname} {container}")
}

fn decode(name: &str) -> Option<(&str, IpAddr, &str)> {
    let mut parts = name.splitn(3, ' ');
    let digits = parts.next()?;
    let addr = match digits.len() {
        32 => Ipv6Addr::from(u128::from_str_radix(digits, 16).ok()?).into(),
        _ => Ipv4Addr::from(u32::from_str_radix(digits, 16).ok()?).into(),
    };
    let hostname = parts.next()?;
    Some((parts.next()?, addr, hostname))
}

impl Daemon {
    /// Registers the names saved as `true`, and remembers the others as removed by the user.
    pub(super) fn restore_names(&mut self, saved: BTreeMap<String, bool>) {
        for (name, live) in saved {
            match decode(&name) {
                Some((container, addr, hostname)) if live => {
                    let registered =
                        self.with_names(|names, out| names.register(out, container, addr, hostname));
                    if let Some(Err(error)) = registered {
                        tracing::warn!("cannot register {hostname} again: {error}");
                    }
                    if is_docker_id(container) {
                        self.dns.saved_names.restored.insert(container.to_owned());
                    }
                }
                _ => drop(self.dns.saved_names.removed.insert(name)),
            }
        }
        if let Some(range) = self.options.ipv6() {
            // Cannot fail: the table is new, so it is not full.
            let _ = self.with_names(|names, out| names.register_range(out, range));
        }
        // The changes are discarded instead of saved, because the names have just come from the store.
        self.with_names(|names, _| names.take_changes());
    }

    /// Returns whether the user has removed this name of a container.
    pub(super) fn is_removed(&self, container: &str, addr: IpAddr, name: &str) -> bool {
        let names = self.channels.names.as_ref();
        let hostname = names.and_then(|names| names.qualify(name));
        hostname.is_some_and(|hostname| {
            let name = encode(container, addr, &hostname);
            self.dns.saved_names.removed.contains(&name)
        })
    }

    /// Removes names (`DELETE /name`). Names of Docker containers are marked as removed, or the next launch would
    /// register them again.
    pub(super) fn remove_names(&mut self, filter: &Filter) {
        self.queue_names();
        self.with_names(|names, out| names.remove(out, filter));
        let gone = self.with_names(|names, _| names.take_changes());
        for (id, _) in gone.unwrap_or_default() {
            let name = encode(id.container(), id.ip(), id.hostname());
            let tombstone = is_docker_id(id.container()).then_some(Value::Bool(false));
            self.storage
                .pending
                .updates
                .insert(store::name_key(&name), tombstone.clone());
            if tombstone.is_some() {
                self.dns.saved_names.removed.insert(name);
            }
        }
    }

    /// Forgets removed names of containers that have ended.
    pub(super) fn forget_removed(&mut self, has_ended: impl Fn(&str) -> bool) {
        let is_obsolete = |name: &String| decode(name).is_none_or(|(container, ..)| has_ended(container));
        let gone: Vec<String> = self.dns.saved_names.removed.extract_if(.., is_obsolete).collect();
        for name in gone {
            self.storage.pending.updates.insert(store::name_key(&name), None);
        }
    }

    /// Returns the Docker containers with names from an earlier run that are no longer running.
    pub(super) fn take_ended_containers(&mut self, running: &[String]) -> Vec<String> {
        let restored = std::mem::take(&mut self.dns.saved_names.restored);
        restored.into_iter().filter(|id| !running.contains(id)).collect()
    }

    /// Queues changed names for saving.
    pub(super) fn queue_names(&mut self) {
        let changes = self.with_names(|names, _| names.take_changes());
        for (id, live) in changes.unwrap_or_default() {
            let name = encode(id.container(), id.ip(), id.hostname());
            if live {
                self.dns.saved_names.removed.remove(&name);
            }
            self.storage
                .pending
                .updates
                .insert(store::name_key(&name), live.then_some(Value::Bool(true)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_names_can_be_decoded() {
        let addrs = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        for container in ["weave:extern", "netns:/run/a b", ""] {
            for addr in addrs {
                let name = encode(container, addr, "db.weave.local.");
                assert_eq!(decode(&name), Some((container, addr, "db.weave.local.")));
            }
        }
        assert!(encode("c", addrs[0], "db.").starts_with("7f000001 "));
        assert_eq!(decode("nonsense"), None);
    }
}
