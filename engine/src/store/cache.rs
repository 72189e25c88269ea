//! The page cache: verified copies of pages of the data files, for all databases of a node.
//!
//! # Why a cached page is never stale
//!
//! The cache holds a page as of the finished checkpoint, and only a reader that finds no
//! [version](super::versions) asks for it. A page enters in two ways:
//! - A read verifies it. That reader has found no version, so no checkpoint writes the page before
//!   the reader ends.
//! - A checkpoint has written and synced it. It replaces or removes the cached page *before* it
//!   drops the versions, and until then every reader finds one of those.
//!
//! Removing a page is always safe, because the file has it. A crash loses nothing either. Each
//! opening of a file has its own keys, so a seeding or a reopened database sees no earlier page.
//!
//! # Memory
//!
//! Cached pages get what the page versions of all databases leave of the capacity. They never make
//! a writer wait or a reader expire. The [tails](super::tails) of long values take up to 1/16 of the
//! capacity, once they are read.
//!
//! # Eviction
//!
//! There are two queues, as in S3-FIFO (Yang et al., SOSP 2023), but without its ghost queue. A
//! new page joins the *small* queue, and moves to the *main* queue only if it is read again before
//! it reaches the front. So a scan displaces only the small queue. At the front of the main queue,
//! a page that was read meanwhile goes to the back, and any other is evicted.
//!
//! While there is space, a page of a tree that was read from the file skips the small queue. A page
//! that was only written does not, or a growing log would fill the cache. Nor does that of a large
//! value, which is copied whole anyway, so that a read from the kernel's cache adds little.
//!
//! Lock order: `queues`, then a shard. A hit takes only its shard, for reading.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::Arc;

use calamus_disk::ids::PageNumber;

use crate::store::tails::{TailCache, TailKey};
use crate::store::versions::PageHasher;
use crate::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed};
use crate::sync::{Mutex, RwLock, shards};
use crate::tree::btree::Tail;
use crate::tree::page::lines::Lines;
use crate::tree::page::{PAGE_BYTES, Page, PageKind};
use crate::tree::raw::prefetch_line;

const SHARDS: usize = shards(64);
/// The small queue has this fraction of the capacity.
const SMALL_QUEUE_DIVISOR: usize = 16;
/// The same for the tails. A tail takes 64 bytes, so they stand for eight times the capacity in pages.
const TAILS_DIVISOR: usize = 16;
/// The memory of an entry in its shard and its queue, roughly.
const ENTRY_BYTES: usize = 64;
/// The most pages that one eviction passes over. This bounds the time for which it holds the lock.
const MAX_SECOND_CHANCES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    file: u32,
    number: PageNumber,
}

/// Each entry is in exactly one queue.
struct Entry {
    /// A removed page leaves its entry, and so keeps its place until a checkpoint brings it back.
    page: Option<Arc<Page>>,
    was_read: AtomicBool,
    /// The bytes of the cached pages of its file.
    file_bytes: Arc<AtomicUsize>,
}

type Shard = HashMap<Key, Entry, BuildHasherDefault<PageHasher>>;

#[derive(Default)]
struct Queues {
    small: VecDeque<Key>,
    main: VecDeque<Key>,
}

/// The cache of one process. Files use it through a [`FileCache`].
pub(crate) struct PageCache {
    capacity_bytes: usize,
    /// The cached pages, their entries, the tails, and the page versions of all files.
    used_bytes: AtomicUsize,
    shards: [RwLock<Shard>; SHARDS],
    queues: Mutex<Queues>,
    tails: TailCache,
    next_file: AtomicU32,
}

