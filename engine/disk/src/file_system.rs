//! Detects file systems with weaker guarantees than ext4 and XFS, and the names that a new volume
//! may contain.
//!
//! `docs/operations/disk-full.md` describes the same limits for operators.

use std::path::Path;

use rustix::io::retry_on_intr;

/// Names that file systems, file servers and desktops create on a volume.
const VOLUME_NAMES: [&str; 21] = [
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
    // A pod of the Helm chart keeps its earlier data here, because it has only one volume.
    "former-directories",
];

/// Whether a new volume may contain this name, like `lost+found` on ext4. A directory with only
/// such names counts as empty. Calamus never opens or removes them, since that often requires root.
#[must_use]
pub fn belongs_to_file_system(name: &str) -> bool {
    VOLUME_NAMES.contains(&name)
        || name
            .strip_prefix(".Trash-")
            .is_some_and(|user| user.parse::<u32>().is_ok())
}

/// How a file system differs from ext4 and XFS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Limit {
    /// Each write takes new space.
    CopiesOnWrite,
    /// The disk belongs to another machine.
    Network,
    /// Durability depends on a user-space program or a hypervisor.
    Program,
    /// The maximum file size is too small for a database.
    ShortFiles,
    /// A reboot erases the data.
    Memory,
    /// Removing the container erases the data.
    Container,
}

/// Keyed by the `statfs(2)` magic number. Unlisted file systems are assumed to behave like ext4.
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
                "which takes new space for each write: a full disk stalls even the deletes that \
                 ext4 and XFS still accept. Nothing is lost, and writes resume when space is \
                 freed. Set a quota for the other users of that disk"
            }
            Self::Network => {
                "a disk of another machine: this node stalls while that machine is unreachable. A \
                 full disk may show only as a failed sync, which takes the node out of the \
                 consensus. Do not share such a disk between nodes"
            }
            Self::Program => {
                "which another program implements: if that program does not pass syncs to a disk, \
                 a power cut may lose acknowledged writes"
            }
            Self::ShortFiles => {
                "whose files have 4 GiB at most: a larger database does not fit. Use ext4 or XFS"
            }
            Self::Memory => "which is memory: a reboot erases all data. Use it only for tests",
            Self::Container => {
                "the writable layer of a container: removing the container erases all data. Mount \
                 a volume there"
            }
        }
    }
}

/// A log message about the limits of the file system that holds `path`. Returns `None` if no limit
/// is known.
#[must_use]
pub fn file_system_limits(path: &Path) -> Option<String> {
    let (name, limit) = look_up(kind(path)?)?;
    Some(format!(
        "{} is on {name}, {}",
        path.display(),
        limit.words()
    ))
}

fn kind(path: &Path) -> Option<u32> {
    let found = retry_on_intr(|| rustix::fs::statfs(path)).ok()?;
    // The magic number is in the low 32 bits.
    #[allow(
        clippy::unnecessary_cast,
        reason = "the type depends on the architecture"
    )]
    u32::try_from(found.f_type as i64 & 0xFFFF_FFFF).ok()
}

fn look_up(kind: u32) -> Option<(&'static str, Limit)> {
    FILE_SYSTEMS
        .iter()
        .find(|(number, ..)| *number == kind)
        .map(|(_, name, limit)| (*name, *limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_system_is_listed_once_with_its_limit() {
        for (number, name, limit) in FILE_SYSTEMS {
            assert_eq!(
                look_up(number),
                Some((name, limit)),
                "{number:x} is listed twice"
            );
        }
        assert_eq!(look_up(0xEF53), None, "ext4 has no limit");
        assert_eq!(look_up(0x5846_5342), None, "XFS has no limit");
        assert_eq!(file_system_limits(Path::new("/no such directory")), None);
        let shared_memory = Path::new("/dev/shm");
        if kind(shared_memory) == Some(0x0102_1994) {
            let limits = file_system_limits(shared_memory).expect("it is memory");
            assert!(
                limits.starts_with("/dev/shm is on tmpfs, which is memory"),
                "{limits}"
            );
        }
    }
}
