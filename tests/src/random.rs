//! Random numbers that depend only on a seed (xorshift64*). `rand` is not used, because seeds such
//! as those in `tests/reachability.rs` were chosen for what they cover, and a new version of `rand`
//! may turn a seed into other numbers.

/// Random number generator.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    /// Returns the generator for this seed.
    pub fn new(seed: u64) -> Self {
        // The state must not be zero, otherwise all numbers would be zero.
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns a random number below `limit`, which must not be zero.
    pub fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32) % limit
    }

    /// Returns `true` with a probability of `percent` per cent.
    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Returns `length` random bytes.
    pub fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.below(256) as u8).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Random;

    #[test]
    fn random_numbers_depend_on_the_seed() {
        let (mut one, mut two, mut other) = (Random::new(7), Random::new(7), Random::new(8));
        assert_eq!(one.bytes(100), two.bytes(100));
        assert_ne!(one.bytes(100), other.bytes(100));
        let mut hits = 0;
        for _ in 0..10_000 {
            hits += u32::from(one.chance(10));
        }
        assert!((800..1200).contains(&hits), "{hits} of 10,000 at 10 %");
        assert!(!(0..1000).any(|_| one.chance(0)));
    }
}
