//! Reads the buckets of a bbolt file that may be damaged.
//!
//! Only the meta pages have checksums, so nothing else is trusted. A walk ends: it may read no more
//! pages than the file has. It holds one leaf and the child numbers of at most [`MAX_DEPTH`]
//! branches. A leaf is read only as far as its elements reach, and they must neither overlap nor
//! leave its pages.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::{Buf, Bytes};

use super::error::{SnapshotError, damaged};
use super::page::{
    self, BRANCH, BUCKET, ELEMENT, HEADER, Header, IS_BUCKET, LEAF, MAGIC, MAX_KEY_BYTES, META_END,
    Meta,
};

/// Every branch has two children or more, so no file holds a deeper tree.
const MAX_DEPTH: usize = 64;

#[derive(Debug)]
pub(super) struct BoltReader<F = File> {
    file: F,
    page_size: u64,
    pages: u64,
    root: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    is_bucket: bool,
}

/// The root of a tree.
#[derive(Clone, Debug)]
pub(super) enum Bucket {
    Paged(u64),
    Inline(Vec<Entry>),
}

enum Node {
    Branch(Vec<u64>),
    Leaf(Vec<Entry>),
}

impl<F: FileExt> BoltReader<F> {
    /// Opens the newest state whose meta page is intact, as bbolt does after a crash.
    pub fn open(file: F, length: u64) -> Result<Self, SnapshotError> {
        let start = read_start(&file, 0, length)?;
        let first = Meta::decode(&start);
        let mut second = None;
        for size in
            page::page_sizes().filter(|&size| first.is_none_or(|first| first.page_size == size))
        {
            let meta = Meta::decode(&read_start(&file, size.into(), length)?);
            second = second.or(meta.filter(|meta| meta.page_size == size));
        }
        let newest = second
            .into_iter()
            .chain(first)
            .max_by_key(|meta| meta.transaction);
        let Some(meta) = newest else {
            return Err(identify(&start));
        };
        let needed = meta.pages.saturating_mul(meta.page_size.into());
        if length < needed {
            return Err(SnapshotError::Truncated { length, needed });
        }
        Ok(Self {
            file,
            page_size: meta.page_size.into(),
            pages: meta.pages,
            root: meta.root,
        })
    }

    pub fn file(&self) -> &F {
        &self.file
    }

    pub fn bucket(&self, name: &str) -> Result<Option<Bucket>, SnapshotError> {
        let mut found = None;
        for entry in self.entries(&Bucket::Paged(self.root)) {
            let entry = entry?;
            if entry.key == name {
                found = Some(entry);
            }
        }
        let Some(Entry {
            mut value,
            is_bucket,
            ..
        }) = found
        else {
            return Ok(None);
        };
        let bad = || damaged(format!("the bucket `{name}` is malformed"));
        if !is_bucket || value.len() < BUCKET {
            return Err(bad());
        }
        let root = value.split_to(BUCKET).get_u64_le();
        if root != 0 {
            return Ok(Some(Bucket::Paged(root)));
        }
        let header = Header::decode(&value)
            .filter(|header| header.kind == LEAF)
            .ok_or_else(bad)?;
        let offsets = locate_entries(&value, header.count, value.len() as u64).ok_or_else(bad)?;
        Ok(Some(Bucket::Inline(cut(&value, offsets))))
    }

