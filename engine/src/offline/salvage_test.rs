use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use calamus_disk::ids::PageNumber;
use calamus_disk::{Disk, LosingDisk, RealDisk};

use super::{PageContent, SalvageError, SalvageReport, check_directory, inspect_page, salvage};
use crate::database::Database;
use crate::engine::{EngineOptions, OpenError};
use crate::journal::{JournalMode, JournalOptions};
use crate::tree::btree::TreeKind;
use crate::tree::page::PAGE_BYTES;

type PlainTrees = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

pub(super) fn options() -> EngineOptions {
    let journal = JournalOptions {
        segment_bytes: 4 << 20,
        mode: JournalMode::Inline,
        ..JournalOptions::default()
    };
    EngineOptions {
        journal,
        background: false,
        ..EngineOptions::default()
    }
}

pub(super) fn real() -> Arc<dyn Disk> {
    Arc::new(RealDisk::new())
}

/// All entries. Each value of a multi-value tree appears as a key `key=value`.
fn contents(directory: &Path) -> PlainTrees {
    let database = Database::open_with(real(), directory, options()).expect("opens");
    let read = database.read();
    let mut all = PlainTrees::new();
    for (name, state) in read.trees().expect("readable") {
        if state.kind == TreeKind::Multi {
            let mut keys = read.keys(&name).expect("readable").expect("it was listed");
            let tree = all.entry(name).or_default();
            while keys.next().expect("readable") {
                let mut values = keys.values().expect("readable");
                while values.next().expect("readable") {
                    tree.insert([keys.key(), b"=", values.value()].concat(), Vec::new());
                }
            }
            continue;
        }
        let mut cursor = read
            .cursor(&name)
            .expect("readable")
            .expect("it was listed");
        let tree = all.entry(name.clone()).or_default();
        while cursor.next().expect("readable") {
            tree.insert(
                cursor.key().to_vec(),
                cursor.value().to_vec().expect("readable"),
            );
        }
    }
    all
}

/// Creates two trees with two levels and disjoint keys, a tree with three long values, an empty
/// tree, and a multi-value tree. The last transaction is only in the journal.
fn populate(directory: &Path) -> PlainTrees {
    let database = Database::open_with(real(), directory, options()).expect("a new directory");
    let put = |round: u8| {
        let done = database.write(|txn| {
            for tree in ["one", "two", "long", "empty"] {
                txn.create_tree(tree)?;
            }
            for key in 0..100_u8 {
                txn.put("one", &[b'a', key, round], &[key; 300])?;
                txn.put("two", &[b'b', key, round], &[round; 300])?;
            }
            txn.create_multi_tree("many")?;
            for value in 0..200_u8 {
                txn.add("many", b"list", &[round])?;
                txn.add(
                    "many",
                    b"tree",
                    &[&[round, value][..], &[b'v'; 60]].concat(),
                )?;
            }
            txn.put("long", &[round], &vec![round; 20_000]).map(drop)
        });
        done.expect("the disk works");
    };
    put(1);
    put(2);
    database.engine().checkpoint().unwrap();
    put(3);
    drop(database);
    contents(directory)
}

/// The pages of the data file whose content matches a predicate.
pub(super) fn pages(directory: &Path, is: impl Fn(&PageContent) -> bool) -> Vec<PageNumber> {
    let page = |number| inspect_page(&real(), directory, PageNumber(number)).expect("readable");
    (0..)
        .map_while(page)
        .filter(|report| is(&report.content))
        .map(|report| report.number)
        .collect()
}

fn leaf_of(content: &PageContent, tree: u8) -> bool {
    matches!(content, PageContent::Leaf(entries) if entries.iter().all(|entry| entry.key.len() == 3 && entry.key[0] == tree))
}

fn branch_of(content: &PageContent, tree: u8) -> bool {
    matches!(content, PageContent::Branch(children) if children.len() > 1 && children[1].0[0] == tree)
}

pub(super) fn break_page(directory: &Path, number: PageNumber) {
    let path = directory.join("g1/data");
    let mut bytes = fs::read(&path).unwrap();
    bytes[number.0 as usize * PAGE_BYTES + 4000] ^= 1;
    fs::write(&path, bytes).expect("writable");
}

struct SalvageFixture {
    _temp: tempfile::TempDir,
    from: std::path::PathBuf,
    to: std::path::PathBuf,
}

