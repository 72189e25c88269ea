//! Cuts the documents of a file into batches, streaming: one batch is held, never the file.

use bytes::Bytes;

use super::Stopped;
use super::document::Form;
use super::keys::{Keys, Last};
use crate::cli::data::input::{BadText, Documents, Place, Source};

/// When a batch is full.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub documents: usize,
    /// Keys and values together. A single document may be larger.
    pub bytes: usize,
}

impl Limits {
    /// At most half of the largest value: a frame of 4 MiB is as good as a larger one, and a transaction stays far from its
    /// limit. With many clients less, so that what is under way takes some 256 MiB of memory at most.
    pub fn new(documents: u32, clients: u32) -> Limits {
        let bytes = ((128 << 20) / clients as usize).min(4 << 20);
        Limits { documents: documents as usize, bytes }
    }
}

/// What is put.
#[derive(Debug)]
pub(super) struct Document {
    pub key: Bytes,
    pub value: Bytes,
    pub line: u64,
    /// The line of the document before it that has the same key, if that is known.
    pub earlier_line: Option<u64>,
}

/// Consecutive documents of the file.
#[derive(Debug)]
pub(super) struct Batch {
    /// Counts from 0 in this run.
    pub number: u64,
    /// All batches below this number are to be acknowledged before it is sent: one of them has a key of this one.
    pub after: u64,
    /// Where the text is left after it.
    pub end: Place,
    pub documents: Vec<Document>,
    pub bytes: u64,
}

/// The batches of a text.
pub(super) struct Batches {
    documents: Documents,
    source: Source,
    form: Form,
    limits: Limits,
    keys: Keys,
    number: u64,
    /// The document that did not fit into the batch before, and the place after it.
    kept: Option<(Document, Place)>,
    ended: bool,
    /// Documents that end by this byte are loaded already.
    loaded: u64,
}

impl Batches {
    pub fn new(documents: Documents, source: Source, form: Form, limits: Limits, keys: Keys) -> Batches {
        assert!(limits.documents > 0, "a batch of no documents never ends");
        Batches { documents, source, form, limits, keys, number: 0, kept: None, ended: false, loaded: 0 }
    }

    /// The same without the documents that end by this byte. Only their keys are noted.
    pub fn after(self, loaded: u64) -> Batches {
        Batches { loaded, ..self }
    }

    /// Whether there was nothing but blanks.
    pub fn is_empty(&self) -> bool {
        self.documents.is_empty
    }

    fn document(&mut self) -> Result<Option<(Document, Place)>, Stopped> {
        if let Some(kept) = self.kept.take() {
            return Ok(Some(kept));
        }
        let Some(found) = self.documents.next(self.form.field())? else { return Ok(None) };
        let line = found.line;
        let place = self.documents.place();
        let unfit = |(what, next): (String, String)| {
            // The advice is for one document.
            let next = if place.in_array { next.replace("jq -c '", "jq -c '.[] | ") } else { next };
            Stopped::Line { line, what, next: self.source.way(&next) }
        };
        let (key, value) = self.form.entry(found).map_err(unfit)?;
        Ok(Some((Document { key, value, line, earlier_line: None }, place)))
    }
}

impl From<BadText> for Stopped {
    fn from(bad: BadText) -> Stopped {
        match bad {
            BadText::Line { line, what, next } => Stopped::Line { line, what, next },
            BadText::Io { line, error } => Stopped::Read { line, error },
        }
    }
}

impl Iterator for Batches {
    type Item = Result<Batch, Stopped>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let mut batch = Batch { number: self.number, after: 0, end: Place::default(), documents: Vec::new(), bytes: 0 };
        while batch.documents.len() < self.limits.documents {
            // What came by a pipe is loaded when nothing follows for now.
            if !batch.documents.is_empty() && self.documents.waits() {
                break;
            }
            let (mut document, place) = match self.document() {
                Ok(Some(next)) => next,
                Ok(None) => {
                    self.ended = true;
                    break;
                }
                Err(stopped) => {
                    self.ended = true;
                    return Some(Err(stopped));
                }
            };
            if place.offset <= self.loaded {
                self.keys.note_loaded(&document.key, document.line);
                continue;
            }
            let size = (document.key.len() + document.value.len()) as u64;
            if !batch.documents.is_empty() && batch.bytes + size > self.limits.bytes as u64 {
                self.kept = Some((document, place));
                break;
            }
            let here = Last { line: document.line, batch: batch.number };
            if let Some(earlier) = self.keys.note(&document.key, here) {
                document.earlier_line = Some(earlier.line);
                // Within a batch, documents are put in their order.
                if earlier.batch != batch.number {
                    batch.after = batch.after.max(earlier.batch + 1);
                }
            }
            batch.end = place;
            batch.bytes += size;
            batch.documents.push(document);
        }
        if batch.documents.is_empty() {
            return None;
        }
        self.number += 1;
        Some(Ok(batch))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use tokio::sync::watch;

    use super::*;
    use crate::cli::data::input::Text;

    fn cut(text: &[u8], documents: usize, bytes: usize) -> Vec<Batch> {
        let source = Source::new("in".to_owned(), "load");
        let text = Text::Whole(Box::new(Cursor::new(text.to_owned())));
        let documents_in = Documents::new(text, source.clone(), Place::default(), 1 << 20);
        let form = Form::Documents { key: "id".to_owned() };
        let keys = Keys::new(watch::channel(0).1);
        Batches::new(documents_in, source, form, Limits { documents, bytes }, keys).map(Result::unwrap).collect()
    }

    #[test]
    fn batches_are_cut_by_count_and_by_size_and_every_byte_is_accounted_for() {
        let text = b"{\"id\":\"a\"}\n\n{\"id\":2}\r\n{\"id\":\"c\", \"x\":[1]}\n \n{\"id\":\"d\"}";
        let batches = cut(text, 3, 1 << 20);
        let keys = |batch: &Batch| batch.documents.iter().map(|one| one.key.clone()).collect::<Vec<Bytes>>();
        assert_eq!(batches.iter().map(keys).collect::<Vec<_>>(), [vec!["a", "2", "c"], vec!["d"]]);
        assert_eq!(batches[0].documents[1].value, "{\"id\":2}");
        let places: Vec<_> = batches.iter().map(|batch| (batch.number, batch.end.offset, batch.end.lines)).collect();
        assert_eq!(places, [(0, 42, 4), (1, text.len() as u64, 5)]);

        let line = b"{\"id\":\"a\"}\n";
        let batches = cut(&line.repeat(7), 100, 25);
        assert_eq!(batches.iter().map(|batch| batch.documents.len()).collect::<Vec<_>>(), [2, 2, 2, 1]);
        assert_eq!(batches.iter().map(|batch| batch.end.offset).collect::<Vec<_>>(), [22, 44, 66, 77]);
        assert_eq!(batches.iter().map(|batch| batch.after).collect::<Vec<_>>(), [0, 1, 2, 3], "each has the same key");
        assert_eq!(cut(&line.repeat(2), 100, 1).len(), 2, "a document larger than the limit goes alone");
    }
}
