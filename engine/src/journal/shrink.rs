//! Returns the space that a closed journal has prepared for later frames.
//!
//! No frame is removed and no length changes. Nothing needs a sync, because a crash may keep any
//! part of the changes:
//! - *A spare* is there or not, and opening accepts any set of spares.
//! - *The punched end* of the last segment starts after the last group and its attest block. It held
//!   zeros or invalid blocks, and any mixture of those with zeros is invalid too. The next opening
//!   syncs that file before it appends, and measures its [allocation](super::allocation).
//!
//! The end of a stopped or damaged journal is not known, so such a journal stays as it is.

use std::io::ErrorKind;

use calamus_disk::error::StorageError;

use crate::journal::Journal;
use crate::journal::format::spare_number;

impl Journal {
    /// See [`crate::Engine::shrink_closed`].
    pub(crate) fn shrink_closed(&self) -> Result<(), StorageError> {
        let shared = self.shared();
        let writer = shared.writer.lock();
        let state = shared.state.lock();
        state.ensure_running()?;
        if !state.closing || state.is_busy() || writer.must_truncate {
            return Err(StorageError::with_kind(
                &shared.directory,
                "shrink",
                ErrorKind::InvalidInput,
                "the journal is open or damaged",
            ));
        }
        let sizes = state.spares.sizes;
        drop(state);

        for name in shared.disk.list_dir(&shared.directory)? {
            if spare_number(&name).is_some() {
                shared.disk.remove_file(&shared.directory.join(name))?;
            }
        }
        let kept = sizes.holding(writer.offset);
        if kept < sizes.current {
            writer.file.punch(kept, sizes.current - kept)?;
        }
        Ok(())
    }
}
