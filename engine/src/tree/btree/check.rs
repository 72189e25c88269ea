//! Verifying every page, key bound and count of a tree.

use calamus_disk::error::StorageError;
use calamus_disk::ids::{PageNumber, TxnId};

use super::multi::check_bare;
use super::multi::payload::{Values, list_fits};
use super::node::{CellPayload, LEAF, LeafCell, Node, PageDefect, head_of, overflows};
use super::overflow::run_pages;
use super::{MAX_HEIGHT, MAX_KEY_BYTES, PageRef, PageSource, ReadError, TreeKind, TreeState};
use crate::tree::page::{PAGE_BYTES, PAGE_HEADER_BYTES, Page, PageKind};

/// Receives the findings of a check.
pub(crate) trait TreeVisitor {
    /// Reports a run of pages as part of the tree. If the visitor returns `false`, the check skips
    /// the run.
    fn reach(&mut self, first: PageNumber, count: u32) -> bool;
    /// Reports an entry. `value` is set for inline values of a plain tree.
    fn entry(&mut self, page: PageNumber, key: &[u8], version: TxnId, value: Option<&[u8]>);
    /// Reports an entry of a tree of values.
    fn value(&mut self, page: PageNumber, version: TxnId);
    /// Reports a defect in a page.
    fn problem(&mut self, page: PageNumber, what: String);
}

/// What the leaves of a tree hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    /// The entries of a named tree.
    Entries(TreeKind),
    /// The values of one key.
    Values,
}
/// Why the check of a page stopped.
enum CheckStop {
    /// The page is damaged. The check continues with the next page.
    Damaged(PageDefect),
    /// A read failed, which ends the check.
    Failed(ReadError),
}

impl From<PageDefect> for CheckStop {
    fn from(damage: PageDefect) -> Self {
        Self::Damaged(damage)
    }
}

struct TreeCheck<'c, 'v, S: ?Sized, V: ?Sized> {
    source: &'c S,
    visitor: &'v mut V,
    content: Content,
    height: u8,
    entries: u64,
    values: u64,
    pages: u64,
}

/// Checks a tree. Damage is reported to the visitor. Only other failures, such as I/O errors, are
/// returned.
pub(crate) fn check_tree<S: PageSource + ?Sized, V: TreeVisitor + ?Sized>(
    source: &S,
    tree: &TreeState,
    visitor: &mut V,
) -> Result<(), ReadError> {
    let Some(root) = tree.root else {
        if *tree != TreeState::empty(tree.kind) {
            visitor.problem(
                PageNumber(0),
                "a tree without a root, yet not empty".to_owned(),
            );
        }
        return Ok(());
    };
    walk(source, tree, root, Content::Entries(tree.kind), visitor)?;
    Ok(())
}

/// Checks a non-empty tree and returns the number of pages found.
fn walk<S: PageSource + ?Sized, V: TreeVisitor + ?Sized>(
    source: &S,
    tree: &TreeState,
    root: PageNumber,
    content: Content,
    visitor: &mut V,
) -> Result<u64, ReadError> {
    if !(1..=MAX_HEIGHT).contains(&usize::from(tree.height)) {
        visitor.problem(root, format!("a tree of height {}", tree.height));
        return Ok(0);
    }
    let mut check = TreeCheck {
        source,
        visitor,
        content,
        height: tree.height,
        entries: 0,
        values: 0,
        pages: 0,
    };
    check.subtree(root, tree.height - 1, None, None)?;
    let entries = check.entries;
    let values = check.values;
    let pages = check.pages;
    if (entries, pages) != (tree.entries, tree.pages) {
        let counted = format!("{entries} entries in {pages} pages");
        visitor.problem(
            root,
            format!(
                "the tree has {counted}, not {} in {} as it says",
                tree.entries, tree.pages
            ),
        );
    }
    if values != tree.values {
        visitor.problem(
            root,
            format!(
                "the tree has {values} values, not {} as it says",
                tree.values
            ),
        );
    }
    Ok(pages)
}

