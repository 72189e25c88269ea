//! Applies the page changes of a record to pages of unknown version.
//!
//! # Bounding the cost of freed runs
//!
//! A run of freed pages takes 8 bytes in a record, but can name four billion pages. A normal apply
//! first rejects a run beyond the page count of the record's base state ([`Record::check_freed`]).
//! Replay does not always know that count.
//!
//! - The count is *known* if page 0 has a valid checksum and the txn id that the record builds on.
//!   Replay then makes the same check. Page 0 cannot tear, because its fields fit one sector and
//!   the rest is always zero. But the file's version may be newer than the record. Diffs over that
//!   version can pair the right txn id with a wrong page count; the checksum detects this.
//! - The count is *unknown* only for records older than the file's page 0. The node that wrote the
//!   file has already applied and checked those. A page that is neither in the file nor in memory
//!   already reads as free, so replay stores nothing for it. The file's length therefore bounds the
//!   memory, whatever the journal contains.

use std::collections::BTreeMap;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::PageNumber;

use crate::store::record::{Record, RecordError};
use crate::store::versions::Image;
use crate::store::{DataFile, image_at};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{PAGE_BYTES, Page, checksum};

/// Why a record could not be replayed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PutError {
    /// The data file could not be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The record is invalid. No page was changed.
    #[error(transparent)]
    Record(#[from] RecordError),
}

/// Applies a record's page changes to `images`. A page that is not in `images` is read from `data`.
pub(crate) fn put_in_place(
    data: &DataFile,
    images: &mut BTreeMap<PageNumber, Image>,
    record: &Record,
    bytes: &[u8],
) -> Result<(), PutError> {
    if !record.freed.is_empty() {
        if let Some(page_count) = page_count_before(data, images, record)? {
            record.check_freed(page_count)?;
        }
        free_runs(data, images, &record.freed)?;
    }
    for (number, start) in &record.full {
        let page = image_at(bytes, *start).clone();
        images.insert(*number, Image::Page(Arc::new(page)));
    }
    // After a reboot all these pages are cold, so the disk gets their reads together.
    for diff in &record.diffs {
        if !images.contains_key(&diff.page) {
            data.start_read(diff.page);
        }
    }
    for diff in &record.diffs {
        let page = match images.remove(&diff.page) {
            Some(Image::Page(page)) => Some(page),
            Some(Image::Free) => None,
            None => data.read_unverified(diff.page)?.map(Arc::from),
        };
        let mut page = page.unwrap_or_else(Page::shared_zeroed);
        let target = Arc::make_mut(&mut page).bytes_mut();
        for (offset, place) in &diff.ranges {
            target[*offset..offset + place.len()].copy_from_slice(&bytes[place.clone()]);
        }
        images.insert(diff.page, Image::Page(page));
    }
    Ok(())
}

/// The page count of the record's base state, if it is known.
fn page_count_before(
    data: &DataFile,
    images: &BTreeMap<PageNumber, Image>,
    record: &Record,
) -> Result<Option<u32>, StorageError> {
    let number = PageNumber(0);
    let decode = |page: &Page| {
        if !checksum::verify(number, page) {
            return None;
        }
        Superblock::decode(page).ok()
    };
    let superblock = match images.get(&number) {
        Some(Image::Page(page)) => decode(page),
        Some(Image::Free) => None,
        None => data.read_unverified(number)?.and_then(|page| decode(&page)),
    };
    let before = superblock.filter(|superblock| superblock.txn_id == record.header.builds_on);
    Ok(before.map(|superblock| superblock.page_count))
}

/// Frees those pages of `runs` that exist in the file or in `images`.
fn free_runs(
    data: &DataFile,
    images: &mut BTreeMap<PageNumber, Image>,
    runs: &[(PageNumber, u32)],
) -> Result<(), StorageError> {
    let end_of_file = u32::try_from(data.bytes()?.div_ceil(PAGE_BYTES as u64)).unwrap_or(u32::MAX);
    for (first, count) in runs {
        let first = first.0;
        let end = first + count;
        let beyond = first.max(end_of_file);
        if beyond < end {
            let removed = images.extract_if(PageNumber(beyond)..PageNumber(end), |_, _| true);
            removed.for_each(drop);
        }
        for number in first..end.min(end_of_file) {
            images.insert(PageNumber(number), Image::Free);
        }
    }
    Ok(())
}
