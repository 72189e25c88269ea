//! The tree of trees, which maps names to tree states, and a batch's view of it. System trees start
//! with `$`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::TxnId;

use super::error::BatchError;
use super::pages::BatchPages;
use super::{MAX_NAME_BYTES, MAX_NAMES};
use crate::tree::btree::{self, Cursor, Edge, PageSource, ReadError, TreeKind, TreeState};

/// Among so few names, comparing them all is faster than a map.
const FEW_NAMES: usize = 8;

/// Looks up a tree in the tree of trees.
pub fn find<S: PageSource + ?Sized>(
    source: &S,
    trees: &TreeState,
    name: &str,
) -> Result<Option<TreeState>, ReadError> {
    let Some(entry) = btree::get(source, trees, name.as_bytes())? else {
        return Ok(None);
    };
    // A state is short enough to be inline, so it needs no copy.
    match entry.value.as_slice() {
        Some(bytes) => decode(name, bytes).map(Some),
        None => decode(name, &entry.value.to_vec()?).map(Some),
    }
}

fn decode(name: &str, bytes: &[u8]) -> Result<TreeState, ReadError> {
    TreeState::decode(bytes).ok_or_else(|| {
        let what = format!("the state of tree {name:?} is invalid");
        ReadError::Storage(StorageError::corrupted("data", 0, what))
    })
}

/// All trees, by name.
pub fn list<S: PageSource + ?Sized>(
    source: &S,
    trees: &TreeState,
) -> Result<Vec<(String, TreeState)>, ReadError> {
    let mut found = Vec::new();
    let mut cursor = Cursor::new(source, *trees);
    while cursor.next()? {
        let name = String::from_utf8_lossy(cursor.key()).into_owned();
        let state = decode(&name, &cursor.value().to_vec()?)?;
        found.push((name, state));
    }
    Ok(found)
}

/// The name, kind and size of a tree.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TreeInfo {
    /// Its name.
    pub name: String,
    /// Plain or multi-value.
    pub kind: TreeKind,
    /// The number of keys.
    pub entries: u64,
    /// The number of values. In a plain tree this equals `entries`.
    pub values: u64,
    /// The number of pages, including those that hold only values.
    pub pages: u64,
    /// The number of levels: 0 in an empty tree, 1 if the root is a leaf.
    pub depth: u8,
}

impl TreeInfo {
    pub(super) fn new(name: String, state: &TreeState) -> Self {
        let values = match state.kind {
            TreeKind::Plain => state.entries,
            TreeKind::Multi => state.values,
        };
        Self {
            name,
            kind: state.kind,
            entries: state.entries,
            values,
            pages: state.pages,
            depth: state.height,
        }
    }
}

/// The current states of the trees that a batch has opened. Sealing writes them to the tree of
/// trees.
pub(super) struct OpenTrees {
    pub(super) root: TreeState,
    /// In the order of opening.
    open: Vec<OpenTree>,
    /// Positions in `open`.
    places: BTreeMap<Arc<str>, usize>,
    /// Positions and earlier values of the trees that were opened for writing after a mark.
    undo: Vec<(usize, OpenTree)>,
    /// Advances with each mark; a tree is saved once per epoch.
    epoch: u64,
}

/// A state of the open trees that a rollback can restore.
pub(super) struct TreesMark {
    root: TreeState,
    open: usize,
    undo: usize,
}

#[derive(Clone)]
struct OpenTree {
    name: Arc<str>,
    /// `None` if the tree does not exist.
    state: Option<TreeState>,
    /// The state in the tree of trees.
    stored: Option<TreeState>,
    edge: Edge,
    /// The epoch in which it was last saved.
    saved_in: u64,
}

impl OpenTrees {
    pub(super) fn new(root: TreeState) -> Self {
        Self {
            root,
            open: Vec::new(),
            places: BTreeMap::new(),
            undo: Vec::new(),
            epoch: 0,
        }
    }

    /// Marks the current state. A rollback to a mark invalidates all later marks.
    pub(super) fn mark(&mut self) -> TreesMark {
        self.epoch += 1;
        TreesMark {
            root: self.root,
            open: self.open.len(),
            undo: self.undo.len(),
        }
    }

    /// Undoes the changes since the mark. The mark stays valid, because each tree gets its earlier
    /// epoch back.
    pub(super) fn roll_back_to(&mut self, mark: &TreesMark) {
        self.root = mark.root;
        for (place, saved) in self.undo.drain(mark.undo..).rev() {
            self.open[place] = saved;
        }
        for tree in self.open.drain(mark.open..) {
            self.places.remove(&tree.name);
        }
    }

    /// Keeps all changes and discards the undo log.
    pub(super) fn forget_marks(&mut self) {
        self.undo.clear();
    }

    pub(super) fn count(&self) -> usize {
        self.open.len()
    }

    /// The position of a tree that is open.
    #[inline]
    fn place_of(&self, name: &str) -> Option<usize> {
        if self.open.len() <= FEW_NAMES {
            return self.open.iter().position(|tree| *tree.name == *name);
        }
        self.places.get(name).copied()
    }

    /// The current state of a tree, for reading.
    pub(super) fn get(
        &self,
        pages: &BatchPages,
        name: &str,
    ) -> Result<Option<TreeState>, ReadError> {
        match self.place_of(name) {
            Some(place) => Ok(self.open[place].state),
            None => find(pages, &self.root, name),
        }
    }

    /// The state of a tree, for writing. It is `None` if the tree does not exist.
    pub(super) fn open(
        &mut self,
        pages: &BatchPages,
        name: &str,
    ) -> Result<&mut Option<TreeState>, BatchError> {
        let (state, edge) = self.open_at_edge(pages, name)?;
        // The caller's change may invalidate the cached last leaf.
        *edge = Edge::default();
        Ok(state)
    }

