//! The position file, which records the progress of a load.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use calamus_commands::input::TextOffset;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::commands::dump::position::read_position;
use crate::commands::replace_file;

/// The version of the file format.
const FORMAT: u32 = 1;
/// The length of the prefix that identifies an input.
const HASHED_BYTES: u64 = 64 << 10;

/// Everything before `offset` is acknowledged. The other fields identify the load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    format: u32,
    pub file_bytes: u64,
    /// FNV-1a of the first 64 KiB of the input.
    beginning_hash: String,
    tree: String,
    key: String,
    cluster_id: String,
    /// The offset in the decoded text at which loading resumes.
    pub offset: u64,
    /// The number of lines before `offset`.
    pub lines: u64,
    /// Whether `offset` is inside an array.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    in_array: bool,
    /// If `offset` is inside a dump: the number of its entries before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    in_dump: Option<u64>,
    /// Whether the tree was missing when the load of a dump began.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub creates_tree: bool,
    /// XXH3-128 of all bytes before `offset`. It allows the user to fix or extend the input after
    /// that offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    acknowledged_hash: Option<String>,
}

/// Reads `from..to`, but at most 64 KiB.
fn piece(input: &File, from: u64, to: u64) -> io::Result<Vec<u8>> {
    let length = usize::try_from((to - from).min(HASHED_BYTES)).expect("64 KiB at most");
    let mut bytes = vec![0; length];
    input.read_exact_at(&mut bytes, from)?;
    Ok(bytes)
}

/// An incremental hash of the input's prefix, which reads each byte once.
pub(super) struct PrefixHash {
    input: File,
    hasher: Xxh3,
    hashed: u64,
}

impl PrefixHash {
    pub fn new(input: &File) -> io::Result<PrefixHash> {
        Ok(PrefixHash {
            input: input.try_clone()?,
            hasher: Xxh3::new(),
            hashed: 0,
        })
    }

    /// The hash of all bytes before `offset`, which must not decrease from call to call.
    fn up_to(&mut self, offset: u64) -> io::Result<String> {
        while self.hashed < offset {
            let piece = piece(&self.input, self.hashed, offset)?;
            self.hasher.update(&piece);
            self.hashed += piece.len() as u64;
        }
        Ok(format!("{:032x}", self.hasher.digest128()))
    }
}

impl Position {
    /// The initial position for loading this input.
    pub fn of(input: &File, tree: &str, key: &str, cluster_id: &str) -> io::Result<Position> {
        let file_bytes = input.metadata()?.len();
        let beginning_hash = format!("{:016x}", fnv1a(&piece(input, 0, file_bytes)?));
        let tree = tree.to_owned();
        let key = key.to_owned();
        let cluster_id = cluster_id.to_owned();
        Ok(Position {
            format: FORMAT,
            file_bytes,
            beginning_hash,
            tree,
            key,
            cluster_id,
            ..Position::default()
        })
    }

    pub fn place(&self) -> TextOffset {
        TextOffset {
            offset: self.offset,
            lines: self.lines,
            in_array: self.in_array,
            in_dump: self.in_dump,
        }
    }

    pub fn move_to(&mut self, place: TextOffset) {
        self.offset = place.offset;
        self.lines = place.lines;
        self.in_array = place.in_array;
        self.in_dump = place.in_dump;
    }

    /// Reads the saved position and checks that it belongs to the same load as `begin`. Returns
    /// `begin` if there is no file. A changed input is accepted if it is uncompressed UTF-8
    /// (`is_plain`) and its acknowledged part is unchanged.
    pub fn resume(
        path: &Path,
        begin: Position,
        input: &File,
        is_plain: bool,
    ) -> Result<Position, String> {
        let Some(found) = read_position::<Position>(path, "load")? else {
            return Ok(begin);
        };
        let differs =
            |what: &str, was: &str, is: &str| Err(format!("{what} was {was} then and is {is} now"));
        if found.format != begin.format {
            return differs(
                "its format",
                &found.format.to_string(),
                &begin.format.to_string(),
            );
        }
        if found.tree != begin.tree || found.key != begin.key {
            let was = format!("{} by {}", found.tree, found.key);
            let is = format!("{} by {}", begin.tree, begin.key);
            return differs("the target", &was, &is);
        }
        if found.cluster_id != begin.cluster_id {
            return differs("the cluster", &found.cluster_id, &begin.cluster_id);
        }
        if is_plain && found.offset > found.file_bytes {
            return Err(format!(
                "it is damaged: offset {} is after the end of the input",
                found.offset
            ));
        }

        let can_compare_prefix = is_plain && found.offset <= begin.file_bytes;
        if can_compare_prefix && let Some(then) = &found.acknowledged_hash {
            let now = PrefixHash::new(input)
                .and_then(|mut hash| hash.up_to(found.offset))
                .map_err(|e| e.to_string())?;
            if now != *then {
                return Err(format!(
                    "the first {} lines of the input have changed since they were loaded",
                    found.lines
                ));
            }
        } else if found.file_bytes != begin.file_bytes {
            return differs(
                "the input's size",
                &found.file_bytes.to_string(),
                &begin.file_bytes.to_string(),
            );
        } else if found.beginning_hash != begin.beginning_hash {
            return differs(
                "the hash of the input's beginning",
                &found.beginning_hash,
                &begin.beginning_hash,
            );
        }
        Ok(Position {
            file_bytes: begin.file_bytes,
            beginning_hash: begin.beginning_hash,
            ..found
        })
    }

