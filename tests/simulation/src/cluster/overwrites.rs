//! What a power cut may do to a journal in which a write has gone back.
//!
//! Whichever sectors reach the disk, the journal must not look damaged. Such writes are rare, and
//! few mixtures of old and new sectors can do harm. So the rule is checked just before the sync, on
//! many disks that a power cut could leave.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::{CrashChoice, Disk, SimDisk};
use calamus_engine::journal::survey;

use super::named::{FOLDER, folder_of};
use super::{Member, directory};
use crate::trace;

const IMAGES_PER_LOOK: u64 = 32;

/// Why the journal could not be opened from `image`.
fn defect_in(image: SimDisk, journal: &Path) -> Option<String> {
    let image: Arc<dyn Disk> = Arc::new(image);
    match survey(&image, journal, &mut |_, _, _| {}) {
        Ok(found) => Some(found.damage.first()?.error().to_string()),
        Err(error) => Some(error.to_string()),
    }
}

impl Member {
    /// Call it just before an overwrite in `segment` becomes durable.
    pub(super) fn check_journal_overwrite(&self, segment: &Path) {
        let state = self.state();
        let had_rot = if segment.starts_with(directory().join(FOLDER)) {
            state
                .rotten_copies
                .iter()
                .any(|id| segment.starts_with(folder_of(id)))
        } else {
            state.had_rot
        };
        let disk = state.disk.clone();
        drop(state);
        let journal = segment.parent().expect("a file has a directory");
        // A journal that is being created or removed is unsound without any torn write.
        let is_sound = |choice| defect_in(disk.crash(choice), journal).is_none();
        if had_rot || !is_sound(CrashChoice::LoseAll) || !is_sound(CrashChoice::KeepAll) {
            return;
        }

        trace::count("overwrites in a journal that were examined", 1);
        for seed in 0..IMAGES_PER_LOOK {
            let image = disk.crash(CrashChoice::Seeded(seed));
            if let Some(defect) = defect_in(image, journal) {
                let name = &self.name;
                trace::fail(format!(
                    "a power cut of {name} could now damage its journal: {defect}"
                ));
            }
        }
    }
}
