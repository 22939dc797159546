//! Address space of this peer: free and used addresses (control.md 1.5).
//!
//! `AddressSpace` keeps both as sets of ranges. It allocates the lowest free address, and picks
//! CIDR-aligned blocks to donate to other peers.

use std::collections::BTreeMap;

use weave_types::address::{Address, Range};

/// Set of addresses as sorted, disjoint ranges. Adjacent ranges are merged.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct RangeSet {
    /// End of each range by its start.
    ranges: BTreeMap<Address, Address>,
}

impl RangeSet {
    fn from_ranges(ranges: &[Range]) -> Self {
        let mut set = Self::default();
        for &range in ranges {
            set.insert(range);
        }
        set
    }

    fn insert(&mut self, range: Range) {
        let Range { mut start, mut end } = range;
        if start >= end {
            return;
        }

        // Merge with each range that touches the new one.
        while let Some((&s, &e)) = self.ranges.range(..=end).next_back() {
            if e < start {
                break;
            }
            start = start.min(s);
            end = end.max(e);
            self.ranges.remove(&s);
        }

        self.ranges.insert(start, end);
    }

    fn remove(&mut self, range: Range) {
        let hit: Vec<Range> = self.overlapping(range).collect();
        for part in hit {
            // `part` is clipped: keep the rest of the stored range on both sides.
            let Some((&s, &e)) = self.ranges.range(..=part.start).next_back() else {
                continue;
            };

            self.ranges.remove(&s);
            if s < part.start {
                self.ranges.insert(s, part.start);
            }
            if part.end < e {
                self.ranges.insert(part.end, e);
            }
        }
    }

    fn contains(&self, addr: Address) -> bool {
        let before = self.ranges.range(..=addr).next_back();
        before.is_some_and(|(_, &end)| addr < end)
    }

    /// Returns the parts of the set inside `range`, ascending.
    fn overlapping(&self, range: Range) -> impl Iterator<Item = Range> {
        let first = self.ranges.range(..=range.start).next_back();
        let first = first.map_or(range.start, |(&s, _)| s);
        let until = range.end.max(first);
        self.ranges
            .range(first..until)
            .filter_map(move |(&start, &end)| {
                let clipped = span(start.max(range.start), end.min(range.end));
                (clipped.start < clipped.end).then_some(clipped)
            })
    }

    fn count(&self, range: Range) -> u32 {
        self.overlapping(range).map(Range::size).sum()
    }
}

/// Cache of the number of free addresses in disjoint ranges, keyed by the start of each range. The
/// counts are needed after each operation, and recounting would be slow in a fragmented space.
#[derive(Debug, Default, Clone)]
struct FreeCountCache(BTreeMap<Address, CachedCount>);

/// Number of free addresses in one cached range.
#[derive(Debug, Clone, Copy)]
struct CachedCount {
    /// End of the range, exclusive.
    end: Address,
    count: u32,
}

impl FreeCountCache {
    fn get(&self, range: Range) -> Option<u32> {
        let &CachedCount { end, count } = self.0.get(&range.start)?;
        (end == range.end).then_some(count)
    }

    fn insert(&mut self, range: Range, count: u32) {
        while let Some((&start, &CachedCount { end, .. })) = self.0.range(..range.end).next_back()
            && end > range.start
        {
            self.0.remove(&start);
        }
        self.0.insert(
            range.start,
            CachedCount {
                end: range.end,
                count,
            },
        );
    }

    fn adjust(&mut self, addr: Address, by: i32) {
        if let Some((_, CachedCount { end, count })) = self.0.range_mut(..=addr).next_back()
            && addr < *end
        {
            *count = count.saturating_add_signed(by);
        }
    }
}

/// Free and used addresses of this peer.
#[derive(Debug, Default, Clone)]
pub(crate) struct AddressSpace {
    used: RangeSet,
    free: RangeSet,
    /// Union of `used` and `free`.
    all: RangeSet,
    counts: FreeCountCache,
}

