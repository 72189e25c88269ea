//! Page versions: which content of a page a reader sees.
//!
//! A page keeps its number for life. A batch that changes it makes a *version*: its whole content as of the batch's last
//! txn id. The data file holds, for each page, the content as of some finished or running checkpoint. So a source at
//! snapshot `s` takes, for each page, the newest version not above `s`, and where there is none, the data file.
//!
//! Why that is right at every moment, with `o` the oldest registered snapshot (every reader and the checkpointer):
//! - The checkpointer writes into the file only versions not above its own snapshot `t`, and `t <= o` held when it chose
//!   it; later readers open at `applied >= t`. So no live reader has a snapshot below a version that the file gets, and
//!   a slice of the map that a reader may hold is never overwritten.
//! - A version is dropped from the table only when the file already holds it (the checkpoint that wrote it is finished),
//!   or when no registered snapshot lies between it and the next applied version of the page.
//! - Staged versions lie above every snapshot; dropping them is invisible to readers. Only the open batch sees them, and
//!   whoever drops them holds the batch lock.
//!
//! The table of page versions: page number and snapshot to content.
//!
//! The registry of snapshots in use, and the state that new ones show.
//!
//! A reader is opened and dropped under the lock of its thread's lane alone (see [`super::lanes`]); there it is noted
//! with its snapshot, its age and the place where it was opened. A publication, and whoever asks for the oldest reader,
//! holds the locks of all lanes. So:
//! - a reader that opened before a publication is in its lane when the publication counts who is there;
//! - one that opens after it sees the new state, since the publication took the old one out of every lane;
//! - and there is no third case: *a snapshot is registered before anything that it might need can be judged unneeded*.
//!
//! The same holds for the checkpointer, which chooses its snapshot and is registered under all the locks, and for expiry.
//!
//! Each lane has its own reference-counted box for the newest state, made by the first reader that opens there after a
//! publication: readers in different lanes write to no cache line in common. Otherwise opening allocates nothing once a
//! lane has had as many readers at a time.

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
    /// The checksum that the content carries; 0 for a free page.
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
        self.0 = (self.0 ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }
}

/// Most pages have one version: a large delete makes millions of them, which are to take no memory of their own.
type Shard = HashMap<PageNumber, SmallVec<[Version; 1]>, BuildHasherDefault<PageHasher>>;

/// Versions by page, ascending by txn id.
pub struct VersionTable {
    present: PageBits,
    shards: [RwLock<Shard>; SHARDS],
    bytes: AtomicUsize,
}

