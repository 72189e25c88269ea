//! The JSON objects of a backup: the [`Manifest`] of a complete one, and the [`BackupResume`] of an
//! unfinished one.
//!
//! ```text
//! indented JSON, with the field names of the struct
//! xxh3-128 0123456789abcdef0123456789abcdef
//! ```
//!
//! The last line holds the XXH3-128 of all preceding bytes in lowercase, and ends with a newline.
//! Hashes, digests, ids and chain values are hexadecimal strings. Positions, lengths and times are
//! numbers.
//!
//! A manifest holds the id of its parent and the hash of the parent's manifest. So the last
//! manifest of a chain covers every byte of the chain, and a manifest from another chain never
//! fits.

use bytes::Bytes;
use calamus_disk::ids::{
    ClusterId, DatabaseId, Digest, LogId, LogIndex, NEVER_REACHED, PageNumber, Timeline, TxnId,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::id::BackupId;
use super::store::{BackupStore, StoreError};
use crate::engine::Engine;
use crate::journal::LogEnd;
use crate::replica::seed::SeedResume;
use crate::store::AppliedState;

/// The format version of manifests, parts and chunks.
pub const FORMAT_VERSION: u32 = 1;

/// Whether a backup is full or incremental.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum BackupKind {
    /// Pages, and the frames since their checkpoint.
    Full,
    /// The frames after the end of the parent.
    Incremental,
}

impl std::fmt::Display for BackupKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Full => "full",
            Self::Incremental => "incremental",
        })
    }
}

/// A position in the log, and the state at that position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Position {
    /// The term of the last entry; `None` for an empty log.
    pub term: Option<u64>,
    /// The index of the last entry; `None` for an empty log.
    pub index: Option<u64>,
    /// The txn id of the state.
    pub txn_id: u64,
    /// The digest of its pages.
    #[serde(with = "hex128")]
    pub digest: u128,
    /// The chain value after the entry.
    #[serde(with = "hex64")]
    pub chain: u64,
    /// The wall time of the last record, in microseconds since 1970.
    pub wall_time_micros: u64,
}

impl Position {
    pub(super) fn of(state: &AppliedState) -> Self {
        Self {
            term: state.log_id.map(|log_id| log_id.term.0),
            index: state.log_id.map(|log_id| log_id.index.0),
            txn_id: state.txn_id.0,
            digest: state.digest.0,
            chain: state.chain,
            wall_time_micros: state.wall_time_micros,
        }
    }

    /// The id of the last entry; `None` for an empty log.
    #[must_use]
    pub fn log_id(&self) -> Option<LogId> {
        Some(LogId::new(self.term?, self.index?))
    }

    /// The index of the next entry.
    #[must_use]
    pub fn next_index(&self) -> LogIndex {
        self.log_end().next_index()
    }

    /// Whether the log id is whole or absent, and no number is out of reach.
    fn is_valid(&self) -> bool {
        let numbers = [self.term.unwrap_or(0), self.index.unwrap_or(0), self.txn_id];
        let is_reachable = numbers.iter().all(|number| *number < NEVER_REACHED);
        self.term.is_some() == self.index.is_some() && is_reachable
    }

    fn log_end(&self) -> LogEnd {
        LogEnd {
            previous: self.log_id(),
            chain: self.chain,
        }
    }

    fn state(&self, membership: Option<&Membership>) -> AppliedState {
        AppliedState {
            log_id: self.log_id(),
            txn_id: TxnId(self.txn_id),
            digest: Digest(self.digest),
            chain: self.chain,
            membership: membership
                .map(|entry| (entry.log_id(), Bytes::copy_from_slice(&entry.bytes))),
            wall_time_micros: self.wall_time_micros,
        }
    }
}

/// The cluster's membership, and the log entry that set it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Membership {
    /// The term of the entry.
    pub term: u64,
    /// Its index.
    pub index: u64,
    /// The membership as encoded by the consensus layer. The engine does not interpret it.
    #[serde(with = "hex::serde")]
    pub bytes: Vec<u8>,
}

impl Membership {
    pub(super) fn of(state: &AppliedState) -> Option<Self> {
        let (log_id, bytes) = state.membership.as_ref()?;
        Some(Self {
            term: log_id.term.0,
            index: log_id.index.0,
            bytes: bytes.to_vec(),
        })
    }

    fn log_id(&self) -> LogId {
        LogId::new(self.term, self.index)
    }
}

/// The backup that an increment continues.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Parent {
    /// The parent's id.
    pub id: String,
    /// The XXH3-128 of its whole manifest.
    #[serde(with = "hex128")]
    pub manifest: u128,
}

