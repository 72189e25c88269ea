//! A small file that is replaced as a whole, atomically: two slots, each of which holds the payload. `node.meta` and
//! `vote` are such files.
//!
//! ```text
//! file:   slot 0, slot 1; each of the slot size (a multiple of 4096 bytes)
//! slot:   parts of 512 bytes, a sector each; a payload takes as many as it needs, from the first on
//! part:   offset  size  field (little endian)
//!              0     4  magic "CSLT"
//!              4     2  format version (3)
//!              6     2  number of the part in the file: those of slot 1 follow those of slot 0
//!              8     8  sequence: 1 for the first payload, one more with each write; 0 in a part that was never written
//!             16     4  payload bytes, of all parts together
//!             20     4  CRC-32 of the payload, of all parts together
//!             24     4  CRC-32 of the other 508 bytes of the part
//!             28   484  that part of the payload, then zeros
//! ```
//!
//! A write goes to slot 0 and is synced, and then to slot 1 and is synced; only then it counts. So while nothing is
//! written both slots hold the newest payload. Where the payload and the one before it take one part each, as votes do,
//! both slots are written and then synced once: an election waits for that sync, on the candidate and on each voter.
//!
//! # Crash by crash
//!
//! - *While slot 0 is written.* It may be torn; slot 1 holds the payload before, which is the newest that counts.
//! - *While slot 1 is written.* It may be torn; slot 0 holds the new payload, which is durable and does not count yet.
//!   Taking it is right: it is the write that was under way.
//! - *While both are written, of one part each.* A part is a sector, and neither can be torn. Each slot holds the payload
//!   before or the new one, whole, in any of the four ways; the higher sequence is taken, which is right as above. Were a
//!   disk to tear a sector after all, and both of them, then the file would not open: nothing is forgotten then either.
//!
//! # No space
//!
//! On file systems that copy on each write, a write may find no space, with a part of a slot written. Until that payload is
//! whole in both slots, no other is written: the next write begins with it, from slot 0 on. *Crash by crash* that is the
//! write above, which takes longer: slot 0 is torn only as long as slot 1 is whole, and a part that is written again over
//! itself does not change. A sync that fails is another matter, whatever it says: nothing is written after it.
//!
//! # Torn or damaged
//!
//! A sector is written whole or not at all. So a write that a crash tore leaves parts that are sound, each by itself, and
//! not of one write; a part that is not sound is damage, and so is a slot that the disk cannot read. What a slot tells:
//!
//! | slot 0 | slot 1 | the payload |
//! | --- | --- | --- |
//! | whole | whole | the one of the higher sequence; if one sequence stands for two payloads, the file is damaged |
//! | whole | torn or damaged | that of the whole one, and the same the other way round |
//! | torn or damaged | torn or damaged | the file is damaged: it does not open |
//!
//! Why one slot is enough, where two that are written in turn would not be: a payload that counted was durable in both.
//! So a whole slot holds the newest payload that counted, or the one after it, unless that very slot lost a write; and
//! then the other one is whole, and has the higher sequence. Only two faults at once, one in each slot, go beyond that,
//! and they are told unless both slots lost the same writes. Were each payload in one slot only, a bad slot could have
//! held the newest one, and to go on from the other would be to forget what was acknowledged: a vote, so that the node
//! could vote twice in a term; a checkpoint's target, with pages written up to it; a generation, which would be removed.
//! The price is a second sync for each step of a checkpoint, where `node.meta` takes more than one part.
//!
//! # Opening
//!
//! Opening finds the newest payload, writes it over itself and syncs it, and then does the same with the other slot, which
//! mends that one. What is read may come from the page cache of a process that died before its sync, or whose sync failed,
//! which leaves pages that no later sync writes; and what is done with the payload rests on it: files are removed that an
//! older payload needs, pages are written up to a target, a vote is repeated without being saved. Until the newest is
//! durable, the other slot may hold the only payload that is: so that one comes second. Written over itself a slot
//! changes nothing on a disk that has it, and is the write that was under way on one that does not.
//!
//! A sector of a slot: see [`super`].
//!
//! All of a file of two slots, for a look at a directory that no node has open: every part of both, in use or not.
//!
//! All parts are written when the file is made, and each is written whole or not at all. So every part is sound at any
//! time, those too that no payload reaches; one that is not was changed by the disk.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use calamus_disk::error::StorageError;
use calamus_disk::{Disk, DiskFile, OpenMode};

use crate::space::patience::Shortage;

