//! Damages journal segments by changing, moving and removing bytes. Also forges blocks, headers and
//! groups with valid checksums and chain values.
//!
//! For any input, scanning terminates, and the read-only scan agrees with the scan that opens the
//! journal. A journal that opens accepts a frame and keeps it. Without forgery, every frame read
//! was once written, and a database that opens is in one of its earlier states.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use arbitrary::Arbitrary;
use bytes::Bytes;
use calamus_disk::error::StorageError;
use calamus_disk::ids::{JournalPosition, LogId, LogIndex, Term};
use calamus_disk::{CrashChoice, Disk, SimDisk};
use calamus_engine::Database;
use calamus_engine::journal::format::{
    GROUP_BLOCK_BYTES, GroupBlock, GroupKind, SegmentHeader, chain_low,
};
use calamus_engine::journal::{
    CHAIN_START, Frame, FrameHeader, FrameKind, Journal, LogEnd, Payload, frames,
};
use calamus_engine::offline::check_directory;

use super::sound::{
    DIRECTORY, SEGMENT_BYTES, Sound, journal_path, options, read_file, shared, write_file,
};

const UNIT_BYTES: usize = GROUP_BLOCK_BYTES;
/// The longest payload of a forged frame, in bytes.
const MAX_FORGED_BYTES: usize = 20_000;

/// The fuzzer's input.
#[derive(Arbitrary, Debug)]
pub struct Input {
    edits: Vec<Edit>,
}

/// A change to a segment. Indexes wrap around.
#[derive(Arbitrary, Debug)]
enum Edit {
    Bytes {
        segment: u8,
        at: u16,
        bytes: Vec<u8>,
    },
    /// Flips bits near the start of a block or a frame.
    Near {
        place: u8,
        at: u8,
        flip: u8,
    },
    Move {
        from: (u8, u16),
        to: (u8, u16),
        units: u8,
    },
    Zero {
        at: (u8, u16),
        units: u8,
    },
    Length {
        segment: u8,
        bytes: u32,
    },
    Remove {
        segment: u8,
    },
    Swap {
        one: u8,
        other: u8,
    },
    Header(ForgedHeader),
    Block(ForgedBlock),
    Group {
        block: ForgedBlock,
        frames: Vec<ForgedFrame>,
    },
}

impl Edit {
    fn is_forged(&self) -> bool {
        matches!(self, Self::Header(_) | Self::Block(_) | Self::Group { .. })
    }
}

/// Offsets to add to the fields of a segment header.
#[derive(Arbitrary, Debug)]
struct ForgedHeader {
    segment: u8,
    number: i8,
    segment_bytes: i64,
    first_group: i8,
    epoch: i8,
    start: Option<(i8, i64, u8)>,
}

/// A copy of an existing block, optionally moved, with offsets added to its fields.
#[derive(Arbitrary, Debug)]
struct ForgedBlock {
    like: u8,
    at: Option<(u8, u16)>,
    kind: Option<u8>,
    number: i64,
    epoch: i64,
    attested: i32,
    units: i16,
    first_index: i8,
    frames: i8,
    chain: Option<u32>,
}

/// A frame with a valid chain value.
#[derive(Arbitrary, Debug)]
struct ForgedFrame {
    kind: u8,
    term: i8,
    index: i8,
    commit: Option<u64>,
    /// Copies the payload of an existing frame and changes one byte. With `None`, the payload has
    /// length `bytes`.
    like: Option<(u8, u16, u8)>,
    bytes: u16,
}

/// The undamaged journal.
struct Segments {
    names: Vec<PathBuf>,
    bytes: Vec<Vec<u8>>,
    frames: Vec<Frame>,
    /// The segment and the offset of each block and each frame.
    blocks: Vec<(usize, usize)>,
    frame_places: Vec<(usize, usize)>,
}

