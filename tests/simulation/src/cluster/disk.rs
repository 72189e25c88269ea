//! The disk as a node's process sees it: a [`SimDisk`] whose syncs take time, and in some runs
//! its reads of pages too.
//!
//! A power cut at a random time seldom meets a rare write. A [`Trap`] therefore counts the calls on
//! one kind of file, and cuts the power at one of them, or shortly after it. A torn write does most
//! harm where it replaces older data, so some runs also cut the power before such a write is synced.

use std::io::IoSlice;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::sim::FileId;
use calamus_disk::{
    Disk, DiskFile, DiskInFront, FileInFront, LockMode, OpenMode, SimDisk, WriteQueue,
};
use parking_lot::Mutex;

use super::queue::Queue;
use super::renames::Rename;
use super::{Member, cluster, directory, last_copy, named};
use crate::{kernel, trace};

/// How often a sync on a hanging disk looks whether the disk works again.
const HANG_POLL: Duration = Duration::from_millis(50);
/// A leader without a successor waits this many of the longest election timeouts for a hung sync.
const STOP_AFTER: u32 = 10;
/// This share of the reads that take time takes so many times as long.
const SLOW_READS: f64 = 0.02;
const SLOW_READ_FACTOR: u32 = 50;

#[derive(Clone, Debug, Default)]
pub struct DiskFaults {
    /// What each sync takes in addition.
    pub sync_delay: Duration,
    pub hangs: bool,
    /// Whether only the syncs in the journal of `default` hang.
    pub default_journal_hangs: bool,
    /// The most bytes that all files may have.
    pub space_limit: Option<u64>,
    pub trap: Option<Trap>,
    /// The process is killed during its next queued write, which then takes this long.
    pub kills_in_write: Option<Duration>,
    /// Whether a process tends to end just after it has renamed a directory.
    pub interrupts_renames: bool,
    /// A component of the paths in which the power tends to fail after a write that goes back.
    pub tears_overwrites_in: Option<&'static str>,
    /// The id of a database whose copy is damaged just before it next opens.
    pub damages_copy: Option<String>,
}

#[derive(Clone, Copy, Debug)]
pub struct Trap {
    /// A component of the paths whose writes and syncs count. `None` means all paths.
    pub file: Option<&'static str>,
    /// How many calls pass.
    pub calls: u32,
    /// The time from the next call to the power cut. With zero, the call does not happen.
    pub delay: Duration,
}

impl DiskFaults {
    fn hangs_at(&self, path: &Path) -> bool {
        let is_affected = || has_component(path, "journal") && !has_component(path, named::FOLDER);
        self.hangs || (self.default_journal_hangs && is_affected())
    }
}

impl Trap {
    fn watches(&self, path: &Path) -> bool {
        self.file.is_none_or(|file| has_component(path, file))
    }
}

fn has_component(path: &Path, name: &str) -> bool {
    path.iter().any(|component| component == name)
}

impl Member {
    /// Springs the trap if this call is the one that it waits for.
    fn before_change(&self, path: &Path) {
        let mut state = self.state();
        let Some(trap) = &mut state.disk_faults.trap else {
            return;
        };
        if !trap.watches(path) {
            return;
        }
        if trap.calls > 0 {
            trap.calls -= 1;
            return;
        }
        let delay = trap.delay;
        state.disk_faults.trap = None;
        state.power_ends_at = Some(kernel::now() + delay);
        drop(state);
        if delay.is_zero() {
            self.spring_trap();
            kernel::exit();
        }
    }

    /// Perhaps cuts the power at the last moment at which an overwrite can be torn.
    fn before_overwrite_is_durable(&self, path: &Path) {
        let tears_in = self.state().disk_faults.tears_overwrites_in;
        if tears_in.is_some_and(|file| has_component(path, file)) && rand::random_bool(0.7) {
            trace::count("torn overwrites", 1);
            self.spring_trap();
            kernel::exit();
        }
    }

    /// Takes the time of a sync. Nothing becomes durable before its end.
    fn before_sync(&self, path: &Path) {
        let usual = cluster()
            .plan
            .sync_time
            .mul_f32(rand::random_range(0.3..1.0));
        let delay = self.state().disk_faults.sync_delay;
        let began = kernel::now();
        std::thread::sleep(usual + delay);
        self.wait_while_disk_hangs(began, path);
        self.before_change(path);
    }

    /// Also records whether the sync has taken so long that the node may stop.
    fn wait_while_disk_hangs(&self, sync_began: Duration, path: &Path) {
        let longest_election_ms = 2 * u64::from(cluster().plan.election_timeout_ms);
        let may_stop_at = sync_began + Duration::from_millis(longest_election_ms) * STOP_AFTER;
        while self.state().disk_faults.hangs_at(path) {
            std::thread::sleep(HANG_POLL);
            if kernel::now() > may_stop_at {
                self.state().process_had_long_hang = true;
            }
        }
    }