const SLOT_UNIT_BYTES: u64 = 4096;
const _: () = assert!(SLOT_UNIT_BYTES.is_multiple_of(PART_BYTES as u64));

/// A slot that is not what was written.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SlotDamage {
    /// The file.
    pub file: PathBuf,
    /// Where the slot begins in it, in bytes.
    pub offset: u64,
    /// Which slot, and what is wrong with it.
    pub what: String,
}

/// The newest payload of a file, and how the file is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Look {
    /// The payload.
    pub payload: Vec<u8>,
    /// A slot that is damaged; the other one has the payload.
    pub damage: Option<SlotDamage>,
    sequence: u64,
    /// The slot that has the payload.
    slot: u64,
}

/// An open file of two slots.
pub struct SlotFile {
    file: Arc<dyn DiskFile>,
    slot_bytes: u64,
    /// Of the newest payload.
    sequence: u64,
    payload: Vec<u8>,
    mended: Option<SlotDamage>,
    /// What could not be written whole for want of space, with its sequence: the next write begins with it.
    unfinished: Option<(u64, Vec<u8>)>,
    /// Why a write failed: the next payload would be numbered as that one was, and which of them is there is not known.
    failed: Option<StorageError>,
}

impl SlotFile {
    /// Makes the file with its first payload, durably: it gets its name only when it is whole.
    ///
    /// # Errors
    /// Those of the disk; `AlreadyExists` if a file of this name is there.
    ///
    /// # Panics
    /// When the slot size is not a multiple of 4096, or the payload does not fit.
    pub fn create(disk: &dyn Disk, path: &Path, slot_bytes: u64, first_payload: &[u8]) -> Result<Self, StorageError> {
        check_slot_size(slot_bytes);
        if disk.exists(path)? {
            let error = std::io::Error::new(std::io::ErrorKind::AlreadyExists, "it is there already");
            return Err(StorageError::io(path, 0, "create", &error));
        }
        Self::replace(disk, path, slot_bytes, first_payload)
    }

    /// As [`Self::create`], and what stands under the name is replaced, whatever it is: it is there until the new file is
    /// whole.
    ///
    /// # Errors
    /// Those of the disk.
    ///
    /// # Panics
    /// As [`Self::create`].
    pub fn replace(disk: &dyn Disk, path: &Path, slot_bytes: u64, first_payload: &[u8]) -> Result<Self, StorageError> {
        check_slot_size(slot_bytes);
        let unnamed = path.with_added_extension("new");
        if disk.exists(&unnamed)? {
            disk.remove_file(&unnamed)?;
        }
        let file = disk.open(&unnamed, OpenMode::CreateNew)?;
        // All of it is written once, so that later writes change no metadata, and so that a part that is not sound is
        // never one that was not written yet.
        let parts = (0..2 * parts_of(slot_bytes)).flat_map(|number| Part::NEVER_WRITTEN.encode(number, &[]));
        let empty: Vec<u8> = parts.collect();
        file.write_at(&[IoSlice::new(&empty)], 0)?;
        let (mended, unfinished, failed) = (None, None, None);
        let mut slots = Self { file, slot_bytes, sequence: 0, payload: Vec::new(), mended, unfinished, failed };
        slots.write(first_payload)?;
        disk.rename(&unnamed, path)?;
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        disk.sync_dir(parent.unwrap_or(Path::new(".")))?;
        Ok(Self { file: disk.open(path, OpenMode::Write)?, ..slots })
    }

    /// Opens the file and returns its newest payload, which is durable then, in both slots: one that was damaged is mended.
    /// The file's name is not durable: that is up to a sync of the directory.
    ///
    /// # Errors
    /// Those of the disk; `Corrupted` if the newest payload may be lost.
    ///
    /// # Panics
    /// When the slot size is not a multiple of 4096.
    pub fn open(disk: &dyn Disk, path: &Path, slot_bytes: u64) -> Result<(Self, Vec<u8>), StorageError> {
        check_slot_size(slot_bytes);
        let file = disk.open(path, OpenMode::Write)?;
        let Look { payload, damage, sequence, slot } = look(&*file, slot_bytes)?;
        let (mended, unfinished, failed) = (damage, None, None);
        let slots = Self { file, slot_bytes, sequence, payload: payload.clone(), mended, unfinished, failed };
        slots.put(slot, sequence, &payload)?;
        if slots.mended.is_some() {
            slots.mend(1 - slot)?;
        } else {
            slots.put(1 - slot, sequence, &payload)?;
        }
        Ok((slots, payload))
    }

