//! Walks a tree and skips its damaged pages.
//!
//! A page is a *hole* if it is unreadable, has the wrong kind, was already visited, or has keys
//! outside its bounds. The walk records each hole with the key range that its parents define. In a
//! multi-value tree, it walks each key's tree of values in the same way.

use calamus_disk::ids::PageNumber;

use crate::offline::verify::{PageNumberSet, page_damage};
use crate::tree::btree::multi::check_bare;
use crate::tree::btree::multi::payload::Values;
use crate::tree::btree::node::{CellPayload, LeafCell, Node, PageDefect};
use crate::tree::btree::overflow::{run_page, run_pages};
use crate::tree::btree::{MAX_HEIGHT, PageRef, PageSource, TreeKind, TreeState};
use crate::tree::page::{PAGE_HEADER_BYTES, PageKind};

use super::copy::{Copier, FoundItem};
use super::owner::{Hole, Owner};
use super::{Lost, SalvageError, SalvageReport};

type Sink<'f> = &'f mut dyn FnMut(FoundItem<'_>) -> Result<(), SalvageError>;

/// The key bounds of a subtree.
#[derive(Clone, Copy)]
struct KeyWindow<'k> {
    from: Option<&'k [u8]>,
    to: Option<&'k [u8]>,
}

const UNBOUNDED: KeyWindow<'static> = KeyWindow {
    from: None,
    to: None,
};

pub(super) struct SalvageWalk<'s, S: ?Sized> {
    pub source: &'s S,
    pub page_count: u32,
    /// The pages that belong to a walked tree.
    reached: PageNumberSet,
    pub holes: Vec<Hole>,
}

impl<'s, S: PageSource + ?Sized> SalvageWalk<'s, S> {
    pub fn new(source: &'s S, page_count: u32) -> Self {
        Self {
            source,
            page_count,
            reached: PageNumberSet::new(page_count),
            holes: Vec::new(),
        }
    }

    pub fn has_reached(&self, number: PageNumber) -> bool {
        self.reached.contains(number)
    }

    fn reach(&mut self, number: PageNumber) {
        if number.0 < self.page_count {
            self.reached.insert(number);
        }
    }

    /// Returns the readable entries of the tree of trees.
    pub fn names(
        &mut self,
        trees: &TreeState,
        report: &mut SalvageReport,
    ) -> Result<Vec<(String, TreeState)>, SalvageError> {
        let mut valid = Vec::new();
        let mut invalid = Vec::new();
        let sink = &mut |found: FoundItem<'_>| {
            let FoundItem::Entry(page, name, state, _) = found else {
                unreachable!("the tree of trees is a plain tree")
            };
            match (String::from_utf8(name.to_vec()), TreeState::decode(state)) {
                (Ok(name), Some(state)) => valid.push((name, state)),
                _ => invalid.push((page, String::from_utf8_lossy(name).into_owned())),
            }
            Ok(())
        };
        let owner = Owner {
            tree: None,
            kind: TreeKind::Plain,
            key: None,
        };
        let mut walk = SubtreeWalk {
            walk: self,
            report,
            sink,
        };
        walk.whole_tree(owner, trees)?;

        for (page, name) in invalid {
            self.holes.push(Hole::all_names());
            report.lose(Some(&name), Some(page), "the state of the tree is invalid");
        }
        Ok(valid)
    }

    /// Copies the readable entries of a tree.
    pub fn tree(
        &mut self,
        name: &str,
        tree: &TreeState,
        copy: &mut Copier,
        report: &mut SalvageReport,
    ) -> Result<(), SalvageError> {
        let owner = Owner {
            tree: Some(name),
            kind: tree.kind,
            key: None,
        };
        let sink = &mut |found: FoundItem<'_>| copy.take(name, found);
        let mut walk = SubtreeWalk {
            walk: self,
            report,
            sink,
        };
        walk.whole_tree(owner, tree)
    }

    /// Copies the readable entries of an orphaned subtree into the tree of `owner`.
    pub fn orphan(
        &mut self,
        owner: Owner<'_>,
        (number, level): (PageNumber, u8),
        copy: &mut Copier,
        report: &mut SalvageReport,
    ) -> Result<(), SalvageError> {
        let name = owner.tree.expect("a tree to copy into");
        let sink = &mut |found: FoundItem<'_>| copy.take(name, found);
        let mut walk = SubtreeWalk {
            walk: self,
            report,
            sink,
        };
        walk.subtree(owner, number, level, UNBOUNDED)
    }
}

