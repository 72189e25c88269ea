//! Cuts the power at every operation of each change of role.

use std::sync::Arc;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::backup::{BackupOptions, Backups, DirectoryStore};
use calamus_engine::offline::check_directory;
use calamus_engine::replica::{
    ClusterId, DatabaseId, Engine, Frame, FrameKind, LogId, LogIndex, Term, Timeline, Vote,
};
use calamus_replication::cluster::membership;
use calamus_replication::layer::PublicTrees;

use super::{Change, Directory, Memory, Role, lost};
use crate::history::{self, Fork};
use crate::links::Ids;
use crate::rig_test::{directory_on, lost_lines, options};

const PROMOTE: Change = Change::Promote {
    ordered_at_micros: 1,
    promotion: None,
};

/// A node with the txns 1 to 3 in its entries 0 to 2. Its log shows only two as committed.
fn prepared(role: &Role, change: &Change) -> SimDisk {
    let disk = SimDisk::new(1);
    let directory = directory_on(&disk);
    let ids = Ids {
        cluster: ClusterId(1),
        database: DatabaseId(2),
        in_catalog: None,
    };
    let engine = directory
        .create_replica(ids, ["b1", "b1:1", "b1:1"], Memory::default(), options())
        .unwrap();
    for index in 0..3_u64 {
        let mut batch = engine.begin_batch().unwrap();
        batch.begin_txn();
        batch.create_tree("t").unwrap();
        batch
            .put("t", format!("key {index}").as_bytes(), b"v")
            .unwrap();
        batch.commit_txn();
        let record = batch.seal(1).unwrap().unwrap().payload;
        let committed = index.checked_sub(1).map(LogIndex);
        let frame = Frame::encode(
            FrameKind::Record,
            LogId::new(7, index),
            committed,
            engine.last_chain(),
            record,
        );
        engine.append(vec![frame.clone()], Box::new(drop)).unwrap();
        engine.apply(&frame).unwrap();
    }
    if *role == Role::Member {
        let vote = Vote {
            term: Term(7),
            node: None,
            committed: false,
        };
        engine.save_vote(vote, Box::new(drop)).unwrap();
    }
    directory.set_role(role).unwrap();
    directory.set_next_role(change).unwrap();
    disk.crash(CrashChoice::KeepAll)
}

/// A start, and its first checkpoint.
fn start(directory: &Directory) -> Result<Engine, Box<dyn std::error::Error>> {
    let (engine, _) = Engine::open(directory.disk.clone(), &directory.path, options())?;
    if let Some(change) = directory.next_role()? {
        directory.complete(change, &engine, &PublicTrees::default())?;
    }
    engine.checkpoint()?;
    Ok(engine)
}

fn after_every_power_cut(role: &Role, change: &Change, check: impl Fn(&Directory, &Engine)) {
    let base = prepared(role, change);
    for operations in 0.. {
        let disk = base.crash(CrashChoice::KeepAll);
        disk.crash_after(operations);
        let is_complete = start(&directory_on(&disk)).is_ok();
        for choice in [
            CrashChoice::LoseAll,
            CrashChoice::KeepAll,
            CrashChoice::Seeded(operations),
        ] {
            println!("after {operations} operations, {choice:?}");
            let directory = directory_on(&disk.crash(choice));
            check(&directory, &start(&directory).unwrap());
            assert_eq!(directory.next_role().unwrap(), None);
            assert!(
                check_directory(&directory.disk, &directory.path, &mut |_| {})
                    .unwrap()
                    .is_clean()
            );
        }
        if is_complete {
            assert!(operations > 10);
            return;
        }
    }
}

#[test]
fn a_promotion_forks_once_and_keeps_the_whole_log() {
    for (role, shared) in [(Role::Replica(Memory::default()), 3), (Role::Member, 2)] {
        after_every_power_cut(&role, &PROMOTE, |directory, engine| {
            assert_eq!(directory.role().unwrap(), Some(Role::Member));
            let forks: Vec<Fork> = history::forks(engine)
                .unwrap()
                .into_iter()
                .map(Fork::from)
                .collect();
            assert_eq!(
                forks,
                [Fork {
                    era: 1,
                    shared_entries: shared,
                    shared_txn: shared,
                    kept_entries: 3,
                    kept_term: 7,
                    timeline: engine.timeline().0,
                    last_era: 1,
                }]
            );
            assert_ne!(engine.timeline(), Timeline(1));
            assert!(engine.read().get("t", b"key 2").unwrap().is_some());

            let last = LogId::new(calamus_proto::TERMS_PER_ERA, 4);
            assert_eq!(engine.log_state().last, Some(last));
            assert_eq!(engine.vote().unwrap().term, last.term);
            let frames = engine
                .read_frames(last.index, last.index.next(), 1)
                .unwrap();
            assert_eq!(
                *frames[0].payload().bytes(),
                membership::of_node_alone(&engine.identity())
            );
        });
    }
}