    /// The data file of the newest generation.
    pub fn data_file(&self) -> Option<Arc<dyn DiskFile>> {
        self.data_file_in(directory())
    }

    /// The same for any engine's directory.
    pub fn data_file_in(&self, directory: &Path) -> Option<Arc<dyn DiskFile>> {
        let disk = self.state().disk.clone();
        let names = disk.list_dir(directory).ok()?;
        let number_of = |name: &String| name.strip_prefix('g')?.parse::<u64>().ok();
        let newest = names.iter().filter_map(number_of).max()?;
        let path = directory.join(format!("g{newest}/data"));
        disk.open(&path, OpenMode::Read).ok()
    }

    /// Lets the files grow by at most `bytes`.
    pub fn fill_disk(&self, bytes: u64) {
        const HUGE: u64 = 1 << 40;
        let mut state = self.state();
        state.disk.set_space_limit(Some(HUGE));
        let free = state.disk.free_bytes(directory()).expect("it has power");
        let limit = Some(HUGE - free + bytes);
        state.disk.set_space_limit(limit);
        state.disk_faults.space_limit = limit;
        state.had_full_disk = true;
        state.process_had_full_disk = true;
    }

    /// Records whether a rename to `to` begins a refill because a seed does not fit beside the old
    /// files. For that, `default` restarts and writes a marker, whereas a copy is deleted by the same
    /// process. Any later process may finish the refill.
    fn note_refill_for_space(&self, to: &Path) {
        let name = to.file_name().unwrap_or_default().to_string_lossy();
        let mut state = self.state();
        if state.process_is_outdated && name == "setting-aside" {
            state.refills_for_space = true;
        }
        if state.process_had_full_disk
            && let Some(id) = name.strip_suffix(".deleted")
        {
            state.lost_copies.insert(id.to_owned());
        }
    }
}

/// The files that a process has opened for direct writes. Only those take queued writes.
#[derive(Clone, Default)]
pub(super) struct DirectFiles(Arc<Mutex<Vec<DirectFile>>>);

struct DirectFile {
    id: FileId,
    handle: Weak<NodeFile>,
    is_locked: bool,
}

impl DirectFiles {
    fn add(&self, id: FileId, handle: &Arc<NodeFile>) {
        let mut files = self.0.lock();
        files.retain(|file| file.handle.strong_count() > 0);
        files.push(DirectFile {
            id,
            handle: Arc::downgrade(handle),
            is_locked: false,
        });
    }

    /// Locks a file until this handle is closed, as `DiskFile::queue_descriptor` does.
    pub fn lock_shared(&self, handle: &Arc<dyn DiskFile>) -> Option<(FileId, Arc<NodeFile>)> {
        let mut files = self.0.lock();
        let address = Arc::as_ptr(handle);
        let file = files
            .iter_mut()
            .find(|file| std::ptr::addr_eq(file.handle.as_ptr(), address))?;
        file.is_locked = true;
        Some((file.id, file.handle.upgrade()?))
    }

    fn is_locked(&self, id: FileId) -> bool {
        let files = self.0.lock();
        files
            .iter()
            .any(|file| file.id == id && file.is_locked && file.handle.strong_count() > 0)
    }
}

pub(super) struct NodeDisk {
    direct_files: DirectFiles,
    member: &'static Member,
    disk: SimDisk,
}

impl NodeDisk {
    pub fn of(member: &'static Member) -> NodeDisk {
        let disk = member.state().disk.clone();
        NodeDisk {
            direct_files: DirectFiles::default(),
            member,
            disk,
        }
    }

    /// Panics unless `path` is a file.
    fn id_of(&self, path: &Path) -> FileId {
        self.disk.files(path)[0].1
    }

    /// Removes the data file of a copy, or erases its `node.meta`.
    fn damage_copy(&self, id: &str) -> Result<(), StorageError> {
        let folder = named::folder_of(id);
        if rand::random() {
            trace::note(format_args!("FAULT the data file of {id} is removed"));
            let data = self.member.data_file_in(&folder).expect("the copy has one");
            return self.disk.remove_file(data.path());
        }
        trace::note(format_args!("FAULT node.meta of {id} is erased"));
        let meta = self.disk.open(&folder.join("node.meta"), OpenMode::Write)?;
        meta.write_zeros(0, meta.len()?)?;
        meta.sync_data()
    }
}

impl DiskInFront for NodeDisk {
    fn behind(&self) -> &dyn Disk {
        &self.disk
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        let file = Arc::new(NodeFile {
            member: self.member,
            file: self.disk.open(path, mode)?,
            last_end: AtomicU64::new(0),
            has_unsynced_overwrite: AtomicBool::new(false),
        });
        if mode == OpenMode::WriteBlocks {
            self.direct_files.add(self.id_of(path), &file);
        }
        Ok(file)
    }