/// A walk through one tree, or a part of one.
struct SubtreeWalk<'t, 's, S: ?Sized> {
    walk: &'t mut SalvageWalk<'s, S>,
    report: &'t mut SalvageReport,
    sink: Sink<'t>,
}

impl<S: PageSource + ?Sized> SubtreeWalk<'_, '_, S> {
    fn whole_tree(&mut self, owner: Owner<'_>, tree: &TreeState) -> Result<(), SalvageError> {
        let Some(root) = tree.root else { return Ok(()) };
        if !(1..=MAX_HEIGHT).contains(&usize::from(tree.height)) {
            self.report.lose(
                owner.tree,
                Some(root),
                format!("a tree of height {}", tree.height),
            );
            return Ok(());
        }
        self.subtree(owner, root, tree.height - 1, UNBOUNDED)
    }

    fn hole(
        &mut self,
        owner: Owner<'_>,
        (number, level): (PageNumber, u8),
        bounds: KeyWindow<'_>,
        reason: String,
    ) {
        let reason = if owner.tree.is_none() {
            format!("names of trees: {reason}")
        } else {
            reason
        };
        let Lost {
            tree,
            key,
            from,
            to,
            ..
        } = self.lose(owner, bounds, number, reason).clone();
        self.walk.holes.push(Hole {
            tree,
            kind: owner.kind,
            key,
            level,
            from,
            to,
        });
    }

    /// Reports the keys within `bounds` as lost.
    fn lose(
        &mut self,
        owner: Owner<'_>,
        bounds: KeyWindow<'_>,
        page: PageNumber,
        reason: String,
    ) -> &Lost {
        self.report.lost.push_mut(Lost {
            tree: owner.tree.map(str::to_owned),
            key: owner.key.map(<[u8]>::to_vec),
            from: bounds.from.map(<[u8]>::to_vec),
            to: bounds.to.map(<[u8]>::to_vec),
            page: Some(page),
            reason,
        })
    }

    fn subtree(
        &mut self,
        owner: Owner<'_>,
        number: PageNumber,
        level: u8,
        bounds: KeyWindow<'_>,
    ) -> Result<(), SalvageError> {
        let here = (number, level);
        if number.0 < self.walk.page_count && self.walk.has_reached(number) {
            self.hole(
                owner,
                here,
                bounds,
                format!("page {number} belongs to more than one place"),
            );
            return Ok(());
        }
        let page = match read(self.walk.source, number)? {
            Ok(page) => page,
            Err(reason) => {
                self.walk.reach(number);
                self.hole(owner, here, bounds, reason);
                return Ok(());
            }
        };
        let checked = Node::at_level(&page, level).and_then(|node| {
            keys_fit(&node, bounds)?;
            if level == 0 {
                owner.check_leaf(&node)?;
            }
            Ok(node)
        });
        let node = match checked {
            Ok(node) => node,
            Err(damage) => {
                // Leave the page unreached: it may belong to another tree.
                self.hole(owner, here, bounds, format!("page {number}: {}", damage.0));
                return Ok(());
            }
        };
        self.walk.reach(number);

        for slot in 0..node.count() {
            let result = if level == 0 {
                self.entry(owner, number, &node, slot)?
            } else {
                self.child(owner, &node, slot, level, bounds)?
            };
            if let Err(damage) = result {
                let key = if level == 0 {
                    node.key(slot).ok()
                } else {
                    None
                };
                let bounds = KeyWindow { from: key, to: key };
                let reason = format!("page {number}, slot {slot}: {}", damage.0);
                if level == 0 && owner.kind == TreeKind::Multi && owner.key.is_none() {
                    // The cell may have referred to a tree of values.
                    self.hole(owner, here, bounds, reason);
                } else {
                    self.lose(owner, bounds, number, reason);
                }
            }
        }
        Ok(())
    }

    fn child(
        &mut self,
        owner: Owner<'_>,
        node: &Node<'_>,
        slot: usize,
        level: u8,
        bounds: KeyWindow<'_>,
    ) -> Result<Result<(), PageDefect>, SalvageError> {
        let place = || {
            let from = if slot == 0 {
                bounds.from
            } else {
                Some(node.key(slot)?)
            };
            let to = if slot + 1 == node.count() {
                bounds.to
            } else {
                Some(node.key(slot + 1)?)
            };
            Ok((node.child(slot)?, KeyWindow { from, to }))
        };
        match place() {
            Ok((child, bounds)) => self.subtree(owner, child, level - 1, bounds).map(Ok),
            Err(damage) => Ok(Err(damage)),
        }
    }