impl PageCache {
    pub(crate) fn new(capacity_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity_bytes,
            used_bytes: AtomicUsize::new(0),
            shards: std::array::from_fn(|_| RwLock::default()),
            queues: Mutex::default(),
            tails: TailCache::new(capacity_bytes / TAILS_DIVISOR),
            next_file: AtomicU32::new(0),
        })
    }

    #[inline]
    fn shard(&self, key: Key) -> &RwLock<Shard> {
        &self.shards[key.file.wrapping_add(key.number.0) as usize % SHARDS]
    }

    fn is_over_capacity(&self) -> bool {
        self.used_bytes.load(Relaxed) > self.capacity_bytes
    }

    fn set_page(&self, entry: &mut Entry, page: Option<Arc<Page>>) {
        for bytes in [&self.used_bytes, &*entry.file_bytes] {
            if entry.page.is_none() && page.is_some() {
                bytes.fetch_add(PAGE_BYTES, Relaxed);
            } else if entry.page.is_some() && page.is_none() {
                let counted = bytes.fetch_sub(PAGE_BYTES, Relaxed);
                debug_assert!(counted >= PAGE_BYTES, "every cached page is counted");
            }
        }
        entry.page = page;
    }

    /// Deletes an entry that has left its queue.
    fn delete(&self, key: Key) {
        let removed = self.shard(key).write().remove(&key);
        let mut entry = removed.expect("a queued key has an entry");
        self.set_page(&mut entry, None);
        self.used_bytes.fetch_sub(ENTRY_BYTES, Relaxed);
    }

    /// Whether the entry has a page that was read since the last call.
    fn deserves_second_chance(&self, key: Key) -> bool {
        let shard = self.shard(key).read();
        let entry = &shard[&key];
        entry.was_read.swap(false, Relaxed) && entry.page.is_some()
    }

    /// The next candidate for eviction; `None` if everything fits.
    fn next_candidate(&self, queues: &mut Queues) -> Option<Key> {
        let small_pages = self.capacity_bytes / PAGE_BYTES / SMALL_QUEUE_DIVISOR;
        if queues.small.len() > small_pages {
            return queues.small.pop_front();
        }
        if !self.is_over_capacity() {
            return None;
        }
        queues.main.pop_front().or_else(|| queues.small.pop_front())
    }

    /// Evicts pages until the rest fits.
    fn evict(&self, queues: &mut Queues) {
        let mut second_chances = 0;
        while let Some(key) = self.next_candidate(queues) {
            if second_chances < MAX_SECOND_CHANCES && self.deserves_second_chance(key) {
                queues.main.push_back(key);
                second_chances += 1;
            } else {
                self.delete(key);
                second_chances = 0;
            }
        }
    }
}

/// One open file's access to the cache. Dropping it frees the file's pages.
pub(crate) struct FileCache {
    cache: Arc<PageCache>,
    file: u32,
    bytes: Arc<AtomicUsize>,
    /// What this file's page versions add to the cache's `used_bytes`.
    version_bytes: Mutex<usize>,
}

impl FileCache {
    pub(crate) fn new(cache: Arc<PageCache>) -> Self {
        Self {
            file: cache.next_file.fetch_add(1, Relaxed),
            cache,
            bytes: Arc::default(),
            version_bytes: Mutex::new(0),
        }
    }

    #[inline]
    fn key(&self, number: PageNumber) -> Key {
        let file = self.file;
        Key { file, number }
    }

    #[inline]
    pub(crate) fn get(&self, number: PageNumber) -> Option<Arc<Page>> {
        let key = self.key(number);
        let shard = self.cache.shard(key).read();
        let entry = shard.get(&key)?;
        let page = entry.page.clone()?;
        entry.was_read.store(true, Relaxed);
        Some(page)
    }

    /// Starts to load what a search in a cached page needs first into the CPU cache. [`Self::get`]
    /// would wait for the reference count.
    pub(super) fn prefetch_for_search(&self, number: PageNumber) {
        let key = self.key(number);
        if let Some(entry) = self.cache.shard(key).read().get(&key)
            && let Some(page) = &entry.page
        {
            for line in Lines::FOR_SEARCH.iter() {
                prefetch_line(page, line);
            }
        }
    }

    /// Unlike [`Self::get`], this does not count as a read.
    pub(crate) fn contains(&self, number: PageNumber) -> bool {
        let key = self.key(number);
        let shard = self.cache.shard(key).read();
        shard.get(&key).is_some_and(|entry| entry.page.is_some())
    }

