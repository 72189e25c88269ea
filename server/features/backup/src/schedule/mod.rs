//! Scheduled backups. The nodes agree through the log on which of them takes the next one.
//!
//! Once a second, each node with a schedule for a target reads that target's
//! [record](record::Record) in the tree `$backup`. If a backup is due and unclaimed, the node
//! claims it with a compare-and-set transaction. Of several concurrent claims exactly one succeeds,
//! whichever node leads.
//!
//! | backup | this node | action |
//! | --- | --- | --- |
//! | not due | any | wait |
//! | due, unclaimed | a follower, or the only member | claim it |
//! | due, unclaimed | the leader of other nodes | claim it after [`LEADER_DELAY`], because followers are less busy |
//! | claimed by another node | any | claim it if the record is unchanged for [`LEASE`]: that node is gone |
//! | claimed by this node, not running | any | claim it again: this node has restarted |
//!
//! The holder renews its claim every [`RENEW`]. It cancels the run [`GIVE_UP`] after *sending* its
//! last committed renewal. Other nodes wait longer, and count from *seeing* that renewal. So the
//! holder stops before another node starts, without synchronized clocks. A store request in flight
//! may still arrive late; the engine detects a backup that another writer has changed.
//!
//! A backup dated in the future implies a wrong clock on its writer or its reader. Its age is
//! unknown, so the next backup is due. Two nodes whose clocks disagree would then alternate without
//! a pause. To prevent that, each node also measures the time since its own last turn with its
//! monotonic clock, and takes at most one backup per period.
//!
//! Any node may retry a failed backup after [`RETRY`]. A backup outside the schedule takes a turn in
//! the same way. Records carry the cluster id, so a restored cluster ignores those of the old
//! cluster.
//!
//! Each target has a loop of its own, and reaches its location only from blocking threads. So a
//! hung location delays no other.
//!
//! A record says only when a backup was taken. The module `location` finds out whether the location
//! is this cluster's, and whether it still holds that backup. If it does not, a repair is due.
//!
//! | file | job |
//! | --- | --- |
//! | `record` | reads and updates the replicated record |
//! | `due` | the table above, as functions |
//! | `silence` | how long a claim has been unchanged, across restarts |
//! | `chores` | what one target needs next, and whether this node may do it |
//! | `turn` | one backup, from its claim to its result |
//! | `upkeep` | test restores and expiry, in turns of their own |
//! | `rest` | whether a named database has changed, and when it must be open |
//! | `notes` | stores the results of `upkeep` and the counts of `silence` |

mod chores;
mod due;
mod keep_for;
pub(crate) mod notes;
pub mod record;
pub(crate) mod rest;
mod silence;
pub(crate) mod turn;
pub(crate) mod upkeep;

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use calamus_host::ages::AgeClock;
use calamus_host::backups::settings::BackupSettings;
use calamus_host::backups::targets::Targets;
use calamus_replication::Node;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use self::chores::Chores;
use crate::location;
use crate::runs::Runs;
use crate::site::Site;

/// How often a node reads the records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the leader leaves a due backup to its followers.
pub const LEADER_DELAY: Duration = Duration::from_secs(10);
#[doc(hidden)]
#[deprecated(note = "use `LEADER_DELAY`")]
pub use LEADER_DELAY as LEADER_PATIENCE;
/// A claim that is unchanged for this long has expired.
pub const LEASE: Duration = Duration::from_secs(60);
/// How often a claim is renewed.
pub const RENEW: Duration = Duration::from_secs(5);
/// A run is cancelled if its claim cannot be renewed for this long.
pub const GIVE_UP: Duration = Duration::from_secs(30);
// Half of the lease remains for a cancelled run to stop.
const _: () =
    assert!(GIVE_UP.as_secs() * 2 <= LEASE.as_secs() && RENEW.as_secs() * 4 <= GIVE_UP.as_secs());

/// The delay before a failed backup is retried.
pub const RETRY: Duration = Duration::from_secs(60);

/// Takes scheduled backups until the node stops.
pub async fn keep(node: &Node, settings: &BackupSettings, targets: &Targets, runs: &Runs) -> ! {
    let mut settings = settings.clone();
    for (name, target) in &mut settings.targets {
        target.url = targets.location(name).unwrap_or(&target.url).clone();
    }
    let home = std::env::temp_dir();
    let site = Site::bare(node, Targets::new(&settings).fixed());
    let ages = AgeClock::new(node.engine());
    tokio::select! {
        never = keep_current(&site, &home, runs, &ages) => never,
        never = ages.keep_counting(node, async {}) => never,
    }
}

/// As [`keep`], with targets that may change. `home` is the default directory for test restores.
pub(crate) async fn keep_current(site: &Site, home: &Path, runs: &Runs, ages: &AgeClock) -> ! {
    let node = &site.node;
    upkeep::clear_scratch(node, home);
    let mut started = HashSet::new();
    let mut loops = FuturesUnordered::new();
    let mut reloads = site.targets.clone();
    loop {
        let targets = reloads.borrow_and_update().clone();
        for (target, plan) in targets.scheduled() {
            if !started.insert(target.clone()) {
                continue;
            }
            // The default database clears it for all.
            if let Some(test_dir) = &plan.care.test_dir
                && runs.share().is_none()
            {
                upkeep::clear_scratch(node, test_dir);
            }
            loops.push(keep_target(site, home, target.clone(), runs, ages));
        }
        tokio::select! {
            Some(never) = loops.next() => never,
            Ok(()) = reloads.changed() => {}
            else => std::future::pending::<!>().await,
        }
    }
}

/// The loops of one target. They idle while a reload has taken the target's schedule away.
async fn keep_target(site: &Site, home: &Path, target: String, runs: &Runs, ages: &AgeClock) -> ! {
    let working = async {
        let mut chores = Chores::new(site, &target, home, runs, ages);
        let mut tick = tokio::time::interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            chores.do_due_work().await;
        }
    };
    tokio::select! {
        never = working => never,
        never = location::keep(site, &target), if site.is_default() => never,
    }
}