impl Segments {
    fn sound() -> &'static Self {
        static SEGMENTS: OnceLock<Segments> = OnceLock::new();
        SEGMENTS.get_or_init(|| {
            let disk = Sound::get().disk();
            let names = disk.list_dir(&journal_path()).expect("the power is on");
            let names: Vec<PathBuf> = names
                .iter()
                .filter(|name| name.ends_with(".seg"))
                .map(|name| journal_path().join(name))
                .collect();
            let bytes: Vec<Vec<u8>> = names.iter().map(|name| read_file(&disk, name)).collect();
            let mut blocks = Vec::new();
            let mut frame_places = Vec::new();
            for (segment, content) in bytes.iter().enumerate() {
                for (unit, part) in content.chunks(UNIT_BYTES).enumerate() {
                    let offset = unit * UNIT_BYTES;
                    if GroupBlock::decode(part, position(segment, offset)).is_some() {
                        blocks.push((segment, offset));
                    }
                    if FrameHeader::parse(&content[offset..]).is_ok() {
                        frame_places.push((segment, offset));
                    }
                }
            }
            let frames = frames(shared(&disk), &journal_path())
                .expect("undamaged")
                .map(|found| found.expect("undamaged").0);
            Self {
                frames: frames.collect(),
                names,
                bytes,
                blocks,
                frame_places,
            }
        })
    }
}

/// Segments count from 1.
fn position(segment: usize, offset: usize) -> JournalPosition {
    JournalPosition((segment as u64 + 1) * SEGMENT_BYTES + offset as u64)
}

/// The edited segments; `None` for a removed one.
struct Changed {
    sound: &'static Segments,
    bytes: Vec<Option<Vec<u8>>>,
}

impl Changed {
    fn put(&mut self, segment: usize, at: usize, bytes: &[u8]) {
        let Some(content) = &mut self.bytes[segment] else {
            return;
        };
        let length = content.len().saturating_sub(at).min(bytes.len());
        if length > 0 {
            content[at..at + length].copy_from_slice(&bytes[..length]);
        }
    }

    fn place(&self, (segment, unit): (u8, u16)) -> (usize, usize) {
        (
            usize::from(segment) % self.bytes.len(),
            usize::from(unit) % (SEGMENT_BYTES as usize / UNIT_BYTES) * UNIT_BYTES,
        )
    }

    fn apply(&mut self, edit: &Edit) {
        let segments = self.bytes.len();
        match edit {
            Edit::Bytes { segment, at, bytes } => self.put(
                usize::from(*segment) % segments,
                *at as usize % SEGMENT_BYTES as usize,
                bytes,
            ),
            Edit::Near { place, at, flip } => {
                let places = self.sound.blocks.iter().chain(&self.sound.frame_places);
                let all = self.sound.blocks.len() + self.sound.frame_places.len();
                let (segment, offset) = *places.cycle().nth(usize::from(*place) % all).unwrap();
                let at = offset + usize::from(*at);
                if let Some(byte) = self.bytes[segment]
                    .as_mut()
                    .and_then(|content| content.get_mut(at))
                {
                    *byte ^= flip;
                }
            }
            Edit::Move { from, to, units } => {
                let (from, offset) = self.place(*from);
                let to = self.place(*to);
                let length = usize::from(*units) * UNIT_BYTES;
                let content = self.bytes[from]
                    .as_deref()
                    .and_then(|content| content.get(offset..))
                    .unwrap_or_default();
                let moved = content[..length.min(content.len())].to_vec();
                self.put(to.0, to.1, &moved);
            }
            Edit::Zero { at, units } => {
                let (segment, offset) = self.place(*at);
                self.put(segment, offset, &vec![0; usize::from(*units) * UNIT_BYTES]);
            }
            Edit::Length { segment, bytes } => {
                if let Some(content) = &mut self.bytes[usize::from(*segment) % segments] {
                    content.resize(*bytes as usize % (2 * SEGMENT_BYTES as usize), 0);
                }
            }
            Edit::Remove { segment } => self.bytes[usize::from(*segment) % segments] = None,
            Edit::Swap { one, other } => self
                .bytes
                .swap(usize::from(*one) % segments, usize::from(*other) % segments),
            Edit::Header(forged) => self.forge_header(forged),
            Edit::Block(forged) => {
                let (segment, offset, block) = self.forged_block(forged);
                self.put(segment, offset, &block.encode());
            }
            Edit::Group { block, frames } => self.forge_group(block, frames),
        }
    }

