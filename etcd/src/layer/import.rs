//! The steps of an import, and the jump after a restore.
//!
//! Clients may have seen later revisions than a snapshot or a backup holds. They would wait for revisions that never
//! come, or take new changes for old ones. So the revision jumps far ahead, and all before counts as compacted. Every
//! watcher then learns that it must read again.

use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Finish, ImportStep, Version};
use calamus_replication::layer::{LayerError, LeaseClock};

use super::leases;
use super::writer::Writer;
use crate::error::Refusal;
use crate::store::layout::key_fits;
use crate::store::{Change, KEYS, LEASED, LEASES, LOG, MARKS, Position, Record, State, Trees};

/// The least jump, as etcd recommends it for its own restores.
const JUMP: i64 = 1_000_000_000;
/// Leaves room for any number of jumps.
const MAX_REVISION: i64 = 1 << 62;

/// Jumps at least to the time in tenths of a millisecond, so that a second restore of one backup also passes the first.
/// That has 14 digits, the most that Lua's clients print exactly.
fn jump(writer: &mut Writer<'_, '_>) {
    let revision = (writer.state.revision + JUMP).max((writer.txn.wall_micros() / 100).cast_signed());
    (writer.state.revision, writer.state.compacted) = (revision, Some(revision));
}

/// A delete that the backup holds in part is completed first.
pub(super) fn jump_after_restore(writer: &mut Writer<'_, '_>) -> Result<(), LayerError> {
    writer.txn.frees_space();
    if writer.state.deferred.is_empty() {
        jump(writer);
        writer.state.timeline = writer.txn.timeline().0;
        writer.state.urls.clear();
        writer.state.store(writer.txn)?;
    }
    Ok(())
}

pub(super) fn run(writer: &mut Writer<'_, '_>, clock: &mut LeaseClock, step: ImportStep) -> Result<(), LayerError> {
    writer.txn.may_take_long()?;
    let is_running = writer.state.importing == Some(step.id);
    match step.step.ok_or_else(|| LayerError::refused("the step of the import is empty"))? {
        Step::Begin(_) if is_running => Ok(()),
        Step::Begin(_) => begin(writer, step.id),
        Step::Finish(_) if writer.state.imported == Some(step.id) => Ok(()),
        _ if !is_running => Err(Refusal::OTHER_IMPORT.into()),
        Step::Leases(all) => {
            all.leases.iter().try_for_each(|one| leases::store(writer, clock, one.id, one.ttl_seconds).map(drop))
        }
        Step::Versions(all) => all.versions.into_iter().try_for_each(|version| replay(writer, version)),
        // The host stores them.
        Step::Accounts(_) => Ok(()),
        Step::Finish(last) => finish(writer, clock, last),
    }
}

fn begin(writer: &mut Writer<'_, '_>, id: u64) -> Result<(), LayerError> {
    let has_leases = writer.txn.tree_info(LEASES)?.is_some_and(|tree| tree.entries > 0);
    if writer.state.importing.is_none() && (writer.state.revision > 1 || has_leases) {
        return Err(Refusal::IN_USE.into());
    }
    for tree in [KEYS, LOG, MARKS, LEASES, LEASED] {
        writer.txn.drop_tree(tree)?;
    }
    let State { format, timeline, urls, .. } = std::mem::take(writer.state);
    *writer.state = State { format, timeline, urls, revision: 1, importing: Some(id), ..State::default() };
    writer.state.store(writer.txn)
}

/// Skips a version that is there already, because its step was sent again.
fn replay(writer: &mut Writer<'_, '_>, Version { sub, deleted, kv }: Version) -> Result<(), LayerError> {
    let pair = kv.unwrap_or_default();
    let at = Position { revision: pair.mod_revision, sub };
    if pair.key.is_empty() || !key_fits(&pair.key) || !(1..MAX_REVISION).contains(&at.revision) {
        let (bytes, revision) = (pair.key.len(), at.revision);
        return Err(LayerError::refused(format!(
            "a key of {bytes} bytes at revision {revision} cannot be imported: a key has 1 to 2,032 bytes; delete it in \
             etcd, compact, and take a new snapshot"
        )));
    }
    if let Some(mut log) = Trees::cursor(&**writer.txn, LOG)?
        && log.last()?
        && at <= Position::decode(log.key())?
    {
        return Ok(());
    }
    let previous = writer.view().stored(&pair.key)?;
    let new = Record { value: pair.value, created: pair.create_revision, at, version: pair.version, lease: pair.lease };
    writer.state.revision = at.revision;
    writer.record(&Change { at, key: pair.key, new: (!deleted).then_some(new), previous })
}

fn finish(writer: &mut Writer<'_, '_>, clock: &mut LeaseClock, last: Finish) -> Result<(), LayerError> {
    writer.state.revision = writer.state.revision.max(last.revision.min(MAX_REVISION));
    writer.state.compacted = Some(last.compacted.min(writer.state.revision)).filter(|compacted| *compacted > 0);
    if !last.keep_revision {
        jump(writer);
    }
    // No client could renew them so far.
    clock.restart(writer.txn.now(), []);
    writer.state.timeline = writer.txn.timeline().0;
    writer.state.imported = writer.state.importing.take();
    writer.state.store(writer.txn)
}
