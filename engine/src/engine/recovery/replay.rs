//! Replays the journal over the data file. Recovery, seeding, restore and the offline check share
//! this code.
//!
//! Up to the checkpoint's target the replay is *blind*: the file may hold old, new and torn pages,
//! so nothing can be verified on the way. Diffs set bytes, so the result is the same for any such
//! mixture. Pages are verified at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use calamus_disk::FailPoints;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{LogIndex, PageNumber, Timeline};

use super::in_place::{PutError, put_in_place};
use crate::journal::Journal;
use crate::journal::{Frame, FrameKind, ReadFrom};
use crate::limits::tuned;
use crate::store::record::{Record, RecordError};
use crate::store::versions::Image;
use crate::store::{AppliedState, DataFile, View, offset_of};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{Page, checksum};

/// Bytes of frames per read.
pub(crate) const READ_BYTES: usize = 4 << 20;

/// Calls `each` for the frames with indexes `from..until`, in order.
pub(crate) fn for_each_frame<E: From<StorageError>>(
    journal: &Journal,
    source: ReadFrom,
    from: u64,
    until: u64,
    mut each: impl FnMut(&Frame) -> Result<(), E>,
) -> Result<(), E> {
    let mut at = from;
    while at < until {
        let read_bytes = tuned("recovery.read_bytes", READ_BYTES);
        let frames = journal.read_from(source, LogIndex(at), LogIndex(until), read_bytes)?;
        assert!(!frames.is_empty(), "the journal must hold frame {at}");
        for frame in &frames {
            // The journal compares each frame that it reads with its index.
            assert_eq!(frame.log_id().index.0, at, "frames are replayed in order");
            each(frame)?;
            at += 1;
        }
        assert!(at <= until, "frames after {until} were replayed");
    }
    Ok(())
}

/// Advances `state` over a frame using only its headers, without reading pages. Returns the frame's
/// record unless it is void.
pub(crate) fn advance(
    state: &mut AppliedState,
    frame: &Frame,
) -> Result<Option<Record>, RecordError> {
    state.log_id = Some(frame.log_id());
    state.chain = frame.chain();
    match frame.kind() {
        FrameKind::Blank => {}
        FrameKind::Membership => {
            state.membership = Some((frame.log_id(), frame.payload().bytes().clone()))
        }
        FrameKind::Record => {
            let record = Record::decode(frame.payload().bytes())?;
            let header = &record.header;
            // A record that is void here was void when it was applied.
            if header.builds_on(state) {
                state.txn_id = header.last_txn;
                state.digest = header.digest;
                state.wall_time_micros = header.wall_time_micros;
                return Ok(Some(record));
            }
        }
    }
    Ok(None)
}

/// Reads the timeline of a data file, even a mixture of page versions. The timeline is in the first
/// sector of page 0. Only the record of a promotion changes it.
pub(crate) fn timeline_of(data: &DataFile) -> Result<Timeline, StorageError> {
    let bad = |what: &str| StorageError::corrupted(data.path(), 0, what);
    let page = data
        .read_unverified(PageNumber(0))?
        .ok_or_else(|| bad("it has no page 0"))?;
    // Only an intact page proves another format. In any other, the version may be damaged.
    let superblock = if checksum::verify(PageNumber(0), &page) {
        Superblock::decode_from(&data.path(), &page)?
    } else {
        Superblock::decode(&page).map_err(bad)?
    };
    Ok(superblock.timeline)
}

/// Pages that blind replay buffers before it flushes them, 32 MiB.
const MAX_IMAGES: usize = 4096;

/// Replays records over a data file that may be any mixture of page versions.
///
/// Replay verifies nothing, because a page in the file may be torn. It may flush at any time to
/// bound its memory: it writes only versions up to the target, so a crash leaves the same kind of
/// mixture as the interrupted checkpoint.
pub(crate) struct BlindReplay<'d> {
    data: &'d DataFile,
    images: BTreeMap<PageNumber, Image>,
    flushed: BTreeSet<PageNumber>,
}

impl<'d> BlindReplay<'d> {
    pub(crate) fn new(data: &'d DataFile) -> Self {
        Self {
            data,
            images: BTreeMap::new(),
            flushed: BTreeSet::new(),
        }
    }

