//! The three uses of a chain of backups: restoring a database, verifying the chain, and seeding a
//! replica.
//!
//! A restore selects backups (`plan.rs`), replays them into a new generation (`build.rs`), starts a
//! new timeline (`fork.rs`) and switches to the new generation. `survivor.rs` does the same with a
//! node's own files as the source. Verification is the same replay with the output discarded. All
//! three lock what they read ([`super::locks`]).

mod build;
pub(super) mod fork;
mod plan;
mod promotion;
pub(super) mod survivor;

#[cfg(test)]
mod plan_test;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use calamus_disk::Disk;
use calamus_disk::ids::{ClusterId, DatabaseId, PageNumber, Timeline, TxnId};

use self::build::Destination;
use super::Backups;
use super::catalog::{Backup, BackupProblem, Catalog, Chain};
use super::error::{ChainError, RestoreError};
use super::id::BackupId;
use super::locks::oldest_chain;
use super::manifest::{BackupKind, Manifest, Position};
use super::progress::{Meter, OnProgress};
use super::reader::{ChunkContent, read_chunks, replay, start_of};
use crate::engine::EngineOptions;
use crate::offline::check_directory;
use crate::replica::seed::{SeedChunk, SeedManifest, SeedResume, StateTracker};
use crate::store::AppliedState;
use crate::store::meta::NodeIdentity;
use crate::tree::page::PAGE_BYTES;
use crate::txn::ReadTxn;

/// The state to restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum RestorePoint {
    /// The newest state in the backups.
    #[default]
    End,
    /// The state after the last frame that has no transaction later than this one.
    Txn(TxnId),
    /// The state after the last frame written at or before this time, in microseconds since 1970.
    Time(u64),
}

/// The options of [`Backups::restore`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The state to restore.
    pub point: RestorePoint,
    /// Use only this backup and its ancestors. By default, the newest chain that covers `point` is
    /// used.
    pub upto: Option<BackupId>,
    /// Replace the database in the directory, after the restored state has been verified.
    pub replace: bool,
    /// The engine options for the restored directory.
    pub engine: EngineOptions,
}

/// The identity of the restored node. Its cluster id and raft id are random.
#[derive(Clone, Copy)]
pub struct NewNode<'n> {
    /// The node's name.
    pub name: &'n str,
    /// The listen address, as HOST:PORT.
    pub listen: &'n str,
    /// The advertised address, as HOST:PORT.
    pub advertise: &'n str,
    /// Encodes a membership that consists of this node alone; `None` for an embedded database.
    pub membership: Option<&'n dyn Fn(&NodeIdentity) -> Bytes>,
}

/// Where a restore builds its database, and for which node.
struct RestoreTarget<'t> {
    disk: &'t Arc<dyn Disk>,
    directory: &'t Path,
    node: NewNode<'t>,
}

/// The result of [`Backups::restore`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The identity of the restored node.
    pub identity: NodeIdentity,
    /// The backups that were read.
    pub backups: Vec<BackupId>,
    /// The state of the old cluster that was restored and verified.
    pub restored: Position,
    /// The timeline of that state.
    pub forked_from: Timeline,
    /// The new timeline.
    pub timeline: Timeline,
    /// The state of the new database, after the first record of its timeline.
    pub applied: AppliedState,
    /// For [`RestorePoint::Time`]: the transactions after which the recorded time jumps back. A
    /// clock was wrong around each of them, so nearby times are uncertain.
    pub clock_set_back_after: Vec<TxnId>,
}

/// The result of [`Backups::verify`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct VerifyReport {
    /// The number of intact backups.
    pub backups: u64,
    /// Their stored size.
    pub stored_bytes: u64,
    /// The problems found. A chain is not read past its first problem.
    pub problems: Vec<BackupProblem>,
}

impl VerifyReport {
    /// Whether there is a backup, and no problem was found.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.backups > 0 && self.problems.is_empty()
    }
}

/// Receives the chunks of a seed stream. It stops the stream by returning [`ControlFlow::Break`].
pub type OnPiece<'p> = &'p mut dyn FnMut(SeedChunk) -> ControlFlow<()>;

/// Reads the verified state of a restore before its commit point, while the directory is locked.
/// [`ControlFlow::Break`] stops the restore.
#[doc(hidden)]
pub type BeforeCommit<'b> = &'b mut dyn FnMut(&ReadTxn) -> ControlFlow<()>;

