//! Page versions: which content of a page each snapshot sees.
//!
//! A page never changes its number. A batch that modifies it creates a *version*: the whole page as
//! of the batch's last txn id. A reader at snapshot `s` uses the newest version at or below `s`, or
//! else the data file. Three rules make that correct:
//! - A checkpoint writes only versions at or below its own snapshot, which is no newer than any
//!   reader's. Later readers open at the applied state, which is at least as new. So the
//!   checkpointer never overwrites a page that a reader sees through the map.
//! - A version is dropped only after a finished checkpoint has written it, or when no registered
//!   snapshot lies between it and the page's next applied version.
//! - Staged versions are newer than every snapshot, so only the open batch sees them. Dropping them
//!   requires the batch lock.
//!
//! # Patches
//!
//! Most versions are replaced before any snapshot reads them, so a small change does not copy its
//! page. Its version starts as a `Patch` and a reference to the page before it. When the change is
//! applied, [`VersionTable::prune`] drops the older version unless a snapshot sees it. That usually
//! leaves one reference, and the patch is written into the page *in place*.
//!
//! No reader can see a page change. The older version holds a reference while a snapshot needs it,
//! and so does every reader, batch or checkpoint that has fetched the page. A shared page is copied
//! before it is patched. The same happens if the new version is read before it is applied, so a
//! reader waits for one page at most, and dropping a staged version has nothing to undo.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;

use calamus_disk::ids::{PageNumber, TxnId};
use smallvec::SmallVec;

use crate::store::patch::{Patch, Preview};
use crate::sync::atomic::{AtomicUsize, Ordering};
use crate::sync::{RwLock, shards};
use crate::tree::btree::WantedTail;
use crate::tree::page::lines::Lines;
use crate::tree::page::sums::PageSums;
use crate::tree::page::{PAGE_BYTES, Page, PageKind};
use crate::tree::raw;

pub use crate::store::page_tables::PageBits;
pub use crate::store::readers::{ReaderInfo, Readers, Registration};

const SHARDS: usize = shards(64);

/// Prefetching this many pages in a row lets their cache misses overlap.
pub(super) const PREFETCH_PAGES: usize = 16;

/// So many pages are looked up under their locks together.
const GROUP_PAGES: usize = 32;
type Group<T> = SmallVec<T, GROUP_PAGES>;

/// The pages to prefetch before the work on `pages[place]`: mostly none. The pages of a small batch
/// are still in the CPU cache.
#[inline]
pub(crate) fn next_group(pages: &[PageNumber], place: usize) -> &[PageNumber] {
    if pages.len() < 8 * PREFETCH_PAGES || !place.is_multiple_of(PREFETCH_PAGES) {
        return &[];
    }
    &pages[place..pages.len().min(place + PREFETCH_PAGES)]
}

/// The content of a page as of a version.
#[derive(Clone, Debug)]
pub enum Image {
    /// Allocated, with this content.
    Page(Arc<Page>),
    /// Free: all zeros.
    Free,
}

impl Image {
    /// The page's checksum, or 0 for a free page.
    #[must_use]
    pub fn checksum(&self) -> u64 {
        match self {
            Self::Page(page) => page.checksum(),
            Self::Free => 0,
        }
    }

    /// The bytes of the page.
    #[inline]
    pub(crate) fn into_page(self) -> Arc<Page> {
        match self {
            Self::Page(page) => page,
            Self::Free => Page::shared_zeroed(),
        }
    }

    fn bytes(&self) -> usize {
        // The entry and its share of the table, measured roughly; a page's content dominates.
        const OVERHEAD: usize = 96;
        match self {
            Self::Page(_) => PAGE_BYTES + OVERHEAD,
            Self::Free => OVERHEAD,
        }
    }
}

