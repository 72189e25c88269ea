//! Writes a bbolt file from sorted entries, one bucket after the other.
//!
//! bbolt's own check and its later writes rely on three things: every page belongs to a tree or to
//! the list of free pages, a branch has at least two children, and a branch's key is the first key
//! of its child.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::BufMut;

use super::page::{
    BRANCH, ELEMENT, FREE_LIST, HEADER, Header, IS_BUCKET, LEAF, MAX_KEY_BYTES, Meta,
};

const FREE_LIST_PAGE: u64 = 2;
const FLUSH_BYTES: usize = 256 << 10;
/// bbolt's offsets have 31 bits.
const MAX_VALUE_BYTES: usize = 1 << 30;

pub(super) struct BoltWriter<F = File> {
    file: F,
    page_size: usize,
    /// Whole pages that follow the first `flushed` bytes.
    buffer: Vec<u8>,
    flushed: u64,
    /// Keys and values of the unfinished leaf.
    data: Vec<u8>,
    /// The lengths of each key and value in `data`.
    lengths: Vec<(usize, usize)>,
    /// The nodes of the unfinished tree that have no parent yet, by their height.
    levels: Vec<Vec<Child>>,
    /// Name and root page.
    buckets: Vec<(&'static str, u64)>,
    /// Of each leaf element.
    flags: u32,
}

struct Child {
    first_key: Box<[u8]>,
    page: u64,
}

impl BoltWriter {
    /// Returns the file and its length.
    pub fn finish(self) -> io::Result<(File, u64)> {
        let (file, length) = self.write_rest()?;
        file.set_len(length)?;
        Ok((file, length))
    }
}

impl<F: FileExt> BoltWriter<F> {
    pub fn new(file: F, page_size: usize) -> Self {
        // The meta pages are filled in last.
        let mut buffer = vec![0; 2 * page_size];
        let header = Header {
            id: FREE_LIST_PAGE,
            kind: FREE_LIST,
            count: 0,
            overflow: 0,
        };
        header.encode(&mut buffer);
        buffer.resize(3 * page_size, 0);
        Self {
            file,
            page_size,
            buffer,
            flushed: 0,
            data: Vec::new(),
            lengths: Vec::new(),
            levels: Vec::new(),
            buckets: Vec::new(),
            flags: 0,
        }
    }

