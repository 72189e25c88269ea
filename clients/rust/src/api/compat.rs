//! Methods of version 0.1.0 that have been superseded.

use bytes::Bytes;
use calamus_proto::v1::Entry;
use calamus_proto::v1::operation_result::Kind;

use crate::api::txn::{Compare, Guard, Op, Txn};
use crate::model::committed::Committed;

#[doc(hidden)]
impl Txn {
    #[deprecated(note = "use `when(Guard::version(..))`")]
    #[must_use]
    pub fn guard_version(
        self,
        tree: impl Into<String>,
        key: impl Into<Bytes>,
        compare: Compare,
        version: u64,
    ) -> Txn {
        self.when(Guard::version(tree, key.into(), compare, version))
    }

    #[deprecated(note = "use `then(Op::rename_tree(..))`")]
    #[must_use]
    pub fn rename_tree(self, tree: impl Into<String>, new_name: impl Into<String>) -> Txn {
        self.then(Op::rename_tree(tree, new_name))
    }

    #[deprecated(note = "use `or_else`; this ignores any guard that `build` adds")]
    #[must_use]
    pub fn otherwise(mut self, build: impl FnOnce(Txn) -> Txn) -> Txn {
        self.request.otherwise = build(Txn::new()).request.operations;
        self
    }
}

#[doc(hidden)]
impl Committed {
    #[deprecated(note = "use `result` or `value`")]
    pub fn entry(&self, operation: usize) -> Option<&Entry> {
        let Kind::Get(get) = self.raw_result(operation)? else {
            return None;
        };
        get.entry.as_ref()
    }
}
