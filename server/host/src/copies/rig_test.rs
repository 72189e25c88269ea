//! A node alone on a simulated disk, with one named database. It serves no port and runs no rounds,
//! so its copy has a job only while a test waits for something.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use calamus_disk::ids::{ClusterId, DatabaseId, RaftId};
use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::EngineOptions;
use calamus_engine::replica::{Engine, NodeIdentity};
use calamus_replication::Node;
use calamus_replication::leader::merger::WallClock;
use parking_lot::Mutex;

use super::Copies;
use super::copy::{LocalCopy, Open};
use super::folder::Folder;
use super::hold::Hold;
use super::state::Purpose;
use crate::access::ports::Ports;
use crate::access::{Access, Audit};
use crate::backups::targets::Targets;
use crate::catalog::{Catalog, Change, Entry, Holder, State};
use crate::config::ServeConfig;
use crate::config::overrides::CopyStep;
use crate::database::{Database, Host};
use crate::feature::Features;
use crate::launch::Launch;
use crate::port::limits::Limits;

pub const THIS: &str = "n1";
pub const DIR: &str = "/n1";
const ID: &str = "0123456789abcdef0123456789abcdef";
/// Only a test that fails waits for so long.
const PATIENCE: Duration = Duration::from_secs(60);
const FEATURES: Features = Features(&[]);

/// The folder of the database on `disk`.
pub fn folder_on(disk: &SimDisk) -> Folder {
    Folder::new(Arc::new(disk.clone()), Path::new(DIR), ID)
}

/// That folder after a power cut that loses all that is not synced.
pub fn durable_folder(disk: &SimDisk) -> Folder {
    folder_on(&disk.crash(CrashChoice::LoseAll))
}

/// The database, with a holder without files on each of `nodes`.
pub fn shop(state: State, nodes: &[&str]) -> Entry {
    let holder = |node: &&str| Holder {
        node: (*node).to_owned(),
        ..Holder::default()
    };
    Entry {
        id: ID.to_owned(),
        name: "shop".to_owned(),
        state: state.into(),
        holders: nodes.iter().map(holder).collect(),
        ..Entry::default()
    }
}

/// What a power cut just after one step would leave.
#[derive(Clone)]
pub struct Moment {
    pub step: CopyStep,
    pub folder: Folder,
    pub entry: Arc<Entry>,
}

type Interruption = (CopyStep, Box<dyn FnOnce() + Send>);

#[derive(Default)]
struct Steps {
    moments: Vec<Moment>,
    interruption: Option<Interruption>,
}

pub struct Rig {
    pub copies: Arc<Copies>,
    pub copy: Arc<LocalCopy>,
    pub disk: SimDisk,
    steps: Arc<Mutex<Steps>>,
    /// Keeps the node's address from any other process.
    _socket: TcpListener,
}

impl Rig {
    pub async fn start() -> Rig {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap().to_string();
        let disk = SimDisk::new(1);
        let host = Arc::new(Host::default());
        let steps = Arc::<Mutex<Steps>>::default();

        let mut config = ServeConfig::defaults(&FEATURES.serve_flags());
        config.node.dir = DIR.into();
        // It also limits each read of the catalog, which a busy machine may delay.
        config.node.election_timeout_ms = 30_000;
        let on_step = {
            let (disk, host, steps) = (disk.clone(), host.clone(), steps.clone());
            move |step| note_step(step, &disk, &host, &steps)
        };
        config.overrides.on_step = Some(Arc::new(on_step));
        let limits = Limits::new(&config);
        let default = start_default(&disk, address, config, host).await;
        let copies = Copies::new(&default, FEATURES, Arc::new(disk.clone()), limits);
        Rig {
            copy: copies.copy_with_id(ID),
            copies,
            disk,
            steps,
            _socket: socket,
        }
    }

    pub async fn stop(&self) {
        self.copies.stop(false).await;
        self.copies.default.node.shutdown(false).await.unwrap();
    }

