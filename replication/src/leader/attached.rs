//! Reads from a snapshot what is attached to the keys of one tree, for a copy of that tree.

pub use super::expiry::lifetimes::Lifetimes;
pub use super::leases::held::HeldKeys;
