//! Reads the pages of large deletes before their transactions are queued.

use std::time::Duration;

use calamus_engine::misses::from_memory;
use calamus_engine::replica::Engine;
use calamus_engine::txn::MAX_FREED_PAGES;
use calamus_proto::v1::TxnRequest;
use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::operation::Kind;
use tokio::time::Instant;

use crate::error::{TxnError, reason};
use crate::leader::execute::range::KeyRange;

/// Smaller trees (under 8 MiB) are not worth reading ahead.
const SMALL_TREE_PAGES: u64 = 1024;

/// Reads the pages that a large delete will free, before the transaction is queued.
///
/// To free a page, the leader needs its checksum and the long values that it owns. After a restart
/// these come from disk, and reading them inside the batch would delay all other transactions. This
/// only warms caches, using short snapshots on a blocking thread. The batch still reads anything
/// that changes in between.
///
/// # Errors
/// If the request certainly deletes too much for one transaction, or reading exceeds `limit`.
/// Nothing is changed.
pub(super) async fn read_ahead(
    engine: &Engine,
    request: &TxnRequest,
    limit: Duration,
) -> Result<(), TxnError> {
    let deletes = large_deletes(engine, request);
    if deletes.is_empty() {
        return Ok(());
    }
    let engine = engine.clone();
    let end = Instant::now() + limit;
    let read = move || -> Result<(), TxnError> {
        for (tree, range) in &deletes {
            read_range(&engine, tree, range, end, limit, MAX_FREED_PAGES)?;
        }
        Ok(())
    };
    // A panic has already been logged, and the batch can read the pages itself.
    let read = tokio::task::spawn_blocking(read).await.unwrap_or(Ok(()));
    // Only the batch knows which branch runs, and whether a session has an outcome already.
    let runs_for_certain =
        request.guards.is_empty() && request.otherwise.is_empty() && request.session.is_none();
    if runs_for_certain { read } else { Ok(()) }
}

/// The ranges that the request deletes from large trees.
fn large_deletes(engine: &Engine, request: &TxnRequest) -> Vec<(String, KeyRange)> {
    let ranges = request
        .operations
        .iter()
        .chain(&request.otherwise)
        .filter_map(|operation| match &operation.kind {
            Some(Kind::DeleteRange(delete)) => {
                let range = KeyRange::from_message(delete.range.as_ref()).ok()?;
                Some((delete.tree.clone(), range))
            }
            Some(Kind::Layer(_)) => {
                let Extension::DiscardRange(delete) = operation.extension()? else {
                    return None;
                };
                let range = KeyRange::from_message(delete.range.as_ref()).ok()?;
                Some((delete.tree, range))
            }
            Some(Kind::DropTree(drop)) => Some((drop.tree.clone(), KeyRange::all())),
            _ => None,
        });
    let is_large = |tree: &str| {
        let Some(found) = from_memory(|| engine.read().tree_info(tree).ok().flatten()) else {
            return true;
        };
        found.is_some_and(|found| found.pages >= SMALL_TREE_PAGES)
    };
    ranges
        .filter(|(tree, range)| !range.is_empty() && is_large(tree))
        .collect()
}

fn read_range(
    engine: &Engine,
    tree: &str,
    range: &KeyRange,
    end: Instant,
    limit: Duration,
    max_pages: u64,
) -> Result<(), TxnError> {
    // The first pass only measures the size, for which the leaves are enough.
    for with_values in [false, true] {
        let mut next = Some(range.start().to_vec());
        let mut pages = 0;
        while let Some(start) = next {
            if Instant::now() >= end {
                let text = format!(
                    "reading what it deletes took longer than {} ms",
                    limit.as_millis()
                );
                return Err(delete_too_large(reason::TIMEOUT, tree, &text));
            }
            // The batch hits the same read error and reports it.
            let Ok((part_pages, rest)) =
                engine
                    .read()
                    .read_part_ahead(tree, &start, range.end(), with_values)
            else {
                return Ok(());
            };
            pages += part_pages;
            if pages > max_pages {
                let text = format!("it frees more than {max_pages} pages of 8 KiB");
                return Err(delete_too_large(reason::TXN_TOO_LARGE, tree, &text));
            }
            next = rest;
        }
    }
    Ok(())
}

fn delete_too_large(word: &'static str, tree: &str, text: &str) -> TxnError {
    TxnError::invalid(
        word,
        format!(
            "the transaction deletes too much of the tree {tree:?} at once: {text}; nothing was \
             changed; delete it in parts, as `calamus del` does, or by `Ranges.Split`"
        ),
    )
}

#[cfg(test)]
#[path = "read_ahead_test.rs"]
mod tests;
