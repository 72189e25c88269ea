//! Continues a dump from a new snapshot, so that the result still equals the tree at one txn.
//!
//! A scan is one snapshot, and ends with its connection. Suppose the output equals the tree at txn
//! A up to key K, and a new scan from K reads the tree at txn B. Together they equal the tree at B
//! if no transaction after A and up to B changed a key up to K. The journal lists exactly those
//! transactions, and a watch reads it:
//!
//! - If there was no such change, the scan continues the output.
//! - Otherwise the marks before the lowest changed key equal the tree at B too, and the others are
//!   dropped. The argument then repeats with B for A, and the last remaining mark for K. Each round
//!   drops a mark, so it ends.
//! - If the journal cannot tell, because it is purged or the database was restored, all marks are
//!   dropped. The same holds after a range delete, and after the tree was created, dropped or
//!   renamed.
//!
//! A lifetime changes only with a write of its key, so this covers lifetimes too. Those in the kept
//! part count from the earlier scan, which makes them too long, and never too short.
//!
//! Comparing the keys and versions of the written part would prove less. That takes a second scan
//! with a snapshot of its own, which misses a key that exists only at B. And a renamed tree may
//! bring the same versions with other values.
//!
//! A crash needs no order between the output and the position file: a mark counts only if the
//! output still has its hash.

use std::time::Duration;

use calamus_client::{
    Change, Client, Position, ReadAs, ReadError, WatchError, WatchEvent, WatchFrom,
};

use super::position::Progress;
use super::source::Source;

/// How soon a watch without changes reports how far it has read.
const HEARTBEAT: Duration = Duration::from_millis(50);

/// Starts a scan at the key of the last mark that is still valid, and moves `progress` to that
/// scan's snapshot.
pub(super) async fn scan_rest(
    client: &Client,
    read: ReadAs,
    progress: &mut Progress,
) -> Result<Source, ReadError> {
    loop {
        let marks_before = progress.marks.len();
        let from_key = progress.marks.last().map_or(&[][..], |mark| &mark.key);
        let source = Source::open(client, read, &progress.job, from_key).await?;
        progress.set_has_lifetimes(source.has_lifetimes());
        let timeline = source.point.timeline;
        let txn_id = source.point.txn_id;
        let valid = if timeline == progress.timeline && txn_id >= progress.txn_id {
            unchanged_marks(client, progress, txn_id).await.unwrap_or(0)
        } else {
            0
        };
        progress.timeline = timeline;
        progress.txn_id = txn_id;
        if valid == marks_before {
            return Ok(source);
        }
        progress.marks.truncate(valid);
    }
}

/// Counts the marks that precede every key which changed after the snapshot of `progress`, up to
/// txn `until`.
async fn unchanged_marks(
    client: &Client,
    progress: &Progress,
    until: u64,
) -> Result<usize, WatchError> {
    let Progress {
        job,
        marks,
        timeline,
        txn_id,
        ..
    } = progress;
    if until <= *txn_id {
        return Ok(marks.len());
    }
    let Some(last) = marks.last() else {
        return Ok(0);
    };

    let from = WatchFrom::After(Position {
        timeline: *timeline,
        ..Position::after_txn(*txn_id)
    });
    let mut watch = client
        .tree(&job.tree)
        .watch(&job.start..=&last.key, from)
        .keys_only()
        .heartbeat(HEARTBEAT);
    let mut valid = marks.len();
    while valid > 0
        && watch
            .position()
            .is_none_or(|position| position.txn_id < until)
    {
        let event = watch.next_event().await?;
        if let WatchEvent::Txn(txn) = event
            && txn.txn_id <= until
        {
            for (_, change) in txn.changes() {
                valid = match change {
                    Change::Put { key, .. }
                    | Change::Delete { key }
                    | Change::ValueAdded { key, .. }
                    | Change::ValueRemoved { key, .. }
                    | Change::ValuesRemoved { key, .. } => {
                        marks[..valid].partition_point(|mark| mark.key[..] < key[..])
                    }
                    _ => 0,
                };
            }
        }
    }
    Ok(valid)
}
