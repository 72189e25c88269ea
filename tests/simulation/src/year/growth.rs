//! The load keeps a bounded amount of data, so the files must stop growing once all retentions apply.

use std::path::Path;

use calamus_disk::{Disk, OpenMode, SimDisk};

use super::DAYS;
use crate::cluster::share::ROOT;
use crate::cluster::{cluster, directory};
use crate::trace::{self, require};

/// After this day, no size may exceed twice its peak until then.
const LAST_DAY_OF_GROWTH: u32 = DAYS / 2;

/// The largest sizes in the first half of the year, in bytes.
#[derive(Default)]
pub struct Growth {
    node_peak: u64,
    backups_peak: u64,
}

impl Growth {
    pub fn check(&mut self, day: u32) {
        let disk = cluster().members()[0].state().disk.clone();
        let node_bytes = bytes_below(&disk, directory());
        let share = cluster().share.lock().content();
        let backup_bytes = bytes_below(&share, Path::new(ROOT));
        trace::note(format_args!(
            "the first node has {node_bytes} bytes, and the backups have {backup_bytes}"
        ));

        let sizes = [
            ("the first node", node_bytes, &mut self.node_peak),
            ("the backups", backup_bytes, &mut self.backups_peak),
        ];
        for (what, bytes, peak) in sizes {
            if day <= LAST_DAY_OF_GROWTH {
                *peak = bytes.max(*peak);
            }
            require!(
                bytes <= 2 * *peak,
                "the files of {what} have grown from at most {peak} to {bytes} bytes"
            );
        }
    }
}

fn bytes_below(disk: &SimDisk, folder: &Path) -> u64 {
    let mut bytes = 0;
    for (path, _) in disk.files(folder) {
        let file = disk.open(&path, OpenMode::Read).expect("it was listed");
        bytes += file.len().expect("the disk works");
    }
    bytes
}
