//! Builds a new generation in the destination of a restore, verifies it, and switches to it.
//!
//! | `node.meta` | `restoring` | other files | replace | action |
//! | --- | --- | --- | --- | --- |
//! | no | no | none, `lock`, or those of a new file system | any | build |
//! | no | yes | any | any | remove the output of the interrupted restore, then build |
//! | no | no | some | no | reject |
//! | no | no | some | yes | build after the highest generation; keep existing files until the switch |
//! | yes | any | any | no | reject: the directory holds a database |
//! | yes | any | any | yes | build after the highest generation; keep the old one until the switch |
//!
//! `restoring` is an empty marker file that is durable before the build starts. It marks
//! generations without a `node.meta` as disposable. It is ignored if `node.meta` exists. A directory
//! that has a generation already gets no marker: its `node.meta` may be lost, now or later, and that
//! generation may be the last copy of its data.
//!
//! # Crash safety
//!
//! After the new generation is verified, the switch has three steps:
//! 1. Replace the vote if it is unreadable or has a lower term than the new log. If the old
//!    database starts again after a crash, the higher term breaks none of its promises.
//! 2. Replace `node.meta` by one rename. This is the commit point of the restore.
//! 3. Remove the old log's ceiling, the old generations and the marker. After a crash, the next start
//!    cleans up.
//!
//! A generation that was built but not switched in is removed by the next restore or the next
//! start.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{Generation, LogId, PageNumber, Term};
use calamus_disk::{Disk, OpenMode, WriteBehind, belongs_to_file_system, create_dir_durable};

use crate::backup::error::RestoreError;
use crate::backup::progress::{Meter, Stage, Stopped};
use crate::backup::reader::{ReplayItem, ReplaySink};
use crate::engine::recovery::in_place::PutError;
use crate::engine::recovery::replay::BlindReplay;
use crate::engine::{
    Engine, EngineOptions, OpenError, Paths, StoredVote, VOTE_SLOT_BYTES, Vote, read_meta,
    remove_other_generations, take_lock,
};
use crate::journal::LogEnd;
use crate::replica::seed::StateTracker;
use crate::store::meta::{NodeMeta, SLOT_BYTES};
use crate::store::slots::SlotFile;
use crate::store::{DataFile, DigestError, NewPages, digest_of_file, offset_of, verified_checksum};
use crate::tree::page::superblock::Superblock;

const MARKER: &str = "restoring";

/// A locked directory with a new generation. Dropping it before the switch removes that generation.
pub(super) struct Destination<'d> {
    pub(super) disk: &'d Arc<dyn Disk>,
    pub(super) directory: &'d Path,
    pub(super) options: &'d EngineOptions,
    pub(super) generation: Generation,
    /// The new generation's directory.
    pub(super) home: PathBuf,
    pub(super) lock: Arc<dyn Send + Sync>,
    /// The directory's existing vote. It is empty if the file is unreadable.
    stored: StoredVote,
    switched: bool,
}

impl<'d> Destination<'d> {
    /// Locks the directory and creates an empty generation, by the table above.
    pub(super) fn prepare(
        disk: &'d Arc<dyn Disk>,
        directory: &'d Path,
        replace: bool,
        options: &'d EngineOptions,
    ) -> Result<Self, RestoreError> {
        ensure_empty(&**disk, directory, replace)?;
        create_dir_durable(&**disk, directory)?;
        let lock = take_lock(&**disk, directory).map_err(lock_error)?;
        // Another process may have used the directory before the lock was taken.
        ensure_empty(&**disk, directory, replace)?;

        let has_meta = Engine::exists(&**disk, directory)?;
        let mark = directory.join(MARKER);
        if !has_meta && disk.exists(&mark)? {
            remove_other_generations(&**disk, directory, Generation(u64::MAX))?;
        }
        if has_meta && let Ok(meta) = read_meta(&**disk, directory) {
            remove_other_generations(&**disk, directory, meta.generation)?;
        }
        let highest = Paths::highest_generation(&**disk, directory)?;
        if highest.is_none() && !disk.exists(&mark)? {
            disk.open(&mark, OpenMode::CreateNew)?.sync_data()?;
        }
        disk.sync_dir(directory)?;

        // A vote counts only if it is readable and the directory has a `node.meta`.
        let stored = if has_meta {
            readable_vote(&**disk, directory)
        } else {
            None
        };
        let generation = highest.map_or(Generation(1), Generation::next);
        let home = Paths::generation(directory, generation);
        disk.create_dir_all(&home)?;
        Ok(Self {
            disk,
            directory,
            options,
            generation,
            home,
            lock,
            stored: stored.unwrap_or_default(),
            switched: false,
        })
    }

