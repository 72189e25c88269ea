//! Short workloads that together cover every kind of disk write. Frames fit a segment of 64 KiB.

use calamus_disk::ids::{RaftId, Term};
use calamus_engine::TreeKind;
use calamus_engine::journal::FrameKind;
use calamus_engine::replica::Vote;
use calamus_tests::engine_driver::Failure;
use calamus_tests::engine_driver::pair::Pair;
use calamus_tests::oracle::generator::{multi_key, multi_value, on_tree, put_all};
use calamus_tests::oracle::operation::Change;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Varies the lengths of values randomly by up to a fifth.
pub struct Sizes(Option<StdRng>);

impl Sizes {
    /// Seed 0 keeps the nominal lengths.
    pub fn new(seed: u64) -> Self {
        Self((seed > 0).then(|| StdRng::seed_from_u64(seed)))
    }

    fn near(&mut self, length: usize) -> usize {
        self.0.as_mut().map_or(length, |random| {
            length - length / 5 + random.random_range(0..=length / 5 * 2)
        })
    }
}

/// Stages a batch on the leader: values of about `length` bytes under `count` keys from `first` on.
fn puts(
    pair: &mut Pair,
    sizes: &mut Sizes,
    tree: &'static str,
    first: u32,
    count: u32,
    length: usize,
) -> Result<(), Failure> {
    let length = sizes.near(length);
    let value = |number| {
        (0..length as u32)
            .map(|at| (at + number + first) as u8)
            .collect()
    };
    pair.leader().stage_txn(&put_all(
        tree,
        (first..first + count).map(|number| (number, value(number))),
    ))
}

/// Stages a batch that adds or removes `count` values under one key of a multi-value tree.
fn values(pair: &mut Pair, key: u32, first: u32, count: u32, add: bool) -> Result<(), Failure> {
    let change = if add {
        Change::AddValue
    } else {
        Change::RemoveValue
    };
    let changes = (first..first + count).map(|number| change(multi_key(key), multi_value(number)));
    pair.leader().stage_txn(&on_tree(
        "tags",
        [Change::Create(TreeKind::Multi)].into_iter().chain(changes),
    ))
}

fn drop_tree(pair: &mut Pair, tree: &'static str) -> Result<(), Failure> {
    pair.leader().stage_txn(&on_tree(tree, [Change::Drop]))
}

/// Covers groups, votes, pipelined and dropped batches, a file that grows and shrinks, checkpoints
/// with an open reader, and new, purged and recycled segments.
pub fn leader(pair: &mut Pair, sizes: &mut Sizes) -> Result<(), Failure> {
    pair.leader().vote(Vote {
        term: Term(1),
        node: Some(RaftId(1)),
        committed: false,
    })?;
    puts(pair, sizes, "a", 0, 12, 60)?;
    pair.settle()?;
    puts(pair, sizes, "a", 8, 6, 900)?;
    puts(pair, sizes, "b", 0, 2, 9_000)?;
    pair.send(true)?;
    pair.leader().checkpoint()?;
    pair.commit(2);
    pair.apply(0, 1)?;
    pair.leader().checkpoint()?;
    pair.settle()?;
    // Within one record, the values grow from a list to a page to a tree.
    values(pair, 0, 0, 40, true)?;
    pair.settle()?;
    pair.send_other(FrameKind::Membership, vec![1, 2, 3])?;
    puts(pair, sizes, "run", 0, 4, 20_000)?;
    // That batch does not fit a segment, so write it in parts.
    pair.leader().drop_staged();
    for number in 0..7 {
        puts(pair, sizes, "run", number, 1, 36_000)?;
        pair.settle()?;
    }
    pair.leader().open_reader();
    puts(pair, sizes, "a", 3, 9, 300)?;
    // The images of a shorter value have zeros where the file has the end of the old one.
    puts(pair, sizes, "b", 0, 1, 8_300)?;
    pair.settle()?;
    // The values shrink to a list again.
    values(pair, 0, 0, 38, false)?;
    pair.settle()?;
    pair.leader().checkpoint()?;
    pair.leader().readers.clear();
    pair.leader().checkpoint()?;
    let all = pair.leader().log.len();
    pair.leader().purge(all)?;
    // These pages come after those of "run", so dropping "run" leaves a hole in the file.
    puts(pair, sizes, "c", 0, 3, 2_000)?;
    pair.settle()?;
    drop_tree(pair, "run")?;
    // The drop is only staged, so this checkpoint must keep the tree.
    pair.leader().checkpoint()?;
    pair.settle()?;
    pair.leader().checkpoint()?;
    pair.leader().vote(Vote {
        term: Term(2),
        node: None,
        committed: false,
    })?;
    for number in 0..4 {
        puts(pair, sizes, "c", number, 3, 5_500)?;
        pair.send(false)?;
    }
    pair.settle()?;
    pair.leader().check()?;
    pair.leader().reopen()?;
    drop_tree(pair, "c")?;
    drop_tree(pair, "tags")?;
    pair.settle()?;
    pair.leader().checkpoint()?;
    pair.leader().check()
}

