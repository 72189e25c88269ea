//! Decodes one page of a closed directory's data file.
//!
//! The page is shown as it is in the file, without replaying the journal. After an interrupted
//! checkpoint ([`PageReport::checkpoint_under_way`]), a wrong checksum may only mean a torn page
//! that recovery will complete.

use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::{PageNumber, TxnId};
use calamus_disk::{Disk, OpenMode};

use crate::engine::{OpenError, Paths, read_meta, take_read_lock};
use crate::store::{DataFile, offset_of};
use crate::tree::alloc::{PAGES_PER_GROUP, is_set};
use crate::tree::btree::multi::payload::Values;
use crate::tree::btree::node::{CellPayload, Node, PageDefect};
use crate::tree::page::superblock::Superblock;
use crate::tree::page::{Page, PageKind, checksum};

/// A decoded page.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PageReport {
    /// The page number.
    pub number: PageNumber,
    /// The byte offset in the data file.
    pub offset: u64,
    /// The kind of page; `None` if it is invalid.
    pub kind: Option<PageKind>,
    /// The stored checksum.
    pub checksum: u64,
    /// The checksum computed from the bytes; 0 for a free page.
    pub computed: u64,
    /// Whether a checkpoint was interrupted, so that the page may be torn.
    pub checkpoint_under_way: bool,
    /// The content, as far as it can be decoded.
    pub content: PageContent,
    /// The structural damage that stopped decoding, if any.
    pub damage: Option<String>,
}

/// The content of a page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PageContent {
    /// Page 0.
    Superblock(Superblock),
    /// The number of pages that the bitmap marks as allocated.
    Bitmap(u32),
    /// The entries of a leaf, in slot order.
    Leaf(Vec<LeafEntry>),
    /// The key and the child of each slot; the key of the first is empty.
    Branch(Vec<(Vec<u8>, PageNumber)>),
    /// A free page, a part of a large value, or undecodable bytes.
    Opaque,
}

/// An entry of a leaf.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LeafEntry {
    /// Its key.
    pub key: Vec<u8>,
    /// The transaction that wrote it.
    pub version: TxnId,
    /// The length of its value, in bytes.
    pub value_bytes: u32,
    /// The first page of its value's run, if the value is not in the leaf.
    pub run: Option<PageNumber>,
    /// The number of values under the key, assuming a multi-value tree. A page does not record its
    /// kind of tree.
    pub many: Option<u64>,
    /// The root of the key's tree of values, if it has one.
    pub many_root: Option<PageNumber>,
}

impl PageReport {
    /// Whether the checksum is valid (or the page is zero), and the whole page can be decoded.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.checksum == self.computed && self.damage.is_none()
    }

    fn of(number: PageNumber, page: &Page, checkpoint_under_way: bool) -> Self {
        let kind = page.kind();
        let computed = if page.is_zero() {
            0
        } else {
            checksum::compute(number, page)
        };
        let (content, read) = decode(number, page);
        let checksum = page.checksum();
        let damage = read.err().map(str::to_owned);
        Self {
            number,
            offset: offset_of(number),
            kind,
            checksum,
            computed,
            checkpoint_under_way,
            content,
            damage,
        }
    }
}

/// Returns as much of the content as can be decoded, and the damage that stopped the decoding.
fn decode(number: PageNumber, page: &Page) -> (PageContent, Result<(), &'static str>) {
    match page.kind() {
        Some(PageKind::Superblock) => match Superblock::decode(page) {
            Ok(superblock) => (PageContent::Superblock(superblock), Ok(())),
            Err(what) => (PageContent::Opaque, Err(what)),
        },
        Some(PageKind::Bitmap) => (PageContent::Bitmap(allocated(number, page)), Ok(())),
        Some(PageKind::Leaf) => {
            let mut entries = Vec::new();
            let read = leaf(page, &mut entries).map_err(|damage| damage.0);
            (PageContent::Leaf(entries), read)
        }
        Some(PageKind::Branch) => {
            let mut children = Vec::new();
            let read = branch(page, &mut children).map_err(|damage| damage.0);
            (PageContent::Branch(children), read)
        }
        Some(PageKind::Overflow | PageKind::Free) => (PageContent::Opaque, Ok(())),
        None => (PageContent::Opaque, Err("the page has no known kind")),
    }
}

fn allocated(number: PageNumber, page: &Page) -> u32 {
    let start = number.0 / PAGES_PER_GROUP * PAGES_PER_GROUP;
    let group = start..start.saturating_add(PAGES_PER_GROUP);
    group
        .map(|page_number| u32::from(is_set(page, PageNumber(page_number))))
        .sum()
}

fn leaf(page: &Page, entries: &mut Vec<LeafEntry>) -> Result<(), PageDefect> {
    let node = Node::leaf(page)?;
    for slot in 0..node.count() {
        let cell = node.leaf_cell(slot)?;
        let (value_bytes, run) = match cell.payload {
            CellPayload::Inline(value) => (
                u32::try_from(value.len()).expect("shorter than a page"),
                None,
            ),
            CellPayload::Overflow(first, length) => (length, Some(first)),
        };
        let many = cell.multi_values().ok();
        let many_root = match many {
            Some(Values::Tree(tree)) => tree.root,
            _ => None,
        };
        let key = cell.key.to_vec();
        let many = many.map(|values| values.count());
        entries.push(LeafEntry {
            key,
            version: cell.version,
            value_bytes,
            run,
            many,
            many_root,
        });
    }
    Ok(())
}

fn branch(page: &Page, children: &mut Vec<(Vec<u8>, PageNumber)>) -> Result<(), PageDefect> {
    let node = Node::branch(page)?;
    for slot in 0..node.count() {
        children.push((node.key(slot)?.to_vec(), node.child(slot)?));
    }
    Ok(())
}

/// Decodes one page of a directory's data file without changing it. Returns `None` if the file ends
/// before the page.
///
/// # Errors
/// [`OpenError::Locked`] if a node has the directory open. Also fails if `node.meta` or the data
/// file is unreadable.
pub fn inspect_page(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    number: PageNumber,
) -> Result<Option<PageReport>, OpenError> {
    let _lock = take_read_lock(&**disk, directory)?;
    let meta = read_meta(&**disk, directory)?;
    let home = Paths::generation(directory, meta.generation);
    let data = DataFile::open(
        &**disk,
        &Paths::data(&home),
        OpenMode::Read,
        super::state::MAP_BYTES,
    )?;
    let under_way = meta.checkpoint.log_id != meta.target.log_id;
    let page = data.read_unverified(number)?;
    Ok(page.map(|page| PageReport::of(number, &page, under_way)))
}
