use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use calamus_engine::replica::feed::{Change, ChangeKind};
use calamus_engine::{Database, ReadTxn};

use super::FeedReader;
use super::feed::Feeding;

struct Reporter(Sender<String>);

impl FeedReader for Reporter {
    fn reset(&mut self, state: &ReadTxn) {
        self.0
            .send(format!("reset at {}", state.txn_id().0))
            .unwrap();
    }

    fn changed(&mut self, trees: &[String], changes: &[Change]) {
        for change in changes {
            let ChangeKind::Put { key, .. } = &change.kind else {
                continue;
            };
            assert_ne!(key, "poison", "a planted fault");
            self.0
                .send(format!(
                    "{} {} {key:?}",
                    change.txn.0,
                    trees[usize::from(change.tree)]
                ))
                .unwrap();
        }
    }
}

#[test]
fn a_reader_gets_every_change_and_starts_over_after_its_panic() {
    let temp = tempfile::tempdir().unwrap();
    let database = Database::open(temp.path()).unwrap();
    let (reports, reported) = channel();
    database.write(|txn| txn.create_tree("t")).unwrap();
    let feeding = Feeding::start(database.engine(), "test", Box::new(Reporter(reports))).unwrap();
    let next = || reported.recv_timeout(Duration::from_secs(60));
    assert_eq!(next().unwrap(), "reset at 1");
    for (key, expected) in [
        ("a", "2 t b\"a\""),
        ("poison", "reset at 3"),
        ("b", "4 t b\"b\""),
    ] {
        database
            .write(|txn| txn.put("t", key.as_bytes(), b""))
            .unwrap();
        assert_eq!(next().unwrap(), expected);
    }
    drop(feeding);
    assert_eq!(next(), Err(std::sync::mpsc::RecvTimeoutError::Disconnected));
}
