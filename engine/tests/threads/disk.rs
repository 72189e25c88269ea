//! A simulated disk on which another thread may run before each read, write and sync, and the
//! options of an engine on it.

use std::fs::File;
use std::io::IoSlice;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use calamus_disk::error::StorageError;
use calamus_disk::sim::LARGE_SECTOR_BYTES;
use calamus_disk::{
    CrashChoice, Disk, DiskFile, DiskInFront, FailPoints, FileInFront, OpenMode, RealDisk, SimDisk,
    WriteQueue,
};
use calamus_engine::EngineOptions;
use calamus_engine::replica::{ClusterId, DatabaseId, Engine, JournalMode, NodeIdentity, RaftId};
use shuttle::sync::{Condvar, Mutex, mpsc};

use crate::search::switch;

pub const DIRECTORY: &str = "/node";

type Result<T> = std::result::Result<T, StorageError>;

/// Small sizes, no threads of the engine's own, and the fail points of `CALAMUS_MUTANTS`.
pub fn options() -> EngineOptions {
    FailPoints::obey_environment();
    let mut options = EngineOptions::default();
    options.fail_points = FailPoints::from_environment();
    options.background = false;
    options.scrub_bytes_per_second = 0;
    options.version_bytes_limit = 64 << 20;
    options.map_bytes = 16 << 20;
    options.retention_bytes = 0;
    options.space.reserve_bytes = 0;
    options.journal.mode = JournalMode::Inline;
    options.journal.segment_bytes = 128 << 10;
    options.journal.first_segment_bytes = 128 << 10;
    options
}

pub fn identity() -> NodeIdentity {
    NodeIdentity {
        cluster_id: ClusterId(7),
        raft_id: RaftId(1),
        name: "n1".into(),
        listen: String::new(),
        advertise: String::new(),
    }
}

/// Creates a database on a new disk.
pub fn create() -> (SimDisk, Engine) {
    let sim = SimDisk::with_unit(1, LARGE_SECTOR_BYTES);
    let disk = Arc::new(sim.clone());
    let directory = Path::new(DIRECTORY);
    let engine = Engine::create(disk, directory, &identity(), DatabaseId(9), options());
    (sim, engine.unwrap())
}

/// The data file of the engine in [`DIRECTORY`]. Reading it switches no threads.
pub type DataFile = Arc<OnceLock<Arc<dyn DiskFile>>>;

pub struct SwitchingDisk {
    pub sim: SimDisk,
    /// A simulated file has no memory map, so this puts the data file on the real disk.
    pub maps_data: bool,
    pub data_file: DataFile,
    pub queue: Option<Arc<Queue>>,
}

impl SwitchingDisk {
    /// A copy of `image`.
    pub fn of(image: &SimDisk) -> Self {
        Self {
            sim: image.crash(CrashChoice::KeepAll),
            maps_data: false,
            data_file: DataFile::default(),
            queue: None,
        }
    }

    pub fn open_engine(self, options: EngineOptions) -> Engine {
        let opened = Engine::open(Arc::new(self), Path::new(DIRECTORY), options);
        opened.unwrap().0
    }
}

impl DiskInFront for SwitchingDisk {
    fn behind(&self) -> &dyn Disk {
        &self.sim
    }

    fn open(&self, path: &Path, mode: OpenMode) -> Result<Arc<dyn DiskFile>> {
        let mut file = Disk::open(&self.sim, path, mode)?;
        let is_data = path.starts_with(DIRECTORY) && path.ends_with("data");
        let is_real = is_data && self.maps_data;
        if is_real {
            file = real_copy(&*file)?;
        }
        if is_data {
            self.data_file.get_or_init(|| file.clone());
        }
        Ok(Arc::new(SwitchingFile { file, is_real }))
    }

    fn write_queue(&self) -> Option<Arc<dyn WriteQueue>> {
        Some(self.queue.clone()?)
    }
}

pub fn contents(file: &dyn DiskFile) -> Vec<u8> {
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// The copy has no name, so a failure leaves nothing behind.
fn real_copy(file: &dyn DiskFile) -> Result<Arc<dyn DiskFile>> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("data");
    std::fs::write(&path, contents(file)).unwrap();
    RealDisk::new().open(&path, OpenMode::Write)
}

struct SwitchingFile {
    file: Arc<dyn DiskFile>,
    is_real: bool,
}

impl FileInFront for SwitchingFile {
    fn behind(&self) -> &dyn DiskFile {
        &*self.file
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        switch();
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, parts: &[IoSlice<'_>], offset: u64) -> Result<()> {
        switch();
        self.file.write_at(parts, offset)
    }

    fn sync_data(&self) -> Result<()> {
        switch();
        if self.is_real {
            return Ok(());
        }
        self.file.sync_data()
    }

    fn set_len(&self, length: u64) -> Result<()> {
        switch();
        self.file.set_len(length)
    }

    fn punch(&self, offset: u64, length: u64) -> Result<()> {
        switch();
        self.file.punch(offset, length)
    }
}

/// What wakes the owner of a journal's driver.
pub enum Event {
    WriteEnded,
    Stop,
}

#[derive(Default)]
struct Write {
    is_started: bool,
    outcome: Option<Result<bool>>,
}

/// Stands in for io_uring, with a thread for each write.
pub struct Queue {
    write: Arc<(Mutex<Write>, Condvar)>,
    events: Mutex<mpsc::Sender<Event>>,
    /// The engine wants a descriptor, but the events replace it.
    descriptor: File,
}

impl Queue {
    pub fn new(events: mpsc::Sender<Event>) -> Arc<Self> {
        Arc::new(Self {
            write: Arc::default(),
            events: Mutex::new(events),
            descriptor: File::open("/dev/null").unwrap(),
        })
    }
}

impl WriteQueue for Queue {
    fn start(&self, file: &Arc<dyn DiskFile>, parts: &[IoSlice<'_>], offset: u64) -> bool {
        let was_started = std::mem::replace(&mut self.write.0.lock().unwrap().is_started, true);
        if was_started {
            return false;
        }
        let mut bytes = Vec::new();
        for part in parts {
            bytes.extend_from_slice(part);
        }
        let file = file.clone();
        let shared = self.write.clone();
        let events = self.events.lock().unwrap().clone();
        shuttle::thread::spawn(move || {
            let written = file.write_at(&[IoSlice::new(&bytes)], offset);
            let outcome = written.and_then(|()| file.sync_data()).map(|()| true);
            let (write, ended) = &*shared;
            write.lock().unwrap().outcome = Some(outcome);
            ended.notify_all();
            // The driver may be gone.
            let _ = events.send(Event::WriteEnded);
        });
        true
    }

    fn has_ended(&self) -> bool {
        self.write.0.lock().unwrap().outcome.is_some()
    }

    fn finish(&self) -> Result<bool> {
        let (write, ended) = &*self.write;
        let write = write.lock().unwrap();
        assert!(write.is_started, "no write was started");
        let is_running = |write: &mut Write| write.outcome.is_none();
        let mut write = ended.wait_while(write, is_running).unwrap();
        write.is_started = false;
        write.outcome.take().expect("the write has ended")
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.descriptor.as_fd())
    }
}
