//! Generates random operations, from a seed or from a fuzzer's input.

use std::ops::Bound;

use bytes::Bytes;
use calamus_engine::TreeKind;

use super::operation::{Change, Operation, Range};

const PLAIN_TREES: [&str; 4] = ["a", "b", "cities", "$system"];
const MULTI_TREES: [&str; 3] = ["tags", "words", "$links"];
/// Boundary lengths of values: very short, nearly too long for a leaf, and nearly one or two full
/// pages.
const EDGE_LENGTHS: [u32; 8] = [0, 1, 8, 100, 1_700, 2_020, 8_170, 16_300];

/// A key for a plain tree. Keys have 1 to 2,048 bytes, and many share a long prefix.
#[must_use]
pub fn key(number: u32) -> Bytes {
    let prefixes: [&[u8]; 6] = [
        b"",
        &[b'k'; 20],
        &[b'p'; 300],
        &[b'p'; 1_000],
        b"city/",
        &[0xff; 7],
    ];
    let suffix = &number.to_le_bytes()[..if number < 256 { 1 } else { 2 }];
    padded(
        &[prefixes[number as usize % 6], suffix].concat(),
        if number % 29 == 7 { 2_048 } else { 0 },
        0,
    )
}

/// A key for a multi-value tree. The longest key leaves no space for a list in its cell.
#[must_use]
pub fn multi_key(number: u32) -> Bytes {
    padded(
        format!("word {number}").as_bytes(),
        [6, 8, 300, 1_500, 2_048, 1_900][number as usize % 6],
        b'w',
    )
}

/// A value for a multi-value tree. Values sort by their number.
#[must_use]
pub fn multi_value(number: u32) -> Bytes {
    padded(
        &number.to_be_bytes(),
        [4, 9, 60, 400, 30, 900, 2_048][number as usize % 7],
        b'v',
    )
}

fn padded(start: &[u8], length: usize, fill: u8) -> Bytes {
    [start, &vec![fill; length.saturating_sub(start.len())]]
        .concat()
        .into()
}

/// Turns a source of choices into operations.
pub struct Generator<'a> {
    /// Returns a number below its argument.
    pub choose: &'a mut dyn FnMut(u32) -> u32,
    /// The limit for the occasional long value. Must exceed 8,000.
    pub max_value_bytes: u32,
}

