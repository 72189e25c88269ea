//! How far a load came, in a file that is replaced as a whole.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::cli::data::input::Place;

/// The version of the file's form.
const FORMAT: u32 = 1;
/// So much of the input's beginning is hashed.
const HASHED_BYTES: u64 = 64 << 10;

/// Everything before `offset` is acknowledged. The rest says of which load this is true.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    format: u32,
    pub file_bytes: u64,
    /// FNV-1a of the first 64 KiB of the input.
    beginning_hash: String,
    tree: String,
    key: String,
    cluster_id: String,
    /// The byte of the text at which the first document begins that is not known to be acknowledged.
    pub offset: u64,
    /// How many lines are before it.
    pub lines: u64,
    /// It is within an array.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    in_array: bool,
    /// XXH3-128 of all bytes before `offset`. With it, the input may be mended or grow after that byte.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    acknowledged_hash: Option<String>,
}

/// Up to 64 KiB from this byte on.
fn piece(input: &File, from: u64, to: u64) -> io::Result<Vec<u8>> {
    let length = usize::try_from((to - from).min(HASHED_BYTES)).expect("64 KiB at most");
    let mut bytes = vec![0; length];
    input.read_exact_at(&mut bytes, from)?;
    Ok(bytes)
}

/// A running hash of an input's beginning, so that each byte is read for it once.
pub(super) struct PrefixHash {
    input: File,
    hasher: Xxh3,
    hashed: u64,
}

impl PrefixHash {
    pub fn new(input: &File) -> io::Result<PrefixHash> {
        Ok(PrefixHash { input: input.try_clone()?, hasher: Xxh3::new(), hashed: 0 })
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
    /// The beginning of a load of this file.
    pub fn of(input: &File, tree: &str, key: &str, cluster_id: &str) -> io::Result<Position> {
        let file_bytes = input.metadata()?.len();
        let beginning_hash = format!("{:016x}", fnv1a(&piece(input, 0, file_bytes)?));
        let (tree, key, cluster_id) = (tree.to_owned(), key.to_owned(), cluster_id.to_owned());
        Ok(Position { format: FORMAT, file_bytes, beginning_hash, tree, key, cluster_id, ..Position::default() })
    }

    pub fn place(&self) -> Place {
        Place { offset: self.offset, lines: self.lines, in_array: self.in_array }
    }

    pub fn move_to(&mut self, Place { offset, lines, in_array }: Place) {
        (self.offset, self.lines, self.in_array) = (offset, lines, in_array);
    }

    /// The position in this file, if it is of the load that `begin` begins; `begin` if there is no file. An input that changed is
    /// taken if what is acknowledged of it did not, and if its bytes are its text (`is_plain`).
    pub fn resume(path: &Path, begin: Position, input: &File, is_plain: bool) -> Result<Position, String> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(begin),
            Err(e) => return Err(e.to_string()),
        };
        let found: Position = serde_json::from_slice(&bytes).map_err(|e| format!("it is damaged: {e}"))?;
        let differs = |what: &str, was: &str, is: &str| Err(format!("{what} was {was} then and is {is} now"));
        if found.format != begin.format {
            return differs("its format", &found.format.to_string(), &begin.format.to_string());
        }
        if (&found.tree, &found.key) != (&begin.tree, &begin.key) {
            let (was, is) = (format!("{} by {}", found.tree, found.key), format!("{} by {}", begin.tree, begin.key));
            return differs("the target", &was, &is);
        }
        if found.cluster_id != begin.cluster_id {
            return differs("the cluster", &found.cluster_id, &begin.cluster_id);
        }
        if is_plain && found.offset > found.file_bytes {
            return Err(format!("it is damaged: offset {} is after the end of the input", found.offset));
        }
        if let Some(then) = found.acknowledged_hash.as_ref().filter(|_| is_plain && found.offset <= begin.file_bytes) {
            let now =
                PrefixHash::new(input).and_then(|mut hash| hash.up_to(found.offset)).map_err(|e| e.to_string())?;
            if now != *then {
                return Err(format!(
                    "the first {} lines of the input, which are loaded, have changed since",
                    found.lines
                ));
            }
        } else if found.file_bytes != begin.file_bytes {
            return differs("the input's size", &found.file_bytes.to_string(), &begin.file_bytes.to_string());
        } else if found.beginning_hash != begin.beginning_hash {
            return differs("the hash of the input's beginning", &found.beginning_hash, &begin.beginning_hash);
        }
        Ok(Position { file_bytes: begin.file_bytes, beginning_hash: begin.beginning_hash, ..found })
    }

    /// Replaces the file: written beside, synced, renamed. `plain`: the input, if its bytes are its text.
    pub fn save(&self, path: &Path, mut plain: Option<&mut PrefixHash>) -> io::Result<()> {
        let acknowledged_hash = plain.as_mut().and_then(|hash| hash.up_to(self.offset).ok());
        let mut content = Position { acknowledged_hash, ..self.clone() };
        if plain.is_some() {
            // It may have grown while it was loaded.
            content.file_bytes = content.file_bytes.max(self.offset);
        }
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(".new");
        let beside = path.with_file_name(name);
        let mut file = File::create(&beside)?;
        io::Write::write_all(&mut file, &serde_json::to_vec_pretty(&content).expect("numbers and strings encode"))?;
        file.sync_all()?;
        fs::rename(&beside, path)
    }
}

