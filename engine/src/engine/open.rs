//! Creates and opens a directory. Opening runs the steps of [recovery](super::recovery).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use calamus_disk::error::StorageError;
use calamus_disk::ids::{DatabaseId, Digest, Generation, LogId, PageNumber, Timeline, TxnId};
use calamus_disk::{Disk, OpenMode, create_dir_durable};

use super::background::BackgroundTasks;
use super::log::{StoredVote, VOTE_SLOT_BYTES};
use super::paths::{Paths, parse_generation};
use super::purge::Pins;
use super::recovery::decide::LogLength;
use super::recovery::replay::{for_each_frame, replay_blindly};
use super::recovery::{Decision, Observed, decide};
use super::scrub::{Scrub, note_repaired_slot};
use super::shared::{LedgerMember, Secondary};
use super::{Core, CurrentStore, Engine, EngineOptions, MetaFile, OpenError, RecoveryReport};
use crate::journal::CHAIN_START;
use crate::journal::{Journal, JournalMode, JournalOptions, LogEnd, ReadFrom, UncertainEnd};
use crate::pool::Pool;
use crate::space::Reserve;
use crate::store::damage::FoundBy;
use crate::store::meta::{NodeIdentity, NodeMeta, SLOT_BYTES};
use crate::store::slots::{SlotDamage, SlotFile};
use crate::store::{AppliedState, Counters, DataFile, Home, PageCache, Store, StoreLimits, View};
use crate::sync::atomic::AtomicBool;
use crate::sync::{Mutex, ReentrantMutex};
use crate::tree::alloc::{Allocator, BitmapPages};
use crate::tree::btree::{PageRef, ReadError, TreeState};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{Page, checksum};

/// The pages and the state of an empty database. They are the same on every node.
fn first_pages(database_id: DatabaseId) -> (Vec<Box<Page>>, AppliedState) {
    struct First(Vec<Box<Page>>);

    impl BitmapPages for First {
        fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
            Ok(PageRef::Mapped(&self.0[number.0 as usize]))
        }

        fn page_mut(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
            Ok(&mut self.0[number.0 as usize])
        }

        fn new_bitmap(&mut self, number: PageNumber) -> Result<&mut Page, ReadError> {
            self.page_mut(number)
        }
    }

    let mut pages = First(vec![Page::zeroed(), Page::zeroed()]);
    let mut page_count = 0;
    Allocator::create(&mut pages, &mut page_count).expect("the pages are in memory");
    assert_eq!(
        page_count as usize,
        pages.0.len(),
        "a new database is the superblock and a bitmap"
    );
    let superblock = Superblock {
        txn_id: TxnId(0),
        page_count,
        trees: TreeState::default(),
        database_id,
        timeline: Timeline(1),
        wall_time_micros: 0,
    };
    superblock.encode(&mut pages.0[0]);
    let mut digest = Digest::default();
    for (number, page) in (0..).map(PageNumber).zip(&mut pages.0) {
        checksum::seal(number, page);
        digest = digest.replace(number, 0, page.checksum());
    }
    let state = AppliedState {
        digest,
        chain: CHAIN_START,
        ..AppliedState::default()
    };
    (pages.0, state)
}

impl Engine {
    /// Whether a directory holds a database.
    pub fn exists(disk: &dyn Disk, directory: &Path) -> Result<bool, StorageError> {
        disk.exists(&Paths::meta(directory))
    }

    /// Creates a database in `directory`, and opens it. Creates the directory if necessary.
    /// Databases with the same `database_id` start with identical pages.
    ///
    /// `node.meta` is written last. A directory without it is incomplete, and the next call starts
    /// over.
    pub fn create(
        disk: Arc<dyn Disk>,
        directory: &Path,
        identity: &NodeIdentity,
        database_id: DatabaseId,
        options: EngineOptions,
    ) -> Result<Self, OpenError> {
        let (engine, _) = Self::create_as(None, disk, directory, identity, database_id, options)?;
        Ok(engine)
    }

