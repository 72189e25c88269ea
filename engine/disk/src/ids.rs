//! Typed identifiers, so that page numbers, txn ids, terms and indexes cannot be confused.

use std::fmt;

/// No term, log index or txn id ever reaches this value. Parsers reject larger values, so `next`
/// cannot overflow.
pub const NEVER_REACHED: u64 = 1 << 62;

/// The size of a page, in bytes.
pub const PAGE_BYTES: usize = 8192;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
        pub struct $name(pub $inner);

        impl $name {
            /// The identifier that follows this one.
            ///
            /// # Panics
            /// When the number space is exhausted.
            #[inline]
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect(concat!(stringify!($name), " exhausted")))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// The index of a page in the data file. Page 0 is the superblock.
    PageNumber(u32)
);
number!(
    /// The number of a transaction that changed something. Consecutive from 1; 0 is the empty
    /// database.
    TxnId(u64)
);
number!(
    /// A Raft term.
    Term(u64)
);
number!(
    /// A Raft log index. The first entry has index 0, as in openraft.
    LogIndex(u64)
);
number!(
    /// The number of a `gN` directory.
    Generation(u64)
);
number!(
    /// A node's id in the consensus. It is chosen at random when the node's directory is created,
    /// and never reused.
    RaftId(u64)
);
number!(
    /// Identifies the restore that a database descends from. It is 1 at first; the first record
    /// after a restore sets a random value.
    Timeline(u64)
);
number!(
    /// A byte position in the whole journal: segment number times segment size plus offset in the
    /// segment.
    JournalPosition(u64)
);

macro_rules! wide {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({:032x})"), self.0)
            }
        }
    };
}

wide!(
    /// The permanent id of a database, stored in page 0.
    DatabaseId
);
wide!(
    /// The id of a cluster, stored in `node.meta` and sent with every message. A restore creates a
    /// new id.
    ClusterId
);
wide!(
    /// A hash of all data pages: the wrapping sum of one hash per (page number, checksum).
    Digest
);

/// The identity of a log entry: its term and its index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The entry's index in the log.
    pub index: LogIndex,
}

impl LogId {
    /// A log id from plain numbers.
    #[inline]
    #[must_use]
    pub fn new(term: u64, index: u64) -> Self {
        Self {
            term: Term(term),
            index: LogIndex(index),
        }
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}

/// One page's contribution to the digest. A free page (checksum 0) contributes nothing.
#[inline]
#[must_use]
fn share(number: PageNumber, checksum: u64) -> u128 {
    if checksum == 0 {
        return 0;
    }
    let mut bytes = [0; 12];
    bytes[..4].copy_from_slice(&number.0.to_le_bytes());
    bytes[4..].copy_from_slice(&checksum.to_le_bytes());
    xxhash_rust::xxh3::xxh3_128(&bytes)
}

impl Digest {
    /// Combines the digests of two disjoint sets of pages.
    #[inline]
    #[must_use]
    pub fn and(self, others: Self) -> Self {
        Self(self.0.wrapping_add(others.0))
    }

    /// The digest after the checksum of page `number` has changed. Checksum 0 means a free page.
    #[inline]
    #[must_use]
    pub fn replace(self, number: PageNumber, old_checksum: u64, new_checksum: u64) -> Self {
        Self(
            self.0
                .wrapping_sub(share(number, old_checksum))
                .wrapping_add(share(number, new_checksum)),
        )
    }
}