impl Default for VersionTable {
    fn default() -> Self {
        Self {
            present: PageBits::default(),
            shards: std::array::from_fn(|_| RwLock::default()),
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

    /// The newest version not above `snapshot`; `None` where the data file has the content.
    #[must_use]
    pub fn newest_at(&self, number: PageNumber, snapshot: TxnId) -> Option<Image> {
        if !self.present.contains(number) {
            return None;
        }
        let shard = self.shard(number).read();
        let versions = shard.get(&number)?;
        versions.iter().rev().find(|version| version.txn_id <= snapshot).map(|version| version.image.clone())
    }

    /// Adds a version.
    ///
    /// # Panics
    /// When the page has a version as new or newer.
    pub fn push(&self, number: PageNumber, txn_id: TxnId, image: Image) {
        self.bytes.fetch_add(image.bytes(), Ordering::Relaxed);
        let mut shard = self.shard(number).write();
        let versions = shard.entry(number).or_default();
        if let Some(last) = versions.last() {
            assert!(last.txn_id < txn_id, "page {number} has version {} and gets {txn_id}", last.txn_id);
        }
        versions.push(Version { txn_id, image });
        self.present.insert(number);
    }

    /// Drops the page's versions for which `gone` says so; it is shown each version's txn id and the next one's.
    fn retain(&self, number: PageNumber, mut gone: impl FnMut(TxnId, Option<TxnId>) -> bool) {
        let mut shard = self.shard(number).write();
        let Some(versions) = shard.get_mut(&number) else { return };
        let (mut kept, mut freed) = (0, 0);
        for place in 0..versions.len() {
            // What stays moves down over what goes; what is behind `place` has not moved yet.
            let next = versions.get(place + 1).map(|next| next.txn_id);
            if gone(versions[place].txn_id, next) {
                freed += versions[place].image.bytes();
            } else {
                versions.swap(kept, place);
                kept += 1;
            }
        }
        versions.truncate(kept);
        if versions.is_empty() {
            shard.remove(&number);
            self.present.remove(number);
        }
        self.bytes.fetch_sub(freed, Ordering::Relaxed);
    }

    /// Drops the version `txn_id` of a page: a staged one that will never be applied.
    pub fn drop_version(&self, number: PageNumber, txn_id: TxnId) {
        self.retain(number, |version, _| version == txn_id);
    }

    /// Drops the versions that the data file now holds or has passed: all not above `txn_id`.
    pub fn drop_up_to(&self, number: PageNumber, txn_id: TxnId) {
        self.retain(number, |version, _| version <= txn_id);
    }

    /// Drops the versions that none of `snapshots` (ascending) sees and that are not the newest applied.
    pub fn prune(&self, number: PageNumber, applied: TxnId, snapshots: &[TxnId]) {
        self.retain(number, |version, next| match next {
            Some(next) if next <= applied => {
                // Seen by snapshots in version..next.
                let first = snapshots.partition_point(|snapshot| *snapshot < version);
                snapshots.get(first).is_none_or(|snapshot| *snapshot >= next)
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
            .map(|versions| versions.iter().map(|version| version.image.clone()).collect())
            .unwrap_or_default()
    }

    /// For each page with a version not above `snapshot`, the newest such; in page order.
    #[must_use]
    pub fn collect_at(&self, snapshot: TxnId) -> Vec<(PageNumber, Image)> {
        let mut found = Vec::new();
        for shard in &self.shards {
            for (number, versions) in shard.read().iter() {
                if let Some(version) = versions.iter().rev().find(|version| version.txn_id <= snapshot) {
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

/// Every open reader, by snapshot. `S` is the applied state that a snapshot stands for.
pub struct Readers<S> {
    lanes: Lanes<Desk<S>>,
    /// Changed only under the locks of all lanes; read under that of one, or just to look.
    newest: Mutex<Arc<Shown<S>>>,
}

/// A state that was published.
struct Shown<S> {
    txn_id: TxnId,
    /// Counts publications: a txn id may be published again, when an entry of the log changed nothing.
    publication: u64,
    state: Arc<S>,
}

/// The readers of a lane.
struct Desk<S> {
    /// The newest state, in a box of this lane; none until somebody opens a reader here after a publication.
    shown: Option<Arc<Shown<S>>>,
    seats: Vec<Seat<S>>,
    free: Vec<usize>,
}

struct Seat<S> {
    expired: Arc<AtomicBool>,
    reader: Option<Reader<S>>,
}

struct Reader<S> {
    shown: Arc<Shown<S>>,
    opened: Instant,
    place: &'static Location<'static>,
    checkpointer: bool,
}

/// Who holds a snapshot, for status and error messages.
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

/// A registered snapshot; dropping it gives the snapshot up.
pub struct Registration<S> {
    lane: Arc<Lane<Desk<S>>>,
    seat: usize,
    shown: Arc<Shown<S>>,
    expired: Arc<AtomicBool>,
}

impl<S> Registration<S> {
    /// The snapshot's state.
    pub fn state(&self) -> &Arc<S> {
        &self.shown.state
    }

    /// The snapshot.
    #[inline]
    pub fn txn_id(&self) -> TxnId {
        self.shown.txn_id
    }

    /// Whether memory ran short and this snapshot's versions may be gone.
    #[inline]
    pub fn is_expired(&self) -> bool {
        self.expired.load(Ordering::Acquire)
    }
}

impl<S> Clone for Registration<S> {
    /// Registers another reader of the same snapshot, expired if this one is: who expires holds this lane's lock too.
    #[track_caller]
    fn clone(&self) -> Self {
        let mut desk = self.lane.lock();
        let other = desk.register(&self.lane, self.shown.clone(), false);
        other.expired.store(self.is_expired(), Ordering::Release);
        other
    }
}

impl<S> Drop for Registration<S> {
    fn drop(&mut self) {
        let mut desk = self.lane.lock();
        let reader = desk.seats[self.seat].reader.take();
        desk.free.push(self.seat);
        drop(desk);
        assert!(reader.is_some(), "a reader left its seat before it was dropped");
    }
}

impl<S> Desk<S> {
    fn new() -> Self {
        Self { shown: None, seats: Vec::new(), free: Vec::new() }
    }

    #[track_caller]
    fn register(&mut self, lane: &Arc<Lane<Self>>, shown: Arc<Shown<S>>, checkpointer: bool) -> Registration<S> {
        let place = Location::caller();
        let number = self.free.pop().unwrap_or_else(|| {
            self.seats.push(Seat { expired: Arc::default(), reader: None });
            self.seats.len() - 1
        });
        let seat = &mut self.seats[number];
        seat.expired.store(false, Ordering::Release);
        seat.reader = Some(Reader { shown: shown.clone(), opened: Instant::now(), place, checkpointer });
        Registration { lane: lane.clone(), seat: number, shown, expired: seat.expired.clone() }
    }

    fn readers(&self) -> impl Iterator<Item = Taken<'_, S>> {
        self.seats.iter().filter_map(|seat| Some(Taken { expired: &seat.expired, reader: seat.reader.as_ref()? }))
    }
}

/// A seat with a reader.
struct Taken<'a, S> {
    expired: &'a AtomicBool,
    reader: &'a Reader<S>,
}

impl<S> Taken<'_, S> {
    fn txn_id(&self) -> TxnId {
        self.reader.shown.txn_id
    }

    fn is_live(&self) -> bool {
        !self.expired.load(Ordering::Acquire)
    }

    fn order(&self) -> (u64, Instant) {
        (self.reader.shown.publication, self.reader.opened)
    }

    fn info(&self) -> ReaderInfo {
        ReaderInfo {
            txn_id: self.txn_id(),
            age: self.reader.opened.elapsed(),
            place: self.reader.place,
            expired: !self.is_live(),
        }
    }
}

/// Every reader but the checkpointer.
fn readers<'a, S>(desks: &'a AllLanes<'_, Desk<S>>) -> impl Iterator<Item = Taken<'a, S>> {
    desks.iter().flat_map(Desk::readers).filter(|taken| !taken.reader.checkpointer)
}

impl<S> Readers<S> {
    /// A registry whose first snapshots show `state`.
    pub fn new(txn_id: TxnId, state: Arc<S>) -> Self {
        let newest = Mutex::new(Arc::new(Shown { txn_id, publication: 0, state }));
        Self { lanes: Lanes::new(Desk::new), newest }
    }

    /// Makes `state` what new readers see, and returns the snapshots (ascending) that are in use and not expired.
    ///
    /// # Panics
    /// When the txn id would go back.
    pub fn publish(&self, txn_id: TxnId, state: Arc<S>) -> Vec<TxnId> {
        let mut desks = self.lanes.lock_all();
        {
            let mut newest = self.newest.lock();
            assert!(txn_id >= newest.txn_id, "the applied txn id goes back from {} to {txn_id}", newest.txn_id);
            *newest = Arc::new(Shown { txn_id, publication: newest.publication + 1, state });
        }
        for desk in desks.iter_mut() {
            desk.shown = None;
        }
        let live = desks.iter().flat_map(Desk::readers).filter(Taken::is_live);
        let mut snapshots: Vec<TxnId> = live.map(|taken| taken.txn_id()).collect();
        drop(desks);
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
        let mut desk = lane.lock();
        let shown = desk.shown.get_or_insert_with(|| {
            let newest = self.newest.lock();
            Arc::new(Shown { txn_id: newest.txn_id, publication: newest.publication, state: newest.state.clone() })
        });
        let shown = shown.clone();
        desk.register(lane, shown, false)
    }

    /// Where a checkpoint may go: the newest snapshot that no reader lies below.
    fn reachable(&self, desks: &AllLanes<'_, Desk<S>>) -> Option<Arc<Shown<S>>> {
        let Some(oldest) = readers(desks).min_by_key(Taken::order) else { return Some(self.newest.lock().clone()) };
        let live = readers(desks).any(|taken| taken.txn_id() == oldest.txn_id() && taken.is_live());
        live.then(|| oldest.reader.shown.clone())
    }

    /// Registers the checkpointer at the newest snapshot that no reader lies below: the oldest reader's, else the
    /// newest state.
    ///
    /// `None` while an expired reader is the oldest and still lives: it may hold slices of the map, so nothing newer
    /// may be written over them, and its own snapshot is not whole any more, since versions that only it needed are
    /// gone.
    #[track_caller]
    pub fn open_for_checkpoint(&self) -> Option<Registration<S>> {
        let mut desks = self.lanes.lock_all();
        let shown = self.reachable(&desks)?;
        let (lane, desk) = desks.mine();
        Some(desk.register(lane, shown, true))
    }

    /// Where [`Self::open_for_checkpoint`] would register.
    pub fn checkpoint_snapshot(&self) -> Option<Arc<S>> {
        self.reachable(&self.lanes.lock_all()).map(|shown| shown.state.clone())
    }

    /// The readers of snapshots up to `checkpointed`, unless that is the newest state; the oldest first.
    fn holders<'a>(&self, desks: &'a AllLanes<'_, Desk<S>>, checkpointed: TxnId) -> Vec<Taken<'a, S>> {
        let newest = self.newest.lock().txn_id;
        let held_back = |taken: &Taken<'_, S>| taken.txn_id() <= checkpointed && taken.txn_id() < newest;
        let mut holders: Vec<_> = readers(desks).filter(held_back).collect();
        holders.sort_unstable_by_key(Taken::order);
        holders
    }

    /// Who holds checkpoints back that have come as far as `checkpointed`: a reader of that snapshot or an older one,
    /// while the newest state is newer. One that is not expired, if there is one.
    pub fn in_the_way(&self, checkpointed: TxnId) -> Option<ReaderInfo> {
        let desks = self.lanes.lock_all();
        let holders = self.holders(&desks, checkpointed);
        holders.iter().find(|taken| taken.is_live()).or(holders.first()).map(Taken::info)
    }

    /// Expires all who hold checkpoints back that have come as far as `checkpointed`. Returns who they were.
    pub fn expire_in_the_way(&self, checkpointed: TxnId) -> Vec<ReaderInfo> {
        let desks = self.lanes.lock_all();
        let holders = self.holders(&desks, checkpointed);
        let live = holders.iter().filter(|taken| !taken.expired.swap(true, Ordering::AcqRel));
        live.map(Taken::info).collect()
    }

    /// The oldest reader.
    pub fn oldest(&self) -> Option<ReaderInfo> {
        let desks = self.lanes.lock_all();
        readers(&desks).min_by_key(Taken::order).map(|taken| taken.info())
    }

    /// How many readers are open.
    pub fn count(&self) -> usize {
        readers(&self.lanes.lock_all()).count()
    }
}
