//! Reads and writes etcd's snapshot files.
//!
//! A snapshot is a bbolt database followed by its SHA-256. A member's `member/snap/db` is the same
//! database without the hash. bbolt keeps named B+trees, its buckets, in pages of one size.
//!
//! | file | job |
//! | --- | --- |
//! | `page` | the layout of bbolt's pages |
//! | `bolt_reader`, `bolt_writer` | buckets in a file |
//! | `checksum` | the hash behind the database |
//! | `schema` | what etcd keeps in which bucket |
//! | `reader`, `writer` | [`SnapshotFile`] and [`SnapshotWriter`] |
//! | `streamed` | a snapshot that is made while it is read |
//! | `placeholder` | a `db` file without data |
//! | `frames`, `raft_log` | a member's write-ahead log: its records, and what they say |
//! | `v2_store` | the members in a `.snap` file |
//! | `wal` | the [`Backlog`] of a member's `db` file |

mod bolt_reader;
mod bolt_writer;
mod checksum;
mod error;
mod frames;
mod page;
mod placeholder;
pub(crate) mod raft_log;
mod reader;
mod schema;
mod streamed;
pub(crate) mod v2_store;
mod wal;
mod writer;

use calamus_proto::etcd::importpb;

pub use self::error::SnapshotError;
pub use self::placeholder::{
    holds_placeholder, is_placeholder, write_placeholder, write_placeholder_to,
};
pub use self::reader::SnapshotFile;
pub(crate) use self::reader::Standing;
pub(crate) use self::streamed::{StreamedSnapshot, VersionSource};
pub use self::wal::Backlog;
pub(crate) use self::writer::FILE_VERSION;
pub use self::writer::SnapshotWriter;

/// Everything in a snapshot but the versions of its keys.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Contents {
    /// The current revision. It is 1 in a store that was never written, and may be above that of
    /// the newest version.
    pub revision: i64,
    /// The revision of the last compaction, or 0. If etcd had not finished it, some older versions
    /// are still there.
    pub compacted: i64,
    /// Each lease with the time that it was granted.
    pub leases: Vec<importpb::Lease>,
    /// Users and roles, and whether they are enforced.
    pub accounts: importpb::Accounts,
}

#[cfg(test)]
mod damage_test;
#[cfg(test)]
mod files_test;
#[cfg(test)]
mod fuzz_test;