    /// Replaces the file atomically. `plain` hashes the input, if that is uncompressed UTF-8.
    pub fn save(&self, path: &Path, mut plain: Option<&mut PrefixHash>) -> io::Result<()> {
        let acknowledged_hash = plain.as_mut().and_then(|hash| hash.up_to(self.offset).ok());
        let mut content = Position {
            acknowledged_hash,
            ..self.clone()
        };
        if plain.is_some() {
            // The input may have grown during the load.
            content.file_bytes = content.file_bytes.max(self.offset);
        }
        replace_file(path, &content)
    }
}

/// 64-bit FNV-1a (Fowler, Noll, Vo). It detects a different file, not tampering.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn fnv1a_matches_the_published_vectors() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_position_is_resumed_only_by_the_same_load() {
        let dir = tempfile::tempdir().unwrap();
        let input = dir.path().join("in");
        let path = dir.path().join("position");
        fs::write(&input, "{}\n{}\n").unwrap();
        let file = || File::open(&input).unwrap();
        let of = |tree, key, cluster| Position::of(&file(), tree, key, cluster).unwrap();
        let resume = |begin| Position::resume(&path, begin, &file(), true);
        let begin = of("t", "id", "c");
        assert_eq!(resume(begin.clone()).unwrap(), begin);
        let half = Position {
            offset: 3,
            lines: 1,
            ..begin.clone()
        };
        half.save(&path, None).unwrap();
        assert_eq!(resume(begin.clone()).unwrap(), half);
        for (other, named) in [
            (of("u", "id", "c"), "target"),
            (of("t", "k", "c"), "target"),
            (of("t", "id", "d"), "cluster"),
        ] {
            let why = resume(other).unwrap_err();
            assert!(why.contains(named), "{why}");
        }
        fs::write(&input, "{ }\n{}").unwrap();
        assert!(resume(of("t", "id", "c")).unwrap_err().contains("hash"));
        fs::write(&input, "{}\n{}\n{}\n").unwrap();
        assert!(
            resume(of("t", "id", "c"))
                .unwrap_err()
                .contains("size was 6 then and is 9 now")
        );
        for bad in ["", "{}", "[", "{\"format\":1}"] {
            fs::write(&path, bad).unwrap();
            assert!(
                resume(begin.clone()).unwrap_err().contains("damaged"),
                "{bad}"
            );
        }
        Position {
            offset: 7,
            ..begin.clone()
        }
        .save(&path, None)
        .unwrap();
        assert!(resume(begin).unwrap_err().contains("after the end"));
    }

    #[test]
    fn an_input_may_change_after_the_acknowledged_part() {
        let dir = tempfile::tempdir().unwrap();
        let input = dir.path().join("in");
        let path = dir.path().join("position");
        fs::write(&input, "{\"a\":1}\n{\"a\":2,}\n").unwrap();
        let file = || File::open(&input).unwrap();
        let of = || Position::of(&file(), "t", "id", "c").unwrap();
        Position {
            offset: 8,
            lines: 1,
            ..of()
        }
        .save(&path, Some(&mut PrefixHash::new(&file()).unwrap()))
        .unwrap();
        fs::write(&input, "{\"a\":1}\n{\"a\":2}\n{\"a\":3}\n").unwrap();
        assert_eq!(
            Position::resume(&path, of(), &file(), true).unwrap().offset,
            8
        );
        fs::write(&input, "{\"a\":7}\n{\"a\":2}\n").unwrap();
        assert!(
            Position::resume(&path, of(), &file(), true)
                .unwrap_err()
                .contains("have changed")
        );
        fs::write(&input, "{}").unwrap();
        assert!(
            Position::resume(&path, of(), &file(), true)
                .unwrap_err()
                .contains("size")
        );

        let mut long = vec![b' '; 300_000];
        fs::write(&input, &long).unwrap();
        Position {
            offset: 300_000,
            ..of()
        }
        .save(&path, Some(&mut PrefixHash::new(&file()).unwrap()))
        .unwrap();
        long[150_000] = b'x';
        fs::write(&input, &long).unwrap();
        assert!(
            Position::resume(&path, of(), &file(), true)
                .unwrap_err()
                .contains("have changed")
        );
    }
}
