//! Lets many engines of one process share threads, memory and disk space.
//!
//! The *default* engine is opened as usual, and keeps its own pool. The others are its *guests*. A
//! guest's directory has the usual format, without a reserve.
//!
//! | module | job |
//! | --- | --- |
//! | `crate::pool` | runs the journals and checkpoints of all guests |
//! | `ledger` | counts the memory and the disk space of all engines |
//! | `fence` | takes a directory from a closed guest that still has handles |
//!
//! A guest does not use io_uring. The kernel gives all rings of one thread the same few workers, so
//! the hung writes of some databases would stop the others.

mod fence;
mod ledger;

#[cfg(test)]
mod commons_test;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use calamus_disk::Disk;
use calamus_disk::error::StorageError;
use calamus_disk::ids::DatabaseId;
use parking_lot::Mutex;

use super::{Core, Engine, EngineOptions, OpenError, RecoveryReport};
use crate::pool::Pool;
use crate::space::sizes::Sizes;
use crate::space::{Fitted, Reserve};
use crate::store::PageCache;
use crate::store::meta::NodeIdentity;
use fence::Fence;
use ledger::Ledger;
pub(super) use ledger::Member;

/// 10,000 such maps take 80 of the 128 TiB that a process has on x86-64.
const MAP_BYTES: u64 = 8 << 30;
const FIRST_SEGMENT_BYTES: u64 = 128 << 10;
const SEGMENT_ROOM_BYTES: u64 = 4 << 20;
/// Only a journal whose queue never empties fills this cache.
const CACHE_BYTES: usize = 8 << 20;
/// Opening reads the whole journal, so these two bound its time for a small guest.
const CHECKPOINT_BYTES: u64 = 16 << 20;
const RETENTION_BYTES: u64 = 8 << 20;
/// A checkpoint may rewrite much of the data file. So a large guest waits until its journal has
/// grown by this fraction of that file.
const CHECKPOINT_DIVISOR: u64 = 4;

/// How long opening waits for the last readers of a closed guest.
const LOCK_PATIENCE: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 1000 });
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// Opens further engines, *guests*, that share the means of a default engine.
///
/// - A guest has no threads of its own, and no background scrub: see [`Engine::scrub_once`].
/// - The default's [`EngineOptions::version_bytes_limit`] holds for all engines together, and all
///   use its page cache.
/// - All use the default's reserve, and each counts the space that the others need. So their
///   directories must be on one file system.
#[derive(Clone)]
pub struct Commons {
    default: Weak<Core>,
    default_options: EngineOptions,
}

/// What the engines share.
#[derive(Default)]
pub(super) struct Means {
    pool: Arc<Pool>,
    ledger: Mutex<Ledger>,
    /// The last guest of each directory.
    guests: Mutex<BTreeMap<PathBuf, Weak<Core>>>,
}

/// What only a guest has.
pub(super) struct Guest {
    pub(super) means: Arc<Means>,
    pub(super) reserve: Arc<Reserve>,
    pub(super) cache: Option<Arc<PageCache>>,
    fence: Arc<Fence>,
    is_closed: AtomicBool,
}

impl Commons {
    /// The commons of `default`. It costs nothing before its first guest, and does not keep
    /// `default` open.
    #[must_use]
    pub fn of(default: &Engine) -> Self {
        Self {
            default: Arc::downgrade(&default.core),
            default_options: default.core.options,
        }
    }

    /// The options for building a guest's directory, as in a restore.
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

    /// Like [`Engine::create`], for a guest.
    ///
    /// # Errors
    /// Also if the default engine was dropped.
    pub fn create(
        &self,
        directory: &Path,
        identity: &NodeIdentity,
        database_id: DatabaseId,
    ) -> Result<Engine, OpenError> {
        let (engine, _) = self.start_guest(directory, &|disk, options, guest| {
            Engine::create_as(Some(guest), disk, directory, identity, database_id, options)
        })?;
        Ok(engine)
    }

    /// Like [`Engine::open`], for a guest. If an earlier guest of `directory` is closed, its
    /// remaining handles lose their access to the disk.
    ///
    /// # Errors
    /// Also if the default engine was dropped. [`OpenError::Locked`] if the earlier guest stays open
    /// for another second, or one of its readers or batches does.
    pub fn open(&self, directory: &Path) -> Result<(Engine, RecoveryReport), OpenError> {
        self.start_guest(directory, &|disk, options, guest| {
            Engine::open_as(Some(guest), disk, directory, options)
        })
    }

    fn start_guest(&self, directory: &Path, open: Opener<'_>) -> Opened {
        let Some(default) = self.default.upgrade() else {
            return Err(StorageError::Poisoned("the default database is closed".into()).into());
        };
        let found = || Member::join(Arc::default(), &default);
        let means = &default.member.get_or_init(found).means;
        default.report_use();
        let options = EngineOptions {
            space: self.default_options.space,
            ..self.options()
        };

        let began = Instant::now();
        let (engine, report) = loop {
            means.evict_closed(directory);
            let guest = Guest {
                means: means.clone(),
                reserve: default.reserve.clone(),
                cache: default.cache.clone(),
                fence: Arc::default(),
                is_closed: AtomicBool::new(false),
            };
            match open(guest.fence.around(default.disk.clone()), options, guest) {
                Err(OpenError::Locked(_)) if began.elapsed() < LOCK_PATIENCE => {
                    std::thread::sleep(LOCK_PAUSE);
                }
                opened => break opened?,
            }
        };

        let mut guests = means.guests.lock();
        guests.retain(|_, core| core.strong_count() > 0);
        guests.insert(directory.to_path_buf(), Arc::downgrade(&engine.core));
        Ok((engine, report))
    }
}

type Opened = Result<(Engine, RecoveryReport), OpenError>;
type Opener<'a> = &'a dyn Fn(Arc<dyn Disk>, EngineOptions, Guest) -> Opened;

impl Means {
    fn evict_closed(&self, directory: &Path) {
        let earlier = self.guests.lock().get(directory).and_then(Weak::upgrade);
        if let Some(core) = earlier
            && let Some(guest) = &core.guest
            && guest.is_closed.load(Ordering::Acquire)
        {
            guest.fence.try_evict(&core);
        }
    }
}

impl Guest {
    pub(super) fn pool(&self) -> Arc<Pool> {
        self.means.pool.clone()
    }

    /// Lowers the fitted sizes to those of a guest whose data file has `data_bytes`.
    pub(super) fn limit(sizes: &mut Sizes, fitted: Fitted, data_bytes: u64) {
        sizes.segment_bytes = sizes.segment_bytes.min(SEGMENT_ROOM_BYTES);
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
    /// The last step of closing a guest: waits for its tasks, and ends its account.
    pub(super) fn leave_commons(&self) {
        let (Some(guest), Some(member)) = (&self.guest, self.member.get()) else {
            return;
        };
        self.bell.task.stop();
        self.scrub.task.stop();
        member.leave();
        guest.is_closed.store(true, Ordering::Release);
    }
}