    pub(super) fn create_as(
        secondary: Option<Secondary>,
        disk: Arc<dyn Disk>,
        directory: &Path,
        identity: &NodeIdentity,
        database_id: DatabaseId,
        options: EngineOptions,
    ) -> Result<(Self, RecoveryReport), OpenError> {
        let started = Instant::now();
        create_dir_durable(&*disk, directory)?;
        // The open engine keeps this lock, so no other process can use the directory in between.
        let lock = take_lock(&*disk, directory)?;
        if Self::exists(&*disk, directory)? {
            return Err(OpenError::Exists(directory.to_path_buf()));
        }

        let generation = Generation(1);
        let home = Paths::generation(directory, generation);
        let vote = Paths::vote(directory);
        if disk.exists(&vote)? {
            disk.remove_file(&vote)?;
        }
        if disk.exists(&home)? {
            disk.remove_dir_all(&home)?;
        }
        disk.create_dir_all(&home)?;

        let (pages, state) = first_pages(database_id);
        DataFile::create(&*disk, &Paths::data(&home), &pages)?;
        let journal_path = Paths::journal(&home);
        let mut journal_options = options.journal;
        if secondary.is_some() {
            journal_options.mode = JournalMode::Inline;
        }
        Journal::create(disk.clone(), &journal_path, LogEnd::EMPTY, journal_options)?.close();
        disk.sync_dir(&home)?;

        SlotFile::create(&*disk, &vote, VOTE_SLOT_BYTES, &[])?;
        let meta = NodeMeta {
            generation,
            identity: identity.clone(),
            checkpoint: state.clone(),
            target: state,
            purged: None,
            segment_bytes: options.journal.segment_bytes,
        };
        SlotFile::create(&*disk, &Paths::meta(directory), SLOT_BYTES, &meta.encode())?;

        Self::open_locked(secondary, disk, directory, options, lock, started)
    }

    /// Opens a database, recovers from a crash if there was one, and reports what recovery did.
    pub fn open(
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: EngineOptions,
    ) -> Result<(Self, RecoveryReport), OpenError> {
        Self::open_as(None, disk, directory, options)
    }

    pub(super) fn open_as(
        secondary: Option<Secondary>,
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: EngineOptions,
    ) -> Result<(Self, RecoveryReport), OpenError> {
        let started = Instant::now();
        if !Self::exists(&*disk, directory)? {
            return Err(OpenError::Missing(directory.to_path_buf()));
        }
        let lock = take_lock(&*disk, directory)?;
        // The previous process may have been killed before it synced a new directory or a new
        // generation.
        disk.sync_dir(directory)?;
        Self::open_locked(secondary, disk, directory, options, lock, started)
    }

    fn open_locked(
        secondary: Option<Secondary>,
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: EngineOptions,
        lock: Arc<dyn Send + Sync>,
        started: Instant,
    ) -> Result<(Self, RecoveryReport), OpenError> {
        let (core, recovered) = Core::recover(secondary, disk, directory, options, lock)?;
        core.fit_to_disk();
        for slot in &recovered.mended_slots {
            note_repaired_slot(&core.store(), slot, FoundBy::Recovery);
        }
        if options.applies_at_open && !options.fail_points.is_set("recovery.stops_before_target") {
            apply_committed(&core, recovered.commit)?;
        }

        let report = recovered.into_report(started);
        log_opened(&core.directory, &report);

        if !core.options.background {
            core.manage_space(&core.store())?;
        }
        let tasks = Arc::new(BackgroundTasks::start(&core)?);
        let engine = Self {
            core,
            _tasks: tasks,
        };
        Ok((engine, report))
    }
}

