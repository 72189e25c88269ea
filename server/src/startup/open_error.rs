//! The engine's reasons for not opening a directory, for an operator.

use std::io::ErrorKind;
use std::path::Path;

use calamus_engine::error::StorageError;
use calamus_engine::{ApplyError, OpenError};

use crate::failure::Failure;
use crate::serve::PID_FILE;

/// What to do about a directory that cannot be trusted any more.
const REFILL: &str = "if the node is part of a cluster: keep a copy of the directory, remove it, and start the node \
with its old --name and --join; it is filled from its peers. `calamus check DIR` says what is damaged";

/// Whether no other try opens the directory, and only other nodes have what was in it. What another version of this program
/// wrote is sound, and that one opens it.
pub fn is_damage(error: &OpenError) -> bool {
    let is_bad = match error {
        OpenError::Storage(error) | OpenError::Replay(ApplyError::Storage(error)) => {
            let is_gone =
                matches!(error, StorageError::Io { operation: "open" | "list", kind: ErrorKind::NotFound, .. });
            is_gone || error.damage().is_some() || error.is_unreadable()
        }
        OpenError::Meta { .. }
        | OpenError::Damaged { .. }
        | OpenError::JournalDamaged { .. }
        | OpenError::Replay(ApplyError::PageDiffers { .. } | ApplyError::DigestDiffers { .. }) => true,
        _ => false,
    };
    is_bad && !error.to_string().contains("format version")
}

/// What happened, why, and what to do next.
pub fn explain(dir: &Path, error: &OpenError) -> Failure {
    let what = format!("cannot open the directory {}", dir.display());
    match error {
        OpenError::Locked(_) => Failure::new(
            what,
            "another process has it open: a directory is for one process at a time",
            format!("stop that process (its id is in {}), or give another --dir", dir.join(PID_FILE).display()),
        ),
        OpenError::Missing(_) | OpenError::Exists(_) | OpenError::Options(_) => {
            Failure::new(what, error, "check the path given to --dir")
        }
        OpenError::Storage(inner) if inner.is_no_space() => Failure::new(
            what,
            error,
            "make room on that file system, or raise the quota or `ulimit -f`, and start again",
        ),
        OpenError::Storage(StorageError::Io { .. }) => {
            Failure::new(what, error, "check the permissions and the disk, and start again")
        }
        _ => Failure::new(what, error, REFILL),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_error_is_damage_and_so_is_what_replay_finds() {
        let unreadable = StorageError::io("g1/data", 0, "read", &rustix::io::Errno::IO.into());
        for error in [unreadable, StorageError::corrupted("g1/data", 0, "no leaf")] {
            assert!(is_damage(&error.clone().into()));
            assert!(is_damage(&OpenError::Replay(error.into())));
        }
    }

    #[test]
    fn what_another_version_wrote_or_a_disk_refuses_is_no_damage() {
        let meta = |what: &str| OpenError::Meta { file: "node.meta".into(), what: what.to_owned() };
        assert!(is_damage(&meta("both slots are torn")));
        assert!(!is_damage(&meta("a format version that this program does not know; use the program that wrote it")));
        assert!(is_damage(&StorageError::corrupted("data", 0, "no superblock".to_owned()).into()));
        let refused = std::io::Error::from(std::io::ErrorKind::PermissionDenied);
        assert!(!is_damage(&StorageError::io("data", 0, "open", &refused).into()));
        assert!(!is_damage(&OpenError::Locked("dir".into())));
        let gone = std::io::Error::from(ErrorKind::NotFound);
        assert!(is_damage(&StorageError::io("g1/data", 0, "open", &gone).into()));
    }
}
