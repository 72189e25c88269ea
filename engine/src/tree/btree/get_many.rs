//! Looking up many keys at once.
//!
//! In a large tree, a lookup mostly waits for memory: each step of a binary search misses the CPU
//! cache, and the next step depends on it. Lookups of different keys are independent. So they
//! descend together, and all prefetch what their next step needs before any takes it. ("Group
//! prefetching": Chen et al., *Improving Hash Join Performance through Prefetching*, 2004.)

use std::hint::black_box;

use calamus_disk::ids::PageNumber;

use super::key_order::compare;
use super::node::{BRANCH, CellPayload, LEAF, LeafCell, Node, PageDefect, head_of};
use super::search::{Step, checked_height, entry_of};
use super::{Entry, PageRef, PageSource, ReadError, TreeKind, TreeState, damaged};
use crate::tree::raw::{CACHE_LINE_BYTES, prefetch};

/// The processor itself follows a longer value.
const PREFETCHED_VALUE_LINES: usize = 8;

/// The entry under each key, in the order of `keys`.
pub(super) fn get_many<'a>(
    source: &'a dyn PageSource,
    tree: &TreeState,
    keys: &[&[u8]],
) -> Result<Vec<Option<Entry<'a>>>, ReadError> {
    find_many(source, tree, keys, |_, leaf, cell| {
        entry_of(source, leaf, cell)
    })
}

/// The position of each key's entry, in the order of `keys`.
pub(crate) fn place_many(
    source: &dyn PageSource,
    tree: &TreeState,
    keys: &[&[u8]],
) -> Result<Vec<Option<Step>>, ReadError> {
    find_many(source, tree, keys, |place, _, _| place)
}

/// Calls `take` with the position, the leaf and the cell of each key that exists.
fn find_many<'a, T: Clone>(
    source: &'a dyn PageSource,
    tree: &TreeState,
    keys: &[&[u8]],
    take: impl Fn(Step, &PageRef<'a>, &LeafCell<'_>) -> T,
) -> Result<Vec<Option<T>>, ReadError> {
    tree.kind.require(TreeKind::Plain)?;
    let Some(root) = tree.root else {
        return Ok(vec![None; keys.len()]);
    };
    let mut numbers = vec![root; keys.len()];
    for _ in 1..checked_height(source, root, tree)? {
        let branches = fetch(source, &numbers)?;
        let searches = search_all(source, &branches, BRANCH, keys)?;
        for (number, search) in numbers.iter_mut().zip(&searches) {
            let child = search.node.child(search.slot);
            *number = child.map_err(|defect| damaged(source, search.visit.number, defect))?;
        }
    }

    let leaves = fetch(source, &numbers)?;
    let mut entries = Vec::with_capacity(keys.len());
    for search in search_all(source, &leaves, LEAF, keys)? {
        let cell = search.node.leaf_cell(search.slot);
        let cell = cell.map_err(|defect| damaged(source, search.visit.number, defect))?;
        if cell.key != search.key {
            entries.push(None);
            continue;
        }
        if let CellPayload::Inline(value) = cell.payload {
            prefetch_value(value);
        }
        let place = Step {
            page: search.visit.number,
            slot: search.slot as u16,
        };
        entries.push(Some(take(place, &search.visit.page, &cell)));
    }
    Ok(entries)
}

/// A page, and the number of consecutive keys that have reached it.
struct Visit<'a> {
    number: PageNumber,
    page: PageRef<'a>,
    key_count: usize,
}

fn fetch<'a>(
    source: &'a dyn PageSource,
    numbers: &[PageNumber],
) -> Result<Vec<Visit<'a>>, ReadError> {
    let mut distinct = numbers.to_vec();
    distinct.dedup();
    source.prefetch_for_searches(&distinct);
    let mut visits = Vec::with_capacity(distinct.len());
    for same in numbers.chunk_by(PageNumber::eq) {
        visits.push(Visit {
            number: same[0],
            page: source.page(same[0])?,
            key_count: same.len(),
        });
    }
    Ok(visits)
}

/// Searches for each key in its page, and returns the finished searches.
fn search_all<'s, 'a>(
    source: &dyn PageSource,
    visits: &'s [Visit<'a>],
    level: u8,
    keys: &[&'s [u8]],
) -> Result<Vec<Search<'s, 'a>>, ReadError> {
    let mut searches = Vec::with_capacity(keys.len());
    let mut keys = keys.iter();
    for visit in visits {
        let node = Node::at_level(&visit.page, level);
        let node = node.map_err(|defect| damaged(source, visit.number, defect))?;
        for key in keys.by_ref().take(visit.key_count) {
            searches.push(Search {
                visit,
                node,
                key,
                head: u32::from_be_bytes(head_of(key)),
                slot: 0,
                candidates: node.count(),
            });
        }
    }

    searches.iter().for_each(Search::prefetch);
    while searches.iter().any(Search::is_open) {
        for search in &mut searches {
            let stepped = search.step();
            stepped.map_err(|defect| damaged(source, search.visit.number, defect))?;
            // A page that all searches share, such as the root, stays in the CPU cache.
            if visits.len() > 1 {
                search.prefetch();
            }
        }
    }
    Ok(searches)
}