impl Core {
    /// Opens the files of a locked directory, and recovers them up to the checkpoint target.
    fn recover(
        secondary: Option<Secondary>,
        disk: Arc<dyn Disk>,
        directory: &Path,
        options: EngineOptions,
        lock: Arc<dyn Send + Sync>,
    ) -> Result<(Arc<Self>, Recovered), OpenError> {
        let (meta, value) = open_slots(&*disk, &Paths::meta(directory), SLOT_BYTES, decode_meta)?;
        let (mut vote_file, mut vote) = open_slots(
            &*disk,
            &Paths::vote(directory),
            VOTE_SLOT_BYTES,
            decode_vote,
        )?;
        let mended_slots = mended_slots_of([&meta, &vote_file]);

        let counters = Arc::new(Counters::default());
        let pool = secondary
            .as_ref()
            .map_or_else(Pool::resident, Secondary::pool);
        let cache = page_cache(secondary.as_ref(), &options);
        let resources = StoreResources {
            counters: counters.clone(),
            lock: lock.clone(),
            pool: pool.clone(),
            cache: cache.clone(),
        };
        let remember = &mut |end: &UncertainEnd| {
            if options
                .fail_points
                .is_set("journal.uncertain_end_forgotten")
            {
                return Ok(());
            }
            raise_ceiling(&mut vote_file, &mut vote, end)
        };
        let opened = open_only_generation(&disk, directory, &value, &options, resources, remember)?;
        let reserve = open_reserve(secondary.as_ref(), &disk, directory, &options)?;
        opened.store.journal.enable_retries(reserve.clone());

        let recovered = Recovered {
            decision: opened.decision,
            checkpointed: LogLength::after(value.checkpoint.log_id),
            commit: opened.commit,
            cut_bytes: opened.cut_bytes,
            mended_slots,
        };
        let core = Arc::new(Self {
            disk,
            directory: directory.to_path_buf(),
            options,
            database_id: opened.database_id,
            meta: MetaFile {
                slots: Mutex::new(meta),
                durable: Mutex::new(value),
            },
            vote_file: Arc::new(Mutex::new(vote_file)),
            vote: Mutex::new(vote),
            vote_order: ReentrantMutex::default(),
            store: CurrentStore::new(opened.store),
            counters,
            maintenance: Mutex::default(),
            checkpointing: AtomicBool::new(false),
            brake: Mutex::default(),
            checkpoint_found_no_space: AtomicBool::new(false),
            seeding: AtomicBool::new(false),
            pins: Pins::default(),
            purge_allowed: Mutex::default(),
            standalone: AtomicBool::new(false),
            checkpoint_observers: Mutex::default(),
            applied_bytes: 0.into(),
            wakeup: Arc::default(),
            write_queue: None.into(),
            space_budget: Mutex::default(),
            sizes: Mutex::new(options.sizes()),
            fitting: Mutex::default(),
            space_wait: Mutex::default(),
            reserve,
            failed: Mutex::default(),
            scrub: Scrub::default(),
            pool,
            cache,
            secondary,
            member: OnceLock::new(),
            lock,
        });
        Ok((core, recovered))
    }

    /// Fits the sizes to the disk for the first time. Before that, a secondary engine joins the
    /// ledger, and any other engine trims its reserve.
    fn fit_to_disk(&self) {
        if let Some(secondary) = &self.secondary {
            let join = || LedgerMember::join(secondary.shared.clone(), self);
            self.member.get_or_init(join);
        } else {
            self.trim_reserve(&self.store());
        }
        self.fit_sizes(&self.store());
    }
}

/// What recovery has found, before it applies the frames after the checkpoint target.
struct Recovered {
    decision: Decision,
    checkpointed: LogLength,
    commit: LogLength,
    cut_bytes: u64,
    mended_slots: Vec<SlotDamage>,
}

impl Recovered {
    fn into_report(self, started: Instant) -> RecoveryReport {
        RecoveryReport {
            decision: self.decision,
            replayed_frames: self.commit.0 - self.checkpointed.0,
            cut_bytes: self.cut_bytes,
            mended_slots: self.mended_slots,
            took: started.elapsed(),
        }
    }
}

