//! How far the first part of a range goes, where the range is to be taken out in parts.
//!
//! A part is bounded by its keys and by the pages that it frees: one key may own a thousand pages. Leaves are read up to the
//! end of the part and no further, so finding the end costs what taking out the part costs, however long the range is.

use std::ops::Bound;

use calamus_disk::ids::PageNumber;

use super::node::{Damage, Node};
use super::overflow::run_pages;
use super::owned::{Holding, Owned};
use super::search::checked_height;
use super::{PageSource, ReadError, TreeKind, TreeState, damaged};

/// The first part of a range.
#[derive(Debug, Default)]
pub struct RangePart {
    /// How many pages it has: leaves, and what its entries own.
    pub pages: u64,
    /// Where its long values stand: first page and number of pages of each.
    pub runs: Vec<(PageNumber, u32)>,
    /// The first key of the range behind the part; `None` if the part is the whole range.
    pub next: Option<Vec<u8>>,
}

/// Finds the first part of a range: at most `keys` keys, and no more than `pages` pages beside those that its last key owns. At
/// least one key, if the range has any.
pub fn first_part<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
    keys: u64,
    pages: u64,
) -> Result<RangePart, ReadError> {
    let Some(root) = tree.root else { return Ok(RangePart::default()) };
    let level = checked_height(source, root, tree)? - 1;
    let most = Limits { keys: keys.max(1), pages };
    let mut walk = Walk { kind: tree.kind, end, keys: 0, most, part: RangePart::default() };
    if let Walked::PartEnds(key) = walk.walk(source, root, level, start)? {
        walk.part.next = Some(key);
    }
    Ok(walk.part)
}

struct Limits {
    keys: u64,
    pages: u64,
}

struct Walk<'k> {
    kind: TreeKind,
    end: Bound<&'k [u8]>,
    most: Limits,
    keys: u64,
    /// What the part has so far.
    part: RangePart,
}

enum Walked {
    /// The subtree ends before the range and the part do.
    On,
    RangeEnds,
    PartEnds(Vec<u8>),
}

impl Walk<'_> {
    fn walk<S: PageSource + ?Sized>(
        &mut self,
        source: &S,
        number: PageNumber,
        level: u8,
        start: Bound<&[u8]>,
    ) -> Result<Walked, ReadError> {
        let page = source.page(number)?;
        let fail = |damage| damaged(source, number, damage);
        let node = Node::at_level(&page, level).map_err(fail)?;
        if level == 0 {
            return self.walk_leaf(node, start).map_err(fail);
        }
        if node.count() == 0 {
            return Err(fail(Damage("a branch without children")));
        }
        let first = match start {
            Bound::Unbounded => 0,
            Bound::Included(key) | Bound::Excluded(key) => node.child_slot(key).map_err(fail)?,
        };
        for slot in first..node.count() {
            let child = node.child(slot).map_err(fail)?;
            let start = if slot == first { start } else { Bound::Unbounded };
            let walked = self.walk(source, child, level - 1, start)?;
            if !matches!(walked, Walked::On) {
                return Ok(walked);
            }
        }
        Ok(Walked::On)
    }

    fn walk_leaf(&mut self, node: Node<'_>, start: Bound<&[u8]>) -> Result<Walked, Damage> {
        let first = match start {
            Bound::Unbounded => 0,
            Bound::Included(key) => node.find(key)?.unwrap_or_else(|slot| slot),
            Bound::Excluded(key) => node.find(key)?.map_or_else(|slot| slot, |slot| slot + 1),
        };
        for slot in first..node.count() {
            let cell = node.leaf_cell(slot)?;
            let inside = match self.end {
                Bound::Unbounded => true,
                Bound::Included(end) => cell.key <= end,
                Bound::Excluded(end) => cell.key < end,
            };
            if !inside {
                return Ok(Walked::RangeEnds);
            }
            if self.keys > 0 && (self.keys >= self.most.keys || self.part.pages >= self.most.pages) {
                return Ok(Walked::PartEnds(cell.key.to_vec()));
            }
            self.keys += 1;
            self.part.pages += match Holding::of(self.kind, &cell)?.owned {
                Owned::Nothing => 0,
                Owned::Run(first, length) => {
                    let pages = run_pages(length as usize);
                    self.part.runs.push((first, pages));
                    u64::from(pages)
                }
                Owned::Values(tree) => tree.pages,
            };
        }
        self.part.pages += 1;
        Ok(Walked::On)
    }
}
