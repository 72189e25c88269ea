//! Backups as a stream of chunks.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, DiskInFront, OpenMode, RealDisk};
use calamus_engine::backup::{BackupOptions, Backups, DirectoryStore};
use calamus_kernel::simulated;

use super::*;
use crate::tests::engines::{self, commit};

struct CountingDisk {
    real: RealDisk,
    opened: AtomicUsize,
}

impl DiskInFront for CountingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.real
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>, StorageError> {
        self.opened.fetch_add(1, Ordering::Relaxed);
        self.real.open(path, mode)
    }
}

#[simulated]
async fn the_rest_of_the_backups_is_not_read_once_their_stream_is_dropped() {
    const INCREMENTS: u64 = 4;
    let root = tempfile::tempdir().expect("a temporary directory");
    let engine = engines::engine(root.path(), "n1");
    let disk = Arc::new(CountingDisk {
        real: RealDisk::new(),
        opened: AtomicUsize::new(0),
    });
    let store = DirectoryStore::new(disk.clone(), &root.path().join("backups"));
    let backups = Backups::new(Arc::new(store), BackupOptions::default());
    let mut proceed = |_| ControlFlow::Continue(());
    commit(&engine, 0);
    backups.full(&engine, &mut proceed).expect("the disk works");
    for number in 1..=INCREMENTS {
        commit(&engine, number);
        let increment = backups.incremental(&engine, &mut proceed);
        increment.expect("the disk works");
    }
    let archive = Arc::new(SeedArchive::new("backups", backups, &engine));

    let files_opened_for = async |chunks: usize| {
        disk.opened.store(0, Ordering::Relaxed);
        let pieces = pieces_of(Arc::clone(&archive), None).take(chunks);
        let pieces: Vec<_> = pieces.collect().await;
        assert!(pieces.iter().all(Result::is_ok));
        while Arc::strong_count(&archive) > 1 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        disk.opened.load(Ordering::Relaxed)
    };
    let for_all = files_opened_for(usize::MAX).await;
    let for_one = files_opened_for(1).await;
    assert!(for_one < for_all, "{for_one} of {for_all} files");
}
