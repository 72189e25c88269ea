//! One step of a build. Other writers wait for it, so it takes only milliseconds.
//!
//! A step that takes the database beyond its quota fails the build, and gives up its pages. A build
//! that waited for room instead would keep the database full, and all writers out.

use calamus_proto::v1::index_status::State as Stage;
use calamus_replication::error::reason;
use calamus_replication::layer::{LayerError, LayerTxn};

use crate::{Definition, Index, Kind, json};

/// A step reads at most so many bytes of values, unless its first value has more.
const STEP_BYTES: usize = 1 << 20;
/// It also ends once their JSON has taken so many [steps](crate::Work) to parse.
const PARSING_STEPS: u64 = 400_000;
/// If a record may have less than this, as on a small disk, the steps shrink with it.
const ROOMY_RECORD_BYTES: usize = 8 << 20;

pub fn step<K: Kind>(txn: &mut LayerTxn<'_>, mut index: Index<K>) -> Result<(), LayerError> {
    txn.may_take_long()?;
    if index.is_stale(txn.state())? {
        index = index.start_again(txn)?;
    }
    if index.stored.stage() != Stage::Building {
        return Ok(());
    }
    match add_next(txn, &mut index) {
        Err(LayerError::Refused(error))
            if matches!(
                error.reason,
                reason::DUPLICATE | reason::BAD_DOCUMENT | reason::QUOTA_EXCEEDED
            ) =>
        {
            index.retire_trees(txn)?;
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

fn add_next<K: Kind>(txn: &mut LayerTxn<'_>, index: &mut Index<K>) -> Result<(), LayerError> {
    let shrink = ROOMY_RECORD_BYTES.div_ceil(txn.record_limit());
    let mut documents = Vec::new();
    let mut next_key = None;
    if let Some(mut cursor) = txn.cursor(index.definition.tree())? {
        let mut weight = 0;
        let mut bytes = 0;
        let mut steps = 0;
        let mut at_entry = cursor.seek(&index.stored.cursor)?;
        while at_entry {
            let key = cursor.key().to_vec();
            if weight * shrink >= K::STEP_WEIGHT
                || bytes * shrink >= STEP_BYTES
                || steps >= PARSING_STEPS
            {
                next_key = Some(key);
                break;
            }
            let value = cursor.value().to_vec()?;
            bytes += key.len() + value.len();
            steps += json::steps(&value, index.definition.paths());
            index.stored.built_keys += 1;
            if let Some(document) = index.document(&key, &value)? {
                weight += K::weight(&document).max(1);
                documents.push((key, document));
            } else {
                weight += 1;
                index.stored.skipped += 1;
            }
            at_entry = cursor.next()?;
        }
    }

    K::add_all(txn, index, documents)?;
    check_quota(txn, index)?;
    if next_key.is_none() {
        index.stored.set_stage(Stage::Ready);
    }
    index.stored.cursor = next_key.unwrap_or_default();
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
