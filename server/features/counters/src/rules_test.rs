//! Single rules: sites, limits, and bad input.

use calamus_proto::v1::extension::Kind as Extension;
use calamus_proto::v1::{Counter, CounterCell, Operation};

use crate::cells::MAX_SITES;
use crate::layer::Change;
use crate::rig_test::{Site, add, add_to, reset};
use crate::rules::{MAX_COLLECTIONS, PAGE_COUNTERS};

/// A counter to which so many other sites have each added 1.
fn foreign(name: impl ToString, sites: usize) -> Counter {
    let mut counter = Counter::default();
    counter.name = name.to_string();
    for site in 0..sites {
        let mut cell = CounterCell::default();
        cell.site = format!("{site:064}");
        cell.sequence = 1;
        cell.total = "1".to_owned();
        counter.cells.push(cell);
    }
    counter
}

#[test]
fn a_new_leader_keeps_the_site_and_a_value_may_exceed_64_bits() {
    let mut site = Site::new();
    site.run(vec![add("n", i64::MAX)]).unwrap();
    site.change_leader();
    let values = site.run(vec![add("n", i64::MAX)]).unwrap();
    assert_eq!(values, [2 * i128::from(i64::MAX)]);
    assert_eq!(site.get("n").cells.len(), 1);
}

#[test]
fn adds_after_a_drop_survive_the_merge_of_an_earlier_reset() {
    let mut site = Site::new();
    site.run(vec![add("n", 100), reset("n"), add("n", 20)])
        .unwrap();
    let earlier = site.list("");
    site.drop_collection();
    site.run(vec![add("n", 3)]).unwrap();
    site.merge(&earlier).unwrap();
    assert_eq!(site.get("n").value, "23");
}

#[test]
fn a_bad_merge_names_its_field_and_changes_nothing() {
    let mut site = Site::new();
    site.run(vec![add("own", 1)]).unwrap();
    let before = site.list("");
    let mut refuses = |words: &str, spoil: &dyn Fn(&mut Counter)| {
        let mut bad = foreign("bad", 2);
        spoil(&mut bad);
        let error = site.merge(&[foreign("good", 1), bad]).unwrap_err();
        assert!(error.message.contains(words), "{error}");
        assert_eq!(site.list(""), before);
    };
    refuses("counters[1].name:", &|bad| bad.name.clear());
    refuses("counters[1].cells[0].site:", &|bad| {
        bad.cells[0].site.clear()
    });
    refuses("[0].site:", &|bad| bad.cells[0].site.push('x'));
    refuses("[1].site:", &|bad| bad.cells[1] = bad.cells[0].clone());
    refuses(".sequence:", &|bad| bad.cells[0].sequence = 0);
    refuses(".total:", &|bad| bad.cells[0].total = "1.5".to_owned());
    refuses(".total:", &|bad| bad.cells[0].total = i128::MIN.to_string());
    refuses(".reset_total:", &|bad| bad.cells[0].reset_total.push('7'));
    refuses(".reset_sequence:", &|bad| {
        bad.cells[0].reset_sequence = 2;
        bad.cells[0].reset_total.push('7');
    });
    refuses(".cells:", &|bad| *bad = foreign("bad", MAX_SITES + 1));
    refuses("cluster recover", &|bad| {
        *bad = before[0].clone();
        bad.cells[0].sequence += 1;
    });
}

#[test]
fn bad_names_are_refused_and_what_changes_nothing_commits_nothing() {
    let mut site = Site::new();
    for (collection, name, field) in [
        ("", "n", "collection: "),
        ("$auth", "n", "collection: "),
        ("c", "", "name: "),
        ("c", &"n".repeat(2049), "name: "),
    ] {
        let error = site
            .call(Change::Add(add_to(collection, name, 1)))
            .unwrap_err();
        assert!(error.message.contains(field), "{error}");
    }
    assert_eq!(site.run(vec![reset("n")]).unwrap(), [0]);
    assert_eq!(site.merge(&[site.get("n")]).unwrap(), 0);
    assert_eq!(site.drop_collection(), 0);
    assert_eq!(site.rig.read().txn_id().0, 0);
}

#[test]
fn sites_merges_and_collections_are_limited() {
    let mut site = Site::new();
    site.merge(&[foreign("full", MAX_SITES)]).unwrap();
    let error = site.run(vec![add("full", 1)]).unwrap_err();
    assert_eq!(error.reason, "limit_reached");

    let many: Vec<_> = (0..=PAGE_COUNTERS).map(|name| foreign(name, 1)).collect();
    assert_eq!(site.merge(&many).unwrap_err().reason, "limit_reached");
    assert_eq!(site.merge(&many[1..]).unwrap(), PAGE_COUNTERS as u64);

    let create = |number: u64| {
        let kind = Some(Extension::AddToCounter(add_to(&number.to_string(), "n", 1)).into());
        Operation { kind }
    };
    let others: Vec<_> = (1..MAX_COLLECTIONS).map(create).collect();
    for part in others.chunks(500) {
        site.run(part.to_vec()).unwrap();
    }
    assert_eq!(
        site.run(vec![create(0)]).unwrap_err().reason,
        "limit_reached"
    );
    site.drop_collection();
    site.run(vec![create(0)]).unwrap();
}

#[test]
fn large_counters_are_paged_by_size_and_new_leaders_free_their_pages_after_a_drop() {
    let mut site = Site::new();
    // A chore frees whole leaves, and long names give several of those.
    let names = (0..200).map(|number| format!("{number:x<200}"));
    let large: Vec<_> = names.map(|name| foreign(name, MAX_SITES)).collect();
    for part in large.chunks(50) {
        site.merge(part).unwrap();
    }
    let pages = site.pages("", 0);
    assert_eq!((pages.len(), pages.concat().len()), (4, 200));

    assert_eq!(site.drop_collection(), 200);
    assert_eq!(site.list(""), []);
    let mut chores = 0;
    while site.rig.chores() {
        chores += 1;
        site.change_leader();
    }
    assert!(chores > 1);
    let trees = site.rig.read().list_trees().unwrap();
    assert!(trees.iter().all(|tree| tree.entries == 0), "{trees:?}");
}
