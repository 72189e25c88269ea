//! Chooses which of the unsynced operations survive a power cut. The simplest images come first.

use std::collections::BTreeSet;

use calamus_disk::SimDisk;
use calamus_disk::sim::PendingOperation;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// Limits the images per crash point.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Prefixes of the pending operations, longest first. The empty and the complete prefix are
    /// always added.
    pub prefixes: usize,
    /// Ways in which the last operation is torn.
    pub torn: usize,
    /// Up to this many pending operations, every subset is tried.
    pub all_subsets: usize,
    /// The number of random subsets otherwise.
    pub subsets: usize,
    /// Mixtures that keep or lose each sector independently.
    pub mixtures: u64,
}

impl Bounds {
    /// The default, used in CI.
    pub const SAMPLE: Self = Self {
        prefixes: 2,
        torn: 4,
        all_subsets: 3,
        subsets: 4,
        mixtures: 4,
    };
    /// For the long run.
    pub const FULL: Self = Self {
        prefixes: 8,
        torn: 16,
        all_subsets: 6,
        subsets: 24,
        mixtures: 12,
    };
}

/// The pending operations that survive.
#[derive(Clone, Debug)]
pub enum Kept {
    /// The first `n`.
    Prefix(usize),
    /// The first `n`, and these parts of the next one.
    Torn(usize, Parts),
    /// The operations with these indexes.
    Subset(BTreeSet<usize>),
    /// Each part with a probability of `odds` / 256.
    Mixture { seed: u64, odds: u8 },
}

/// Parts of an operation.
#[derive(Clone, Copy, Debug)]
pub enum Parts {
    /// The first `n`.
    First(usize),
    /// All from this index on.
    From(usize),
    /// All but one.
    AllBut(usize),
    /// A random subset, from this seed.
    Drawn(u64),
}

/// Chooses the images for one crash point.
pub fn kept(pending: &[PendingOperation], bounds: &Bounds, seed: u64) -> Vec<Kept> {
    let mut random = StdRng::seed_from_u64(seed);
    let count = pending.len();
    let mut found = vec![Kept::Prefix(count)];
    if count == 0 {
        return found;
    }
    found.push(Kept::Prefix(0));
    found.extend((1..count).rev().take(bounds.prefixes).map(Kept::Prefix));
    found.extend(torn(pending, bounds, &mut random));
    if count <= bounds.all_subsets {
        let subsets = (0..1_u32 << count)
            .map(|mask| (0..count).filter(|place| mask >> place & 1 == 1).collect());
        found.extend(subsets.map(Kept::Subset));
    } else {
        for _ in 0..bounds.subsets {
            let odds = random.random_range(1..8);
            found.push(Kept::Subset(
                (0..count)
                    .filter(|_| random.random_ratio(odds, 8))
                    .collect(),
            ));
        }
    }
    for _ in 0..bounds.mixtures {
        found.push(Kept::Mixture {
            seed: random.random(),
            odds: [16, 64, 128, 192, 240][random.random_range(0..5)],
        });
    }
    found
}

/// Tears the last operation and keeps all earlier ones.
fn torn(pending: &[PendingOperation], bounds: &Bounds, random: &mut StdRng) -> Vec<Kept> {
    let last = pending.len() - 1;
    let parts = pending[last].parts;
    if parts < 2 {
        return Vec::new();
    }
    let mut ways: Vec<Parts> = (1..parts)
        .flat_map(|part| [Parts::First(part), Parts::From(part)])
        .collect();
    ways.extend((0..parts).map(Parts::AllBut));
    ways.extend((0..bounds.torn as u64).map(|_| Parts::Drawn(random.random())));
    ways.shuffle(random);
    ways.truncate(bounds.torn);
    ways.into_iter()
        .map(|parts| Kept::Torn(last, parts))
        .collect()
}

/// Builds one image.
pub fn image(sim: &SimDisk, pending: &[PendingOperation], kept: &Kept) -> SimDisk {
    let place = |operation: u64| {
        pending
            .binary_search_by_key(&operation, |pending| pending.operation)
            .expect("an operation that is pending")
    };
    let mut random = match kept {
        Kept::Mixture { seed, .. } | Kept::Torn(_, Parts::Drawn(seed)) => {
            StdRng::seed_from_u64(*seed)
        }
        _ => StdRng::seed_from_u64(0),
    };
    sim.crash_keeping(&mut |operation, part| match kept {
        Kept::Prefix(count) => place(operation) < *count,
        Kept::Torn(last, parts) if place(operation) == *last => match parts {
            Parts::First(count) => part < *count,
            Parts::From(first) => part >= *first,
            Parts::AllBut(one) => part != *one,
            Parts::Drawn(_) => random.random(),
        },
        Kept::Torn(last, _) => place(operation) < *last,
        Kept::Subset(places) => places.contains(&place(operation)),
        Kept::Mixture { odds, .. } => random.random::<u8>() < *odds,
    })
}

#[test]
fn all_subsets_of_few_operations_are_tried_and_a_sample_of_many() {
    let pending = |count: u64| -> Vec<PendingOperation> {
        (0..count)
            .map(|operation| PendingOperation {
                operation,
                parts: 3,
            })
            .collect()
    };
    let subsets = |count: u64| {
        let kept = kept(&pending(count), &Bounds::FULL, 1);
        let sets = kept.into_iter().filter_map(|kept| {
            if let Kept::Subset(places) = kept {
                Some(places)
            } else {
                None
            }
        });
        sets.collect::<BTreeSet<_>>().len()
    };
    assert_eq!((subsets(1), subsets(4), subsets(6)), (2, 16, 64));
    assert!((20..=24).contains(&subsets(30)));
}
