//! Sorts several windows as one, through temporary files.
//!
//! A window of random keys touches every leaf of the tree, so each window costs more than the one
//! before. Merged windows touch each leaf once. A full window is written to an unnamed file in key
//! order, as a *run*. The merge cuts all runs into *pieces*: small windows with adjacent keys.
//! Documents with the same key keep their order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::num::NonZeroU64;

use bytes::Bytes;
use calamus_commands::input::TextOffset;

use super::batch::Document;
use super::window::Window;

/// The most runs in one merge. With windows of 128 MiB, their files take at most 2 GiB.
const MAX_RUNS: usize = 16;
const BUFFER_BYTES: usize = 256 << 10;
/// A merge holds one document of each run in memory, so a window with a larger one ends it.
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;

/// A document and its place in the input. Ordered by key, then by place.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Placed {
    key: Bytes,
    place: u64,
    line: u64,
    value: Bytes,
    lifetime_ms: Option<NonZeroU64>,
}

type Run = Box<dyn Iterator<Item = io::Result<Placed>> + Send>;

/// The windows that will be merged.
#[derive(Default)]
pub(super) struct Runs {
    runs: Vec<Run>,
    documents: u64,
}

impl Runs {
    /// Whether merging could speed this window up: most of its keys differ, and they are not in
    /// order.
    pub fn would_help(window: &Window) -> bool {
        if window
            .documents
            .iter()
            .any(|one| one.bytes() > MAX_DOCUMENT_BYTES)
        {
            return false;
        }
        let mut keys: Vec<&[u8]> = window.documents.iter().map(|one| &one.key[..]).collect();
        let descents = keys.windows(2).filter(|pair| pair[0] > pair[1]).count();
        keys.sort_unstable();
        keys.dedup();
        descents > window.documents.len() / 8 && keys.len() > window.documents.len() / 2
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Adds a window. With `more`, tries to move it to a file, and returns whether there is space
    /// for another window. Without temporary space the window stays in memory, which only makes the
    /// merge smaller.
    pub fn add(&mut self, window: Window, more: bool) -> bool {
        let placed = |(document, place): (Document, u64)| Placed {
            key: document.key,
            place,
            line: document.line,
            value: document.value,
            lifetime_ms: document.lifetime_ms,
        };
        let mut sorted: Vec<Placed> = window
            .documents
            .into_iter()
            .zip(self.documents..)
            .map(placed)
            .collect();
        sorted.sort_unstable();
        self.documents += sorted.len() as u64;
        let file = if more && self.runs.len() + 1 < MAX_RUNS {
            write(&sorted).ok()
        } else {
            None
        };
        let spilled = file.is_some();
        self.runs.push(match file {
            Some(mut file) => Box::new((0..sorted.len()).map(move |_| read(&mut file))),
            None => Box::new(sorted.into_iter().map(Ok)),
        });
        spilled
    }

    /// Merges the runs, which hold the input from `start` to `end`.
    pub fn merge(self, start: TextOffset, end: TextOffset) -> io::Result<Merge> {
        let mut merge = Merge {
            runs: self.runs,
            heads: BinaryHeap::new(),
            start,
            end,
        };
        for run in 0..merge.runs.len() {
            merge.advance(run)?;
        }
        Ok(merge)
    }
}

fn write(documents: &[Placed]) -> io::Result<BufReader<File>> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, tempfile::tempfile()?);
    for document in documents {
        let key_bytes = document.key.len() as u64;
        let value_bytes = document.value.len() as u64;
        let lifetime_ms = document.lifetime_ms.map_or(0, NonZeroU64::get);
        let header = [
            document.place,
            document.line,
            lifetime_ms,
            key_bytes,
            value_bytes,
        ];
        out.write_all(header.map(u64::to_le_bytes).as_flattened())?;
        out.write_all(&document.key)?;
        out.write_all(&document.value)?;
    }
    let mut file = out.into_inner()?;
    file.rewind()?;
    Ok(BufReader::with_capacity(BUFFER_BYTES, file))
}

fn read(file: &mut impl Read) -> io::Result<Placed> {
    let mut header = [[0; 8]; 5];
    file.read_exact(header.as_flattened_mut())?;
    let [place, line, lifetime_ms, key_bytes, value_bytes] = header.map(u64::from_le_bytes);
    let mut both = vec![0; (key_bytes + value_bytes) as usize];
    file.read_exact(&mut both)?;
    let mut value = Bytes::from(both);
    Ok(Placed {
        key: value.split_to(key_bytes as usize),
        place,
        line,
        value,
        lifetime_ms: NonZeroU64::new(lifetime_ms),
    })
}

/// The documents of all runs, in key order.
pub(super) struct Merge {
    runs: Vec<Run>,
    /// The next document of each run.
    heads: BinaryHeap<Reverse<(Placed, usize)>>,
    start: TextOffset,
    end: TextOffset,
}

impl Merge {
    fn advance(&mut self, run: usize) -> io::Result<()> {
        if let Some(head) = self.runs[run].next() {
            self.heads.push(Reverse((head?, run)));
        }
        Ok(())
    }

    /// The next piece of about `bytes`, in the order of the input. Only the last piece moves the
    /// position.
    pub fn next_piece(&mut self, bytes: usize) -> io::Result<Option<Window>> {
        let mut taken = Vec::new();
        let mut size = 0;
        while size < bytes
            && let Some(Reverse((head, run))) = self.heads.pop()
        {
            self.advance(run)?;
            size += size_of::<Placed>() + head.key.len() + head.value.len();
            taken.push(head);
        }
        taken.sort_unstable_by_key(|one| one.place);
        let mut piece = Window::after(self.start);
        if self.heads.is_empty() {
            piece.end = self.end;
        }
        for placed in taken {
            piece.push(Document {
                key: placed.key,
                value: placed.value,
                lifetime_ms: placed.lifetime_ms,
                line: placed.line,
                earlier_line: None,
            });
        }
        Ok((!piece.documents.is_empty()).then_some(piece))
    }
}
