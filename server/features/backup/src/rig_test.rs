//! A single voter on a simulated disk, with one target in a temporary directory. It needs a test
//! that is marked `#[simulated]`.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpListener;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use calamus_disk::SimDisk;
use calamus_disk::ids::{ClusterId, DatabaseId, LogIndex, RaftId};
use calamus_engine::EngineOptions;
use calamus_engine::backup::{Backups, Catalog, Manifest};
use calamus_engine::replica::{Engine, NodeIdentity};
use calamus_host::backups::error::RunError;
use calamus_host::backups::findings::Standing;
use calamus_host::backups::location::BackupLocation;
use calamus_host::backups::settings::{BackupSettings, UpkeepSettings};
use calamus_host::backups::targets::Targets;
use calamus_proto::v1::operation::Kind;
use calamus_proto::v1::{AddRequest, Operation, Put, RunKind, TxnRequest};
use calamus_replication::Node;
use calamus_replication::leader::merger::WallClock;
use calamus_replication::options::NodeConfig;
use calamus_tls::Dialer;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tracing::Level;
use tracing_subscriber::filter;
use tracing_subscriber::prelude::*;

use crate::job::{Job, Purpose};
use crate::location;
use crate::location::mounts::{Place, Places};
use crate::runs::Runs;
use crate::schedule::record::{Claim, Record, VersionedRecord};
use crate::site::Site;

pub const TARGET: &str = "cold";
pub const CLIENT: Purpose = Purpose::Client { is_limited: false };
/// A test that waits this long has failed.
const LIMIT: Duration = Duration::from_secs(60);

/// The log of this crate. Each simulated test has a process of its own.
static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.lock().extend_from_slice(bytes);
        std::io::stderr().write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// The lines of the log that contain `text`.
pub fn logged(text: &str) -> Vec<String> {
    let log = String::from_utf8(LOG.lock().clone()).unwrap();
    let lines = log.lines().filter(|line| line.contains(text));
    lines.map(str::to_owned).collect()
}

#[track_caller]
pub fn assert_says(message: impl ToString, part: &str) {
    let message = message.to_string();
    assert!(message.contains(part), "`{message}` lacks `{part}`");
}

pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let poll = async {
        while !holds() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(LIMIT, poll).await.expect(what);
}

/// An address on which nothing listens.
fn unused_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

#[derive(Clone)]
pub struct Rig {
    pub node: Node,
    pub disk: SimDisk,
    pub site: Site,
    pub runs: Runs,
    pub location: BackupLocation,
    temp: Arc<TempDir>,
    /// By how much the node's wall clock is ahead.
    ahead_micros: Arc<AtomicU64>,
}

impl Rig {
    /// The target has no schedule.
    pub async fn start() -> Rig {
        Rig::with_interval(Value::Null, NodeConfig::default()).await
    }

    /// The target has a schedule with this interval.
    pub async fn scheduled(every: &str) -> Rig {
        Rig::with_interval(every.into(), NodeConfig::default()).await
    }

    /// As [`Self::scheduled`], for a database that may rest, as a named one does.
    pub async fn resting(every: &str) -> Rig {
        let mut config = NodeConfig::default();
        let dialer = Dialer::default().for_database("shop");
        config.reach = config.reach.with_dialer(dialer);
        Rig::with_interval(every.into(), config).await
    }

    async fn with_interval(every: Value, config: NodeConfig) -> Rig {
        let lines = tracing_subscriber::fmt::layer().with_ansi(false);
        let own = filter::Targets::new().with_target(env!("CARGO_CRATE_NAME"), Level::DEBUG);
        let registry = tracing_subscriber::registry().with(own);
        registry.with(lines.with_writer(|| LogWriter)).init();

        let temp = Arc::new(tempfile::tempdir().unwrap());
        let share = temp.path().join("share");
        std::fs::create_dir(&share).unwrap();
        let mut target = json!({ "url": share });
        if !every.is_null() {
            target["incremental_every"] = every;
        }
        let settings = json!({ "targets": { TARGET: target } });
        let settings: BackupSettings = serde_json::from_value(settings).unwrap();
        Rig::found(temp, Targets::new(&settings), DatabaseId(1), config).await
    }

    /// A second cluster with the same cluster id and the same target, and a history of its own.
    pub async fn clone_cluster(&self) -> Rig {
        let config = NodeConfig::default();
        Rig::found(self.temp.clone(), self.targets(), DatabaseId(1), config).await
    }

    /// As [`Self::clone_cluster`], with another database id.
    pub async fn other_database(&self) -> Rig {
        let config = NodeConfig::default();
        Rig::found(self.temp.clone(), self.targets(), DatabaseId(2), config).await
    }

    async fn found(
        temp: Arc<TempDir>,
        targets: Targets,
        database: DatabaseId,
        mut config: NodeConfig,
    ) -> Rig {
        let ahead_micros = Arc::new(AtomicU64::new(0));
        let error = ahead_micros.clone();
        let right = WallClock::system();
        let shown = move || right.micros() + error.load(Ordering::Relaxed);
        config.merger.clock = WallClock(Arc::new(shown));

        let address = unused_address();
        let identity = NodeIdentity {
            cluster_id: ClusterId(1),
            raft_id: RaftId(1),
            name: "n1".to_owned(),
            listen: address.clone(),
            advertise: address,
        };
        let mut options = EngineOptions::default();
        options.journal.segment_bytes = 256 << 10;
        options.retention_bytes = 0;
        options.space.high_bytes = 2 << 20;
        let disk = SimDisk::new(0);
        let path = Path::new("/n1");
        let engine = Engine::create(Arc::new(disk.clone()), path, &identity, database, options);
        let starting = Node::start(engine.unwrap(), config);
        let node = starting.await.unwrap();
        node.bootstrap().await.unwrap();
        node.wait_ready(LIMIT).await.unwrap();

        let rig = Rig {
            location: targets.location(TARGET).unwrap().clone(),
            site: Site::bare(&node, targets.fixed()),
            runs: Runs::default(),
            node,
            disk,
            temp,
            ahead_micros,
        };
        // A full backup of this size keeps its chain short.
        rig.put(40_000).await;
        rig
    }