/// The content of a version. With a patch, it counts as a whole page, which a read may make it.
#[derive(Clone)]
pub(crate) struct Content {
    image: Image,
    /// The change that `image` still lacks.
    patch: Option<Patch>,
    /// Whether it was an overflow page without a patch from the start. So a reader of a tail need not
    /// load the page's header.
    is_whole_overflow: bool,
}

impl From<Image> for Content {
    fn from(image: Image) -> Self {
        let is_whole_overflow = match &image {
            Image::Page(page) => page.kind() == Some(PageKind::Overflow),
            Image::Free => false,
        };
        Self {
            image,
            patch: None,
            is_whole_overflow,
        }
    }
}

impl Content {
    /// `base` after `patch`, which includes the new checksum.
    pub(crate) fn patched(base: Arc<Page>, patch: Patch) -> Self {
        Self {
            image: Image::Page(base),
            patch: Some(patch),
            is_whole_overflow: false,
        }
    }

    /// Writes the patch into the page, or into a copy if the page is shared.
    fn complete(&mut self) {
        if let Some(patch) = self.patch.take()
            && let Image::Page(page) = &mut self.image
        {
            patch.apply_to(raw::unshared(page));
        }
    }

    fn to_image(&self) -> Image {
        let mut copy = self.clone();
        copy.complete();
        copy.image
    }
}

struct Version {
    txn_id: TxnId,
    content: Content,
}

/// What the table knows of one page.
#[derive(Default)]
struct History {
    /// Ascending by txn id. Most pages have one version, and a second while it is replaced. These
    /// are inline, which saves a cache miss.
    versions: SmallVec<Version, 2>,
    /// The sums after the last patch. Their checksum tells whether they still describe the page.
    sums: Option<Box<PageSums>>,
}

impl History {
    /// The page of the newest version, perhaps without its patch.
    #[inline]
    fn newest_page(&self) -> Option<&Arc<Page>> {
        match &self.versions.last()?.content.image {
            Image::Page(page) => Some(page),
            Image::Free => None,
        }
    }

    /// The page of the newest version at or below `snapshot`, if that is a whole overflow page.
    #[inline]
    fn overflow_page_at(&self, snapshot: TxnId) -> Option<&Page> {
        let content = &self.versions[self.place_at(snapshot)?].content;
        match &content.image {
            Image::Page(page) if content.is_whole_overflow => Some(page),
            _ => None,
        }
    }

    /// Starts to load lines of the newest version, and its reference count.
    #[inline]
    fn prefetch(&self, lines: Lines) {
        if let Some(page) = self.newest_page() {
            // The processor itself follows a longer run.
            for line in lines.iter().take(16) {
                raw::prefetch_line(page, line);
            }
        }
    }

    /// The place of the newest version at or below `snapshot`.
    fn place_at(&self, snapshot: TxnId) -> Option<usize> {
        self.versions
            .iter()
            .rposition(|version| version.txn_id <= snapshot)
    }

    /// Drops the versions for which `gone(txn id, next version's txn id)` is true. Returns their
    /// bytes.
    fn drop_if(&mut self, mut gone: impl FnMut(TxnId, Option<TxnId>) -> bool) -> usize {
        let versions = &mut self.versions;
        let mut kept = 0;
        let mut freed = 0;
        for place in 0..versions.len() {
            // Compacts in place. Entries after `place` have not moved yet.
            let next = versions.get(place + 1).map(|next| next.txn_id);
            if gone(versions[place].txn_id, next) {
                freed += versions[place].content.image.bytes();
            } else {
                versions.swap(kept, place);
                kept += 1;
            }
        }
        versions.truncate(kept);
        if kept == 1 {
            versions.shrink_to_fit();
        }
        freed
    }
}

/// Page numbers are dense: a multiplication spreads them well enough.
#[derive(Default)]
pub struct PageHasher(u64);

impl Hasher for PageHasher {
    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    #[inline]
    fn write_u32(&mut self, number: u32) {
        self.0 = (self.0 ^ u64::from(number))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(26);
    }
}

type Shard = HashMap<PageNumber, History, BuildHasherDefault<PageHasher>>;

