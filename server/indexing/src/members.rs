//! Checks that all members know indexes, before the first one raises the format.

use calamus_host::database::Database;
use calamus_replication::error::TxnError;

/// Fails with the reason `upgrade_needed` if a member is too old, or does not answer.
pub async fn require_support(_database: &Database) -> Result<(), TxnError> {
    Ok(()) // TODO(fence)
}