    /// Writes the pages and records of `source` into the data file, syncs it, and returns its
    /// superblock.
    ///
    /// Creates the file with `page_count` pages. With `None`, the file already exists and `source`
    /// yields only records.
    pub(super) fn build(
        &self,
        page_count: Option<u32>,
        source: impl FnOnce(ReplaySink<'_>) -> Result<(), RestoreError>,
    ) -> Result<Superblock, RestoreError> {
        let path = Paths::data(&self.home);
        let mut pages = None;
        if let Some(page_count) = page_count {
            let file = self.disk.open(&path, OpenMode::CreateNew)?;
            file.set_len(offset_of(PageNumber(page_count)))?;
            pages = Some(NewPages::new(WriteBehind::new(file), page_count));
        }
        // The replay reads the file, so all pages must be written before the first record.
        let end_pages = |pages: &mut Option<NewPages<_>>| match pages.take() {
            Some(mut pages) => pages.end(),
            None => Ok(()),
        };
        let data = DataFile::open(&**self.disk, &path, OpenMode::Write, self.options.map_bytes)?;
        let mut replay = BlindReplay::new(&data);
        source(&mut |item| match item {
            ReplayItem::Pages(first, bytes) => pages
                .as_mut()
                .expect("pages precede records")
                .take(first, bytes)
                .map_err(PutError::Storage),
            ReplayItem::Record(record, frame) => {
                end_pages(&mut pages).map_err(PutError::Storage)?;
                replay.put(record, frame.payload().bytes(), &self.options.fail_points)
            }
        })?;
        end_pages(&mut pages)?;
        replay.flush()?;

        let page = data
            .read_unverified(PageNumber(0))?
            .ok_or_else(|| differs("it has no page 0"))?;
        let superblock = Superblock::decode(&page).map_err(differs)?;
        data.set_page_count(superblock.page_count)?;
        data.sync()?;
        Ok(superblock)
    }

    /// Verifies every page checksum, and compares the superblock and the digest with the expected
    /// state.
    pub(super) fn verify(
        &self,
        superblock: &Superblock,
        expected: &StateTracker,
        meter: &mut Meter<'_>,
    ) -> Result<(), RestoreError> {
        let txn_id = expected.state.txn_id;
        let digest = expected.state.digest;
        if superblock.timeline != expected.timeline {
            return Err(differs(
                "page 0 belongs to a different timeline than the frames",
            ));
        }
        if superblock.txn_id != txn_id {
            return Err(differs(format!(
                "page 0 is at txn {}, but the frames end at txn {txn_id}",
                superblock.txn_id
            )));
        }
        // Read through a new handle, not one that wrote the file.
        let file = self.disk.open(&Paths::data(&self.home), OpenMode::Read)?;
        meter.add_total(offset_of(PageNumber(superblock.page_count)));
        let mut report = |bytes| match meter.moved(Stage::Verify, bytes) {
            Ok(()) => ControlFlow::Continue(()),
            Err(Stopped) => ControlFlow::Break(()),
        };
        match digest_of_file(
            &*file,
            superblock.page_count,
            &verified_checksum,
            &mut report,
        ) {
            Ok(found) if found == digest => Ok(()),
            Ok(found) => Err(differs(format!(
                "its digest is {found}, but txn {txn_id} had digest {digest}"
            ))),
            Err(DigestError::Storage(error)) => Err(error.into()),
            Err(DigestError::Damaged(what)) => Err(differs(what)),
            Err(DigestError::Stopped) => Err(RestoreError::Stopped),
        }
    }

    /// The id of a new entry after `end`. It has the highest term of the log and the vote, and at
    /// least term 1.
    pub(super) fn next_log_id(&self, end: LogEnd) -> LogId {
        let vote_term = self.stored.vote.map(|vote| vote.term);
        let log_term = end.previous.map(|last| last.term);
        let highest = vote_term.max(log_term);
        LogId {
            term: highest.unwrap_or_default().max(Term(1)),
            index: end.next_index(),
        }
    }

    /// Makes the new generation current, in the three steps above.
    pub(super) fn switch(mut self, meta: &NodeMeta) -> Result<(), RestoreError> {
        assert_eq!(
            meta.generation, self.generation,
            "the switch keeps the generation that was built, and removes all others"
        );
        let disk = &**self.disk;
        disk.sync_dir(&self.home)?;
        disk.sync_dir(self.directory)?;
        let term = meta
            .checkpoint
            .log_id
            .expect("the timeline has its first record")
            .term;
        let mut stored = self.stored;
        let write_vote = |stored: StoredVote| {
            let path = Paths::vote(self.directory);
            SlotFile::replace(disk, &path, VOTE_SLOT_BYTES, &stored.encode()).map(drop)
        };
        if stored.vote.is_none_or(|vote| vote.term < term) {
            stored.vote = Some(Vote {
                term,
                node: Some(meta.identity.raft_id),
                committed: false,
            });
            write_vote(stored)?;
        }
        // Even if the next write fails, `node.meta` may refer to the new generation, so it must be
        // kept.
        self.switched = true;
        SlotFile::replace(
            disk,
            &Paths::meta(self.directory),
            SLOT_BYTES,
            &meta.encode(),
        )?;
        let clear = || -> Result<(), StorageError> {
            if stored.ceiling.is_some() {
                let ceiling = None;
                write_vote(StoredVote { ceiling, ..stored })?;
            }
            remove_other_generations(disk, self.directory, meta.generation)?;
            let mark = self.directory.join(MARKER);
            if disk.exists(&mark)? {
                disk.remove_file(&mark)?;
            }
            disk.sync_dir(self.directory)
        };
        if let Err(error) = clear() {
            tracing::warn!(%error, "cannot remove the replaced files; the next start removes them");
        }
        Ok(())
    }
}

impl Drop for Destination<'_> {
    fn drop(&mut self) {
        if !self.switched
            && let Err(error) = self.disk.remove_dir_all(&self.home)
        {
            tracing::warn!(
                %error,
                "cannot remove an unfinished restore; the next restore or start removes it"
            );
        }
    }
}