    /// Reads the newest payload and changes nothing, for a look at a directory that no node has open.
    ///
    /// # Errors
    /// Those of the disk; `Corrupted` if the newest payload may be lost.
    ///
    /// # Panics
    /// When the slot size is not a multiple of 4096.
    pub fn look(disk: &dyn Disk, path: &Path, slot_bytes: u64) -> Result<Look, StorageError> {
        check_slot_size(slot_bytes);
        look(&*disk.open(path, OpenMode::Read)?, slot_bytes)
    }

    /// The payload of [`Self::look`].
    ///
    /// # Errors
    /// As there.
    ///
    /// # Panics
    /// As there.
    pub fn read(disk: &dyn Disk, path: &Path, slot_bytes: u64) -> Result<Vec<u8>, StorageError> {
        Ok(Self::look(disk, path, slot_bytes)?.payload)
    }

    /// Replaces the payload; durable when this returns. After an error the file must be opened anew: which payload it
    /// holds is not known. After one for want of space or memory ([`Shortage::of`]) it may be written to again.
    ///
    /// # Errors
    /// Those of the disk; `Poisoned` ever after.
    ///
    /// # Panics
    /// When the payload does not fit.
    pub fn write(&mut self, payload: &[u8]) -> Result<(), StorageError> {
        let room = room_bytes(self.slot_bytes);
        assert!(payload.len() <= room, "a payload of {} bytes in a slot for {room}", payload.len());
        self.check_failed()?;
        if let Some((sequence, unfinished)) = self.unfinished.take() {
            self.write_as(sequence, &unfinished)?;
            if unfinished == payload {
                return Ok(());
            }
        }
        self.write_as(self.sequence.checked_add(1).expect("sequences exhausted"), payload)
    }

    fn write_as(&mut self, sequence: u64, payload: &[u8]) -> Result<(), StorageError> {
        self.put_both(sequence, payload).inspect_err(|error| self.note(error, sequence, payload))?;
        self.sequence = sequence;
        self.payload = payload.to_vec();
        Ok(())
    }

    /// A write has failed.
    fn note(&mut self, error: &StorageError, sequence: u64, payload: &[u8]) {
        if Shortage::of(error).is_some() {
            self.unfinished = Some((sequence, payload.to_vec()));
        } else {
            self.failed = Some(error.clone());
        }
    }

    /// Reads both slots anew, past what is cached where that can be, and mends one that does not hold the newest payload:
    /// what this file holds is known here, so both may be bad.
    ///
    /// # Errors
    /// Those of the disk; `Poisoned` after a write that failed.
    pub fn scrub(&mut self) -> Result<Vec<SlotDamage>, StorageError> {
        self.check_failed()?;
        if self.unfinished.is_some() {
            // Both slots are written again with the next payload.
            return Ok(Vec::new());
        }
        let mut found = Vec::new();
        for slot in [0, 1] {
            let what = match Slot::read(&*self.file, slot, self.slot_bytes, true).or_else(Slot::unreadable)? {
                Slot::Whole(sequence, payload) if sequence == self.sequence && payload == self.payload => continue,
                Slot::Whole(sequence, _) => format!("it holds sequence {sequence} and should hold {}", self.sequence),
                Slot::Torn => "its parts are not of one write".into(),
                Slot::Damaged(what) => what,
            };
            found.push(damaged(&*self.file, slot, self.slot_bytes, &what));
            let (sequence, payload) = (self.sequence, self.payload.clone());
            self.mend(slot).inspect_err(|error| self.note(error, sequence, &payload))?;
        }
        Ok(found)
    }

    /// The slot that opening found damaged, and mended.
    #[must_use]
    pub fn mended(&self) -> Option<&SlotDamage> {
        self.mended.as_ref()
    }

    /// Whether it is known which payload the file holds.
    ///
    /// # Errors
    /// `Poisoned` after a write that failed, or that found no space and was not made again yet.
    pub fn check(&self) -> Result<(), StorageError> {
        if self.unfinished.is_some() {
            return Err(StorageError::Poisoned(format!("{} is not written whole", self.path().display())));
        }
        self.check_failed()
    }

    fn check_failed(&self) -> Result<(), StorageError> {
        self.failed.as_ref().map_or(Ok(()), |error| Err(StorageError::Poisoned(error.to_string())))
    }

