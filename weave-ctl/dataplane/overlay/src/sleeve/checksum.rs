//! Internet checksum (RFC 1071). Sums are kept unfolded and in host byte order, which gives the
//! right checksum as long as the result is also stored in host byte order.

/// Returns the sum of the 16-bit words of `data`, to be added to other sums and folded. If several
/// parts are summed, all except the last must have an even length.
#[must_use]
#[inline]
pub(crate) fn sum(data: &[u8]) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if data.len() >= MIN_AVX2_LEN && std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the processor supports AVX2.
        return unsafe { sum_avx2(data) };
    }

    sum_words(data)
}

/// Length from which the check for AVX2 pays off, in bytes.
#[cfg(target_arch = "x86_64")]
const MIN_AVX2_LEN: usize = 128;

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn sum_avx2(data: &[u8]) -> u64 {
    sum_words(data)
}

#[inline(always)]
fn sum_words(data: &[u8]) -> u64 {
    // 32-bit words fold to the same sum as their halves, and the compiler vectorises their
    // addition.
    let (words, rest) = data.as_chunks::<4>();

    // Use a plain loop, because `Iterator::sum` is not always inlined and would then be compiled
    // without AVX2.
    let mut total = 0;
    for word in words {
        total += u64::from(u32::from_ne_bytes(*word));
    }

    let mut last = [0; 4];
    for (to, from) in last.iter_mut().zip(rest) {
        *to = *from;
    }

    total + u64::from(u32::from_ne_bytes(last))
}

/// Folds a sum to the 16-bit one's complement sum, in host byte order.
#[must_use]
#[inline]
pub(crate) fn fold(mut sum: u64) -> u16 {
    while sum >> 16 != 0 {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

/// Returns the contribution of a 16-bit number to a sum.
#[must_use]
#[inline]
pub(crate) fn word(number: u16) -> u64 {
    u64::from(number.to_be())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reference implementation that follows the RFC word by word.
    fn reference(data: &[u8]) -> u16 {
        let mut sum = 0u32;
        for pair in data.chunks(2) {
            sum += u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum as u16
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn sums_match_the_reference(data in prop::collection::vec(any::<u8>(), 0..3000)) {
            prop_assert_eq!(fold(sum(&data)).to_ne_bytes(), reference(&data).to_be_bytes());
        }
    }

    #[test]
    fn a_sum_of_ones_matches_the_reference() {
        assert_eq!(
            fold(sum(&[0xff; 65535])).to_ne_bytes(),
            reference(&[0xff; 65535]).to_be_bytes()
        );
        assert_eq!(fold(word(0x1234)).to_ne_bytes(), [0x12, 0x34]);
    }
}