fn readable_vote(disk: &dyn Disk, directory: &Path) -> Option<StoredVote> {
    let bytes = SlotFile::read(disk, &Paths::vote(directory), VOTE_SLOT_BYTES).ok()?;
    StoredVote::decode(&bytes).ok()
}

pub(super) fn differs(what: impl Into<String>) -> RestoreError {
    RestoreError::Differs(what.into())
}

pub(super) fn lock_error(error: OpenError) -> RestoreError {
    match error {
        OpenError::Locked(directory) => RestoreError::Locked(directory),
        error => error.into(),
    }
}

/// Rejects a directory that is not empty, unless `replace` is set.
fn ensure_empty(disk: &dyn Disk, directory: &Path, replace: bool) -> Result<(), RestoreError> {
    if replace || !disk.exists(directory)? {
        return Ok(());
    }
    let mut found = disk.list_dir(directory)?;
    found.retain(|name| !belongs_to_file_system(name) && name != "lock");
    let has = |wanted: &str| found.iter().any(|name| name == wanted);
    let is_interrupted_restore = has(MARKER) && !has("node.meta");
    if found.is_empty() || is_interrupted_restore {
        return Ok(());
    }
    let found = found
        .into_iter()
        .rfind(|name| name != MARKER)
        .unwrap_or_default();
    Err(RestoreError::NotEmpty {
        directory: directory.to_path_buf(),
        found,
    })
}
