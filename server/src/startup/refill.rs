//! A member whose directory is damaged beyond opening is filled again by the others.
//!
//! It comes back as a node whose directory was lost: under its name, with an empty log and a raft id of its own. That is done
//! by hand elsewhere; here the node does it by itself, if nothing can be lost by it. The damaged files are set aside, never
//! removed: into `DIR/damaged-N`. Once the node has everything again, its log says that they are not needed any more.
//!
//! | others | what happens |
//! | --- | --- |
//! | there are none, or none answers | nothing is changed; it says what to do |
//! | a quorum of the voters does not answer, or has no leader | the same |
//! | they do not know this node as a member that does not answer | the same |
//! | a quorum and a leader, without this node | the files are set aside, and it joins |
//!
//! Why nothing that was acknowledged is lost:
//! - What a quorum has acknowledged, every other quorum has, too. One answers without this node: so it has all, whatever was
//!   in the damaged files. Its leader was elected by a quorum that has it.
//! - That quorum has also *applied* it. A frame from a damaged leader stops every follower, and each takes itself for the damaged
//!   one. They answer between two starts, but none gets past that frame: so none gives up its sound files.
//! - The votes of this node are not known any more. They were given under a raft id that is never used again: the new one has
//!   promised nothing. It votes only once it has everything, and the change that lets it vote takes the old id out; that
//!   change needs a quorum of the voters of before, among whom the old id does not answer.
//! - If more nodes are damaged, at once or before this one votes again, the rest is no quorum: the next one finds that, and
//!   changes nothing. Then what is left are its files, those that were set aside here, and the choice of a person.
//! - The leader may have committed with this node alone, and be lost for good before any other has the entry. Then two of
//!   three have lost it, and it is in the files that were set aside, as far as it can be read: so they are kept.
//!
//! The same is done for a directory that opens, but whose consensus has stopped on damage that no other node could repair. The
//! argument holds, since it assumes nothing of the files. Where the others cannot fill it, such a node starts on its files as they
//! are: they may need its vote. If it is killed before it has asked, it meets the damage again.
//!
//! A crash at any point: `DIR/setting-aside` is written before the first file is moved, and says where to and what comes
//! next. While it is there, a start goes on with moving. It is removed once `first-start` is there, which a start goes on with
//! as after any other first start that was cut off.

use std::path::Path;
use std::time::Duration;

use calamus_engine::OpenError;
use calamus_engine::env::Disk;
use calamus_engine::error::StorageError;
use calamus_proto::v1::{NodeStatus, Position};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::{info, warn};

use super::cluster_file::Known;
use super::first_start::{FirstStart, How};
use super::join::{self, Joined};
use super::small_file;
use super::{open_error, patience};
use crate::config::NodeConfig;
use crate::failure::Failure;

/// The mark of a directory whose files are being set aside.
const MARK: &str = "setting-aside";
/// What the folders with damaged files are called, with a number.
const ASIDE: &str = "damaged-";
/// What a node needs beside its pages to be filled, in bytes: segments of its journal.
const JOURNAL_BYTES: u64 = 256 << 20;
const PAGE_BYTES: u64 = 8192;
/// How long a node that could open its directory waits for the others to elect a leader without it, in seconds.
const ELECTION_WAIT_S: u8 = 5;
const PAUSE: Duration = Duration::from_millis(250);

/// What a person can do about a damaged directory that is the only one there is.
const ALONE: &str = "if this node is alone: restore a backup (`calamus restore`), or save what can still be read \
(`calamus salvage DIR TO`). If it belongs to a cluster: start the other nodes, then start this one again, with --join \
HOST:PORT of one of them; it is then filled by them. `calamus check DIR` says what is damaged";

/// What a person can do where not even the name of the node can be read.
const UNKNOWN: &str = "if this node is alone: restore a backup (`calamus restore`), or save what can still be read \
(`calamus salvage DIR TO`). If it belongs to a cluster: move the directory away, and start the node with its old --name, --listen \
and --join HOST:PORT of another node; it is then filled by them";

/// What is being done to a damaged directory.
#[derive(Debug, Serialize, Deserialize)]
struct Mark {
    /// The folder in it that the files go to.
    to: String,
    /// How the node starts then.
    first_start: FirstStart,
}