/// One part of a backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PartInfo {
    /// Its length, in bytes.
    pub bytes: u64,
    /// The XXH3-128 of the whole part.
    #[serde(with = "hex128")]
    pub hash: u128,
}

/// Describes a backup. It is written last, so a backup exists once its manifest does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Manifest {
    /// [`FORMAT_VERSION`].
    pub format: u32,
    /// The backup's id.
    pub id: String,
    /// Full or incremental.
    pub kind: BackupKind,
    /// Whether the backup is final. An unsealed backup still grows, and its manifest is replaced
    /// with each part.
    pub sealed: bool,
    /// The previous backup in the chain; `None` for a full backup.
    pub parent: Option<Parent>,
    /// The database.
    #[serde(with = "hex128")]
    pub database_id: u128,
    /// The cluster that was backed up.
    #[serde(with = "hex128")]
    pub cluster_id: u128,
    /// The timeline. All backups in one store have the same.
    pub timeline: u64,
    /// The position before the first frame. For a full backup, this is the checkpoint of its pages.
    pub start: Position,
    /// The position after the last frame.
    pub end: Position,
    /// The membership at `end`.
    pub membership: Option<Membership>,
    /// The node's wall time when it chose `end`, in microseconds since 1970. The backup includes
    /// every commit that the node knew of by then.
    pub as_of_micros: u64,
    /// The length of the data file, in pages.
    pub page_count: u32,
    /// The number of stored pages. All other pages were zero.
    pub pages: u64,
    /// The number of stored frames.
    pub frames: u64,
    /// The uncompressed size of the pages and frames.
    pub raw_bytes: u64,
    /// The total size of the parts.
    pub stored_bytes: u64,
    /// The parts, in order.
    pub parts: Vec<PartInfo>,
}

impl Manifest {
    /// The backup's id.
    ///
    /// # Panics
    /// If the field `id` was changed to an invalid id.
    #[must_use]
    pub fn backup_id(&self) -> BackupId {
        BackupId::parse(&self.id).expect("checked when it was read")
    }

    /// Encodes the manifest for storage.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode_hashed(self)
    }

    /// Decodes and validates a stored manifest.
    ///
    /// # Errors
    /// Describes the problem if the bytes are damaged or the format is unknown.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let manifest: Self = decode_hashed(bytes)?;
        if manifest.format != FORMAT_VERSION {
            let found = manifest.format;
            return Err(format!(
                "it has format {found}, but this program supports format {FORMAT_VERSION}"
            ));
        }
        if !manifest.is_consistent() {
            return Err("it contradicts itself".into());
        }
        Ok(manifest)
    }

    /// Whether the fields are valid and agree with each other.
    fn is_consistent(&self) -> bool {
        let fits_its_kind = match self.kind {
            BackupKind::Full => self.parent.is_none() && self.sealed,
            BackupKind::Incremental => self.parent.is_some() && self.pages == 0,
        };
        if BackupId::parse(&self.id).is_none() || !fits_its_kind {
            return false;
        }
        if !self.start.is_valid() || !self.end.is_valid() {
            return false;
        }
        // A listing compares the parts with the store, so sums of this size cannot overflow.
        let part_bytes: u128 = self.parts.iter().map(|part| u128::from(part.bytes)).sum();
        if part_bytes != u128::from(self.stored_bytes) {
            return false;
        }
        let first = self.start.next_index().0;
        let end = self.end.next_index().0;
        end.checked_sub(first) == Some(self.frames)
    }

    /// The database.
    #[must_use]
    pub fn database_id(&self) -> DatabaseId {
        DatabaseId(self.database_id)
    }

    /// The cluster.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(self.cluster_id)
    }

    /// The timeline.
    #[must_use]
    pub fn timeline(&self) -> Timeline {
        Timeline(self.timeline)
    }

    /// The state before the first frame. Its membership is `None` if a frame of this backup
    /// replaces it.
    #[doc(hidden)]
    #[must_use]
    pub fn start_state(&self) -> AppliedState {
        let membership = self.membership.as_ref();
        let at_start = membership.filter(|entry| Some(entry.log_id()) <= self.start.log_id());
        self.start.state(at_start)
    }

    /// The state after the last frame.
    #[must_use]
    pub fn end_state(&self) -> AppliedState {
        self.end.state(self.membership.as_ref())
    }
}

