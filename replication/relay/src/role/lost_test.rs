//! What the files of lost transactions hold, compared with what a promotion has really lost.

use std::ops::Bound;

use calamus_disk::CrashChoice;
use calamus_replication::layer::PublicTrees;
use serde_json::{Value, json};

use super::{ChangeError, lost};
use crate::disk_work::READ_BYTES;
use crate::history::{self, Fork};
use crate::rig_test::{Site, directory_on, keys, lost_lines};

/// The promotion of a stand-by with so many entries of term 1.
fn fork_after(entries: u64) -> Fork {
    Fork {
        era: 1,
        shared_entries: entries,
        shared_txn: entries,
        kept_entries: entries,
        kept_term: 1,
        timeline: 5,
        last_era: 1,
    }
}

fn save(site: &Site, fork: Fork) -> Result<bool, ChangeError> {
    lost::save(&site.directory, &site.engine, &PublicTrees::default(), fork)
}

/// The terms of all logs that have up to four entries, of up to three leaders.
fn all_logs() -> Vec<Vec<u64>> {
    let mut logs = vec![vec![1]];
    let mut next = 0;
    while logs[next].len() < 4 {
        let log = logs[next].clone();
        for term in log[log.len() - 1]..=3 {
            logs.push([&log[..], &[term]].concat());
        }
        next += 1;
    }
    logs
}

/// A term has one leader, so all logs that have the term agree on the entries before it.
fn can_coexist(one: &[u64], other: &[u64]) -> bool {
    let before = |log: &[u64], term| log[..log.partition_point(|own| *own < term)].to_vec();
    let mut common_terms = one.iter().filter(|term| other.contains(term));
    common_terms.all(|term| before(one, *term) == before(other, *term))
}

/// Saves the losses of `site`, which has the log `own`, and checks the line of each entry.
fn check_losses(site: &Site, own: &[u64], promoted: &[u64], shared_entries: u64) {
    let case = format!("{own:?} under {promoted:?}, which knew {shared_entries} as committed");
    let fork = Fork {
        kept_entries: promoted.len() as u64,
        kept_term: promoted[promoted.len() - 1],
        ..fork_after(shared_entries)
    };
    assert!(save(site, fork).unwrap(), "{case}");
    let lines = lost_lines(&site.directory);
    for path in site.directory.lost_files().unwrap() {
        site.directory.disk.remove_file(&path).unwrap();
    }

    for (index, key) in keys(0..own.len() as u64).iter().enumerate() {
        let is_kept = promoted.starts_with(&own[..=index]);
        let line = lines.iter().find(|line| line["key"] == *key);
        let Some(line) = line else {
            assert!(is_kept, "{key} is gone: {case}");
            continue;
        };
        let is_known_as_kept = (index as u64) < shared_entries || own.starts_with(promoted);
        assert!(!(is_kept && is_known_as_kept), "{key} is not lost: {case}");
        let may_be_kept = index < promoted.len();
        assert_eq!(line["maybe_kept"] == true, may_be_kept, "{key}: {case}");
        let is_applied = (index as u64) < site.applied_entries();
        assert_eq!(line["known_committed"], is_applied, "{key}: {case}");
        assert_eq!(line["txn_id"], index + 1, "{key}: {case}");
    }
}

#[test]
fn each_entry_that_the_promoted_node_lacks_is_saved_whatever_the_two_logs_are() {
    let logs = all_logs();
    for own in &logs {
        let applied_entries = own.len().div_ceil(2) as u64;
        let site = Site::applying(&Site::of_terms(own), applied_entries);
        for promoted in logs.iter().filter(|other| can_coexist(own, other)) {
            for shared in 1..=promoted.len() {
                let committed = &promoted[..shared];
                if own.starts_with(committed) || committed.starts_with(own) {
                    check_losses(&site, own, promoted, shared as u64);
                }
            }
        }
    }
}

#[test]
fn losses_that_take_several_reads_are_saved_once_and_in_order() {
    let site = Site::new(0);
    let value = vec![b'v'; READ_BYTES / 4];
    for key in keys(0..12) {
        site.put("t", &key, &value);
    }
    assert!(save(&site, fork_after(1)).unwrap());
    assert_eq!(site.after_power_cut().lost_keys(), keys(1..12));
}

#[tokio::test]
async fn a_file_is_called_whole_only_if_the_journal_has_the_first_lost_entry() {
    for (shared_entries, name) in [(2, "lost-5.partial.jsonl"), (3, "lost-5.jsonl")] {
        let site = Site::seeded(3).await;
        site.write("t");
        site.write("t");
        for _ in 0..2 {
            let is_whole = save(&site, fork_after(shared_entries)).unwrap();
            assert_eq!(is_whole, shared_entries == 3);
            let files = site.directory.lost_files().unwrap();
            assert_eq!(files, [site.directory.path.join(name)]);
            assert_eq!(site.lost_keys(), keys(3..5));
        }
    }
}

#[test]
fn the_file_of_one_promotion_does_not_count_for_another() {
    let site = Site::new(3);
    save(&site, fork_after(2)).unwrap();
    let rival = Fork {
        timeline: 6,
        ..fork_after(1)
    };
    save(&site, rival).unwrap();
    assert_eq!(site.lost_keys(), ["key 2", "key 1", "key 2"]);
}

