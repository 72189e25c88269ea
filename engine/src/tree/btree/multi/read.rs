//! Reading multi-value trees: lookups, and cursors over keys and values.

use std::ops::Range;

use calamus_disk::ids::{PageNumber, TxnId};

use super::payload::{List, Values};
use crate::tree::btree::node::{CellPayload, LeafCell, PageDefect};
use crate::tree::btree::search::find;
use crate::tree::btree::{Cursor, PageRef, PageSource, ReadError, TreeKind, TreeState, damaged};

/// The payload of a key, in its leaf.
pub(super) struct PayloadRef<'a> {
    pub(super) leaf: PageNumber,
    pub(super) page: PageRef<'a>,
    /// The byte range of the payload in the page.
    pub(super) payload: Range<usize>,
}

impl PayloadRef<'_> {
    /// Parses and validates the payload.
    pub(super) fn values<S: PageSource + ?Sized>(
        &self,
        source: &S,
    ) -> Result<Values<'_>, ReadError> {
        Values::parse(&self.page.bytes()[self.payload.clone()])
            .map_err(|damage| damaged(source, self.leaf, damage))
    }

    fn list(&self) -> List<'_> {
        List::of_checked(&self.page.bytes()[self.payload.clone()])
            .expect("checked when the cursor was created")
    }
}

/// Finds a key of a multi-value tree.
pub(super) fn place_of<'a, S: PageSource + ?Sized>(
    source: &'a S,
    tree: &TreeState,
    key: &[u8],
) -> Result<Option<PayloadRef<'a>>, ReadError> {
    tree.kind.require(TreeKind::Multi)?;
    let found = find(source, tree, key, |place, page, cell| match cell.payload {
        CellPayload::Inline(bytes) => {
            let payload = cell.payload_offset..cell.payload_offset + bytes.len();
            Ok(PayloadRef {
                leaf: place.page,
                page: page.clone(),
                payload,
            })
        }
        CellPayload::Overflow(..) => Err(damaged(
            source,
            place.page,
            PageDefect("an overflow run in a multi-value tree"),
        )),
    });
    found?.transpose()
}

/// Checks that an entry in a tree of values has an empty payload.
pub(crate) fn check_bare(cell: &LeafCell<'_>) -> Result<(), PageDefect> {
    if cell.payload == CellPayload::Inline(&[]) {
        Ok(())
    } else {
        Err(PageDefect("more than a value in a tree of values"))
    }
}

/// Whether a key has this value.
pub fn contains<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    key: &[u8],
    value: &[u8],
) -> Result<bool, ReadError> {
    let Some(place) = place_of(source, tree, key)? else {
        return Ok(false);
    };
    match place.values(source)? {
        Values::List(list) => Ok(list.find(value).is_ok()),
        Values::Tree(values) => {
            let found = find(source, &values, value, |place, _, cell| {
                check_bare(cell).map_err(|damage| damaged(source, place.page, damage))
            });
            let Some(checked) = found? else {
                return Ok(false);
            };
            checked?;
            Ok(true)
        }
    }
}

/// The number of values of a key, as recorded in its cell.
pub fn count_values<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    key: &[u8],
) -> Result<u64, ReadError> {
    let Some(place) = place_of(source, tree, key)? else {
        return Ok(0);
    };
    let values = place.values(source)?;
    Ok(values.count())
}

/// A cursor over the keys of a tree of either kind. It moves like a [`Cursor`]. In a multi-value
/// tree, [`Self::values`] returns the values of the current key.
pub struct Keys<'a, S: PageSource + ?Sized> {
    source: &'a S,
    cursor: Cursor<'a, S>,
    kind: TreeKind,
}

impl<'a, S: PageSource + ?Sized> Keys<'a, S> {
    /// Creates an unpositioned cursor.
    #[doc(hidden)]
    #[must_use]
    pub fn new(source: &'a S, tree: TreeState) -> Self {
        let as_plain = TreeState {
            kind: TreeKind::Plain,
            ..tree
        };
        let cursor = Cursor::new(source, as_plain);
        Self {
            source,
            cursor,
            kind: tree.kind,
        }
    }

    /// Moves to the first key, and returns whether it exists.
    pub fn first(&mut self) -> Result<bool, ReadError> {
        self.cursor.first()
    }

    /// Moves to the last key, and returns whether it exists.
    pub fn last(&mut self) -> Result<bool, ReadError> {
        self.cursor.last()
    }

    /// Moves to the first key that is `key` or above, and returns whether it exists.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        self.cursor.seek(key)
    }

    /// Moves to the last key that is `key` or below, and returns whether it exists.
    pub fn seek_back(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        self.cursor.seek_back(key)
    }

    /// Moves to the next key, and returns whether it exists.
    #[expect(
        clippy::should_implement_trait,
        reason = "items borrow from the cursor"
    )]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        self.cursor.next()
    }

    /// Moves to the previous key, and returns whether it exists.
    pub fn previous(&mut self) -> Result<bool, ReadError> {
        self.cursor.previous()
    }

    /// The current key.
    ///
    /// # Panics
    /// If the cursor is not at a key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.cursor.key()
    }

    /// The transaction that last changed the current key.
    ///
    /// # Panics
    /// If the cursor is not at a key.
    #[must_use]
    pub fn version(&self) -> TxnId {
        self.cursor.version()
    }

    /// The values of the current key.
    ///
    /// # Errors
    /// [`ReadError::OtherKind`] if the tree is plain.
    ///
    /// # Panics
    /// If the cursor is not at a key.
    pub fn values(&self) -> Result<ValuesCursor<'a, S>, ReadError> {
        self.kind.require(TreeKind::Multi)?;
        let (leaf, page, payload) = self.cursor.place_in_leaf()?;
        let place = PayloadRef {
            leaf,
            page,
            payload,
        };
        ValuesCursor::at(self.source, place)
    }
}

