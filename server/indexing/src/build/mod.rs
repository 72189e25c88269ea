//! One step of a build. Other writers wait for it, so it takes only milliseconds.
//!
//! A step that takes the database beyond its quota fails the build, and gives up its pages. A build
//! that waited for space instead would keep the database full, and all writers out.
//!
//! | file | job |
//! | --- | --- |
//! | `sorted` | the steps of a build in sorted runs, and why they are right |
//! | `log` | the changes to the documents of a run |
//! | `run` | a run in the leader's memory |
//! | `scan` | reads the next documents |

mod log;
mod run;
mod scan;
mod sorted;

use calamus_proto::v1::index_status::State as Stage;
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn};

pub use self::run::NodeBudget;
pub use self::sorted::Runs;
use crate::{Build, Index, Kind};

pub fn step<K: Kind>(
    txn: &mut LayerTxn<'_>,
    mut index: Index<K>,
    runs: &mut Runs,
) -> Result<(), LayerError> {
    txn.may_take_long()?;
    if index.is_stale(txn.state())? {
        index = index.start_again(txn)?;
    }
    if index.stored.stage() != Stage::Building {
        return Ok(());
    }
    match add_next(txn, &mut index, runs) {
        Err(LayerError::Refused(error))
            if matches!(
                error.reason,
                reason::DUPLICATE | reason::BAD_DOCUMENT | reason::QUOTA_EXCEEDED
            ) =>
        {
            index.retire_trees(txn)?;
            index.stored.run = None;
            index.stored.set_stage(Stage::Failed);
            index.stored.failure = error.message;
        }
        other => other?,
    }
    if index.stored.is_successor && index.stored.stage() == Stage::Ready {
        return index.succeed(txn);
    }
    index.save(txn)
}

fn add_next<K: Kind>(
    txn: &mut LayerTxn<'_>,
    index: &mut Index<K>,
    runs: &mut Runs,
) -> Result<(), LayerError> {
    let is_ready = match K::BUILD {
        Build::Sorted(sorting) => runs.step(txn, index, &sorting)?,
        Build::InKeyOrder(add_all) => {
            let start = index.stored.cursor.clone();
            let scanned = scan::next_documents(txn, index, &start)?;
            add_all(txn, index, &scanned.documents)?;
            scanned.is_last
        }
    };
    check_quota(txn, index)?;
    if is_ready {
        index.stored.set_stage(Stage::Ready);
        index.stored.cursor.clear();
        index.stored.lost_runs = 0;
    }
    Ok(())
}

fn check_quota<K: Kind>(txn: &LayerTxn<'_>, index: &Index<K>) -> Result<(), LayerError> {
    if txn.check_quota(0).is_ok() {
        return Ok(());
    }
    let status = index.status(txn.state())?;
    let text = format!(
        "{index} exceeds the database's quota, with {} bytes for {} of {} keys; delete data, or raise \
         the quota with `calamus database set NAME --max-mib N`",
        status.bytes, status.built_keys, status.tree_keys
    );
    Err(LayerError::invalid(reason::QUOTA_EXCEEDED, text))
}