/// A binary search for the last slot whose key is not above `key`, or else slot 0. It never reads
/// slot 0, which has no key in a branch.
struct Search<'s, 'a> {
    visit: &'s Visit<'a>,
    node: Node<'s>,
    key: &'s [u8],
    head: u32,
    /// The result lies in `slot..slot + candidates`.
    slot: usize,
    candidates: usize,
}

impl Search<'_, '_> {
    fn is_open(&self) -> bool {
        self.candidates > 1
    }

    fn middle(&self) -> usize {
        self.slot + self.candidates / 2
    }

    fn middle_head(&self) -> u32 {
        u32::from_be_bytes(self.node.head(self.middle()))
    }

    /// Prefetches the cell that the next step reads, if any.
    #[inline]
    fn prefetch(&self) {
        if self.is_open() && self.middle_head() == self.head {
            self.node.prefetch_key(self.middle(), self.key.len());
        }
    }

    #[inline]
    fn step(&mut self) -> Result<(), PageDefect> {
        if !self.is_open() {
            return Ok(());
        }
        let middle_head = self.middle_head();
        let is_above = if middle_head == self.head {
            is_above(self.node.key(self.middle())?, self.key)
        } else {
            middle_head > self.head
        };
        let half = self.candidates / 2;
        // A branch would be mispredicted half of the time. `black_box` keeps the compiler from making one.
        self.slot += half * black_box(usize::from(!is_above));
        self.candidates -= half;
        Ok(())
    }
}

/// Whether `left > right`. For short keys of the same length, no branch depends on their bytes.
#[inline]
fn is_above(left: &[u8], right: &[u8]) -> bool {
    if left.len() == right.len()
        && let Some(left) = as_number(left)
        && let Some(right) = as_number(right)
    {
        return left > right;
    }
    compare(left, right).is_gt()
}

/// Joins the first and the last 8 bytes of a key of 8 to 16 bytes. The two may overlap.
#[inline]
fn as_number(key: &[u8]) -> Option<u128> {
    if key.len() > size_of::<u128>() {
        return None;
    }
    let first = u64::from_be_bytes(*key.first_chunk()?);
    let last = u64::from_be_bytes(*key.last_chunk()?);
    Some(u128::from(first) << 64 | u128::from(last))
}

fn prefetch_value(value: &[u8]) {
    for part in value.chunks(CACHE_LINE_BYTES).take(PREFETCHED_VALUE_LINES) {
        // The value begins in the line of its key, which the search has loaded.
        prefetch(&part[part.len() - 1]);
    }
}

#[cfg(test)]
mod tests {
    use calamus_disk::ids::TxnId;

    use super::*;
    use crate::tree::btree::rig_test::TestStore;
    use crate::tree::btree::{get, insert, remove};

    #[test]
    fn keys_of_all_lengths_compare_as_their_bytes_do() {
        let mut keys = Vec::new();
        for length in 0..20 {
            keys.push(vec![1; length]);
            for place in 0..length {
                for byte in [0, 255] {
                    let mut key = vec![1; length];
                    key[place] = byte;
                    keys.push(key);
                }
            }
        }
        for left in &keys {
            for right in &keys {
                assert_eq!(is_above(left, right), left > right, "{left:?} {right:?}");
            }
        }
    }

    /// Some keys are shorter than a head, some share theirs, and some are long.
    fn key(number: usize) -> Vec<u8> {
        let width = [1, 10, 700][number % 3];
        format!("{number:0width$}").into_bytes()
    }

    fn content(entry: Entry<'_>) -> (TxnId, Vec<u8>) {
        (entry.version, entry.value.to_vec().unwrap())
    }

    #[test]
    fn many_keys_get_what_each_gets_alone() {
        let scattered = (0..1500).map(|number| number * 617 % 1500);
        let keys: Vec<_> = scattered.chain(0..1500).chain([7, 7]).map(key).collect();
        let mut keys: Vec<_> = keys.iter().map(Vec::as_slice).collect();
        keys.extend([&b""[..], b"\0", b"3\0", b"\xff"]);

        for (count, least_height) in [(0, 0), (2, 1), (100, 2), (1400, 3)] {
            let mut store = TestStore::new();
            let mut tree = TreeState::default();
            for number in 0..count {
                let value = vec![number as u8; [0, 30, 300, 9000][number % 4]];
                let version = TxnId(number as u64 + 1);
                insert(&mut store, &mut tree, &key(number), &value, version).unwrap();
            }
            for number in (0..count).step_by(5) {
                remove(&mut store, &mut tree, &key(number)).unwrap();
            }
            assert!(tree.height >= least_height);

            for group in keys.chunks(37).chain([&keys[..0]]) {
                let found = get_many(&store, &tree, group).unwrap();
                assert_eq!(found.len(), group.len());
                for (key, entry) in group.iter().zip(found) {
                    let alone = get(&store, &tree, key).unwrap();
                    assert_eq!(entry.map(content), alone.map(content), "{key:?}");
                }
            }
        }
    }
}
