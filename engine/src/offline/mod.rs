//! Tools for a closed directory. None of them changes it.
//!
//! - [`check_directory`] lists all damage.
//! - [`OfflineState`] builds in memory the state that recovery would build. It can replay further,
//!   so that two crashed directories can be compared at a common index.
//! - [`read_directory`] gives such a state as an ordinary snapshot.
//! - [`inspect_page`] decodes one page. [`crate::journal::survey`] describes the journal.
//! - [`salvage()`] copies the readable data into a new database.
//!
//! Items that the crate root does not export are for tools, and are not
//! [stable](crate#what-is-stable).

mod check;
mod finding;
mod page;
mod patched_file;
mod salvage;
mod state;
pub mod verify;

#[cfg(test)]
mod verify_test;

#[cfg(test)]
mod check_test;
#[cfg(test)]
mod offline_test;
#[cfg(test)]
mod page_test;
#[cfg(test)]
mod salvage_multi_test;
#[cfg(test)]
mod salvage_test;

pub use check::{DirectoryReport, check_directory};
pub use finding::{Finding, FindingKind};
pub use page::{LeafEntry, PageContent, PageReport, inspect_page};
pub use salvage::{Lost, SalvageError, SalvageReport, Salvaged, salvage, salvage_until};
pub use state::{OfflineState, read_directory};
