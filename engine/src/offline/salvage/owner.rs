//! Infers from a page's content which tree, or which key's tree of values, it can belong to.

use std::fmt;

use calamus_disk::ids::PageNumber;

use crate::tree::btree::TreeKind;
use crate::tree::btree::multi::check_bare;
use crate::tree::btree::multi::payload::Values;
use crate::tree::btree::node::{Node, PageDefect};

/// The tree that is being walked.
#[derive(Clone, Copy)]
pub(super) struct Owner<'k> {
    /// `None` for the tree of trees.
    pub tree: Option<&'k str>,
    pub kind: TreeKind,
    /// For a tree of values, its key.
    pub key: Option<&'k [u8]>,
}

impl Owner<'_> {
    /// Fails if the leaf's cells show that it belongs to another kind of tree.
    pub fn check_leaf(&self, leaf: &Node<'_>) -> Result<(), PageDefect> {
        let cells = CellCounts::of(leaf);
        match (self.key, self.kind) {
            (Some(_), _) if cells.lists + cells.others > 0 => {
                Err(PageDefect("not a leaf of a tree of values"))
            }
            // A list may be damaged, but it is never empty.
            (None, TreeKind::Multi) if cells.leaf_kind() == Some(LeafKind::Bare) => {
                Err(PageDefect("not a leaf of a multi-value tree"))
            }
            _ => Ok(()),
        }
    }
}

/// A lost page of a tree, or a lost cell of a multi-value tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Hole {
    /// `None` for the tree of trees.
    pub tree: Option<String>,
    pub kind: TreeKind,
    /// For a tree of values, its key.
    pub key: Option<Vec<u8>>,
    /// 0 for a leaf.
    pub level: u8,
    pub from: Option<Vec<u8>>,
    pub to: Option<Vec<u8>>,
}

impl Hole {
    /// Whether the orphan may have been a child of the lost page.
    pub fn may_have_held(&self, top: &Top) -> bool {
        let level_fits = self.level == top.level + 1;
        let key_fits = self.from.as_ref().is_none_or(|from| *from <= top.key)
            && self.to.as_ref().is_none_or(|to| top.key < *to);
        let kind_fits = match top.leaf_kind {
            None => true,
            Some(LeafKind::Plain) => self.kind == TreeKind::Plain,
            Some(LeafKind::Multi) => self.kind == TreeKind::Multi && self.key.is_none(),
            Some(LeafKind::Bare) => self.kind == TreeKind::Plain || self.key.is_some(),
        };
        level_fits && key_fits && kind_fits
    }

    /// Whether the lost leaf may have referred to the orphan as the root of a named tree or of a
    /// tree of values.
    pub fn may_have_named(&self, top: &Top) -> bool {
        if self.level > 0 || self.key.is_some() {
            return false;
        }
        let may_be_values = matches!(top.leaf_kind, None | Some(LeafKind::Bare));
        let may_have_named_values = self.kind == TreeKind::Multi && may_be_values;
        self.tree.is_none() || may_have_named_values
    }

    /// Whether the lost page may have referred to other tree pages.
    pub fn referred_to_pages(&self) -> bool {
        if self.level > 0 {
            return true;
        }
        let leaves_hold_roots = self.tree.is_none() || self.kind == TreeKind::Multi;
        self.key.is_none() && leaves_hold_roots
    }

    /// A hole that covers the whole tree of trees.
    pub fn all_names() -> Self {
        Self {
            tree: None,
            kind: TreeKind::Plain,
            key: None,
            level: 0,
            from: None,
            to: None,
        }
    }
}

impl fmt::Display for Hole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.tree, &self.key) {
            (None, _) => write!(f, "a tree whose name is lost"),
            (Some(tree), Some(key)) => {
                write!(f, "tree {tree:?}, values of key \"{}\"", key.escape_ascii())
            }
            (Some(tree), None) if self.level == 0 => {
                write!(f, "tree {tree:?}, values of a key that is lost")
            }
            (Some(tree), None) => write!(f, "tree {tree:?}"),
        }
    }
}

/// The root of a subtree whose parent is lost.
pub(super) struct Top {
    pub number: PageNumber,
    pub level: u8,
    /// The smallest key in the subtree, or a slightly larger one.
    pub key: Vec<u8>,
    /// `None` if none of its leaves can be read.
    pub leaf_kind: Option<LeafKind>,
}

/// The kind of leaf that the cells suggest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeafKind {
    /// Keys with a value.
    Plain,
    /// Keys with lists, or trees, of values.
    Multi,
    /// Keys without values: a tree of values, or a plain tree whose values are all empty.
    Bare,
}

/// The number of cells of each kind.
#[derive(Clone, Copy, Default)]
pub(super) struct CellCounts {
    lists: usize,
    bare: usize,
    others: usize,
}

impl CellCounts {
    fn of(leaf: &Node<'_>) -> Self {
        let mut cells = Self::default();
        cells.add(leaf);
        cells
    }

    /// Counts the readable cells of a leaf.
    pub fn add(&mut self, leaf: &Node<'_>) {
        for cell in (0..leaf.count()).filter_map(|slot| leaf.leaf_cell(slot).ok()) {
            if check_bare(&cell).is_ok() {
                self.bare += 1;
            } else if cell.multi_values().is_ok() {
                self.lists += 1;
            } else {
                self.others += 1;
            }
        }
    }

    /// Decides by majority. This tolerates a damaged list, and assumes that plain values rarely
    /// look like lists.
    pub fn leaf_kind(self) -> Option<LeafKind> {
        match (self.lists, self.bare, self.others) {
            (0, 0, 0) => None,
            (0, _, 0) => Some(LeafKind::Bare),
            (lists, bare, others) if lists > bare + others => Some(LeafKind::Multi),
            _ => Some(LeafKind::Plain),
        }
    }
}

/// The roots of the trees of values that a leaf refers to, if it appears to belong to a multi-value
/// tree.
pub(super) fn roots_of_values(leaf: &Node<'_>) -> Vec<PageNumber> {
    if CellCounts::of(leaf).leaf_kind() != Some(LeafKind::Multi) {
        return Vec::new();
    }
    let cells = (0..leaf.count()).filter_map(|slot| leaf.leaf_cell(slot).ok());
    let trees = cells.filter_map(|cell| match cell.multi_values() {
        Ok(Values::Tree(tree)) => tree.root,
        _ => None,
    });
    trees.collect()
}