    /// In ascending order of keys. Ends after the first error.
    pub fn entries<'a>(&'a self, bucket: &Bucket) -> Walk<'a, F> {
        let (branches, leaf) = match bucket {
            Bucket::Paged(root) => (vec![vec![*root].into_iter()], Vec::new()),
            Bucket::Inline(entries) => (Vec::new(), entries.clone()),
        };
        Walk {
            reader: self,
            branches,
            leaf: leaf.into_iter(),
            previous: None,
            budget: self.pages,
        }
    }

    /// The entry with the highest key.
    pub fn last(&self, bucket: &Bucket) -> Result<Option<Entry>, SnapshotError> {
        let mut walk = self.entries(bucket);
        while walk.leaf.len() == 0 && walk.next_leaf(DoubleEndedIterator::next_back)? {}
        Ok(walk.leaf.next_back())
    }

    /// Takes the node's pages off `budget`.
    fn node(&self, id: u64, budget: &mut u64) -> Result<Node, SnapshotError> {
        if !(2..self.pages).contains(&id) {
            return Err(damaged(format!(
                "a tree refers to page {id} of {}",
                self.pages
            )));
        }
        let bad = |what| damaged(format!("page {id} {what}"));
        let mut bytes = Vec::new();
        self.extend(&mut bytes, id, self.page_size as usize)?;
        let header = Header::decode(&bytes)
            .filter(|header| header.id == id && matches!(header.kind, BRANCH | LEAF))
            .ok_or_else(|| bad("is not part of a tree"))?;
        let pages = u64::from(header.overflow) + 1;
        if pages > self.pages - id {
            return Err(bad("continues beyond the last page"));
        }
        *budget = budget
            .checked_sub(pages)
            .ok_or_else(|| damaged("a tree uses the same pages again and again"))?;

        let limit_bytes = pages * self.page_size;
        let table_end = HEADER + usize::from(header.count) * ELEMENT;
        let is_empty_branch = header.kind == BRANCH && header.count == 0;
        if table_end as u64 > limit_bytes || is_empty_branch {
            return Err(bad("has an impossible number of elements"));
        }
        self.extend(&mut bytes, id, table_end)?;
        if header.kind == BRANCH {
            let children = bytes[HEADER..table_end]
                .chunks(ELEMENT)
                .map(|element| (&element[8..]).get_u64_le());
            return Ok(Node::Branch(children.collect()));
        }
        let offsets = locate_entries(&bytes, header.count, limit_bytes)
            .ok_or_else(|| bad("has a misplaced element"))?;
        let end = offsets.last().map_or(0, |entry| entry.value.end);
        self.extend(&mut bytes, id, end)?;
        Ok(Node::Leaf(cut(&bytes.into(), offsets)))
    }

    /// Reads on until `bytes` has the first `length` bytes of node `id`.
    fn extend(&self, bytes: &mut Vec<u8>, id: u64, length: usize) -> Result<(), SnapshotError> {
        let read = bytes.len();
        if length > read {
            let mut longer = vec![0; length];
            longer[..read].copy_from_slice(bytes);
            self.file
                .read_exact_at(&mut longer[read..], id * self.page_size + read as u64)?;
            *bytes = longer;
        }
        Ok(())
    }
}

pub(super) struct Walk<'a, F> {
    reader: &'a BoltReader<F>,
    /// For each level, the pages still to visit.
    branches: Vec<std::vec::IntoIter<u64>>,
    leaf: std::vec::IntoIter<Entry>,
    previous: Option<Bytes>,
    /// How many more pages may be read.
    budget: u64,
}

impl<F: FileExt> Walk<'_, F> {
    /// Loads a leaf, choosing children by `pick`. False if none is left.
    fn next_leaf(
        &mut self,
        pick: fn(&mut std::vec::IntoIter<u64>) -> Option<u64>,
    ) -> Result<bool, SnapshotError> {
        while let Some(children) = self.branches.last_mut() {
            let Some(id) = pick(children) else {
                self.branches.pop();
                continue;
            };
            match self.reader.node(id, &mut self.budget)? {
                Node::Branch(_) if self.branches.len() >= MAX_DEPTH => {
                    return Err(damaged(format!(
                        "the branches around page {id} form a cycle"
                    )));
                }
                Node::Branch(children) => self.branches.push(children.into_iter()),
                Node::Leaf(entries) => {
                    self.leaf = entries.into_iter();
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn step(&mut self) -> Result<Option<Entry>, SnapshotError> {
        while self.leaf.len() == 0 && self.next_leaf(Iterator::next)? {}
        let Some(entry) = self.leaf.next() else {
            return Ok(None);
        };
        let key_bytes = entry.key.len();
        if !(1..=MAX_KEY_BYTES).contains(&key_bytes) {
            return Err(damaged(format!("a tree has a key of {key_bytes} bytes")));
        }
        let previous = self.previous.replace(entry.key.clone());
        if previous.is_some_and(|previous| previous >= entry.key) {
            return Err(damaged("the keys of a tree are out of order"));
        }
        Ok(Some(entry))
    }
}

impl<F: FileExt> Iterator for Walk<'_, F> {
    type Item = Result<Entry, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.branches.clear();
            self.leaf = Vec::new().into_iter();
        }
        step.transpose()
    }
}