/// Covers groups of frames, and truncation of uncommitted frames within a segment and across
/// segments.
pub fn follower(pair: &mut Pair, sizes: &mut Sizes) -> Result<(), Failure> {
    puts(pair, sizes, "a", 0, 20, 200)?;
    pair.settle()?;
    pair.replicate(usize::MAX)?;
    pair.apply(1, usize::MAX)?;
    for round in 0..3 {
        // The follower receives uncommitted entries, leads briefly, and then follows again.
        puts(pair, sizes, "a", round, 5, 1_500)?;
        puts(pair, sizes, "b", 0, 2 + round, 6_000)?;
        values(pair, round % 2, 10 * (round % 2), 25, round < 2)?;
        pair.send(false)?;
        pair.replicate(usize::MAX)?;
        pair.elect(1)?;
        puts(pair, sizes, "x", 0, 2, 9_000)?;
        pair.send(true)?;
        pair.elect(0)?;
        pair.replicate(usize::MAX)?;
        let all = pair.leader().log.len();
        pair.commit(all);
        pair.apply(0, usize::MAX)?;
        pair.apply(1, 2)?;
        pair.follower().checkpoint()?;
        pair.apply(1, usize::MAX)?;
    }
    let applied = pair.follower().applied;
    pair.follower().checkpoint()?;
    pair.follower().purge(applied)?;
    puts(pair, sizes, "b", 2, 3, 6_000)?;
    pair.settle()?;
    pair.replicate(usize::MAX)?;
    pair.apply(1, usize::MAX)?;
    pair.follower().checkpoint()?;
    pair.follower().reopen()?;
    pair.follower().check()
}

/// Seeds a lagging follower twice. The second stream is interrupted after every third chunk, and
/// resumes once more after verification.
pub fn seeded(pair: &mut Pair, sizes: &mut Sizes) -> Result<(), Failure> {
    puts(pair, sizes, "a", 0, 20, 300)?;
    pair.settle()?;
    pair.replicate(usize::MAX)?;
    pair.apply(1, usize::MAX)?;
    for round in 0..2 {
        for number in 0..4 {
            puts(pair, sizes, "b", number + round, 2, 6_000)?;
            pair.settle()?;
        }
        pair.leader().checkpoint()?;
        if round == 1 {
            drop_tree(pair, "b")?;
            pair.settle()?;
        }
        let pieces = if round == 1 { 3 } else { u32::MAX };
        pair.seed(pieces, &mut |pair, chunk| {
            if chunk < 2 {
                puts(pair, sizes, "a", 5 * chunk, 9, 400)?;
                pair.settle()?;
                pair.leader().checkpoint()?;
            }
            Ok(())
        })?;
        puts(pair, sizes, "a", 0, 2, 5_000)?;
        pair.settle()?;
        pair.replicate(usize::MAX)?;
        pair.apply(1, usize::MAX)?;
        pair.follower().checkpoint()?;
        pair.follower().check()?;
    }
    Ok(())
}
