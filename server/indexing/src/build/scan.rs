//! Reads the documents of one step, and moves the cursor past them.

use calamus_engine::limits::tuned;
use calamus_replication::layer::{LayerError, LayerTxn};

use crate::{Definition, Index, Kind, json};

/// A step reads at most so many bytes of values, unless its first value has more.
const STEP_BYTES: usize = 1 << 20;
/// It also ends once their JSON has taken so many [steps](crate::Work) to parse.
const PARSING_STEPS: u64 = 400_000;
/// If a record may have less than this, as on a small disk, the steps shrink with it.
const LARGE_RECORD_BYTES: usize = 8 << 20;

pub struct Scanned<K: Kind> {
    /// Each with its key.
    pub documents: Vec<(Vec<u8>, K::Document)>,
    /// Where the next scan starts.
    pub end: Vec<u8>,
    /// The tree has no further key now.
    pub is_last: bool,
}

/// `start` is the cursor, or an earlier key if a lost run is repeated.
pub fn next_documents<K: Kind>(
    txn: &LayerTxn<'_>,
    index: &mut Index<K>,
    start: &[u8],
) -> Result<Scanned<K>, LayerError> {
    let shrink = LARGE_RECORD_BYTES.div_ceil(txn.record_limit());
    let mut documents = Vec::new();
    let mut end = start.to_vec();
    let mut at_entry = false;
    if let Some(mut cursor) = txn.cursor(index.definition.tree())? {
        let mut weight = 0;
        let mut bytes = 0;
        let mut steps = 0;
        at_entry = cursor.seek(start)?;
        while at_entry {
            let key = cursor.key();
            key.clone_into(&mut end);
            if weight * shrink >= K::STEP_WEIGHT
                || documents.len() >= tuned("index.step_documents", K::STEP_WEIGHT)
                || bytes * shrink >= STEP_BYTES
                || steps >= PARSING_STEPS
            {
                break;
            }
            // The least key after this one.
            end.push(0);

            let value = cursor.value().to_vec()?;
            bytes += key.len() + value.len();
            steps += json::steps(&value, index.definition.paths());
            index.stored.built_keys += 1;
            if let Some(document) = index.document(key, &value)? {
                weight += K::weight(&document).max(1);
                documents.push((key.to_vec(), document));
            } else {
                weight += 1;
                // A covered key is counted already.
                if !index.covers(key) {
                    index.stored.skipped += 1;
                }
            }
            at_entry = cursor.next()?;
        }
    }

    let is_last = !at_entry;
    if end > index.stored.cursor {
        index.stored.cursor.clone_from(&end);
    } else if is_last {
        end.clone_from(&index.stored.cursor);
    }
    Ok(Scanned {
        documents,
        end,
        is_last,
    })
}
