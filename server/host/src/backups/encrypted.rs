//! Encrypts every object of a backup store.
//!
//! ```text
//! header   "CALAMUS\xe1" 8 | key id 8 | salt 32 | XXH3-64 of these, little endian 8
//! chunk    up to 64 KiB, encrypted with AES-256-GCM | tag 16           only the last one is shorter, and it may be empty
//! ```
//!
//! HKDF-SHA256 derives each object's key from the backup key, the salt and the object's name. A
//! chunk's nonce is its number, with a flag for the last one (the STREAM construction of Hoang,
//! Reyhanitabar, Rogaway and Vizár, 2015). So a chunk that is changed, moved, dropped or taken from
//! another object fails, and so does an object that is cut short or renamed. The manifest, which is
//! encrypted too, lists the parts. The header's checksum only tells damage from a wrong key.
//!
//! With a key, plain objects are refused: an attacker could have put them there. So a location is
//! encrypted entirely or not at all. The names and sizes of objects stay visible.

use std::sync::Arc;

use calamus_engine::backup::{
    BackupStore, LockMode, ObjectInfo, ObjectLock, ObjectWriter, StoreError,
};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use xxhash_rust::xxh3::xxh3_64;

use super::keys::Key;

const MAGIC: &[u8; 8] = b"CALAMUS\xe1";
const HEADER_BYTES: usize = 56;
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
const SEALED_BYTES: usize = CHUNK_BYTES + TAG_BYTES;

fn key_id(key: &Key) -> [u8; 8] {
    let tag = hmac::sign(
        &hmac::Key::new(hmac::HMAC_SHA256, key),
        b"calamus backup key id",
    );
    *tag.as_ref().first_chunk().expect("a tag has 32 bytes")
}

/// The id of a key, as messages and listings show it. It reveals nothing of the key.
pub fn key_name(key: &Key) -> String {
    hex::encode(key_id(key))
}

fn header(id: &[u8], salt: &[u8]) -> Vec<u8> {
    let fields = [MAGIC, id, salt].concat();
    [&fields[..], &xxh3_64(&fields).to_le_bytes()].concat()
}

fn object_key(key: &Key, salt: &[u8], name: &str) -> LessSafeKey {
    let secret = Salt::new(HKDF_SHA256, salt).extract(key);
    let info = [b"calamus backup object ", name.as_bytes()];
    let material = secret.expand(&info, &AES_256_GCM).expect("a key is short");
    LessSafeKey::new(material.into())
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut bytes = [0; 12];
    bytes[3..11].copy_from_slice(&number.to_be_bytes());
    bytes[11] = is_last.into();
    Nonce::assume_unique_for_key(bytes)
}

/// A store that encrypts with its first key. Without keys it passes objects through, and recognises
/// encrypted ones.
pub struct EncryptedStore {
    inner: Arc<dyn BackupStore>,
    keys: Vec<Key>,
}

impl EncryptedStore {
    pub fn new(inner: Arc<dyn BackupStore>, keys: Vec<Key>) -> EncryptedStore {
        EncryptedStore { inner, keys }
    }

    /// The intact header of an object; `None` if the object is plain JSON.
    fn header_of(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let found = self.inner.read(name, 0, HEADER_BYTES)?;
        // The manifest and the progress are JSON, and one of them is read before any part.
        if found.starts_with(b"{") {
            return Ok(None);
        }
        if found.len() < HEADER_BYTES || found != header(&found[8..16], &found[16..48]) {
            return Err(StoreError::Damaged {
                name: name.to_owned(),
                what: "its header is not intact".to_owned(),
            });
        }
        Ok(Some(found))
    }

    fn cipher_of(&self, name: &str) -> Result<LessSafeKey, StoreError> {
        let Some(found) = self.header_of(name)? else {
            let text = "these backups are not encrypted; omit the key to read them, and give \
                        encrypted backups a location of their own";
            return Err(StoreError::Key(text.to_owned()));
        };
        let id = &found[8..16];
        let salt = &found[16..48];
        if let Some(key) = self.keys.iter().find(|key| key_id(key) == id) {
            return Ok(object_key(key, salt, name));
        }

        Err(StoreError::Key(format!(
            "the key is wrong: {name} is encrypted with the key whose id is {}, not with {}; use \
             that key, or add it as a further line",
            hex::encode(id),
            self.key_ids().join(" or ")
        )))
    }

    fn read_plain(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        let bytes = self.inner.read(name, offset, length)?;
        if offset == 0 && bytes.starts_with(MAGIC) {
            let text = "these backups are encrypted; give their key with --key-file or \
                        --key-command, or with key_file or key_command in a node's target";
            return Err(StoreError::Key(text.to_owned()));
        }
        Ok(bytes)
    }
}

