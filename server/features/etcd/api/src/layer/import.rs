//! The steps of an import.
//!
//! The cluster must have no keys and no leases, but it may have had some. Their history is dropped,
//! and the import ends above their revisions.

use calamus_proto::etcd::importpb::import_step::Step;
use calamus_proto::etcd::importpb::{Finish, ImportStep, Version};
use calamus_replication::layer::{LayerError, LeaseTimes};

use super::jump::{jump, measure_distance};
use super::leases;
use super::writer::Writer;
use crate::error::Refusal;
use crate::store::layout::key_fits;
use crate::store::log::position_of;
use crate::store::{Change, KEYS, LEASED, LEASES, LOG, MARKS, Position, Record, State, Trees};

/// Leaves space for any number of jumps.
pub(crate) const MAX_REVISION: i64 = 1 << 62;

pub(super) fn run(
    writer: &mut Writer<'_, '_>,
    clock: &mut LeaseTimes,
    step: ImportStep,
) -> Result<(), LayerError> {
    writer.txn.may_take_long()?;
    let is_running = writer.state.importing == Some(step.id);
    let Some(work) = step.step else {
        return Err(LayerError::refused("the step of the import is empty"));
    };
    match work {
        Step::Begin(_) if is_running => Ok(()),
        Step::Begin(_) | Step::Finish(_) if writer.state.imported == Some(step.id) => Ok(()),
        Step::Begin(_) => begin(writer, step.id),
        _ if !is_running => Err(Refusal::OTHER_IMPORT.into()),
        Step::Leases(all) => {
            for lease in &all.leases {
                leases::store(writer, clock, lease.id, lease.ttl_seconds)?;
            }
            Ok(())
        }
        Step::Versions(all) => {
            for version in all.versions {
                replay(writer, version)?;
            }
            Ok(())
        }
        // The host stores them.
        Step::Accounts(_) => Ok(()),
        Step::Finish(last) => finish(writer, clock, last),
    }
}

fn begin(writer: &mut Writer<'_, '_>, id: u64) -> Result<(), LayerError> {
    let mut handed_out = writer.state.handed_out;
    if writer.state.importing.is_none() {
        for tree in [KEYS, LEASES] {
            let info = writer.txn.tree_info(tree)?;
            if info.is_some_and(|info| info.entries > 0) {
                return Err(Refusal::IN_USE.into());
            }
        }
        // Revision 1 is the empty store, in every cluster.
        handed_out = if writer.state.revision > 1 {
            writer.state.revision
        } else {
            0
        };
    }
    for tree in [KEYS, LOG, MARKS, LEASES, LEASED] {
        writer.txn.drop_tree(tree)?;
    }
    let State {
        format,
        timeline,
        urls,
        ahead_of_clock,
        ..
    } = std::mem::take(writer.state);
    let importing = Some(id);
    *writer.state = State {
        format,
        timeline,
        urls,
        ahead_of_clock,
        handed_out,
        revision: 1,
        importing,
        ..State::default()
    };
    writer.state.store(writer.txn)
}

/// Skips a version that is there already, because its step was sent again.
fn replay(
    writer: &mut Writer<'_, '_>,
    Version { sub, deleted, kv }: Version,
) -> Result<(), LayerError> {
    let pair = kv.unwrap_or_default();
    let at = Position {
        revision: pair.mod_revision,
        sub,
    };
    if pair.key.is_empty() || !key_fits(&pair.key) || !(1..MAX_REVISION).contains(&at.revision) {
        let bytes = pair.key.len();
        let revision = at.revision;
        return Err(LayerError::refused(format!(
            "a key of {bytes} bytes at revision {revision} cannot be imported: a key has 1 to \
             2,032 bytes; delete it in etcd, compact, and take a new snapshot"
        )));
    }
    // The next put adds one to it.
    if pair.version >= MAX_REVISION {
        return Err(LayerError::refused(format!(
            "a key with the version {} cannot be imported, because etcd never counts so far; \
             take a new snapshot",
            pair.version
        )));
    }
    if let Some(mut log) = Trees::cursor(&**writer.txn, LOG)?
        && log.last()?
        && at <= position_of(log.key())?
    {
        return Ok(());
    }
    let previous = writer.view().stored(&pair.key)?;
    let new = Record {
        value: pair.value,
        created: pair.create_revision,
        at,
        version: pair.version,
        lease: pair.lease,
    };
    writer.state.revision = at.revision;
    writer.record(&Change {
        at,
        key: pair.key,
        new: (!deleted).then_some(new),
        previous,
    })
}

fn finish(
    writer: &mut Writer<'_, '_>,
    clock: &mut LeaseTimes,
    last: Finish,
) -> Result<(), LayerError> {
    let timeline = writer.txn.timeline().0;
    let wall_micros = writer.txn.wall_micros();
    let state = &mut *writer.state;
    let handed_out = std::mem::take(&mut state.handed_out);
    state.revision = state.revision.max(last.revision.min(MAX_REVISION));
    let mut compacted = last.compacted.min(state.revision);
    if handed_out > 0 {
        // Those revisions must not be read with another meaning. A watcher that resumes right after
        // them would miss the older keys of the import, so that revision is compacted too.
        compacted = compacted.max(handed_out + 2);
    }
    state.compacted = if compacted > 0 { Some(compacted) } else { None };
    state.unbroken_from = compacted;
    // A backup of an unfinished import knows nothing of what the cluster served after that import.
    let was_restored = state.timeline != timeline;
    if !last.keep_revision || was_restored || state.revision < compacted {
        state.revision = state.revision.max(handed_out);
        jump(state, wall_micros);
    }
    measure_distance(state, wall_micros);
    state.timeline = timeline;
    state.imported = state.importing.take();
    // No client could renew them so far.
    clock.restart_all(writer.txn)?;
    writer.state.store(writer.txn)
}