#[test]
fn a_start_that_applies_fewer_entries_saves_those_too() {
    let site = Site::applying(&Site::new(3), 2);
    let public = PublicTrees::default();
    lost::save_unapplied(&site.directory, &site.engine, &public).unwrap();
    assert_eq!(site.lost_keys(), keys(2..3));

    let site = site.after_power_cut();
    assert_eq!(site.applied_entries(), 0);
    lost::save_unapplied(&site.directory, &site.engine, &public).unwrap();
    assert_eq!(site.lost_keys(), [keys(0..3), keys(2..3)].concat());
}

/// After a kill, the next process sees a file whose name may not be durable yet.
#[test]
fn saved_losses_are_durable_wherever_an_earlier_attempt_has_died() {
    let public = PublicTrees::default();
    let attempt = |site: &Site, knows_fork: bool| {
        if knows_fork {
            return save(site, fork_after(1)).map(drop);
        }
        lost::save_unapplied(&site.directory, &site.engine, &public)
    };
    let base = Site::applying(&Site::new(3), 1);
    base.engine.checkpoint().unwrap();
    for knows_fork in [true, false] {
        for operations in 0.. {
            let site = base.after_power_cut();
            site.disk.crash_after(operations);
            let is_complete = attempt(&site, knows_fork).is_ok();
            let torn = site.disk.crash(CrashChoice::Seeded(operations));
            for disk in [site.disk.kill(), torn] {
                // The journal is the same, and an opening would sync the directory.
                let next = Site {
                    directory: directory_on(&disk),
                    disk,
                    engine: base.engine.clone(),
                };
                attempt(&next, knows_fork).unwrap();
                let saved = next.after_power_cut().lost_keys();
                assert_eq!(saved, keys(1..3), "after {operations} operations");
            }
            if is_complete {
                break;
            }
        }
    }
}

#[test]
fn each_kind_of_change_is_saved_with_its_bytes_and_its_transaction() {
    let site = Site::new(4);
    site.commit(1, 77, |batch| {
        batch.put("t", b"\xff", b"\xfe").unwrap();
        batch.delete("t", b"key 0").unwrap();
        let (from, before) = (
            Bound::Included(&b"key 1"[..]),
            Bound::Excluded(&b"key 2"[..]),
        );
        batch.delete_range("t", from, before).unwrap();
        let (after, through) = (
            Bound::Excluded(&b"key 2"[..]),
            Bound::Included(&b"key 3"[..]),
        );
        batch.delete_range("t", after, through).unwrap();
        batch.commit_txn();

        batch.begin_txn();
        batch.create_multi_tree("m").unwrap();
        batch.add("m", b"k", b"1").unwrap();
        batch.remove_value("m", b"k", b"1").unwrap();
        batch.rename_tree("t", "u").unwrap();
        batch.drop_tree("m").unwrap();
    });
    save(&site, fork_after(4)).unwrap();

    let expected = [
        json!({"txn_id": 5, "tree": "t", "op": "put", "key_hex": "ff", "value_hex": "fe"}),
        json!({"txn_id": 5, "tree": "t", "op": "delete", "key": "key 0"}),
        json!({"txn_id": 5, "tree": "t", "op": "delete_range", "from": "key 1", "before": "key 2"}),
        json!({"txn_id": 5, "tree": "t", "op": "delete_range", "after": "key 2", "through": "key 3"}),
        json!({"txn_id": 6, "tree": "m", "op": "create_multi_tree"}),
        json!({"txn_id": 6, "tree": "m", "op": "add_value", "key": "k", "value": "1"}),
        json!({"txn_id": 6, "tree": "m", "op": "remove_value", "key": "k", "value": "1"}),
        json!({"txn_id": 6, "tree": "t", "op": "rename_tree", "new_name": "u"}),
        json!({"txn_id": 6, "tree": "m", "op": "drop_tree"}),
    ];
    let complete = |mut line: Value| {
        line["time_micros"] = 77.into();
        line["known_committed"] = true.into();
        line
    };
    assert_eq!(lost_lines(&site.directory), expected.map(complete));
}

#[test]
fn the_losses_begin_at_the_fork_also_if_entries_and_transactions_differ_in_number() {
    let with_fewer_txns = Site::new(1);
    let with_more_txns = Site::new(1);
    for _ in 0..2 {
        with_fewer_txns.set_members(&[(1, "a", "a:1")]);
        with_more_txns.commit(1, 1, |batch| {
            batch.put("t", b"kept", b"1").unwrap();
            batch.commit_txn();
            batch.begin_txn();
            batch.put("t", b"kept", b"2").unwrap();
        });
    }
    for old in [with_fewer_txns, with_more_txns] {
        let promoted = Site::behind(&old, 3).promote(1);
        for _ in 0..3 {
            old.write("t");
        }
        let fork = history::forks(&promoted.engine).unwrap()[0];
        assert!(save(&old, fork.into()).unwrap());
        assert_eq!(old.lost_keys(), keys(3..6));
    }
}
