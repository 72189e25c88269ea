//! Compares an index with its tree, for `calamus check`.
//!
//! The tree is sorted by key, and the postings by term. So each side adds up a hash of every occurrence
//! of a term, and only the sums are compared. The memory does not grow with the index.

use std::hash::{DefaultHasher, Hash, Hasher};

use calamus_engine::ReadTxn;
use calamus_replication::layer::{LayerError, State};
use calamus_replication::leader::execute::text::key_text;

use crate::document::{Document, stride};
use crate::kind::TextIndex;
use crate::store::live::Live;
use crate::store::reader::Reader;
use crate::store::{
    self, Agenda, KEYS, NUMBERS, Numbered, PostingSegment, Record, TAIL, Totals, chunk, tail,
};

#[derive(Default, PartialEq, Eq)]
struct Digest {
    occurrences: u64,
    sum: u64,
}

impl Digest {
    fn add(&mut self, term: &[u8], number: u64, length: u64, position: u64) {
        let mut hasher = DefaultHasher::new();
        (term, [number, length, position]).hash(&mut hasher);
        self.sum = self.sum.wrapping_add(hasher.finish());
        self.occurrences += 1;
    }

    fn add_document(&mut self, index: &TextIndex, number: u64, document: &Document) {
        let length = document.length();
        for (term, position) in document.terms(stride(&index.definition)) {
            self.add(term, number, length, position);
        }
    }
}

/// What the tree and the index must agree on.
#[derive(Default)]
struct Summary {
    digest: Digest,
    words: u64,
    tail_bytes: u64,
    /// The documents of each segment, and then those of the tail.
    documents: Vec<u64>,
}

pub fn faults(state: &ReadTxn, index: &TextIndex) -> Result<Vec<String>, LayerError> {
    let segments = PostingSegment::all(state, index)?;
    let mut faults = Vec::new();
    let wanted = summarise_tree(state, index, &segments, &mut faults)?;
    let found = summarise_index(state, index, &segments)?;

    let present: u64 = wanted.documents.iter().sum();
    let stored = store::count(state, index, KEYS)?.max(store::count(state, index, NUMBERS)?);
    if stored > present {
        faults.push(format!("surplus documents: {}", stored - present));
    }
    if found.digest != wanted.digest {
        faults.push(format!(
            "its {} occurrences of terms differ from the {} of the documents",
            found.digest.occurrences, wanted.digest.occurrences
        ));
    }
    if found.documents != wanted.documents
        || found.words != wanted.words
        || found.tail_bytes != wanted.tail_bytes
    {
        faults.push("its counts of documents, words or bytes are wrong".to_owned());
    }
    let last_id = Agenda::load(state, index)?.last_segment_id;
    if segments.iter().any(|segment| segment.id > last_id) {
        faults.push("it would give the id of a segment again".to_owned());
    }
    Ok(faults)
}

/// Leaves out the documents that the index does not know, and reports them.
fn summarise_tree(
    state: &ReadTxn,
    index: &TextIndex,
    segments: &[PostingSegment],
    faults: &mut Vec<String>,
) -> Result<Summary, LayerError> {
    let mut summary = Summary {
        documents: vec![0; segments.len() + 1],
        ..Summary::default()
    };
    let last_number = Totals::load(state, index)?.last_number;
    let mut live = Live::new(state, index);
    let mut missing = 0_u64;
    let mut first_missing = None;
    index.visit_documents(state, |key, document| {
        let Numbered { number, length } = Numbered::find(state, index, key)?.unwrap_or_default();
        let key_of_number = state.value(&index.part(NUMBERS), &number.to_be_bytes())?;
        let place = segments.partition_point(|segment| segment.last_number < number);
        let is_folded = place < segments.len();
        let is_known = key_of_number.as_deref() == Some(key)
            && number <= last_number
            && length == document.length()
            && live.contains(number)? == is_folded;
        if !is_known {
            missing += 1;
            first_missing.get_or_insert_with(|| key_text(key));
            return Ok(());
        }
        summary.digest.add_document(index, number, &document);
        summary.words += length;
        summary.documents[place] += 1;
        if !is_folded {
            summary.tail_bytes += tail::size(document.0.len());
        }
        Ok(())
    })?;
    if let Some(key) = first_missing {
        faults.push(format!(
            "missing documents: {missing}, the first for the key {key}"
        ));
    }
    Ok(summary)
}

fn summarise_index(
    state: &ReadTxn,
    index: &TextIndex,
    segments: &[PostingSegment],
) -> Result<Summary, LayerError> {
    let totals = Totals::load(state, index)?;
    let mut summary = Summary {
        words: totals.words,
        tail_bytes: totals.tail_bytes,
        ..Summary::default()
    };
    for segment in segments {
        add_segment(state, index, segment, &mut summary.digest)?;
        summary.documents.push(segment.live);
    }
    let mut tail = store::cursor(state, index, TAIL)?;
    while tail.next()? {
        let number = store::number_in(tail.key())?;
        summary
            .digest
            .add_document(index, number, &Document(tail.value().to_vec()?));
    }
    summary.documents.push(store::count(state, index, TAIL)?);
    Ok(summary)
}

/// Also checks what a search relies on to skip postings: their order, their counts and their keys.
fn add_segment(
    state: &ReadTxn,
    index: &TextIndex,
    segment: &PostingSegment,
    digest: &mut Digest,
) -> Result<(), LayerError> {
    let mut reader = Reader::stored(state, index, segment)?;
    let mut live = Live::new(state, index);
    let mut last_key = Vec::new();
    while let Some(mut block) = reader.next_block()? {
        let is_in_order = last_key < chunk::key(block.term(), block.number);
        let mut count = 0;
        let mut at_posting = true;
        while at_posting {
            if segment.dead == 0 || live.contains(block.number)? {
                for position in block.positions() {
                    digest.add(block.term(), block.number, block.length, position);
                }
            }
            count += 1;
            at_posting = block.advance()?;
        }
        last_key = chunk::key(block.term(), block.number);
        let fits_key = block.continues_after.is_none() || last_key == reader.chunk_key();
        if !is_in_order || !fits_key || count != block.count() {
            return Err(chunk::malformed());
        }
    }
    Ok(())
}
