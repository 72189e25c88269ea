//! Copies a scan to the output, and scans again if it breaks.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use calamus_client::{Client, Entry, Position, ReadAs, ReadError};
use calamus_engine::tree::btree::TreeKind;
use futures::TryStreamExt;
use indicatif::{HumanBytes, ProgressBar};

use super::attached::Attached;
use super::left_out::LeftOut;
use super::output::Output;
use super::position::{Mark, Progress};
use super::resume::scan_rest;
use super::source::{Clock, Source};

/// The output is written in pieces of about this size. A mark follows each, at the end of its last
/// key.
const PIECE_BYTES: usize = 1 << 20;
/// How often the position is saved during the dump. It is also saved after the first piece, and
/// after a failure.
const SAVE_EVERY: Duration = Duration::from_secs(1);
/// How many broken scans a dump to a file replaces.
pub(super) const MAX_RESCANS: u32 = 5;

/// Why a dump ended early.
#[derive(Debug)]
pub(super) enum DumpError {
    /// No scan could be started.
    Refused(ReadError),
    /// The scan broke off.
    Broken(ReadError),
    /// The format cannot hold this entry.
    Unfit {
        key: Bytes,
        why: &'static str,
    },
    Output(io::Error),
    PositionFile(io::Error),
}

/// A running dump.
pub(super) struct Dump<'a> {
    pub client: &'a Client,
    pub read: ReadAs,
    pub output: Output,
    pub progress: Progress,
    pub position_file: Option<&'a Path>,
    pub bar: ProgressBar,
}

/// A complete dump.
#[derive(Debug)]
pub(super) struct Dumped {
    /// The end of the output.
    pub end: Mark,
    /// The number of entries that an earlier run wrote, and that were kept.
    pub kept: u64,
    pub rescans: u32,
    pub attached: Attached,
    pub left_out: Vec<LeftOut>,
}

impl Dump<'_> {
    /// Writes all entries, and completes the output.
    pub async fn run(&mut self) -> Result<Dumped, DumpError> {
        // Verify before the scan starts, so that its snapshot is not held meanwhile.
        let valid = self
            .output
            .verify(&self.progress.marks)
            .map_err(DumpError::Output)?;
        self.progress.marks.truncate(valid);
        let mut kept = u64::MAX;
        let mut rescans = 0;
        loop {
            let source = scan_rest(self.client, self.read, &mut self.progress)
                .await
                .map_err(DumpError::Refused)?;
            self.output
                .rewind(&self.progress.marks)
                .map_err(DumpError::Output)?;
            let start = self.progress.marks.last().cloned().unwrap_or_default();
            kept = kept.min(start.entries);
            let tree = &self.progress.job.tree;
            let (attached, left_out) =
                Attached::find(self.client, self.read, tree, source.facts).await;
            match self.copy(source, &attached, start).await {
                Err(DumpError::Broken(_)) if self.output.is_file() && rescans < MAX_RESCANS => {
                    rescans += 1
                }
                copied => {
                    let end = copied?;
                    self.output.complete().map_err(DumpError::Output)?;
                    return Ok(Dumped {
                        end,
                        kept,
                        rescans,
                        attached,
                        left_out,
                    });
                }
            }
        }
    }

    /// Writes the entries after `at`, and the end of the format. Returns the end of the output.
    async fn copy(
        &mut self,
        mut source: Source,
        attached: &Attached,
        mut at: Mark,
    ) -> Result<Mark, DumpError> {
        let format = self.progress.job.output;
        let kind = source.kind;
        let mut clock = Clock::new(self.client, &self.progress.job.tree, self.read);
        let mut piece = Vec::with_capacity(2 * PIECE_BYTES);
        let mut saved = None;
        // The key of the last entry in `piece`. It is kept only while a mark waits for the end of
        // that key's values.
        let mut unmarked_key: Option<Bytes> = None;
        if at.offset == 0 {
            format.begin(
                &mut piece,
                &self.progress.job.tree,
                kind,
                source.has_lifetimes(),
            );
        }
        if kind == TreeKind::Multi {
            // The tree's size counts its keys, and the bar counts values.
            self.bar.unset_length();
        }
        self.bar.set_position(at.entries);
        while let Some((entry, mut lifetime_ms)) =
            source.entries.try_next().await.map_err(DumpError::Broken)?
        {
            // The scan starts with the last key that is already written.
            if entry.key == at.key {
                continue;
            }
            if let Some(millis) = &mut lifetime_ms {
                *millis = clock.correct(&entry, *millis).await;
            }
            let Entry { key, value, .. } = entry;
            if let Some(ended_key) = unmarked_key.take_if(|unmarked| *unmarked != key) {
                self.write(&mut piece, &mut at)?;
                self.mark(&ended_key, &mut at, &mut saved)?;
            }
            if let Err(why) = format.entry(&mut piece, &key, &value, lifetime_ms) {
                return Err(DumpError::Unfit { key, why });
            }
            at.entries += 1;
            at.lifetimes += u64::from(lifetime_ms.is_some());
            at.bytes += (key.len() + value.len()) as u64;
            if piece.len() >= PIECE_BYTES {
                self.write(&mut piece, &mut at)?;
                if kind == TreeKind::Multi {
                    unmarked_key = Some(key);
                } else {
                    self.mark(&key, &mut at, &mut saved)?;
                }
            }
        }
        let snapshot = Position {
            timeline: self.progress.timeline,
            ..Position::after_txn(self.progress.txn_id)
        };
        format.end(&mut piece, at.entries, &snapshot, attached);
        self.write(&mut piece, &mut at)?;
        Ok(at)
    }

    /// Empties `piece` into the output, and moves `at` to its end.
    fn write(&mut self, piece: &mut Vec<u8>, at: &mut Mark) -> Result<(), DumpError> {
        (at.offset, at.hash) = self.output.write(piece).map_err(DumpError::Output)?;
        piece.clear();
        self.bar.set_position(at.entries);
        self.bar.set_message(HumanBytes(at.offset).to_string());
        Ok(())
    }

    /// Records that the output has all of `key`. `saved` is when the position file was last
    /// written.
    fn mark(
        &mut self,
        key: &[u8],
        at: &mut Mark,
        saved: &mut Option<Instant>,
    ) -> Result<(), DumpError> {
        at.key = key.to_vec();
        self.progress.add(at.clone());
        if saved.is_none_or(|saved| saved.elapsed() >= SAVE_EVERY) {
            self.save().map_err(DumpError::PositionFile)?;
            *saved = Some(Instant::now());
        }
        Ok(())
    }

    /// Writes the position file, if there is one.
    pub fn save(&self) -> io::Result<()> {
        match self.position_file {
            Some(path) => self.progress.save(path),
            None => Ok(()),
        }
    }
}