    /// Adds an entry to the unfinished bucket. Keys must ascend.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key.is_empty() || key.len() > MAX_KEY_BYTES || value.len() > MAX_VALUE_BYTES {
            return Err(invalid(format!(
                "a name of {} bytes with {} bytes of data",
                key.len(),
                value.len()
            )));
        }
        // A leaf that has spilled over fills its last page too.
        let used = HEADER + self.lengths.len() * ELEMENT + self.data.len();
        let needed = used + ELEMENT + key.len() + value.len();
        if !self.lengths.is_empty() && needed > used.next_multiple_of(self.page_size) {
            self.end_leaf()?;
        }
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        self.lengths.push((key.len(), value.len()));
        Ok(())
    }

    /// Makes a bucket of the entries pushed since the last one.
    pub fn end_bucket(&mut self, name: &'static str) -> io::Result<()> {
        let root = self.end_tree()?;
        self.buckets.push((name, root));
        Ok(())
    }

    /// Returns the file and the length of the database. It does not cut a longer file.
    pub fn write_rest(mut self) -> io::Result<(F, u64)> {
        self.flags = IS_BUCKET;
        self.buckets.sort_unstable();
        for (name, root) in std::mem::take(&mut self.buckets) {
            self.push(name.as_bytes(), [root.to_le_bytes(), [0; 8]].as_flattened())?;
        }
        let root = self.end_tree()?;
        self.flush()?;
        let page_size = self.page_size as u32;
        let pages = self.next_page();
        for id in 0..2 {
            // Transaction n writes meta page n % 2.
            let meta = Meta {
                page_size,
                root,
                free_list: FREE_LIST_PAGE,
                pages,
                transaction: id + 2,
            };
            self.file
                .write_all_at(&meta.encode(id), id * u64::from(page_size))?;
        }
        Ok((self.file, self.flushed))
    }

    /// Returns the root page.
    fn end_tree(&mut self) -> io::Result<u64> {
        self.end_leaf()?;
        let mut height = 0;
        while height + 1 < self.levels.len() || self.levels[height].len() > 1 {
            while !self.levels[height].is_empty() {
                self.end_branch(height)?;
            }
            height += 1;
        }
        let root = self.levels[height][0].page;
        self.levels.clear();
        Ok(root)
    }

    /// Notes a finished node. A branch is written as soon as it is sure to leave two for the next.
    fn add_child(&mut self, height: usize, child: Child) -> io::Result<()> {
        if height == self.levels.len() {
            self.levels.push(Vec::new());
        }
        self.levels[height].push(child);
        if self.levels[height].len() >= self.page_size / ELEMENT + 2 {
            self.end_branch(height)?;
        }
        Ok(())
    }

    /// Gives the first nodes of this height a parent.
    fn end_branch(&mut self, height: usize) -> io::Result<()> {
        let width = self.branch_width(&self.levels[height]);
        let children: Vec<_> = self.levels[height].drain(..width).collect();
        let branch = self.write_branch(&children)?;
        self.add_child(height + 1, branch)
    }

    /// How many of `children` go into the next branch. Never one, and one is never left over.
    fn branch_width(&self, children: &[Child]) -> usize {
        let mut used = HEADER;
        let mut fitting: usize = 0;
        for child in children {
            used += ELEMENT + child.first_key.len();
            if used > self.page_size {
                break;
            }
            fitting += 1;
        }
        match fitting.max(2) {
            2 if children.len() == 3 => 3,
            width if children.len() == width + 1 => width - 1,
            width => width,
        }
    }

    fn write_branch(&mut self, children: &[Child]) -> io::Result<Child> {
        let key_bytes = children.iter().map(|child| child.first_key.len()).sum();
        let page = self.begin_node(BRANCH, children.len(), key_bytes);
        let mut distance = children.len() * ELEMENT;
        for child in children {
            self.buffer.put_u32_le(distance as u32);
            self.buffer.put_u32_le(child.first_key.len() as u32);
            self.buffer.put_u64_le(child.page);
            distance = distance + child.first_key.len() - ELEMENT;
        }
        for child in children {
            self.buffer.extend_from_slice(&child.first_key);
        }
        self.end_node()?;
        Ok(Child {
            first_key: children[0].first_key.clone(),
            page,
        })
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let page = self.begin_node(LEAF, self.lengths.len(), self.data.len());
        let first_key_bytes = self.lengths.first().map_or(0, |&(key, _)| key);
        let first_key = self.data[..first_key_bytes].into();
        let mut distance = self.lengths.len() * ELEMENT;
        for (key, value) in self.lengths.drain(..) {
            for field in [self.flags, distance as u32, key as u32, value as u32] {
                self.buffer.put_u32_le(field);
            }
            distance = distance + key + value - ELEMENT;
        }
        self.buffer.append(&mut self.data);
        self.end_node()?;
        self.add_child(0, Child { first_key, page })
    }

    /// Writes the header of a node with `bytes` of keys and values, and returns its page.
    fn begin_node(&mut self, kind: u16, count: usize, bytes: usize) -> u64 {
        let id = self.next_page();
        let overflow = (HEADER + count * ELEMENT + bytes).div_ceil(self.page_size) - 1;
        let header = Header {
            id,
            kind,
            count: count as u16,
            overflow: overflow as u32,
        };
        header.encode(&mut self.buffer);
        id
    }

    fn end_node(&mut self) -> io::Result<()> {
        self.buffer
            .resize(self.buffer.len().next_multiple_of(self.page_size), 0);
        if self.buffer.len() >= FLUSH_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn next_page(&self) -> u64 {
        (self.flushed + self.buffer.len() as u64) / self.page_size as u64
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all_at(&self.buffer, self.flushed)?;
        self.flushed += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

pub(super) fn invalid(what: String) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidInput,
        format!("a snapshot of etcd cannot hold {what}"),
    )
}