    fn entry(
        &mut self,
        owner: Owner<'_>,
        number: PageNumber,
        node: &Node<'_>,
        slot: usize,
    ) -> Result<Result<(), PageDefect>, SalvageError> {
        let cell = match node.leaf_cell(slot) {
            Ok(cell) => cell,
            Err(damage) => return Ok(Err(damage)),
        };
        match (owner.key, owner.kind) {
            (Some(key), _) => match check_bare(&cell) {
                Ok(()) => (self.sink)(FoundItem::Value(key, cell.key)).map(Ok),
                Err(damage) => Ok(Err(damage)),
            },
            (None, TreeKind::Plain) => self.plain_entry(owner, number, &cell).map(Ok),
            (None, TreeKind::Multi) => match cell.multi_values() {
                Ok(values) => self.values(owner, cell.key, values).map(Ok),
                Err(damage) => Ok(Err(damage)),
            },
        }
    }

    fn plain_entry(
        &mut self,
        owner: Owner<'_>,
        number: PageNumber,
        cell: &LeafCell<'_>,
    ) -> Result<(), SalvageError> {
        let (first, length) = match cell.payload {
            CellPayload::Inline(value) => {
                return (self.sink)(FoundItem::Entry(number, cell.key, value, cell.version));
            }
            CellPayload::Overflow(first, length) => (first, length as usize),
        };
        match self.long_value(first, length)? {
            Ok(value) => (self.sink)(FoundItem::Entry(number, cell.key, &value, cell.version)),
            Err((page, reason)) => {
                let key = Some(cell.key);
                self.lose(owner, KeyWindow { from: key, to: key }, page, reason);
                Ok(())
            }
        }
    }

    /// Copies the readable values of a key.
    fn values(
        &mut self,
        owner: Owner<'_>,
        key: &[u8],
        values: Values<'_>,
    ) -> Result<(), SalvageError> {
        match values {
            Values::List(list) => {
                for value in list.iter() {
                    (self.sink)(FoundItem::Value(key, value))?;
                }
                Ok(())
            }
            Values::Tree(tree) => {
                let owner = Owner {
                    key: Some(key),
                    ..owner
                };
                self.whole_tree(owner, &tree)
            }
        }
    }

    /// Reads a value from a run of pages, or returns the run's first damaged page.
    fn long_value(
        &mut self,
        first: PageNumber,
        length: usize,
    ) -> Result<Result<Vec<u8>, (PageNumber, String)>, SalvageError> {
        let mut value = Vec::with_capacity(length);
        let mut lost = None;
        for index in 0..run_pages(length) {
            let number = PageNumber(first.0.saturating_add(index));
            self.walk.reach(number);
            match run_page(self.walk.source, first, index) {
                Ok(page) => value.extend_from_slice(&page.bytes()[PAGE_HEADER_BYTES..]),
                Err(error) => {
                    let what = page_damage(error)?;
                    lost.get_or_insert((number, what));
                }
            }
        }
        if let Some(lost) = lost {
            return Ok(Err(lost));
        }
        value.truncate(length);
        Ok(Ok(value))
    }
}

/// Checks that a page's keys are in order and within `bounds`. If not, the page is stale or belongs
/// to another tree.
fn keys_fit(node: &Node<'_>, bounds: KeyWindow<'_>) -> Result<(), PageDefect> {
    let mut previous: Option<&[u8]> = None;
    for slot in usize::from(!node.is_leaf())..node.count() {
        // The walk reports an unreadable cell when it reaches it.
        let Ok(key) = node.key(slot) else { continue };
        if previous.is_some_and(|previous| previous >= key) {
            return Err(PageDefect("keys out of order"));
        }
        if bounds.from.is_some_and(|from| key < from) || bounds.to.is_some_and(|to| key >= to) {
            return Err(PageDefect("a key outside the bounds of the parent branch"));
        }
        previous = Some(key);
    }
    Ok(())
}

/// Reads a page. The inner error describes its damage.
pub(super) fn read<S: PageSource + ?Sized>(
    source: &S,
    number: PageNumber,
) -> Result<Result<PageRef<'_>, String>, SalvageError> {
    match source.page(number) {
        Ok(page) if page.kind() == Some(PageKind::Free) => {
            Ok(Err(format!("page {number} is free")))
        }
        Ok(page) => Ok(Ok(page)),
        Err(error) => Ok(Err(page_damage(error)?)),
    }
}
