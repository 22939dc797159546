//! Quotas that limit how much of each private address block one member's networks may use
//! (control.md 11.6).

use std::net::Ipv4Addr;

use weave_membership::roster::RosterHost;
use weave_types::address::Cidr;

use crate::pool::SubnetPool;

/// Blocks from which users choose subnets (RFC 1918, RFC 6598).
const PRIVATE_BLOCKS: [Cidr; 4] = [
    block(Ipv4Addr::new(10, 0, 0, 0), 8),
    block(Ipv4Addr::new(100, 64, 0, 0), 10),
    block(Ipv4Addr::new(172, 16, 0, 0), 12),
    block(Ipv4Addr::new(192, 168, 0, 0), 16),
];
/// For quotas, all public addresses together count as one more block of this size. Some projects
/// use public subnets by mistake, such as 172.32.0.0/16.
const PUBLIC_SIZE: u64 = 1 << 19;
/// A subnet with a longer prefix than this is charged to the quota as if it had this prefix length.
const SMALLEST_UNIT: u8 = 24;
/// A host that is limited to certain projects is charged at least a sixteenth of the block for each
/// subnet. Such a part has a prefix this many bits longer than the block's.
const SIXTEENTH_BITS: u8 = 4;

const fn block(first: Ipv4Addr, prefix_len: u8) -> Cidr {
    Cidr {
        addr: first.to_bits(),
        prefix_len,
    }
}

/// Part of a block.
#[derive(Clone, Copy)]
struct Fraction {
    divisor: u64,
    words: &'static str,
}

const HALF: Fraction = Fraction {
    divisor: 2,
    words: "half",
};
const EIGHTH: Fraction = Fraction {
    divisor: 8,
    words: "an eighth",
};

/// Addresses that one host has used so far.
pub(crate) struct AddressQuota {
    pool: SubnetPool,
    /// Share of the pool, and of each block outside it; `None` if the host has no quota.
    fraction: Option<Fraction>,
    has_scope: bool,
    /// Parts of blocks that have been counted.
    counted: Vec<Cidr>,
    used_in_pool: u64,
    /// Addresses in each of [`PRIVATE_BLOCKS`], followed by the public ones.
    used_in_blocks: [u64; PRIVATE_BLOCKS.len() + 1],
}

impl AddressQuota {
    pub(crate) fn new(pool: SubnetPool, host: &RosterHost) -> Self {
        let fraction = if host.has_scope() { EIGHTH } else { HALF };

        Self {
            pool,
            fraction: host.has_quota().then_some(fraction),
            has_scope: host.has_scope(),
            counted: Vec::new(),
            used_in_pool: 0,
            used_in_blocks: Default::default(),
        }
    }

    /// Charges `subnet` to the quota if it fits. A subnet outside the pool is also charged one slot
    /// of the pool, which limits the total number of networks.
    ///
    /// # Errors
    /// A description of the share that the subnet would exceed, such as "half of 10.0.0.0/8".
    pub(crate) fn take(&mut self, subnet: Cidr) -> Result<(), String> {
        let Some(fraction) = self.fraction else {
            return Ok(());
        };

        let SubnetPool(pool) = self.pool;
        let is_in_pool = pool.overlaps(subnet);
        let slot = self.pool.slot_at(pool.addr).size();

        let in_pool = self.used_in_pool
            + if is_in_pool {
                subnet.size().max(slot)
            } else {
                slot
            };
        if in_pool > (pool.size() / fraction.divisor).max(slot) {
            return Err(format!("{} of {pool}", fraction.words));
        }

        if !is_in_pool {
            self.take_from_block(subnet, fraction)?;
        }

        self.used_in_pool = in_pool;
        Ok(())
    }

    /// Returns the enclosing subnet that is charged for `subnet`, because other hosts can hardly
    /// use the rest of it. Otherwise sixteen tiny subnets could block every /16 in 172.16.0.0/12.
    fn spoiled_by(&self, subnet: Cidr, block: Option<Cidr>) -> Cidr {
        let unit = match block {
            Some(block) if self.has_scope => block.prefix_len + SIXTEENTH_BITS,
            _ => SMALLEST_UNIT,
        };

        Cidr {
            prefix_len: subnet.prefix_len.min(unit),
            ..subnet
        }
        .network()
    }

    fn take_from_block(&mut self, subnet: Cidr, fraction: Fraction) -> Result<(), String> {
        let position = PRIVATE_BLOCKS
            .iter()
            .position(|block| block.includes(subnet));
        let block = position.map(|position| PRIVATE_BLOCKS[position]);
        let limit = block.map_or(PUBLIC_SIZE, Cidr::size) / fraction.divisor;

        let spoiled = self.spoiled_by(subnet, block);
        if self.counted.iter().any(|counted| counted.includes(spoiled)) {
            return Ok(());
        }

        let used = &mut self.used_in_blocks[position.unwrap_or(PRIVATE_BLOCKS.len())];
        let total = *used + spoiled.size();

        // Always refuse a subnet that contains a whole private block.
        let covered = PRIVATE_BLOCKS
            .into_iter()
            .find(|block| subnet.includes(*block));
        if total <= limit && covered.is_none() {
            *used = total;
            self.counted.push(spoiled);
            return Ok(());
        }

        Err(match block.or(covered) {
            Some(block) => format!("{} of {block}", fraction.words),
            None => format!("{limit} public addresses"),
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn chosen_subnets_count_with_their_real_size() {
        let mut quota = AddressQuota {
            pool: SubnetPool("10.40.0.0/13".parse().unwrap()),
            fraction: Some(EIGHTH),
            has_scope: true,
            counted: Vec::new(),
            used_in_pool: 0,
            used_in_blocks: Default::default(),
        };

        for (subnet, refusal) in [
            ("172.16.0.0/12", Some("an eighth of 172.16.0.0/12")),
            ("192.168.0.0/16", Some("an eighth of 192.168.0.0/16")),
            ("192.168.0.0/15", Some("an eighth of 192.168.0.0/16")),
            ("8.0.0.0/8", Some("65536 public addresses")),
            ("172.20.0.0/16", None),
            ("172.21.0.0/29", None),
            ("172.21.7.0/24", None),
            ("172.22.0.0/30", Some("an eighth of 172.16.0.0/12")),
            ("172.32.0.0/16", None),
            ("10.40.0.0/15", Some("an eighth of 10.40.0.0/13")),
            ("10.40.0.0/17", None),
        ] {
            let taken = quota.take(subnet.parse().unwrap());
            assert_eq!(taken.err().as_deref(), refusal, "{subnet}");
        }
    }
}
