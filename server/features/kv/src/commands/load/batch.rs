//! The documents of one transaction, and the limits on their size.

use std::num::NonZeroU64;

use bytes::Bytes;
use calamus_commands::input::TextOffset;
use tokio::sync::OwnedSemaphorePermit;

/// The most memory of all batches that are queued or in flight. Their requests copy them.
pub(super) const PENDING_BYTES: usize = 32 << 20;
/// The memory that a document takes besides its key and value, roughly.
pub(super) const OVERHEAD_BYTES: u64 = 160;

/// The size limits of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub documents: usize,
    /// The [weight](Document::weight) of its documents. A single document may be larger.
    pub bytes: usize,
}

impl Limits {
    /// Batches take at most 4 MiB: larger frames are no faster, and this is far below the
    /// transaction limit. With many clients they are smaller, so that each client has one
    /// within [`PENDING_BYTES`].
    pub fn new(documents: u32, clients: u32) -> Limits {
        let bytes = (PENDING_BYTES / clients as usize).min(4 << 20);
        Limits {
            documents: documents as usize,
            bytes,
        }
    }
}

/// A key and value to write.
#[derive(Debug, Default)]
pub(super) struct Document {
    pub key: Bytes,
    pub value: Bytes,
    pub lifetime_ms: Option<NonZeroU64>,
    pub line: u64,
    /// The line of the previous document with the same key, if known.
    pub earlier_line: Option<u64>,
}

impl Document {
    /// The size of key and value together.
    pub fn bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    /// What it counts against the size of a batch. A lifetime repeats the key in two more trees,
    /// and may change a page of its own. All that must fit one frame of the journal.
    pub fn weight(&self) -> u64 {
        match self.lifetime_ms {
            Some(_) => self.bytes() + 4 * self.key.len() as u64 + 4096,
            None => self.bytes(),
        }
    }
}

/// The documents of one transaction.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// Counts from 0 in this run.
    pub number: u64,
    /// All batches below this number must be acknowledged before this one is sent, because they
    /// share a key with it.
    pub after: u64,
    /// This batch and the earlier ones hold all documents before this point in the input.
    pub end: TextOffset,
    pub documents: Vec<Document>,
    pub bytes: u64,
    pub weight: u64,
    /// Whether the documents come from all over a sorted window.
    pub is_scattered: bool,
    /// Its share of [`PENDING_BYTES`], once it is queued.
    pub memory: Option<OwnedSemaphorePermit>,
}

impl Batch {
    pub fn has_space(&self, document: &Document, limits: Limits) -> bool {
        self.documents.len() < limits.documents
            && self.weight + document.weight() <= limits.bytes as u64
    }

    pub fn push(&mut self, document: Document) {
        self.bytes += document.bytes();
        self.weight += document.weight();
        self.documents.push(document);
    }

    /// The share of [`PENDING_BYTES`] that it needs.
    pub fn memory_bytes(&self) -> u32 {
        let bytes = self.bytes + self.documents.len() as u64 * OVERHEAD_BYTES;
        bytes.min(PENDING_BYTES as u64) as u32
    }

    /// Where the documents are in the input, for a message.
    pub fn lines(&self) -> String {
        let lines = || self.documents.iter().map(|one| one.line);
        let range = format!(
            "lines {} to {}",
            lines().min().unwrap_or(0),
            lines().max().unwrap_or(0)
        );
        if self.is_scattered {
            format!(
                "{} of the documents in {range} (sent in key order)",
                self.documents.len()
            )
        } else {
            range
        }
    }
}
