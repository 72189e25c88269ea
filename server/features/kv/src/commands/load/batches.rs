//! Groups the documents of the input into batches.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use calamus_commands::input::{InputError, TextOffset};
use calamus_engine::tree::btree::TreeKind;

use super::batch::{Batch, Document, Limits};
use super::keys::{Keys, LastSeen};
use super::reader::Reader;
use super::spill::{Merge, Runs};
use super::window::{self, Window};

/// Produces the batches of an input.
pub(super) struct Batches {
    reader: Reader,
    limits: Limits,
    keys: Keys,
    number: u64,
    /// A document that did not fit into the previous batch, and the point after it.
    kept: Option<(Document, TextOffset)>,
    ended: bool,
    /// An earlier run loaded the documents up to this offset. They are skipped, but their keys are
    /// recorded.
    loaded: u64,
    /// The end of the last batch.
    end: TextOffset,
    /// The offset from which documents are sorted, and the memory for that in bytes.
    sorting: Option<(u64, u64)>,
    /// The last key, as long as all keys ascend. Until then, the input needs no sorting.
    ascending: Option<Bytes>,
    /// The rest of the current window.
    sorted: VecDeque<Batch>,
    /// The merge that yields the next windows.
    merge: Option<Merge>,
    /// The error that ended the input. It is reported after all earlier documents.
    failure: Option<InputError>,
}

impl Batches {
    pub fn new(reader: Reader, limits: Limits, keys: Keys, loaded: u64) -> Batches {
        assert!(
            limits.documents > 0,
            "a batch must hold at least one document"
        );
        Batches {
            reader,
            limits,
            keys,
            number: 0,
            kept: None,
            ended: false,
            loaded,
            end: TextOffset::default(),
            sorting: None,
            ascending: Some(Bytes::new()),
            sorted: VecDeque::new(),
            merge: None,
            failure: None,
        }
    }

    /// Sets whether a large input is sorted: see [`window`].
    pub fn sorting(self, wanted: bool) -> Batches {
        Batches {
            sorting: wanted.then_some((window::UNSORTED_BYTES, window::MEMORY_BYTES)),
            ..self
        }
    }

    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    fn document(&mut self) -> Result<Option<(Document, TextOffset)>, InputError> {
        if let Some(kept) = self.kept.take() {
            return Ok(Some(kept));
        }
        let Some((document, place)) = self.reader.next()? else {
            return Ok(None);
        };
        self.ascending = match &self.ascending {
            Some(last) if *last < document.key => Some(document.key.clone()),
            _ => None,
        };
        Ok(Some((document, place)))
    }

    /// Returns the next batch, or `None` at the end. After an error, the caller must stop.
    pub fn next_batch(&mut self) -> Result<Option<Batch>, InputError> {
        let next = match self.sorting {
            Some((from, memory)) if self.end.offset >= from && self.ascending.is_none() => {
                self.next_sorted(memory)?
            }
            _ => self.next_in_file()?,
        };
        let Some(mut batch) = next else {
            return Ok(None);
        };
        batch.number = self.number;
        // In a multi-value tree no value replaces another, so equal keys need no order.
        if self.reader.kind() != TreeKind::Multi {
            self.note_keys(&mut batch);
        }
        self.number = batch.number + 1;
        self.end = batch.end;
        Ok(Some(batch))
    }

    /// Records the keys of a batch, and makes it wait for the earlier batches that share one.
    fn note_keys(&mut self, batch: &mut Batch) {
        for document in &mut batch.documents {
            let here = LastSeen {
                line: document.line,
                batch: batch.number,
            };
            if let Some(earlier) = self.keys.note(&document.key, here) {
                document.earlier_line = Some(earlier.line);
                // Within a batch, the puts already run in order.
                if earlier.batch != batch.number {
                    batch.after = batch.after.max(earlier.batch + 1);
                }
            }
        }
    }

    /// The next batch of the current window. Starts a new window of `memory` bytes if necessary.
    fn next_sorted(&mut self, memory: u64) -> Result<Option<Batch>, InputError> {
        if self.sorted.is_empty() {
            let window = self.next_window(memory).map_err(|error| InputError::Io {
                line: self.end.lines + 1,
                error: io::Error::new(
                    error.kind(),
                    format!("a temporary file of the sort: {error}"),
                ),
            })?;
            self.sorted = window.into_batches(self.limits).into();
        }
        if let Some(batch) = self.sorted.pop_front() {
            return Ok(Some(batch));
        }
        match self.failure.take() {
            Some(error) => Err(error),
            None => Ok(None),
        }
    }

