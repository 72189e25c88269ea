//! Page versions and the registry of readers: which content of a page each snapshot sees.
//!
//! A page never changes its number. A batch that modifies it creates a *version*: the whole page as
//! of the batch's last txn id. A reader at snapshot `s` uses the newest version at or below `s`, or
//! else the data file. Three rules make that correct:
//! - A checkpoint writes only versions at or below its own snapshot, which is no newer than any
//!   reader's. Later readers open at the applied state, which is at least as new. So the
//!   checkpointer never overwrites a page that a reader sees through the map.
//! - A version is dropped only after a finished checkpoint has written it, or when no registered
//!   snapshot lies between it and the page's next applied version.
//! - Staged versions are newer than every snapshot, so only the open batch sees them. Dropping them
//!   requires the batch lock.
//!
//! # The registry
//!
//! A reader registers and unregisters under the lock of its thread's lane (see `lanes.rs`).
//! Publishing a state locks all lanes. So a reader either opens first and is counted, or opens
//! later and sees the new state. Hence *a snapshot is registered before any version that it needs
//! can be dropped*. Registering the checkpointer and expiring readers also lock all lanes.
//!
//! The first reader in a lane after a publication allocates that lane's own `Arc` of the state, so
//! lanes share no reference count. Apart from that, opening a reader allocates only when the lane
//! needs another slot.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use calamus_disk::ids::{PageNumber, TxnId};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use crate::store::lanes::{AllLanes, Lane, Lanes};
use crate::tree::page::{PAGE_BYTES, Page};

pub use crate::store::page_tables::PageBits;

const SHARDS: usize = 64;

/// The content of a page as of a version.
#[derive(Clone, Debug)]
pub enum Image {
    /// Allocated, with this content.
    Page(Arc<Page>),
    /// Free: all zeros.
    Free,
}

impl Image {
    /// The page's checksum, or 0 for a free page.
    #[must_use]
    pub fn checksum(&self) -> u64 {
        match self {
            Self::Page(page) => page.checksum(),
            Self::Free => 0,
        }
    }

    fn bytes(&self) -> usize {
        // The entry and its share of the table, measured roughly; a page's content dominates.
        const OVERHEAD: usize = 64;
        match self {
            Self::Page(_) => PAGE_BYTES + OVERHEAD,
            Self::Free => OVERHEAD,
        }
    }
}

struct Version {
    txn_id: TxnId,
    image: Image,
}

/// Page numbers are dense: a multiplication spreads them well enough.
#[derive(Default)]
pub struct PageHasher(u64);

impl Hasher for PageHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, number: u32) {
        self.0 = (self.0 ^ u64::from(number))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(26);
    }
}

/// Most pages have one version, and a second while it is replaced. These are inline, which saves a
/// cache miss.
type Shard = HashMap<PageNumber, SmallVec<[Version; 2]>, BuildHasherDefault<PageHasher>>;

/// Versions by page, ascending by txn id.
pub struct VersionTable {
    present: PageBits,
    shards: [RwLock<Shard>; SHARDS],
    bytes: AtomicUsize,
}

impl Default for VersionTable {
    fn default() -> Self {
        let shards = std::array::from_fn(|_| RwLock::default());
        Self {
            present: PageBits::default(),
            shards,
            bytes: AtomicUsize::new(0),
        }
    }
}

impl VersionTable {
    fn shard(&self, number: PageNumber) -> &RwLock<Shard> {
        &self.shards[number.0 as usize % SHARDS]
    }

    /// Whether there is a version of the page.
    #[must_use]
    pub fn has_any(&self, number: PageNumber) -> bool {
        self.present.contains(number)
    }

    /// The newest version at or below `snapshot`. `None` means that the data file has the content.
    #[must_use]
    pub fn newest_at(&self, number: PageNumber, snapshot: TxnId) -> Option<Image> {
        if !self.present.contains(number) {
            return None;
        }
        let shard = self.shard(number).read();
        let versions = shard.get(&number)?;
        versions
            .iter()
            .rev()
            .find(|version| version.txn_id <= snapshot)
            .map(|version| version.image.clone())
    }

    /// Starts to load the newest version into the CPU cache. A lookup would wait for its reference
    /// count.
    pub(crate) fn prefetch(&self, number: PageNumber) {
        let shard = self.shard(number).read();
        let newest = shard.get(&number).and_then(|versions| versions.last());
        if let Some(version) = newest
            && let Image::Page(page) = &version.image
        {
            crate::tree::raw::prefetch_addresses(page);
        }
    }