/// A cursor over the values of one key: `while values.next()? { values.value(); }`. It moves like a
/// [`Cursor`].
pub struct ValuesCursor<'a, S: PageSource + ?Sized> {
    over: ValueSet<'a, S>,
    count: u64,
}

#[expect(
    clippy::large_enum_variant,
    reason = "reading allocates nothing, and a cursor is not copied"
)]
enum ValueSet<'a, S: PageSource + ?Sized> {
    /// The key does not exist.
    Nothing,
    /// Validated when the cursor was created.
    List(PayloadRef<'a>, ListPosition),
    Tree(Cursor<'a, S>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListPosition {
    Unpositioned,
    At(usize),
    BeforeFirst,
    AfterLast,
}

impl<'a, S: PageSource + ?Sized> ValuesCursor<'a, S> {
    /// The values of a key of a multi-value tree.
    #[doc(hidden)]
    pub fn new(source: &'a S, tree: &TreeState, key: &[u8]) -> Result<Self, ReadError> {
        match place_of(source, tree, key)? {
            Some(place) => Self::at(source, place),
            None => Ok(Self::nothing()),
        }
    }

    /// A cursor without values.
    #[must_use]
    pub fn nothing() -> Self {
        Self {
            over: ValueSet::Nothing,
            count: 0,
        }
    }

    pub(super) fn at(source: &'a S, place: PayloadRef<'a>) -> Result<Self, ReadError> {
        let values = place.values(source)?;
        let count = values.count();
        let over = match values {
            Values::List(_) => ValueSet::List(place, ListPosition::Unpositioned),
            Values::Tree(tree) => ValueSet::Tree(Cursor::new(source, tree)),
        };
        Ok(Self { over, count })
    }

    /// The number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Moves with `in_list` or `in_tree`, depending on how the values are stored.
    fn go(
        &mut self,
        in_list: impl FnOnce(&List<'_>, ListPosition) -> ListPosition,
        in_tree: impl FnOnce(&mut Cursor<'a, S>) -> Result<bool, ReadError>,
    ) -> Result<bool, ReadError> {
        match &mut self.over {
            ValueSet::Nothing => Ok(false),
            ValueSet::List(place, position) => {
                *position = in_list(&place.list(), *position);
                Ok(matches!(position, ListPosition::At(_)))
            }
            ValueSet::Tree(cursor) => {
                let found = in_tree(cursor)?;
                if found {
                    cursor.expect_bare()?;
                }
                Ok(found)
            }
        }
    }

    /// Moves to the first value, and returns whether it exists.
    pub fn first(&mut self) -> Result<bool, ReadError> {
        self.go(|_, _| ListPosition::At(0), Cursor::first)
    }

    /// Moves to the last value, and returns whether it exists.
    pub fn last(&mut self) -> Result<bool, ReadError> {
        self.go(|list, _| ListPosition::At(list.count() - 1), Cursor::last)
    }

    /// Moves to the first value that is `value` or above, and returns whether it exists.
    pub fn seek(&mut self, value: &[u8]) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, _| match list.find(value) {
            Ok(slot) => ListPosition::At(slot),
            Err(slot) if slot < list.count() => ListPosition::At(slot),
            Err(_) => ListPosition::AfterLast,
        };
        self.go(in_list, |cursor| cursor.seek(value))
    }

    /// Moves to the last value that is `value` or below, and returns whether it exists.
    pub fn seek_back(&mut self, value: &[u8]) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, _| match list.find(value) {
            Ok(slot) => ListPosition::At(slot),
            Err(0) => ListPosition::BeforeFirst,
            Err(slot) => ListPosition::At(slot - 1),
        };
        self.go(in_list, |cursor| cursor.seek_back(value))
    }

    /// Moves to the next value, and returns whether it exists.
    #[expect(
        clippy::should_implement_trait,
        reason = "items borrow from the cursor"
    )]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, position| match position {
            ListPosition::Unpositioned | ListPosition::BeforeFirst => ListPosition::At(0),
            ListPosition::At(slot) if slot + 1 < list.count() => ListPosition::At(slot + 1),
            ListPosition::At(_) | ListPosition::AfterLast => ListPosition::AfterLast,
        };
        self.go(in_list, Cursor::next)
    }

    /// Moves to the previous value, and returns whether it exists.
    pub fn previous(&mut self) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, position| match position {
            ListPosition::Unpositioned | ListPosition::AfterLast => {
                ListPosition::At(list.count() - 1)
            }
            ListPosition::At(slot) if slot > 0 => ListPosition::At(slot - 1),
            ListPosition::At(_) | ListPosition::BeforeFirst => ListPosition::BeforeFirst,
        };
        self.go(in_list, Cursor::previous)
    }

    /// Whether the cursor is at a value.
    #[must_use]
    pub fn is_at_value(&self) -> bool {
        match &self.over {
            ValueSet::Nothing => false,
            ValueSet::List(_, position) => matches!(position, ListPosition::At(_)),
            ValueSet::Tree(cursor) => cursor.is_at_entry(),
        }
    }

    /// The current value.
    ///
    /// # Panics
    /// If the cursor is not at a value.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        match &self.over {
            ValueSet::List(place, ListPosition::At(slot)) => place.list().value(*slot),
            ValueSet::Tree(cursor) => cursor.key(),
            _ => panic!("the cursor is not at a value"),
        }
    }
}
