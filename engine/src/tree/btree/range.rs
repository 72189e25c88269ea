//! A part of a tree, walked in both directions.
//!
//! Counting the entries of a range without looking at them.
//!
//! Only the leaves at the two ends are searched. A leaf that lies wholly inside is asked how many slots it has, and a
//! branch above such leaves for its children; no cell of a leaf is read. Of a whole tree the
//! state says how many entries there are.
//!
//! How far the first part of a range goes, where the range is to be taken out in parts.
//!
//! A part is bounded by its keys and by the pages that it frees: one key may own a thousand pages. Leaves are read up to the
//! end of the part and no further, so finding the end costs what taking out the part costs, however long the range is.

use std::ops::Bound;

use calamus_disk::ids::{PageNumber, TxnId};

use super::cursor::Standing;
use super::node::{Damage, Node};
use super::overflow::{Holding, Owned, run_pages};
use super::search::checked_height;
use super::{Cursor, PageSource, ReadError, TreeKind, TreeState, Value, damaged};

/// The entries between two bounds. As a cursor it is no iterator, since what it shows is borrowed from it:
/// `while range.next()? { range.key(); range.value(); }`.
///
/// It stands nowhere at first: `next` goes to the first entry of the range then, and `previous` to the last. Where it ran
/// off an end, the way back begins at the entry there.
pub struct Range<'a, S: PageSource + ?Sized> {
    cursor: Cursor<'a, S>,
    start: Bound<Vec<u8>>,
    end: Bound<Vec<u8>>,
    standing: Standing,
}

/// Where the keys that begin with `prefix` end; they begin at the prefix itself.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Bound<Vec<u8>> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return Bound::Unbounded };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Bound::Excluded(end)
}

impl<'a, S: PageSource + ?Sized> Range<'a, S> {
    /// The entries of a tree between two bounds; none if they are the wrong way round.
    #[doc(hidden)]
    #[must_use]
    pub fn new(source: &'a S, tree: TreeState, start: Bound<&[u8]>, end: Bound<&[u8]>) -> Self {
        let (start, end) = (start.map(<[u8]>::to_vec), end.map(<[u8]>::to_vec));
        Self { cursor: Cursor::new(source, tree), start, end, standing: Standing::Nowhere }
    }

    /// The entries of a tree whose keys begin with `prefix`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_prefix(source: &'a S, tree: TreeState, prefix: &[u8]) -> Self {
        let (start, end) = (Bound::Included(prefix.to_vec()), prefix_end(prefix));
        Self { cursor: Cursor::new(source, tree), start, end, standing: Standing::Nowhere }
    }

    /// Goes to the first entry of the range. `false` if there is none.
    pub fn first(&mut self) -> Result<bool, ReadError> {
        self.standing = Standing::Nowhere;
        let there = match &self.start {
            Bound::Unbounded => self.cursor.first()?,
            Bound::Included(key) => self.cursor.seek(key)?,
            Bound::Excluded(key) => self.cursor.seek(key)? && (self.cursor.key() != key || self.cursor.next()?),
        };
        Ok(self.stand(there && self.is_before_end(), Standing::BehindLast))
    }

    /// Goes to the last entry of the range. `false` if there is none.
    pub fn last(&mut self) -> Result<bool, ReadError> {
        self.standing = Standing::Nowhere;
        let there = match &self.end {
            Bound::Unbounded => self.cursor.last()?,
            Bound::Included(key) => self.cursor.seek_back(key)?,
            Bound::Excluded(key) => {
                self.cursor.seek_back(key)? && (self.cursor.key() != key || self.cursor.previous()?)
            }
        };
        Ok(self.stand(there && self.is_behind_start(), Standing::BeforeFirst))
    }

    /// Goes to the next entry. `false` if there is none.
    #[expect(clippy::should_implement_trait, reason = "a range is no iterator: what it shows is borrowed from it")]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        match self.standing {
            Standing::Nowhere | Standing::BeforeFirst => self.first(),
            Standing::BehindLast => Ok(false),
            Standing::AtEntry => {
                self.standing = Standing::Nowhere;
                let there = self.cursor.next()?;
                Ok(self.stand(there && self.is_before_end(), Standing::BehindLast))
            }
        }
    }

    /// Goes to the entry before. `false` if there is none.
    pub fn previous(&mut self) -> Result<bool, ReadError> {
        match self.standing {
            Standing::Nowhere | Standing::BehindLast => self.last(),
            Standing::BeforeFirst => Ok(false),
            Standing::AtEntry => {
                self.standing = Standing::Nowhere;
                let there = self.cursor.previous()?;
                Ok(self.stand(there && self.is_behind_start(), Standing::BeforeFirst))
            }
        }
    }

    fn stand(&mut self, inside: bool, otherwise: Standing) -> bool {
        self.standing = if inside { Standing::AtEntry } else { otherwise };
        inside
    }

    fn is_before_end(&self) -> bool {
        match &self.end {
            Bound::Unbounded => true,
            Bound::Included(key) => self.cursor.key() <= key.as_slice(),
            Bound::Excluded(key) => self.cursor.key() < key.as_slice(),
        }
    }

    fn is_behind_start(&self) -> bool {
        match &self.start {
            Bound::Unbounded => true,
            Bound::Included(key) => self.cursor.key() >= key.as_slice(),
            Bound::Excluded(key) => self.cursor.key() > key.as_slice(),
        }
    }

    fn current(&self) -> &Cursor<'a, S> {
        assert!(self.standing == Standing::AtEntry, "the range stands at no entry");
        &self.cursor
    }

    /// The current key.
    ///
    /// # Panics
    /// When it stands at no entry.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.current().key()
    }

    /// The current value.
    ///
    /// # Panics
    /// When it stands at no entry.
    #[must_use]
    pub fn value(&self) -> Value<'_> {
        self.current().value()
    }

    /// The transaction that wrote the current entry.
    ///
    /// # Panics
    /// When it stands at no entry.
    #[must_use]
    pub fn version(&self) -> TxnId {
        self.current().version()
    }
}