impl Generator<'_> {
    /// The operations of one transaction. Each of the `steps` yields one operation, or a run of
    /// similar ones.
    pub fn operations(&mut self, steps: u32) -> Vec<Operation> {
        let step = |_| match self.below(24) {
            0..14 => self.on_plain_tree(),
            14..18 => self.on_multi_tree(),
            18..22 => vec![Operation::Savepoint],
            _ => vec![Operation::RollbackTo(self.below(6) as usize)],
        };
        (0..steps).flat_map(step).collect()
    }

    fn on_plain_tree(&mut self) -> Vec<Operation> {
        // Half of the operations go to one tree, so that it grows several levels.
        let tree = if self.one_in(2) {
            PLAIN_TREES[0]
        } else {
            self.pick(&PLAIN_TREES)
        };
        let number = self.number(60, 1_536);
        let change = match self.below(100) {
            0..8 => Change::Create(TreeKind::Plain),
            8..9 => Change::Drop,
            9..12 => Change::Rename(self.pick(&PLAIN_TREES).into()),
            12..24 => Change::Delete(key(number)),
            24..28 => {
                let other = self.number(60, 1_536);
                Change::DeleteRange(self.range([key(number), key(other)]))
            }
            28..34 => {
                return vec![Operation::Read {
                    tree,
                    key: key(number),
                    back: self.one_in(2),
                    turns: self.turns(),
                }];
            }
            _ => {
                let value = self.value();
                // The keys of a run share a prefix. The run is short enough to fit a frame,
                // usually.
                let longest_run = (24_000 / (key(number).len() + value.len())).clamp(1, 255) as u32;
                let count = if self.one_in(16) {
                    1 + self.below(longest_run)
                } else {
                    1
                };
                let puts =
                    (0..count).map(|step| Change::Put(key(number + 6 * step), value.clone()));
                return on_tree(tree, self.usually_create(TreeKind::Plain).chain(puts));
            }
        };
        on_tree(tree, [change])
    }

    fn on_multi_tree(&mut self) -> Vec<Operation> {
        let tree = self.pick(&MULTI_TREES);
        let key = multi_key(self.below(6));
        let first = self.number(140, 1 << 16);
        let count = if self.one_in(4) {
            1 + self.below(64)
        } else {
            self.pick(&[1, 1, 3])
        };
        let values = (first..first + count).map(multi_value);
        let change = match self.below(100) {
            0..2 => Change::Create(TreeKind::Multi),
            2..5 => Change::Drop,
            5..8 => Change::Rename(self.pick(&MULTI_TREES).into()),
            8..11 => Change::Delete(key),
            11..13 => {
                Change::RemoveValues(key, self.range([first, first + 3 * count].map(multi_value)))
            }
            13..17 => {
                return vec![Operation::ReadValues {
                    tree,
                    key,
                    value: multi_value(first),
                    turns: self.turns(),
                }];
            }
            17..19 => return vec![Operation::WrongKind],
            19..50 => {
                return on_tree(
                    tree,
                    values.map(|value| Change::RemoveValue(key.clone(), value)),
                );
            }
            _ => {
                let adds = values.map(|value| Change::AddValue(key.clone(), value));
                return on_tree(tree, self.usually_create(TreeKind::Multi).chain(adds));
            }
        };
        on_tree(tree, [change])
    }

    fn usually_create(&mut self, kind: TreeKind) -> impl Iterator<Item = Change> {
        (!self.one_in(10))
            .then_some(Change::Create(kind))
            .into_iter()
    }

    fn value(&mut self) -> Bytes {
        let length = match self.below(100) {
            0..45 => self.below(200),
            45..68 => 200 + self.below(1_900),
            68..85 => 2_000 + self.below(7_000),
            85..95 => self.pick(&EDGE_LENGTHS) + self.below(32),
            _ => 8_000 + self.below(self.max_value_bytes - 8_000),
        } as usize;
        // Vary the bytes, so that a value that is read at a wrong offset differs.
        let fill = self.below(256) as u8;
        let pattern: Vec<_> = (0..251)
            .map(|at| {
                if at % 7 == 0 {
                    fill.wrapping_add(at)
                } else {
                    fill
                }
            })
            .collect();
        Bytes::from(pattern.repeat(length.div_ceil(251))).slice(..length)
    }

    /// A range with any kind of bounds. Occasionally its start is after its end.
    fn range(&mut self, mut ends: [Bytes; 2]) -> Range {
        ends.sort();
        if self.one_in(8) {
            ends.reverse();
        }
        let bound = |end| match self.below(5) {
            0..2 => Bound::Included(end),
            2..4 => Bound::Excluded(end),
            _ => Bound::Unbounded,
        };
        ends.map(bound).into()
    }

    fn turns(&mut self) -> u8 {
        if self.one_in(2) {
            0
        } else {
            self.below(256) as u8
        }
    }

    /// Usually one of `few` numbers, so that operations hit existing entries.
    fn number(&mut self, few: u32, all: u32) -> u32 {
        if self.one_in(8) {
            self.below(all)
        } else {
            self.below(few)
        }
    }

    fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.below(options.len() as u32) as usize]
    }

    fn one_in(&mut self, cases: u32) -> bool {
        self.below(cases) == cases - 1
    }

    fn below(&mut self, limit: u32) -> u32 {
        (self.choose)(limit)
    }
}

/// Operations that make `changes` to one tree.
pub fn on_tree(tree: &'static str, changes: impl IntoIterator<Item = Change>) -> Vec<Operation> {
    changes
        .into_iter()
        .map(|change| Operation::Change(tree, change))
        .collect()
}

/// Operations that create a plain tree if necessary, and put values under numbered keys.
pub fn put_all(
    tree: &'static str,
    entries: impl IntoIterator<Item = (u32, Vec<u8>)>,
) -> Vec<Operation> {
    let puts = entries
        .into_iter()
        .map(|(number, value)| Change::Put(key(number), value.into()));
    on_tree(
        tree,
        [Change::Create(TreeKind::Plain)].into_iter().chain(puts),
    )
}
