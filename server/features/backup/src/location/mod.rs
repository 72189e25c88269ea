//! Compares what the locations of the scheduled targets hold with what they should hold.
//!
//! The schedule's records say only when a backup was taken. Whether it exists is a fact about the
//! location. So each node runs one loop for each target, in `default` and for all its databases:
//!
//! 1. `owner` finds out whether the location is that of this cluster.
//! 2. If so, `patrol` lists the backups of one database after the other, and opens none.
//! 3. Each result goes into the node's [findings](calamus_host::backups::findings), which health
//!    reports. If a database has a defect there, `patrol` has it opened, and its
//!    [schedule](crate::schedule) takes the backup that `inspect` asks for.
//!
//! No event needs a trigger of its own. A new or emptied location, a renamed database and a lost
//! part all show as a defect, and so does a key that was replaced.
//!
//! | file | job |
//! | --- | --- |
//! | `claim` | the cluster's side of a location's marker, and whose marker a location has |
//! | `mounts` | tells an unmounted share from an empty location |
//! | `owner` | renews the marker, founds a location, and tells of a second writer |
//! | `inspect` | one look at the backups of one database, and the repair that follows from it |
//! | `patrol` | when each database is looked at, read and opened |

pub(crate) mod claim;
pub(crate) mod inspect;
pub(crate) mod mounts;
mod owner;
mod patrol;

use std::time::Duration;

use calamus_host::backups::location::BackupLocation;
use calamus_host::backups::marker;
use calamus_proto::v1::Consistency;
use calamus_replication::Node;
use calamus_replication::disk_reads::blocking;

use self::claim::Verdict;
use crate::site::Site;

/// Backups go on without a quorum, so nothing here waits for one for longer than this.
pub(crate) const QUORUM_LIMIT: Duration = Duration::from_secs(2);

/// The loop of one target. It begins again when a reload changes the location, also if the former
/// one hangs, and idles while the target has no schedule.
pub(crate) async fn keep(site: &Site, target: &str) -> ! {
    let mut start = owner::Start::of(site, target);
    let mut reloads = site.roots.clone();
    loop {
        let location = scheduled_location(site, target);
        let watching = async {
            let Some(location) = &location else {
                std::future::pending::<!>().await;
            };
            tokio::select! {
                never = owner::keep(site, target, location, &mut start) => never,
                never = patrol::keep(site, target) => never,
            }
        };
        let changing = async {
            while is_same(scheduled_location(site, target).as_ref(), location.as_ref()) {
                if reloads.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            never = watching => return never,
            () = changing => site.findings().forget(target),
        }
    }
}

/// Reads the marker now. The loop's last look may be a period old.
pub(crate) async fn is_still_ours(site: &Site, target: &str) -> bool {
    let Some(location) = scheduled_location(site, target) else {
        return false;
    };
    let Ok(stored) = blocking(move || marker::read_marker(&location)).await else {
        return false;
    };
    let is_ours = || claim::judge(site.default.engine(), &stored) == Verdict::Ours;
    is_ours() || (catch_up(&site.default).await && is_ours())
}

/// Applies all that the group of `node` has committed. Returns `false` without a quorum.
pub(crate) async fn catch_up(node: &Node) -> bool {
    let reading = node.read(Consistency::Linearizable);
    matches!(tokio::time::timeout(QUORUM_LIMIT, reading).await, Ok(Ok(_)))
}

fn scheduled_location(site: &Site, target: &str) -> Option<BackupLocation> {
    if !site.has_schedule(target) {
        return None;
    }
    site.roots.borrow().location(target).ok().cloned()
}

fn is_same(one: Option<&BackupLocation>, other: Option<&BackupLocation>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.is_same_location(other),
        (one, other) => one.is_none() && other.is_none(),
    }
}