    fn forge_header(&mut self, forged: &ForgedHeader) {
        let segment = usize::from(forged.segment) % self.bytes.len();
        let Ok(mut header) = SegmentHeader::decode(&self.sound.bytes[segment]) else {
            return;
        };
        header.number = header.number.wrapping_add_signed(forged.number.into());
        header.segment_bytes = header
            .segment_bytes
            .wrapping_add_signed(forged.segment_bytes);
        header.first_group = header
            .first_group
            .wrapping_add_signed(forged.first_group.into());
        header.epoch = header.epoch.wrapping_add_signed(forged.epoch.into());
        if let Some((term, index, frame)) = forged.start {
            let frame = &self.sound.frames[usize::from(frame) % self.sound.frames.len()];
            header.start = LogEnd {
                previous: Some(moved(frame.log_id(), term, index)),
                chain: frame.chain(),
            };
        }
        self.put(segment, 0, &header.encode()[..]);
    }

    fn forged_block(&self, forged: &ForgedBlock) -> (usize, usize, GroupBlock) {
        let like = self.sound.blocks[usize::from(forged.like) % self.sound.blocks.len()];
        let (segment, offset) = forged.at.map_or(like, |at| self.place(at));
        let old = GroupBlock::decode(
            &self.sound.bytes[like.0][like.1..],
            position(like.0, like.1),
        )
        .expect("a valid block");
        let units = (old.end.0 - old.position.0) / UNIT_BYTES as u64;
        let units = units.saturating_add_signed(forged.units.into());
        let here = position(segment, offset);
        let block = GroupBlock {
            kind: match forged.kind.map(|kind| kind % 3) {
                Some(0) => GroupKind::Append,
                Some(1) => GroupKind::Cut,
                Some(_) => GroupKind::Attest,
                None => old.kind,
            },
            number: old.number.wrapping_add_signed(forged.number),
            epoch: old.epoch.wrapping_add_signed(forged.epoch),
            attested: JournalPosition(old.attested.0.wrapping_add_signed(forged.attested.into())),
            position: here,
            end: JournalPosition(here.0 + units * UNIT_BYTES as u64),
            first_index: LogIndex(
                old.first_index
                    .0
                    .wrapping_add_signed(forged.first_index.into()),
            ),
            frames: old.frames.wrapping_add_signed(forged.frames.into()),
            chain_low: forged.chain.unwrap_or(old.chain_low),
        };
        (segment, offset, block)
    }

    /// Writes a group that is valid except for the requested changes.
    fn forge_group(&mut self, forged: &ForgedBlock, frames: &[ForgedFrame]) {
        let (segment, offset, mut block) = self.forged_block(forged);
        let known = &self.sound.frames;
        let before = block
            .first_index
            .0
            .checked_sub(1)
            .and_then(|index| known.get(usize::try_from(index).ok()?));
        let mut chain = before.map_or(CHAIN_START, Frame::chain);
        let mut last = before.map(Frame::log_id);
        let mut bytes = Vec::new();
        for forged in frames {
            let payload = match forged.like {
                Some((frame, at, flip)) => {
                    let mut payload = known[usize::from(frame) % known.len()]
                        .payload()
                        .bytes()
                        .to_vec();
                    let at = usize::from(at) % payload.len().max(1);
                    payload
                        .iter_mut()
                        .skip(at)
                        .take(1)
                        .for_each(|byte| *byte ^= flip);
                    payload
                }
                None => vec![7; usize::from(forged.bytes) % MAX_FORGED_BYTES],
            };
            let kind = [FrameKind::Record, FrameKind::Membership, FrameKind::Blank]
                [usize::from(forged.kind) % 3];
            let next = LogId {
                term: last.map_or(Term(1), |last| last.term),
                index: last.map_or(LogIndex(0), after),
            };
            let log_id = moved(next, forged.term, forged.index.into());
            let commit = forged.commit.map(|commit| LogIndex(commit >> 1));
            let frame = Frame::encode(
                kind,
                log_id,
                commit,
                chain,
                Payload::new(Bytes::from(payload)),
            );
            (chain, last) = (frame.chain(), Some(log_id));
            bytes.extend_from_slice(frame.header());
            bytes.extend_from_slice(frame.payload().bytes());
            bytes.resize(bytes.len().next_multiple_of(UNIT_BYTES), 0);
        }
        block.kind = GroupKind::Append;
        block.frames = (frames.len() as u32).wrapping_add_signed(forged.frames.into());
        let units =
            (1 + (bytes.len() / UNIT_BYTES) as u64).saturating_add_signed(forged.units.into());
        block.end = JournalPosition(block.position.0 + units * UNIT_BYTES as u64);
        block.chain_low = forged.chain.unwrap_or(chain_low(chain));
        self.put(segment, offset, &block.encode());
        self.put(segment, offset + UNIT_BYTES, &bytes);
    }
}

