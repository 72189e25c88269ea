//! Salvage of multi-value trees. Each test damages one kind of page, and all other data must
//! survive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use calamus_disk::ids::PageNumber;

use super::salvage_test::{break_page, options, pages, real};
use super::{PageContent, SalvageReport, check_directory, salvage};
use crate::database::Database;
use crate::tree::btree::TreeKind;
use crate::tree::page::{PAGE_BYTES, Page, checksum};

/// The keys and values of each tree. A key of a plain tree has one value.
type MultiTrees = BTreeMap<String, BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>>;

const BIG: &[u8] = b"k150";
const BIG_VALUES: u32 = 3_000;

fn value(letter: char, number: u32) -> Vec<u8> {
    format!("{letter}{number:05}{}", "x".repeat(60)).into_bytes()
}

fn contents(directory: &Path) -> MultiTrees {
    let database = Database::open_with(real(), directory, options()).expect("opens");
    let read = database.read();
    let mut all = MultiTrees::new();
    for info in read.list_trees().expect("readable") {
        let tree = all.entry(info.name.clone()).or_default();
        let mut keys = read
            .keys(&info.name)
            .expect("readable")
            .expect("it was listed");
        while keys.next().expect("readable") {
            let found = tree.entry(keys.key().to_vec()).or_default();
            if info.kind == TreeKind::Plain {
                let entry = read
                    .get(&info.name, keys.key())
                    .expect("readable")
                    .expect("a key of it");
                found.insert(entry.value.to_vec().expect("readable"));
                continue;
            }
            let mut values = keys.values().expect("readable");
            while values.next().expect("readable") {
                found.insert(values.value().to_vec());
            }
        }
    }
    all
}

struct MultiFixture {
    _temp: tempfile::TempDir,
    from: PathBuf,
    to: PathBuf,
    all: MultiTrees,
}

/// Creates an empty multi-value tree and one with two levels. Its keys have lists, except [`BIG`],
/// which has a two-level tree of values.
fn fixture() -> MultiFixture {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let from = temp.path().join("from");
    let to = temp.path().join("to");
    let database = Database::open_with(real(), &from, options()).expect("a new directory");
    let written = database.write(|txn| {
        txn.create_multi_tree("many")?;
        txn.create_multi_tree("none")?;
        for key in 0..300_u32 {
            for number in 0..5 {
                txn.add(
                    "many",
                    format!("k{key:03}").as_bytes(),
                    &value('w', key * 10 + number),
                )?;
            }
        }
        (0..BIG_VALUES).try_for_each(|number| txn.add("many", BIG, &value('v', number)).map(drop))
    });
    written.expect("the disk works");
    database.engine().checkpoint().unwrap();
    drop(database);
    let all = contents(&from);
    MultiFixture {
        _temp: temp,
        from,
        to,
        all,
    }
}

fn leaves_of_lists(fixture: &MultiFixture) -> Vec<PageNumber> {
    pages(
        &fixture.from,
        |content| matches!(content, PageContent::Leaf(entries) if entries.iter().all(|entry| entry.many.is_some() && entry.many_root.is_none())),
    )
}

fn leaf_of_big(fixture: &MultiFixture) -> PageNumber {
    pages(
        &fixture.from,
        |content| matches!(content, PageContent::Leaf(entries) if entries.iter().any(|entry| entry.many_root.is_some())),
    )[0]
}

fn leaves_of_values(fixture: &MultiFixture) -> Vec<PageNumber> {
    pages(
        &fixture.from,
        |content| matches!(content, PageContent::Leaf(entries) if entries.iter().all(|entry| entry.value_bytes == 0)),
    )
}

/// The branch whose separators start with `letter`: `k` in the main tree, `v` in the tree of
/// values.
fn branch(fixture: &MultiFixture, letter: u8) -> PageNumber {
    let found = pages(
        &fixture.from,
        |content| matches!(content, PageContent::Branch(children) if children.len() > 1 && children[1].0[0] == letter),
    );
    assert_eq!(found.len(), 1);
    found[0]
}

