//! The disk as a node's process sees it: a [`SimDisk`] whose syncs take time.
//!
//! A power cut at a random time seldom meets a rare write. A [`Trap`] therefore counts the calls on
//! one kind of file, and cuts the power at one of them, or shortly after it. A torn write does most
//! harm where it replaces older data, so some runs also cut the power before such a write is synced.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, DiskInFront, FileInFront, OpenMode, SimDisk};

use super::{Member, cluster, directory, named};
use crate::{kernel, trace};

/// How often a sync on a hanging disk looks whether the disk works again.
const HANG_POLL: Duration = Duration::from_millis(50);
/// Until later writes attest it, damage to a write looks like a torn frame, which is dropped.
const ATTESTING_WRITES: usize = 4;
const REMEMBERED_WRITES: usize = 64;

#[derive(Clone, Debug, Default)]
pub struct DiskFaults {
    /// What each sync takes in addition.
    pub sync_delay: Duration,
    pub hangs: bool,
    /// The most bytes that all files may have.
    pub space_limit: Option<u64>,
    pub trap: Option<Trap>,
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

impl Trap {
    fn watches(&self, path: &Path) -> bool {
        self.file.is_none_or(|file| has_component(path, file))
    }
}

/// The latest writes of a process to its journal, oldest first.
#[derive(Default)]
pub(super) struct JournalWrites(VecDeque<(PathBuf, Range<u64>)>);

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
        std::thread::sleep(usual + delay);
        while self.state().disk_faults.hangs {
            std::thread::sleep(HANG_POLL);
        }
        self.before_change(path);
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

    /// Flips one bit of the data file, or of a recent frame. Returns where, if there was a place.
    pub fn rot(&self) -> Option<String> {
        // A node whose new directory rots before it is a member again needs an operator. So rot ends
        // with the first refill.
        let set_aside = directory().join("damaged-1");
        if self.state().disk.list_dir(&set_aside).is_ok() {
            return None;
        }
        let (path, range) = if rand::random() {
            let file = self.data_file()?;
            (file.path().to_owned(), 0..file.len().ok()?)
        } else {
            let state = self.state();
            let writes = &state.journal_writes.0;
            let attested = writes.len().checked_sub(ATTESTING_WRITES + 1)?;
            writes[rand::random_range(0..=attested)].clone()
        };
        let mut state = self.state();
        let length = state.disk.open(&path, OpenMode::Read).ok()?.len().ok()?;
        if range.is_empty() || range.end > length {
            return None;
        }
        let offset = rand::random_range(range);
        state.disk.flip_bit(&path, offset, rand::random_range(0..8));
        state.had_rot = true;
        Some(format!("byte {offset} of {}", path.display()))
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
    }
}

pub(super) struct NodeDisk {
    member: &'static Member,
    disk: SimDisk,
}

impl NodeDisk {
    pub fn of(member: &'static Member) -> NodeDisk {
        let disk = member.state().disk.clone();
        NodeDisk { member, disk }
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
        Ok(Arc::new(NodeFile {
            member: self.member,
            file: self.disk.open(path, mode)?,
            last_end: AtomicU64::new(0),
            has_unsynced_overwrite: AtomicBool::new(false),
        }))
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
        if self.disk.list_dir(from).is_err() {
            return self.disk.rename(from, to);
        }
        // `SimDisk` renames only files. No power cut can come between these steps.
        move_directory(&self.disk, from, to)?;
        for parent in [from.parent(), to.parent()].into_iter().flatten() {
            self.disk.sync_dir(parent)?;
        }
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> Result<(), StorageError> {
        self.member.before_sync(path);
        self.disk.sync_dir(path)
    }
}

fn move_directory(disk: &SimDisk, from: &Path, to: &Path) -> Result<(), StorageError> {
    // `SimDisk` knows unsynced names by their paths, which a later copy uses again.
    if has_component(from, named::FOLDER) {
        disk.sync_dir(from)?;
    }
    disk.create_dir_all(to)?;
    for name in disk.list_dir(from)? {
        let entry = from.join(&name);
        if disk.list_dir(&entry).is_ok() {
            move_directory(disk, &entry, &to.join(name))?;
        } else {
            disk.rename(&entry, &to.join(name))?;
        }
    }
    disk.sync_dir(to)?;
    disk.remove_dir_all(from)
}

struct NodeFile {
    member: &'static Member,
    file: Arc<dyn DiskFile>,
    /// Where the last write has ended. Headers, at offset 0, do not count.
    last_end: AtomicU64,
    has_unsynced_overwrite: AtomicBool,
}

impl FileInFront for NodeFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<(), StorageError> {
        let path = self.file.path();
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let end = offset + length as u64;
        if offset > 0 && end < self.last_end.swap(end, Ordering::Relaxed) {
            self.has_unsynced_overwrite.store(true, Ordering::Relaxed);
        }
        self.member.before_change(path);
        self.file.write_at(parts, offset)?;
        if has_component(path, "journal") {
            let writes = &mut self.member.state().journal_writes.0;
            if writes.len() == REMEMBERED_WRITES {
                writes.pop_front();
            }
            writes.push_back((path.to_owned(), offset..end));
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        let path = self.file.path();
        self.member.before_sync(path);
        if self.has_unsynced_overwrite.swap(false, Ordering::Relaxed) {
            self.member.before_overwrite_is_durable(path);
        }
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
