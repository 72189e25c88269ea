//! The sizes, timeouts and kinds of fault that a seed draws.
//!
//! Each run has only some kinds of fault, so that each of those is frequent, and none always hides
//! another (Groce and others, "Swarm Testing", ISSTA 2012).

mod limits;
mod node;

use std::time::Duration;

use calamus_engine::EngineOptions;
use clap::ValueEnum;
use rand::seq::IndexedRandom;

pub use self::limits::Lowered;
pub use self::node::Limits;

const KIB: u64 = 1 << 10;

#[derive(Clone, Debug)]
pub struct Plan {
    pub voters: usize,
    pub workers: u8,
    pub election_timeout_ms: u32,
    /// One way, between any two machines.
    pub latency: Duration,
    /// The share of packets that are lost.
    pub loss: f64,
    /// The longest sync of a healthy disk.
    pub sync_time: Duration,
    pub sector_bytes: usize,
    /// Whether the kernel has io_uring.
    pub queues_writes: bool,
    /// The share of queued writes that are short, cancelled or refused.
    pub short_writes: f64,
    /// The share of reads of pages that the kernel's cache serves without a wait.
    pub cached_reads: f64,
    /// About how long each other read of a page takes.
    pub read_time: Duration,
    pub sizes: Sizes,
    pub lowered: Lowered,
    pub memory_mib: u32,
    /// The interval of progress notifications in etcd's API.
    pub progress_ms: u32,
    /// Further flags of all nodes.
    pub flags: &'static str,
    /// The largest value of the load.
    pub value_bytes: usize,
    pub faults: Vec<Kind>,
    /// The kind of file in which the power tends to fail after a write that goes back.
    pub tears_overwrites_in: Option<&'static str>,
    pub longest_pause_between_faults: Duration,
    pub time_with_faults: Duration,
    pub changes_membership: bool,
    pub takes_backups: bool,
    pub upgrades_layers: bool,
    pub rolls_back: bool,
    pub has_replicas: bool,
    pub has_databases: bool,
    pub limits: Limits,
    /// The configuration file with a backup schedule, if the nodes have one.
    pub schedule: Option<&'static str>,
    /// Whether clients use indexes, text, counters and series.
    pub uses_layers: bool,
    pub extras: Vec<Extra>,
}

/// The parts of a plan that are not drawn.
#[derive(Clone, Copy)]
pub struct Given {
    pub voters: Option<u8>,
    pub fault: Option<Kind>,
    pub extra: Option<Extra>,
    pub has_replicas: bool,
    pub has_databases: bool,
    pub has_schedule: bool,
    pub uses_layers: bool,
}

/// A kind of fault. `faults` gives each its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Kind {
    Kill,
    /// A kill during a queued write, which ends after the next process has started.
    KillInWrite,
    PowerCut,
    /// Of several nodes at once.
    Blackout,
    /// A power cut at a call of the disk.
    Trap,
    Freeze,
    /// The nodes fall into two groups.
    Partition,
    /// A node hears nothing, or is not heard, or loses one direction to one peer.
    OneWayCut,
    /// The connections between two machines are reset.
    Reset,
    SlowLink,
    BusyMachine,
    ClockJump,
    SlowDisk,
    HangingDisk,
    FullDisk,
    DiskError,
    Rot,
    /// Any part of one node's files is damaged or removed, while other nodes are behind.
    Loss,
}

impl Kind {
    pub fn damages_files(self) -> bool {
        matches!(self, Kind::Rot | Kind::Loss)
    }
}

/// A load that only some plain runs have, because it takes much processor time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Extra {
    /// Large revisions, compactions, old reads and lagging watchers in etcd's API.
    History,
    /// Writes during the builds of indexes.
    Builds,
    /// Late copies of a session's requests.
    LateCopies,
    /// Leases and sessions that are renewed late.
    Holders,
    /// Watches that begin within a frame.
    Resumes,
    /// Snapshots that stay open until they expire.
    SlowReaders,
}

impl Extra {
    /// The share of runs that have it.
    fn share(self) -> f64 {
        match self {
            Extra::History => 0.4,
            Extra::Builds => 0.15,
            Extra::LateCopies | Extra::Holders | Extra::Resumes | Extra::SlowReaders => 0.2,
        }
    }
}

/// The engine's sizes, in bytes. They are tiny, so that checkpoints, purges and seedings are
/// frequent.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    pub segment: u64,
    pub checkpoint: u64,
    pub retention: u64,
    frame_cache: usize,
    page_versions: usize,
    page_cache: usize,
    /// The most that the journal writes at once.
    group: usize,
    split_percent: u8,
}

/// One of the values, each with the same chance.
pub fn one_of<T: Clone>(values: &[T]) -> T {
    let chosen = values.choose(&mut rand::rng());
    chosen.expect("there are values").clone()
}

/// A time between the bounds, in which each order of magnitude has the same chance.
pub fn time_between(least_ms: f64, most_ms: f64) -> Duration {
    let millis = rand::random_range(least_ms.ln()..most_ms.ln()).exp();
    Duration::from_micros((millis * 1000.0) as u64)
}