impl BackupStore for EncryptedStore {
    fn create(&self, name: &str) -> Result<Box<dyn ObjectWriter>, StoreError> {
        let mut inner = self.inner.create(name)?;
        let Some(key) = self.keys.first() else {
            return Ok(inner);
        };
        let salt: [u8; 32] = rand::random();
        inner.write(&header(&key_id(key), &salt))?;
        Ok(Box::new(Sealer {
            inner,
            key: object_key(key, &salt, name),
            number: 0,
            chunk: Vec::with_capacity(SEALED_BYTES),
        }))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
        if self.keys.is_empty() {
            return self.inner.put(name, bytes);
        }
        let mut writer = self.create(name)?;
        writer.write(bytes)?;
        writer.finish()
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> Result<Vec<u8>, StoreError> {
        if self.keys.is_empty() {
            return self.read_plain(name, offset, length);
        }
        let key = self.cipher_of(name)?;
        let first = offset / CHUNK_BYTES as u64;
        let skipped = offset as usize % CHUNK_BYTES;
        // A read that ends with a full chunk takes the next one too, so reading to the end always
        // checks the end.
        let count = (skipped + length) / CHUNK_BYTES + 1;
        let mut bytes = self.inner.read(
            name,
            HEADER_BYTES as u64 + first * SEALED_BYTES as u64,
            count * SEALED_BYTES,
        )?;

        let mut opened = 0;
        let mut has_end = false;
        for (at, number) in (0..bytes.len()).step_by(SEALED_BYTES).zip(first..) {
            let sealed = at..bytes.len().min(at + SEALED_BYTES);
            has_end = sealed.len() < SEALED_BYTES;
            let Ok(plain) =
                key.open_in_place(nonce(number, has_end), Aad::empty(), &mut bytes[sealed])
            else {
                let what = format!(
                    "its chunk {number} fails authentication: it was changed, moved or cut short"
                );
                return Err(StoreError::Damaged {
                    name: name.to_owned(),
                    what,
                });
            };
            let plain_bytes = plain.len();
            bytes.copy_within(at..at + plain_bytes, opened);
            opened += plain_bytes;
        }
        if !has_end && opened < count * CHUNK_BYTES {
            return Err(StoreError::Damaged {
                name: name.to_owned(),
                what: "it was cut short".to_owned(),
            });
        }

        bytes.truncate(opened.min(skipped + length));
        bytes.drain(..skipped.min(opened));
        Ok(bytes)
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        let mut objects = self.inner.list(prefix)?;
        if self.keys.is_empty() {
            return Ok(objects);
        }
        for object in &mut objects {
            let sealed = object.bytes.saturating_sub(HEADER_BYTES as u64);
            let full = sealed / SEALED_BYTES as u64;
            let rest = sealed % SEALED_BYTES as u64;
            object.bytes = full * CHUNK_BYTES as u64 + rest.saturating_sub(TAG_BYTES as u64);
        }
        Ok(objects)
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.inner.delete(name)
    }

    fn lock(&self, name: &str, mode: LockMode) -> Result<Option<ObjectLock>, StoreError> {
        self.inner.lock(name, mode)
    }

    fn discard_unfinished(&self, is_abandoned: &dyn Fn(&str) -> bool) -> Result<(), StoreError> {
        self.inner.discard_unfinished(is_abandoned)
    }

    fn key_ids(&self) -> Vec<String> {
        self.keys.iter().map(key_name).collect()
    }

    fn key_of(&self, name: &str) -> Result<Option<String>, StoreError> {
        let header = self.header_of(name)?;
        Ok(header.map(|header| hex::encode(&header[8..16])))
    }
}

struct Sealer {
    inner: Box<dyn ObjectWriter>,
    key: LessSafeKey,
    number: u64,
    chunk: Vec<u8>,
}

impl Sealer {
    fn seal(&mut self) -> Result<(), StoreError> {
        let nonce = nonce(self.number, self.chunk.len() < CHUNK_BYTES);
        self.key
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut self.chunk)
            .expect("a chunk is short");
        self.number += 1;
        let written = self.inner.write(&self.chunk);
        self.chunk.clear();
        written
    }
}

impl ObjectWriter for Sealer {
    fn write(&mut self, mut bytes: &[u8]) -> Result<(), StoreError> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK_BYTES - self.chunk.len()));
            self.chunk.extend_from_slice(now);
            bytes = later;
            if self.chunk.len() == CHUNK_BYTES {
                self.seal()?;
            }
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<(), StoreError> {
        self.seal()?;
        self.inner.finish()
    }
}

#[cfg(test)]
mod tests {
    use calamus_engine::RealDisk;
    use calamus_engine::backup::DirectoryStore;
    use calamus_fuzz::Fuzz;

    use super::*;

