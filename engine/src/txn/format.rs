//! The format version of a database, which shuts older programs out. It is in page 0, and only
//! rises. All formats have the same layout.
//!
//! | a batch that | raises the format to |
//! | --- | --- |
//! | adds [`INDEXED_TREES`] | [`INDEXED`] |
//! | adds [`NEWEST_MARKER`] | [`NEWEST`] |
//! | is the first of a database whose id is [marked](mark_as_newest) | [`NEWEST`] |
//!
//! # Why no older program writes afterwards
//!
//! - Sealing decides from the batch's final state, so a rollback leaves no trace. A batch that never
//!   commits takes its page 0 with it.
//! - The record of that batch has the new format as its version. So a later state has the new page 0,
//!   or is reached only through that record. An older program refuses both, whether it follows,
//!   recovers, is seeded or restores.
//! - No other batch touches the format. Restores and promotions are batches, and a seeding copies
//!   pages. Only a salvage makes a new page 0, and it raises the format again.
//!
//! # Why a new database has its format in its id
//!
//! Each node makes the empty state by itself, from nothing but the database id. If releases made
//! different pages, an older node would skip every record as void. So the empty state has the format
//! [`FIRST`] on disk, and its id tells each possible leader what the first record must do.

use calamus_disk::ids::{DatabaseId, PageNumber, TxnId};

use super::batch::Batch;
use super::read::ReadTxn;
use crate::tree::btree::{PageSource, ReadError};
use crate::tree::page::superblock::{self, Superblock};

/// The format that all releases know.
pub const FIRST: u32 = superblock::FIRST_FORMAT;
/// The first format that may have indexes.
pub const INDEXED: u32 = 4;
/// The newest format that this program knows.
pub const NEWEST: u32 = superblock::NEWEST_FORMAT;

/// The system tree that has a key for each indexed tree. Creating it raises the format of the
/// database for good.
pub const INDEXED_TREES: &str = "$indexed";

/// Creating this tree raises the format to [`NEWEST`]. A later batch may drop it.
pub const NEWEST_MARKER: &str = "$.version.5";

/// The 40 bits of a database id that hold the mark. A random id has it by chance once in 10^12.
const MARK_BITS: u128 = 0xff_ffff_ffff << 48;
const MARK: u128 = 0xca_1a00_0005 << 48;

/// Turns a random number into the id of a database that begins at the format [`NEWEST`].
#[must_use]
pub const fn mark_as_newest(random: u128) -> DatabaseId {
    DatabaseId(random & !MARK_BITS | MARK)
}

/// Whether an id comes from [`mark_as_newest`].
#[must_use]
pub const fn is_marked(id: DatabaseId) -> bool {
    id.0 & MARK_BITS == MARK
}

/// The format in page 0 of a state.
pub(crate) fn stored(state: &impl PageSource) -> Result<u32, ReadError> {
    let page = state.page(PageNumber(0))?;
    Ok(Superblock::format(&page))
}

fn begins_as_newest(id: DatabaseId, last_txn: TxnId) -> bool {
    last_txn == TxnId(0) && is_marked(id)
}

impl ReadTxn {
    /// The format of this state. For an empty state, it is that of the first record to come.
    #[doc(hidden)]
    pub fn format(&self) -> Result<u32, ReadError> {
        if begins_as_newest(self.view().superblock.database_id, self.txn_id()) {
            return Ok(NEWEST);
        }
        stored(self)
    }
}

impl Batch {
    /// As [`ReadTxn::format`], for the state that this batch builds on.
    #[doc(hidden)]
    pub fn format(&self) -> Result<u32, ReadError> {
        if begins_as_newest(self.superblock.database_id, self.builds_on) {
            return Ok(NEWEST);
        }
        stored(&self.pages)
    }

    /// The format that sealing must write, if it is a higher one.
    pub(super) fn raised_format(&self) -> Result<Option<u32>, ReadError> {
        let is_first = begins_as_newest(self.superblock.database_id, self.builds_on);
        let wanted = if is_first || self.trees.adds(NEWEST_MARKER) {
            NEWEST
        } else if self.trees.adds(INDEXED_TREES) {
            INDEXED
        } else {
            return Ok(None);
        };
        let is_higher = wanted > stored(&self.pages)?;
        Ok(is_higher.then_some(wanted))
    }
}
