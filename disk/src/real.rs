//! The real file system.
//!
//! A file opened to be read is opened read-only: no code path can write through it. A write that the kernel takes in
//! pieces is carried on until all of it is taken, so that callers see one positioned write.
//!
//! Writes that go past the page cache (`O_DIRECT`), for a log that is synced after each write, and reads that do, for
//! whoever wants to know what the disk holds.
//!
//! A write through the page cache makes pages dirty, and the sync then looks for them, locks them, writes them and waits.
//! Past the cache the write itself is the disk's work, and the sync only flushes. With three writers on one machine, 1 MiB
//! and its sync took 0.6 ms so and 1.5 ms through the cache; 4 KiB 74 to 129 us so and 126 to 137 us through it.
//!
//! The kernel wants offset, length and memory to be aligned, so the bytes are copied once into a buffer that is. Files
//! stay coherent for those who read them through the page cache: the kernel drops what it holds of the range.
//! File systems that have no such writes refuse them, at opening or at the first write: then nothing is lost but speed.
//!
//! Reads and writes as callers of the door see them, whole, over calls that take as much as they like.
//!
//! A kernel may read or write less than it was asked to, or be interrupted before it did anything. The door's contract
//! says otherwise ([`super::DiskFile`]), so that no caller needs a loop of its own; these are the loops, for every door
//! that ends in such calls.

use std::fs::{File, OpenOptions};
use std::io::{self, Error, ErrorKind, IoSlice};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, FlockOperation};
use rustix::io::{Errno, retry_on_intr};

use crate::error::StorageError;
use crate::{BLOCK_BYTES, Disk, DiskFile, FileMap, OpenMode, write_in_folios};

/// How many parts one `pwritev` takes (Linux' `IOV_MAX`).
const PARTS_PER_WRITE: usize = 1024;

/// The operating system's files.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct RealDisk;

impl RealDisk {
    /// The door to the real disk.
    #[must_use]
    pub fn new() -> Self {
        Self
    }

    /// Opens a file with its own type, for doors that wrap this one.
    pub(super) fn open_file(path: &Path, mode: OpenMode) -> Result<RealFile, StorageError> {
        let mut options = OpenOptions::new();
        options.read(true);
        match mode {
            OpenMode::Read => {}
            OpenMode::Write | OpenMode::WriteBlocks => {
                options.write(true);
            }
            OpenMode::CreateNew => {
                options.write(true).create_new(true);
            }
        }
        let operation = if mode == OpenMode::CreateNew { "create" } else { "open" };
        let file = options.open(path).map_err(|error| StorageError::io(path, 0, operation, &error))?;
        let direct = if mode == OpenMode::WriteBlocks { DirectFile::open(path) } else { None };
        Ok(RealFile {
            file,
            path: path.to_path_buf(),
            may_write: mode != OpenMode::Read,
            direct,
            past_cache: OnceLock::new(),
            write_past_cache: OnceLock::new(),
        })
    }
}

/// The lock of a directory; freed when dropped, or when the process ends in any way.
struct DirectoryLock {
    _file: File,
}

fn lock_file(path: &Path) -> PathBuf {
    if path.is_dir() { path.join("lock") } else { path.to_path_buf() }
}