/// Sets the files of a damaged directory aside if the others can fill it again; how the node is to start then. Changes nothing
/// if it fails before that.
pub async fn begin(config: &NodeConfig, disk: &dyn Disk, why: &str) -> Result<FirstStart, Failure> {
    let dir = &config.dir;
    let what = || format!("the directory {} is damaged beyond repair", dir.display());
    let refuse = |more: String, next: &str| Failure::new(what(), format!("{why}; {more}; nothing was changed"), next);
    let Some(known) = Known::read(disk, dir) else {
        return Err(refuse("it cannot be read any more which node it was".to_owned(), UNKNOWN));
    };
    super::check_name(config, &known.name)?;
    let hosts = others(config, &known);
    if hosts.is_empty() {
        return Err(refuse("it knows of no other node that could fill it again".to_owned(), ALONE));
    }
    let _lock = lock(disk, dir)?;
    warn!(dir = %dir.display(), why, "the directory is damaged beyond repair; asking the other nodes whether they can fill it again");
    let others = led(&known, &hosts, patience(config)).await.map_err(|more| refuse(more, ALONE))?;
    check_member(&known, &others).map_err(|more| {
        let next = "if it was removed from the cluster, remove the directory; to join again, start the node with a new \
                    directory, its --name and --join";
        refuse(more, next)
    })?;
    let pages = others.members.iter().map(|member| member.page_count).max().unwrap_or(0);
    // With less than the marks the cluster would refuse writes on its account.
    let marks = u64::from(config.reserve_mib) + u64::from(config.space_high_mib);
    let needed = pages * PAGE_BYTES + JOURNAL_BYTES + (marks << 20);
    let free = disk.free_bytes(dir).unwrap_or(u64::MAX);
    if free < needed {
        let more = format!(
            "to be filled again beside the damaged files it needs {} MiB, and {} are free",
            needed >> 20,
            free >> 20
        );
        let next = "the other nodes have all that was committed: make room (folders `damaged-N` of an earlier time are not needed \
                    any more), or move the directory away, and start the node with its --name and --join";
        return Err(refuse(more, next));
    }
    // So that a start which goes on with this never joins another cluster.
    known.write(disk, dir).map_err(|error| cannot_set_aside(dir, &error))?;
    let first_start = FirstStart {
        name: known.name,
        listen: config.listen.as_ref().map_or(known.listen, ToString::to_string),
        advertise: match (&config.advertise, &config.listen) {
            (Some(given), _) => given.to_string(),
            (None, Some(listen)) => listen.to_string(),
            (None, None) => known.advertise,
        },
        how: How::Join(others.host),
        join_as: None,
        again: true,
    };
    let cannot = |error: StorageError| cannot_set_aside(dir, &error);
    let mark = Mark { to: free_name(disk, dir).map_err(cannot)?, first_start };
    let bytes = serde_json::to_vec_pretty(&mark).expect("strings are always JSON");
    small_file::write(disk, dir, MARK, &bytes).map_err(cannot)?;
    move_all(disk, dir, mark)
}

/// As [`begin`], for a directory that can still be opened. The start goes on from whatever this leaves, as after a crash.
pub async fn try_to_begin(config: &NodeConfig, disk: &dyn Disk, why: &str) {
    let config = NodeConfig { join_wait_s: ELECTION_WAIT_S.into(), ..config.clone() };
    if let Err(failure) = begin(&config, disk, why).await {
        warn!(%failure, "this node cannot be filled again now; it starts on the files that it has");
    }
}

/// Asks for the cluster that a node was in, whose files were set aside; `host` was there then.
pub async fn ask(config: &NodeConfig, disk: &dyn Disk, host: &str) -> Result<Joined, Failure> {
    // The file `cluster` stays where it is until the node is a member again.
    let known = Known::read(disk, &config.dir);
    let mut hosts = known.as_ref().map_or_else(|| super::hosts(config, None), |known| others(config, known));
    hosts.insert(0, host.to_owned());
    let cluster = known.as_ref().and_then(Known::cluster);
    let joined = join::ask_for(&hosts, patience(config), cluster).await?;
    if cluster.is_none_or(|cluster| cluster.0 == joined.cluster_id) {
        return Ok(joined);
    }
    Err(Failure::new(
        format!("cannot fill the directory {} again", config.dir.display()),
        format!("{} belongs to another cluster now, and no node of its own answers", joined.host),
        "start the other nodes of its cluster, and say where one of them is with --join HOST:PORT",
    ))
}

