//! Checks and compares the files of stopped nodes. Nodes that stopped at the same entry have
//! identical data files.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use crate::process::clean_command;
use crate::{Context, Error, Result};

/// The engine's page size. A difference is reported by page and offset.
const PAGE_BYTES: usize = 8 << 10;

/// Runs `program check` on each directory, then compares all data files.
///
/// # Errors
/// The first failed check or difference.
pub fn clean_and_equal(program: &Path, directories: &[PathBuf]) -> Result<()> {
    for directory in directories {
        let output = clean_command(program).arg("check").arg(directory).output();
        let output = output.context(format!("cannot run {} check", program.display()))?;
        if !output.status.success() {
            let report =
                String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
            return Err(Error::new(format!(
                "{} fails the check ({}):\n{report}",
                directory.display(),
                output.status
            )));
        }
    }
    for pair in directories.windows(2) {
        let one = data_file(&pair[0])?;
        let other = data_file(&pair[1])?;
        if let Some(difference) = difference(&one, &other)? {
            return Err(Error::new(difference));
        }
    }
    Ok(())
}

/// Describes the first difference between two data files. Returns `None` if they are equal.
///
/// # Errors
/// If a file cannot be read.
pub fn difference(one: &Path, other: &Path) -> std::io::Result<Option<String>> {
    let first = File::open(one)?;
    let second = File::open(other)?;
    let length = first.metadata()?.len();
    let other_length = second.metadata()?.len();
    let mut left = BufReader::with_capacity(1 << 20, first);
    let mut right = BufReader::with_capacity(1 << 20, second);
    let one = one.display();
    let other = other.display();
    let common = length.min(other_length);
    let mut a = vec![0; PAGE_BYTES];
    let mut b = vec![0; PAGE_BYTES];
    for (number, start) in (0..common).step_by(PAGE_BYTES).enumerate() {
        let bytes = (common - start).min(PAGE_BYTES as u64) as usize;
        left.read_exact(&mut a[..bytes])?;
        right.read_exact(&mut b[..bytes])?;
        if a != b {
            let offset = a.iter().zip(&b).take_while(|(a, b)| a == b).count();
            return Ok(Some(format!(
                "{one} and {other} differ in page {number} from byte {offset} on"
            )));
        }
    }
    if length == other_length {
        return Ok(None);
    }
    Ok(Some(format!(
        "{one} has {length} bytes, {other} has {other_length}"
    )))
}

/// Returns the data file of the newest generation in a node's directory.
///
/// # Errors
/// If the directory cannot be read or holds no generation.
pub fn data_file(directory: &Path) -> std::io::Result<PathBuf> {
    let mut newest = None;
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_prefix('g')?.parse::<u64>().ok());
        newest = newest.max(number);
    }
    let newest = newest.ok_or_else(|| {
        std::io::Error::new(
            std::io::ErrorKind::NotFound,
            format!("{} holds no generation", directory.display()),
        )
    })?;
    Ok(directory.join(format!("g{newest}")).join("data"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_byte_or_one_page_of_difference_is_found() {
        let home = tempfile::tempdir().unwrap();
        let file = |name: &str, bytes: &[u8]| {
            std::fs::create_dir_all(home.path().join(name).join("g3")).unwrap();
            std::fs::create_dir_all(home.path().join(name).join("g12")).unwrap();
            std::fs::write(home.path().join(name).join("g12/data"), bytes).unwrap();
            data_file(&home.path().join(name)).unwrap()
        };
        let mut bytes = vec![7; 3 * PAGE_BYTES];
        let one = file("one", &bytes);
        let same = file("same", &bytes);
        assert_eq!(difference(&one, &same).unwrap(), None);
        bytes[PAGE_BYTES + 5] = 8;
        let found = difference(&one, &file("byte", &bytes)).unwrap().unwrap();
        assert!(found.contains("in page 1 from byte 5"), "{found}");
        let longer = file("longer", &vec![7; 4 * PAGE_BYTES]);
        assert!(
            difference(&one, &longer)
                .unwrap()
                .unwrap()
                .contains("bytes")
        );
    }
}
