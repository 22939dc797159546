//! Audit of the MAC address map: finds entries that another process has changed, deleted or added. No I/O.
//!
//! The BPF programs learn addresses by themselves, so the right contents are not known in advance. However, the
//! programs count the addresses they learn, write timestamps, and delete nothing. Any other change is the work of
//! another process.

use std::collections::{HashMap, HashSet};

use weave_common::{Counters, MacEntry, MacKey};

/// State of the audit as of the last check.
#[derive(Debug, Default)]
pub(crate) struct MacAudit {
    known: HashMap<MacKey, MacEntry>,
    /// Counters read before the last check, or `None` before the first one.
    counters: Option<Counters>,
    clock_s: u32,
    relearnt: usize,
}

/// Contents of the MAC address map at one moment.
pub(crate) struct MacTable<'a> {
    /// Counters read before the contents.
    pub(crate) before: Counters,
    /// All entries.
    pub(crate) present: &'a [(MacKey, MacEntry)],
    /// Counters read after the contents.
    pub(crate) after: Counters,
    /// Value of [`weave_common::Config::clock_s`].
    pub(crate) clock_s: u32,
}

/// Address with the entry to write, or `None` to delete the entry.
pub(crate) type Repair = (MacKey, Option<MacEntry>);

impl MacAudit {
    /// Returns the necessary repairs. The first check accepts all entries, except those that locate a local
    /// container elsewhere. `ports` are the containers' addresses with their interface index.
    pub(crate) fn check(
        &mut self,
        table: &MacTable<'_>,
        ports: impl Iterator<Item = (MacKey, u32)>,
    ) -> Vec<Repair> {
        let since = std::mem::replace(&mut self.clock_s, table.clock_s);
        let Some(counters) = self.counters.replace(table.before) else {
            self.known = table.present.iter().copied().collect();
            return self.correct_local(ports);
        };
        let mut repairs = Vec::new();
        let (mut new, mut moved) = (Vec::new(), Vec::new());
        let (mut found, mut again) = (0, 0);
        for (mac, entry) in table.present {
            let just_seen = entry.last_seen_s.wrapping_sub(since) <= table.clock_s.wrapping_sub(since);
            match self.known.get_mut(mac) {
                None if just_seen && mac.zero == 0 => new.push((*mac, *entry)),
                None => repairs.push((*mac, None)),
                Some(known) => {
                    found += 1;
                    if known == entry {
                        continue;
                    }
                    match just_seen {
                        true if location(known) == location(entry) => {
                            // The programs refresh an entry only after this time. An earlier update means
                            // that the entry had been deleted or changed.
                            let age = entry.last_seen_s.wrapping_sub(known.last_seen_s);
                            again += usize::from(age <= MacEntry::REFRESH_S);
                            *known = *entry;
                        }
                        true => moved.push((*mac, *entry)),
                        false => repairs.push((*mac, Some(*known))),
                    }
                }
            }
        }
        if found < self.known.len() {
            let present: HashSet<&MacKey> = table.present.iter().map(|(mac, _)| mac).collect();
            let missing = self.known.iter().filter(|(mac, _)| !present.contains(mac));
            repairs.extend(missing.map(|(mac, entry)| (*mac, Some(*entry))));
        }
        // If the map has more new entries than the programs have counted, the wrong ones cannot be
        // identified. All are removed, and the programs learn the right ones again.
        let more =
            |found: &[(MacKey, MacEntry)], now: u64, then: u64| found.len() as u64 > now.wrapping_sub(then);
        // An address that moved away and back also looks like an early update.
        let moves = table.after.moved.wrapping_sub(counters.moved);
        self.relearnt += again.saturating_sub(usize::try_from(moves / 2).unwrap_or(usize::MAX));
        if more(&new, table.after.learnt, counters.learnt) {
            repairs.extend(new.drain(..).map(|(mac, _)| (mac, None)));
        }
        if more(&moved, table.after.moved, counters.moved) {
            repairs.extend(
                moved
                    .drain(..)
                    .map(|(mac, _)| (mac, self.known.get(&mac).copied())),
            );
        }
        self.known.extend(new.into_iter().chain(moved));
        repairs
    }

    fn correct_local(&mut self, ports: impl Iterator<Item = (MacKey, u32)>) -> Vec<Repair> {
        let mut repairs = Vec::new();
        for (mac, port) in ports {
            let local = MacEntry {
                ifindex: port,
                peer: 0,
                flags: MacEntry::LOCAL,
                last_seen_s: self.clock_s,
            };
            if let Some(known) = self
                .known
                .get_mut(&mac)
                .filter(|known| location(known) != location(&local))
            {
                *known = local;
                repairs.push((mac, Some(local)));
            }
        }
        repairs
    }

    /// Returns the number of entries that another process had changed or deleted, and that the programs have
    /// learnt again before the check. Resets the number.
    pub(crate) fn take_relearnt(&mut self) -> usize {
        std::mem::take(&mut self.relearnt)
    }

    /// Records an entry that the daemon itself has written or deleted.
    pub(crate) fn set(&mut self, mac: MacKey, entry: Option<MacEntry>) {
        match entry {
            Some(entry) => self.known.insert(mac, entry),
            None => self.known.remove(&mac),
        };
    }
}