    fn put_both(&self, sequence: u64, payload: &[u8]) -> Result<(), StorageError> {
        self.put_unsynced(0, sequence, payload)?;
        // Of one part each, neither slot can be torn: both may be under way at once.
        if payload.len().max(self.payload.len()) > PART_PAYLOAD_BYTES {
            self.file.sync_data()?;
        }
        self.put(1, sequence, payload)
    }

    fn put(&self, slot: u64, sequence: u64, payload: &[u8]) -> Result<(), StorageError> {
        self.put_unsynced(slot, sequence, payload)?;
        self.file.sync_data()
    }

    /// Writes all of a damaged slot: a disk block that cannot be read can only be written whole.
    fn mend(&self, slot: u64) -> Result<(), StorageError> {
        let first = first_part(slot, self.slot_bytes);
        let mut bytes = encode(first, self.sequence, &self.payload);
        let unused = (first..first + parts_of(self.slot_bytes)).skip(bytes.len() / PART_BYTES);
        bytes.extend(unused.flat_map(|number| Part::NEVER_WRITTEN.encode(number, &[])));
        self.file.write_at(&[IoSlice::new(&bytes)], slot * self.slot_bytes)?;
        self.file.sync_data()
    }

    fn put_unsynced(&self, slot: u64, sequence: u64, payload: &[u8]) -> Result<(), StorageError> {
        let bytes = encode(first_part(slot, self.slot_bytes), sequence, payload);
        self.file.write_at(&[IoSlice::new(&bytes)], slot * self.slot_bytes)
    }

    /// The number of the newest payload.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The file's name.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.file.path().to_path_buf()
    }
}

fn check_slot_size(slot_bytes: u64) {
    let valid = slot_bytes > 0 && slot_bytes.is_multiple_of(SLOT_UNIT_BYTES) && slot_bytes <= 1 << 20;
    assert!(valid, "slots of {slot_bytes} bytes");
}

/// The longest payload that a slot of this size holds, in bytes.
#[must_use]
pub const fn room_bytes(slot_bytes: u64) -> usize {
    slot_bytes as usize / PART_BYTES * PART_PAYLOAD_BYTES
}

fn parts_of(slot_bytes: u64) -> u16 {
    u16::try_from(slot_bytes / PART_BYTES as u64).expect("slots are small")
}

/// The number of a slot's first part.
fn first_part(slot: u64, slot_bytes: u64) -> u16 {
    u16::try_from(slot).expect("0 or 1") * parts_of(slot_bytes)
}

/// What a slot is.
enum Slot {
    /// It holds the payload of this sequence.
    Whole(u64, Vec<u8>),
    /// All of its parts are sound, and not of one write.
    Torn,
    /// Not what was written, and why.
    Damaged(String),
}

impl Slot {
    fn read(file: &dyn DiskFile, slot: u64, slot_bytes: u64, past_cache: bool) -> Result<Self, StorageError> {
        let mut bytes = vec![0; usize::try_from(slot_bytes).expect("slots are small")];
        let offset = slot * slot_bytes;
        let got = if past_cache { file.read_past_cache(&mut bytes, offset) } else { file.read_at(&mut bytes, offset) }?;
        bytes.truncate(got);
        Ok(Self::of(&bytes, first_part(slot, slot_bytes)))
    }

    /// A slot that the disk cannot read is damaged; other errors stay errors.
    fn unreadable(error: StorageError) -> Result<Self, StorageError> {
        if error.is_unreadable() { Ok(Self::Damaged(error.to_string())) } else { Err(error) }
    }

    fn of(bytes: &[u8], first_number: u16) -> Self {
        let first = match Part::decode(bytes, first_number) {
            Ok(first) => first,
            Err(what) => return Self::Damaged(format!("part 0: {what}")),
        };
        let length = first.payload_bytes as usize;
        let parts = length.div_ceil(PART_PAYLOAD_BYTES);
        // What lies behind the parts of a payload is of no interest, and neither is a length that no slot has room for.
        if parts * PART_BYTES > bytes.len() {
            return Self::Damaged("part 0: the file ends too early".into());
        }
        let mut payload = Vec::with_capacity(length);
        let mut torn = false;
        for (number, bytes) in (first_number..).zip(bytes.chunks(PART_BYTES)).take(parts) {
            match Part::decode(bytes, number) {
                Ok(part) if part == first => {
                    let piece = PART_PAYLOAD_BYTES.min(length - payload.len());
                    payload.extend_from_slice(&bytes[PART_HEADER_BYTES..PART_HEADER_BYTES + piece]);
                }
                Ok(_) => torn = true,
                Err(what) => return Self::Damaged(format!("part {}: {what}", number - first_number)),
            }
        }
        if torn {
            Self::Torn
        } else if crc32fast::hash(&payload) == first.payload_crc {
            Self::Whole(first.sequence, payload)
        } else {
            Self::Damaged("its parts do not match the checksum of the payload".into())
        }
    }
}

