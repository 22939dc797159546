//! Numbers for identities and rule sets that stay the same from one compilation to the next.

use std::collections::HashMap;
use std::hash::Hash;

/// Highest number with a fixed meaning to the BPF programs.
const RESERVED: u32 = 1;

/// Assigns stable numbers to keys. A key loses its number after a compilation round that does not
/// use it.
pub(super) struct Numbering<K> {
    current: HashMap<K, u32>,
    previous: HashMap<K, u32>,
    last: u32,
}

impl<K> Default for Numbering<K> {
    fn default() -> Self {
        Self {
            current: HashMap::new(),
            previous: HashMap::new(),
            last: RESERVED,
        }
    }
}

impl<K: Hash + Eq> Numbering<K> {
    pub(super) fn begin_round(&mut self) {
        self.previous = std::mem::take(&mut self.current);
        // Restarts the numbering before it can overflow. This only costs time, because new numbers
        // are written into the unused bank of the maps and never mix with the old ones.
        if self.last > u32::MAX / 2 {
            *self = Self::default();
        }
    }

    /// Returns the number that a key has in this round.
    pub(super) fn get(&self, key: &K) -> Option<u32> {
        self.current.get(key).copied()
    }

    pub(super) fn number(&mut self, key: K) -> u32 {
        if let Some(number) = self.get(&key) {
            return number;
        }

        let number = if let Some(number) = self.previous.remove(&key) {
            number
        } else {
            self.last += 1;
            self.last
        };
        self.current.insert(key, number);
        number
    }
}
