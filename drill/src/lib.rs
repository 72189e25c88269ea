//! Injects faults into a cluster under load, and checks that the cluster keeps its guarantees.
//! `calamus drill` and the fault tests use this crate. `calamus-harness` runs the processes.
//!
//! Each module uses only those above it:
//!
//! | module | job |
//! | --- | --- |
//! | [`documents`] | generates documents of 1 KB to 4 MB from a seed |
//! | [`history`] | records requests and responses in real-time order |
//! | [`checker`] | decides whether a correct database could have produced a history |
//! | [`timeline`] | records when responses, faults and role changes happened |
//! | [`load`] | clients that fill the histories and the timeline |
//! | [`verdict`] | the result of a scenario |
//! | [`scenario`] | the fault scripts, and the code that runs them |
//! | [`report`] | an HTML page with a plot of each scenario |
//! | [`rival`] | gives etcd the same faults, for comparison |

pub mod checker;
mod compat;
pub mod documents;
pub mod history;
pub mod load;
pub mod report;
pub mod rival;
pub mod scenario;
pub mod timeline;
pub mod verdict;

#[doc(hidden)]
pub use compat::*;