    /// Adds a version.
    ///
    /// # Panics
    /// If the page already has a version at or above `txn_id`.
    pub fn push(&self, number: PageNumber, txn_id: TxnId, image: Image) {
        self.bytes.fetch_add(image.bytes(), Ordering::Relaxed);
        let mut shard = self.shard(number).write();
        let versions = shard.entry(number).or_default();
        if let Some(last) = versions.last() {
            assert!(
                last.txn_id < txn_id,
                "page {number} has version {} and gets {txn_id}",
                last.txn_id
            );
        }
        versions.push(Version { txn_id, image });
        self.present.insert(number);
    }

    /// Drops the versions for which `gone(txn id, next version's txn id)` is true.
    fn drop_if(&self, number: PageNumber, mut gone: impl FnMut(TxnId, Option<TxnId>) -> bool) {
        let mut shard = self.shard(number).write();
        let Some(versions) = shard.get_mut(&number) else {
            return;
        };
        let mut kept = 0;
        let mut freed = 0;
        for place in 0..versions.len() {
            // Compacts in place. Entries after `place` have not moved yet.
            let next = versions.get(place + 1).map(|next| next.txn_id);
            if gone(versions[place].txn_id, next) {
                freed += versions[place].image.bytes();
            } else {
                versions.swap(kept, place);
                kept += 1;
            }
        }
        versions.truncate(kept);
        if kept == 1 {
            versions.shrink_to_fit();
        } else if kept == 0 {
            shard.remove(&number);
            self.present.remove(number);
        }
        self.bytes.fetch_sub(freed, Ordering::Relaxed);
    }

    /// Drops a staged version that will never be applied.
    pub fn drop_version(&self, number: PageNumber, txn_id: TxnId) {
        self.drop_if(number, |version, _| version == txn_id);
    }

    /// Drops the versions at or below `txn_id`, after a checkpoint has written that state.
    pub fn drop_up_to(&self, number: PageNumber, txn_id: TxnId) {
        self.drop_if(number, |version, _| version <= txn_id);
    }

    /// Drops the versions that none of `snapshots` (ascending) sees and that are not the newest
    /// applied.
    pub fn prune(&self, number: PageNumber, applied: TxnId, snapshots: &[TxnId]) {
        self.drop_if(number, |version, next| match next {
            Some(next) if next <= applied => {
                // Seen by snapshots in version..next.
                let first = snapshots.partition_point(|snapshot| *snapshot < version);
                snapshots
                    .get(first)
                    .is_none_or(|snapshot| *snapshot >= next)
            }
            _ => false,
        });
    }

    /// All versions of a page, the oldest first.
    #[must_use]
    pub fn all_of(&self, number: PageNumber) -> Vec<Image> {
        let shard = self.shard(number).read();
        shard
            .get(&number)
            .into_iter()
            .flatten()
            .map(|version| version.image.clone())
            .collect()
    }

    /// The newest version at or below `snapshot` of every page that has one, in page order.
    #[must_use]
    pub fn collect_at(&self, snapshot: TxnId) -> Vec<(PageNumber, Image)> {
        let mut found = Vec::new();
        for shard in &self.shards {
            for (number, versions) in shard.read().iter() {
                if let Some(version) = versions
                    .iter()
                    .rev()
                    .find(|version| version.txn_id <= snapshot)
                {
                    found.push((*number, version.image.clone()));
                }
            }
        }
        found.sort_unstable_by_key(|(number, _)| *number);
        found
    }

    /// Bytes held by all versions, staged ones too.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether no page has a version.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.shards.iter().all(|shard| shard.read().is_empty())
    }
}

/// The registry of open readers. `S` is the state that a snapshot sees.
pub struct Readers<S> {
    lanes: Lanes<LaneReaders<S>>,
    /// Changed only while all lanes are locked. A new reader copies it under its own lane's lock.
    newest: Mutex<Arc<Publication<S>>>,
}

/// A state that was published.
struct Publication<S> {
    txn_id: TxnId,
    /// Orders publications. Txn ids cannot, because a frame that changes nothing republishes the
    /// same id.
    publication: u64,
    state: Arc<S>,
}

/// The readers of a lane.
struct LaneReaders<S> {
    /// This lane's copy of the newest state. A publication clears it, and the next reader fills it.
    published: Option<Arc<Publication<S>>>,
    slots: Vec<ReaderSlot<S>>,
    free: Vec<usize>,
}

struct ReaderSlot<S> {
    expired: Arc<AtomicBool>,
    reader: Option<OpenReader<S>>,
}

struct OpenReader<S> {
    published: Arc<Publication<S>>,
    opened: Instant,
    place: &'static Location<'static>,
    checkpointer: bool,
}

/// Describes an open reader, for status and error messages.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ReaderInfo {
    /// The snapshot.
    pub txn_id: TxnId,
    /// How long it has been open.
    pub age: Duration,
    /// The line of code that opened it.
    pub place: &'static Location<'static>,
    /// Whether it has been expired, but not yet dropped.
    pub expired: bool,
}