/// Error for an address that cannot be claimed or released.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpaceError {
    #[error("Address {0} is not free to claim")]
    NotFree(std::net::Ipv4Addr),
    #[error("Address {0} is not in use")]
    NotInUse(std::net::Ipv4Addr),
}

impl AddressSpace {
    /// Allocates the lowest free address in `range`.
    pub(crate) fn allocate(&mut self, range: Range) -> Option<Address> {
        let addr = self.free.overlapping(range).next()?.start;
        self.move_to_used(addr);
        Some(addr)
    }

    /// Allocates the address `addr`.
    pub(crate) fn claim(&mut self, addr: Address) -> Result<(), SpaceError> {
        if !self.free.contains(addr) {
            return Err(SpaceError::NotFree(addr.into()));
        }
        self.move_to_used(addr);
        Ok(())
    }

    /// Releases an address.
    pub(crate) fn free(&mut self, addr: Address) -> Result<(), SpaceError> {
        if !self.used.contains(addr) {
            return Err(SpaceError::NotInUse(addr.into()));
        }
        self.used.remove(single(addr));
        self.free.insert(single(addr));
        self.counts.adjust(addr, 1);
        Ok(())
    }

    fn move_to_used(&mut self, addr: Address) {
        self.free.remove(single(addr));
        self.used.insert(single(addr));
        self.counts.adjust(addr, -1);
    }

    /// Removes a block of free addresses in `range`, to be given to another peer, and returns the
    /// block.
    ///
    /// Picks the largest CIDR-aligned block, and the highest of them in case of a tie. If that
    /// block contains more than half of the free addresses, only its upper half is removed.
    pub(crate) fn donate(&mut self, range: Range) -> Option<Range> {
        let mut best: Option<Range> = None;
        let mut free = 0;
        for chunk in self.free.overlapping(range) {
            free += chunk.size();
            let block = largest_aligned(chunk);
            if best.is_none_or(|b| block.size() >= b.size()) {
                best = Some(block);
            }
        }

        let mut chosen = best?;
        if chosen.size() > free / 2 {
            chosen.start += chosen.size() / 2;
        }

        self.remove(chosen);
        Some(chosen)
    }

    /// Like [`Self::donate`], for a peer that asks for `count` addresses. Picks the highest
    /// CIDR-aligned block of that size. Falls back to a smaller block if none of that size is free,
    /// or if it would take more than half of the free addresses.
    pub(crate) fn donate_block(&mut self, range: Range, count: u32) -> Option<Range> {
        let chunks: Vec<_> = self.free.overlapping(range).collect();
        let largest = count.min(self.free.count(range) / 2).max(1).ilog2();
        let mut sizes = (0..=largest).rev().map(|log| 1 << log);
        let chosen = sizes.find_map(|size: u32| {
            chunks.iter().rev().find_map(|chunk| {
                let end = chunk.end - chunk.end % size;
                let start = end
                    .checked_sub(size)
                    .filter(|start| *start >= chunk.start)?;
                Some(span(start, end))
            })
        })?;

        self.remove(chosen);
        Some(chosen)
    }

    /// Removes free addresses, which go to another peer.
    pub(crate) fn remove(&mut self, range: Range) {
        self.free.remove(range);
        self.all.remove(range);
        self.counts = FreeCountCache::default();
    }