    pub fn entry(&self) -> Arc<Entry> {
        self.copies.entry_of(&self.copy).unwrap()
    }

    pub async fn put(&self, entry: &Entry) {
        let decide = |_: &Catalog| Ok(Change::Put(Box::new(entry.clone())));
        self.copies.store.change(decide).await.unwrap();
    }

    pub async fn amend(&self, amend: impl Fn(&mut Entry)) {
        self.copies.store.amend(ID, amend).await.unwrap();
    }

    /// Creates the database, and returns once it has served. The result keeps it open.
    pub async fn create(&self) -> Hold {
        self.put(&shop(State::Creating, &[THIS])).await;
        let hold = self.copies.hold_open(&self.copy, Purpose::Work);
        self.until("it has served", || {
            durable_folder(&self.disk).records().unwrap().has_served()
        })
        .await;
        hold
    }

    /// Lets the copy do its jobs until `is_reached`.
    pub async fn until(&self, goal: &str, is_reached: impl Fn() -> bool) {
        let work = async {
            while !is_reached() {
                self.copies.start_due_job(&self.copy);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(PATIENCE, work).await.expect(goal);
    }

    /// Waits for an opening after `former`.
    pub async fn next_opening(&self, former: &Arc<Open>) -> Arc<Open> {
        let is_another = |open: Arc<Open>| !Arc::ptr_eq(&open, former);
        self.until("it opens again", || {
            self.copy.open().is_some_and(is_another)
        })
        .await;
        self.copy.open().unwrap()
    }

    /// Each time that the copy has passed `step`.
    pub fn moments(&self, step: CopyStep) -> Vec<Moment> {
        let mut moments = self.steps.lock().moments.clone();
        moments.retain(|moment| moment.step == step);
        moments
    }

    /// Runs `interruption` within the job, when that next passes `step`.
    pub fn interrupt_at(&self, step: CopyStep, interruption: impl FnOnce() + Send + 'static) {
        self.steps.lock().interruption = Some((step, Box::new(interruption)));
    }
}

fn note_step(step: CopyStep, disk: &SimDisk, host: &Host, steps: &Mutex<Steps>) {
    let catalog = host.named().unwrap().store().refresh().unwrap();
    let mut steps = steps.lock();
    steps.moments.push(Moment {
        step,
        folder: durable_folder(disk),
        entry: catalog.get(ID).unwrap().clone(),
    });
    let due = steps.interruption.take_if(|(at, _)| *at == step);
    drop(steps);
    if let Some((_, interruption)) = due {
        interruption();
    }
}

async fn start_default(
    disk: &SimDisk,
    address: String,
    config: ServeConfig,
    host: Arc<Host>,
) -> Arc<Database> {
    let identity = NodeIdentity {
        cluster_id: ClusterId(1),
        raft_id: RaftId(1),
        name: THIS.to_owned(),
        listen: address.clone(),
        advertise: address,
    };
    let mut options = EngineOptions::default();
    options.journal.segment_bytes = 1 << 20;
    options.space.reserve_bytes = 4 << 20;
    let disk = Arc::new(disk.clone());
    let engine = Engine::create(disk.clone(), &config.dir, &identity, DatabaseId(1), options);
    let launch = Launch {
        engine: engine.unwrap(),
        config,
        targets: Targets::default(),
        disk,
        host,
        clock: WallClock::system(),
        members_at: Vec::new(),
        group: None,
    };
    let access_of = |node: &Node, config: &ServeConfig| {
        let (ports, audit) = (Ports::default(), Audit::default());
        Access::new(node, ports, audit, &config.security, false)
    };
    let Ok(launched) = launch.start(&mut [], access_of).await else {
        panic!("`default` does not start");
    };
    let node = &launched.database.node;
    node.bootstrap().await.unwrap();
    node.wait_ready(PATIENCE).await.unwrap();
    launched.database
}
