//! Where a dump goes. A file is written as `FILE.partial`, and gets its name only when it is
//! complete and synced.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use calamus_commands::interrupt;
use calamus_disk::private;
use xxhash_rust::xxh3::Xxh3;

use super::position::Mark;

/// A sync starts in the background after this many bytes, so that the disk works while the scan
/// does.
const SYNC_EVERY_BYTES: u64 = 64 << 20;

/// The destination of a dump.
pub(super) struct Output {
    file: File,
    /// Absent for stdout, a pipe or a device, which cannot take anything back.
    paths: Option<Paths>,
    /// The number of bytes so far, and their hash.
    offset: u64,
    hasher: Xxh3,
    unsynced_bytes: u64,
    syncing: Option<JoinHandle<io::Result<()>>>,
}

struct Paths {
    partial: PathBuf,
    complete: PathBuf,
}

impl Output {
    /// Opens the destination; `-` is stdout. An earlier partial file keeps its content until
    /// [`Output::rewind`].
    pub fn open(path: &Path) -> io::Result<Output> {
        let existing = fs::metadata(path).ok();
        if is_stdout(path) {
            let stdout = io::stdout().as_fd().try_clone_to_owned()?;
            return Ok(Output::new(stdout.into(), None));
        }
        if let Some(metadata) = &existing
            && !metadata.is_file()
        {
            return Ok(Output::new(File::options().write(true).open(path)?, None));
        }

        // Replace the target of a symbolic link, not the link.
        let complete = if existing.is_some() {
            fs::canonicalize(path)?
        } else {
            std::path::absolute(path)?
        };
        let partial = complete.with_added_extension("partial");
        let file = private::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&partial)?;
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            return Err(io::Error::other("another dump is writing it"));
        }
        // An earlier partial file may have a wider mode. Some file systems have no modes, and
        // refuse this.
        let _ = file.set_permissions(Permissions::from_mode(private::FILE_MODE));
        Ok(Output::new(file, Some(Paths { partial, complete })))
    }

    fn new(file: File, paths: Option<Paths>) -> Output {
        Output {
            file,
            paths,
            offset: 0,
            hasher: Xxh3::new(),
            unsynced_bytes: 0,
            syncing: None,
        }
    }

    /// Whether the destination is a regular file, so that a dump can resume.
    pub fn is_file(&self) -> bool {
        self.paths.is_some()
    }

    /// Counts the leading marks whose bytes the file still has, and continues after the last of
    /// them.
    pub fn verify(&mut self, marks: &[Mark]) -> io::Result<usize> {
        self.offset = 0;
        self.hasher = Xxh3::new();
        if !self.is_file() {
            return Ok(0);
        }
        self.file.rewind()?;
        let mut reader = BufReader::with_capacity(1 << 20, &self.file);
        let mut hasher = Hashing(Xxh3::new());
        for (valid, mark) in marks.iter().enumerate() {
            let length = mark.offset.saturating_sub(self.offset);
            let hashed = io::copy(&mut reader.by_ref().take(length), &mut hasher)?;
            if hashed < length || hasher.0.digest() != mark.hash {
                return Ok(valid);
            }
            self.offset = mark.offset;
            self.hasher = hasher.0.clone();
        }
        Ok(marks.len())
    }

    /// Cuts the file off after the last of `marks`, which must have been verified.
    pub fn rewind(&mut self, marks: &[Mark]) -> io::Result<()> {
        // The hash has to be computed again if the file is cut before the verified point.
        let end = marks.last().map_or(0, |mark| mark.offset);
        if end != self.offset {
            let valid = self.verify(marks)?;
            if valid < marks.len() {
                return Err(io::Error::other("another program has changed it"));
            }
        }
        if self.is_file() {
            self.file.set_len(self.offset)?;
            self.file.seek(SeekFrom::Start(self.offset))?;
        }
        Ok(())
    }

    /// Appends `bytes`. Returns the size of the output, and its hash.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<(u64, u64)> {
        self.file.write_all(bytes)?;
        self.hasher.update(bytes);
        self.offset += bytes.len() as u64;
        self.unsynced_bytes += bytes.len() as u64;
        let is_due = self.is_file() && self.unsynced_bytes >= SYNC_EVERY_BYTES;
        if is_due && self.syncing.as_ref().is_none_or(JoinHandle::is_finished) {
            self.wait_for_sync()?;
            let file = self.file.try_clone()?;
            self.syncing = Some(thread::Builder::new().spawn(move || file.sync_data())?);
            self.unsynced_bytes = 0;
        }
        Ok((self.offset, self.hasher.digest()))
    }

    fn wait_for_sync(&mut self) -> io::Result<()> {
        match self.syncing.take() {
            Some(thread) => thread.join().expect("a sync does not panic"),
            None => Ok(()),
        }
    }

    /// Makes a file durable under its name.
    pub fn complete(&mut self) -> io::Result<()> {
        self.wait_for_sync()?;
        let Some(Paths { partial, complete }) = &self.paths else {
            return Ok(());
        };
        // A file that is replaced keeps the mode that its owner gave it.
        if let Ok(replaced) = fs::metadata(complete) {
            self.file.set_permissions(replaced.permissions())?;
        }
        self.file.sync_all()?;
        fs::rename(partial, complete)?;
        let folder = complete
            .parent()
            .expect("an absolute path of a file has a parent");
        File::open(folder)?.sync_all()
    }

    /// Makes a signal remove the partial file, for as long as the guard lives.
    pub fn discard_on_signal(&self) -> Option<interrupt::Guard> {
        let partial = self.paths.as_ref()?.partial.clone();
        Some(interrupt::guard(Duration::ZERO, move || {
            let _ = fs::remove_file(partial);
        }))
    }

    /// Removes the partial file.
    pub fn discard(self) {
        // If this fails, the name still shows that the file is incomplete.
        if let Some(paths) = self.paths {
            let _ = fs::remove_file(paths.partial);
        }
    }
}

pub(super) fn is_stdout(path: &Path) -> bool {
    ["-", "/dev/stdout", "/dev/fd/1"]
        .iter()
        .any(|name| path == Path::new(name))
}

/// A writer that only hashes.
struct Hashing(Xxh3);

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