    /// Like [`Self::open`], but the tree must exist, and be of `kind` if that is given.
    pub(super) fn existing(
        &mut self,
        pages: &BatchPages,
        name: &str,
        kind: Option<TreeKind>,
    ) -> Result<&mut TreeState, BatchError> {
        require(self.open(pages, name)?, name, kind)
    }

    /// Opens a plain tree with its cached last leaf, which the caller must keep valid.
    pub(super) fn for_put(
        &mut self,
        pages: &BatchPages,
        name: &str,
    ) -> Result<(&mut TreeState, &mut Edge), BatchError> {
        let (state, edge) = self.open_at_edge(pages, name)?;
        Ok((require(state, name, Some(TreeKind::Plain))?, edge))
    }

    /// Like [`Self::open`], with the cached last leaf, which the caller must keep valid.
    pub(super) fn open_at_edge(
        &mut self,
        pages: &BatchPages,
        name: &str,
    ) -> Result<(&mut Option<TreeState>, &mut Edge), BatchError> {
        let place = match self.place_of(name) {
            Some(place) => place,
            None => self.load(pages, name)?,
        };
        let open = &mut self.open[place];
        if open.saved_in != self.epoch {
            self.undo.push((place, open.clone()));
            open.saved_in = self.epoch;
        }
        Ok((&mut open.state, &mut open.edge))
    }

    /// Opens a tree for the first time, and returns its position.
    fn load(&mut self, pages: &BatchPages, name: &str) -> Result<usize, BatchError> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES {
            return Err(BatchError::NameLength(name.len()));
        }
        let stored = find(pages, &self.root, name)?;
        let name = Arc::<str>::from(name);
        let place = self.open.len();
        self.places.insert(name.clone(), place);
        self.open.push(OpenTree {
            name,
            state: stored,
            stored,
            edge: Edge::default(),
            saved_in: self.epoch,
        });
        Ok(place)
    }

    /// All trees, sorted by name. Writes nothing, so that a read-only transaction changes no page.
    pub(super) fn list(&self, pages: &BatchPages) -> Result<Vec<(String, TreeState)>, ReadError> {
        let mut found: BTreeMap<String, TreeState> = list(pages, &self.root)?.into_iter().collect();
        for OpenTree { name, state, .. } in &self.open {
            match *state {
                Some(state) => found.insert(name.to_string(), state),
                None => found.remove(&**name),
            };
        }
        Ok(found.into_iter().collect())
    }

    /// Whether [`Self::store`] will add `name` to the tree of trees.
    pub(super) fn adds(&self, name: &str) -> bool {
        self.open.iter().any(|tree| {
            let is_new = tree.stored.is_none() && tree.state.is_some();
            is_new && &*tree.name == name
        })
    }

    /// Writes the changed states to the tree of trees.
    pub(super) fn store(
        &mut self,
        pages: &mut BatchPages,
        version: TxnId,
    ) -> Result<(), ReadError> {
        for (name, place) in &self.places {
            let open = &mut self.open[*place];
            if open.state == open.stored {
                continue;
            }
            match open.state {
                Some(state) => btree::insert(
                    pages,
                    &mut self.root,
                    name.as_bytes(),
                    &state.encode(),
                    version,
                )?,
                None => btree::remove(pages, &mut self.root, name.as_bytes())?,
            };
            open.stored = open.state;
        }
        Ok(())
    }
}

fn require<'a>(
    state: &'a mut Option<TreeState>,
    name: &str,
    kind: Option<TreeKind>,
) -> Result<&'a mut TreeState, BatchError> {
    let state = state
        .as_mut()
        .ok_or_else(|| BatchError::NoSuchTree(name.to_owned()))?;
    if kind.is_none_or(|kind| kind == state.kind) {
        Ok(state)
    } else {
        Err(BatchError::other_kind(state.kind, name))
    }
}

/// The name table of a record, in order of first use.
#[derive(Default)]
pub(super) struct TreeNames {
    in_order: Vec<Arc<str>>,
    indexes: HashMap<Arc<str>, u16>,
    /// The most recently used index. A rollback may have made it stale.
    last: u16,
}

impl TreeNames {
    pub(super) fn len(&self) -> usize {
        self.in_order.len()
    }

    pub(super) fn get(&self, index: u16) -> &Arc<str> {
        &self.in_order[usize::from(index)]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<str>> {
        self.in_order.iter()
    }

    /// The index of a name, if an operation has used it.
    pub(super) fn find(&self, name: &str) -> Option<u16> {
        if self.in_order.len() <= FEW_NAMES {
            let index = self.in_order.iter().position(|known| **known == *name)?;
            return Some(index as u16);
        }
        // Most operations use the same tree as the previous one.
        match self.in_order.get(usize::from(self.last)) {
            Some(last) if **last == *name => Some(self.last),
            _ => self.indexes.get(name).copied(),
        }
    }

    /// The index of a name, which is added if it is new. Returns `None` if the table is full.
    pub(super) fn index_of(&mut self, name: &str) -> Option<u16> {
        if let Some(index) = self.find(name) {
            self.last = index;
            return Some(index);
        }
        let index = u16::try_from(self.in_order.len()).ok()?;
        if usize::from(index) >= MAX_NAMES {
            return None;
        }

        let name: Arc<str> = name.into();
        self.in_order.push(name.clone());
        self.indexes.insert(name, index);
        self.last = index;
        Some(index)
    }

    pub(super) fn truncate(&mut self, length: usize) {
        for name in self.in_order.drain(length..) {
            self.indexes.remove(&name);
        }
    }
}