/// Where an entry lies in its leaf.
struct EntryOffsets {
    key: Range<usize>,
    value: Range<usize>,
    is_bucket: bool,
}

/// `None` unless the entries follow the table and each other without gaps, as bbolt writes them,
/// within `limit_bytes` bytes.
fn locate_entries(leaf: &[u8], count: u16, limit_bytes: u64) -> Option<Vec<EntryOffsets>> {
    let mut end = HEADER + usize::from(count) * ELEMENT;
    let table = leaf.get(HEADER..end)?;
    let mut offsets = Vec::with_capacity(count.into());
    for (index, mut element) in table.chunks(ELEMENT).enumerate() {
        let is_bucket = element.get_u32_le() & IS_BUCKET != 0;
        let start = (HEADER + index * ELEMENT).checked_add(element.get_u32_le() as usize)?;
        let key = start..start.checked_add(element.get_u32_le() as usize)?;
        let value = key.end..key.end.checked_add(element.get_u32_le() as usize)?;
        if start != end || value.end as u64 > limit_bytes {
            return None;
        }
        end = value.end;
        offsets.push(EntryOffsets {
            key,
            value,
            is_bucket,
        });
    }
    Some(offsets)
}

fn cut(leaf: &Bytes, offsets: Vec<EntryOffsets>) -> Vec<Entry> {
    let cut_out = |entry: EntryOffsets| Entry {
        key: leaf.slice(entry.key),
        value: leaf.slice(entry.value),
        is_bucket: entry.is_bucket,
    };
    offsets.into_iter().map(cut_out).collect()
}

/// Up to 512 bytes from `offset`.
fn read_start(file: &impl FileExt, offset: u64, length: u64) -> Result<Vec<u8>, SnapshotError> {
    let mut bytes = vec![0; length.saturating_sub(offset).min(512) as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

/// Says what a file without an intact meta page is.
fn identify(start: &[u8]) -> SnapshotError {
    const PACKED: [(&str, usize, &[u8]); 6] = [
        ("gzip", 0, b"\x1f\x8b"),
        ("zip", 0, b"PK\x03\x04"),
        ("zstd", 0, b"\x28\xb5\x2f\xfd"),
        ("xz", 0, b"\xfd7zXZ"),
        ("bzip2", 0, b"BZh"),
        ("tar", 257, b"ustar"),
    ];
    let has = |offset: usize, mark: &[u8]| {
        start
            .get(offset..)
            .is_some_and(|rest| rest.starts_with(mark))
    };
    if start.is_empty() {
        SnapshotError::Empty
    } else if has(HEADER, &MAGIC.to_le_bytes()) && start.len() < META_END {
        SnapshotError::Truncated {
            length: start.len() as u64,
            needed: META_END as u64,
        }
    } else if has(HEADER, &MAGIC.to_le_bytes()) {
        damaged("neither of its two meta pages is intact")
    } else if has(HEADER, &MAGIC.to_be_bytes()) {
        SnapshotError::Unsupported {
            reason: "was written on a big-endian machine".into(),
        }
    } else if let Some(&(format, ..)) = PACKED.iter().find(|(_, offset, mark)| has(*offset, mark)) {
        SnapshotError::Packed { format }
    } else if start
        .iter()
        .all(|&byte| byte >= b' ' || byte.is_ascii_whitespace())
    {
        SnapshotError::NotASnapshot {
            reason: "it is text",
        }
    } else {
        SnapshotError::NotASnapshot {
            reason: "it is not a bbolt database",
        }
    }
}
