//! The `--position` file of a watch.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use calamus_client::Position;

use crate::cli::Failure;

/// Reads the saved position; `None` if the file does not exist.
pub(super) fn load(path: &Path) -> Result<Option<Position>, Failure> {
    let position = match fs::read_to_string(path) {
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

/// Replaces the file atomically: writes a temporary file, syncs it and renames it.
pub(super) fn save(path: &Path, position: &Position) -> Result<(), Failure> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let temporary = path.with_file_name(name);
    let saved = calamus_disk::private::create_file(&temporary).and_then(|mut file| {
        writeln!(file, "{position}")?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    });
    saved.map_err(|error| {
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