/// FNV-1a, 64 bits (Fowler, Noll, Vo): to notice another file, not an enemy.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fnv1a_is_the_published_one() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_position_is_taken_up_only_by_the_load_that_left_it() {
        let dir = tempfile::tempdir().unwrap();
        let (input, path) = (dir.path().join("in"), dir.path().join("position"));
        fs::write(&input, "{}\n{}\n").unwrap();
        let file = || File::open(&input).unwrap();
        let of = |tree, key, cluster| Position::of(&file(), tree, key, cluster).unwrap();
        let resume = |begin| Position::resume(&path, begin, &file(), true);
        let begin = of("t", "id", "c");
        assert_eq!(resume(begin.clone()).unwrap(), begin);
        let half = Position { offset: 3, lines: 1, ..begin.clone() };
        half.save(&path, None).unwrap();
        assert_eq!(resume(begin.clone()).unwrap(), half);
        for (other, named) in
            [(of("u", "id", "c"), "target"), (of("t", "k", "c"), "target"), (of("t", "id", "d"), "cluster")]
        {
            let why = resume(other).unwrap_err();
            assert!(why.contains(named), "{why}");
        }
        fs::write(&input, "{ }\n{}").unwrap();
        assert!(resume(of("t", "id", "c")).unwrap_err().contains("hash"));
        fs::write(&input, "{}\n{}\n{}\n").unwrap();
        assert!(resume(of("t", "id", "c")).unwrap_err().contains("size was 6 then and is 9 now"));
        for bad in ["", "{}", "[", "{\"format\":1}"] {
            fs::write(&path, bad).unwrap();
            assert!(resume(begin.clone()).unwrap_err().contains("damaged"), "{bad}");
        }
        Position { offset: 7, ..begin.clone() }.save(&path, None).unwrap();
        assert!(resume(begin).unwrap_err().contains("after the end"));
    }

    #[test]
    fn an_input_may_change_after_what_is_acknowledged() {
        let dir = tempfile::tempdir().unwrap();
        let (input, path) = (dir.path().join("in"), dir.path().join("position"));
        fs::write(&input, "{\"a\":1}\n{\"a\":2,}\n").unwrap();
        let file = || File::open(&input).unwrap();
        let of = || Position::of(&file(), "t", "id", "c").unwrap();
        Position { offset: 8, lines: 1, ..of() }.save(&path, Some(&mut PrefixHash::new(&file()).unwrap())).unwrap();
        fs::write(&input, "{\"a\":1}\n{\"a\":2}\n{\"a\":3}\n").unwrap();
        assert_eq!(Position::resume(&path, of(), &file(), true).unwrap().offset, 8);
        fs::write(&input, "{\"a\":7}\n{\"a\":2}\n").unwrap();
        assert!(Position::resume(&path, of(), &file(), true).unwrap_err().contains("have changed"));
        fs::write(&input, "{}").unwrap();
        assert!(Position::resume(&path, of(), &file(), true).unwrap_err().contains("size"));

        let mut long = vec![b' '; 300_000];
        fs::write(&input, &long).unwrap();
        Position { offset: 300_000, ..of() }.save(&path, Some(&mut PrefixHash::new(&file()).unwrap())).unwrap();
        long[150_000] = b'x';
        fs::write(&input, &long).unwrap();
        assert!(Position::resume(&path, of(), &file(), true).unwrap_err().contains("have changed"));
    }
}
