//! What holds for a quorum of the voters, given a value for each of them.

use std::collections::BTreeSet;

/// The lowest value that a majority of each set has or is below. Returns `None` if too few voters
/// have a value.
pub(crate) fn of_quorum<T: Ord + Copy>(
    voter_sets: &[BTreeSet<u64>],
    value_of: impl Fn(u64) -> Option<T>,
) -> Option<T> {
    let mut highest = None;
    for voters in voter_sets {
        let mut values: Vec<T> = voters.iter().filter_map(|id| value_of(*id)).collect();
        values.sort_unstable();
        let of_majority = *values.get(voters.len() / 2)?;
        highest = highest.max(Some(of_majority));
    }
    highest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_a_majority_of_each_set() {
        let of = |sets: &[&[u64]]| {
            let sets: Vec<_> = sets
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect();
            of_quorum(&sets, |id| (id < 10).then_some(id))
        };
        assert_eq!(of(&[&[1, 2, 9]]), Some(2));
        assert_eq!(of(&[&[1, 2, 8, 9]]), Some(8));
        assert_eq!(of(&[&[1, 2, 10]]), Some(2));
        assert_eq!(of(&[&[1, 10, 11]]), None);
        assert_eq!(of(&[&[1, 2, 3], &[1, 7, 8]]), Some(7));
    }
}