fn run(fixture: &MultiFixture) -> (SalvageReport, MultiTrees) {
    let report =
        salvage(&real(), &fixture.from, &fixture.to, &mut |_| {}).expect("something can be read");
    assert!(
        check_directory(&real(), &fixture.to, &mut |_| {})
            .unwrap()
            .is_clean()
    );
    let found = contents(&fixture.to);
    assert_eq!(
        found.keys().collect::<Vec<_>>(),
        report.trees.keys().collect::<Vec<_>>()
    );
    for (name, tree) in &report.trees {
        let keys = &found[name];
        let values: usize = keys.values().map(BTreeSet::len).sum();
        assert_eq!(
            (tree.entries, tree.values),
            (keys.len() as u64, values as u64),
            "{name}"
        );
        let in_cells: usize = keys
            .iter()
            .map(|(key, all)| key.len() + all.iter().map(Vec::len).sum::<usize>())
            .sum();
        assert_eq!(tree.bytes, in_cells as u64, "{name}");
    }
    (report, found)
}

fn between(key: &[u8], from: Option<&Vec<u8>>, to: Option<&Vec<u8>>) -> bool {
    from.is_none_or(|from| from.as_slice() <= key) && to.is_none_or(|to| key < to.as_slice())
}

#[test]
fn a_sound_tree_is_copied_with_its_kind() {
    let fixture = fixture();
    let (report, found) = run(&fixture);
    assert!(report.is_complete(), "{:?}", report.lost);
    assert!(
        report
            .trees
            .values()
            .all(|tree| tree.kind == TreeKind::Multi),
        "{:?}",
        report.trees
    );
    assert!(found == fixture.all);
}

#[test]
fn a_lost_leaf_costs_its_keys_and_their_lists() {
    let fixture = fixture();
    let leaf = leaves_of_lists(&fixture)[1];
    break_page(&fixture.from, leaf);
    let (report, found) = run(&fixture);
    assert_eq!(report.lost.len(), 1, "{:?}", report.lost);
    let lost = &report.lost[0];
    assert_eq!(
        (lost.tree.as_deref(), &lost.key, lost.page),
        (Some("many"), &None, Some(leaf))
    );
    let mut expected = fixture.all.clone();
    let many = expected.get_mut("many").unwrap();
    many.retain(|key, _| !between(key, lost.from.as_ref(), lost.to.as_ref()));
    assert!(many.len() < 300 && many.len() > 200);
    assert!(found == expected);
}

/// Only the lost leaf recorded the key, so its values cannot be reattached.
#[test]
fn the_values_of_a_lost_key_become_a_tree_of_their_own() {
    let fixture = fixture();
    break_page(&fixture.from, leaf_of_big(&fixture));
    let (report, found) = run(&fixture);
    let lost = report
        .lost
        .iter()
        .find(|lost| lost.tree.is_none())
        .expect("the loss is reported");
    assert!(
        lost.reason
            .contains("tree \"many\", values of a key that is lost"),
        "{lost:?}"
    );
    assert!(!found["many"].contains_key(BIG));
    let (_, kept) = found
        .iter()
        .find(|(name, _)| name.starts_with("lost-page-"))
        .unwrap();
    let of_tree = |all: &MultiTrees| all["many"][BIG].iter().cloned().collect::<Vec<_>>();
    assert_eq!(found.len(), 3);
    assert!(
        kept.keys().cloned().collect::<Vec<_>>() == of_tree(&fixture.all),
        "{} values",
        kept.len()
    );
}

#[test]
fn a_lost_leaf_of_values_costs_those_values() {
    let fixture = fixture();
    let leaf = leaves_of_values(&fixture)[3];
    break_page(&fixture.from, leaf);
    let (report, found) = run(&fixture);
    assert_eq!(report.lost.len(), 1, "{:?}", report.lost);
    let lost = &report.lost[0];
    assert_eq!(
        (lost.tree.as_deref(), lost.key.as_deref(), lost.page),
        (Some("many"), Some(BIG), Some(leaf))
    );
    let mut expected = fixture.all.clone();
    let values = expected.get_mut("many").unwrap().get_mut(BIG).unwrap();
    let before = values.len();
    values.retain(|value| !between(value, lost.from.as_ref(), lost.to.as_ref()));
    assert!(values.len() < before && values.len() > before / 2);
    assert!(found == expected);
}

