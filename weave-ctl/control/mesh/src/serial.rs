//! Serial number arithmetic for versions received from the network (compare RFC 1982).
//!
//! The owner of a record announces a change with a greater version. With plain integer order, one
//! forged message with the highest version would silence the owner for ever. Versions therefore
//! wrap around, and the later of two is the one that is at most half the range ahead, so a later
//! version always exists. Honest peers increment versions by one; for them this order equals the
//! integer order that Weave Net uses.

use std::cmp::Ordering;

/// Compares two versions between 0 and `last`, which is one less than a power of two.
#[must_use]
pub fn order(a: u64, b: u64, last: u64) -> Ordering {
    let ahead = a.wrapping_sub(b) & last;
    let half = last / 2 + 1;
    match ahead {
        0 => Ordering::Equal,
        // The versions are exactly half the range apart: the smaller one wins, as it is more likely
        // to be honest.
        _ if ahead == half => b.cmp(&a),
        _ if ahead < half => Ordering::Greater,
        _ => Ordering::Less,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_later_version_always_exists(a: u64, b: u64, bits in 2..=64_u32) {
            let last = u64::MAX >> (64 - bits);
            let (a, b) = (a & last, b & last);
            prop_assert_eq!(order(a.wrapping_add(1) & last, a, last), Ordering::Greater);
            prop_assert_eq!(order(a, b, last), order(b, a, last).reverse());
            // Equals the integer order as long as no version jumps.
            let (a, b) = (a >> 1, b >> 1);
            prop_assert_eq!(order(a, b, last), a.cmp(&b));
        }
    }
}