fn fixture() -> (SalvageFixture, PlainTrees) {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let from = temp.path().join("from");
    let to = temp.path().join("to");
    let all = populate(&from);
    // Bring the data file up to date, so that replay does not hide the damage.
    let database = Database::open_with(real(), &from, options()).expect("opens");
    database.engine().checkpoint().unwrap();
    drop(database);
    (
        SalvageFixture {
            _temp: temp,
            from,
            to,
        },
        all,
    )
}

fn bytes_of(directory: &Path) -> Vec<Vec<u8>> {
    [
        "node.meta",
        "vote",
        "g1/data",
        "g1/journal/00000000000000000001.seg",
    ]
    .map(|name| fs::read(directory.join(name)).unwrap())
    .to_vec()
}

/// Runs salvage, and checks that the source is unchanged and the result is valid.
fn run(fixture: &SalvageFixture) -> (SalvageReport, PlainTrees) {
    let before = bytes_of(&fixture.from);
    let report =
        salvage(&real(), &fixture.from, &fixture.to, &mut |_| {}).expect("something can be read");
    assert!(
        bytes_of(&fixture.from) == before,
        "the damaged directory is only read"
    );
    assert!(
        check_directory(&real(), &fixture.to, &mut |_| {})
            .unwrap()
            .is_clean()
    );
    let found = contents(&fixture.to);
    let counted: BTreeMap<_, _> = found
        .iter()
        .map(|(name, tree)| (name, tree.len() as u64))
        .collect();
    let reported: BTreeMap<_, _> = report
        .trees
        .iter()
        .map(|(name, tree)| (name, tree.values))
        .collect();
    assert_eq!(counted, reported, "the report matches the new database");
    (report, found)
}

#[test]
fn a_sound_directory_is_copied_whole() {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let fixture = SalvageFixture {
        from: temp.path().join("from"),
        to: temp.path().join("to"),
        _temp: temp,
    };
    let all = populate(&fixture.from);
    fs::create_dir(&fixture.to).expect("an empty directory may be there");
    let (report, found) = run(&fixture);
    assert!(report.is_complete(), "{:?}", report.lost);
    assert!(
        found == all,
        "the transaction that is only in the journal is copied too"
    );
}

/// One transaction of the copy takes at most 4,096 entries, or 2 MiB.
#[test]
fn a_tree_that_needs_several_transactions_is_copied_whole() {
    let (fixture, _) = fixture();
    let database = Database::open_with(real(), &fixture.from, options()).unwrap();
    let written = database.write(|txn| {
        for key in 0..4_200_u32 {
            txn.put("one", &key.to_be_bytes(), b"short")?;
        }
        for key in 10..14 {
            txn.put("long", &[key], &vec![key; 750_000])?;
        }
        Ok(())
    });
    written.unwrap();
    drop(database);
    let all = contents(&fixture.from);

    let (report, found) = run(&fixture);
    assert!(report.is_complete(), "{:?}", report.lost);
    assert!(found == all);
}

#[test]
fn a_lost_leaf_costs_its_keys_and_no_others() {
    let (fixture, all) = fixture();
    let leaf = pages(&fixture.from, |content| leaf_of(content, b'a'))[1];
    break_page(&fixture.from, leaf);
    let (report, found) = run(&fixture);
    assert_eq!(report.lost.len(), 1, "{:?}", report.lost);
    let lost = &report.lost[0];
    assert_eq!(
        (lost.tree.as_deref(), lost.page),
        (Some("one"), Some(leaf)),
        "{lost:?}"
    );
    let is_lost = |key: &Vec<u8>| {
        lost.from.as_ref().is_none_or(|from| from <= key)
            && lost.to.as_ref().is_none_or(|to| key < to)
    };
    let mut expected = all;
    let one = expected.get_mut("one").unwrap();
    let before = one.len();
    one.retain(|key, _| !is_lost(key));
    assert!(one.len() < before && one.len() > before / 2);
    assert!(found == expected);
}