/// The `progress` object of an unfinished backup.
///
/// It is updated after each complete part of pages. A resumed backup reads all frames again, from
/// the checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BackupResume {
    pub(super) format: u32,
    pub(super) id: String,
    pub(super) kind: BackupKind,
    #[serde(with = "hex128")]
    pub(super) database_id: u128,
    #[serde(with = "hex128")]
    pub(super) cluster_id: u128,
    pub(super) timeline: u64,
    /// The checkpoint of the pages, or the end of the parent.
    pub(super) start: Position,
    pub(super) start_membership: Option<Membership>,
    pub(super) page_count: u32,
    /// All earlier pages are in `parts` or were zero.
    pub(super) next_page: u32,
    pub(super) pages: u64,
    pub(super) raw_bytes: u64,
    /// Term and index of the newest checkpoint's target, read after the last page.
    pub(super) target: Option<(u64, u64)>,
    pub(super) parts: Vec<PartInfo>,
}

impl BackupResume {
    /// A backup of `engine` that starts at `start` and has no parts yet.
    pub(super) fn new(
        engine: &Engine,
        id: &BackupId,
        kind: BackupKind,
        start: &AppliedState,
        page_count: u32,
    ) -> Self {
        Self {
            format: FORMAT_VERSION,
            id: id.to_string(),
            kind,
            database_id: engine.database_id().0,
            cluster_id: engine.identity().cluster_id.0,
            timeline: engine.timeline().0,
            start: Position::of(start),
            start_membership: Membership::of(start),
            page_count,
            next_page: 0,
            pages: 0,
            raw_bytes: 0,
            target: None,
            parts: Vec::new(),
        }
    }

    pub(super) fn put(&self, store: &dyn BackupStore, id: &BackupId) -> Result<(), StoreError> {
        store.put(&id.progress_name(), &encode_hashed(self))
    }

    /// Returns `None` if the object is missing or invalid. The backup then cannot resume.
    pub(super) fn read(store: &dyn BackupStore, id: &BackupId) -> Result<Option<Self>, StoreError> {
        const MAX_BYTES: usize = 64 << 20;
        let bytes = match store.read(&id.progress_name(), 0, MAX_BYTES) {
            Err(StoreError::NotFound { .. } | StoreError::Damaged { .. }) => return Ok(None),
            read => read?,
        };
        let point = decode_hashed::<Self>(&bytes).ok();
        Ok(point.filter(|point| point.format == FORMAT_VERSION && point.id == id.as_str()))
    }

    pub(super) fn start_state(&self) -> AppliedState {
        self.start.state(self.start_membership.as_ref())
    }

    pub(super) fn resume(&self) -> SeedResume {
        SeedResume {
            last: self.start.log_id(),
            chain: self.start.chain,
            checkpoint: self.start_state(),
            page_count: self.page_count,
            next_page: PageNumber(self.next_page),
            pages_sent: self.pages,
            target: self.target.map(|(term, index)| LogId::new(term, index)),
        }
    }
}

const LABEL: &str = "xxh3-128 ";
const LAST_LINE_BYTES: usize = LABEL.len() + 32 + 1;

/// Encodes `value` as JSON, followed by a line with its hash.
fn encode_hashed<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = serde_json::to_vec_pretty(value).expect("strings and numbers are always JSON");
    bytes.push(b'\n');
    let last = last_line(&bytes);
    bytes.extend_from_slice(last.as_bytes());
    bytes
}

fn last_line(bytes: &[u8]) -> String {
    format!("{LABEL}{:032x}\n", xxh3_128(bytes))
}

/// The inverse of [`encode_hashed`].
fn decode_hashed<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let split = bytes
        .len()
        .checked_sub(LAST_LINE_BYTES)
        .ok_or("it is truncated")?;
    let (text, last) = bytes.split_at(split);
    if last != last_line(text).as_bytes() {
        return Err("it does not match its hash".into());
    }
    serde_json::from_slice(text)
        .map_err(|error| format!("its hash matches, but its format is unknown: {error}"))
}

/// Serializes a number as big-endian hexadecimal, because many JSON parsers round large numbers.
macro_rules! number_as_hex {
    ($name:ident, $number:ty) => {
        mod $name {
            use serde::{Deserializer, Serializer};

            pub(super) fn serialize<S: Serializer>(
                number: &$number,
                to: S,
            ) -> Result<S::Ok, S::Error> {
                hex::serde::serialize(number.to_be_bytes(), to)
            }

            pub(super) fn deserialize<'d, D: Deserializer<'d>>(
                from: D,
            ) -> Result<$number, D::Error> {
                hex::serde::deserialize(from).map(<$number>::from_be_bytes)
            }
        }
    };
}

number_as_hex!(hex64, u64);
number_as_hex!(hex128, u128);
