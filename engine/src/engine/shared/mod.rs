//! Lets many engines of one process share threads, memory and disk space.
//!
//! The *default* engine is opened as usual, and keeps its own pool. The others are *secondary*
//! engines. The directory of a secondary engine has the usual format, without a reserve.
//!
//! | module | job |
//! | --- | --- |
//! | `crate::pool` | runs the journals and checkpoints of all secondary engines |
//! | `ledger` | counts the memory and the disk space of all engines |
//! | `disk_fence` | takes a directory from a closed secondary engine that still has handles |
//!
//! A secondary engine does not use io_uring. The kernel gives all rings of one thread the same few
//! workers, so the hung writes of some databases would stop the others.

mod disk_fence;
mod ledger;

#[cfg(test)]
mod shared_test;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_disk::ids::DatabaseId;

use super::{Core, Engine, EngineOptions, OpenError, RecoveryReport};
use crate::pool::Pool;
use crate::space::sizes::Sizes;
use crate::space::{Fitted, Reserve};
use crate::store::PageCache;
use crate::store::meta::NodeIdentity;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::{Mutex, thread};
use disk_fence::DiskFence;
use ledger::Ledger;
pub(super) use ledger::LedgerMember;

/// 10,000 such maps take 80 of the 128 TiB that a process has on x86-64.
const MAP_BYTES: u64 = 8 << 30;
const FIRST_SEGMENT_BYTES: u64 = 128 << 10;
const SEGMENT_ALLOCATION_BYTES: u64 = 4 << 20;
/// Only a journal whose queue never empties fills this cache.
const CACHE_BYTES: usize = 8 << 20;
/// Opening reads the whole journal, so these two bound its time for a small secondary engine.
const CHECKPOINT_BYTES: u64 = 16 << 20;
const RETENTION_BYTES: u64 = 8 << 20;
/// A checkpoint may rewrite much of the data file. So a large secondary engine waits until its
/// journal has grown by this fraction of that file.
const CHECKPOINT_DIVISOR: u64 = 4;

/// How long opening waits for the last readers of a closed secondary engine.
const LOCK_PATIENCE: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 1000 });
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// Opens *secondary* engines, which share threads, memory and disk space with a default engine.
///
/// - A secondary engine has no threads of its own, and no background scrub: see
///   [`Engine::scrub_once`].
/// - The default's [`EngineOptions::version_bytes_limit`] holds for all engines together, and all
///   use its page cache.
/// - All use the default's reserve, and each counts the space that the others need. So their
///   directories must be on one file system.
#[derive(Clone)]
pub struct SharedResources {
    default: Weak<Core>,
    default_options: EngineOptions,
}

/// The pool and the ledger that the engines share.
#[derive(Default)]
pub(super) struct SharedState {
    pool: Arc<Pool>,
    ledger: Mutex<Ledger>,
    /// The last secondary engine of each directory.
    secondaries: Mutex<BTreeMap<PathBuf, Weak<Core>>>,
}

/// What only a secondary engine has.
pub(super) struct Secondary {
    pub(super) shared: Arc<SharedState>,
    pub(super) reserve: Arc<Reserve>,
    pub(super) cache: Option<Arc<PageCache>>,
    fence: Arc<DiskFence>,
    is_closed: AtomicBool,
}

impl SharedResources {
    /// The resources of `default`. The handle costs nothing until it opens a secondary engine, and
    /// does not keep `default` open.
    #[must_use]
    pub fn of(default: &Engine) -> Self {
        Self {
            default: Arc::downgrade(&default.core),
            default_options: default.core.options,
        }
    }

    /// The options for building a secondary engine's directory, as in a restore.
    #[must_use]
    pub fn options(&self) -> EngineOptions {
        let mut options = self.default_options;
        let journal = &mut options.journal;
        journal.first_segment_bytes = journal.first_segment_bytes.min(FIRST_SEGMENT_BYTES);
        journal.cache_bytes = journal.cache_bytes.min(CACHE_BYTES);
        options.map_bytes = options.map_bytes.min(MAP_BYTES);
        options.io_uring = false;
        options.space.reserve_bytes = 0;
        options
    }

