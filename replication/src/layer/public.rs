//! The trees of layers that clients may know.

use std::sync::Arc;

use bytes::Bytes;

use super::StateKinds;

/// A tree of a layer that clients may read and watch like their own, and that a grant may name.
/// Only the layer writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicTree {
    name: &'static str,
    trailer_bytes: usize,
}

impl PublicTree {
    /// The tree `name`, which includes its `$`.
    #[must_use]
    pub const fn new(name: &'static str) -> PublicTree {
        PublicTree {
            name,
            trailer_bytes: 0,
        }
    }

    /// Hides the last bytes of each value, in which the layer keeps data of its own.
    #[must_use]
    pub const fn with_trailer(self, trailer_bytes: usize) -> PublicTree {
        PublicTree {
            trailer_bytes,
            ..self
        }
    }

    /// The name of the tree.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }
}

/// The [`PublicTree`]s of all layers of a node, and what they declare about their other trees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublicTrees {
    trees: Arc<[PublicTree]>,
    kinds: Arc<StateKinds>,
}

impl PublicTrees {
    pub(super) fn new(trees: Arc<[PublicTree]>, kinds: StateKinds) -> PublicTrees {
        let kinds = Arc::new(kinds);
        PublicTrees { trees, kinds }
    }

    /// The kinds of state in the system trees.
    #[must_use]
    pub fn state_kinds(&self) -> &StateKinds {
        &self.kinds
    }

    /// Whether `tree` is one of them.
    #[must_use]
    pub fn contains(&self, tree: &str) -> bool {
        self.trees.iter().any(|public| public.name == tree)
    }

    /// What a client sees of a value that is stored in `tree`, which may be any tree.
    #[must_use]
    pub fn value_of(&self, tree: &str, mut stored: Bytes) -> Bytes {
        if let Some(public) = self.trees.iter().find(|public| public.name == tree) {
            stored.truncate(stored.len().saturating_sub(public.trailer_bytes));
        }
        stored
    }
}

impl FromIterator<PublicTree> for PublicTrees {
    fn from_iter<I: IntoIterator<Item = PublicTree>>(trees: I) -> PublicTrees {
        PublicTrees::new(trees.into_iter().collect(), StateKinds::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_trailer_of_a_public_tree_is_hidden() {
        let trees = PublicTrees::from_iter([PublicTree::new("$a").with_trailer(2)]);
        assert!(trees.contains("$a") && !trees.contains("$a.b"));
        assert_eq!(trees.value_of("$a", "value".into()), "val");
        assert_eq!(trees.value_of("$a", "v".into()), "");
        assert_eq!(trees.value_of("a", "value".into()), "value");
    }
}
