//! Commands that read the directory of a node.

pub mod check;
pub mod journal;
pub mod page;
pub mod salvage;
