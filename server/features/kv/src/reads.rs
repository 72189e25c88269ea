//! What all reads share: the checks of a request, the errors, and the sizes.

use calamus_engine::ReadTxn;
use calamus_engine::tree::btree::ReadError;
use calamus_proto::v1::Range;
use calamus_replication::Node;
use calamus_replication::error::{TxnError, reason};
use calamus_replication::leader::execute::range::KeyRange;
use calamus_replication::leader::execute::validate::{self, Limits};

/// The largest value that is copied on the worker thread of the call. Larger values go to the read
/// pool, because the workers also run the consensus.
pub const INLINE_BYTES: usize = 64 << 10;
/// The size charged per entry in addition to its key and value. Twice a chunk's size is then its
/// memory.
pub const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Rejects a tree name that clients may not read.
pub fn check_tree_name(node: &Node, tree: &str) -> Result<(), TxnError> {
    if node.public_trees().contains(tree) {
        return Ok(());
    }
    validate::check_tree(tree)
        .map(|_| ())
        .map_err(|(word, text)| TxnError::invalid(word, text))
}

/// Rejects a malformed range. `what` begins the message.
pub fn check_range(range: Option<&Range>, what: &str) -> Result<KeyRange, TxnError> {
    KeyRange::from_message(range)
        .map_err(|(word, text)| TxnError::invalid(word, format!("{what}: {text}")))
}

/// Rejects an invalid key.
pub fn check_key(key: &[u8]) -> Result<(), TxnError> {
    validate::check_key(key, &Limits::default())
        .map(|_| ())
        .map_err(|(word, text)| TxnError::invalid(word, text))
}

/// Rejects a read from a tree that does not exist.
pub fn check_tree_exists(txn: &ReadTxn, tree: &str) -> Result<(), TxnError> {
    if txn.tree(tree).map_err(read_failed)?.is_some() {
        return Ok(());
    }
    let message = format!(
        "there is no tree {tree:?}; the first put creates a tree, and ListTrees lists all trees"
    );
    Err(TxnError::invalid(reason::NO_SUCH_TREE, message))
}

/// Converts an engine read error for the client.
pub fn read_failed(error: ReadError) -> TxnError {
    match error {
        ReadError::Expired => TxnError::not_committed(
            reason::READER_EXPIRED,
            format!(
                "the read was aborted: {error}; read again from the last key, with a lower limit"
            ),
        ),
        ReadError::OtherKind(_) => TxnError::invalid(
            reason::TREE_KIND,
            "this is a multi-value tree; read it with `calamus values list`, or Values.List; \
             nothing was read",
        ),
        other => TxnError::not_committed(
            reason::STORAGE,
            format!(
                "this node cannot read its pages: {other}; use another node, and run `calamus \
                 check` here"
            ),
        ),
    }
}