/// How many entries lie between two bounds; none where they are the wrong way round.
pub fn count_range<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    start: Bound<&[u8]>,
    end: Bound<&[u8]>,
) -> Result<u64, ReadError> {
    let Some(root) = tree.root else { return Ok(0) };
    let level = checked_height(source, root, tree)? - 1;
    let below_start = match start {
        Bound::Unbounded => None,
        Bound::Included(key) => Some(Edge { key, behind: false }),
        Bound::Excluded(key) => Some(Edge { key, behind: true }),
    };
    let below_end = match end {
        Bound::Unbounded => None,
        Bound::Included(key) => Some(Edge { key, behind: true }),
        Bound::Excluded(key) => Some(Edge { key, behind: false }),
    };
    match (below_start, below_end) {
        (None, None) => Ok(tree.entries),
        (Some(from), Some(to)) if (from.key, from.behind) >= (to.key, to.behind) => Ok(0),
        (from, to) => count(source, root, level, from, to),
    }
}

/// A place between entries: before those of `key`, or behind.
#[derive(Clone, Copy)]
struct Edge<'k> {
    key: &'k [u8],
    behind: bool,
}

/// The entries of a subtree between two edges.
fn count<S: PageSource + ?Sized>(
    source: &S,
    number: PageNumber,
    level: u8,
    from: Option<Edge<'_>>,
    to: Option<Edge<'_>>,
) -> Result<u64, ReadError> {
    let page = source.page(number)?;
    let fail = |damage| damaged(source, number, damage);
    let node = Node::at_level(&page, level).map_err(fail)?;
    if level == 0 {
        let place = |edge: Edge<'_>| {
            Ok(match node.find(edge.key)? {
                Ok(slot) => slot + usize::from(edge.behind),
                Err(slot) => slot,
            })
        };
        let first = from.map_or(Ok(0), place).map_err(fail)?;
        let last = to.map_or(Ok(node.count()), place).map_err(fail)?;
        return Ok(last.saturating_sub(first) as u64);
    }
    if node.count() == 0 {
        return Err(fail(Damage("a branch without children")));
    }
    let child_of = |edge: Edge<'_>| node.child_slot(edge.key);
    let first = from.map_or(Ok(0), child_of).map_err(fail)?;
    let last = to.map_or(Ok(node.count() - 1), child_of).map_err(fail)?;
    let mut entries = 0;
    for slot in first..=last {
        let child = node.child(slot).map_err(fail)?;
        let from = from.filter(|_| slot == first);
        let to = to.filter(|_| slot == last);
        entries += count(source, child, level - 1, from, to)?;
    }
    Ok(entries)
}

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