fn damaged(file: &dyn DiskFile, slot: u64, slot_bytes: u64, what: &str) -> SlotDamage {
    SlotDamage { file: file.path().to_path_buf(), offset: slot * slot_bytes, what: format!("slot {slot}: {what}") }
}

/// The newest payload, by the table above.
fn look(file: &dyn DiskFile, slot_bytes: u64) -> Result<Look, StorageError> {
    let damaged = |slot, what: &str| Some(damaged(file, slot, slot_bytes, what));
    let corrupted = |what: &str| Err(StorageError::corrupted(file.path(), 0, what));
    let slots = match [0, 1].map(|slot| Slot::read(file, slot, slot_bytes, false)) {
        [Err(error), Err(_)] => return Err(error),
        [zero, one] => (zero.or_else(Slot::unreadable)?, one.or_else(Slot::unreadable)?),
    };
    let (slot, sequence, payload, damage) = match slots {
        (Slot::Whole(zero, payload), Slot::Whole(one, other)) => {
            if zero == one && payload != other {
                return corrupted(&format!("both slots say sequence {zero}, and hold different payloads"));
            }
            let lost = |slot, has, newest: u64| {
                let what = format!("it holds sequence {has} beside {newest}: it lost a write");
                (newest - has > 1).then(|| damaged(slot, &what)).flatten()
            };
            if one > zero { (1, one, other, lost(0, zero, one)) } else { (0, zero, payload, lost(1, one, zero)) }
        }
        (Slot::Whole(sequence, payload), Slot::Torn) => (0, sequence, payload, None),
        (Slot::Torn, Slot::Whole(sequence, payload)) => (1, sequence, payload, None),
        (Slot::Whole(sequence, payload), Slot::Damaged(what)) => (0, sequence, payload, damaged(1, &what)),
        (Slot::Damaged(what), Slot::Whole(sequence, payload)) => (1, sequence, payload, damaged(0, &what)),
        (zero, one) => {
            let words = |slot| match slot {
                Slot::Damaged(what) => what,
                _ => "its parts are not of one write".into(),
            };
            return corrupted(&format!("both slots are bad: slot 0: {}; slot 1: {}", words(zero), words(one)));
        }
    };
    if sequence == 0 {
        return corrupted("no slot holds a payload that was ever written");
    }
    Ok(Look { payload, damage, sequence, slot })
}

const MAGIC: [u8; 4] = *b"CSLT";
const FORMAT_VERSION: u16 = 3;
/// The size of a part, in bytes: what a disk writes whole or not at all.
const PART_BYTES: usize = 512;
const PART_HEADER_BYTES: usize = 28;
/// How much of a payload a part holds, in bytes.
const PART_PAYLOAD_BYTES: usize = PART_BYTES - PART_HEADER_BYTES;
const CRC_OFFSET: usize = 24;
const _: () = assert!(CRC_OFFSET + 4 == PART_HEADER_BYTES);

/// What a part says of the write that it belongs to: equal in all parts of one write.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Part {
    sequence: u64,
    payload_bytes: u32,
    payload_crc: u32,
}

impl Part {
    const NEVER_WRITTEN: Self = Self { sequence: 0, payload_bytes: 0, payload_crc: 0 };

    fn encode(&self, number: u16, payload: &[u8]) -> [u8; PART_BYTES] {
        let mut bytes = [0; PART_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[6..8].copy_from_slice(&number.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.payload_bytes.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.payload_crc.to_le_bytes());
        bytes[PART_HEADER_BYTES..PART_HEADER_BYTES + payload.len()].copy_from_slice(payload);
        let crc = part_crc(&bytes);
        bytes[CRC_OFFSET..PART_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], number: u16) -> Result<Self, &'static str> {
        let Some(bytes) = bytes.first_chunk::<PART_BYTES>() else { return Err("the file ends too early") };
        let u32_at = |offset: usize| u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("4 bytes"));
        if bytes[0..4] != MAGIC {
            return Err("no slot magic");
        }
        if u16::from_le_bytes([bytes[4], bytes[5]]) != FORMAT_VERSION {
            return Err("unknown format version");
        }
        if part_crc(bytes) != u32_at(CRC_OFFSET) {
            return Err("it does not match its checksum");
        }
        if u16::from_le_bytes([bytes[6], bytes[7]]) != number {
            return Err("it belongs elsewhere");
        }
        let sequence = u64::from_le_bytes(bytes[8..16].try_into().expect("8 bytes"));
        Ok(Self { sequence, payload_bytes: u32_at(16), payload_crc: u32_at(20) })
    }
}