/// Versions by page, ascending by txn id.
pub struct VersionTable {
    present: PageBits,
    shards: [RwLock<Shard>; SHARDS],
    bytes: AtomicUsize,
}

impl Default for VersionTable {
    fn default() -> Self {
        let shards = std::array::from_fn(|_| RwLock::default());
        Self {
            present: PageBits::default(),
            shards,
            bytes: AtomicUsize::new(0),
        }
    }
}

impl VersionTable {
    fn shard(&self, number: PageNumber) -> &RwLock<Shard> {
        &self.shards[number.0 as usize % SHARDS]
    }

    /// Whether there is a version of the page.
    #[must_use]
    pub fn has_any(&self, number: PageNumber) -> bool {
        self.present.contains(number)
    }

    /// Whether the page has a version above `after`, and at or below `until`.
    pub(super) fn has_changed(&self, number: PageNumber, after: TxnId, until: TxnId) -> bool {
        let shard = self.shard(number).read();
        let history = shard.get(&number);
        history.is_some_and(|history| history.place_at(until) > history.place_at(after))
    }

    /// The newest version at or below `snapshot`. `None` means that the data file has the content.
    #[inline]
    #[must_use]
    pub fn newest_at(&self, number: PageNumber, snapshot: TxnId) -> Option<Image> {
        if !self.present.contains(number) {
            return None;
        }
        let shard = self.shard(number).read();
        let history = shard.get(&number)?;
        let content = &history.versions[history.place_at(snapshot)?].content;
        if content.patch.is_none() {
            return Some(content.image.clone());
        }
        drop(shard);
        self.complete_at(number, snapshot)
    }

    /// Like [`Self::newest_at`], for a version that is still a patch.
    #[cold]
    fn complete_at(&self, number: PageNumber, snapshot: TxnId) -> Option<Image> {
        let mut shard = self.shard(number).write();
        let history = shard.get_mut(&number)?;
        let place = history.place_at(snapshot)?;
        let content = &mut history.versions[place].content;
        content.complete();
        Some(content.image.clone())
    }

    /// Starts to load what a change to `lines` of the newest version needs into the CPU cache. A
    /// lookup would wait for the reference count.
    pub(crate) fn prefetch(&self, number: PageNumber, lines: Lines) {
        if let Some(history) = self.shard(number).read().get(&number) {
            history.prefetch(lines);
            if let Some(sums) = &history.sums {
                sums.prefetch();
            }
        }
    }

    /// Like [`Self::prefetch`], for a search in the page.
    pub(crate) fn prefetch_for_search(&self, number: PageNumber) {
        if let Some(history) = self.shard(number).read().get(&number) {
            history.prefetch(Lines::FOR_SEARCH);
        }
    }

    /// Like [`Self::prefetch_for_search`], for pages that a batch will then change.
    pub(super) fn prefetch_for_changes(&self, numbers: &[PageNumber]) {
        for group in numbers.chunks(GROUP_PAGES) {
            self.with_group(group.iter().copied(), |histories| {
                for history in histories.iter().flatten() {
                    history.prefetch(Lines::FOR_SEARCH);
                    if let Some(sums) = &history.sums {
                        sums.prefetch();
                    }
                }
            });
        }
    }

    /// Copies each tail whose page has a version at `snapshot`. It may leave out any.
    pub(crate) fn copy_tails(&self, tails: &mut [WantedTail], snapshot: TxnId) {
        for group in tails.chunks_mut(GROUP_PAGES) {
            let numbers: Group<_> = group.iter().map(|wanted| wanted.number).collect();
            self.with_group(numbers.into_iter(), |histories| {
                let mut pages = Group::new();
                for (wanted, history) in group.iter().zip(histories) {
                    let page = history.and_then(|history| history.overflow_page_at(snapshot));
                    if let Some(page) = page {
                        wanted.prefetch(page);
                    }
                    pages.push(page);
                }
                for (wanted, page) in group.iter_mut().zip(pages) {
                    if let Some(page) = page {
                        wanted.copy_from(page);
                    }
                }
            });
        }
    }

