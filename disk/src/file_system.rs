//! What the file system of a directory cannot promise, in words.
//!
//! Everywhere a commit is durable when a sync has succeeded, and no write is lost on a full disk. File systems differ in
//! what happens before that: see `docs/operations/disk-full.md`, which has the same table.

use std::path::Path;

use rustix::io::retry_on_intr;

/// What file systems, file servers and desktops put on a volume by themselves.
const VOLUME_NAMES: [&str; 20] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    "quota.user",
    "quota.group",
    ".zfs",
    ".snap",
    ".snapshot",
    ".snapshots",
    "#snapshot",
    "#recycle",
    "@eaDir",
    ".trashcan",
    "System Volume Information",
    "$RECYCLE.BIN",
    ".DS_Store",
    ".fseventsd",
    ".Spotlight-V100",
    ".Trash",
    ".Trashes",
];

/// Whether a new disk may hold this name, as ext4 holds `lost+found`. A directory with only such names is empty. They are
/// never opened or removed: often only root may.
#[must_use]
pub fn belongs_to_file_system(name: &str) -> bool {
    VOLUME_NAMES.contains(&name) || name.strip_prefix(".Trash-").is_some_and(|user| user.parse::<u32>().is_ok())
}

/// What is not as on ext4 and XFS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Limit {
    /// Each write takes new space.
    CopiesOnWrite,
    /// The disk belongs to another machine.
    Network,
    /// Whatever a program behind it makes of it.
    Program,
    /// No file is as long as a database may get.
    ShortFiles,
    /// It is gone with the machine.
    Memory,
    /// It is gone with the container.
    Container,
}

/// By the number that `statfs(2)` gives; what is not here is taken to be as ext4.
const FILE_SYSTEMS: [(u32, &str, Limit); 21] = [
    (0x9123_683E, "btrfs", Limit::CopiesOnWrite),
    (0x2FC1_2FC1, "ZFS", Limit::CopiesOnWrite),
    (0xCA45_1A4E, "bcachefs", Limit::CopiesOnWrite),
    (0x0000_3434, "NILFS", Limit::CopiesOnWrite),
    (0x0000_6969, "NFS", Limit::Network),
    (0xFF53_4D42, "CIFS", Limit::Network),
    (0xFE53_4D42, "SMB", Limit::Network),
    (0x0000_517B, "SMB", Limit::Network),
    (0x00C3_6400, "Ceph", Limit::Network),
    (0x0BD0_0BD0, "Lustre", Limit::Network),
    (0x4750_4653, "GPFS", Limit::Network),
    (0x0102_1997, "9p", Limit::Program),
    (0x6573_5546, "FUSE", Limit::Program),
    (0x786F_4256, "a VirtualBox folder", Limit::Program),
    (0xBACB_ACBC, "a VMware folder", Limit::Program),
    (0x0000_4D44, "FAT", Limit::ShortFiles),
    (0x0102_1994, "tmpfs", Limit::Memory),
    (0x8584_58F6, "ramfs", Limit::Memory),
    (0x794C_7630, "overlayfs", Limit::Container),
    (0x6175_6673, "aufs", Limit::Container),
    (0xF15F, "eCryptfs", Limit::Program),
];

impl Limit {
    fn words(self) -> &'static str {
        match self {
            Self::CopiesOnWrite => {
                "which takes new space for each write: a full disk holds up writes, deletes too, that ext4 and XFS still take. \
                 Nothing is lost, and they continue when there is space. Set a quota for the other users of that disk"
            }
            Self::Network => {
                "a disk of another machine: when that does not answer, this node waits, and a full disk may show only when a \
                 sync fails, which stops the node's part in the consensus. Let no two nodes share one such disk"
            }
            Self::Program => {
                "behind which there is another program: whether a sync puts data on a disk is up to that. A power cut may take \
                 what was acknowledged, if it does not"
            }
            Self::ShortFiles => "whose files have 4 GiB at most: a larger database does not fit. Use ext4 or XFS",
            Self::Memory => "which is memory: when this machine restarts, all of it is gone. Use it for tests",
            Self::Container => {
                "the writable layer of a container: all of it is gone when the container is removed. Mount a volume there"
            }
        }
    }
}

/// What the file system that holds `path` cannot promise, in one sentence for a log; `None` where it is all that is hoped
/// for, as ext4 and XFS are, or where it does not say what it is.
#[must_use]
pub fn file_system_limits(path: &Path) -> Option<String> {
    let (name, limit) = look_up(kind(path)?)?;
    Some(format!("{} is on {name}, {}", path.display(), limit.words()))
}

fn kind(path: &Path) -> Option<u32> {
    let found = retry_on_intr(|| rustix::fs::statfs(path)).ok()?;
    // Of a machine word only the lower half says it.
    #[allow(clippy::unnecessary_cast, reason = "it is another type on other processors")]
    u32::try_from(found.f_type as i64 & 0xFFFF_FFFF).ok()
}

fn look_up(kind: u32) -> Option<(&'static str, Limit)> {
    FILE_SYSTEMS.iter().find(|(number, ..)| *number == kind).map(|(_, name, limit)| (*name, *limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_system_is_there_once_and_says_what_to_expect() {
        for (number, name, limit) in FILE_SYSTEMS {
            assert_eq!(look_up(number), Some((name, limit)), "{number:x} is there twice");
        }
        assert_eq!(look_up(0xEF53), None, "ext4 promises all of it");
        assert_eq!(look_up(0x5846_5342), None, "and so does XFS");
        assert_eq!(file_system_limits(Path::new("/no such directory")), None);
        let shared_memory = Path::new("/dev/shm");
        if kind(shared_memory) == Some(0x0102_1994) {
            let limits = file_system_limits(shared_memory).expect("it is memory");
            assert!(limits.starts_with("/dev/shm is on tmpfs, which is memory"), "{limits}");
        }
    }
}