fn log_opened(directory: &Path, report: &RecoveryReport) {
    tracing::info!(
        directory = %directory.display(),
        replayed_frames = report.replayed_frames,
        cut_bytes = report.cut_bytes,
        took = ?report.took,
        "opened"
    );
    tracing::debug!(?report, "recovery");
}

/// Durably records that the frames at `end` may have been acknowledged.
fn raise_ceiling(
    file: &mut SlotFile,
    stored: &mut StoredVote,
    end: &UncertainEnd,
) -> Result<(), StorageError> {
    let raised = stored.covering(end);
    if raised == *stored {
        return Ok(());
    }
    tracing::warn!(
        file = %end.file.display(),
        offset = end.offset,
        what = end.what,
        "the last write of the journal is incomplete: a crash has torn it, or the disk has damaged it"
    );
    file.write(&raised.encode())?;
    *stored = raised;
    Ok(())
}

fn mended_slots_of(files: [&SlotFile; 2]) -> Vec<SlotDamage> {
    files
        .into_iter()
        .filter_map(|file| file.mended().cloned())
        .collect()
}

/// A secondary engine uses the page cache of the default engine.
fn page_cache(secondary: Option<&Secondary>, options: &EngineOptions) -> Option<Arc<PageCache>> {
    match secondary {
        Some(secondary) => secondary.cache.clone(),
        None => options.cache_capacity().map(PageCache::new),
    }
}

/// A secondary engine uses the reserve of the default engine.
fn open_reserve(
    secondary: Option<&Secondary>,
    disk: &Arc<dyn Disk>,
    directory: &Path,
    options: &EngineOptions,
) -> Result<Arc<Reserve>, OpenError> {
    if let Some(secondary) = secondary {
        return Ok(secondary.reserve.clone());
    }
    let reserve = Reserve::open(disk.clone(), directory, options.space.reserve_bytes)?;
    Ok(Arc::new(reserve))
}

/// Opens the generation that `meta` names, checks that no pages are missing, and removes all other
/// generations.
fn open_only_generation(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    meta: &NodeMeta,
    options: &EngineOptions,
    resources: StoreResources,
    remember: &mut dyn FnMut(&UncertainEnd) -> Result<(), StorageError>,
) -> Result<OpenedStore, OpenError> {
    let opened = recover_store(disk, directory, meta, options, resources, remember)?;
    if matches!(opened.decision, Decision::Clean { .. }) {
        let page_count = opened.store.readers.newest().superblock.page_count;
        opened.store.data.expect_pages(page_count)?;
    }
    // Not earlier: if this generation cannot be opened, another one may hold the only copy of the
    // data.
    remove_other_generations(&**disk, directory, meta.generation)?;
    Ok(opened)
}

/// Locks a directory exclusively.
pub(crate) fn take_lock(
    disk: &dyn Disk,
    directory: &Path,
) -> Result<Arc<dyn Send + Sync>, OpenError> {
    let lock = disk
        .lock(&Paths::lock(directory))?
        .ok_or_else(|| OpenError::Locked(directory.to_path_buf()))?;
    Ok(Arc::from(lock))
}

/// Locks a directory for reading, so that no node can open it. The directory may be read-only.
pub(crate) fn take_read_lock(
    disk: &dyn Disk,
    directory: &Path,
) -> Result<Arc<dyn Send + Sync>, OpenError> {
    let lock = disk
        .lock_to_read(&Paths::lock(directory))?
        .ok_or_else(|| OpenError::Locked(directory.to_path_buf()))?;
    Ok(Arc::from(lock))
}

/// Classifies an error from a slot file. An I/O error may be transient; a damaged or missing file
/// is permanent.
fn unreadable(file: &Path, error: StorageError) -> OpenError {
    match error {
        StorageError::Io { kind, .. } if kind != std::io::ErrorKind::NotFound => error.into(),
        StorageError::UnknownFormat { .. } => error.into(),
        error => bad_payload(file, &error.to_string()),
    }
}