    /// Calls `work` with the history of each page of a group. That of a locked shard is left out.
    ///
    /// Taking or releasing a lock waits for all earlier loads. So this takes all locks first, and the
    /// cache misses of the lookups overlap. It waits for no lock, and so cannot deadlock.
    #[inline]
    fn with_group(
        &self,
        numbers: impl Iterator<Item = PageNumber>,
        work: impl FnOnce(&[Option<&History>]),
    ) {
        let mut locked = Group::new();
        for number in numbers {
            let shard = if self.has_any(number) {
                self.shard(number).try_read()
            } else {
                None
            };
            locked.push((number, shard));
        }
        let mut histories = Group::new();
        for (number, shard) in &locked {
            histories.push(shard.as_ref().and_then(|shard| shard.get(number)));
        }
        work(&histories);
    }

    /// Like [`Self::prefetch`], for [`Self::prune`].
    pub(super) fn prefetch_for_prune(&self, number: PageNumber) {
        if let Some(history) = self.shard(number).read().get(&number) {
            let newest = history.versions.last();
            let patch = newest.and_then(|version| version.content.patch.as_ref());
            history.prefetch(patch.map_or(Lines::CHECKSUM, Patch::lines));
        }
    }

    /// The checksum that `base` will have after the patch in `preview`. Only the first of a series
    /// of patches reads the whole page. Returns `None` if that finds `base` damaged in memory.
    pub(crate) fn checksum_after(
        &self,
        number: PageNumber,
        base: &Page,
        preview: &Preview,
    ) -> Option<u64> {
        let update = |sums: &mut PageSums| {
            if sums.checksum() != base.checksum() {
                return None;
            }
            sums.replace(number, base, &preview.page, preview.lines);
            Some(sums.checksum())
        };
        let mut shard = self.shard(number).write();
        let Some(history) = shard.get_mut(&number) else {
            return update(&mut PageSums::of(number, base));
        };
        let sums = history.sums.get_or_insert_with(|| {
            self.bytes
                .fetch_add(size_of::<PageSums>(), Ordering::Relaxed);
            Box::new(PageSums::of(number, base))
        });
        if sums.checksum() != base.checksum() {
            **sums = PageSums::of(number, base);
        }
        update(sums)
    }

    /// Whether a checksum of the page may have been found without reading all of its bytes.
    pub(crate) fn was_patched(&self, number: PageNumber) -> bool {
        let shard = self.shard(number).read();
        shard
            .get(&number)
            .is_some_and(|history| history.sums.is_some())
    }

    /// Flips a bit of every patched page but the superblock, as faulty memory would.
    #[cfg(test)]
    pub(crate) fn damage_patched_pages(&self, offset: usize) {
        for shard in &self.shards {
            for (number, history) in shard.write().iter_mut() {
                if *number != PageNumber(0)
                    && history.sums.is_some()
                    && let Some(version) = history.versions.last_mut()
                    && let Image::Page(page) = &mut version.content.image
                {
                    raw::unshared(page).bytes_mut()[offset] ^= 1;
                }
            }
        }
    }

    /// Adds a version.
    ///
    /// # Panics
    /// If the page already has a version at or above `txn_id`.
    pub fn push(&self, number: PageNumber, txn_id: TxnId, image: Image) {
        self.push_content(number, txn_id, image.into());
    }

    /// Like [`Self::push`], for a version that may be a patch.
    pub(crate) fn push_content(&self, number: PageNumber, txn_id: TxnId, content: Content) {
        self.bytes
            .fetch_add(content.image.bytes(), Ordering::Relaxed);
        let mut shard = self.shard(number).write();
        let versions = &mut shard.entry(number).or_default().versions;
        match versions.last() {
            Some(last) => assert!(
                last.txn_id < txn_id,
                "page {number} has version {} and gets {txn_id}",
                last.txn_id
            ),
            None => self.present.insert(number),
        }
        versions.push(Version { txn_id, content });
    }

