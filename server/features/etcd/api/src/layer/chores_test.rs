//! The search for chores, while the beginning of the log is not in memory.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::sim::ColdDisk;
use calamus_engine::misses::from_memory;
use calamus_engine::{Database, EngineOptions};
use calamus_replication::layer::Layer;
use prost::Message;

use super::{Command, EtcdLayer, Retention};
use crate::store::{LOG, Position, STATE, State};

#[test]
fn a_miss_does_not_postpone_a_compaction() {
    let temp = tempfile::tempdir().unwrap();
    let database = Database::open(temp.path()).unwrap();
    let state = State {
        format: 1,
        timeline: 1,
        ..State::default()
    };
    let filled = database.write(|txn| {
        txn.create_tree(STATE)?;
        txn.put(STATE, b"state", &state.encode_to_vec())?;
        txn.create_tree(LOG)?;
        for revision in 2..=50 {
            txn.put(LOG, &Position::start_of(revision).encode(), &[0; 1000])?;
        }
        Ok(())
    });
    filled.unwrap();
    database.engine().checkpoint().unwrap();
    drop(database);

    let mut options = EngineOptions::default();
    options.page_cache_bytes = Some(64 << 20);
    let disk = Arc::new(ColdDisk::default());
    let database = Database::open_with(disk, temp.path(), options).unwrap();
    let applied = database.read();
    assert_eq!(State::read(&applied).unwrap().revision, 50);
    let mut layer = EtcdLayer::new(Some(Retention::Revisions(10)), ("$policy", b"policy"));
    assert!(from_memory(|| layer.chores(&applied, Duration::ZERO)).is_none());
    let chores = layer.chores(&applied, Duration::ZERO).unwrap();
    assert!(matches!(chores[0].command, Some(Command::Compact(40))));
}
