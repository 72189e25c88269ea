//! The order of keys, which is bytewise.

use std::cmp::Ordering;

/// Compares keys a word at a time. For short keys, calling `memcmp` costs more than the comparison.
#[inline]
pub(super) fn compare(mut left: &[u8], mut right: &[u8]) -> Ordering {
    while let (Some((a, left_rest)), Some((b, right_rest))) =
        (left.split_first_chunk(), right.split_first_chunk())
    {
        if a != b {
            return u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b));
        }
        left = left_rest;
        right = right_rest;
    }
    left.iter().cmp(right)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_compare_like_slices(
            prefix in vec(any::<u8>(), 0..20),
            ends in [vec(0..3_u8, 0..12), vec(0..3_u8, 0..12)],
        ) {
            let [left, right] = ends.map(|end| [prefix.clone(), end].concat());
            prop_assert_eq!(super::compare(&left, &right), left.cmp(&right));
        }
    }
}
