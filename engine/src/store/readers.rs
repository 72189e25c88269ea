//! The registry of readers, which decides how long a page version is needed.
//!
//! A reader registers and unregisters under the lock of its thread's lane (see `lanes.rs`).
//! Publishing a state locks all lanes. So a reader either opens first and is counted, or opens
//! later and sees the new state. Hence *a snapshot is registered before any version that it needs
//! can be dropped*. Registering the checkpointer and expiring readers also lock all lanes.
//!
//! The first reader in a lane after a publication allocates that lane's own `Arc` of the state, so
//! lanes share no reference count. Apart from that, opening a reader allocates only when the lane
//! needs another slot.

use std::panic::Location;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_disk::ids::TxnId;

use crate::store::lanes::{AllLanes, Lane, Lanes};
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, Ordering};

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
        debug_assert!(slot.reader.is_none(), "a free slot has no reader");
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

    /// Takes a free slot and returns its index. If all slots are in use, it adds a new one.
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
