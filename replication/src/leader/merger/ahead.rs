//! What a large delete needs of the disk, read before the delete takes its turn.
//!
//! To free pages, the leader must know their checksums, and which long values the entries own. What this process has written or
//! read, it knows; after a start, it reads it. In the batch all other transactions would wait for that. So a transaction that
//! deletes much first has its ranges read on a thread of its own, from short snapshots, and is queued when that is done. This is
//! no part of the transaction: what changes meanwhile is read by the batch, as without this.

use std::time::Duration;

use calamus_engine::Engine;
use calamus_engine::txn::MAX_FREED_PAGES;
use calamus_proto::v1::TxnRequest;
use calamus_proto::v1::operation::Kind;
use tokio::time::Instant;

use crate::error::{TxnError, reason};
use crate::leader::execute::range::KeyRange;

/// Trees with fewer pages are not worth it, 8 MiB.
const SMALL_TREE_PAGES: u64 = 1024;

/// Reads what the request deletes, if that may be much.
///
/// # Errors
/// When it certainly deletes more than one transaction may, or when reading takes longer than `limit`. Nothing is changed.
pub(super) async fn read_ahead(engine: &Engine, request: &TxnRequest, limit: Duration) -> Result<(), TxnError> {
    let deletes = large_deletes(engine, request);
    if deletes.is_empty() {
        return Ok(());
    }
    let (engine, end) = (engine.clone(), Instant::now() + limit);
    let read = move || deletes.iter().try_for_each(|(tree, range)| read_range(&engine, tree, range, end, limit));
    // A thread that broke off has reported its panic; the batch reads what it needs.
    let read = tokio::task::spawn_blocking(read).await.unwrap_or(Ok(()));
    // Only the batch knows which branch runs, and whether a session has an outcome already.
    let runs_for_certain = request.guards.is_empty() && request.otherwise.is_empty() && request.session.is_none();
    if runs_for_certain { read } else { Ok(()) }
}

/// The ranges that the request deletes at once, of trees that are not small.
fn large_deletes(engine: &Engine, request: &TxnRequest) -> Vec<(String, KeyRange)> {
    let ranges = request.operations.iter().chain(&request.otherwise).filter_map(|operation| match &operation.kind {
        Some(Kind::DeleteRange(delete)) => Some((&delete.tree, KeyRange::from_message(delete.range.as_ref()).ok()?)),
        Some(Kind::DropTree(drop)) => Some((&drop.tree, KeyRange::all())),
        _ => None,
    });
    let is_large = |tree: &str| {
        let found = engine.read().tree_info(tree).ok().flatten();
        found.is_some_and(|found| found.pages >= SMALL_TREE_PAGES)
    };
    ranges
        .filter(|(tree, range)| !range.is_empty() && is_large(tree))
        .map(|(tree, range)| (tree.clone(), range))
        .collect()
}

fn read_range(engine: &Engine, tree: &str, range: &KeyRange, end: Instant, limit: Duration) -> Result<(), TxnError> {
    // First how much it is: that is found out from the leaves alone.
    for with_values in [false, true] {
        let (mut next, mut pages) = (Some(range.start().to_vec()), 0);
        while let Some(start) = next {
            if Instant::now() >= end {
                let text = format!("reading what it deletes took longer than {} ms", limit.as_millis());
                return Err(refused(reason::TIMEOUT, tree, &text));
            }
            // What cannot be read, the batch meets again, and says it.
            let Ok(part) = engine.read().read_part_ahead(tree, &start, range.end(), with_values) else { return Ok(()) };
            pages += part.0;
            if pages > MAX_FREED_PAGES {
                let text = format!("it frees more than {MAX_FREED_PAGES} pages of 8 KiB");
                return Err(refused(reason::TXN_TOO_LARGE, tree, &text));
            }
            next = part.1;
        }
    }
    Ok(())
}

fn refused(word: &'static str, tree: &str, text: &str) -> TxnError {
    TxnError::invalid(
        word,
        format!(
            "the transaction deletes too much of the tree {tree:?} at once: {text}; nothing was changed; delete it in parts, as \
             `calamus del` does, or by `Ranges.Split`"
        ),
    )
}
