//! The names and sizes that a request may have.

use std::fmt::Display;

use calamus_replication::layer::LayerError;
use calamus_replication::leader::execute::Limits;
use calamus_replication::leader::execute::validate::{check_key, check_tree};

/// The most counters of one page, and of one merge.
pub const PAGE_COUNTERS: usize = 1000;
/// The most collections of a database. One answer lists them all.
pub const MAX_COLLECTIONS: u64 = 1000;

/// `text` names the field, and says why and what to do.
pub fn refusal(reason: &'static str, text: impl Display) -> LayerError {
    LayerError::invalid(reason, format!("{text}; nothing was changed"))
}

/// A collection is named like a tree.
pub fn check_collection(collection: &str) -> Result<(), LayerError> {
    match check_tree(collection) {
        Ok(_) => Ok(()),
        Err((reason, why)) => Err(refusal(reason, format!("collection: {why}"))),
    }
}

/// A counter is named like a key.
pub fn check_name(field: impl Display, name: &str) -> Result<(), LayerError> {
    match check_key(name.as_bytes(), &Limits::default()) {
        Ok(_) => Ok(()),
        Err((reason, why)) => Err(refusal(reason, format!("{field}: {why}"))),
    }
}