fn flock(file: File, path: &Path, how: FlockOperation) -> Result<Option<Box<dyn Send + Sync>>, StorageError> {
    match rustix::fs::flock(&file, how) {
        Ok(()) => Ok(Some(Box::new(DirectoryLock { _file: file }))),
        Err(Errno::WOULDBLOCK) => Ok(None),
        Err(error) => Err(StorageError::io(path, 0, "lock", &error.into())),
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        Ok(Arc::new(Self::open_file(path, mode)?))
    }

    fn exists(&self, path: &Path) -> Result<bool, StorageError> {
        path.try_exists().map_err(|error| StorageError::io(path, 0, "look-up", &error))
    }

    fn create_dir_all(&self, path: &Path) -> Result<(), StorageError> {
        std::fs::create_dir_all(path).map_err(|error| StorageError::io(path, 0, "create directory", &error))
    }

    fn list_dir(&self, path: &Path) -> Result<Vec<String>, StorageError> {
        let failed = |error: io::Error| StorageError::io(path, 0, "list", &error);
        let mut names = Vec::new();
        for entry in std::fs::read_dir(path).map_err(failed)? {
            // A name that is not UTF-8 is none of ours.
            if let Ok(name) = entry.map_err(failed)?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), StorageError> {
        std::fs::rename(from, to).map_err(|error| StorageError::io(from, 0, "rename", &error))
    }

    fn remove_file(&self, path: &Path) -> Result<(), StorageError> {
        std::fs::remove_file(path).map_err(|error| StorageError::io(path, 0, "remove", &error))
    }

    fn remove_dir_all(&self, path: &Path) -> Result<(), StorageError> {
        std::fs::remove_dir_all(path).map_err(|error| StorageError::io(path, 0, "remove", &error))
    }

    fn sync_dir(&self, path: &Path) -> Result<(), StorageError> {
        // Where it cannot be opened, nothing was synced that could have failed.
        let directory = File::open(path).map_err(|error| StorageError::io(path, 0, "open directory", &error))?;
        directory.sync_all().map_err(|error| StorageError::io(path, 0, "sync directory", &error))
    }

    /// For a directory the lock is the file `lock` in it; for any other path it is that file. It is made if missing.
    fn lock(&self, path: &Path) -> Result<Option<Box<dyn Send + Sync>>, StorageError> {
        let path = lock_file(path);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(&path)
            .map_err(|error| StorageError::io(&path, 0, "lock", &error))?;
        flock(file, &path, FlockOperation::NonBlockingLockExclusive)
    }

    /// Where the file cannot be written or made, a shared lock keeps nodes out as well. If it is missing, no node runs there.
    fn lock_to_read(&self, path: &Path) -> Result<Option<Box<dyn Send + Sync>>, StorageError> {
        use io::ErrorKind::{NotFound, PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        match self.lock(path) {
            Err(StorageError::Io {
                kind: ReadOnlyFilesystem | PermissionDenied | StorageFull | QuotaExceeded, ..
            }) => {}
            locked => return locked,
        }
        let path = lock_file(path);
        match File::open(&path) {
            Ok(file) => flock(file, &path, FlockOperation::NonBlockingLockShared),
            Err(error) if error.kind() == NotFound => Ok(Some(Box::new(()))),
            Err(error) => Err(StorageError::io(path, 0, "lock", &error)),
        }
    }

    fn free_bytes(&self, path: &Path) -> Result<u64, StorageError> {
        let stat = retry_on_intr(|| rustix::fs::statvfs(path))
            .map_err(|error| StorageError::io(path, 0, "statvfs", &error.into()))?;
        if stat.f_blocks == 0 {
            // ramfs, a tmpfs without a size and some FUSE file systems do not count: they are not full.
            return Err(StorageError::io(path, 0, "statvfs", &std::io::ErrorKind::Unsupported.into()));
        }
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

/// A file of the operating system.
pub(super) struct RealFile {
    file: File,
    path: PathBuf,
    may_write: bool,
    /// For writes of whole blocks.
    direct: Option<DirectFile>,
    /// To read past the page cache: opened when it is first asked for.
    past_cache: OnceLock<Option<File>>,
    /// To write past it, the same.
    write_past_cache: OnceLock<Option<DirectFile>>,
}

impl RealFile {
    fn failed(&self, offset: u64, operation: &'static str, error: &io::Error) -> StorageError {
        StorageError::io(&self.path, offset, operation, error)
    }

    /// Ends a punch, by what the call said: a file system that has no holes gets zeros.
    fn write_unless_punched(&self, offset: u64, length: u64, punched: Result<(), Errno>) -> Result<(), StorageError> {
        match punched {
            Ok(()) => Ok(()),
            // A punch never makes a file longer.
            Err(error) if is_unsupported(error) => {
                self.write_zeros(offset, length.min(self.len()?.saturating_sub(offset)))
            }
            Err(error) => Err(self.failed(offset, "punch", &error.into())),
        }
    }

    /// The file's identity (device and inode), the same whatever name it was opened by.
    pub(super) fn identity(&self) -> Result<(u64, u64), StorageError> {
        identity(&self.file).map_err(|error| self.failed(0, "stat", &error))
    }
}

fn identity(file: &File) -> io::Result<(u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    let metadata = file.metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

/// Whether an error of `fallocate` says that this file system, or the sandbox around the process, has no such call. What
/// is wrong with the file itself the write that follows says again.
fn is_unsupported(error: Errno) -> bool {
    [Errno::OPNOTSUPP, Errno::NOSYS, Errno::INVAL, Errno::PERM, Errno::NODEV].contains(&error)
}

fn same_file(one: &File, other: &File) -> bool {
    matches!((identity(one), identity(other)), (Ok(one), Ok(other)) if one == other)
}

impl DiskFile for RealFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        read_fully(buffer, offset, |buffer, offset| self.file.read_at(buffer, offset))
            .map_err(|(at, error)| self.failed(at, "read", &error))
    }

    /// The name may belong to another file by now (a recycled segment, a new generation): then this one is read as usual.
    fn read_past_cache(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let open = || open_direct_reader(&self.path).filter(|file| same_file(file, &self.file));
        if let Some(file) = self.past_cache.get_or_init(open)
            && let Some(got) = read_direct(file, buffer, offset).map_err(|error| self.failed(offset, "read", &error))?
        {
            return Ok(got);
        }
        self.read_at(buffer, offset)
    }

    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<(), StorageError> {
        if let Some(direct) = &self.direct
            && direct.write_at(parts, offset).map_err(|error| self.failed(offset, "write", &error))?
        {
            return Ok(());
        }
        let some = |parts: &[IoSlice<'_>], offset| {
            let parts = &parts[..parts.len().min(PARTS_PER_WRITE)];
            rustix::io::pwritev(&self.file, parts, offset).map_err(io::Error::from)
        };
        write_fully(parts, offset, some).map_err(|(at, error)| self.failed(at, "write", &error))
    }

    /// The name may belong to another file by now, as for reads. A file that was opened to be read is not opened again to
    /// be written: the usual write says what is wrong with that.
    fn write_past_cache(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError> {
        let open = || {
            let direct = if self.may_write { DirectFile::open(&self.path) } else { None };
            direct.filter(|direct| same_file(direct.file(), &self.file))
        };
        if let Some(direct) = self.write_past_cache.get_or_init(open)
            && direct.write_at(&[IoSlice::new(bytes)], offset).map_err(|error| self.failed(offset, "write", &error))?
        {
            return Ok(());
        }
        write_in_folios(bytes, offset, |parts, at| self.write_at(parts, at))
    }

    fn sync_data(&self) -> Result<(), StorageError> {
        // Not repeated on EINTR: after any failure the kernel may have dropped the dirty pages.
        rustix::fs::fdatasync(&self.file).map_err(|error| self.failed(0, "sync", &error.into()))
    }

    fn len(&self) -> Result<u64, StorageError> {
        Ok(self.file.metadata().map_err(|error| self.failed(0, "stat", &error))?.len())
    }

    fn set_len(&self, length: u64) -> Result<(), StorageError> {
        self.file.set_len(length).map_err(|error| self.failed(length, "set length", &error))
    }

    fn punch(&self, offset: u64, length: u64) -> Result<(), StorageError> {
        if length == 0 {
            return Ok(());
        }
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punched = retry_on_intr(|| rustix::fs::fallocate(&self.file, flags, offset, length));
        self.write_unless_punched(offset, length, punched)
    }

    fn allocate(&self, offset: u64, length: u64) -> Result<(), StorageError> {
        match retry_on_intr(|| rustix::fs::fallocate(&self.file, FallocateFlags::empty(), offset, length)) {
            Ok(()) => Ok(()),
            Err(error) if is_unsupported(error) => self.write_zeros(offset, length),
            Err(error) => Err(self.failed(offset, "allocate", &error.into())),
        }
    }

    /// Past the page cache where that is possible, else in pieces of 4 KiB: the page cache keeps what one call wrote in
    /// one folio, as large as the call, and a sync after a small write into a folio writes all of it. A journal zeroed in
    /// pieces of 1 MiB wrote 1 MiB for each sync.
    fn write_zeros(&self, offset: u64, length: u64) -> Result<(), StorageError> {
        const PIECE_BYTES: u64 = 4096;
        const DIRECT_PIECE_BYTES: u64 = 1 << 20;
        static ZEROS: [u8; DIRECT_PIECE_BYTES as usize] = [0; DIRECT_PIECE_BYTES as usize];
        let mut direct = DirectFile::open(&self.path);
        let mut done = 0;
        while done < length {
            let zeros = |most: u64| {
                let piece = (length - done).min(most);
                [IoSlice::new(&ZEROS[..usize::try_from(piece).expect("a piece fits memory")])]
            };
            if let Some(file) = &direct {
                let parts = zeros(DIRECT_PIECE_BYTES);
                let written = file.write_at(&parts, offset + done);
                if written.map_err(|error| self.failed(offset + done, "write", &error))? {
                    done += parts[0].len() as u64;
                    continue;
                }
                direct = None;
            }
            let parts = zeros(PIECE_BYTES);
            self.write_at(&parts, offset + done)?;
            done += parts[0].len() as u64;
        }
        Ok(())
    }

    /// Where the process may not have so many addresses (some kernels have 39 bits of them, and `ulimit -v` limits them),
    /// the map is a power of two smaller; where the file system has no maps, there is none.
    fn map(&self, length: u64) -> Result<Option<FileMap>, StorageError> {
        map_what_can_be_had(length, |length| FileMap::new(&self.file, &self.path, length))
            .map_err(|error| self.failed(0, "map", &error))
    }
}

/// A map smaller than this is of no use: the rest of the process needs addresses, too.
const SMALLEST_MAP_BYTES: u64 = 1 << 30;

/// Maps `length` bytes, or half of the most that can be had: the other half is for memory, threads and further maps.
fn map_what_can_be_had<T>(length: u64, map: impl Fn(u64) -> io::Result<T>) -> io::Result<Option<T>> {
    let is_too_long = |error: &io::Error| {
        error.kind() == io::ErrorKind::OutOfMemory || error.raw_os_error() == Some(Errno::AGAIN.raw_os_error())
    };
    let mut tried = length;
    loop {
        match map(tried) {
            Ok(map) if tried == length => return Ok(Some(map)),
            Ok(most) => {
                drop(most);
                let half = tried / 2;
                if half < SMALLEST_MAP_BYTES {
                    return Ok(None);
                }
                return map(half).map(Some);
            }
            Err(error) if error.raw_os_error() == Some(Errno::NODEV.raw_os_error()) => return Ok(None),
            Err(error) if !is_too_long(&error) => return Err(error),
            Err(_) if tried / 2 < SMALLEST_MAP_BYTES => return Ok(None),
            Err(_) => tried /= 2,
        }
    }
}

/// What is written by one call at most; larger writes are written in several.
const CALL_BYTES: usize = 2 << 20;
const BLOCK: usize = BLOCK_BYTES as usize;

/// A second handle of a file.
struct DirectFile {
    file: File,
    buffer: Mutex<Vec<u8>>,
    refused: AtomicBool,
}

/// Opens a file past the page cache; `None` where the file system cannot.
fn open_direct(options: &mut OpenOptions, path: &Path) -> Option<File> {
    let flags = i32::try_from(rustix::fs::OFlags::DIRECT.bits()).ok()?;
    options.custom_flags(flags).open(path).ok()
}

/// Reads as much of `buffer` as the file has from `offset`, which is a multiple of the block. The kernel writes what is
/// dirty of the range first. `None` where the file cannot be read so.
fn read_direct(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
    let mut memory = vec![0; buffer.len().next_multiple_of(BLOCK) + BLOCK];
    let start = memory.as_ptr().align_offset(BLOCK);
    let length = memory.len() - BLOCK;
    let aligned = &mut memory[start..start + length];
    let mut got = 0;
    while got < length {
        match file.read_at(&mut aligned[got..], offset + got as u64) {
            Ok(0) => break,
            Ok(more) => got += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // Another alignment is wanted, or the file ended within a block and the rest of it is asked for.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput && got == 0 => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => break,
            Err(error) => return Err(error),
        }
    }
    let got = got.min(buffer.len());
    buffer[..got].copy_from_slice(&aligned[..got]);
    Ok(Some(got))
}

/// A handle to read so.
fn open_direct_reader(path: &Path) -> Option<File> {
    open_direct(OpenOptions::new().read(true), path)
}

impl DirectFile {
    /// `None` where the file system has no such writes.
    fn open(path: &Path) -> Option<Self> {
        let file = open_direct(OpenOptions::new().write(true), path)?;
        Some(Self { file, buffer: Mutex::default(), refused: AtomicBool::new(false) })
    }

    /// The handle.
    fn file(&self) -> &File {
        &self.file
    }

    /// Writes all of `parts` from `offset`. `false` where it cannot be written so: nothing of it counts then, and it
    /// is to be written otherwise.
    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> io::Result<bool> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let aligned = offset.is_multiple_of(BLOCK_BYTES) && length.is_multiple_of(BLOCK);
        if !aligned || self.refused.load(Ordering::Relaxed) {
            return Ok(false);
        }
        let mut buffer = self.buffer.lock();
        let room = length.min(CALL_BYTES);
        if buffer.len() < room + BLOCK {
            buffer.resize(room + BLOCK, 0);
        }
        let start = buffer.as_ptr().align_offset(BLOCK);
        let bytes = &mut buffer[start..start + room];
        let (mut filled, mut offset) = (0, offset);
        for part in parts {
            let mut rest = &part[..];
            while !rest.is_empty() {
                let (now, later) = rest.split_at(rest.len().min(room - filled));
                bytes[filled..filled + now.len()].copy_from_slice(now);
                (filled, rest) = (filled + now.len(), later);
                if filled == room {
                    if !self.write(&bytes[..filled], offset)? {
                        return Ok(false);
                    }
                    (offset, filled) = (offset + filled as u64, 0);
                }
            }
        }
        Ok(filled == 0 || self.write(&bytes[..filled], offset)?)
    }

    /// One call; `false` where this file cannot be written so.
    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<bool> {
        match self.file.write_all_at(bytes, offset) {
            Ok(()) => Ok(true),
            // This device wants another alignment, or the file system only let itself be opened so.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
                self.refused.store(true, Ordering::Relaxed);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

/// Fills `buffer` from `offset` on, as far as the file goes; returns how much. `some` reads a part of it, and 0 bytes
/// at the end of the file only. An error comes with the place where it happened.
pub(super) fn read_fully(
    buffer: &mut [u8],
    offset: u64,
    mut some: impl FnMut(&mut [u8], u64) -> Result<usize, Error>,
) -> Result<usize, (u64, Error)> {
    let mut done = 0;
    while done < buffer.len() {
        let at = offset + done as u64;
        match some(&mut buffer[done..], at) {
            Ok(0) => break,
            Ok(got) => done += got,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err((at, error)),
        }
    }
    Ok(done)
}

/// Writes all of `parts` from `offset` on. `some` writes a part of it; that it writes nothing is an error. An error
/// comes with the place where it happened: what is before it was written.
pub(super) fn write_fully(
    parts: &[IoSlice<'_>],
    offset: u64,
    mut some: impl FnMut(&[IoSlice<'_>], u64) -> Result<usize, Error>,
) -> Result<(), (u64, Error)> {
    let mut parts = parts.to_vec();
    let mut rest = &mut parts[..];
    let mut at = offset;
    // Drops leading empty parts, so that a write of 0 bytes below means trouble.
    IoSlice::advance_slices(&mut rest, 0);
    while !rest.is_empty() {
        match some(rest, at) {
            Ok(0) => return Err((at, ErrorKind::WriteZero.into())),
            Ok(taken) => {
                IoSlice::advance_slices(&mut rest, taken);
                at += taken as u64;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err((at, error)),
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "real_test.rs"]
mod real_test;