    /// The next piece of the merge, or else the next window of the input. It is empty at the end.
    fn next_window(&mut self, memory: u64) -> io::Result<Window> {
        loop {
            if let Some(merge) = &mut self.merge
                && let Some(piece) = merge.next_piece(memory as usize / 16)?
            {
                return Ok(piece);
            }
            self.merge = None;
            let mut runs = Runs::default();
            let mut end = self.end;
            loop {
                let window = self.read_window(end, memory);
                let more = window.memory_bytes() >= memory && Runs::would_help(&window);
                if !more && runs.is_empty() {
                    return Ok(window);
                }
                end = window.end;
                let has_space = runs.add(window, more);
                if !has_space {
                    break;
                }
            }
            self.merge = Some(runs.merge(self.end, end)?);
        }
    }

    fn read_window(&mut self, start: TextOffset, memory: u64) -> Window {
        let mut window = Window::after(start);
        while window.memory_bytes() < memory && window.is_worth_sorting() && self.failure.is_none()
        {
            match self.next_in_file() {
                Ok(Some(batch)) => window.add(batch),
                Ok(None) => break,
                Err(error) => self.failure = Some(error),
            }
        }
        window
    }

    /// The next consecutive documents.
    fn next_in_file(&mut self) -> Result<Option<Batch>, InputError> {
        let mut batch = Batch::default();
        while !self.ended && batch.documents.len() < self.limits.documents {
            // Send a partial batch when a pipe goes idle.
            if !batch.documents.is_empty() && self.reader.is_idle() {
                break;
            }
            let Some((document, place)) = self.document()? else {
                self.ended = true;
                break;
            };
            if place.offset <= self.loaded {
                self.keys.note_loaded(&document.key, document.line);
                continue;
            }
            if !batch.documents.is_empty() && !batch.has_space(&document, self.limits) {
                self.kept = Some((document, place));
                break;
            }
            batch.end = place;
            batch.push(document);
        }
        Ok((!batch.documents.is_empty()).then_some(batch))
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use tokio::sync::watch;

    use super::*;
    use crate::commands::load::reader::Reading;
    use calamus_commands::input::{Buffer, InputSource};

    fn open(text: &[u8], documents: usize, bytes: usize) -> Batches {
        let source = InputSource::new("in".to_owned(), "load");
        let reading = Reading {
            key: Some("id"),
            ..Reading::default()
        };
        let reader =
            Reader::open(Buffer::of(text), &source, reading, TextOffset::default()).unwrap();
        let keys = Keys::new(watch::channel(0).1);
        Batches::new(reader, Limits { documents, bytes }, keys, 0)
    }

    fn cut(text: &[u8], documents: usize, bytes: usize) -> Vec<Batch> {
        let mut batches = open(text, documents, bytes);
        std::iter::from_fn(|| batches.next_batch().unwrap()).collect()
    }

    /// Loads 12,050 lines with 3,001 keys and a bad line. Returns how often the position moved
    /// after the unsorted start.
    fn sort_and_check(memory: u64) -> usize {
        let text: String = (0..12_050)
            .map(|line| format!("{{\"id\":{}}}\n", line * 7_919 % 3_001))
            .collect();
        let mut batches = open(format!("{text}bad\n").as_bytes(), 100, 1 << 20);
        batches.sorting = Some((2_000, memory));
        let mut lines = Vec::new();
        let mut seen = std::collections::HashMap::new();
        let mut ends = Vec::new();
        while let Ok(batch) = batches.next_batch() {
            let batch = batch.expect("the bad line is reported");
            for document in batch.documents {
                assert_eq!(
                    document.value,
                    format!("{{\"id\":{}}}", (document.line - 1) * 7_919 % 3_001)
                );
                if let Some((line, number)) =
                    seen.insert(document.key, (document.line, batch.number))
                {
                    assert!(
                        line < document.line && (number == batch.number || number < batch.after)
                    );
                }
                lines.push(document.line);
            }
            let end = batch.end.lines;
            assert_eq!(
                lines.iter().filter(|line| **line <= end).count() as u64,
                end,
                "the position skips no line"
            );
            ends.push(end);
        }
        assert!(lines[..200].is_sorted() && !lines.is_sorted());
        lines.sort_unstable();
        assert_eq!(
            (lines, ends.last()),
            ((1..=12_000).collect(), Some(&12_000))
        );
        ends.dedup();
        ends.len() - 2
    }

    #[test]
    fn sorting_keeps_the_order_of_each_key_and_loads_all_before_a_bad_batch() {
        assert_eq!(
            sort_and_check(1_200 << 10),
            2,
            "windows with many equal keys are not merged"
        );
        assert_eq!(sort_and_check(256 << 10), 1, "eight windows are merged");
        assert_eq!(
            sort_and_check(64 << 10),
            2,
            "a merge takes at most 16 of the 30 windows"
        );
    }

    #[test]
    fn lifetimes_stay_with_their_keys_through_the_sort() {
        let keys = (1..3_001).map(|line| line * 7_919 % 3_001);
        let entry = |key| format!("{{\"key\":\"{key}\",\"value\":\"\",\"lifetime_ms\":{key}}}\n");
        let text = Buffer::of(keys.map(entry).collect::<String>().as_bytes());
        let source = InputSource::new("in".to_owned(), "load");
        let mut batches = open(b"", 100, 1 << 20);
        batches.reader =
            Reader::open(text, &source, Reading::default(), TextOffset::default()).unwrap();
        batches.sorting = Some((1, 64 << 10));
        let all = std::iter::from_fn(|| batches.next_batch().unwrap());
        let documents = all.flat_map(|batch| batch.documents);
        let has_its_own = |one: &Document| one.key == one.lifetime_ms.unwrap().to_string();
        assert_eq!(documents.filter(has_its_own).count(), 3_000);
    }

    #[test]
    fn a_batch_takes_fewer_keys_if_they_expire() {
        let capacity = |lifetime_ms| {
            let document = || Document {
                key: Bytes::from_static(&[7; 2048]),
                lifetime_ms,
                ..Document::default()
            };
            let mut batch = Batch::default();
            while batch.has_space(&document(), Limits::new(2_000, 8)) {
                batch.push(document());
            }
            batch.documents.len()
        };
        assert_eq!(capacity(None), 2_000);
        // Each takes about 15 KB of a frame's 16 MiB.
        assert!(capacity(NonZeroU64::new(1)) < 500);
    }

    #[test]
    fn ascending_keys_are_sent_as_they_are_read() {
        let mut batches = open(b"id\n1\n2\n3\n4\n5\n0\n7\n6\n", 2, 1 << 20);
        batches.sorting = Some((1, 1 << 20));
        let scattered =
            std::iter::from_fn(|| batches.next_batch().unwrap()).map(|batch| batch.is_scattered);
        assert_eq!(scattered.collect::<Vec<_>>(), [false, false, false, true]);
    }

    #[test]
    fn a_sorted_batch_does_not_claim_a_whole_range_of_lines() {
        let mut batches = open(&b"{\"id\":1}\n".repeat(4), 2, 1 << 20);
        batches.sorting = Some((1, 1 << 20));
        let mut next = || batches.next_batch().unwrap().unwrap().lines();
        assert_eq!(
            [next(), next()],
            [
                "lines 1 to 2",
                "2 of the documents in lines 3 to 4 (sent in key order)"
            ]
        );
    }

    #[test]
    fn batches_are_cut_by_count_and_by_size_and_every_byte_is_accounted_for() {
        let text = b"{\"id\":\"a\"}\n\n{\"id\":2}\r\n{\"id\":\"c\", \"x\":[1]}\n \n{\"id\":\"d\"}";
        let batches = cut(text, 3, 1 << 20);
        let keys = |batch: &Batch| {
            batch
                .documents
                .iter()
                .map(|one| one.key.clone())
                .collect::<Vec<Bytes>>()
        };
        assert_eq!(
            batches.iter().map(keys).collect::<Vec<_>>(),
            [vec!["a", "2", "c"], vec!["d"]]
        );
        assert_eq!(batches[0].documents[1].value, "{\"id\":2}");
        let places: Vec<_> = batches
            .iter()
            .map(|batch| (batch.number, batch.end.offset, batch.end.lines))
            .collect();
        assert_eq!(places, [(0, 42, 4), (1, text.len() as u64, 5)]);

        let line = b"{\"id\":\"a\"}\n";
        let batches = cut(&line.repeat(7), 100, 25);
        assert_eq!(
            batches
                .iter()
                .map(|batch| batch.documents.len())
                .collect::<Vec<_>>(),
            [2, 2, 2, 1]
        );
        assert_eq!(
            batches
                .iter()
                .map(|batch| batch.end.offset)
                .collect::<Vec<_>>(),
            [22, 44, 66, 77]
        );
        assert_eq!(
            batches.iter().map(|batch| batch.after).collect::<Vec<_>>(),
            [0, 1, 2, 3],
            "each has the same key"
        );
        assert_eq!(
            cut(&line.repeat(2), 100, 1).len(),
            2,
            "a document larger than the limit gets its own batch"
        );
    }
}