/// Where other nodes of its cluster may be.
fn others(config: &NodeConfig, known: &Known) -> Vec<String> {
    let mut hosts = super::hosts(config, None);
    hosts.extend(known.others.iter().cloned());
    hosts.retain(|host| *host != known.advertise);
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Goes on with setting files aside, if a start before this one was cut off in it.
pub fn go_on(disk: &dyn Disk, dir: &Path) -> Result<(), Failure> {
    let cannot = |error: StorageError| cannot_set_aside(dir, &error);
    if !disk.exists(&dir.join(MARK)).map_err(cannot)? {
        return Ok(());
    }
    let _lock = lock(disk, dir)?;
    let bytes = small_file::read(disk, dir, MARK).map_err(cannot)?.unwrap_or_default();
    let mark: Mark = serde_json::from_slice(&bytes)
        .map_err(|error| cannot(StorageError::corrupted(dir.join(MARK), 0, error.to_string())))?;
    move_all(disk, dir, mark).map(drop)
}

/// Drops an unfinished refill or first start, in a directory whose database was replaced.
pub(crate) fn abandon(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    small_file::remove(disk, dir, MARK)?;
    FirstStart::remove(disk, dir)
}

fn cannot_set_aside(dir: &Path, error: &StorageError) -> Failure {
    Failure::new(
        format!("cannot set the damaged files in {} aside", dir.display()),
        error,
        "move the directory away, and start the node in a new one with its --name and --join; the others have all that was \
         committed",
    )
}

fn move_all(disk: &dyn Disk, dir: &Path, mark: Mark) -> Result<FirstStart, Failure> {
    let moved = || -> Result<(), StorageError> {
        let to = dir.join(&mark.to);
        disk.create_dir_all(&to)?;
        for name in disk.list_dir(dir)?.iter().filter(|name| is_of_the_engine(name)) {
            disk.rename(&dir.join(name), &to.join(name))?;
        }
        disk.sync_dir(&to)?;
        disk.sync_dir(dir)?;
        mark.first_start.write(disk, dir)?;
        small_file::remove(disk, dir, MARK)
    };
    moved().map_err(|error| cannot_set_aside(dir, &error))?;
    warn!(
        to = %dir.join(&mark.to).display(),
        "the damaged files are set aside; the node joins again with an empty log, and is filled by the others"
    );
    Ok(mark.first_start)
}

/// What holds the node's promises and data. All else in a directory can stay.
fn is_of_the_engine(name: &str) -> bool {
    let generation = name.strip_prefix('g').is_some_and(|rest| rest.parse::<u64>().is_ok());
    generation || matches!(name, "node.meta" | "vote")
}

/// Whether this is a folder with damaged files.
pub fn is_aside(name: &str) -> bool {
    name.strip_prefix(ASIDE).is_some_and(|rest| rest.parse::<u64>().is_ok())
}

fn free_name(disk: &dyn Disk, dir: &Path) -> Result<String, StorageError> {
    let taken = disk.list_dir(dir)?;
    let names = (1u64..).map(|number| format!("{ASIDE}{number}"));
    Ok(names.into_iter().find(|name| !taken.contains(name)).expect("there is always another number"))
}

/// Says that nobody needs what was set aside: this node has everything again.
pub fn not_needed(disk: &dyn Disk, dir: &Path) -> Result<(), StorageError> {
    for name in disk.list_dir(dir)?.iter().filter(|name| is_aside(name)) {
        let folder = dir.join(name);
        info!(folder = %folder.display(), "this node has everything again; the damaged files in this folder can be removed");
    }
    Ok(())
}

/// The lock of the directory, as the engine takes it: two starts must not set the same files aside.
fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Send + Sync>, Failure> {
    let error = match disk.lock(&dir.join("lock")) {
        Ok(Some(lock)) => return Ok(lock),
        Ok(None) => OpenError::Locked(dir.to_path_buf()),
        Err(error) => error.into(),
    };
    Err(open_error::explain(dir, &error))
}

/// Waits until a quorum that has a leader answers without this node; why there is none.
async fn led(known: &Known, hosts: &[String], patience: Duration) -> Result<Joined, String> {
    let until = Instant::now() + patience;
    let mut committed = None;
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let others = join::ask_for(hosts, left, known.cluster()).await;
        let others =
            others.map_err(|_| format!("no other node of its cluster answers (asked: {})", hosts.join(", ")))?;
        if known.cluster().is_none_or(|cluster| cluster.0 != others.cluster_id) {
            return Err(format!("{} belongs to another cluster, and no node of its own answers", others.host));
        }
        if others.is_led && quorum_applies(&others.members, &mut committed) {
            return Ok(others);
        }
        if Instant::now() >= until {
            return Err(
                "too few of the other voters answer and apply the log: they have no quorum without this node, so its files may be \
                        the only ones with what was acknowledged"
                    .to_owned(),
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether a quorum has applied what was `committed` when this was first asked.
fn quorum_applies(members: &[NodeStatus], committed: &mut Option<u64>) -> bool {
    let index = |at: Option<Position>| at.map_or(0, |at| at.index);
    let newest = members.iter().map(|member| index(member.committed).max(index(member.applied))).max();
    let wanted = *committed.get_or_insert(newest.unwrap_or(0));
    let voters = members.iter().filter(|member| member.voter);
    voters.clone().filter(|voter| !voter.unreachable && index(voter.applied) >= wanted).count() > voters.count() / 2
}

/// Whether the cluster waits for this very node.
fn check_member(known: &Known, others: &Joined) -> Result<(), String> {
    match others.members.iter().find(|member| member.raft_id == known.raft_id) {
        Some(member) if member.name != known.name => {
            Err(format!("its cluster knows it as {}, and the directory as {}", member.name, known.name))
        }
        Some(member) if !member.unreachable => Err(format!("another process runs as this node, at {}", member.address)),
        Some(_) => Ok(()),
        None => Err(format!("{} is no member of its cluster any more", known.name)),
    }
}

#[cfg(test)]
mod tests {
    use calamus_engine::env::RealDisk;

    use super::*;

    const FILES: [&str; 3] = ["g1", "node.meta", "vote"];

    /// A directory as a crash leaves it when so many files were moved.
    fn interrupted(moved: usize) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let (name, listen, advertise) = ("n1".to_owned(), "127.0.0.1:1".to_owned(), "127.0.0.1:1".to_owned());
        let how = How::Join("127.0.0.1:2".to_owned());
        let first_start = FirstStart { name, listen, advertise, how, join_as: None, again: true };
        let mark = serde_json::to_vec(&Mark { to: "damaged-1".to_owned(), first_start }).unwrap();
        small_file::write(&RealDisk::new(), dir.path(), MARK, &mark).unwrap();
        std::fs::create_dir(dir.path().join("damaged-1")).unwrap();
        for (number, name) in FILES.iter().enumerate() {
            std::fs::write(dir.path().join(if number < moved { "damaged-1" } else { "." }).join(name), name).unwrap();
        }
        dir
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names = RealDisk::new().list_dir(dir).unwrap();
        names.sort();
        names
    }

    #[test]
    fn setting_aside_is_finished_by_the_next_start() {
        for moved in 0..=FILES.len() {
            let dir = interrupted(moved);
            go_on(&RealDisk::new(), dir.path()).unwrap();
            assert_eq!(names(dir.path()), ["damaged-1", "first-start", "lock"]);
            assert_eq!(names(&dir.path().join("damaged-1")), FILES);
        }
    }

    #[test]
    fn a_follower_that_stops_at_the_same_frame_is_no_reason_to_refill() {
        let at =
            |index| NodeStatus { voter: true, applied: Some(Position { term: 1, index }), ..NodeStatus::default() };
        let this = NodeStatus { voter: true, unreachable: true, ..NodeStatus::default() };
        let mut committed = None;
        assert!(!quorum_applies(&[this.clone(), at(9), at(8)], &mut committed));
        assert!(quorum_applies(&[this, at(20), at(9)], &mut committed), "it only lagged");
    }

    #[test]
    fn a_restored_database_is_not_set_aside() {
        let dir = interrupted(0);
        abandon(&RealDisk::new(), dir.path()).unwrap();
        go_on(&RealDisk::new(), dir.path()).unwrap();
        assert_eq!(names(dir.path()), ["damaged-1", "g1", "node.meta", "vote"]);
    }
}