fn bad_payload(file: &Path, what: &str) -> OpenError {
    OpenError::Meta {
        file: file.to_path_buf(),
        what: what.to_owned(),
    }
}

fn decode_meta(file: &Path, payload: &[u8]) -> Result<NodeMeta, OpenError> {
    NodeMeta::decode(payload).map_err(|what| {
        if NodeMeta::has_unknown_format(payload) {
            StorageError::unknown_format(file, 0, what).into()
        } else {
            bad_payload(file, what)
        }
    })
}

fn decode_vote(file: &Path, payload: &[u8]) -> Result<StoredVote, OpenError> {
    StoredVote::decode(payload).map_err(|what| bad_payload(file, what))
}

fn open_slots<T>(
    disk: &dyn Disk,
    file: &Path,
    slot_bytes: u64,
    decode: fn(&Path, &[u8]) -> Result<T, OpenError>,
) -> Result<(SlotFile, T), OpenError> {
    let (slots, payload) =
        SlotFile::open(disk, file, slot_bytes).map_err(|error| unreadable(file, error))?;
    let value = decode(file, &payload)?;
    Ok((slots, value))
}

/// Reads `node.meta` of a closed directory without changing it. Also fails if `vote` is unreadable.
pub(crate) fn read_meta(disk: &dyn Disk, directory: &Path) -> Result<NodeMeta, OpenError> {
    let read = |file: &Path, slot_bytes| {
        SlotFile::look(disk, file, slot_bytes).map_err(|error| unreadable(file, error))
    };
    let meta_file = Paths::meta(directory);
    let vote_file = Paths::vote(directory);
    let meta = read(&meta_file, SLOT_BYTES)?;
    let vote = read(&vote_file, VOTE_SLOT_BYTES)?;
    decode_vote(&vote_file, &vote.payload)?;
    decode_meta(&meta_file, &meta.payload)
}

/// Removes the unfinished or replaced generations that a crash left.
pub(crate) fn remove_other_generations(
    disk: &dyn Disk,
    directory: &Path,
    keep: Generation,
) -> Result<(), StorageError> {
    for name in disk.list_dir(directory)? {
        if parse_generation(&name).is_some_and(|generation| generation != keep) {
            disk.remove_dir_all(&directory.join(name))?;
        }
    }
    Ok(())
}

/// A store at its checkpoint target, and recovery's decision about the later frames.
pub(crate) struct OpenedStore {
    pub(crate) store: Store,
    database_id: DatabaseId,
    commit: LogLength,
    decision: Decision,
    cut_bytes: u64,
}

/// What the generations of one engine share.
pub(crate) struct StoreResources {
    pub(crate) counters: Arc<Counters>,
    /// The lock on the directory.
    pub(crate) lock: Arc<dyn Send + Sync>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) cache: Option<Arc<PageCache>>,
}

/// Opens a generation that is being built, whose frames this node has not acknowledged.
pub(crate) fn open_store(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    meta: &NodeMeta,
    options: &EngineOptions,
    resources: StoreResources,
) -> Result<OpenedStore, OpenError> {
    recover_store(disk, directory, meta, options, resources, &mut |_| Ok(()))
}

