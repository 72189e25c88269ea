//! Counts the memory and the disk space of all engines that share resources.
//!
//! Each engine reports its own use, after it has appended, applied or checkpointed. None asks
//! another, so a hung engine delays no other.
//!
//! # Memory
//!
//! An engine is *charged* with its own page versions, and with those of each other engine up to the
//! size of its own. The thresholds of [`crate::store`] apply to that charge. The largest user is
//! charged with the total, so it is the first to checkpoint, to wait and to lose its readers. A small
//! user has a small charge, whatever the others hold. The price is that a hung engine which holds
//! the whole limit leaves half as much again to the next one.
//!
//! # Disk space
//!
//! The space that the other engines need for their accepted writes counts as needed in each
//! admission. Their files count as the node's data, so all derive the same reserve and marks. Only
//! the default engine polls the disk, and it wakes the others when the level changes.
//!
//! All engines share one measurement of the free space for [`PLENTY_LIFETIME`], but only if it
//! exceeds the marks and all accepted writes by [`PLENTY_BYTES`]. So a nearly full disk is always
//! measured. If another program fills the disk at once, admission notices that much later. The
//! reserve and the retries cover those writes, and one that finds no space overrides the figure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::SharedState;
use crate::engine::Core;
use crate::engine::background::{CheckpointWakeup, POLL_INTERVAL};
use crate::space::SpaceLevel;
use crate::store::Counters;
use crate::sync::Mutex;

/// The charges are computed again when an engine's versions change by this fraction of the limit.
const GRAINS_PER_LIMIT: usize = 4096;
/// The default engine joins first.
const DEFAULT_ID: u64 = 0;
/// More than a node writes within [`PLENTY_LIFETIME`].
const PLENTY_BYTES: u64 = 1 << 30;
const PLENTY_LIFETIME: Duration = Duration::from_millis(100);

/// A measurement that has found far more free space than the engines need.
#[derive(Clone, Copy)]
struct Plenty {
    free_bytes: u64,
    began: Instant,
}

/// What one or more engines take of the disk.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct DiskUse {
    /// The space that accepted writes may still need.
    pub needed_bytes: u64,
    /// The journals and the data files.
    pub file_bytes: u64,
}

impl DiskUse {
    fn without(self, part: Self) -> Self {
        Self {
            needed_bytes: self.needed_bytes - part.needed_bytes,
            file_bytes: self.file_bytes - part.file_bytes,
        }
    }
}

struct Account {
    disk: DiskUse,
    version_bytes: usize,
    wakeup: Arc<CheckpointWakeup>,
    counters: Arc<Counters>,
}

#[derive(Default)]
pub(super) struct Ledger {
    accounts: BTreeMap<u64, Account>,
    next_id: u64,
    /// The sum of all accounts.
    disk: DiskUse,
    /// The default's last level, and whether it wanted space.
    space: (SpaceLevel, bool),
    /// The last measurement of any engine, unless it found less.
    plenty: Option<Plenty>,
}

impl Ledger {
    fn record(&mut self, id: u64, disk: DiskUse, version_bytes: usize, limit_bytes: usize) {
        let Some(account) = self.accounts.get_mut(&id) else {
            return;
        };
        self.disk = self.disk.without(account.disk);
        self.disk.needed_bytes += disk.needed_bytes;
        self.disk.file_bytes += disk.file_bytes;
        account.disk = disk;

        if account.version_bytes.abs_diff(version_bytes) > limit_bytes / GRAINS_PER_LIMIT {
            account.version_bytes = version_bytes;
            self.charge(limit_bytes);
        }
    }

    /// Computes all charges, and wakes the engines whose checkpoint is due.
    fn charge(&self, limit_bytes: usize) {
        let mut ascending: Vec<&Account> = self.accounts.values().collect();
        ascending.sort_by_key(|account| account.version_bytes);
        let mut smaller_bytes = 0;
        for (place, account) in ascending.iter().enumerate() {
            let larger_accounts = ascending.len() - place - 1;
            let others = smaller_bytes + larger_accounts * account.version_bytes;
            let charged = &account.counters.charged_for_others_bytes;
            charged.store(others, Ordering::Relaxed);
            if account.version_bytes + others >= limit_bytes / 2 {
                account.wakeup.wake();
            }
            smaller_bytes += account.version_bytes;
        }
    }
}

/// An engine's access to its account.
pub(in crate::engine) struct LedgerMember {
    pub(super) shared: Arc<SharedState>,
    id: u64,
    limit_bytes: usize,
    /// Held during a report, so that an older measurement never replaces a newer one.
    reporting: Mutex<()>,
}

