//! The position of a cursor after each move.

use std::collections::BTreeSet;

use calamus_disk::ids::{PageNumber, TxnId};
use parking_lot::Mutex;

use super::rig_test::TestStore;
use super::{Cursor, PageRef, PageSource, ReadError, TreeState, insert};
use crate::tree::page::Page;

/// A page source that records reads and prefetches.
struct RecordingSource<'s> {
    store: &'s TestStore,
    cached: fn(PageNumber) -> bool,
    read: Mutex<BTreeSet<PageNumber>>,
    prefetched: Mutex<BTreeSet<PageNumber>>,
}

impl PageSource for RecordingSource<'_> {
    fn page(&self, number: PageNumber) -> Result<PageRef<'_>, ReadError> {
        self.read.lock().insert(number);
        self.store.page(number)
    }

    fn cached_page(&self, number: PageNumber) -> Option<&Page> {
        self.prefetched.lock().insert(number);
        match self.store.page(number) {
            Ok(PageRef::Mapped(page)) if (self.cached)(number) => Some(page),
            _ => None,
        }
    }
}

/// Prefetching does not change the result of a scan, and causes no extra reads.
#[test]
fn prefetching_reads_nothing() {
    let (store, tree) = tree(3_000);
    for cached in [
        |_| true,
        |number: PageNumber| !number.0.is_multiple_of(3),
        |_| false,
    ] {
        let watched = RecordingSource {
            store: &store,
            cached,
            read: Mutex::default(),
            prefetched: Mutex::default(),
        };
        let mut cursor = Cursor::new(&watched, tree);
        let mut plain = Cursor::new(&store, tree);
        let mut there = cursor.first().unwrap();
        assert!(there && plain.first().unwrap());
        assert_eq!(
            watched.read.lock().len(),
            usize::from(tree.height),
            "one path"
        );
        while there {
            assert_eq!(cursor.key(), plain.key());
            there = cursor.next().unwrap();
            assert_eq!(there, plain.next().unwrap());
        }
        let all = watched.read.lock().len();
        assert_eq!(all as u64, tree.pages, "each page of the tree");
        assert!(
            watched.prefetched.lock().len() > all / 2 || !cached(PageNumber(3)),
            "leaves were prefetched"
        );
        for entry in 0..3_000 {
            assert!(
                cursor.previous().unwrap() && plain.previous().unwrap(),
                "{entry}"
            );
            assert_eq!(cursor.key(), plain.key());
        }
        assert!(!cursor.previous().unwrap());
    }
}

/// Keys 10, 20, ... as four digits, with enough of them for several levels.
fn tree(count: u32) -> (TestStore, TreeState) {
    let mut store = TestStore::new();
    let mut tree = TreeState::default();
    for key in (1..=count).map(|key| format!("{:06}", key * 10)) {
        insert(
            &mut store,
            &mut tree,
            key.as_bytes(),
            &[b'v'; 300],
            TxnId(1),
        )
        .unwrap();
    }
    (store, tree)
}

#[test]
fn an_empty_tree_has_no_entries() {
    let store = TestStore::new();
    let mut cursor = Cursor::new(&store, TreeState::default());
    assert!(!cursor.first().unwrap() && !cursor.last().unwrap());
    assert!(!cursor.seek(b"a").unwrap() && !cursor.seek_back(b"a").unwrap());
    assert!(!cursor.next().unwrap() && !cursor.previous().unwrap() && !cursor.is_at_entry());
}

#[test]
fn a_new_cursor_starts_at_either_end() {
    let (store, tree) = tree(500);
    let mut cursor = Cursor::new(&store, tree);
    assert!(cursor.next().unwrap());
    assert_eq!(cursor.key(), b"000010");
    let mut cursor = Cursor::new(&store, tree);
    assert!(cursor.previous().unwrap());
    assert_eq!(cursor.key(), b"005000");
}

#[test]
fn a_cursor_that_ran_off_comes_back() {
    let (store, tree) = tree(500);
    let mut cursor = Cursor::new(&store, tree);
    assert!(cursor.last().unwrap());
    assert!(!cursor.next().unwrap() && !cursor.next().unwrap() && !cursor.is_at_entry());
    assert!(cursor.previous().unwrap());
    assert_eq!(cursor.key(), b"005000");
    assert!(cursor.first().unwrap());
    assert!(!cursor.previous().unwrap() && !cursor.previous().unwrap());
    assert!(cursor.next().unwrap());
    assert_eq!(cursor.key(), b"000010");
}

#[test]
fn a_cursor_reverses_at_every_entry() {
    let (store, tree) = tree(700);
    assert!(tree.height >= 2);
    let mut cursor = Cursor::new(&store, tree);
    for key in 1..700_u32 {
        assert!(cursor.seek(format!("{:06}", key * 10).as_bytes()).unwrap());
        assert!(cursor.next().unwrap());
        assert_eq!(cursor.key(), format!("{:06}", key * 10 + 10).as_bytes());
        assert!(cursor.previous().unwrap());
        assert_eq!(cursor.key(), format!("{:06}", key * 10).as_bytes());
    }
}

#[test]
fn seeking_between_beyond_and_before() {
    let (store, tree) = tree(700);
    let mut cursor = Cursor::new(&store, tree);
    for key in 1..700_u32 {
        let between = format!("{:06}", key * 10 + 5);
        assert!(cursor.seek(between.as_bytes()).unwrap());
        assert_eq!(cursor.key(), format!("{:06}", key * 10 + 10).as_bytes());
        assert!(cursor.seek_back(between.as_bytes()).unwrap());
        assert_eq!(cursor.key(), format!("{:06}", key * 10).as_bytes());
    }
    assert!(!cursor.seek(b"1").unwrap());
    assert!(cursor.previous().unwrap() && cursor.key() == b"007000");
    assert!(!cursor.seek_back(b"0").unwrap());
    assert!(cursor.next().unwrap() && cursor.key() == b"000010");
    assert!(cursor.seek(b"").unwrap() && cursor.key() == b"000010");
}

#[test]
#[should_panic(expected = "is not at an entry")]
fn an_unpositioned_cursor_has_no_key() {
    let (store, tree) = tree(1);
    let _ = Cursor::new(&store, tree).key();
}