    /// Counts as a read of a page, and returns whether it is cached.
    pub(super) fn note_read(&self, number: PageNumber) -> bool {
        let key = self.key(number);
        let shard = self.cache.shard(key).read();
        let Some(entry) = shard.get(&key).filter(|entry| entry.page.is_some()) else {
            return false;
        };
        entry.was_read.store(true, Relaxed);
        true
    }

    /// Adds a page that was read from the file and verified.
    pub(crate) fn insert(&self, number: PageNumber, page: Arc<Page>) {
        let is_large_value = page.kind() == Some(PageKind::Overflow);
        self.put(number, page, !is_large_value);
    }

    /// Adds or replaces a page that a finished checkpoint has written.
    pub(crate) fn insert_written(&self, number: PageNumber, page: Arc<Page>) {
        self.put(number, page, false);
    }

    fn put(&self, number: PageNumber, page: Arc<Page>, may_skip_small_queue: bool) {
        let cache = &*self.cache;
        let key = self.key(number);
        let mut queues = cache.queues.lock();

        let mut shard = cache.shard(key).write();
        let entry = shard.entry(key).or_insert_with(|| {
            let used_bytes = cache.used_bytes.fetch_add(ENTRY_BYTES, Relaxed);
            let has_space = used_bytes + ENTRY_BYTES + PAGE_BYTES <= cache.capacity_bytes;
            if has_space && may_skip_small_queue {
                queues.main.push_back(key);
            } else {
                queues.small.push_back(key);
            }
            Entry {
                page: None,
                was_read: AtomicBool::new(false),
                file_bytes: self.bytes.clone(),
            }
        });
        cache.set_page(entry, Some(page));
        drop(shard);

        cache.evict(&mut queues);
    }

    pub(crate) fn remove(&self, number: PageNumber) {
        let key = self.key(number);
        if let Some(entry) = self.cache.shard(key).write().get_mut(&key) {
            self.cache.set_page(entry, None);
            // Whatever changes a page has read it, which does not make it popular.
            entry.was_read.store(false, Relaxed);
        }
    }

    #[inline]
    fn tail_key(&self, number: PageNumber, checksum: u64, end: usize) -> TailKey {
        TailKey {
            file: self.file,
            number,
            checksum,
            end,
        }
    }

    /// The tail of a value that ends at the offset `end` of a page with this checksum.
    #[inline]
    pub(super) fn tail(&self, number: PageNumber, checksum: u64, end: usize) -> Option<Tail> {
        self.cache.tails.get(self.tail_key(number, checksum, end))
    }

    /// Adds a tail from a verified page.
    pub(crate) fn insert_tail(&self, number: PageNumber, checksum: u64, end: usize, tail: &Tail) {
        let key = self.tail_key(number, checksum, end);
        let allocated_bytes = self.cache.tails.insert(key, tail);
        if allocated_bytes > 0 {
            self.cache.used_bytes.fetch_add(allocated_bytes, Relaxed);
            self.cache.evict(&mut self.cache.queues.lock());
        }
    }

    /// Removes all pages of this file.
    pub(crate) fn clear(&self) {
        let mut own_keys = Vec::new();
        let mut is_foreign = |key: &Key| {
            if key.file == self.file {
                own_keys.push(*key);
            }
            key.file != self.file
        };
        let mut queues = self.cache.queues.lock();
        queues.small.retain(&mut is_foreign);
        queues.main.retain(&mut is_foreign);
        // Freeing gigabytes takes a while, and other databases must not wait for it.
        drop(queues);
        for key in own_keys {
            self.cache.delete(key);
        }
    }

    /// Makes room for this file's page versions. `measure` returns their bytes.
    #[inline]
    pub(crate) fn count_versions(&self, measure: impl FnOnce() -> usize) {
        let mut counted = self.version_bytes.lock();
        let bytes = measure();
        // The addition wraps too, so this subtracts if the versions have shrunk.
        let growth = bytes.wrapping_sub(*counted);
        self.cache.used_bytes.fetch_add(growth, Relaxed);
        *counted = bytes;
        drop(counted);

        if self.cache.is_over_capacity() {
            self.cache.evict(&mut self.cache.queues.lock());
        }
    }

