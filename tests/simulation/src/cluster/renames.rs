//! What a power cut may do to a renamed directory, or to a file that has changed its directory.
//!
//! Until the rename is durable, the old name may return. Two rules hold all the same:
//!
//! 1. A durable file that the node has only moved is never lost.
//! 2. A directory that returns to its old name has all its durable files.
//!
//! A real power cut would seldom come at the right moment. So while a rename is not durable, the
//! rules are checked before and after each sync of a directory, on several disks that a power cut
//! could leave.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use calamus_disk::sim::FileId;
use calamus_disk::{CrashChoice, SimDisk};

use super::{Member, Trap, directory};
use crate::kernel;
use crate::trace::{self, require};

const IMAGES_PER_LOOK: usize = 6;

pub(super) struct Rename {
    from: PathBuf,
    /// The files that were durable at or below `from`.
    files: Vec<(PathBuf, FileId)>,
}

fn files_below(disk: &SimDisk, path: &Path) -> BTreeSet<FileId> {
    disk.files(path).into_iter().map(|(_, file)| file).collect()
}

impl Rename {
    /// Call it just before the rename.
    pub fn of(disk: &SimDisk, from: &Path) -> Rename {
        let durable = disk.crash(CrashChoice::LoseAll).files(from);
        let mut files = disk.files(from);
        files.retain(|file| durable.contains(file));
        Rename {
            from: from.to_owned(),
            files,
        }
    }

    fn is_undone_in(&self, image: &SimDisk) -> bool {
        let returned = files_below(image, &self.from);
        self.files.iter().any(|(_, file)| returned.contains(file))
    }

    /// `named` has the files that the node sees.
    fn check(&self, node: &str, named: &BTreeSet<FileId>, image: &SimDisk) {
        let left = files_below(image, directory());
        let is_undone = self.is_undone_in(image);
        for (path, file) in self.files.iter().filter(|(_, file)| !left.contains(file)) {
            let path = path.display();
            require!(
                !named.contains(file),
                "a power cut of {node} could now lose {path}, which was only moved"
            );
            require!(
                !is_undone,
                "a power cut of {node} could now bring back {} without {path}",
                self.from.display()
            );
        }
    }
}

impl Member {
    /// Checks the renames that are not durable, and forgets the others.
    pub(super) fn check_renames(&self) {
        let state = &mut *self.state();
        if state.renames.is_empty() {
            return;
        }
        let named = files_below(&state.disk, directory());
        let durable = state.disk.crash(CrashChoice::LoseAll);
        let seeded = |_| state.disk.crash(CrashChoice::Seeded(rand::random()));
        for image in (1..IMAGES_PER_LOOK).map(seeded).chain([durable.clone()]) {
            for rename in &state.renames {
                rename.check(&self.name, &named, &image);
            }
        }
        state.renames.retain(|rename| rename.is_undone_in(&durable));
    }

    /// Among faults, the process often ends before it has synced the rename.
    pub(super) fn after_rename(&self, rename: Rename) {
        trace::count("renames of or between directories", 1);
        self.state().renames.push(rename);
        self.check_renames();

        if !self.state().disk_faults.interrupts_renames || rand::random_bool(0.7) {
            return;
        }
        trace::count("renames that were interrupted", 1);
        self.state().disk_faults.trap = Some(Trap {
            file: None,
            calls: rand::random_range(0..3),
            delay: std::time::Duration::ZERO,
        });
        if rand::random() {
            trace::note("FAULT the process is killed after a rename");
            self.kill();
            kernel::exit();
        }
    }
}
