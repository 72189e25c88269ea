//! Says why a restore into a directory has failed, and what to do next.

use std::path::Path;

use calamus_engine::backup::{ChainError, RestoreError, StoreError};
use calamus_host::backups::location::BackupLocation;
use calamus_host::failure::{Exit, Failure};

use crate::command;

/// As [`explain`], without the advice of `--replace`, which `--all-databases` excludes.
pub fn explain_for_all(from: &BackupLocation, to: &Path, error: &RestoreError) -> Failure {
    let failure = explain(from, to, error);
    if matches!(error, RestoreError::NotEmpty { .. }) {
        return failure.with_next(
            "choose an empty directory; keep this one, which may be newer than the backups",
        );
    }
    failure
}

pub fn explain(from: &BackupLocation, to: &Path, error: &RestoreError) -> Failure {
    let what = format!("cannot restore the backups at {from} to {}", to.display());
    let (next, exit) = match error {
        RestoreError::NoBackup
        | RestoreError::Chain(ChainError::Store(StoreError::NotFound { .. })) => (
            "check the URL; `calamus backup list --at URL` shows the available backups",
            Exit::Failed,
        ),
        RestoreError::Chain(error @ ChainError::Store(_)) => (command::advice(error), Exit::Failed),
        RestoreError::Chain(_) | RestoreError::Differs(_) => (
            "`calamus backup verify --at URL` shows the damage; --backup selects an earlier backup",
            Exit::No,
        ),
        RestoreError::Point(_) => (
            "`calamus backup list --at URL` shows the available backups",
            Exit::Failed,
        ),
        RestoreError::NotEmpty { .. } => {
            ("choose an empty directory, or pass --replace", Exit::Failed)
        }
        RestoreError::Stopped => ("run the same command again: it starts over", Exit::Failed),
        RestoreError::Locked(_) => ("stop the node that runs there first", Exit::Failed),
        _ => (
            "check the disk and its free space; the directory is unchanged",
            Exit::Failed,
        ),
    };
    Failure::new(what, error, next).with_exit(exit)
}