#[test]
fn below_a_lost_branch_everything_is_found() {
    let (fixture, all) = fixture();
    for tree in *b"ab" {
        let root = pages(&fixture.from, |content| branch_of(content, tree));
        assert_eq!(root.len(), 1);
        break_page(&fixture.from, root[0]);
    }
    let (report, found) = run(&fixture);
    assert_eq!(
        report
            .lost
            .iter()
            .filter(|lost| lost.tree.is_some())
            .count(),
        2,
        "{:?}",
        report.lost
    );
    // Both lost roots covered all keys, so each leaf could belong to either tree.
    let mut named = PlainTrees::new();
    let mut unnamed = PlainTrees::new();
    for (name, tree) in found {
        if name.starts_with("lost-page-") {
            &mut unnamed
        } else {
            &mut named
        }
        .insert(name, tree);
    }
    assert_eq!(named["long"], all["long"]);
    let entries: BTreeMap<_, _> = unnamed.into_values().flatten().collect();
    let expected: BTreeMap<_, _> = ["one", "two"]
        .iter()
        .flat_map(|name| all[*name].clone())
        .collect();
    assert!(
        entries == expected,
        "{} of {} entries",
        entries.len(),
        expected.len()
    );
}

#[test]
fn an_orphan_that_fits_one_hole_returns_to_its_tree() {
    let (fixture, all) = fixture();
    let root = pages(&fixture.from, |content| branch_of(content, b'b'));
    break_page(&fixture.from, root[0]);
    let (report, found) = run(&fixture);
    assert_eq!(report.lost.len(), 1, "{:?}", report.lost);
    assert!(found == all);
}

#[test]
fn a_lost_page_of_a_value_costs_that_value() {
    let (fixture, all) = fixture();
    let run_of = |content: &PageContent| matches!(content, PageContent::Leaf(entries) if entries[0].run.is_some());
    let leaf = pages(&fixture.from, run_of)[0];
    let report = inspect_page(&real(), &fixture.from, leaf)
        .expect("readable")
        .unwrap();
    let PageContent::Leaf(entries) = report.content else {
        panic!("a leaf")
    };
    break_page(
        &fixture.from,
        PageNumber(entries[1].run.expect("long").0 + 1),
    );
    let (report, found) = run(&fixture);
    assert_eq!(report.lost.len(), 1, "{:?}", report.lost);
    assert_eq!(
        (report.lost[0].tree.as_deref(), &report.lost[0].from),
        (Some("long"), &Some(vec![2]))
    );
    let mut expected = all;
    expected.get_mut("long").unwrap().remove(&vec![2]);
    assert!(found == expected);
}

#[test]
fn without_a_superblock_the_trees_lose_their_names() {
    let (fixture, mut all) = fixture();
    break_page(&fixture.from, PageNumber(0));
    let (report, found) = run(&fixture);
    assert!(
        report
            .lost
            .iter()
            .any(|lost| lost.page == Some(PageNumber(0))),
        "{:?}",
        report.lost
    );
    let entries: BTreeMap<_, _> = found.into_values().flatten().collect();
    all.remove("many");
    assert!(
        all.into_values()
            .flatten()
            .all(|(key, value)| entries.get(&key) == Some(&value))
    );
}

#[test]
fn a_lost_frame_costs_its_changes_and_all_later_ones() {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let fixture = SalvageFixture {
        from: temp.path().join("from"),
        to: temp.path().join("to"),
        _temp: temp,
    };
    let mut all = populate(&fixture.from);
    let journal = fixture.from.join("g1/journal/00000000000000000001.seg");
    let frames = crate::journal::inspect(real(), &fixture.from.join("g1/journal")).unwrap();
    let last = frames
        .map(|frame| frame.expect("undamaged"))
        .last()
        .unwrap();
    let mut bytes = fs::read(&journal).unwrap();
    let at = last.position.0 as usize % bytes.len() + 1000;
    bytes[at] ^= 1;
    fs::write(&journal, bytes).expect("writable");
    let (report, found) = run(&fixture);
    assert_eq!(
        (report.lost.len(), report.is_mixture, report.txn_id.0),
        (1, false, 2),
        "{report:?}"
    );
    let by_third = |name: &str, key: &[u8]| match name {
        "many" => key[5] == 3,
        _ => key.last() == Some(&3),
    };
    for (name, tree) in &mut all {
        tree.retain(|key, _| !by_third(name, key));
    }
    assert!(
        found == all,
        "the state as of the last frame that can be read"
    );
}