#[test]
fn a_deposed_member_saves_also_its_undecided_end_before_it_cuts_that() {
    check_saved(1, 7, &[r#""key 1" true null"#, r#""key 2" false null"#]);
}

#[test]
fn entries_that_a_promoted_member_has_kept_do_not_count_as_lost() {
    check_saved(2, 7, &[r#""key 2" false null"#]);
    check_saved(2, 8, &[r#""key 1" true true"#, r#""key 2" false null"#]);
}

#[test]
fn the_loser_of_two_promotions_keeps_each_write_in_its_log_or_in_a_file() {
    let released = r#"{"change": "stand-by", "sources": [], "fork": null}"#;
    let change = serde_json::from_str(released).unwrap();
    after_every_power_cut(&Role::Member, &change, |directory, engine| {
        let kept_entries = history::entries(engine.log_state().last);
        assert!(kept_entries <= 2);
        let saved = lost_lines(directory);
        for index in kept_entries..3 {
            let key = format!("key {index}");
            let is_saved = saved.iter().any(|line| line["key"] == key);
            assert!(is_saved, "{key} is gone");
        }
    });
}

#[test]
fn a_planned_switch_reports_no_loss() {
    let stored = r#"{"change": "stand-by", "sources": [], "fork": null, "is_planned": true}"#;
    let change = serde_json::from_str(stored).unwrap();
    after_every_power_cut(&Role::Member, &change, |directory, _| {
        assert!(directory.lost_files().unwrap().is_empty());
    });
}

#[test]
#[ignore = "long"]
fn a_database_is_saved_once_and_durably_wherever_the_process_dies() {
    let save = |disk: &SimDisk| {
        let directory = directory_on(disk);
        lost::save_database(&directory, &start(&directory)?, Fork::default())
    };
    let base = prepared(&Role::Member, &PROMOTE);
    let last = start(&directory_on(&base)).unwrap().applied().log_id;
    for operations in 0.. {
        let disk = base.crash(CrashChoice::KeepAll);
        disk.crash_after(operations);
        let is_complete = save(&disk).is_ok();
        for disk in [disk.crash(CrashChoice::Seeded(operations)), disk.kill()] {
            save(&disk).unwrap();
            assert!(directory_on(&disk).has_lost_txns());
            let disk = Arc::new(disk.crash(CrashChoice::LoseAll));
            let store = DirectoryStore::new(disk, "/node/lost-0.backup".as_ref());
            let backups = Backups::new(Arc::new(store), BackupOptions::default());
            let chains = backups.list().unwrap().chains;
            assert_eq!(chains.len(), 1, "after {operations} operations");
            assert_eq!(chains[0].full().end.log_id(), last);
        }
        if is_complete {
            return;
        }
    }
}

#[test]
fn a_database_is_saved_only_once_its_disk_has_space() {
    let disk = prepared(&Role::Member, &PROMOTE);
    let directory = directory_on(&disk);
    let engine = start(&directory).unwrap();
    let save = || lost::save_database(&directory, &engine, Fork::default());
    disk.set_space_limit(Some(0));
    let why = save().unwrap_err().to_string();
    assert_eq!(why, "its disk is too full; free some space");
    assert!(!directory.has_lost_txns());

    disk.set_space_limit(None);
    save().unwrap();
    assert!(directory.has_lost_txns());
}

#[test]
fn a_node_that_lags_gives_no_copy() {
    let source = start(&directory_on(&prepared(&Role::Member, &Change::Join))).unwrap();
    let child = history::of(&source);
    let why = history::check_copy(&source, &child, 0, None).unwrap_err();
    assert!(why.contains("lacks this replica's last entries"), "{why}");

    let last = source.read_frames(LogIndex(2), LogIndex(3), 1).unwrap();
    source.apply(&last[0]).unwrap();
    history::check_copy(&source, &child, 0, None).unwrap();
}

#[test]
fn a_rival_promotion_that_is_not_applied_yet_is_another_history() {
    let mut has_heard = Memory::default();
    has_heard.fork.last_era = 1;
    let winner = start(&directory_on(&prepared(
        &Role::Replica(has_heard),
        &PROMOTE,
    )))
    .unwrap();
    let loser = start(&directory_on(&prepared(&Role::Member, &PROMOTE))).unwrap();
    let mut child = history::of(&loser);
    child.timeline = 0;
    let why = history::check_copy(&winner, &child, 2, None).unwrap_err();
    assert!(why.contains("another history"), "{why}");
}

#[test]
fn the_journal_names_the_timeline_of_a_promotion_that_is_not_applied() {
    let base = prepared(&Role::Member, &PROMOTE);
    let copy = || directory_on(&base.crash(CrashChoice::KeepAll));
    let promoted = start(&copy()).unwrap();
    let rival = start(&copy()).unwrap();
    let Directory { disk, path } = copy();
    let (replica, _) = Engine::open(disk, &path, options()).unwrap();
    assert!(!history::has_stored_promotion(&replica));

    // These are the record of the promotion, and then a membership.
    for index in [3, 4].map(LogIndex) {
        let frames = promoted.read_frames(index, index.next(), 1).unwrap();
        replica.append(frames, Box::new(drop)).unwrap();
    }
    assert!(history::has_stored_promotion(&replica));
    let mut child = history::of(&replica);
    child.timeline = history::stored_timeline(&replica).unwrap();
    assert_eq!(child.timeline, promoted.timeline().0);
    history::check_copy(&promoted, &child, 1, None).unwrap();

    // As after a purge, the rival finds no chain value that differs.
    child.chain = rival.last_chain();
    let why = history::check_copy(&rival, &child, 1, None).unwrap_err();
    assert!(why.contains("another history"), "{why}");
}

#[test]
fn a_replica_gets_a_copy_only_across_the_promotion_for_which_it_has_saved() {
    let source = start(&directory_on(&prepared(&Role::Member, &PROMOTE))).unwrap();
    let old = start(&directory_on(&prepared(&Role::Member, &Change::Join))).unwrap();
    let mut child = history::of(&old);
    // Its last entry is not the one that the source has kept.
    child.chain ^= 1;
    let timeline = source.timeline().0;
    let rival = timeline ^ 1;
    let why = history::check_copy(&source, &child, 1, Some(rival)).unwrap_err();
    assert!(why.contains("has lost this replica's last"), "{why}");
    history::check_copy(&source, &child, 1, Some(timeline)).unwrap();

    // An older release names only the era.
    history::check_copy(&source, &child, 0, None).unwrap_err();
    history::check_copy(&source, &child, 1, None).unwrap();
}

/// Each expected line has the fields `key`, `known_committed` and `maybe_kept`.
fn check_saved(kept_entries: u64, kept_term: u64, expected: &[&str]) {
    let fork = Fork {
        era: 1,
        shared_entries: 1,
        shared_txn: 1,
        kept_entries,
        kept_term,
        timeline: 5,
        last_era: 1,
    };
    let change = Change::StandBy {
        sources: Vec::new(),
        fork: Some(fork),
        is_planned: false,
    };
    after_every_power_cut(&Role::Member, &change, |directory, engine| {
        assert!(
            matches!(directory.role().unwrap(), Some(Role::Replica(memory)) if memory.fork == fork)
        );
        assert!(history::entries(engine.log_state().last) <= 2);
        let saved: Vec<String> = lost_lines(directory)
            .iter()
            .map(|line| {
                format!(
                    "{} {} {}",
                    line["key"], line["known_committed"], line["maybe_kept"]
                )
            })
            .collect();
        assert_eq!(saved, expected);
        assert_eq!(engine.vote(), None);
    });
}

#[test]
fn a_stand_by_joins_with_its_log_and_a_vote_of_its_new_id() {
    after_every_power_cut(
        &Role::Replica(Memory::default()),
        &Change::Join,
        |directory, engine| {
            assert_eq!(directory.role().unwrap(), Some(Role::Member));
            assert_eq!(engine.log_state().last, Some(LogId::new(7, 2)));
            let vote = engine.vote().unwrap();
            assert_eq!(vote.term.0, 7);
            assert_eq!(vote.node, Some(engine.identity().raft_id));
        },
    );
}