impl Plan {
    /// `only` replaces the kinds of fault that the seed draws.
    pub fn draw(only: Option<Kind>) -> Plan {
        let mut faults = Kind::value_variants().to_vec();
        // Each of the two kinds that damage files rules out changes of membership.
        faults.retain(|kind| rand::random_bool(if kind.damages_files() { 0.3 } else { 0.4 }));
        let queues_writes = rand::random_bool(0.8) || only == Some(Kind::KillInWrite);
        if !queues_writes {
            faults.retain(|kind| *kind != Kind::KillInWrite);
        }
        // Most traps wait for a rare call, so there are more of them.
        if faults.is_empty() || rand::random() {
            faults.extend([Kind::Trap; 3]);
        }
        if let Some(kind) = only {
            faults = vec![kind];
        }
        // A wiped node and a rotten one would be two lost copies, which three nodes cannot bear.
        let damages_files = faults.iter().any(|kind| kind.damages_files());
        // So would a node that gives up its files for lack of space.
        if faults.contains(&Kind::Loss) {
            faults.retain(|kind| *kind != Kind::FullDisk);
        }
        let changes_membership = !damages_files && rand::random_bool(0.4);
        let is_wide_area = rand::random_bool(0.1);
        Plan {
            voters: one_of(&[3, 3, 3, 3, 3, 5]),
            workers: one_of(&[1, 1, 2]),
            election_timeout_ms: one_of(&[200, 300, 500, 500, 700]),
            latency: if is_wide_area {
                time_between(10.0, 30.0)
            } else {
                time_between(0.05, 3.0)
            },
            loss: one_of(&[0.0, 0.0, 0.0, 0.002]),
            sync_time: time_between(0.2, 30.0),
            sector_bytes: one_of(&[512, 4096]),
            queues_writes,
            short_writes: one_of(&[0.0, 0.01, 0.1]),
            cached_reads: 0.0,
            read_time: Duration::ZERO,
            sizes: Sizes {
                segment: one_of(&[64, 128, 512]) * KIB,
                checkpoint: one_of(&[16, 64, 256, 1024]) * KIB,
                retention: one_of(&[0, 0, 128, 4096]) * KIB,
                frame_cache: one_of(&[16 << 10, 1 << 20]),
                page_versions: one_of(&[2 << 20, 16 << 20]),
                page_cache: one_of(&[64 << 10, 512 << 10, 24 << 20]),
                group: 8 << 20,
                split_percent: 50,
            },
            lowered: Lowered::default(),
            memory_mib: 512,
            progress_ms: 5000,
            flags: "",
            value_bytes: one_of(&[1_000, 10_000, 30_000]),
            faults,
            tears_overwrites_in: one_of(&[
                None,
                None,
                Some("journal"),
                Some("journal"),
                Some("data"),
            ]),
            longest_pause_between_faults: time_between(700.0, 4000.0),
            time_with_faults: time_between(6000.0, 16000.0),
            changes_membership,
            takes_backups: rand::random_bool(0.4),
            upgrades_layers: rand::random_bool(0.3),
            rolls_back: false,
            has_replicas: false,
            has_databases: false,
            limits: Limits::default(),
            schedule: None,
            uses_layers: false,
            extras: Vec::new(),
        }
    }

    /// Draws the kinds of read, and lowers some limits. A scenario has none of this unless it asks.
    pub fn vary(&mut self) {
        self.cached_reads = one_of(&[0.0, 0.5, 0.95, 1.0]);
        self.read_time = one_of(&[Duration::ZERO, time_between(0.02, 0.5)]);
        self.sizes.group = one_of(&[4 << 10, 8 << 20]);
        self.sizes.split_percent = one_of(&[10, 50, 50, 90]);
        self.lowered = Lowered::draw();
    }

    /// Draws what only a plain run has. `only` replaces the extra loads that the seed draws.
    pub fn add_extras(&mut self, only: Option<Extra>) {
        self.memory_mib = one_of(&[64, 128, 512, 512]);
        self.extras = Extra::value_variants().to_vec();
        self.extras.retain(|extra| rand::random_bool(extra.share()));
        if let Some(extra) = only {
            self.extras = vec![extra];
        }
        if self.has(Extra::History) {
            self.progress_ms = one_of(&[150, 700]);
            // The largest value must fit a record. With a lower split, each of its parts in the
            // history would move most of a page.
            self.sizes.segment = self.sizes.segment.max(256 * KIB);
            self.sizes.split_percent = self.sizes.split_percent.max(50);
        }
        if self.has(Extra::Builds) {
            self.lowered.lower("index.step_documents", 8);
            self.lowered.lower("index.step_entries", 8);
        }
        if self.has(Extra::LateCopies) {
            self.lowered.lower("sessions.drop_every", 4);
        }
        if self.has(Extra::SlowReaders) {
            self.sizes.page_versions = one_of(&[256 << 10, 512 << 10]);
        }
    }