fn part_crc(bytes: &[u8; PART_BYTES]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..CRC_OFFSET]);
    hasher.update(&bytes[PART_HEADER_BYTES..]);
    hasher.finalize()
}

/// The parts of a payload, one behind the other; one part at least. The first has this number.
fn encode(first_number: u16, sequence: u64, payload: &[u8]) -> Vec<u8> {
    let payload_bytes = u32::try_from(payload.len()).expect("slots are small");
    let part = Part { sequence, payload_bytes, payload_crc: crc32fast::hash(payload) };
    if payload.is_empty() {
        return part.encode(first_number, payload).to_vec();
    }
    let pieces = (first_number..).zip(payload.chunks(PART_PAYLOAD_BYTES));
    pieces.flat_map(|(number, piece)| part.encode(number, piece)).collect()
}

/// A part that is not what was written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnsoundPart {
    /// Where its slot begins in the file, in bytes.
    pub slot_offset: u64,
    /// Where it begins in the file, in bytes.
    pub offset: u64,
    /// Which slot, and what is wrong with it.
    pub what: String,
}

/// What stands in a file of two slots.
#[derive(Clone, Debug)]
pub struct SlotsSurvey {
    /// The newest payload, or why it is lost.
    pub newest: Result<Look, StorageError>,
    /// Parts that are not sound.
    pub unsound: Vec<UnsoundPart>,
}

impl SlotsSurvey {
    /// Reads the file, and changes nothing.
    ///
    /// # Errors
    /// Those of the disk.
    ///
    /// # Panics
    /// When the slot size is not a multiple of 4096.
    pub fn read(disk: &dyn Disk, path: &Path, slot_bytes: u64) -> Result<Self, StorageError> {
        check_slot_size(slot_bytes);
        let file = disk.open(path, OpenMode::Read)?;
        let mut unsound = Vec::new();
        for slot in 0..2 {
            let slot_offset = slot * slot_bytes;
            for number in 0..parts_of(slot_bytes) {
                let mut bytes = [0; PART_BYTES];
                let offset = slot_offset + u64::from(number) * PART_BYTES as u64;
                let got = file.read_at(&mut bytes, offset)?;
                if let Err(what) = Part::decode(&bytes[..got], first_part(slot, slot_bytes) + number) {
                    let what = format!("slot {slot}: part {number}: {what}");
                    unsound.push(UnsoundPart { slot_offset, offset, what });
                }
            }
        }
        let (end, slot_offset) = (file.len()?, 2 * slot_bytes);
        if end > slot_offset {
            unsound.push(UnsoundPart { slot_offset, offset: slot_offset, what: format!("the file has {end} bytes") });
        }
        Ok(Self { newest: look(&*file, slot_bytes), unsound })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use calamus_disk::SimDisk;

    #[test]
    fn every_byte_of_both_slots_is_looked_at() {
        const SLOT_BYTES: u64 = 4096;
        let (disk, path) = (SimDisk::new(1), Path::new("/slots"));
        let mut slots = SlotFile::create(&disk, path, SLOT_BYTES, b"first").expect("works");
        slots.write(&[7; 1000]).expect("works");
        let survey = || SlotsSurvey::read(&disk, path, SLOT_BYTES).expect("the disk works");
        assert_eq!(survey().unsound, Vec::new());
        for offset in (0..2 * SLOT_BYTES).step_by(97) {
            disk.flip_bit(path, offset, 3);
            let found = survey();
            assert_eq!(found.unsound.len(), 1, "byte {offset}");
            let part = &found.unsound[0];
            assert!(offset - part.offset < 512, "byte {offset}: {part:?}");
            assert_eq!(part.slot_offset, offset / SLOT_BYTES * SLOT_BYTES, "byte {offset}: {part:?}");
            let newest = found.newest.expect("the other slot has it");
            assert_eq!(newest.payload, [7; 1000]);
            // The payload has three parts.
            assert_eq!(newest.damage.is_some(), offset % SLOT_BYTES < 3 * 512, "byte {offset}");
            disk.flip_bit(path, offset, 3);
        }
    }
}