#[test]
fn pages_below_lost_branches_return_to_their_tree() {
    for letters in [&b"k"[..], b"v", b"kv"] {
        let fixture = fixture();
        for letter in letters {
            break_page(&fixture.from, branch(&fixture, *letter));
        }
        let (report, found) = run(&fixture);
        assert_eq!(report.lost.len(), letters.len(), "{:?}", report.lost);
        assert_eq!(
            report
                .lost
                .iter()
                .any(|lost| lost.key.as_deref() == Some(BIG)),
            letters.contains(&b'v')
        );
        assert!(found == fixture.all, "{letters:?}");
    }
}

/// A leaf is lost too, so the orphaned values could belong to one of its keys.
#[test]
fn orphaned_values_are_reattached_only_if_their_key_is_certain() {
    let fixture = fixture();
    let leaf = leaves_of_lists(&fixture)[1];
    break_page(&fixture.from, leaf);
    break_page(&fixture.from, branch(&fixture, b'v'));
    let of_values = leaves_of_values(&fixture)[3];
    break_page(&fixture.from, of_values);
    let (report, found) = run(&fixture);
    assert!(
        report.lost.iter().any(|lost| lost.page == Some(of_values)),
        "{:?}",
        report.lost
    );
    let lost = report
        .lost
        .iter()
        .find(|lost| lost.page == Some(leaf))
        .expect("the loss is reported");
    let mut named = BTreeSet::new();
    let mut values = BTreeSet::new();
    for (name, tree) in &found {
        if name == "many" {
            named.extend(tree.clone());
        } else {
            values.extend(tree.keys().cloned());
        }
    }
    let mut expected = fixture.all["many"].clone();
    let big = expected.remove(BIG).unwrap();
    expected.retain(|key, _| !between(key, lost.from.as_ref(), lost.to.as_ref()));
    assert!(named == expected.into_iter().collect());
    assert!(
        values.is_subset(&big) && values.len() + 200 > big.len(),
        "{} of {} values",
        values.len(),
        big.len()
    );
}

#[test]
fn the_kind_of_an_unnamed_tree_is_inferred_from_its_pages() {
    let fixture = fixture();
    break_page(&fixture.from, PageNumber(0));
    let (report, found) = run(&fixture);
    let (name, _) = report
        .trees
        .iter()
        .find(|(_, tree)| tree.kind == TreeKind::Multi)
        .expect("the kind is inferred");
    assert!(found[name] == fixture.all["many"]);
}

#[test]
fn an_invalid_list_costs_its_key() {
    let fixture = fixture();
    let leaf = leaves_of_lists(&fixture)[0];
    let path = fixture.from.join("g1/data");
    let mut bytes = fs::read(&path).unwrap();
    let here = leaf.0 as usize * PAGE_BYTES..(leaf.0 as usize + 1) * PAGE_BYTES;
    let mut page = Page::zeroed();
    page.bytes_mut().copy_from_slice(&bytes[here.clone()]);
    // Search backwards to find the cell rather than the key prefix in its slot.
    let at = page
        .bytes()
        .windows(4)
        .rposition(|found| found == b"k001")
        .expect("its key");
    page.bytes_mut()[at + 4] = 9;
    checksum::seal(leaf, &mut page);
    bytes[here].copy_from_slice(page.bytes());
    fs::write(&path, bytes).expect("writable");
    let (report, found) = run(&fixture);
    let mut expected = fixture.all.clone();
    expected
        .get_mut("many")
        .unwrap()
        .remove(&b"k001"[..])
        .unwrap();
    let lost: Vec<_> = report
        .lost
        .iter()
        .map(|lost| (lost.tree.as_deref(), lost.from.as_deref(), lost.page))
        .collect();
    assert_eq!(lost, [(Some("many"), Some(&b"k001"[..]), Some(leaf))]);
    assert!(found == expected);
}