    /// Applies the page changes of `record`, which was decoded from `bytes`.
    pub(crate) fn put(
        &mut self,
        record: &Record,
        bytes: &[u8],
        fail_points: &FailPoints,
    ) -> Result<(), PutError> {
        put_in_place(self.data, &mut self.images, record, bytes)?;
        if fail_points.is_set("recovery.full_images_skip_zeros") {
            keep_stale_bytes(self.data, &mut self.images, record)?;
        }
        if self.images.len() > tuned("recovery.images", MAX_IMAGES) {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the buffered pages to the file, without a sync.
    pub(crate) fn flush(&mut self) -> Result<(), StorageError> {
        for (number, image) in std::mem::take(&mut self.images) {
            match image {
                Image::Page(page) => self.data.write_run(number, &[page], &|_| Ok(()))?,
                Image::Free => self.data.zero_run(number, 1)?,
            }
            self.flushed.insert(number);
        }
        Ok(())
    }
}

/// Replays from the finished checkpoint to the target, then verifies the resulting state and every
/// touched page. Returns the view at the target and the pages that are not flushed yet.
pub(crate) fn replay_blindly(
    data: &DataFile,
    journal: &Journal,
    checkpoint: &AppliedState,
    target: &AppliedState,
    fail_points: &FailPoints,
) -> Result<(View, BTreeMap<PageNumber, Image>), StorageError> {
    let position = |state: &AppliedState| state.log_end().next_index().0;
    let mut replay = BlindReplay::new(data);
    let mut state = checkpoint.clone();
    // A file of an unknown format must be refused before the replay writes to it.
    timeline_of(data)?;
    let from = position(checkpoint);
    let until = position(target);
    for_each_frame::<StorageError>(journal, ReadFrom::KernelCache, from, until, |frame| {
        let bad = |error: RecordError| {
            let what = format!("frame {}: {error}", frame.log_id());
            if Record::unknown_format_version(frame.payload().bytes()).is_some() {
                StorageError::unknown_format(data.path(), 0, what)
            } else {
                StorageError::corrupted(data.path(), 0, what)
            }
        };
        let Some(record) = advance(&mut state, frame).map_err(bad)? else {
            return Ok(());
        };
        let put = replay.put(&record, frame.payload().bytes(), fail_points);
        put.map_err(|error| match error {
            PutError::Storage(error) => error,
            PutError::Record(error) => bad(error),
        })
    })?;

    let BlindReplay {
        images, flushed, ..
    } = replay;
    if (state.txn_id, state.digest) != (target.txn_id, target.digest) {
        let what = format!(
            "replay ends at txn {} with digest {}, and the target is txn {} with digest {}",
            state.txn_id, state.digest, target.txn_id, target.digest
        );
        return Err(StorageError::corrupted(data.path(), 0, what));
    }

    for (number, image) in &images {
        if let Image::Page(page) = image {
            verify_replayed(data, *number, page)?;
        }
    }
    for number in flushed {
        if images.contains_key(&number) {
            continue;
        }
        if let Some(page) = data.read_unverified(number)? {
            verify_replayed(data, number, &page)?;
        }
    }

    let superblock = match images.get(&PageNumber(0)) {
        Some(Image::Page(page)) => Superblock::decode_from(&data.path(), page)?,
        _ => Superblock::decode_from(&data.path(), &*data.read(PageNumber(0))?)?,
    };
    let applied = AppliedState {
        membership: state.membership,
        ..target.clone()
    };
    let view = View {
        applied,
        superblock,
    };
    Ok((view, images))
}

pub(crate) fn verify_replayed(
    data: &DataFile,
    number: PageNumber,
    page: &Page,
) -> Result<(), StorageError> {
    if checksum::verify(number, page) {
        return Ok(());
    }
    let what = format!("page {number} does not match its checksum after replay");
    Err(StorageError::corrupted(
        data.path(),
        offset_of(number),
        what,
    ))
}

/// The bug of a fail point: keeps the file's old bytes wherever a full page image has zeros.
fn keep_stale_bytes(
    data: &DataFile,
    images: &mut BTreeMap<PageNumber, Image>,
    record: &Record,
) -> Result<(), StorageError> {
    for (number, _) in &record.full {
        let image = images.get_mut(number);
        let stale = data.read_unverified(*number)?;
        let (Some(Image::Page(page)), Some(stale)) = (image, stale) else {
            continue;
        };
        let bytes = Arc::make_mut(page).bytes_mut();
        for (byte, stale) in bytes.iter_mut().zip(stale.bytes()) {
            if *byte == 0 {
                *byte = *stale;
            }
        }
    }
    Ok(())
}