fn after(log_id: LogId) -> LogIndex {
    LogIndex(log_id.index.0.wrapping_add(1))
}

fn moved(log_id: LogId, term: i8, index: i64) -> LogId {
    LogId {
        term: Term(log_id.term.0.wrapping_add_signed(term.into())),
        index: LogIndex(log_id.index.0.wrapping_add_signed(index)),
    }
}

/// Runs an input.
pub fn run(input: &Input) {
    let sound = Segments::sound();
    let mut changed = Changed {
        sound,
        bytes: sound.bytes.iter().cloned().map(Some).collect(),
    };
    input.edits.iter().for_each(|edit| changed.apply(edit));
    let disk = Sound::get().disk();
    for (name, (before, after)) in sound
        .names
        .iter()
        .zip(sound.bytes.iter().zip(&changed.bytes))
    {
        match after {
            Some(after) if after == before => {}
            Some(after) => write_file(&disk, name, after),
            None => disk.remove_file(name).unwrap(),
        }
    }
    let forged = input.edits.iter().any(Edit::is_forged);
    open_journal(&disk.crash(CrashChoice::KeepAll), forged);
    open_database(&disk, forged);
}

/// Returns all frames, and whether damage ended the scan. `None` if the scan cannot start.
fn scan_frames(disk: &SimDisk) -> Option<(Vec<Frame>, bool)> {
    let mut found = Vec::new();
    for frame in frames(shared(disk), &journal_path()).ok()? {
        match frame {
            Ok((frame, _)) => found.push(frame),
            Err(StorageError::Corrupted { .. } | StorageError::UnknownFormat { .. }) => {
                return Some((found, true));
            }
            Err(error) => panic!("not reported as damage: {error}"),
        }
    }
    Some((found, false))
}

fn read_all(journal: &Journal) -> Vec<Frame> {
    let mut next = journal.first_kept().next_index();
    let mut found: Vec<Frame> = Vec::new();
    loop {
        let more = journal
            .read(next, LogIndex(u64::MAX), 100_000)
            .expect("it was verified");
        let Some(last) = more.last() else {
            return found;
        };
        next = last.log_id().index.next();
        found.extend(more);
    }
}

