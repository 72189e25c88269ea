//! The errors that a read of damaged pages may return.

use calamus_disk::error::StorageError;
use calamus_engine::tree::btree::ReadError;

/// Returns the value, or `None` if the read reported damage.
///
/// # Panics
/// On any other error.
pub fn only_damage<T>(result: Result<T, ReadError>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(ReadError::Storage(
            StorageError::Corrupted { .. } | StorageError::DamagedPage { .. },
        )) => None,
        Err(error) => panic!("not reported as damage: {error}"),
    }
}
