//! Takes a directory from a closed secondary engine that still has handles.
//!
//! The process outlives its secondary engines, so a forgotten handle must not lock a database for
//! ever. But once the next engine runs, the old one must neither write the files nor read them. All
//! its calls to the disk therefore pass a fence, and it is *evicted* in these steps:
//! 1. Shut the fence, at a moment when no call runs. Later calls fail.
//! 2. Find no reader and no batch. So no read from before step 1 can still mark a page as verified.
//! 3. Forget the cached and the verified pages. Only the latter are read through the map.
//! 4. Find no reader again. So nothing refers to a mapped page.
//! 5. Unlock the directory.
//!
//! If a step finds something in its way, the directory stays locked, and the next attempt starts
//! again.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, FileMap, LockMode, OpenMode};

use crate::engine::Core;
use crate::sync::{Mutex, RwLock};

type Lock = Box<dyn Send + Sync>;

#[derive(Default)]
pub(super) struct DiskFence {
    /// Every call holds this for reading. Nothing waits to write it.
    is_shut: RwLock<bool>,
    directory_lock: Mutex<Option<Lock>>,
}

impl DiskFence {
    pub(super) fn around(self: &Arc<Self>, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(FencedDisk {
            fence: self.clone(),
            inner: disk,
        })
    }

    pub(super) fn try_evict(&self, core: &Core) {
        match self.is_shut.try_write() {
            Some(mut is_shut) => *is_shut = true,
            None => return,
        }
        let store = core.store();
        let Some(_no_batch) = store.batch_lock.try_lock() else {
            return;
        };
        let Some(_no_checkpoint) = core.maintenance.try_lock() else {
            return;
        };
        if store.readers.count() > 0 {
            return;
        }
        store.data.forget_verified();
        if store.readers.count() == 0 {
            *self.directory_lock.lock() = None;
        }
    }

    fn pass<T>(&self, call: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        let is_shut = self.is_shut.read();
        if *is_shut {
            return Err(StorageError::Poisoned("the database is closed".into()));
        }
        call()
    }
}

/// Unlocks the directory when it is dropped, unless an eviction has done so.
struct DirectoryLock(Arc<DiskFence>);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        *self.0.directory_lock.lock() = None;
    }
}

/// Defines methods that call those of `inner` through the fence.
macro_rules! fenced {
    ($(fn $name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, $($arg: $type),*) -> Result<$result, StorageError> {
            self.fence.pass(|| self.inner.$name($($arg),*))
        }
    )*};
}

struct FencedDisk {
    fence: Arc<DiskFence>,
    inner: Arc<dyn Disk>,
}

impl Disk for FencedDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        Ok(Arc::new(FencedFile {
            fence: self.fence.clone(),
            inner: self.fence.pass(|| self.inner.open(path, mode))?,
        }))
    }

    fn lock(&self, path: &Path) -> Result<Option<Lock>, StorageError> {
        let Some(lock) = self.fence.pass(|| self.inner.lock(path))? else {
            return Ok(None);
        };
        let earlier = self.fence.directory_lock.lock().replace(lock);
        assert!(earlier.is_none(), "an engine locks one directory");
        Ok(Some(Box::new(DirectoryLock(self.fence.clone()))))
    }

    fenced! {
        fn exists(path: &Path) -> bool;
        fn create_dir_all(path: &Path) -> ();
        fn list_dir(path: &Path) -> Vec<String>;
        fn rename(from: &Path, to: &Path) -> ();
        fn remove_file(path: &Path) -> ();
        fn remove_dir_all(path: &Path) -> ();
        fn sync_dir(path: &Path) -> ();
        fn lock_to_read(path: &Path) -> Option<Lock>;
        fn lock_file(path: &Path, mode: LockMode) -> Option<Lock>;
        fn free_bytes(path: &Path) -> u64;
    }
}

struct FencedFile {
    fence: Arc<DiskFence>,
    inner: Arc<dyn DiskFile>,
}

impl DiskFile for FencedFile {
    fn path(&self) -> &Path {
        self.inner.path()
    }

    fn is_hole_from(&self, offset: u64) -> bool {
        self.inner.is_hole_from(offset)
    }

    fn start_read(&self, offset: u64, length: u64) {
        // It neither changes the file nor returns anything from it.
        self.inner.start_read(offset, length);
    }

    fn read_without_waiting(&self, buffer: &mut [u8], offset: u64) -> bool {
        let read = || Ok(self.inner.read_without_waiting(buffer, offset));
        self.fence.pass(read).unwrap_or(false)
    }

    fenced! {
        fn is_at_path() -> bool;
        fn read_at(buffer: &mut [u8], offset: u64) -> usize;
        fn read_alone(buffer: &mut [u8], offset: u64) -> usize;
        fn read_past_cache(buffer: &mut [u8], offset: u64) -> usize;
        fn write_at(parts: &[IoSlice<'_>], offset: u64) -> ();
        fn write_past_cache(bytes: &[u8], offset: u64) -> ();
        fn sync_data() -> ();
        fn len() -> u64;
        fn set_len(length: u64) -> ();
        fn punch(offset: u64, length: u64) -> ();
        fn map(length: u64) -> Option<FileMap>;
        fn write_zeros(offset: u64, length: u64) -> ();
        fn allocate(offset: u64, length: u64) -> ();
        fn allocated_bytes() -> Option<u64>;
    }
}