    pub fn set_clock_ahead(&self, time: Duration) {
        let micros = time.as_micros() as u64;
        self.ahead_micros.store(micros, Ordering::Relaxed);
    }

    /// Gives the target an hourly schedule with this upkeep, and forgets all findings.
    pub fn plan_upkeep(&mut self, upkeep: UpkeepSettings) {
        let target = json!({ "url": self.home().join("share"), "incremental_every": "1h" });
        let settings = json!({ "targets": { TARGET: target } });
        let settings: BackupSettings = serde_json::from_value(settings).unwrap();
        let upkeep = BTreeMap::from([(TARGET.to_owned(), upkeep)]);
        let targets = Targets::with_upkeep(&settings, &upkeep);
        self.site = Site::bare(&self.node, targets.fixed());
    }

    pub fn engine(&self) -> &Engine {
        self.node.engine()
    }

    /// A real directory, which also holds the location.
    pub fn home(&self) -> &Path {
        self.temp.path()
    }

    /// The path of an object in the location.
    pub fn path_of(&self, name: &str) -> PathBuf {
        self.home().join("share").join(name)
    }

    pub fn targets(&self) -> Targets {
        self.site.targets.borrow().clone()
    }

    pub fn backups(&self) -> Backups {
        self.targets().open(TARGET, None).unwrap()
    }

    pub fn catalog(&self) -> Catalog {
        self.backups().list().unwrap()
    }

    /// The last transaction in the backups.
    pub fn saved_txn(&self) -> Option<u64> {
        self.catalog().newest().map(|newest| newest.end.txn_id)
    }

    /// Writes a value that does not compress, and returns its txn id.
    pub async fn put(&self, bytes: usize) -> u64 {
        let mut value = vec![0_u8; bytes];
        rand::fill(value.as_mut_slice());
        let put = Put {
            tree: "t".to_owned(),
            key: bytes.to_string().into(),
            value: value.into(),
            tree_must_exist: false,
        };
        let request = TxnRequest {
            operations: vec![Operation {
                kind: Some(Kind::Put(put)),
            }],
            ..TxnRequest::default()
        };
        self.node.txn(request).await.unwrap().txn_id
    }

    /// Takes a full backup without any check of the node.
    pub fn back_up_unchecked(&self) -> Manifest {
        let mut proceed = |_| ControlFlow::Continue(());
        let report = self.backups().full(self.engine(), &mut proceed);
        report.unwrap().backup.unwrap()
    }

    pub fn job(&self, kind: RunKind, purpose: Purpose) -> Job {
        Job {
            site: self.site.clone(),
            targets: self.targets(),
            target: TARGET.to_owned(),
            kind,
            purpose,
            bytes_per_second: None,
            every: Duration::from_millis(100),
        }
    }

    /// Takes an incremental backup outside the schedule.
    pub async fn request(&self, purpose: Purpose) -> Result<(), RunError> {
        let job = self.job(RunKind::Incremental, purpose);
        let run = job.begin(&self.runs, || false).await?;
        job.serve(run, |_| {}).await
    }

    /// Watches the location until this node owns it.
    pub async fn own_location(&self) {
        let is_owner = || self.site.standing(TARGET) == Standing::Owner;
        tokio::select! {
            never = location::keep(&self.site, TARGET) => never,
            () = until("the node owns the location", is_owner) => {}
        }
    }

    pub fn set_standing(&self, standing: Standing) {
        let findings = self.site.findings();
        findings.change_location(TARGET, |location| location.standing = standing);
    }

    /// Has the cluster remember the location on a share, which therefore seems to be unmounted.
    pub async fn remember_other_mount(&self) {
        let mut place = Place::of(&self.location);
        place.mount = Some("nfs4 at /share".to_owned());
        Places::remember(&self.node, TARGET, place).await;
    }

    pub async fn record(&self) -> VersionedRecord {
        VersionedRecord::read(&self.node, TARGET).await.unwrap()
    }

    /// Takes or renews a claim in the name of another node.
    pub async fn claim_for_other_node(&self) {
        let known = self.record().await;
        let claim = Claim {
            raft_id: 2,
            name: "n2".to_owned(),
            renewed: known.version,
        };
        let record = Record {
            running: Some(claim),
            ..known.record.clone()
        };
        let replaced = known.replace(&self.node, TARGET, record).await;
        assert!(replaced.unwrap().is_some());
    }

    /// Adds a member without a vote, which never answers.
    pub async fn add_absent_member(&self) {
        let request = AddRequest {
            name: "n2".to_owned(),
            raft_id: 2,
            address: unused_address(),
            ..AddRequest::default()
        };
        self.node.add(request).await.unwrap();
        until("it is a member", || self.node.members().len() == 2).await;
    }

    /// Writes until the journal no longer has the frame `index`.
    pub async fn purge(&self, index: LogIndex) {
        while self.engine().oldest_frame() <= index {
            self.put(100_000).await;
            self.engine().checkpoint().unwrap();
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Refuses all writes from now on, and admits them again after `time`.
    pub async fn refuse_writes_for(&self, time: Duration) {
        self.node.freeze(true).await;
        let node = self.node.clone();
        tokio::spawn(async move {
            sleep(time).await;
            node.freeze(false).await;
        });
    }
}