impl LedgerMember {
    pub(in crate::engine) fn join(shared: Arc<SharedState>, core: &Core) -> Self {
        let account = Account {
            disk: DiskUse::default(),
            version_bytes: 0,
            wakeup: core.wakeup.clone(),
            counters: core.counters.clone(),
        };
        let mut ledger = shared.ledger.lock();
        let id = ledger.next_id;
        ledger.next_id += 1;
        ledger.accounts.insert(id, account);
        drop(ledger);
        Self {
            shared,
            id,
            limit_bytes: core.options.version_bytes_limit,
            reporting: Mutex::default(),
        }
    }

    pub(super) fn leave(&self) {
        let mut ledger = self.shared.ledger.lock();
        if let Some(account) = ledger.accounts.remove(&self.id) {
            ledger.disk = ledger.disk.without(account.disk);
            ledger.charge(self.limit_bytes);
        }
    }

    /// Lets the other engines know what this one has found on the disk.
    pub(in crate::engine) fn note_space(&self, level: SpaceLevel, wants_space: bool) {
        let mut ledger = self.shared.ledger.lock();
        if ledger.space == (level, wants_space) {
            return;
        }
        if self.id == DEFAULT_ID {
            ledger.space = (level, wants_space);
            for (_, secondary) in ledger.accounts.range(DEFAULT_ID + 1..) {
                secondary.wakeup.wake();
            }
        } else if let Some(default) = ledger.accounts.get(&DEFAULT_ID) {
            default.wakeup.wake();
        }
    }
}

impl Drop for LedgerMember {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Core {
    /// Updates this engine's account, if it has one.
    #[inline]
    pub(in crate::engine) fn report_use(&self) {
        if let Some(member) = self.member.get() {
            self.report_as(member);
        }
    }

    /// Like [`Self::report_use`], after a write. Unless space is plentiful, the engine then looks
    /// at the disk soon.
    #[inline]
    pub(crate) fn report_write(&self) {
        if let Some(member) = self.member.get() {
            self.report_as(member);
            let has_plenty = member.shared.ledger.lock().plenty.is_some();
            if !has_plenty {
                self.wakeup.task.wake_within(POLL_INTERVAL);
            }
        }
    }

    /// The free space of the disk, if it can report that.
    pub(in crate::engine) fn free_bytes(&self) -> Option<u64> {
        match self.member.get() {
            Some(member) if self.options.background => {
                self.shared_free_bytes(&member.shared.ledger)
            }
            _ => self.disk.free_bytes(&self.directory).ok(),
        }
    }

    fn shared_free_bytes(&self, ledger: &Mutex<Ledger>) -> Option<u64> {
        let last = ledger.lock().plenty;
        if let Some(plenty) = last
            && plenty.began.elapsed() < PLENTY_LIFETIME
        {
            return Some(plenty.free_bytes);
        }

        // The ledger is not locked meanwhile, because the disk may hang.
        let began = Instant::now();
        let free_bytes = self.disk.free_bytes(&self.directory).ok()?;
        let sizes = self.sizes();
        let above_marks = free_bytes
            .saturating_sub(sizes.space.reserve_bytes)
            .saturating_sub(sizes.space.high_bytes)
            .saturating_sub(sizes.margin_bytes);
        let mut ledger = ledger.lock();
        let is_plenty = above_marks > ledger.disk.needed_bytes + PLENTY_BYTES;
        ledger.plenty = is_plenty.then_some(Plenty { free_bytes, began });
        Some(free_bytes)
    }

    fn report_as(&self, member: &LedgerMember) {
        let store = self.store();
        let journal = &store.journal;
        let _reporting = member.reporting.lock();
        let mut disk = DiskUse {
            needed_bytes: journal.bytes_after(self.meta.checkpoint_id()),
            file_bytes: journal.allocated_bytes() + store.data_bytes(),
        };
        if journal.pending_bytes() > 0 {
            disk.needed_bytes += journal.space_needed(0);
        }
        let mut ledger = member.shared.ledger.lock();
        ledger.record(member.id, disk, store.versions.bytes(), member.limit_bytes);
    }

    /// What the other engines take of the disk.
    pub(in crate::engine) fn use_of_others(&self) -> DiskUse {
        let Some(member) = self.member.get() else {
            return DiskUse::default();
        };
        let ledger = member.shared.ledger.lock();
        match ledger.accounts.get(&member.id) {
            Some(own) => ledger.disk.without(own.disk),
            None => ledger.disk,
        }
    }

    /// How many engines share the disk; at least 1.
    pub(in crate::engine) fn engines_on_disk(&self) -> u64 {
        match self.member.get() {
            Some(member) => member.shared.ledger.lock().accounts.len().max(1) as u64,
            None => 1,
        }
    }
}
