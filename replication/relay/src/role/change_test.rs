//! Cuts the power at every operation of each change of role.

use std::sync::Arc;

use calamus_disk::{CrashChoice, SimDisk};
use calamus_engine::EngineOptions;
use calamus_engine::care::check_directory;
use calamus_engine::replica::{
    ClusterId, DatabaseId, Engine, Frame, FrameKind, JournalMode, LogId, LogIndex, OpenMode, Term,
    Timeline, Vote,
};
use calamus_replication::cluster::membership;
use calamus_replication::layer::PublicTrees;

use super::{Change, Directory, Memory, Role};
use crate::history::{self, Fork};
use crate::links::Ids;

fn options() -> EngineOptions {
    let mut options = EngineOptions::default();
    options.background = false;
    options.journal.mode = JournalMode::Inline;
    options.journal.segment_bytes = 128 << 10;
    options.space.reserve_bytes = 0;
    options
}

fn directory(disk: &SimDisk) -> Directory {
    Directory {
        disk: Arc::new(disk.clone()),
        path: "/node".into(),
    }
}

/// A node with the txns 1 to 3 in its entries 0 to 2. Its log shows only two as committed.
fn prepared(role: &Role, change: &Change) -> SimDisk {
    let disk = SimDisk::new(1);
    let directory = directory(&disk);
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
        let is_complete = start(&directory(&disk)).is_ok();
        for choice in [
            CrashChoice::LoseAll,
            CrashChoice::KeepAll,
            CrashChoice::Seeded(operations),
        ] {
            println!("after {operations} operations, {choice:?}");
            let directory = directory(&disk.crash(choice));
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
        after_every_power_cut(
            &role,
            &Change::Promote {
                ordered_at_micros: 1,
                promotion: None,
            },
            |directory, engine| {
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
            },
        );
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
    };
    after_every_power_cut(&Role::Member, &change, |directory, engine| {
        assert!(
            matches!(directory.role().unwrap(), Some(Role::Replica(memory)) if memory.fork == fork)
        );
        assert!(history::entries(engine.log_state().last) <= 2);
        let file = directory
            .disk
            .open(&directory.lost_files().unwrap()[0], OpenMode::Read)
            .unwrap();
        let mut text = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut text, 0).unwrap();
        let lines = serde_json::Deserializer::from_slice(&text).into_iter::<serde_json::Value>();
        let saved: Vec<String> = lines
            .flatten()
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