    /// Drops the versions whose txn id is `gone`.
    fn drop_if(&self, number: PageNumber, gone: impl Fn(TxnId) -> bool) {
        let mut shard = self.shard(number).write();
        let Some(history) = shard.get_mut(&number) else {
            return;
        };
        let mut freed = history.drop_if(|version, _| gone(version));
        if history.versions.is_empty() {
            if history.sums.is_some() {
                freed += size_of::<PageSums>();
            }
            shard.remove(&number);
            self.present.remove(number);
        }
        let counted = self.bytes.fetch_sub(freed, Ordering::Relaxed);
        debug_assert!(freed <= counted, "the bytes of every version are counted");
    }

    /// Drops a staged version that will never be applied.
    pub fn drop_version(&self, number: PageNumber, txn_id: TxnId) {
        self.drop_if(number, |version| version == txn_id);
    }

    /// Drops the versions at or below `txn_id`, after a checkpoint has written that state.
    pub fn drop_up_to(&self, number: PageNumber, txn_id: TxnId) {
        self.drop_if(number, |version| version <= txn_id);
    }

    /// Drops the versions that none of `snapshots` (ascending) sees and that are not the newest
    /// applied. Then completes the applied version, if it is a patch.
    pub fn prune(&self, number: PageNumber, applied: TxnId, snapshots: &[TxnId]) {
        self.prune_with(number, applied, snapshots, || {});
    }

    /// Like [`Self::prune`]. If the applied version is the page's oldest, calls `release_base`
    /// first, so that the page cache gives up its reference.
    #[inline]
    pub(super) fn prune_with(
        &self,
        number: PageNumber,
        applied: TxnId,
        snapshots: &[TxnId],
        release_base: impl FnOnce(),
    ) {
        let mut shard = self.shard(number).write();
        let Some(history) = shard.get_mut(&number) else {
            return;
        };
        if history.place_at(applied) == Some(0) {
            release_base();
        }
        let freed = history.drop_if(|version, next| match next {
            Some(next) if next <= applied => {
                // Seen by snapshots in version..next.
                let first = snapshots.partition_point(|snapshot| *snapshot < version);
                snapshots
                    .get(first)
                    .is_none_or(|snapshot| *snapshot >= next)
            }
            _ => false,
        });
        self.bytes.fetch_sub(freed, Ordering::Relaxed);
        if let Some(place) = history.place_at(applied) {
            history.versions[place].content.complete();
        }
    }

    /// All versions of a page, the oldest first.
    #[must_use]
    pub fn all_of(&self, number: PageNumber) -> Vec<Image> {
        let shard = self.shard(number).read();
        shard
            .get(&number)
            .into_iter()
            .flat_map(|history| &history.versions)
            .map(|version| version.content.to_image())
            .collect()
    }

    /// The pages that have changed up to `snapshot`, ascending.
    pub(crate) fn changed_at(&self, snapshot: TxnId) -> Vec<PageNumber> {
        let mut changed = Vec::new();
        for shard in &self.shards {
            for (number, history) in shard.read().iter() {
                if history.place_at(snapshot).is_some() {
                    changed.push(*number);
                }
            }
        }
        changed.sort_unstable();
        changed
    }

    /// The newest version at or below `snapshot` of every page that has one, in page order.
    #[must_use]
    pub fn collect_at(&self, snapshot: TxnId) -> Vec<(PageNumber, Image)> {
        self.changed_at(snapshot)
            .into_iter()
            .filter_map(|number| Some((number, self.newest_at(number, snapshot)?)))
            .collect()
    }

    /// Bytes held by all versions, staged ones too.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether no page has a version.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.shards.iter().all(|shard| shard.read().is_empty())
    }
}