    /// The bytes of this file's cached pages.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }
}

impl Drop for FileCache {
    fn drop(&mut self) {
        self.clear();
        assert_eq!(self.bytes(), 0, "every cached page is in a queue");
        self.count_versions(|| 0);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const PAGES: usize = 160;

    fn cache() -> Arc<PageCache> {
        PageCache::new(PAGES * (PAGE_BYTES + ENTRY_BYTES))
    }

    /// Reads pages as a data file does, and returns the number of misses.
    fn read(file: &FileCache, numbers: Range<u32>, kind: PageKind) -> usize {
        let mut misses = 0;
        for number in numbers.map(PageNumber) {
            if file.get(number).is_none() {
                let mut page = Page::zeroed();
                page.set_kind(kind);
                file.insert(number, page.into());
                misses += 1;
            }
        }
        misses
    }

    #[test]
    fn a_scan_does_not_displace_pages_that_are_in_use() {
        let file = FileCache::new(cache());
        assert_eq!(read(&file, 0..100, PageKind::Leaf), 100);
        assert_eq!(read(&file, 0..100, PageKind::Leaf), 0);
        read(&file, 1_000..3_000, PageKind::Leaf);
        assert_eq!(read(&file, 0..100, PageKind::Leaf), 0);
        assert_eq!(file.bytes(), PAGES * PAGE_BYTES);
    }

    #[test]
    fn pages_that_are_read_again_displace_those_of_an_idle_file() {
        let cache = cache();
        let [idle, busy] = [cache.clone(), cache.clone()].map(FileCache::new);
        read(&idle, 0..160, PageKind::Leaf);
        for first in (0..100).step_by(5) {
            assert_eq!(read(&busy, first..first + 5, PageKind::Leaf), 5);
            assert_eq!(read(&busy, first..first + 5, PageKind::Leaf), 0);
        }
        assert_eq!(idle.bytes(), 60 * PAGE_BYTES);

        drop(idle);
        assert_eq!(read(&busy, 0..100, PageKind::Leaf), 0);
        busy.remove(PageNumber(7));
        busy.count_versions(|| 5_000);
        drop(busy);
        assert_eq!(cache.used_bytes.load(Relaxed), 0);
    }

    #[test]
    fn large_values_stay_only_if_they_are_read_again() {
        let file = FileCache::new(cache());
        read(&file, 0..5, PageKind::Overflow);
        read(&file, 0..100, PageKind::Overflow);
        assert_eq!(file.bytes(), (5 + 10) * PAGE_BYTES);
        assert!(file.contains(PageNumber(4)) && !file.contains(PageNumber(5)));
    }

    #[test]
    fn written_pages_stay_only_if_they_were_read() {
        let file = FileCache::new(cache());
        read(&file, 0..20, PageKind::Leaf);
        for number in (0..100).map(PageNumber) {
            file.remove(number);
            file.insert_written(number, Page::shared_zeroed());
        }
        assert_eq!(file.bytes(), (20 + 10) * PAGE_BYTES);
        assert_eq!(read(&file, 0..20, PageKind::Leaf), 0);
    }

    #[test]
    fn the_versions_of_any_file_take_space_from_cached_pages() {
        let cache = cache();
        let [reader, writer] = [cache.clone(), cache].map(FileCache::new);
        read(&reader, 0..160, PageKind::Leaf);
        writer.count_versions(|| 100 * (PAGE_BYTES + ENTRY_BYTES));
        assert_eq!(reader.bytes(), 60 * PAGE_BYTES);
        writer.count_versions(|| 0);
        assert_eq!(read(&reader, 0..160, PageKind::Leaf), 100);
        assert_eq!(reader.bytes(), PAGES * PAGE_BYTES);
    }
}
