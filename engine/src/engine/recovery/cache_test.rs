//! A start replays its frames from the kernel's cache, which opening the journal has just filled.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use calamus_disk::error::StorageError;
use calamus_disk::ids::LogIndex;
use calamus_disk::sim::FileClass;
use calamus_disk::{Disk, DiskFile, DiskInFront, FileInFront, OpenMode, RealDisk};

use crate::engine::Engine;
use crate::engine::rig_test::{commit, contents, create, options};

const FRAMES: u8 = 8;
/// Only a read of this size can bypass the cache.
const VALUE_BYTES: usize = 300 << 10;

/// Counts the bytes of the journal that are read past the kernel's cache.
#[derive(Default)]
struct BypassCounter {
    real: RealDisk,
    bypassed_bytes: Arc<AtomicUsize>,
}

impl DiskInFront for BypassCounter {
    fn behind(&self) -> &dyn Disk {
        &self.real
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        let file = self.real.open(path, mode)?;
        if FileClass::of(path) != FileClass::Journal {
            return Ok(file);
        }
        let bypassed_bytes = self.bypassed_bytes.clone();
        Ok(Arc::new(CountedSegment {
            file,
            bypassed_bytes,
        }))
    }
}

struct CountedSegment {
    file: Arc<dyn DiskFile>,
    bypassed_bytes: Arc<AtomicUsize>,
}

impl FileInFront for CountedSegment {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn read_past_cache(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError> {
        let read_bytes = self.file.read_past_cache(buffer, offset)?;
        self.bypassed_bytes.fetch_add(read_bytes, Ordering::SeqCst);
        Ok(read_bytes)
    }
}

#[test]
fn a_start_reads_no_frame_past_the_kernels_cache_and_a_running_engine_does() {
    let folder = tempfile::tempdir().unwrap();
    let real: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let engine = create(&real, folder.path(), 1);
    for key in 1..=FRAMES {
        commit(&engine, |batch| {
            batch.create_tree("t").unwrap();
            batch.put("t", &[key], &vec![key; VALUE_BYTES]).unwrap();
        });
    }
    drop(engine);

    let counter = Arc::new(BypassCounter::default());
    let bypassed_bytes = || counter.bypassed_bytes.load(Ordering::SeqCst);
    let (engine, _) = Engine::open(counter.clone(), folder.path(), options()).unwrap();

    // No later frame says that the last one is committed, so the start leaves it to the consensus.
    assert_eq!(contents(&engine, "t").len(), usize::from(FRAMES - 1));
    assert_eq!(bypassed_bytes(), 0);

    let frames = engine.read_frames(LogIndex(1), LogIndex(2), usize::MAX);
    assert_eq!(frames.unwrap().len(), 1);
    assert!(bypassed_bytes() >= VALUE_BYTES);
}