impl<'c, S: PageSource + ?Sized, V: TreeVisitor + ?Sized> TreeCheck<'c, '_, S, V> {
    /// Counts a run and reads its first page. Returns `None` if the run is rejected or the page is
    /// damaged.
    fn reach(&mut self, first: PageNumber, count: u32) -> Result<Option<PageRef<'c>>, ReadError> {
        self.pages += u64::from(count);
        if !self.visitor.reach(first, count) {
            return Ok(None);
        }
        self.read(first)
    }

    fn read(&mut self, number: PageNumber) -> Result<Option<PageRef<'c>>, ReadError> {
        match self.source.page(number) {
            Ok(page) => Ok(Some(page)),
            Err(ReadError::Storage(
                StorageError::Corrupted { what, .. } | StorageError::DamagedPage { what, .. },
            )) => {
                self.visitor.problem(number, what);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Checks a subtree, whose keys must lie in `lower..upper`.
    fn subtree(
        &mut self,
        number: PageNumber,
        level: u8,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
    ) -> Result<(), ReadError> {
        match self.page(number, level, lower, upper) {
            Ok(()) => {}
            Err(CheckStop::Damaged(damage)) => self.visitor.problem(number, damage.0.to_owned()),
            Err(CheckStop::Failed(error)) => return Err(error),
        }
        Ok(())
    }

    fn page(
        &mut self,
        number: PageNumber,
        level: u8,
        lower: Option<&[u8]>,
        upper: Option<&[u8]>,
    ) -> Result<(), CheckStop> {
        let Some(page) = self.reach(number, 1).map_err(CheckStop::Failed)? else {
            return Ok(());
        };
        let node = Node::at_level(&page, level)?;
        check_layout(&page, &node)?;
        check_keys(&node, lower, upper)?;
        if node.count() == 0 {
            return Err(PageDefect("a page without cells").into());
        }
        if level == LEAF {
            for slot in 0..node.count() {
                self.entry(number, &node.leaf_cell(slot)?)?;
            }
            return Ok(());
        }
        if level + 1 == self.height && node.count() == 1 {
            return Err(PageDefect("a root with only one child").into());
        }
        for slot in 0..node.count() {
            let low = if slot == 0 {
                lower
            } else {
                Some(node.key(slot)?)
            };
            let high = if slot + 1 == node.count() {
                upper
            } else {
                Some(node.key(slot + 1)?)
            };
            self.subtree(node.child(slot)?, level - 1, low, high)
                .map_err(CheckStop::Failed)?;
        }
        Ok(())
    }

    fn entry(&mut self, number: PageNumber, cell: &LeafCell<'_>) -> Result<(), CheckStop> {
        self.entries += 1;
        match self.content {
            Content::Entries(TreeKind::Plain) => self.plain_entry(number, cell),
            Content::Entries(TreeKind::Multi) => self.multi_entry(number, cell),
            Content::Values => {
                self.visitor.value(number, cell.version);
                Ok(check_bare(cell)?)
            }
        }
    }

    fn plain_entry(&mut self, number: PageNumber, cell: &LeafCell<'_>) -> Result<(), CheckStop> {
        let (value, bytes) = match cell.payload {
            CellPayload::Inline(value) => (Some(value), value.len()),
            CellPayload::Overflow(_, length) => (None, length as usize),
        };
        if overflows(cell.key.len(), bytes) != value.is_none() {
            return Err(PageDefect("a value in the wrong place for its length").into());
        }
        self.visitor.entry(number, cell.key, cell.version, value);
        if let CellPayload::Overflow(first, length) = cell.payload {
            self.run(first, run_pages(length as usize))
                .map_err(CheckStop::Failed)?;
        }
        Ok(())
    }

    fn multi_entry(&mut self, number: PageNumber, cell: &LeafCell<'_>) -> Result<(), CheckStop> {
        let values = cell.multi_values()?;
        if let (Values::List(_), CellPayload::Inline(list)) = (values, cell.payload)
            && !list_fits(cell.key.len(), list.len())
        {
            return Err(PageDefect("a list of values in the wrong place for its length").into());
        }
        self.values = self.values.saturating_add(values.count());
        self.visitor.entry(number, cell.key, cell.version, None);
        if let Values::Tree(tree) = &values {
            let root = tree.root.expect("a tree of values has a root");
            self.pages += walk(self.source, tree, root, Content::Values, self.visitor)
                .map_err(CheckStop::Failed)?;
        }
        Ok(())
    }

    fn run(&mut self, first: PageNumber, count: u32) -> Result<(), ReadError> {
        let mut page = self.reach(first, count)?;
        for index in 0..count {
            let Some(current) = page else { return Ok(()) };
            let number = PageNumber(first.0 + index);
            if current.kind() != Some(PageKind::Overflow) {
                self.visitor
                    .problem(number, "expected an overflow page".to_owned());
            }
            let reserved = &current.bytes()[9..PAGE_HEADER_BYTES];
            if reserved.iter().any(|byte| *byte != 0) {
                self.visitor.problem(
                    number,
                    "an overflow page with non-zero reserved header bytes".to_owned(),
                );
            }
            page = if index + 1 < count {
                self.read(number.next())?
            } else {
                None
            };
        }
        Ok(())
    }
}

/// Checks that cells do not overlap, and that the header accounts for all bytes.
fn check_layout(page: &Page, node: &Node<'_>) -> Result<(), PageDefect> {
    if page.bytes()[9] != 0 {
        return Err(PageDefect("unknown flags"));
    }
    let mut cells = (0..node.count())
        .map(|slot| Ok((node.offset(slot)?, node.cell_bytes(slot)?)))
        .collect::<Result<Vec<_>, PageDefect>>()?;
    cells.sort_unstable();
    let mut previous_end = 0;
    for &(offset, bytes) in &cells {
        if offset < previous_end {
            return Err(PageDefect("cells overlap"));
        }
        previous_end = offset + bytes;
    }

    let live: usize = cells.iter().map(|(_, bytes)| bytes).sum();
    if PAGE_BYTES - node.cells_start() != live + node.dead_bytes() {
        return Err(PageDefect("a wrong count of dead bytes"));
    }
    Ok(())
}

fn check_keys(
    node: &Node<'_>,
    lower: Option<&[u8]>,
    upper: Option<&[u8]>,
) -> Result<(), PageDefect> {
    let mut previous: Option<&[u8]> = None;
    for slot in 0..node.count() {
        let key = node.key(slot)?;
        if node.head(slot) != head_of(key) {
            return Err(PageDefect("a slot whose head is not that of its key"));
        }
        if slot == 0 && !node.is_leaf() {
            if !key.is_empty() {
                return Err(PageDefect("the first child of a branch has a key"));
            }
            continue;
        }
        if key.is_empty() || key.len() > MAX_KEY_BYTES {
            return Err(PageDefect("a key of invalid length"));
        }
        if previous.is_some_and(|previous| previous >= key) {
            return Err(PageDefect("keys out of order"));
        }
        let is_below = lower.is_some_and(|lower| key < lower);
        let is_above = upper.is_some_and(|upper| key >= upper);
        if is_below || is_above {
            return Err(PageDefect(
                "a key outside the bounds that the branch above sets",
            ));
        }
        previous = Some(key);
    }
    Ok(())
}
