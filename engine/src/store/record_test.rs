//! Malformed records are rejected and change nothing.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::ids::{PageNumber, TxnId};
use calamus_disk::{Disk, SimDisk};

use crate::engine::Engine;
use crate::engine::rig_test::{append, commit, create};
use crate::journal::format::{Frame, FrameKind, Payload};
use crate::store::ApplyError;
use crate::store::record::{Counts, RECORD_HEADER_BYTES, Record, RecordWriter};
use crate::tree::page::superblock::{NEWEST_FORMAT, Superblock};
use crate::tree::page::{Page, checksum};

const RECORD_VERSION_OFFSET: usize = 4;
const SUPERBLOCK_VERSION_OFFSET: usize = 24;
const SUPERBLOCK_PAGE_COUNT_OFFSET: usize = 28;
const LAST_TXN_OFFSET: usize = 24;
const FREED_COUNT_OFFSET: usize = 80;

/// A follower with one tree, and the leader's next record, which has freed runs, a full image and
/// diffs.
fn next_record() -> (Engine, Bytes) {
    let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
    let leader = create(&disk, Path::new("/leader"), 1);
    let follower = create(&disk, Path::new("/follower"), 2);
    let first = commit(&leader, |batch| {
        batch.create_tree("t").expect("new");
        batch.put("t", b"a", &[1; 20_000]).expect("fits");
        batch.put("t", b"b", &[1; 20_000]).expect("fits");
    });
    let first = first.expect("a change");
    append(&follower, vec![first.clone()]);
    follower.apply(&first).expect("sound");
    let next = commit(&leader, |batch| {
        batch.delete("t", b"a").expect("there");
        batch.create_tree("u").expect("new");
        batch.put("u", b"c", &[2; 20]).expect("fits");
    });
    let bytes = next.expect("a change").payload().bytes().clone();
    let record = Record::decode(&bytes).expect("sound");
    assert!(!record.freed.is_empty() && !record.full.is_empty() && record.diffs.len() >= 2);
    (follower, bytes)
}

fn with_u32(bytes: &Bytes, offset: usize, number: u32) -> Vec<u8> {
    let mut changed = bytes.to_vec();
    changed[offset..offset + 4].copy_from_slice(&number.to_le_bytes());
    changed
}

fn apply(engine: &Engine, bytes: Vec<u8>) -> Result<crate::store::Applied, ApplyError> {
    let log_id = calamus_disk::ids::LogId::new(1, 1);
    let frame = Frame::encode(
        FrameKind::Record,
        log_id,
        None,
        engine.last_chain(),
        Payload::new(bytes.into()),
    );
    append(engine, vec![frame.clone()]);
    engine.apply(&frame)
}

#[test]
fn no_page_is_named_twice() {
    let (_, bytes) = next_record();
    let record = Record::decode(&bytes).expect("sound");
    let runs = RECORD_HEADER_BYTES;
    let fulls = runs + 8 * record.freed.len();
    let run = record.freed[0].0;
    let diff = record.diffs[0].page;
    let refused = |bytes: Vec<u8>, what: &str| {
        let error = Record::decode(&bytes).expect_err(what);
        assert_eq!(error.what, what);
    };
    refused(
        with_u32(&bytes, fulls, diff.0),
        "a page that is named twice",
    );
    refused(with_u32(&bytes, fulls, run.0), "a page that is named twice");
    refused(with_u32(&bytes, runs, diff.0), "a page that is named twice");
    // The same run twice.
    let mut twice = with_u32(&bytes, FREED_COUNT_OFFSET, record.freed.len() as u32 + 1);
    let run = twice[runs..runs + 8].to_vec();
    twice.splice(runs..runs, run);
    refused(twice, "freed runs out of page order, or overlapping");
}

#[test]
fn the_superblock_must_match_the_header() {
    let (follower, bytes) = next_record();
    let before = follower.applied();
    let last = Record::decode(&bytes).expect("sound").header.last_txn;
    let error = apply(
        &follower,
        with_u32(&bytes, LAST_TXN_OFFSET, last.0 as u32 + 1),
    )
    .expect_err("refused");
    assert!(
        matches!(&error, ApplyError::Record { source, .. } if source.what.contains("superblock")),
        "{error}"
    );
    assert_eq!(follower.applied(), before);
    assert_eq!(follower.read().txn_id(), TxnId(1));
}

/// Applies a record that must be rejected without a change, and returns the message.
fn rejection(engine: &Engine, bytes: Vec<u8>) -> String {
    let before = engine.applied();
    let error = apply(engine, bytes).expect_err("refused");
    assert_eq!(engine.applied(), before);
    error.to_string()
}

/// The message for a record that gives the superblock this format version.
fn rejection_of_superblock(version: u8) -> String {
    let (follower, bytes) = next_record();
    let header = Record::decode(&bytes).expect("sound").header;

    let mut page = Page::zeroed();
    follower.read().view().superblock.encode(&mut page);
    page.bytes_mut()[SUPERBLOCK_VERSION_OFFSET] = version;
    checksum::seal(PageNumber(0), &mut page);

    let mut record = RecordWriter::new(0);
    record.put_u32(0);
    record.put(page.bytes());
    let counts = Counts {
        freed: 0,
        full: 1,
        diffs: 0,
        names: 0,
        operations: 0,
    };
    rejection(&follower, record.finish(&header, counts).to_vec())
}

