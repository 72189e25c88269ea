//! Adds and removes documents, in the transactions that change their keys.
//!
//! Neither touches any postings. A put appends its document to the tail, under a number that is never
//! used again. A delete takes it from the tail, or else clears its bit. So a delete adds no entry,
//! and can pass however far the upkeep is behind.

use calamus_replication::error::{TxnError, reason};
use calamus_replication::layer::{LayerError, LayerTxn};
use prost::Message;

use crate::document::Document;
use crate::kind::TextIndex;
use crate::store::{
    self, KEYS, NUMBERS, Numbered, PostingSegment, Record, TAIL, Totals, live, tail,
};

/// Each search reads the whole tail, so puts are refused while it is larger.
pub const MAX_TAIL_BYTES: u64 = 4 << 20;

/// Replaces the document of a key, whose value was `old`.
pub fn update(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    key: &[u8],
    old: Option<&[u8]>,
    new: Option<Document>,
) -> Result<(), LayerError> {
    let mut totals = Totals::load(txn.state(), index)?;
    let is_behind = new.is_some() && is_behind(txn, index, &totals)?;
    if let Some(value) = old
        && let Some(known) = Numbered::find(txn.state(), index, key)?
    {
        // Often only a field has changed that is not indexed.
        let has_same_length = new.as_ref().map(Document::length) == Some(known.length);
        if has_same_length && index.document(key, value)? == new {
            return Ok(());
        }
        remove(txn, index, &mut totals, &known)?;
    }
    if is_behind {
        return Err(behind(txn, index));
    }
    if let Some(document) = new {
        add(txn, index, &mut totals, key, &document)?;
    } else {
        txn.delete(&index.part(KEYS), key)?;
    }
    totals.save(txn, index)
}

/// The refusal of a request that must wait for folds. Beyond the quota, it would wait for ever.
pub fn behind(txn: &LayerTxn<'_>, index: &TextIndex) -> LayerError {
    if let Err(error) = txn.check_quota(0) {
        return error.into();
    }
    let text = format!(
        "{index} is behind with folding its new documents; nothing was changed; try again shortly"
    );
    TxnError::not_committed(reason::OVERLOADED, text).into()
}

/// Adds the documents of a build. The build pauses for the upkeep, so it is never refused.
pub fn add_all(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    documents: &[(Vec<u8>, Document)],
) -> Result<(), LayerError> {
    let mut totals = Totals::load(txn.state(), index)?;
    for (key, document) in documents {
        add(txn, index, &mut totals, key, document)?;
    }
    totals.save(txn, index)
}

/// A transaction that has added a document may add more. Otherwise a large one could never commit.
fn is_behind(txn: &LayerTxn<'_>, index: &TextIndex, totals: &Totals) -> Result<bool, LayerError> {
    if totals.tail_bytes <= MAX_TAIL_BYTES {
        return Ok(false);
    }
    let mut tail = store::cursor(txn.state(), index, TAIL)?;
    Ok(tail.last()? && tail.version() != txn.id())
}

fn add(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    totals: &mut Totals,
    key: &[u8],
    document: &Document,
) -> Result<(), LayerError> {
    let numbered = Numbered {
        number: totals.last_number + 1,
        length: document.length(),
    };
    if totals.tail_bytes == 0 {
        totals.tail_since_ms = txn.now().as_millis() as u64;
    }
    totals.last_number = numbered.number;
    totals.words += numbered.length;
    totals.tail_bytes += tail::size(document.0.len());

    let number = numbered.number.to_be_bytes();
    txn.put(&index.part(KEYS), key, &numbered.encode_to_vec())?;
    txn.put(&index.part(NUMBERS), &number, key)?;
    txn.put(&index.part(TAIL), &number, &document.0)
}

fn remove(
    txn: &mut LayerTxn<'_>,
    index: &TextIndex,
    totals: &mut Totals,
    known: &Numbered,
) -> Result<(), LayerError> {
    let number = known.number.to_be_bytes();
    totals.words = totals.words.saturating_sub(known.length);
    txn.delete(&index.part(NUMBERS), &number)?;

    if let Some(mut segment) = PostingSegment::holding(txn.state(), index, known.number)? {
        segment.live = segment.live.saturating_sub(1);
        segment.dead += 1;
        segment.save(txn, index)?;
        return live::remove(txn, index, known.number);
    }
    let tree = index.part(TAIL);
    if let Some(entry) = txn.get(&tree, &number)? {
        totals.tail_bytes = totals
            .tail_bytes
            .saturating_sub(tail::size(entry.value.len()));
    }
    txn.delete(&tree, &number)?;
    Ok(())
}