/// A registered snapshot. Dropping it unregisters the snapshot.
pub struct Registration<S> {
    lane: Arc<Lane<LaneReaders<S>>>,
    slot: usize,
    published: Arc<Publication<S>>,
    expired: Arc<AtomicBool>,
}

impl<S> Registration<S> {
    /// The snapshot's state.
    pub fn state(&self) -> &Arc<S> {
        &self.published.state
    }

    /// The snapshot.
    #[inline]
    pub fn txn_id(&self) -> TxnId {
        self.published.txn_id
    }

    /// Whether the snapshot has expired for lack of memory. Its versions may be gone.
    #[inline]
    pub fn is_expired(&self) -> bool {
        self.expired.load(Ordering::Acquire)
    }
}

impl<S> Clone for Registration<S> {
    /// Registers another reader of the same snapshot. It inherits expiry, which the lane's lock
    /// keeps stable.
    #[track_caller]
    fn clone(&self) -> Self {
        let mut local = self.lane.lock();
        let other = local.register(&self.lane, self.published.clone(), false);
        other.expired.store(self.is_expired(), Ordering::Release);
        other
    }
}

impl<S> Drop for Registration<S> {
    fn drop(&mut self) {
        let mut local = self.lane.lock();
        let reader = local.slots[self.slot].reader.take();
        local.free.push(self.slot);
        drop(local);
        assert!(reader.is_some(), "a registered reader's slot is empty");
    }
}

impl<S> LaneReaders<S> {
    #[track_caller]
    fn register(
        &mut self,
        lane: &Arc<Lane<Self>>,
        published: Arc<Publication<S>>,
        checkpointer: bool,
    ) -> Registration<S> {
        let place = Location::caller();
        let number = self.take_free_slot();
        let slot = &mut self.slots[number];
        slot.expired.store(false, Ordering::Release);
        slot.reader = Some(OpenReader {
            published: published.clone(),
            opened: Instant::now(),
            place,
            checkpointer,
        });
        Registration {
            lane: lane.clone(),
            slot: number,
            published,
            expired: slot.expired.clone(),
        }
    }

    /// The number of an unoccupied slot. Adds a slot if there is none.
    fn take_free_slot(&mut self) -> usize {
        if let Some(number) = self.free.pop() {
            return number;
        }
        self.slots.push(ReaderSlot {
            expired: Arc::default(),
            reader: None,
        });
        self.slots.len() - 1
    }

    fn readers(&self) -> impl Iterator<Item = ReaderRef<'_, S>> {
        self.slots.iter().filter_map(|slot| {
            Some(ReaderRef {
                expired: &slot.expired,
                reader: slot.reader.as_ref()?,
            })
        })
    }
}

/// An occupied slot.
struct ReaderRef<'a, S> {
    expired: &'a AtomicBool,
    reader: &'a OpenReader<S>,
}

impl<S> ReaderRef<'_, S> {
    fn txn_id(&self) -> TxnId {
        self.reader.published.txn_id
    }

    fn is_live(&self) -> bool {
        !self.expired.load(Ordering::Acquire)
    }

    fn order(&self) -> (u64, Instant) {
        (self.reader.published.publication, self.reader.opened)
    }

    fn info(&self) -> ReaderInfo {
        let OpenReader { opened, place, .. } = self.reader;
        ReaderInfo {
            txn_id: self.txn_id(),
            age: opened.elapsed(),
            place,
            expired: !self.is_live(),
        }
    }
}

/// Every reader but the checkpointer.
fn readers<'a, S>(
    lanes: &'a AllLanes<'_, LaneReaders<S>>,
) -> impl Iterator<Item = ReaderRef<'a, S>> {
    lanes
        .iter()
        .flat_map(LaneReaders::readers)
        .filter(|entry| !entry.reader.checkpointer)
}

impl<S> Readers<S> {
    /// A registry whose first snapshots show `state`.
    pub fn new(txn_id: TxnId, state: Arc<S>) -> Self {
        let newest = Mutex::new(Arc::new(Publication {
            txn_id,
            publication: 0,
            state,
        }));
        Self {
            lanes: Lanes::new(|| LaneReaders {
                published: None,
                slots: Vec::new(),
                free: Vec::new(),
            }),
            newest,
        }
    }