#[test]
fn an_unusable_destination_and_an_open_source_are_rejected() {
    let (fixture, _) = fixture();
    let refuse =
        |to: &Path| salvage(&real(), &fixture.from, to, &mut |_| {}).expect_err("rejected");
    assert!(matches!(
        refuse(&fixture.from.join("g1/new")),
        SalvageError::Within(_)
    ));
    fs::create_dir(&fixture.to).unwrap();
    fs::write(fixture.to.join("file"), b"x").unwrap();
    assert!(matches!(refuse(&fixture.to), SalvageError::NotEmpty(_)));
    fs::remove_dir_all(&fixture.to).unwrap();
    fs::create_dir(fixture.to.with_added_extension("salvage")).unwrap();
    assert!(matches!(refuse(&fixture.to), SalvageError::Unfinished(_)));
    fs::remove_dir(fixture.to.with_added_extension("salvage")).unwrap();
    let open = Database::open_with(real(), &fixture.from, options()).expect("opens");
    assert!(matches!(
        refuse(&fixture.to),
        SalvageError::Open(OpenError::Locked(_))
    ));
    drop(open);
    assert!(!fixture.to.exists());
}

#[test]
fn a_stopped_salvage_leaves_nothing() {
    let (fixture, _) = fixture();
    let stopped = super::salvage_until(&real(), &fixture.from, &fixture.to, &mut |_| {}, || true);
    assert!(matches!(stopped, Err(SalvageError::Stopped)), "{stopped:?}");
    assert!(!fixture.to.exists() && !fixture.to.with_added_extension("salvage").exists());
}

#[test]
fn the_folder_of_a_dead_salvage_is_removed_and_that_of_a_live_one_is_not() {
    let (fixture, _) = fixture();
    let unfinished = fixture.to.with_added_extension("salvage");
    fs::create_dir(&unfinished).unwrap();
    let marker = fs::File::create(unfinished.join("salvaging")).unwrap();
    marker.lock().unwrap();
    let refused = salvage(&real(), &fixture.from, &fixture.to, &mut |_| {});
    assert!(
        matches!(refused, Err(SalvageError::Unfinished(_))),
        "{refused:?}"
    );
    assert!(unfinished.exists());
    marker.unlock().unwrap();
    salvage(&real(), &fixture.from, &fixture.to, &mut |_| {}).unwrap();
    assert!(!unfinished.exists() && !fixture.to.join("salvaging").exists());
}

/// The disk fills up at different points of the salvage.
#[test]
fn a_failed_salvage_leaves_no_files() {
    let (fixture, _) = fixture();
    let mut failed = 0;
    for space in [0_u64, 1 << 20, 70 << 20, 200 << 20] {
        let disk = LosingDisk::new();
        disk.set_space_limit(Some(space));
        let disk: Arc<dyn Disk> = Arc::new(disk);
        let result = salvage(&disk, &fixture.from, &fixture.to, &mut |_| {});
        assert_eq!(result.is_ok(), fixture.to.exists(), "{space} bytes");
        assert!(
            !fixture.to.with_added_extension("salvage").exists(),
            "{space} bytes"
        );
        failed += u32::from(result.is_err());
        if result.is_ok() {
            assert!(
                check_directory(&real(), &fixture.to, &mut |_| {})
                    .unwrap()
                    .is_clean()
            );
            fs::remove_dir_all(&fixture.to).unwrap();
        }
    }
    assert!(failed >= 2, "some runs must run out of space");
}

#[test]
fn a_lost_page_of_values_costs_those_and_keeps_their_key() {
    let (fixture, all) = fixture();
    let values = |content: &PageContent| matches!(content, PageContent::Leaf(entries) if entries[0].key.len() == 62 && entries[0].key[0] == 2);
    let leaf = pages(&fixture.from, values)[0];
    break_page(&fixture.from, leaf);
    let (report, found) = run(&fixture);
    assert_eq!(report.lost.len(), 1, "{:?}", report.lost);
    assert_eq!(
        (report.lost[0].tree.as_deref(), &report.lost[0].key),
        (Some("many"), &Some(b"tree".to_vec()))
    );
    let left = found["many"].len();
    let before = all["many"].len();
    assert!(
        left < before
            && left > before / 2
            && found["many"]
                .keys()
                .all(|key| all["many"].contains_key(key))
    );
    assert!(
        found
            .iter()
            .all(|(name, tree)| name == "many" || *tree == all[name])
    );
}