/// The full backup of the oldest chain that a restore reads. `None` if it will find nothing to
/// restore.
fn oldest_needed(
    catalog: &Catalog,
    point: RestorePoint,
    upto: Option<&BackupId>,
) -> Option<BackupId> {
    let until = match point {
        // The search for a time may read any chain.
        RestorePoint::Time(_) if upto.is_none() => return oldest_chain(catalog),
        RestorePoint::Time(_) | RestorePoint::End => None,
        RestorePoint::Txn(txn_id) => Some(txn_id),
    };
    let chain = plan::select(catalog, upto, until).ok()?;
    Some(chain[0].manifest.backup_id())
}

/// The full backup of the chain with the newest state.
fn newest_chain(catalog: &Catalog) -> Option<BackupId> {
    oldest_needed(catalog, RestorePoint::End, None)
}

impl Backups {
    /// Restores a database into `directory`, which is created if necessary.
    ///
    /// # Errors
    /// If the backups are damaged or do not cover the point, the directory is not empty and
    /// `replace` is off, the restored state fails verification, or the disk fails. The directory is
    /// then unchanged.
    pub fn restore(
        &self,
        disk: &Arc<dyn Disk>,
        directory: &Path,
        node: NewNode<'_>,
        options: &RestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, RestoreError> {
        let before_commit: BeforeCommit<'_> = &mut |_| ControlFlow::Continue(());
        self.restore_with(disk, directory, node, options, before_commit, on_progress)
    }

    /// Like [`Self::restore`], with the same errors, but calls `before_commit`.
    #[doc(hidden)]
    pub fn restore_with(
        &self,
        disk: &Arc<dyn Disk>,
        directory: &Path,
        node: NewNode<'_>,
        options: &RestoreOptions,
        before_commit: BeforeCommit<'_>,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, RestoreError> {
        let (catalog, _lock) =
            self.list_locked(|found| oldest_needed(found, options.point, options.upto.as_ref()))?;
        let target = RestoreTarget {
            disk,
            directory,
            node,
        };
        self.restore_listed(&catalog, target, options, before_commit, on_progress)
    }

    fn restore_listed(
        &self,
        catalog: &Catalog,
        target: RestoreTarget<'_>,
        options: &RestoreOptions,
        before_commit: BeforeCommit<'_>,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, RestoreError> {
        let upto = options.upto.as_ref();
        let mut meter = Meter::new(&*self.clock, None, on_progress);
        let (until, clock_set_back_after) = match options.point {
            RestorePoint::End => (None, Vec::new()),
            RestorePoint::Txn(txn_id) => (Some(txn_id), Vec::new()),
            RestorePoint::Time(micros) => {
                let (txn_id, set_back) =
                    plan::txn_at(&*self.store, catalog, upto, micros, &mut meter)?;
                (Some(txn_id), set_back)
            }
        };
        let chain = plan::select(catalog, upto, until)?;
        let destination = Destination::prepare(
            target.disk,
            target.directory,
            options.replace,
            &options.engine,
        )?;
        let stored_bytes = chain
            .iter()
            .map(|backup| backup.manifest.stored_bytes)
            .sum();
        meter.add_total(stored_bytes);

        let full = &chain[0].manifest;
        let mut restored = start_of(full);
        let superblock = destination.build(Some(full.page_count), |sink| {
            for backup in chain {
                let flow = replay(
                    &*self.store,
                    &backup.manifest,
                    &mut restored,
                    until,
                    &mut meter,
                    sink,
                )?;
                if flow.is_break() {
                    break;
                }
            }
            Ok(())
        })?;
        if superblock.database_id != full.database_id() {
            return Err(build::differs(
                "page 0 belongs to a different database than the manifest",
            ));
        }
        destination.verify(&superblock, &restored, &mut meter)?;

        let (meta, timeline) = fork::fork(
            &destination,
            &restored,
            target.node,
            &*self.clock,
            self.clock.wall_micros(),
            before_commit,
        )?;
        destination.switch(&meta)?;
        Ok(RestoreReport {
            identity: meta.identity,
            backups: chain
                .iter()
                .map(|backup| backup.manifest.backup_id())
                .collect(),
            restored: Position::of(&restored.state),
            forked_from: restored.timeline,
            timeline,
            applied: meta.checkpoint,
            clock_set_back_after,
        })
    }

    /// Reads every byte of every chain, and verifies all checksums, hashes, chain values and end
    /// positions.
    ///
    /// Only [`Self::verify_deep`] shows that the pages and frames produce the digest in the
    /// manifest.
    ///
    /// # Errors
    /// If the store cannot be read, or `on_progress` cancels. Damaged backups are listed in the
    /// report instead.
    pub fn verify(&self, on_progress: OnProgress<'_>) -> Result<VerifyReport, RestoreError> {
        let (catalog, _lock) = self.list_locked(oldest_chain)?;
        self.verify_listed(&catalog, on_progress)
    }

    fn verify_listed(
        &self,
        catalog: &Catalog,
        on_progress: OnProgress<'_>,
    ) -> Result<VerifyReport, RestoreError> {
        let mut report = VerifyReport {
            problems: catalog.problems.clone(),
            ..VerifyReport::default()
        };
        let mut meter = Meter::new(&*self.clock, self.options.bytes_per_second, on_progress);
        meter.add_total(catalog.chains.iter().map(Chain::stored_bytes).sum());
        for chain in &catalog.chains {
            let mut tracker = start_of(chain.full());
            for Backup { manifest, .. } in &chain.backups {
                match self.verify_backup(manifest, &mut tracker, &mut meter) {
                    Ok(()) => {
                        report.backups += 1;
                        report.stored_bytes += manifest.stored_bytes;
                    }
                    Err(RestoreError::Chain(ChainError::Damaged { object, what })) => {
                        report.problems.push(BackupProblem {
                            id: manifest.backup_id(),
                            object,
                            what,
                        });
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(report)
    }

    /// Replays one backup and discards the output.
    fn verify_backup(
        &self,
        manifest: &Manifest,
        tracker: &mut StateTracker,
        meter: &mut Meter<'_>,
    ) -> Result<(), RestoreError> {
        replay(
            &*self.store,
            manifest,
            tracker,
            None,
            meter,
            &mut |_| Ok(()),
        )
        .map(drop)
    }

    /// Like [`Self::verify`], for the chain that a restore of the newest state would read.
    ///
    /// # Errors
    /// Fails if that chain is missing, damaged or unreadable, or if `on_progress` cancels.
    pub fn verify_newest(&self, on_progress: OnProgress<'_>) -> Result<(), RestoreError> {
        let (catalog, _lock) = self.list_locked(newest_chain)?;
        let chain = plan::select(&catalog, None, None)?;
        let mut meter = Meter::new(&*self.clock, self.options.bytes_per_second, on_progress);
        let mut tracker = start_of(&chain[0].manifest);
        for backup in chain {
            self.verify_backup(&backup.manifest, &mut tracker, &mut meter)?;
        }
        Ok(())
    }

    /// Like [`Self::verify`], but also restores each chain into `scratch` and checks the result.
    /// `scratch` must not exist, and is removed afterwards. After an error, the caller removes it.
    ///
    /// # Errors
    /// See [`Self::verify`] and [`Self::restore`].
    pub fn verify_deep(
        &self,
        disk: &Arc<dyn Disk>,
        scratch: &Path,
        options: &RestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<VerifyReport, RestoreError> {
        let before_commit: BeforeCommit<'_> = &mut |_| ControlFlow::Continue(());
        self.verify_deep_with(disk, scratch, options, before_commit, on_progress)
    }

    /// Like [`Self::verify_deep`], with the same errors, but calls `before_commit` for each chain
    /// that it restores, oldest first.
    #[doc(hidden)]
    pub fn verify_deep_with(
        &self,
        disk: &Arc<dyn Disk>,
        scratch: &Path,
        options: &RestoreOptions,
        before_commit: BeforeCommit<'_>,
        on_progress: OnProgress<'_>,
    ) -> Result<VerifyReport, RestoreError> {
        let (catalog, _lock) = self.list_locked(oldest_chain)?;
        let mut report = self.verify_listed(&catalog, &mut *on_progress)?;
        for chain in &catalog.chains {
            let mut ids = chain
                .backups
                .iter()
                .map(|backup| backup.manifest.backup_id());
            if ids.any(|id| report.problems.iter().any(|problem| problem.id == id)) {
                continue;
            }
            let id = chain.newest().manifest.backup_id();
            let node = NewNode {
                name: "check",
                listen: "",
                advertise: "",
                membership: None,
            };
            let options = RestoreOptions {
                upto: Some(id.clone()),
                replace: false,
                ..options.clone()
            };
            let target = RestoreTarget {
                disk,
                directory: scratch,
                node,
            };
            let restored = self.restore_listed(
                &catalog,
                target,
                &options,
                &mut *before_commit,
                &mut *on_progress,
            );
            let problem = match restored {
                Ok(_) => {
                    let findings = check_directory(disk, scratch, &mut |_| {})?.findings;
                    findings
                        .first()
                        .map(|finding| format!("the restored database fails the check: {finding}"))
                }
                Err(RestoreError::Differs(what)) => Some(what),
                Err(error) => return Err(error),
            };
            disk.remove_dir_all(scratch)?;
            if let Some(what) = problem {
                let object = id.manifest_name();
                report.problems.push(BackupProblem { id, object, what });
            }
        }
        Ok(report)
    }

    /// Sends the newest chain to `on_piece` as a seed stream, resuming after `received` if given.
    /// Empty chunks serve as keep-alives while received data is skipped. There is no
    /// [`SeedChunk::Done`]: a node sends the later commits.
    ///
    /// This works because a full backup is a stored seed stream, and its increments are the
    /// committed frames after it. So the end of the chain looks to the receiver like a source that
    /// died. The node that resumes the stream checks that it has the same history and the missing
    /// frames. The receiver verifies the final state.
    ///
    /// # Errors
    /// If the backups are damaged, do not match `received`, or belong to another database or
    /// cluster. Backups from before a restore belong to another cluster, even if both histories
    /// start alike.
    pub fn seed(
        &self,
        database_id: DatabaseId,
        cluster_id: ClusterId,
        received: Option<&SeedResume>,
        on_piece: OnPiece<'_>,
    ) -> Result<(), RestoreError> {
        let (catalog, _lock) = self.list_locked(newest_chain)?;
        let chain = plan::select(&catalog, None, None)?;
        let full = &chain[0].manifest;
        let database = full.database_id();
        let cluster = full.cluster_id();
        if database != database_id || cluster != cluster_id {
            return Err(RestoreError::Foreign {
                database,
                cluster,
                wanted: cluster_id,
            });
        }
        let start = SeedManifest {
            database_id,
            page_count: full.page_count,
            checkpoint: full.start_state(),
        };
        if received.is_none() {
            let flow = on_piece(SeedChunk::Manifest(start.encode()));
            if flow.is_break() {
                return Ok(());
            }
        }

        let received = received
            .cloned()
            .unwrap_or_else(|| SeedResume::from_manifest(&start));
        if received.checkpoint != start.checkpoint || received.page_count != start.page_count {
            return Err(RestoreError::Point(
                "the data received so far is not from the newest chain".into(),
            ));
        }
        self.send_rest(chain, &received, on_piece)
    }

    fn send_rest(
        &self,
        chain: &[Backup],
        received: &SeedResume,
        on_piece: OnPiece<'_>,
    ) -> Result<(), RestoreError> {
        let full = &chain[0].manifest;
        let target = full.end.log_id();
        let next_page = received.next_page.0;
        let pages_done = |pages_sent| SeedChunk::PagesDone {
            target,
            target_txn: TxnId(full.end.txn_id),
            pages_sent,
        };
        // The total may differ from the manifest's: an earlier source may have omitted pages that
        // were free by then.
        let mut pages_sent = received.pages_sent;
        for Backup { manifest, .. } in chain {
            if next_page == full.page_count && received.last >= manifest.end.log_id() {
                continue;
            }
            let mut sending_pages =
                manifest.kind == BackupKind::Full && next_page < full.page_count;
            let flow = read_chunks(&*self.store, manifest, |content, _| {
                let mut chunks = Vec::new();
                match content {
                    ChunkContent::Pages(runs) => {
                        for (first, bytes) in runs {
                            let skip = next_page.saturating_sub(first.0) as usize * PAGE_BYTES;
                            if skip < bytes.len() {
                                let first = PageNumber(first.0.max(next_page));
                                let bytes = bytes.slice(skip..);
                                pages_sent += (bytes.len() / PAGE_BYTES) as u64;
                                chunks.push(SeedChunk::Pages {
                                    first,
                                    bytes,
                                    target,
                                });
                            }
                        }
                    }
                    ChunkContent::Frames(mut frames) => {
                        if sending_pages {
                            sending_pages = false;
                            chunks.push(pages_done(pages_sent));
                        }
                        frames.retain(|frame| Some(frame.log_id()) > received.last);
                        chunks.push(SeedChunk::Frames(frames));
                    }
                }
                if chunks.is_empty() {
                    chunks.push(SeedChunk::Frames(Vec::new()));
                }
                Ok(chunks.into_iter().try_for_each(&mut *on_piece))
            })?;
            if flow.is_break() {
                break;
            }
            if sending_pages {
                let flow = on_piece(pages_done(pages_sent));
                if flow.is_break() {
                    break;
                }
            }
        }
        Ok(())
    }
}
