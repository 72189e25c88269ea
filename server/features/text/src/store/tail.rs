//! The documents that are not yet folded, and how they become postings.

use std::collections::HashMap;

use calamus_engine::tree::btree::{Cursor, PageSource};
use calamus_replication::layer::LayerError;

use super::chunk::{Chunk, Writer};
use super::number_in;
use crate::document::Document;

/// The [steps](calamus_indexing::Work) to make postings: for each different term, and each occurrence.
const TERM_STEPS: u64 = 24;
const OCCURRENCE_STEPS: u64 = 3;

/// What a document with so many bytes of terms adds to the tail. An empty one counts too.
pub fn size(term_bytes: usize) -> u64 {
    const ENTRY_BYTES: u64 = 24;
    ENTRY_BYTES + term_bytes as u64
}

/// Adjacent documents of the tail.
#[derive(Default)]
pub struct Portion {
    pub numbers: Vec<u64>,
    pub documents: Vec<Document>,
    /// The sum of their [`size`].
    pub bytes: u64,
}

/// The postings of the first documents of a portion.
pub struct Inverted {
    pub chunks: Vec<Chunk>,
    /// The number of those documents.
    pub documents: usize,
    pub steps: u64,
}

struct Occurrence {
    /// Its place in the portion.
    document: usize,
    position: u64,
}

impl Portion {
    /// Reads the next documents of the tail, until they have `enough_bytes`. Returns `None` at its end.
    pub fn read(
        tail: &mut Cursor<'_, impl PageSource>,
        enough_bytes: u64,
    ) -> Result<Option<Portion>, LayerError> {
        let mut portion = Portion::default();
        while portion.bytes < enough_bytes && tail.next()? {
            portion.numbers.push(number_in(tail.key())?);
            portion.documents.push(Document(tail.value().to_vec()?));
            portion.bytes += size(tail.value().len());
        }
        Ok((portion.bytes > 0).then_some(portion))
    }

    /// Keeps only the first `count` documents.
    pub fn truncate(&mut self, count: usize) {
        self.numbers.truncate(count);
        for document in self.documents.drain(count..) {
            self.bytes -= size(document.0.len());
        }
    }

    /// The postings of the wanted terms. It stops after the document that takes it beyond `max_steps`.
    pub fn invert(
        &self,
        stride: u64,
        is_wanted: impl Fn(&[u8]) -> bool,
        max_steps: u64,
    ) -> Inverted {
        let mut documents = 0;
        let mut steps = 0;
        let mut by_term: HashMap<&[u8], Vec<Occurrence>> = HashMap::new();
        for (document, content) in self.documents.iter().enumerate() {
            let known_terms = by_term.len();
            for (term, position) in content.terms(stride) {
                if is_wanted(term) {
                    by_term
                        .entry(term)
                        .or_default()
                        .push(Occurrence { document, position });
                    steps += OCCURRENCE_STEPS;
                }
            }
            documents += 1;
            steps += (by_term.len() - known_terms) as u64 * TERM_STEPS;
            if steps > max_steps {
                break;
            }
        }
        let mut sorted = Vec::from_iter(by_term);
        sorted.sort_unstable_by_key(|(term, _)| *term);

        let lengths: Vec<u64> = self.documents.iter().map(Document::length).collect();
        let mut writer = Writer::default();
        for (term, occurrences) in sorted {
            for posting in occurrences.chunk_by(|a, b| a.document == b.document) {
                let document = posting[0].document;
                let positions = posting.iter().map(|occurrence| occurrence.position);
                writer.push(term, self.numbers[document], lengths[document], positions);
            }
        }
        Inverted {
            chunks: writer.finish(),
            documents,
            steps,
        }
    }
}
