//! Looking for a value, and counting them.
//!
//! Walking over the keys of a tree of either kind.
//!
//! Walking over the values of one key, in both directions.

use std::ops::Range;

use calamus_disk::ids::{PageNumber, TxnId};

use super::payload::{List, Values};
use crate::tree::btree::node::{Damage, LeafCell, Payload};
use crate::tree::btree::search::find;
use crate::tree::btree::{Cursor, PageRef, PageSource, ReadError, TreeKind, TreeState, damaged};

/// The values of a key, where they stand.
pub(super) struct Place<'a> {
    pub(super) leaf: PageNumber,
    pub(super) page: PageRef<'a>,
    /// Where the payload is in the page.
    pub(super) payload: Range<usize>,
}

impl Place<'_> {
    /// The values, checked.
    pub(super) fn values<S: PageSource + ?Sized>(&self, source: &S) -> Result<Values<'_>, ReadError> {
        Values::parse(&self.page.bytes()[self.payload.clone()]).map_err(|damage| damaged(source, self.leaf, damage))
    }
}

/// Finds a key of a multi-value tree.
pub(super) fn place_of<'a, S: PageSource + ?Sized>(
    source: &'a S,
    tree: &TreeState,
    key: &[u8],
) -> Result<Option<Place<'a>>, ReadError> {
    if tree.kind != TreeKind::Multi {
        return Err(ReadError::OtherKind(tree.kind));
    }
    let found = find(source, tree, key, |place, page, cell| match cell.payload {
        Payload::Inline(bytes) => {
            let payload = cell.payload_offset..cell.payload_offset + bytes.len();
            Ok(Place { leaf: place.page, page: page.clone(), payload })
        }
        Payload::Overflow(..) => Err(damaged(source, place.page, Damage("an overflow run in a multi-value tree"))),
    });
    found?.transpose()
}

/// An entry of a tree of values has nothing but its key.
pub(crate) fn check_bare(cell: &LeafCell<'_>) -> Result<(), Damage> {
    if cell.payload == Payload::Inline(&[]) { Ok(()) } else { Err(Damage("more than a value in a tree of values")) }
}

/// Whether a value stands under a key.
pub fn contains<S: PageSource + ?Sized>(
    source: &S,
    tree: &TreeState,
    key: &[u8],
    value: &[u8],
) -> Result<bool, ReadError> {
    let Some(place) = place_of(source, tree, key)? else { return Ok(false) };
    match place.values(source)? {
        Values::List(list) => Ok(list.find(value).is_ok()),
        Values::Tree(values) => {
            let found = find(source, &values, value, |place, _, cell| {
                check_bare(cell).map_err(|damage| damaged(source, place.page, damage))
            });
            Ok(found?.transpose()?.is_some())
        }
    }
}

/// How many values stand under a key, by what its cell says.
pub fn count_values<S: PageSource + ?Sized>(source: &S, tree: &TreeState, key: &[u8]) -> Result<u64, ReadError> {
    match place_of(source, tree, key)? {
        Some(place) => Ok(place.values(source)?.count()),
        None => Ok(0),
    }
}

/// A place among the keys of a tree. It moves as a [`Cursor`] does, and shows no value itself: in a multi-value tree,
/// [`Self::values`] walks over those of the current key.
pub struct Keys<'a, S: PageSource + ?Sized> {
    source: &'a S,
    cursor: Cursor<'a, S>,
    kind: TreeKind,
}

impl<'a, S: PageSource + ?Sized> Keys<'a, S> {
    /// The keys of `tree`, standing nowhere.
    #[doc(hidden)]
    #[must_use]
    pub fn new(source: &'a S, tree: TreeState) -> Self {
        let cursor = Cursor::new(source, TreeState { kind: TreeKind::Plain, ..tree });
        Self { source, cursor, kind: tree.kind }
    }

    /// Goes to the first key. `false` if there is none.
    pub fn first(&mut self) -> Result<bool, ReadError> {
        self.cursor.first()
    }

    /// Goes to the last key. `false` if there is none.
    pub fn last(&mut self) -> Result<bool, ReadError> {
        self.cursor.last()
    }

    /// Goes to the first key that is `key` or above. `false` if there is none.
    pub fn seek(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        self.cursor.seek(key)
    }

    /// Goes to the last key that is `key` or below. `false` if there is none.
    pub fn seek_back(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        self.cursor.seek_back(key)
    }

    /// Goes to the next key. `false` if there is none.
    #[expect(clippy::should_implement_trait, reason = "a cursor is no iterator: what it shows is borrowed from it")]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        self.cursor.next()
    }

    /// Goes to the key before. `false` if there is none.
    pub fn previous(&mut self) -> Result<bool, ReadError> {
        self.cursor.previous()
    }

    /// The current key.
    ///
    /// # Panics
    /// When it stands at no key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.cursor.key()
    }

    /// The transaction that last changed what stands under the current key.
    ///
    /// # Panics
    /// When it stands at no key.
    #[must_use]
    pub fn version(&self) -> TxnId {
        self.cursor.version()
    }

    /// The values of the current key.
    ///
    /// # Errors
    /// [`ReadError::OtherKind`] if the tree is a plain one.
    ///
    /// # Panics
    /// When it stands at no key.
    pub fn values(&self) -> Result<ValuesCursor<'a, S>, ReadError> {
        if self.kind != TreeKind::Multi {
            return Err(ReadError::OtherKind(self.kind));
        }
        let (leaf, page, payload) = self.cursor.place_in_leaf()?;
        ValuesCursor::at(self.source, Place { leaf, page, payload })
    }
}