    fn open(dir: &tempfile::TempDir, keys: &[u8]) -> EncryptedStore {
        let inner = Arc::new(DirectoryStore::new(Arc::new(RealDisk::new()), dir.path()));
        EncryptedStore::new(inner, keys.iter().map(|byte| [*byte; 32]).collect())
    }

    fn content(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn any_range_of_any_length_reads_back() {
        let dir = tempfile::tempdir().unwrap();
        let edges = [
            0,
            1,
            CHUNK_BYTES - 1,
            CHUNK_BYTES,
            CHUNK_BYTES + 1,
            2 * CHUNK_BYTES,
            2 * CHUNK_BYTES + 7,
        ];
        for total in edges {
            let store = open(&dir, &[2, 1]);
            let bytes = content(total);
            open(&dir, &[1]).put("b/part", &bytes).unwrap();
            assert_eq!(store.list("").unwrap()[0].bytes, total as u64);
            for (offset, length) in edges
                .into_iter()
                .filter(|at| *at <= total)
                .flat_map(|at| edges.map(|n| (at, n)))
            {
                let read = store.read("b/part", offset as u64, length).unwrap();
                assert!(
                    read == bytes[offset..total.min(offset + length)],
                    "{length} at {offset} of {total}"
                );
            }
        }
    }

    #[test]
    fn every_change_of_bytes_order_end_or_name_is_damage() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir, &[1]);
        let path = dir.path().join("b/part");
        let stored = |name: &str| {
            store.put(name, &content(3 * CHUNK_BYTES)).unwrap();
            std::fs::read(dir.path().join(name)).unwrap()
        };
        let earlier = stored("b/part");
        let other = stored("b/other");
        let good = stored("b/part");
        let chunk = |number: usize| HEADER_BYTES + number * SEALED_BYTES;
        let flipped = (0..HEADER_BYTES + 2)
            .chain([chunk(1) - 1, chunk(2), good.len() - 1])
            .map(|at| {
                let mut bytes = good.clone();
                bytes[at] ^= 1;
                bytes
            });
        let cut = [
            0,
            HEADER_BYTES,
            chunk(1),
            chunk(2) + TAG_BYTES,
            chunk(3),
            good.len() - 1,
        ]
        .map(|at| good[..at].to_vec());
        let spliced = [
            [
                &good[..chunk(0)],
                &good[chunk(1)..chunk(2)],
                &good[chunk(0)..chunk(1)],
                &good[chunk(2)..],
            ]
            .concat(),
            [&good[..chunk(1)], &good[chunk(2)..]].concat(),
            [&good[..chunk(1)], &earlier[chunk(1)..]].concat(),
            [&good[..], &[0]].concat(),
            other,
        ];
        for (number, bytes) in flipped.chain(cut).chain(spliced).enumerate() {
            std::fs::write(&path, bytes).unwrap();
            let read = store.read("b/part", 0, store.list("b/part").unwrap()[0].bytes as usize);
            assert!(
                matches!(read, Err(StoreError::Damaged { .. })),
                "change {number}: {:?}",
                read.map(|read| read.len())
            );
        }
    }

    /// Stored backups must keep opening. The object is from PyPI's cryptography and xxhash, by the
    /// description above.
    #[test]
    fn the_format_is_as_described() {
        let dir = tempfile::tempdir().unwrap();
        open(&dir, &[])
            .put(
                "b/manifest",
                &hex::decode(
                    [
                        "43414c414d5553e11105c1a3c5c70e3a020202020202020202020202020202020202020202020202",
                        "0202020202020202e5a75abdba1d9bcc057d0287f8531faac8b467ee646c85604e6d",
                    ]
                    .concat(),
                )
                .unwrap(),
            )
            .unwrap();
        assert_eq!(open(&dir, &[1]).read("b/manifest", 0, 100).unwrap(), b"{}");
    }

    /// The input is a stored object, whose header gets a valid checksum. Only a written one is read.
    #[test]
    fn fuzz_encrypted_object() {
        const LENGTHS: [usize; 3] = [0, 100, CHUNK_BYTES + 1];
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir, &[2, 1]);
        let path = dir.path().join("part");
        let written = LENGTHS.map(content);
        let samples = written.each_ref().map(|content| {
            store.put("part", content).unwrap();
            std::fs::read(&path).unwrap()
        });
        let fuzz = Fuzz::new(samples).max_bytes(2 * SEALED_BYTES);
        fuzz.mutations(300).run(|input| {
            let mut object = input.to_vec();
            if object.len() >= HEADER_BYTES && object.starts_with(MAGIC) {
                object.splice(..HEADER_BYTES, header(&input[8..16], &input[16..48]));
            }
            std::fs::write(&path, object).unwrap();
            let listed_bytes = store.list("").unwrap()[0].bytes;
            let read = store.read("part", 0, listed_bytes as usize).ok()?;
            assert!(written.contains(&read));
            Some(())
        });
    }
}