fn open_journal(disk: &SimDisk, forged: bool) {
    let scanned = scan_frames(disk);
    let opened = Journal::open(shared(disk), &journal_path(), options().journal);
    let Some((found, damaged)) = scanned else {
        assert!(
            opened.is_err(),
            "a journal opens although it cannot be scanned"
        );
        return;
    };
    let Ok((journal, scan)) = opened else { return };
    assert_eq!(
        (scan.frames, scan.damage.is_some()),
        (found.len() as u64, damaged),
        "two walks differ"
    );
    assert!(read_all(&journal) == found, "two walks differ");
    if !forged {
        for frame in &found {
            let written = &Segments::sound().frames;
            assert!(
                written.contains(frame),
                "frame {} was never written",
                frame.log_id()
            );
        }
    }
    if damaged {
        return;
    }
    let term = scan.last.previous.map_or(1, |last| last.term.0);
    let log_id = LogId::new(term, scan.last.next_index().0);
    let payload = Payload::new(Bytes::from_static(b"one more"));
    let frame = Frame::encode(FrameKind::Blank, log_id, None, scan.last.chain, payload);
    let appended = journal.append(
        vec![frame.clone()],
        Box::new(|done| assert!(done.is_ok(), "the disk is sound")),
    );
    appended.expect("the journal is open");
    drop(journal);
    let (journal, scan) =
        Journal::open(shared(disk), &journal_path(), options().journal).expect("it opened before");
    assert_eq!(
        (scan.damage, scan.last.previous),
        (None, Some(log_id)),
        "the appended frame survives"
    );
    assert!(read_all(&journal).last() == Some(&frame));
}

fn open_database(disk: &SimDisk, forged: bool) {
    let Ok(database) = Database::open_with(shared(disk), Path::new(DIRECTORY), options()) else {
        return;
    };
    let applied = database.engine().applied();
    if !forged {
        let index = applied.log_id.expect("the log is not empty").index;
        let known = Sound::get().digests.get(usize::try_from(index.0).unwrap());
        assert_eq!(
            known,
            Some(&applied.digest),
            "the database never had this state"
        );
    }
    let written = database.write(|batch| batch.put("small", b"key", b"value").map(drop));
    let checkpoint = database.engine().checkpoint();
    drop(database);
    if forged && (written.is_err() || checkpoint.is_err()) {
        return;
    }
    assert!(
        written.is_ok() && checkpoint.is_ok(),
        "{written:?}, {checkpoint:?}"
    );
    let report = check_directory(&shared(disk), Path::new(DIRECTORY), &mut |_| ())
        .expect("it was open a moment ago");
    assert!(report.is_clean(), "{report:?}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_undamaged_journal_passes() {
        let sound = Segments::sound();
        assert!(
            sound.names.len() >= 3 && sound.blocks.len() > sound.names.len(),
            "several segments, with groups"
        );
        assert_eq!(sound.frames.len(), Sound::get().digests.len());
        run(&Input { edits: Vec::new() });
    }

    /// Forged groups must pass the scan, or the fuzzer would never reach the code after it.
    #[test]
    fn a_forged_group_is_read() {
        let sound = Segments::sound();
        let mut changed = Changed {
            sound,
            bytes: sound.bytes.iter().cloned().map(Some).collect(),
        };
        let last_append = sound.blocks.iter().rposition(|(segment, offset)| {
            let block = GroupBlock::decode(
                &sound.bytes[*segment][*offset..],
                position(*segment, *offset),
            )
            .unwrap();
            block.kind == GroupKind::Append
        });
        let block = ForgedBlock {
            like: last_append.unwrap() as u8,
            at: None,
            kind: None,
            number: 0,
            epoch: 0,
            attested: 0,
            units: 0,
            first_index: 0,
            frames: 0,
            chain: None,
        };
        let frame = ForgedFrame {
            kind: 1,
            term: 0,
            index: 0,
            commit: Some(8),
            like: None,
            bytes: 300,
        };
        let (segment, offset) = sound.blocks[last_append.unwrap()];
        changed.bytes[segment].as_mut().unwrap()[offset..].fill(0);
        changed.forge_group(&block, &[frame]);
        let disk = Sound::get().disk();
        for (name, bytes) in sound.names.iter().zip(&changed.bytes) {
            write_file(&disk, name, bytes.as_ref().unwrap());
        }
        let (found, damaged) = scan_frames(&disk).unwrap();
        assert!(!damaged && found.last().unwrap().kind() == FrameKind::Membership);
        open_journal(&disk.crash(CrashChoice::KeepAll), true);
        open_database(&disk, true);
    }
}
