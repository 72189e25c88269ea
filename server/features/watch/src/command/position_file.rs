//! The `--position` file of a watch.

use std::io::Read;
use std::path::Path;
use std::{fs, io};

use calamus_client::Position;
use calamus_commands::common::replace_private_file;
use calamus_host::failure::Failure;

/// Any position is shorter, so a longer file is another one.
const MAX_BYTES: u64 = 4096;

/// Reads the saved position; `None` if the file does not exist.
pub(super) fn load(path: &Path) -> Result<Option<Position>, Failure> {
    let text = fs::File::open(path).and_then(|file| io::read_to_string(file.take(MAX_BYTES)));
    let position = match text {
        Ok(text) => text
            .parse::<Position>()
            .map(Some)
            .map_err(|error| error.to_string()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error.to_string()),
    };
    let next = "remove the file to start over, or pass another file with --position";
    position.map_err(|why| {
        Failure::new(
            format!("cannot resume from the position in {}", path.display()),
            why,
            next,
        )
    })
}

/// Replaces the file atomically and durably.
pub(super) fn save(path: &Path, position: &Position) -> Result<(), Failure> {
    let line = format!("{position}\n");
    replace_private_file(path, line.as_bytes()).map_err(|error| {
        let what = format!(
            "{position} was printed, but cannot be saved in {}",
            path.display()
        );
        Failure::new(
            what,
            error,
            "check the path given to --position; the next run prints it again",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_position_is_private_and_replaces_a_link() {
        use std::os::unix::fs::{PermissionsExt, symlink};

        let temp = tempfile::tempdir().unwrap();
        let wide = temp.path().join("wide");
        let link = temp.path().join("link");
        fs::write(&wide, "old").unwrap();
        fs::set_permissions(&wide, fs::Permissions::from_mode(0o644)).unwrap();
        symlink(&wide, &link).unwrap();

        save(&link, &Position::after_txn(1)).unwrap();
        assert_eq!(fs::read_to_string(&wide).unwrap(), "old");
        save(&wide, &Position::after_txn(1)).unwrap();
        for path in [link, wide] {
            let found = fs::symlink_metadata(path).unwrap();
            assert!(found.is_file());
            assert_eq!(found.permissions().mode() & 0o777, 0o600);
        }
    }

    #[test]
    fn a_position_is_replaced_atomically_and_a_malformed_file_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("position");
        assert_eq!(load(&path).unwrap(), None);
        for txn_id in [3, 12_345] {
            save(&path, &Position::after_txn(txn_id)).unwrap();
            assert_eq!(load(&path).unwrap(), Some(Position::after_txn(txn_id)));
        }
        assert_eq!(
            fs::read_dir(temp.path()).unwrap().count(),
            1,
            "no temporary file remains"
        );
        fs::write(&path, "7").unwrap();
        assert!(load(&path).unwrap_err().to_string().contains("position"));
    }
}