/// Returns the parts of an entry that locate the address.
fn location(entry: &MacEntry) -> (u32, u16, u16) {
    (entry.ifindex, entry.peer, entry.flags & !MacEntry::LIMITED)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: u32 = 40;

    fn mac(n: u8) -> MacKey {
        MacKey::new([2, 0, 0, 0, 0, n])
    }

    fn at_peer(peer: u16, last_seen_s: u32) -> MacEntry {
        MacEntry {
            peer,
            last_seen_s,
            ..MacEntry::default()
        }
    }

    /// Simulation of the map, the BPF programs, and another process that changes the map.
    struct Host {
        audit: MacAudit,
        map: HashMap<MacKey, MacEntry>,
        counters: Counters,
        clock_s: u32,
    }

    impl Host {
        /// Creates a host with 10 addresses at peer 1, after the first check.
        fn new() -> Self {
            let mut host = Self {
                audit: MacAudit::default(),
                map: (0..10).map(|n| (mac(n), at_peer(1, 100))).collect(),
                counters: Counters::default(),
                clock_s: 300,
            };
            assert_eq!(host.check(), 0);
            host
        }

        /// Learns an address as the BPF programs do.
        fn learns(&mut self, n: u8, peer: u16) {
            match self.map.insert(mac(n), at_peer(peer, self.clock_s)) {
                None => self.counters.learnt += 1,
                Some(known) if known.peer != peer => self.counters.moved += 1,
                Some(_) => {}
            }
        }

        /// Runs a check, and returns the number of repaired entries.
        fn check(&mut self) -> usize {
            let present: Vec<_> = self.map.iter().map(|(mac, entry)| (*mac, *entry)).collect();
            let table = MacTable {
                before: self.counters,
                present: &present,
                after: self.counters,
                clock_s: self.clock_s,
            };
            let repairs = self.audit.check(&table, std::iter::empty());
            for (mac, entry) in &repairs {
                match entry {
                    Some(entry) => self.map.insert(*mac, *entry),
                    None => self.map.remove(mac),
                };
            }
            repairs.len()
        }
    }

    #[test]
    fn addresses_learnt_by_the_programs_are_accepted() {
        let mut host = Host::new();
        host.learns(20, 1);
        host.learns(3, 2);
        host.clock_s += 5;
        host.learns(4, 1);
        host.learns(20, 2);
        assert_eq!(host.check(), 0);
        // The next check is hours later, as after a frozen daemon.
        host.learns(21, 1);
        host.clock_s += 10_000;
        host.learns(5, 7);
        assert_eq!(host.check(), 0);
        assert_eq!((host.map[&mac(5)].peer, host.map.len()), (7, 12));
    }

    #[test]
    fn changes_by_another_process_are_reverted() {
        let mut host = Host::new();
        let right = host.map.clone();
        type Change = fn(&mut Host);
        let all: [(usize, Change); 7] = [
            (1, |host| _ = host.map.remove(&mac(3))),
            (10, |host| host.map.clear()),
            (1, |host| _ = host.map.insert(mac(3), MacEntry::default())),
            (1, |host| _ = host.map.insert(mac(3), at_peer(2, 100))),
            (1, |host| _ = host.map.insert(mac(3), at_peer(2, host.clock_s))),
            (1, |host| _ = host.map.insert(mac(30), at_peer(1, 0))),
            (1, |host| _ = host.map.insert(mac(30), at_peer(1, host.clock_s))),
        ];
        for (index, (count, change)) in all.into_iter().enumerate() {
            change(&mut host);
            assert_eq!(host.check(), count, "case {index}");
            assert_eq!(host.map, right, "case {index}");
            assert_eq!(host.check(), 0, "case {index}: once");
        }
    }

    #[test]
    fn entries_learnt_again_by_the_programs_are_counted() {
        let mut host = Host::new();
        host.learns(3, 2);
        assert_eq!(host.check(), 0);
        host.clock_s += 5;
        host.map.remove(&mac(3));
        host.learns(3, 2);
        assert_eq!((host.check(), host.audit.take_relearnt()), (0, 1), "deleted");
        host.clock_s += 5;
        host.map.insert(mac(3), at_peer(9, 0));
        host.learns(3, 2);
        assert_eq!((host.check(), host.audit.take_relearnt()), (0, 1), "garbled");
        host.clock_s += 5;
        host.learns(3, 1);
        host.learns(3, 2);
        assert_eq!(
            (host.check(), host.audit.take_relearnt()),
            (0, 0),
            "away and back"
        );
        host.clock_s += MacEntry::REFRESH_S + 5;
        host.learns(3, 2);
        assert_eq!((host.check(), host.audit.take_relearnt()), (0, 0), "refreshed");
    }

    #[test]
    fn changes_by_the_daemon_are_accepted() {
        let mut host = Host::new();
        host.map.remove(&mac(1));
        host.audit.set(mac(1), None);
        host.map.insert(mac(2), at_peer(9, 100));
        host.audit.set(mac(2), Some(at_peer(9, 100)));
        assert_eq!(host.check(), 0);
    }

    #[test]
    fn the_first_check_corrects_the_location_of_local_containers() {
        let mut audit = MacAudit::default();
        let table = MacTable {
            before: Counters::default(),
            present: &[(mac(1), at_peer(1, 100)), (mac(2), at_peer(1, 100))],
            after: Counters::default(),
            clock_s: 300,
        };
        let repairs = audit.check(&table, [(mac(1), PORT), (mac(7), PORT)].into_iter());
        let [(found, Some(entry))] = repairs.as_slice() else {
            panic!("{repairs:?}")
        };
        assert_eq!(
            (*found, entry.ifindex, entry.flags),
            (mac(1), PORT, MacEntry::LOCAL)
        );
    }
}
