//! Fault injection for drills and tests, controlled by environment variables.
//!
//! `calamus serve` in a normal build ignores all of these variables. They are read by the tests'
//! program `calamus-fault`, by builds with the feature `fault-door`, and by the nodes that
//! `calamus drill` starts with the hidden command `drill-node`.
//!
//! | variable | disk fault |
//! | --- | --- |
//! | `CALAMUS_DISK=losing` | killing the process discards unsynced writes |
//! | `CALAMUS_DISK_SYNC_DELAY_MS` | every sync takes this many milliseconds longer |
//! | `CALAMUS_DISK_SPACE_LIMIT` | all files together can grow by this many bytes |
//! | `CALAMUS_DISK_CONTROL` | a file that sets the faults at run time, one per line: `sync_delay_ms N`, `space_limit N`, `hang_syncs`, `fail_syncs`; unlisted faults are off |
//!
//! Node faults also need a build with debug assertions or with the feature. So does
//! `CALAMUS_MUTANTS`, which selects further faults in `calamus_replication` and in the engine.
//!
//! | variable | node fault |
//! | --- | --- |
//! | `CALAMUS_PLANTED_KV=shut` | the `Kv` service is disabled; all other services work |
//! | `CALAMUS_PLANTED_RAFT_ID=kept` | a new directory reuses the raft id that the cluster has for its name |
//! | `CALAMUS_PLANTED_SPLIT_PERCENT=N` | as the leader, the node keeps N percent in the left page of a split |

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::{Disk, FailPoints, LosingDisk, RealDisk};

use crate::failure::Failure;

/// How often the control file is read.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the environment may inject disk faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultGate {
    /// Only in the programs of tests.
    Shut,
    /// In any build.
    Open,
}

/// Whether the `Kv` service is disabled.
#[must_use]
pub fn kv_is_shut() -> bool {
    node_fault("CALAMUS_PLANTED_KV").as_deref() == Some("shut")
}

/// Whether a node that lost its directory rejoins under its old raft id.
#[must_use]
pub fn raft_id_is_kept() -> bool {
    node_fault("CALAMUS_PLANTED_RAFT_ID").as_deref() == Some("kept")
}

/// The injected fill level of the left page of a split, in percent.
///
/// # Panics
/// If the value is not a number from 10 to 90: a test must not silently run without its fault.
#[must_use]
pub fn split_percent() -> Option<u8> {
    let text = node_fault("CALAMUS_PLANTED_SPLIT_PERCENT")?;
    match text.parse::<u8>() {
        Ok(percent @ 10..=90) => Some(percent),
        _ => panic!("CALAMUS_PLANTED_SPLIT_PERCENT=`{text}` is not a number from 10 to 90"),
    }
}

fn node_fault(variable: &str) -> Option<String> {
    if FailPoints::obeys_environment() {
        std::env::var(variable).ok()
    } else {
        None
    }
}

/// Returns the disk for this process: the real disk, unless the environment injects faults.
///
/// # Errors
/// If a fault variable has an invalid value.
pub fn from_environment(gate: FaultGate) -> Result<Arc<dyn Disk>, Failure> {
    let invalid = |why: String| {
        Failure::new(
            "invalid fault injection setting",
            why,
            "see server/host/src/config/faults.rs",
        )
    };
    let enabled = gate == FaultGate::Open || FailPoints::obeys_environment();
    if !enabled {
        return Ok(Arc::new(RealDisk::new()));
    }
    let disk = match std::env::var("CALAMUS_DISK").ok().as_deref() {
        None => return Ok(Arc::new(RealDisk::new())),
        Some("losing") => LosingDisk::new(),
        Some(other) => {
            return Err(invalid(format!(
                "CALAMUS_DISK=`{other}`; the only valid value is `losing`"
            )));
        }
    };

    let number = |name: &str| match std::env::var(name) {
        Ok(text) => parse(name, &text).map(Some).map_err(invalid),
        Err(_) => Ok(None),
    };
    let faults = DiskFaults {
        sync_delay: Duration::from_millis(number("CALAMUS_DISK_SYNC_DELAY_MS")?.unwrap_or(0)),
        space_limit: number("CALAMUS_DISK_SPACE_LIMIT")?,
        ..DiskFaults::default()
    };
    faults.set(&disk);
    if let Ok(file) = std::env::var("CALAMUS_DISK_CONTROL") {
        let disk = disk.clone();
        std::thread::spawn(move || follow(&disk, &file, faults));
    }
    Ok(Arc::new(disk))
}

/// The disk faults that can change at run time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct DiskFaults {
    sync_delay: Duration,
    space_limit: Option<u64>,
    hang_syncs: bool,
    fail_syncs: bool,
}

impl DiskFaults {
    fn set(&self, disk: &LosingDisk) {
        disk.set_sync_delay(self.sync_delay);
        disk.set_space_limit(self.space_limit);
        disk.hang_syncs(self.hang_syncs);
        disk.fail_syncs(self.fail_syncs);
    }

    fn parse(text: &str) -> Result<DiskFaults, String> {
        let mut faults = DiskFaults::default();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            let (word, number) = line.split_once(' ').unwrap_or((line, ""));
            match word {
                "sync_delay_ms" => faults.sync_delay = Duration::from_millis(parse(word, number)?),
                "space_limit" => faults.space_limit = Some(parse(word, number)?),
                "hang_syncs" => faults.hang_syncs = true,
                "fail_syncs" => faults.fail_syncs = true,
                _ => return Err(format!("unknown fault `{word}`")),
            }
        }
        Ok(faults)
    }
}

fn parse(name: &str, text: &str) -> Result<u64, String> {
    text.trim()
        .parse()
        .map_err(|_| format!("{name}: `{text}` is not a whole number"))
}

/// Polls the control file until the process exits. Faults are applied only when they change,
/// because setting the space limit resets its countdown.
fn follow(disk: &LosingDisk, file: &str, mut now: DiskFaults) {
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let Ok(text) = std::fs::read_to_string(file) else {
            continue;
        };
        match DiskFaults::parse(&text) {
            Ok(wanted) if wanted != now => {
                tracing::warn!(?wanted, "the injected disk faults changed");
                wanted.set(disk);
                now = wanted;
            }
            Ok(_) => {}
            Err(why) => tracing::warn!(file, why, "the control file is invalid"),
        }
    }
}