/// A place among the values of a key, as its source shows them. As a cursor it is no iterator, since what it shows is
/// borrowed from it: `while values.next()? { values.value(); }`.
///
/// It stands nowhere at first: `next` goes to the first value then, and `previous` to the last. Where it ran off an end, it
/// comes back to the value at that end when it is turned round. After an error it stands nowhere.
pub struct ValuesCursor<'a, S: PageSource + ?Sized> {
    over: Over<'a, S>,
    count: u64,
}

#[expect(clippy::large_enum_variant, reason = "reading allocates nothing, and a cursor is not copied")]
enum Over<'a, S: PageSource + ?Sized> {
    /// The key is not there.
    Nothing,
    /// Checked as a whole when the cursor was made.
    List(Place<'a>, Standing),
    Tree(Cursor<'a, S>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Nowhere,
    At(usize),
    BeforeFirst,
    BehindLast,
}

impl Place<'_> {
    fn list(&self) -> List<'_> {
        List::of_checked(&self.page.bytes()[self.payload.clone()]).expect("checked when the cursor was made")
    }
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

    /// Over no values at all.
    #[must_use]
    pub fn nothing() -> Self {
        Self { over: Over::Nothing, count: 0 }
    }

    pub(super) fn at(source: &'a S, place: Place<'a>) -> Result<Self, ReadError> {
        let (count, tree) = match place.values(source)? {
            Values::List(list) => (list.count() as u64, None),
            Values::Tree(tree) => (tree.entries, Some(tree)),
        };
        let over = match tree {
            None => Over::List(place, Standing::Nowhere),
            Some(tree) => Over::Tree(Cursor::new(source, tree)),
        };
        Ok(Self { over, count })
    }

    /// How many values there are.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Moves within a list as `in_list` says, or within a tree.
    fn go(
        &mut self,
        in_list: impl FnOnce(&List<'_>, Standing) -> Standing,
        in_tree: impl FnOnce(&mut Cursor<'a, S>) -> Result<bool, ReadError>,
    ) -> Result<bool, ReadError> {
        match &mut self.over {
            Over::Nothing => Ok(false),
            Over::List(place, standing) => {
                *standing = in_list(&place.list(), *standing);
                Ok(matches!(standing, Standing::At(_)))
            }
            Over::Tree(cursor) => {
                let there = in_tree(cursor)?;
                if there {
                    cursor.expect_bare()?;
                }
                Ok(there)
            }
        }
    }

    /// Goes to the first value. `false` if there is none.
    pub fn first(&mut self) -> Result<bool, ReadError> {
        self.go(|_, _| Standing::At(0), Cursor::first)
    }

    /// Goes to the last value. `false` if there is none.
    pub fn last(&mut self) -> Result<bool, ReadError> {
        self.go(|list, _| Standing::At(list.count() - 1), Cursor::last)
    }

    /// Goes to the first value that is `value` or above. `false` if there is none.
    pub fn seek(&mut self, value: &[u8]) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, _| match list.find(value) {
            Ok(slot) => Standing::At(slot),
            Err(slot) if slot < list.count() => Standing::At(slot),
            Err(_) => Standing::BehindLast,
        };
        self.go(in_list, |cursor| cursor.seek(value))
    }

    /// Goes to the last value that is `value` or below. `false` if there is none.
    pub fn seek_back(&mut self, value: &[u8]) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, _| match list.find(value) {
            Ok(slot) => Standing::At(slot),
            Err(0) => Standing::BeforeFirst,
            Err(slot) => Standing::At(slot - 1),
        };
        self.go(in_list, |cursor| cursor.seek_back(value))
    }

    /// Goes to the next value. `false` if there is none.
    #[expect(clippy::should_implement_trait, reason = "a cursor is no iterator: what it shows is borrowed from it")]
    pub fn next(&mut self) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, standing| match standing {
            Standing::Nowhere | Standing::BeforeFirst => Standing::At(0),
            Standing::At(slot) if slot + 1 < list.count() => Standing::At(slot + 1),
            Standing::At(_) | Standing::BehindLast => Standing::BehindLast,
        };
        self.go(in_list, Cursor::next)
    }

    /// Goes to the value before. `false` if there is none.
    pub fn previous(&mut self) -> Result<bool, ReadError> {
        let in_list = |list: &List<'_>, standing| match standing {
            Standing::Nowhere | Standing::BehindLast => Standing::At(list.count() - 1),
            Standing::At(slot) if slot > 0 => Standing::At(slot - 1),
            Standing::At(_) | Standing::BeforeFirst => Standing::BeforeFirst,
        };
        self.go(in_list, Cursor::previous)
    }

    /// Whether the cursor stands at a value.
    #[must_use]
    pub fn is_at_value(&self) -> bool {
        match &self.over {
            Over::Nothing => false,
            Over::List(_, standing) => matches!(standing, Standing::At(_)),
            Over::Tree(cursor) => cursor.is_at_entry(),
        }
    }

    /// The current value.
    ///
    /// # Panics
    /// When the cursor stands at no value.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        match &self.over {
            Over::List(place, Standing::At(slot)) => place.list().value(*slot),
            Over::Tree(cursor) => cursor.key(),
            _ => panic!("the cursor stands at no value"),
        }
    }
}