    fn write_queue(&self) -> Option<Arc<dyn WriteQueue>> {
        if !cluster().plan.queues_writes {
            return None;
        }
        Some(Arc::new(Queue::new(self.member, self.direct_files.clone())))
    }

    /// Only queued writes hold such a lock for any time, and theirs is shared.
    fn lock_file(
        &self,
        path: &Path,
        mode: LockMode,
    ) -> Result<Option<Box<dyn Send + Sync>>, StorageError> {
        self.disk.open(path, OpenMode::Read)?;
        let id = self.id_of(path);
        let is_locked =
            self.direct_files.is_locked(id) || self.member.state().running_writes.locks(id);
        if is_locked && mode == LockMode::Exclusive {
            return Ok(None);
        }
        Ok(Some(Box::new(())))
    }

    /// An engine takes its lock before it reads anything.
    fn lock(&self, path: &Path) -> Result<Option<Box<dyn Send + Sync>>, StorageError> {
        let Some(lock) = self.disk.lock(path)? else {
            return Ok(None);
        };
        let is_opening = |id: &mut String| has_component(path, id);
        let damaged = self
            .member
            .state()
            .disk_faults
            .damages_copy
            .take_if(is_opening);
        if let Some(id) = damaged {
            self.damage_copy(&id)?;
        }
        Ok(Some(lock))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        self.member.before_change(to);
        self.member.note_refill_for_space(to);
        if self.disk.list_dir(from).is_err() && from.parent() == to.parent() {
            return self.disk.rename(from, to);
        }
        // The report of losses names a folder that is kept whole.
        if !to.to_string_lossy().contains(".kept") {
            last_copy::before_loss(self.member, from);
        }
        let rename = Rename::of(&self.disk, from);
        self.disk.rename(from, to)?;
        let mut state = self.member.state();
        state.journal_writes.forget_below(from);
        state.has_set_aside |= from.parent() == Some(directory());
        drop(state);
        self.member.after_rename(rename);
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> Result<(), StorageError> {
        last_copy::before_loss(self.member, path);
        self.disk.remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> Result<(), StorageError> {
        self.member.before_sync(path);
        self.member.check_renames();
        self.disk.sync_dir(path)?;
        self.member.check_renames();
        Ok(())
    }
}

pub(super) struct NodeFile {
    member: &'static Member,
    file: Arc<dyn DiskFile>,
    /// Where the last write has ended. Headers, at offset 0, do not count.
    last_end: AtomicU64,
    has_unsynced_overwrite: AtomicBool,
}

impl NodeFile {
    pub fn before_write(&self, range: Range<u64>) {
        if range.start > 0 && range.end < self.last_end.swap(range.end, Ordering::Relaxed) {
            self.has_unsynced_overwrite.store(true, Ordering::Relaxed);
        }
        self.member.before_change(self.file.path());
    }

    pub fn after_write(&self, range: Range<u64>) {
        let path = self.file.path();
        if has_component(path, "journal") {
            self.member.state().journal_writes.note(path, range);
        }
    }

    pub fn before_sync(&self) {
        let path = self.file.path();
        self.member.before_sync(path);
        if self.has_unsynced_overwrite.swap(false, Ordering::Relaxed) {
            if has_component(path, "journal") {
                self.member.check_journal_overwrite(path);
            }
            self.member.before_overwrite_is_durable(path);
        }
    }
}

impl FileInFront for NodeFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    /// The time passes before the bytes are taken or after it, so a checkpoint can overtake either end.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let usual = cluster().plan.read_time;
        if usual.is_zero() || !self.file.path().ends_with("data") {
            return self.file.read_at(buffer, offset);
        }
        let time = if rand::random_bool(SLOW_READS) {
            usual * SLOW_READ_FACTOR
        } else {
            usual
        };
        if rand::random() {
            std::thread::sleep(time);
            return self.file.read_at(buffer, offset);
        }
        let read = self.file.read_at(buffer, offset);
        std::thread::sleep(time);
        read
    }

    fn read_without_waiting(&self, buffer: &mut [u8], offset: u64) -> bool {
        let share = cluster().plan.cached_reads;
        let is_cached = share > 0.0 && rand::random_bool(share);
        is_cached
            && self
                .file
                .read_at(buffer, offset)
                .is_ok_and(|bytes| bytes == buffer.len())
    }

    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<(), StorageError> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let range = offset..offset + length as u64;
        self.before_write(range.clone());
        self.file.write_at(parts, offset)?;
        self.after_write(range);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        self.before_sync();
        self.file.sync_data()
    }

    /// Has the effect of writing zeros, without the copying.
    fn write_zeros(&self, offset: u64, length: u64) -> Result<(), StorageError> {
        self.member.before_change(self.file.path());
        self.file.punch(offset, length)?;
        if self.file.len()? < offset + length {
            self.file.set_len(offset + length)?;
        }
        Ok(())
    }
}