/// The message for a record of this format version.
fn rejection_of_record(version: u8) -> String {
    let (follower, bytes) = next_record();
    let mut changed = bytes.to_vec();
    changed[RECORD_VERSION_OFFSET] = version;
    rejection(&follower, changed)
}

#[test]
fn a_newer_format_version_is_named() {
    let cases = [
        (rejection_of_record(200), "record has format version 200"),
        (
            rejection_of_superblock(201),
            "superblock has format version 201",
        ),
    ];
    for (message, expected) in cases {
        assert!(message.contains(expected), "{message}");
        assert!(
            message.contains("a newer version of Calamus wrote it"),
            "{message}"
        );
    }
}

#[test]
fn an_older_format_version_is_not_called_newer() {
    for message in [rejection_of_record(1), rejection_of_superblock(1)] {
        assert!(message.contains("unknown format version"), "{message}");
        assert!(!message.contains("newer"), "{message}");
    }
}

/// A record in place of `next` that has only a diff of page 0, which writes `value` at `offset`.
/// Its checksum and its digest are right.
fn superblock_diff(follower: &Engine, next: &[u8], offset: usize, value: u32) -> Vec<u8> {
    let number = PageNumber(0);
    let mut header = Record::decode_header(next).expect("sound");
    let store = follower.core.store();
    let base = store.page_at(number, header.builds_on).expect("readable");

    let mut superblock = Superblock::decode(&base).expect("sound");
    superblock.txn_id = header.last_txn;
    superblock.wall_time_micros = header.wall_time_micros;
    let mut page = Page::zeroed();
    superblock.encode(&mut page);
    page.bytes_mut()[offset..offset + 4].copy_from_slice(&value.to_le_bytes());
    checksum::seal(number, &mut page);
    header.digest = header
        .base_digest
        .replace(number, base.checksum(), page.checksum());

    let changed: Vec<usize> = (0..page.bytes().len())
        .filter(|at| page.bytes()[*at] != base.bytes()[*at])
        .collect();
    let mut record = RecordWriter::new(0);
    record.put_u32(0);
    record.put_u16(changed.len());
    record.put_u16(0);
    for at in changed {
        record.put_u16(at);
        record.put_u16(1);
        record.put(&[page.bytes()[at]]);
    }
    let counts = Counts {
        freed: 0,
        full: 0,
        diffs: 1,
        names: 0,
        operations: 0,
    };
    record.finish(&header, counts).to_vec()
}

/// The message for a [`superblock_diff`], from a follower with page 0 in memory or in its file.
fn rejection_of_diff(offset: usize, value: u32, is_in_memory: bool) -> String {
    let (follower, next) = next_record();
    if !is_in_memory {
        follower.checkpoint().expect("written");
    }
    let store = follower.core.store();
    assert_eq!(store.versions.has_any(PageNumber(0)), is_in_memory);

    let record = superblock_diff(&follower, &next, offset, value);
    rejection(&follower, record)
}

/// A diff to a page 0 in memory may stay a patch, of which only the fields are decoded.
#[test]
fn a_bad_superblock_diff_gives_the_same_error_in_memory_and_in_the_file() {
    let cases = [
        (Superblock::USED.end, 1, "bytes after its fields"),
        (SUPERBLOCK_PAGE_COUNT_OFFSET, 1, "an impossible page count"),
        (
            SUPERBLOCK_VERSION_OFFSET,
            NEWEST_FORMAT + 1,
            "a newer version of Calamus wrote it",
        ),
    ];
    for (offset, value, expected) in cases {
        let in_memory = rejection_of_diff(offset, value, true);
        let in_file = rejection_of_diff(offset, value, false);
        assert!(in_file.contains(expected), "{in_file}");
        assert_eq!(in_memory, in_file);
    }
}

/// An oversized freed run is rejected up front. Otherwise a node could visit four billion pages.
#[test]
fn no_page_past_the_end_is_freed() {
    for count in [1, u32::MAX - (1 << 20)] {
        let (follower, bytes) = next_record();
        let before = follower.applied();
        let freed = Record::decode(&bytes).expect("sound").freed.len();
        let mut more = with_u32(&bytes, FREED_COUNT_OFFSET, freed as u32 + 1);
        let end = RECORD_HEADER_BYTES + 8 * freed;
        more.splice(
            end..end,
            [1 << 20, count].into_iter().flat_map(u32::to_le_bytes),
        );
        let error = apply(&follower, more).expect_err("refused");
        assert!(
            matches!(&error, ApplyError::Record { source, .. } if source.what.contains("a freed page past the end")),
            "{error}"
        );
        assert_eq!(follower.applied(), before);
    }
}
