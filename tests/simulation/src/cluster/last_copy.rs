//! No node displaces or deletes the last or the newest copy of a named database.
//!
//! The check runs before each rename and removal in a node's folder `databases`. It judges by the
//! disks of all members, and not by what any node believes. Another member must have a copy in
//! service whose log reaches as far, and which `cluster recover` accepts.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::{CrashChoice, Disk};
use calamus_engine::EngineOptions;
use calamus_engine::backup::{self, RestoreError, SurvivorReport, SystemClock, examine};
use calamus_replication::cluster::membership;

use super::{Member, cluster, directory, named};
use crate::trace::{self, require};

/// A folder, on a snapshot of its disk.
struct Snapshot {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// Rot may come after the decision of another node.
    may_be_rotten: bool,
}

impl Snapshot {
    fn of(member: &Member, path: &Path) -> Snapshot {
        let state = member.state();
        Snapshot {
            disk: Arc::new(state.disk.crash(CrashChoice::KeepAll)),
            path: path.to_owned(),
            may_be_rotten: state.rotten_copies.iter().any(|id| path.ends_with(id)),
        }
    }

    fn is_sound(&self) -> bool {
        recover(&self.disk, &self.path).is_ok()
    }

    /// If the lost copy is sound, so is that part of an equal log.
    fn can_replace(&self, lost: &SurvivorReport, lost_is_sound: bool) -> bool {
        let Ok(own) = examine(&self.disk, &self.path) else {
            return self.may_be_rotten && self.disk.list_dir(&self.path).is_ok();
        };
        own.identity.cluster_id == lost.identity.cluster_id
            && own.rank() >= lost.rank()
            && (lost_is_sound || self.may_be_rotten || self.is_sound())
    }
}

/// Does what `calamus cluster recover` does with a directory.
pub fn recover(disk: &Arc<dyn Disk>, path: &Path) -> Result<(), RestoreError> {
    let mut options = EngineOptions::default();
    cluster().plan.sizes.apply(&mut options);
    backup::recover(
        disk,
        path,
        &examine(disk, path)?,
        Some(&membership::of_node_alone),
        &options,
        &SystemClock::default(),
        &mut |_| ControlFlow::Continue(()),
    )?;
    Ok(())
}

/// Runs on the thread of `member` that is about to rename or remove `path`.
pub(super) fn before_loss(member: &Member, path: &Path) {
    if path.parent() != Some(&directory().join(named::FOLDER)) {
        return;
    }
    let name = path.file_name().expect("it has a parent").to_string_lossy();
    match name.split_once('.') {
        None => check_copy(member, &name),
        Some((_, "deleted" | "dropped")) => {}
        Some(_) => trace::fail(format!(
            "{} deletes {name}, which it has set aside",
            member.name
        )),
    }
}

fn check_copy(member: &Member, id: &str) {
    if cluster().register.lock().is_given_up(id) {
        return;
    }
    let path = named::folder_of(id);
    let own = Snapshot::of(member, &path);
    let mut peers = cluster().members();
    // A site without power still has its disks.
    if cluster().plan.has_replicas {
        peers = cluster().machines.iter().collect();
    }
    peers.retain(|peer| peer.name != member.name);
    let others: Vec<_> = peers.iter().map(|peer| Snapshot::of(peer, &path)).collect();

    let lost = match examine(&own.disk, &path) {
        Ok(report) if report.last_txn.0 > 0 => report,
        _ => return,
    };
    let is_sound = own.is_sound();
    require!(
        others
            .iter()
            .any(|other| other.can_replace(&lost, is_sound)),
        "{} gives up its copy of {id} with txn {}, but no sound copy is as new{}",
        member.name,
        lost.last_txn,
        cluster().describe()
    );
    trace::count("copies given up beside one that is as new", 1);
}