    /// Adds the addresses of `owned` that are not known yet, as free ones. Removes nothing.
    pub(crate) fn extend(&mut self, owned: &[Range]) {
        self.counts = FreeCountCache::default();
        for &range in owned {
            self.all.insert(range);

            let known = self
                .used
                .overlapping(range)
                .chain(self.free.overlapping(range));
            let mut known: Vec<Range> = known.collect();
            known.sort_unstable();

            let mut next = range.start;
            for part in known {
                self.free.insert(span(next, part.start));
                next = part.end;
            }
            self.free.insert(span(next, range.end));
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the number of free addresses in `range`.
    #[must_use]
    pub(crate) fn count_free(&self, range: Range) -> u32 {
        self.free.count(range)
    }

    /// Returns the number of addresses in use in `range`.
    #[must_use]
    pub(crate) fn count_used(&self, range: Range) -> u32 {
        self.used.count(range)
    }

    /// Returns the same as [`AddressSpace::count_free`], cached for ranges that are queried after
    /// each operation.
    pub(crate) fn recount_free(&mut self, range: Range) -> u32 {
        if let Some(count) = self.counts.get(range) {
            return count;
        }
        let count = self.free.count(range);
        self.counts.insert(range, count);
        count
    }

    /// Returns the number of addresses in use.
    #[must_use]
    pub(crate) fn total_used(&self) -> u32 {
        self.used.ranges.iter().map(|(s, e)| e - s).sum()
    }

    /// Returns whether used and free addresses together are exactly the ranges `owned`.
    #[must_use]
    pub(crate) fn covers_exactly(&self, owned: &[Range]) -> bool {
        self.all == RangeSet::from_ranges(owned)
    }
}

/// Returns the ranges in ascending order, with adjacent ones merged.
pub(super) fn merge_adjacent(ranges: &[Range]) -> Vec<Range> {
    let merged = RangeSet::from_ranges(ranges).ranges.into_iter();
    merged.map(|(start, end)| Range { start, end }).collect()
}

/// Returns the range from `start` up to, but not including, `end`.
pub(super) fn span(start: Address, end: Address) -> Range {
    Range { start, end }
}

/// Returns the range that consists of `addr` only.
pub(super) fn single(addr: Address) -> Range {
    span(addr, addr.saturating_add(1))
}

/// Returns the largest CIDR-aligned block within a non-empty range (control.md 1.5).
fn largest_aligned(range: Range) -> Range {
    let size = 1 << range.size().max(1).ilog2();
    let offset = range.start % size;
    if offset == 0 {
        return block(range.start, size);
    }
    if size - offset <= range.size() - size {
        return block(range.start + (size - offset), size);
    }

    // No aligned block of the full size fits, so take one of half the size.
    let half = size / 2;
    if half >= offset {
        block(range.start + (half - offset), half)
    } else {
        block(range.start + (size - offset), half)
    }
}

fn block(start: Address, size: u32) -> Range {
    span(start, start + size)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn range(start: Address, end: Address) -> Range {
        Range { start, end }
    }

    fn ip(text: &str) -> Address {
        text.parse::<std::net::Ipv4Addr>().unwrap().into()
    }

    #[test]
    fn aligned_blocks_of_the_specification() {
        assert_eq!(largest_aligned(range(3, 18)), range(8, 16));
        assert_eq!(largest_aligned(range(0, 7)), range(0, 4));
        let chunk = range(ip("10.2.0.1"), ip("10.2.1.2"));
        assert_eq!(
            largest_aligned(chunk),
            range(ip("10.2.0.128"), ip("10.2.1.0"))
        );
    }

    #[test]
    fn donations_match_weave_net() {
        let mut space = AddressSpace::default();
        space.extend(&[range(ip("10.32.0.0"), ip("10.48.0.0"))]);
        let subnet = range(ip("10.32.0.0"), ip("10.48.0.0"));
        space.claim(ip("10.32.0.1")).unwrap();

        assert_eq!(
            space.donate(subnet),
            Some(range(ip("10.44.0.0"), ip("10.48.0.0")))
        );

        let mut space = AddressSpace::default();
        space.extend(&[range(ip("10.44.0.0"), ip("10.48.0.0"))]);
        assert_eq!(
            space.allocate(range(ip("10.32.0.1"), ip("10.47.255.255"))),
            Some(ip("10.44.0.0"))
        );
        assert_eq!(
            space.donate(subnet),
            Some(range(ip("10.47.0.0"), ip("10.48.0.0")))
        );
    }

    #[test]
    fn the_last_free_address_is_donated() {
        let mut space = AddressSpace::default();
        space.extend(&[range(7, 8)]);

        assert_eq!(space.donate(range(0, 100)), Some(range(7, 8)));
        assert_eq!(space.donate(range(0, 100)), None);
    }

    #[test]
    fn errors() {
        let mut space = AddressSpace::default();
        space.extend(&[range(ip("10.0.0.0"), ip("10.0.0.4"))]);
        space.claim(ip("10.0.0.1")).unwrap();

        let again = space.claim(ip("10.0.0.1")).unwrap_err();
        assert_eq!(again.to_string(), "Address 10.0.0.1 is not free to claim");
        assert!(space.claim(ip("10.0.0.4")).is_err());
        assert!(space.free(ip("10.0.0.2")).is_err());

        space.free(ip("10.0.0.1")).unwrap();
        assert!(space.covers_exactly(&[range(ip("10.0.0.0"), ip("10.0.0.4"))]));
        assert_eq!(
            (space.count_free(span(0, u32::MAX)), space.total_used()),
            (4, 0)
        );
    }

    #[derive(Debug, Clone)]
    enum Op {
        Extend(Range),
        Allocate(Range),
        Claim(Address),
        Free(Address),
        Donate(Range),
    }

    fn any_op() -> impl Strategy<Value = Op> {
        let any_range = || (0..64u32, 0..20u32).prop_map(|(s, n)| range(s, s + n));
        prop_oneof![
            any_range().prop_map(Op::Extend),
            any_range().prop_map(Op::Allocate),
            (0..64u32).prop_map(Op::Claim),
            (0..64u32).prop_map(Op::Free),
            any_range().prop_map(Op::Donate),
        ]
    }

    fn addresses(set: &RangeSet) -> BTreeSet<Address> {
        set.ranges.iter().flat_map(|(&s, &e)| s..e).collect()
    }

    proptest! {
        #[test]
        fn behaves_like_two_plain_sets(ops in proptest::collection::vec(any_op(), 1..60)) {
            let mut space = AddressSpace::default();
            let mut used = BTreeSet::new();
            let mut free = BTreeSet::new();
            for op in ops {
                match op {
                    Op::Extend(r) => {
                        space.extend(&[r]);
                        free.extend((r.start..r.end).filter(|a| !used.contains(a)));
                    }
                    Op::Allocate(r) => {
                        let lowest = free.iter().copied().find(|a| r.contains(*a));
                        prop_assert_eq!(space.allocate(r), lowest);
                        if let Some(a) = lowest {
                            free.remove(&a);
                            used.insert(a);
                        }
                    }
                    Op::Claim(a) => {
                        prop_assert_eq!(space.claim(a).is_ok(), free.remove(&a));
                        if space.used.contains(a) { used.insert(a); }
                    }
                    Op::Free(a) => {
                        prop_assert_eq!(space.free(a).is_ok(), used.remove(&a));
                        if space.free.contains(a) { free.insert(a); }
                    }
                    Op::Donate(r) => {
                        let before = free.iter().filter(|a| r.contains(**a)).count();
                        let given = space.donate(r);
                        prop_assert_eq!(given.is_some(), before > 0);
                        if let Some(g) = given {
                            prop_assert!(g.size().is_power_of_two() && g.start % g.size() == 0);
                            prop_assert!(g.start >= r.start && g.end <= r.end);
                            prop_assert!(g.size() as usize <= before.div_ceil(2));
                            for a in g.start..g.end { prop_assert!(free.remove(&a)); }
                        }
                    }
                }
                prop_assert_eq!(&addresses(&space.used), &used);
                prop_assert_eq!(&addresses(&space.free), &free);
                prop_assert_eq!(&addresses(&space.all), &(&used | &free));
                for (start, end) in [(0, 16), (16, 50), (50, 64), (8, 30)] {
                    let range = Range { start, end };
                    prop_assert_eq!(space.recount_free(range), space.count_free(range));
                }
                for set in [&space.used, &space.free, &space.all] {
                    let mut last = None;
                    for (&s, &e) in &set.ranges {
                        prop_assert!(s < e && last.is_none_or(|l| l < s), "not coalesced");
                        last = Some(e);
                    }
                }
                let all = Range { start: 10, end: 40 };
                prop_assert_eq!(space.count_free(all) as usize, free.iter().filter(|a| all.contains(**a)).count());
            }
        }
    }
}