/// Opens the generation that `meta` names, and recovers it up to the checkpoint target. `remember`
/// gets an uncertain end of its journal.
fn recover_store(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    meta: &NodeMeta,
    options: &EngineOptions,
    resources: StoreResources,
    remember: &mut dyn FnMut(&UncertainEnd) -> Result<(), StorageError>,
) -> Result<OpenedStore, OpenError> {
    let StoreResources {
        counters,
        lock,
        pool,
        cache,
    } = resources;
    let home = Paths::generation(directory, meta.generation);
    let journal_options = JournalOptions {
        segment_bytes: meta.segment_bytes,
        fail_points: options.fail_points,
        ..options.journal
    };
    let journal_path = Paths::journal(&home);
    let (journal, scan) = Journal::open_on(
        &pool,
        disk.clone(),
        &journal_path,
        journal_options,
        remember,
    )?;
    if let Some(damage) = &scan.damage {
        if let Err(error) = damage.check_format(&**disk)
            && error.is_unknown_format()
        {
            return Err(error.into());
        }
        return Err(OpenError::JournalDamaged {
            directory: directory.to_path_buf(),
            what: format!("{damage:?}"),
        });
    }

    let frame_at = |wanted: LogId| {
        journal
            .log_id(wanted.index)
            .zip(journal.chain(wanted.index))
    };
    let observed = Observed::new(
        meta,
        scan.first,
        journal.last(),
        scan.highest_commit,
        frame_at,
    );
    let decision = decide(&observed);
    let commit = match decision {
        Decision::Clean { commit } | Decision::FinishCheckpoint { commit, .. } => commit,
        Decision::Damaged(damage) => {
            return Err(OpenError::Damaged {
                directory: directory.into(),
                damage,
            });
        }
    };

    assert!(
        commit <= LogLength::after(journal.durable()),
        "recovery applies only frames that are durable on this node"
    );

    let path = Paths::data(&home);
    let data = match cache {
        Some(cache) => DataFile::with_cache(disk.open(&path, OpenMode::Write)?, cache),
        None => DataFile::open(&**disk, &path, OpenMode::Write, options.map_bytes)?,
    };
    let limits = StoreLimits {
        version_bytes: options.version_bytes_limit,
        split_policy: options.split_policy(),
    };
    let blind = matches!(decision, Decision::FinishCheckpoint { .. })
        && !options.fail_points.is_set("recovery.stops_before_target");
    let (view, images) = if blind {
        replay_blindly(
            &data,
            &journal,
            &meta.checkpoint,
            &meta.target,
            &options.fail_points,
        )?
    } else {
        (
            view_of_checkpoint(&data, &meta.checkpoint)?,
            BTreeMap::new(),
        )
    };

    let database_id = view.superblock.database_id;
    let txn_id = view.applied.txn_id;
    let home = Home {
        generation: meta.generation,
        directory: home,
        lock,
    };
    let store = Store::new(
        home,
        data,
        journal,
        view,
        counters,
        limits,
        meta.checkpoint.txn_id,
    );
    for (number, image) in images {
        store.versions.push(number, txn_id, image);
    }
    Ok(OpenedStore {
        store,
        database_id,
        commit,
        decision,
        cut_bytes: scan.cut_bytes,
    })
}

/// The view of a data file that holds the finished checkpoint.
fn view_of_checkpoint(data: &DataFile, checkpoint: &AppliedState) -> Result<View, OpenError> {
    let page = data.read(PageNumber(0))?;
    let superblock = Superblock::decode_from(&data.path(), &page)?;
    if superblock.txn_id != checkpoint.txn_id {
        let what = format!(
            "page 0 is of txn {}, and the checkpoint of {}",
            superblock.txn_id, checkpoint.txn_id
        );
        return Err(StorageError::corrupted(data.path(), 0, what).into());
    }
    Ok(View {
        applied: checkpoint.clone(),
        superblock,
    })
}

/// Applies the frames from the checkpoint target to `commit`. Runs a checkpoint whenever page
/// versions fill their memory.
fn apply_committed(core: &Core, commit: LogLength) -> Result<(), OpenError> {
    let store = core.store();
    let from = LogLength::after(core.meta.lock().value.target.log_id);
    let source = ReadFrom::KernelCache;
    for_each_frame::<OpenError>(&store.journal, source, from.0, commit.0, |frame| {
        core.apply_at_open(&store, frame)?;
        core.report_use();
        if store.charged_bytes() >= core.options.version_bytes_limit {
            core.checkpoint()?;
        }
        Ok(())
    })?;
    let applied = LogLength::after(store.readers.newest().applied.log_id);
    assert_eq!(applied, commit, "recovery applies all committed frames");
    Ok(())
}
