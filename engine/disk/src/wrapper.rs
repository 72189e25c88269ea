//! Wrappers that override some calls of a disk or file and forward the rest.
//!
//! Every [`DiskInFront`] is a [`Disk`], and every [`FileInFront`] is a [`DiskFile`]. By default,
//! zeroing and direct writes go through the wrapper's own `write_at`, so overriding that method
//! intercepts all writes. By default, a wrapped file never reads without waiting, so no read passes
//! by the wrapper either.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use crate::error::StorageError;
use crate::{
    Disk, DiskFile, FileMap, LockMode, OpenMode, WriteQueue, write_in_folios, write_zeros_in_parts,
};

type Result<T> = std::result::Result<T, StorageError>;

/// Defines methods that forward to the wrapped value (`inner`) or to another trait of `self`
/// (`via`).
macro_rules! forward {
    (inner; $(fn $name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        /// Forwards to the wrapped value.
        fn $name(&self, $($arg: $type),*) -> $result {
            self.behind().$name($($arg),*)
        }
    )*};
    (via $wrapper:ident; $(fn $name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $name(&self, $($arg: $type),*) -> $result {
            $wrapper::$name(self, $($arg),*)
        }
    )*};
}

macro_rules! forward_disk_methods {
    ($($target:ident)*) => {
        forward! { $($target)*;
            fn open(path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>>;
            fn exists(path: &Path) -> Result<bool>;
            fn create_dir_all(path: &Path) -> Result<()>;
            fn list_dir(path: &Path) -> Result<Vec<String>>;
            fn rename(from: &Path, to: &Path) -> Result<()>;
            fn exchange(first: &Path, second: &Path) -> Result<()>;
            fn remove_file(path: &Path) -> Result<()>;
            fn remove_dir_all(path: &Path) -> Result<()>;
            fn sync_dir(path: &Path) -> Result<()>;
            fn lock(path: &Path) -> Result<Option<Box<dyn Send + Sync>>>;
            fn lock_to_read(path: &Path) -> Result<Option<Box<dyn Send + Sync>>>;
            fn lock_file(path: &Path, mode: LockMode) -> Result<Option<Box<dyn Send + Sync>>>;
            fn free_bytes(path: &Path) -> Result<u64>;
            fn mount_of(path: &Path) -> Option<String>;
        }
    };
}

/// A wrapper around a [`Disk`], with the same methods.
pub trait DiskInFront: Send + Sync + 'static {
    /// The wrapped disk.
    fn behind(&self) -> &dyn Disk;

    forward_disk_methods!(inner);

    /// None by default, because the wrapped disk's queue would pass by the wrapper.
    fn write_queue(&self) -> Option<Arc<dyn WriteQueue>> {
        None
    }
}

impl<D: DiskInFront> Disk for D {
    forward_disk_methods!(via DiskInFront);
    forward! { via DiskInFront;
        fn write_queue() -> Option<Arc<dyn WriteQueue>>;
    }
}

/// A wrapper around a [`DiskFile`], with the same methods for reading and writing.
pub trait FileInFront: Send + Sync + 'static {
    /// The wrapped file.
    fn behind(&self) -> &dyn DiskFile;

    forward! { inner;
        fn read_at(buffer: &mut [u8], offset: u64) -> Result<usize>;
        fn start_read(offset: u64, length: u64) -> ();
        fn read_past_cache(buffer: &mut [u8], offset: u64) -> Result<usize>;
        fn write_at(parts: &[IoSlice<'_>], offset: u64) -> Result<()>;
        fn sync_data() -> Result<()>;
        fn set_len(length: u64) -> Result<()>;
        fn punch(offset: u64, length: u64) -> Result<()>;
        fn allocated_bytes() -> Result<Option<u64>>;
    }

    /// Returns `false`, so that each read passes through [`Self::read_at`].
    fn read_without_waiting(&self, buffer: &mut [u8], offset: u64) -> bool {
        let _ = (buffer, offset);
        false
    }

    /// Calls [`Self::write_at`] for each folio.
    fn write_past_cache(&self, bytes: &[u8], offset: u64) -> Result<()> {
        write_in_folios(bytes, offset, |parts, at| self.write_at(parts, at))
    }

    /// Calls [`Self::write_at`] with zeros.
    fn write_zeros(&self, offset: u64, length: u64) -> Result<()> {
        write_zeros_in_parts(offset, length, |parts, at| self.write_at(parts, at))
    }

    /// Calls [`Self::write_zeros`].
    fn allocate(&self, offset: u64, length: u64) -> Result<()> {
        self.write_zeros(offset, length)
    }
}

impl<F: FileInFront> DiskFile for F {
    forward! { inner;
        fn path() -> &Path;
        fn is_at_path() -> Result<bool>;
        fn len() -> Result<u64>;
        fn is_hole_from(offset: u64) -> bool;
        fn map(length: u64) -> Result<Option<FileMap>>;
    }
    forward! { via FileInFront;
        fn read_at(buffer: &mut [u8], offset: u64) -> Result<usize>;
        fn read_without_waiting(buffer: &mut [u8], offset: u64) -> bool;
        fn start_read(offset: u64, length: u64) -> ();
        fn read_past_cache(buffer: &mut [u8], offset: u64) -> Result<usize>;
        fn write_at(parts: &[IoSlice<'_>], offset: u64) -> Result<()>;
        fn write_past_cache(bytes: &[u8], offset: u64) -> Result<()>;
        fn sync_data() -> Result<()>;
        fn set_len(length: u64) -> Result<()>;
        fn punch(offset: u64, length: u64) -> Result<()>;
        fn write_zeros(offset: u64, length: u64) -> Result<()>;
        fn allocate(offset: u64, length: u64) -> Result<()>;
        fn allocated_bytes() -> Result<Option<u64>>;
    }
}