    /// Like [`Engine::create`], for a secondary engine.
    ///
    /// # Errors
    /// Also if the default engine was dropped.
    pub fn create(
        &self,
        directory: &Path,
        identity: &NodeIdentity,
        database_id: DatabaseId,
    ) -> Result<Engine, OpenError> {
        let (engine, _) = self.start_secondary(directory, &|disk, options, secondary| {
            Engine::create_as(
                Some(secondary),
                disk,
                directory,
                identity,
                database_id,
                options,
            )
        })?;
        Ok(engine)
    }

    /// Like [`Engine::open`], for a secondary engine. If an earlier engine of `directory` is
    /// closed, its remaining handles lose their access to the disk.
    ///
    /// # Errors
    /// Also if the default engine was dropped. [`OpenError::Locked`] if the earlier engine stays
    /// open for another second, or one of its readers or batches does.
    pub fn open(&self, directory: &Path) -> Result<(Engine, RecoveryReport), OpenError> {
        self.start_secondary(directory, &|disk, options, secondary| {
            Engine::open_as(Some(secondary), disk, directory, options)
        })
    }

    fn start_secondary(&self, directory: &Path, open: Opener<'_>) -> Opened {
        let Some(default) = self.default.upgrade() else {
            return Err(StorageError::Poisoned("the default database is closed".into()).into());
        };
        let found = || LedgerMember::join(Arc::default(), &default);
        let shared = &default.member.get_or_init(found).shared;
        default.report_use();
        let options = EngineOptions {
            space: self.default_options.space,
            ..self.options()
        };

        let began = Instant::now();
        let (engine, report) = loop {
            shared.evict_closed(directory);
            let secondary = Secondary {
                shared: shared.clone(),
                reserve: default.reserve.clone(),
                cache: default.cache.clone(),
                fence: Arc::default(),
                is_closed: AtomicBool::new(false),
            };
            match open(
                secondary.fence.around(default.disk.clone()),
                options,
                secondary,
            ) {
                Err(OpenError::Locked(_)) if began.elapsed() < LOCK_PATIENCE => {
                    thread::sleep(LOCK_PAUSE);
                }
                opened => break opened?,
            }
        };

        let mut secondaries = shared.secondaries.lock();
        secondaries.retain(|_, core| core.strong_count() > 0);
        secondaries.insert(directory.to_path_buf(), Arc::downgrade(&engine.core));
        Ok((engine, report))
    }
}

type Opened = Result<(Engine, RecoveryReport), OpenError>;
type Opener<'a> = &'a dyn Fn(Arc<dyn Disk>, EngineOptions, Secondary) -> Opened;

impl SharedState {
    fn evict_closed(&self, directory: &Path) {
        let earlier = self
            .secondaries
            .lock()
            .get(directory)
            .and_then(Weak::upgrade);
        if let Some(core) = earlier
            && let Some(secondary) = &core.secondary
            && secondary.is_closed.load(Ordering::Acquire)
        {
            secondary.fence.try_evict(&core);
        }
    }
}

impl Secondary {
    pub(super) fn pool(&self) -> Arc<Pool> {
        self.shared.pool.clone()
    }

    /// Lowers the fitted sizes to those of a secondary engine whose data file has `data_bytes`.
    pub(super) fn limit(sizes: &mut Sizes, fitted: Fitted, data_bytes: u64) {
        sizes.segment_bytes = sizes.segment_bytes.min(SEGMENT_ALLOCATION_BYTES);
        if fitted.checkpoint {
            let distance = CHECKPOINT_BYTES.max(data_bytes / CHECKPOINT_DIVISOR);
            sizes.checkpoint_bytes = sizes.checkpoint_bytes.min(distance);
        }
        if fitted.retention {
            sizes.retention_bytes = sizes.retention_bytes.min(RETENTION_BYTES);
        }
    }
}

impl Core {
    /// The last step of closing a secondary engine: waits for its tasks, and ends its account.
    pub(super) fn close_secondary(&self) {
        let (Some(secondary), Some(member)) = (&self.secondary, self.member.get()) else {
            return;
        };
        self.wakeup.task.stop();
        self.scrub.task.stop();
        member.leave();
        secondary.is_closed.store(true, Ordering::Release);
    }
}
