//! A door that forgets what was not synced when the process is killed.
//!
//! The kernel keeps what a killed process wrote, so `kill -9` alone proves nothing about syncs. Behind this door
//! writes, lengths and punches stay in this process' memory and reach the real file only in `sync_data`, which then
//! really syncs. Names pass straight through. There are no maps, so that every read sees what was written.
//!
//! It also plays a full, slow, hanging or failing disk.
//!
//! What was written to a file since its last sync, kept in memory over the real file.
//!
//! Invariant: a read of the overlay gives what a plain file would; the real file is what the last sync left. Blocks that
//! a failed sync has given up are read as they were written, and go to the real file only if they are changed again.

use std::collections::{BTreeMap, HashMap};
use std::io::{Error, ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::error::StorageError;
use crate::real::{RealDisk, RealFile};
use crate::{BLOCK_BYTES, Disk, DiskFile, DiskInFront, FileClass, FileMap, OpenMode};

#[derive(Default)]
struct Trouble {
    /// Bytes by which files may still grow.
    space_left: Option<u64>,
    sync_delay: Duration,
    syncs_hang: bool,
    syncs_fail: bool,
    data_syncs_fail: bool,
    /// Reads of files below it do not return.
    reads_hang: Option<PathBuf>,
    reads_hanging: usize,
    /// Reads of files below it take so long.
    read_delay: Option<(PathBuf, Duration)>,
}

/// Changes of files, by device and inode.
type Overlays = HashMap<(u64, u64), Arc<Mutex<Overlay>>>;

#[derive(Default)]
struct Shared {
    trouble: Mutex<Trouble>,
    trouble_changed: Condvar,
    /// Those of files with changes, and of open files.
    overlays: Mutex<Overlays>,
}

/// The door. Clones are the same door; two doors to one directory would not see each other's changes.
#[derive(Clone, Default)]
pub struct LosingDisk {
    real: RealDisk,
    shared: Arc<Shared>,
}

impl LosingDisk {
    /// A door to the real disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// From now on files may grow by this many bytes together (removing and shortening files gives bytes back);
    /// growing beyond fails with `StorageFull`. `None`: no limit.
    pub fn set_space_limit(&self, bytes: Option<u64>) {
        self.shared.trouble.lock().space_left = bytes;
    }

    /// Every `sync_data` takes this much longer.
    pub fn set_sync_delay(&self, delay: Duration) {
        self.shared.trouble.lock().sync_delay = delay;
    }

    /// While set, `sync_data` does not return.
    pub fn hang_syncs(&self, hang: bool) {
        self.shared.trouble.lock().syncs_hang = hang;
        self.shared.trouble_changed.notify_all();
    }

    /// While set, `sync_data` fails. As on Linux, what it should have synced can still be read, and no later sync brings
    /// it to the real file unless it is written anew.
    pub fn fail_syncs(&self, fail: bool) {
        self.shared.trouble.lock().syncs_fail = fail;
    }

    /// As [`Self::fail_syncs`], of data files only.
    pub fn fail_data_syncs(&self, fail: bool) {
        self.shared.trouble.lock().data_syncs_fail = fail;
    }

    /// While set, reads of files below this directory do not return.
    pub fn hang_reads(&self, below: Option<&Path>) {
        self.shared.trouble.lock().reads_hang = below.map(Path::to_path_buf);
        self.shared.trouble_changed.notify_all();
    }

    /// From now on a read of a file below this directory takes this long.
    pub fn delay_reads(&self, below: &Path, delay: Duration) {
        self.shared.trouble.lock().read_delay = Some((below.to_path_buf(), delay));
    }

    /// How many reads hang now.
    #[must_use]
    pub fn reads_hanging(&self) -> usize {
        self.shared.trouble.lock().reads_hanging
    }

    /// Forgets the changes of a file that is going away: its inode may come back as another file.
    fn forget(&self, path: &Path) -> Result<(), StorageError> {
        if !self.real.exists(path)? {
            return Ok(());
        }
        let file = RealDisk::open_file(path, OpenMode::Read)?;
        let overlay = self.shared.overlays.lock().remove(&file.identity()?);
        let length = overlay.map_or_else(|| file.len(), |overlay| Ok(overlay.lock().length()))?;
        self.shared.give_back(length);
        Ok(())
    }

    fn forget_all(&self, path: &Path) -> Result<(), StorageError> {
        if path.is_dir() {
            for name in self.real.list_dir(path)? {
                self.forget_all(&path.join(name))?;
            }
            return Ok(());
        }
        self.forget(path)
    }
}

impl Shared {
    fn give_back(&self, bytes: u64) {
        if let Some(left) = &mut self.trouble.lock().space_left {
            *left = left.saturating_add(bytes);
        }
    }

    /// Takes space for growing from one length to another, or gives it back.
    fn resize(&self, path: &Path, from: u64, to: u64) -> Result<(), StorageError> {
        if to <= from {
            self.give_back(from - to);
            return Ok(());
        }
        if let Some(left) = &mut self.trouble.lock().space_left {
            let Some(rest) = left.checked_sub(to - from) else {
                return Err(StorageError::io(path, from, "write", &ErrorKind::StorageFull.into()));
            };
            *left = rest;
        }
        Ok(())
    }

    /// What a read goes through before it is done.
    fn before_read(&self, path: &Path) {
        let delay = self.trouble.lock().read_delay.as_ref().filter(|(below, _)| path.starts_with(below)).map(|it| it.1);
        if let Some(delay) = delay {
            std::thread::sleep(delay);
        }
        let mut trouble = self.trouble.lock();
        while trouble.reads_hang.as_ref().is_some_and(|below| path.starts_with(below)) {
            trouble.reads_hanging += 1;
            self.trouble_changed.wait(&mut trouble);
            trouble.reads_hanging -= 1;
        }
    }

    /// What a sync goes through before it is done.
    fn before_sync(&self, path: &Path) -> Result<(), StorageError> {
        let delay = self.trouble.lock().sync_delay;
        if !delay.is_zero() {
            std::thread::sleep(delay);
        }
        let mut trouble = self.trouble.lock();
        while trouble.syncs_hang {
            self.trouble_changed.wait(&mut trouble);
        }
        if trouble.syncs_fail || (trouble.data_syncs_fail && FileClass::of(path) == FileClass::Data) {
            return Err(StorageError::io(path, 0, "sync", &Error::other("the disk was told to fail")));
        }
        Ok(())
    }
}

impl DiskInFront for LosingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.real
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        let real = RealDisk::open_file(path, mode)?;
        let identity = real.identity()?;
        let length = real.len()?;
        let mut overlays = self.shared.overlays.lock();
        // Overlays that nobody has open and that hold nothing need not be kept.
        overlays.retain(|_, overlay| Arc::strong_count(overlay) > 1 || !overlay.lock().is_clean());
        let overlay = overlays.entry(identity).or_insert_with(|| Arc::new(Mutex::new(Overlay::new(length)))).clone();
        Ok(Arc::new(LosingFile { real, overlay, writable: mode != OpenMode::Read, shared: self.shared.clone() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        self.forget(to)?;
        self.real.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> Result<(), StorageError> {
        self.forget(path)?;
        self.real.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> Result<(), StorageError> {
        self.forget_all(path)?;
        self.real.remove_dir_all(path)
    }

    fn free_bytes(&self, path: &Path) -> Result<u64, StorageError> {
        let real = self.real.free_bytes(path)?;
        Ok(self.shared.trouble.lock().space_left.map_or(real, |left| left.min(real)))
    }
}

struct LosingFile {
    real: RealFile,
    overlay: Arc<Mutex<Overlay>>,
    writable: bool,
    shared: Arc<Shared>,
}

impl LosingFile {
    fn check_writable(&self) -> Result<(), StorageError> {
        if self.writable {
            return Ok(());
        }
        Err(StorageError::io(self.path(), 0, "write", &ErrorKind::PermissionDenied.into()))
    }
}

impl DiskFile for LosingFile {
    fn path(&self) -> &Path {
        self.real.path()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        self.shared.before_read(self.path());
        self.overlay.lock().read(&self.real, buffer, offset)
    }

    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<(), StorageError> {
        self.check_writable()?;
        let mut overlay = self.overlay.lock();
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let length = overlay.length();
        self.shared.resize(self.path(), length, length.max(offset + bytes))?;
        let mut at = offset;
        for part in parts {
            overlay.write(&self.real, part, at)?;
            at += part.len() as u64;
        }
        Ok(())
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        self.check_writable()?;
        let failed = self.shared.before_sync(self.path()).err();
        let mut overlay = self.overlay.lock();
        if let Some(error) = failed {
            overlay.give_up();
            return Err(error);
        }
        overlay.flush(&self.real)?;
        drop(overlay);
        self.real.sync_data()
    }

    fn len(&self) -> Result<u64, StorageError> {
        Ok(self.overlay.lock().length())
    }

    fn set_len(&self, length: u64) -> Result<(), StorageError> {
        self.check_writable()?;
        let mut overlay = self.overlay.lock();
        self.shared.resize(self.path(), overlay.length(), length)?;
        overlay.set_len(&self.real, length)
    }

    fn punch(&self, offset: u64, length: u64) -> Result<(), StorageError> {
        self.check_writable()?;
        self.overlay.lock().zero(&self.real, offset, length)
    }

    fn map(&self, _length: u64) -> Result<Option<FileMap>, StorageError> {
        Ok(None)
    }
}

type Content = Box<[u8; BLOCK_BYTES as usize]>;

/// The changes of one file.
pub(super) struct Overlay {
    /// Whole blocks; `None` reads as zeros and gives its space back.
    blocks: BTreeMap<u64, Option<Content>>,
    /// The same of blocks that no sync will write any more; one that is changed goes back to `blocks`.
    given_up: BTreeMap<u64, Option<Content>>,
    /// The length with all changes.
    length: u64,
    /// The real file's length.
    real_length: u64,
    /// The lowest length since the last sync: real bytes from here on were cut and read as zeros.
    real_valid: u64,
}

/// The pieces of blocks that a range covers: block number, from and to within it.
fn pieces(offset: u64, length: u64) -> impl Iterator<Item = (u64, usize, usize)> {
    let end = offset + length;
    let blocks = if length == 0 { 0..0 } else { offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES) };
    blocks.map(move |block| {
        let start = block * BLOCK_BYTES;
        let from = offset.max(start) - start;
        let to = end.min(start + BLOCK_BYTES) - start;
        (block, from as usize, to as usize)
    })
}

impl Overlay {
    pub fn new(real_length: u64) -> Self {
        let (blocks, given_up) = (BTreeMap::new(), BTreeMap::new());
        Self { blocks, given_up, length: real_length, real_length, real_valid: real_length }
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// Whether this holds nothing that the real file does not.
    pub fn is_clean(&self) -> bool {
        self.blocks.is_empty()
            && self.given_up.is_empty()
            && self.length == self.real_length
            && self.real_valid == self.real_length
    }

    /// Reads from the real file, as far as it was not cut meanwhile; zeros behind.
    fn read_real(&self, real: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> Result<(), StorageError> {
        let there = self.real_valid.saturating_sub(offset).min(buffer.len() as u64) as usize;
        let got = real.read_at(&mut buffer[..there], offset)?;
        buffer[got..].fill(0);
        Ok(())
    }

    pub fn read(&self, real: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let got = self.length.saturating_sub(offset).min(buffer.len() as u64);
        let buffer = &mut buffer[..got as usize];
        self.read_real(real, buffer, offset)?;
        for (block, from, to) in pieces(offset, got) {
            let Some(content) = self.blocks.get(&block).or_else(|| self.given_up.get(&block)) else { continue };
            let at = (block * BLOCK_BYTES + from as u64 - offset) as usize;
            match content {
                Some(content) => buffer[at..at + to - from].copy_from_slice(&content[from..to]),
                None => buffer[at..at + to - from].fill(0),
            }
        }
        Ok(buffer.len())
    }

    /// The block to change, filled with what it reads as.
    fn block(&mut self, real: &dyn DiskFile, block: u64) -> Result<&mut Content, StorageError> {
        if let Some(content) = self.given_up.remove(&block) {
            self.blocks.entry(block).or_insert(content);
        }
        if !self.blocks.contains_key(&block) {
            let mut content = Box::new([0; BLOCK_BYTES as usize]);
            self.read_real(real, &mut content[..], block * BLOCK_BYTES)?;
            self.blocks.insert(block, Some(content));
        }
        let content = self.blocks.get_mut(&block).expect("inserted above");
        Ok(content.get_or_insert_with(|| Box::new([0; BLOCK_BYTES as usize])))
    }

    pub fn write(&mut self, real: &dyn DiskFile, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        for (block, from, to) in pieces(offset, bytes.len() as u64) {
            let at = (block * BLOCK_BYTES + from as u64 - offset) as usize;
            self.block(real, block)?[from..to].copy_from_slice(&bytes[at..at + to - from]);
        }
        self.length = self.length.max(offset + bytes.len() as u64);
        Ok(())
    }

    /// Zeros a range, without changing the length.
    pub fn zero(&mut self, real: &dyn DiskFile, offset: u64, length: u64) -> Result<(), StorageError> {
        let length = self.length.saturating_sub(offset).min(length);
        for (block, from, to) in pieces(offset, length) {
            let whole = from == 0 && (to as u64 == BLOCK_BYTES || block * BLOCK_BYTES + to as u64 == self.length);
            if whole {
                self.given_up.remove(&block);
                self.blocks.insert(block, None);
            } else {
                self.block(real, block)?[from..to].fill(0);
            }
        }
        Ok(())
    }

    pub fn set_len(&mut self, real: &dyn DiskFile, length: u64) -> Result<(), StorageError> {
        if length < self.length {
            self.zero(real, length, self.length - length)?;
            drop(self.blocks.split_off(&length.div_ceil(BLOCK_BYTES)));
            drop(self.given_up.split_off(&length.div_ceil(BLOCK_BYTES)));
        }
        self.length = length;
        self.real_valid = self.real_valid.min(length);
        Ok(())
    }

    /// A sync has failed: what it should have written is not to be written any more.
    pub fn give_up(&mut self) {
        self.given_up.append(&mut self.blocks);
    }

    /// Brings all changes to the real file. The caller syncs it.
    pub fn flush(&mut self, real: &dyn DiskFile) -> Result<(), StorageError> {
        if self.real_valid < self.real_length {
            real.set_len(self.real_valid)?;
        }
        if self.length != self.real_valid {
            real.set_len(self.length)?;
        }
        (self.real_length, self.real_valid) = (self.length, self.length);
        let mut blocks = std::mem::take(&mut self.blocks).into_iter().peekable();
        while let Some((first, content)) = blocks.next() {
            let written = content.is_some();
            let mut run = vec![content];
            while let Some((_, content)) = blocks.next_if(|(block, content)| {
                *block == first + run.len() as u64 && content.is_some() == written && run.len() < 1024
            }) {
                run.push(content);
            }
            let offset = first * BLOCK_BYTES;
            let length = (run.len() as u64 * BLOCK_BYTES).min(self.length - offset);
            if !written {
                real.punch(offset, length)?;
                continue;
            }
            let mut parts: Vec<IoSlice<'_>> = run.iter().flatten().map(|content| IoSlice::new(&content[..])).collect();
            let tail = length as usize - (parts.len() - 1) * BLOCK_BYTES as usize;
            let last = run.last().and_then(Option::as_ref).expect("a run of written blocks");
            *parts.last_mut().expect("not empty") = IoSlice::new(&last[..tail]);
            real.write_at(&parts, offset)?;
        }
        Ok(())
    }
}