    /// Publishes `state` to new readers. Returns the unexpired snapshots in use, ascending.
    ///
    /// # Panics
    /// If the txn id decreases.
    pub fn publish(&self, txn_id: TxnId, state: Arc<S>) -> Vec<TxnId> {
        let mut lanes = self.lanes.lock_all();
        {
            let mut newest = self.newest.lock();
            assert!(
                txn_id >= newest.txn_id,
                "the applied txn id goes back from {} to {txn_id}",
                newest.txn_id
            );
            *newest = Arc::new(Publication {
                txn_id,
                publication: newest.publication + 1,
                state,
            });
        }
        for local in lanes.iter_mut() {
            local.published = None;
        }
        let live = lanes
            .iter()
            .flat_map(LaneReaders::readers)
            .filter(ReaderRef::is_live);
        let mut snapshots: Vec<TxnId> = live.map(|entry| entry.txn_id()).collect();
        drop(lanes);
        snapshots.sort_unstable();
        snapshots.dedup();
        snapshots
    }

    /// The state that new readers see.
    pub fn newest(&self) -> Arc<S> {
        self.newest.lock().state.clone()
    }

    /// Registers a reader of the newest state.
    #[track_caller]
    pub fn open(&self) -> Registration<S> {
        let lane = self.lanes.mine();
        let mut local = lane.lock();
        let published = local.published.get_or_insert_with(|| {
            let newest = self.newest.lock();
            Arc::new(Publication {
                txn_id: newest.txn_id,
                publication: newest.publication,
                state: newest.state.clone(),
            })
        });
        let published = published.clone();
        local.register(lane, published, false)
    }

    /// The newest snapshot that a checkpoint may write.
    fn reachable(&self, lanes: &AllLanes<'_, LaneReaders<S>>) -> Option<Arc<Publication<S>>> {
        let Some(oldest) = readers(lanes).min_by_key(ReaderRef::order) else {
            return Some(self.newest.lock().clone());
        };
        let live = readers(lanes).any(|entry| entry.txn_id() == oldest.txn_id() && entry.is_live());
        if !live {
            return None;
        }
        Some(oldest.reader.published.clone())
    }

    /// Registers the checkpointer at the oldest reader's snapshot, or at the newest state if no
    /// reader is open.
    ///
    /// Returns `None` while the oldest reader is expired but not dropped. Its mapped pages must not
    /// be overwritten, and its own snapshot is incomplete because some of its versions are gone.
    #[track_caller]
    pub fn open_for_checkpoint(&self) -> Option<Registration<S>> {
        let mut lanes = self.lanes.lock_all();
        let published = self.reachable(&lanes)?;
        let (lane, local) = lanes.mine();
        Some(local.register(lane, published, true))
    }

    /// Where [`Self::open_for_checkpoint`] would register.
    pub fn checkpoint_snapshot(&self) -> Option<Arc<S>> {
        self.reachable(&self.lanes.lock_all())
            .map(|published| published.state.clone())
    }

    /// The readers that block checkpoints, oldest first.
    fn blockers<'a>(
        &self,
        lanes: &'a AllLanes<'_, LaneReaders<S>>,
        checkpointed: TxnId,
    ) -> Vec<ReaderRef<'a, S>> {
        let newest = self.newest.lock().txn_id;
        let held_back =
            |entry: &ReaderRef<'_, S>| entry.txn_id() <= checkpointed && entry.txn_id() < newest;
        let mut blockers: Vec<_> = readers(lanes).filter(held_back).collect();
        blockers.sort_unstable_by_key(ReaderRef::order);
        blockers
    }

    /// A reader that blocks checkpoints: its snapshot is at or below `checkpointed`, and older than
    /// the newest state. Prefers an unexpired reader.
    pub fn in_the_way(&self, checkpointed: TxnId) -> Option<ReaderInfo> {
        let lanes = self.lanes.lock_all();
        let blockers = self.blockers(&lanes, checkpointed);
        blockers
            .iter()
            .find(|entry| entry.is_live())
            .or(blockers.first())
            .map(ReaderRef::info)
    }

    /// Expires all readers that block checkpoints, and returns the newly expired readers.
    pub fn expire_in_the_way(&self, checkpointed: TxnId) -> Vec<ReaderInfo> {
        let lanes = self.lanes.lock_all();
        let blockers = self.blockers(&lanes, checkpointed);
        let mut newly_expired = Vec::new();
        for entry in &blockers {
            let was_expired = entry.expired.swap(true, Ordering::AcqRel);
            if !was_expired {
                newly_expired.push(entry.info());
            }
        }
        newly_expired
    }

    /// The oldest reader.
    pub fn oldest(&self) -> Option<ReaderInfo> {
        let lanes = self.lanes.lock_all();
        readers(&lanes)
            .min_by_key(ReaderRef::order)
            .map(|entry| entry.info())
    }

    /// How many readers are open.
    pub fn count(&self) -> usize {
        readers(&self.lanes.lock_all()).count()
    }
}
