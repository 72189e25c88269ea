//! What secondary and text indexes share: their catalog, their online build, and the fields of JSON
//! documents. A feature supplies a [`Kind`], and [`IndexLayer`] makes a layer of it.
//!
//! | file | job |
//! | --- | --- |
//! | `kind` | what a kind of index supplies |
//! | `catalog` | the stored definitions and states |
//! | `layer` | creating and dropping an index, and which chore is due |
//! | `hook` | keeps the indexes of a tree through its changes |
//! | `build` | the steps of a build |
//! | `json` | finds the values of fields |
//! | `flaw` | why an index cannot hold a value |
//! | `survey` | finds the fields that no document has |
//! | `work` | limits the work of queries |
//! | `service` | the calls that all kinds have |
//! | `state` | what copies do with indexes |
//! | `report` | metrics, and `calamus check` |
//! | `commands` | what the commands of all kinds share |
//!
//! # Why an index equals its tree
//!
//! An index *covers* the keys before the cursor of its build, and all keys once it is ready. After
//! each transaction, it holds exactly the documents of the keys that it covers:
//!
//! - The hook updates it in the transaction of each change to a covered key.
//! - A step of the build adds the next documents and moves the cursor, in one transaction.
//! - Neither remembers anything. So a new leader continues from whatever was committed.
//! - An index that fails, is dropped or starts again gives up its id, and with it its trees. No id is
//!   used twice, so a chore can remove those trees at leisure.
//! - A rebuild makes a *successor*: a further index with the same definition, which no query sees. All
//!   of the above holds for it. The last step of its build puts it in the place of the old index.
//!
//! A build in sorted runs adds the entries some steps after it has moved the cursor.
//! `build/sorted.rs` extends the argument to that time.

mod build;
mod catalog;
pub mod commands;
mod flaw;
mod hook;
pub mod json;
mod kind;
mod layer;
pub mod report;
pub mod service;
mod state;
pub mod survey;
mod work;

pub use self::build::NodeBudget;
pub use self::catalog::Index;
pub use self::flaw::Flaw;
pub use self::kind::{Build, Definition, Kind, Sorting};
pub use self::layer::{IndexLayer, Request};
pub use self::state::state_kind;
pub use self::work::Work;