    pub fn has(&self, extra: Extra) -> bool {
        self.extras.contains(&extra)
    }

    pub fn damages_files(&self) -> bool {
        self.faults.iter().any(|kind| kind.damages_files())
    }

    /// Three voters with the default timeouts, on a fast network, and without faults.
    pub fn calm() -> Plan {
        Plan {
            voters: 3,
            election_timeout_ms: 500,
            latency: Duration::from_micros(200),
            loss: 0.0,
            sync_time: Duration::from_millis(1),
            queues_writes: true,
            short_writes: 0.0,
            faults: Vec::new(),
            tears_overwrites_in: None,
            changes_membership: false,
            takes_backups: false,
            upgrades_layers: false,
            ..Plan::draw(None)
        }
    }

    /// A refill would change the membership beside the operator, so no disk rots or fills up. After
    /// a loss of files, the operator waits for the repair.
    pub fn with_replicas(mut self) -> Plan {
        let left_out = [Kind::Rot, Kind::FullDisk];
        self.faults.retain(|kind| !left_out.contains(kind));
        // A loss rules out a promotion, so it is rarer here.
        if rand::random_bool(0.4) {
            self.faults.retain(|kind| *kind != Kind::Loss);
        }
        self.faults.push(Kind::Partition);
        self.sizes.retention = one_of(&[0, 128, 4096, 4096]) * KIB;
        Plan {
            voters: 3,
            changes_membership: false,
            takes_backups: false,
            upgrades_layers: false,
            has_replicas: true,
            limits: Limits::draw(4),
            ..self
        }
    }

    /// The power cuts after the steps of a copy come on top of these faults, so they are fewer.
    pub fn with_databases(mut self) -> Plan {
        // Rot has `default` and several copies to choose from.
        if self.faults.contains(&Kind::Rot) {
            self.faults.extend([Kind::Rot; 5]);
        }
        // Half of the themes leave the loss out, so the others have it more often.
        let may_lose = !self.faults.contains(&Kind::FullDisk) && !self.faults.contains(&Kind::Loss);
        if may_lose && rand::random_bool(0.7) {
            self.faults.push(Kind::Loss);
        }
        self.faults.extend([Kind::Kill, Kind::Partition]);
        Plan {
            voters: one_of(&[4, 4, 4, 5]),
            election_timeout_ms: one_of(&[300, 500]),
            latency: time_between(0.05, 3.0),
            sync_time: time_between(0.2, 8.0),
            longest_pause_between_faults: time_between(1200.0, 4000.0),
            time_with_faults: time_between(3000.0, 7000.0),
            changes_membership: false,
            takes_backups: false,
            upgrades_layers: false,
            has_databases: true,
            limits: Limits::draw(3),
            uses_layers: false,
            ..self
        }
    }

    /// The checks of a restore compare times, so no clock jumps. Only the location loses files.
    pub fn with_schedule(self) -> Plan {
        let mut plan = self.with_databases();
        let left_out = [Kind::ClockJump, Kind::Rot, Kind::Loss, Kind::FullDisk];
        plan.faults.retain(|kind| !left_out.contains(kind));
        let files = [
            concat!(env!("CARGO_MANIFEST_DIR"), "/schedules/short-chains.toml"),
            concat!(env!("CARGO_MANIFEST_DIR"), "/schedules/one-chain.toml"),
            concat!(env!("CARGO_MANIFEST_DIR"), "/schedules/rare-backups.toml"),
        ];
        Plan {
            voters: one_of(&[1, 3]),
            longest_pause_between_faults: time_between(3000.0, 9000.0),
            time_with_faults: time_between(20_000.0, 35_000.0),
            limits: Limits::draw(5),
            schedule: Some(one_of(&files)),
            ..plan
        }
    }

    /// A rollback loses one copy, so nothing else may lose another, or stop the witness. The time
    /// with faults comes once before the rollback, and once after it.
    pub fn with_rollback(mut self) -> Plan {
        let left_out = [Kind::Rot, Kind::Loss, Kind::FullDisk, Kind::DiskError];
        self.faults.retain(|kind| !left_out.contains(kind));
        self.faults.push(Kind::SlowLink);
        Plan {
            time_with_faults: time_between(2000.0, 5000.0),
            changes_membership: false,
            upgrades_layers: false,
            rolls_back: true,
            ..self
        }
    }
}

impl Sizes {
    pub fn apply(self, options: &mut EngineOptions) {
        options.journal.segment_bytes = self.segment;
        options.journal.first_segment_bytes = 64 * KIB;
        options.journal.cache_bytes = self.frame_cache;
        options.journal.max_group_bytes = self.group;
        options.split_percent = self.split_percent;
        options.checkpoint_journal_bytes = self.checkpoint;
        options.retention_bytes = self.retention;
        options.version_bytes_limit = self.page_versions;
        options.page_cache_bytes = Some(self.page_cache);
    }
}
