//! A chain has one history, and continues where any node has the journal.

use std::sync::Arc;

use calamus_disk::ids::{LogIndex, TxnId};
use calamus_disk::{Disk, SimDisk};

use super::rig_test::{BackupWorkload, MapStore, TestClock, ignore_progress, new_engine};
use super::rig_test::{node, restore_options, small};
use super::{BackupError, BackupStore, Backups, Keep, RestoreError, RestorePoint, WhyFull};
use crate::engine::{Engine, Pin};

struct Rig {
    store: Arc<MapStore>,
    backups: Backups,
    time: TestClock,
}

/// A workload with a clock of its own. Two of them have the same log for as long as they take the
/// same steps.
struct Twin {
    workload: BackupWorkload,
    time: TestClock,
    journal: Option<Pin>,
}

impl Twin {
    fn new() -> Twin {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(1));
        let engine = new_engine(&disk, 9);
        let mut twin = Twin {
            journal: engine.pin("all", LogIndex(0), u64::MAX).ok(),
            workload: BackupWorkload::new(engine, 5),
            time: TestClock::default(),
        };
        twin.change(20);
        twin
    }

    fn change(&mut self, times: usize) {
        self.workload.change(times, &self.time);
    }

    fn engine(&self) -> &Engine {
        &self.workload.engine
    }

    /// Its further records get other times, and so other bytes.
    fn diverge(&self) {
        self.time.set_wrong_by(1);
    }
}

impl Rig {
    fn new() -> Rig {
        let store = Arc::new(MapStore::default());
        let time = TestClock::default();
        let backups = Backups::with(store.clone(), Arc::new(time.clone()), small());
        Rig {
            store,
            backups,
            time,
        }
    }

    fn full(&self, twin: &Twin) -> Option<String> {
        self.time.pass(std::time::Duration::from_secs(1));
        let report = self.backups.full(twin.engine(), &mut ignore_progress);
        report.unwrap().gap_because
    }

    fn restore(&self, txn_id: TxnId) -> Result<u128, RestoreError> {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new(2));
        let mut options = restore_options();
        options.point = RestorePoint::Txn(txn_id);
        let directory = "/restored".as_ref();
        let report =
            self.backups
                .restore(&disk, directory, node(), &options, &mut ignore_progress)?;
        Ok(report.restored.digest)
    }

    /// Lets `new` continue the chain with the frames of `peer`.
    fn bridge(&self, new: &Twin, peer: &Twin) -> Result<(), BackupError> {
        let catalog = self.backups.list_for(new.engine())?;
        let mut from = catalog.frames_missing_in(new.engine()).unwrap().start;
        let until = peer.engine().stable_end();
        let mut next_frames = || {
            if from >= until {
                return Ok(Vec::new());
            }
            let frames = peer.engine().read_frames(from, until, 20_000).unwrap();
            from = frames.last().unwrap().log_id().index.next();
            Ok(frames)
        };
        let engine = new.engine();
        let bridged = self
            .backups
            .bridge(engine, &catalog, &mut next_frames, &mut ignore_progress);
        bridged.map(drop)
    }
}

#[test]
fn a_clone_neither_extends_nor_replaces_the_chain_of_its_original() {
    let rig = Rig::new();
    let [mut original, mut clone] = [Twin::new(), Twin::new()];
    rig.full(&clone);
    clone.diverge();
    original.change(3);
    clone.change(10);
    rig.full(&original);

    let before = rig.store.list("").unwrap();
    for back_up in [Backups::full, Backups::incremental] {
        let refused = back_up(&rig.backups, clone.engine(), &mut ignore_progress);
        assert!(matches!(refused, Err(BackupError::OtherHistory(_))));
    }
    assert_eq!(rig.store.list("").unwrap(), before);
}

#[test]
fn of_two_increments_of_one_parent_only_the_first_is_published() {
    let rig = Rig::new();
    let mut twin = Twin::new();
    rig.full(&twin);
    twin.change(1);
    let engine = twin.engine();
    let listed = rig.backups.list_for(engine).unwrap();
    let extend = || rig.backups.extend(engine, &listed, &mut ignore_progress);
    extend().unwrap();
    assert!(matches!(extend(), Err(BackupError::Taken(_))));
    let catalog = rig.backups.list().unwrap();
    assert!(catalog.problems.is_empty() && catalog.leftovers.is_empty());
}

#[test]
fn a_full_backup_is_published_even_if_another_writer_has_extended_the_chain_before_it() {
    let rig = Rig::new();
    let mut twin = Twin::new();
    rig.full(&twin);
    let listed = rig.backups.list_for(twin.engine()).unwrap();
    twin.change(1);
    rig.backups
        .extend(twin.engine(), &listed, &mut ignore_progress)
        .unwrap();
    twin.change(1);

    rig.time.pass(std::time::Duration::from_secs(1));
    let report = rig
        .backups
        .full_after(twin.engine(), &listed, &mut ignore_progress);
    let gap = report.unwrap().gap_because.unwrap();
    assert!(gap.contains("another writer"), "{gap}");
    let catalog = rig.backups.list().unwrap();
    assert!(catalog.problems.is_empty() && catalog.leftovers.is_empty());
    let now = twin.workload.now();
    assert_eq!(rig.restore(now.txn_id).unwrap(), now.digest.0);
}

/// A chain, a node that has kept the journal since, and one that has not.
fn chain_that_one_node_cannot_continue() -> (Rig, Twin, Twin) {
    let rig = Rig::new();
    let [mut old, mut new] = [Twin::new(), Twin::new()];
    rig.full(&old);
    new.journal = None;
    old.change(40);
    new.change(40);
    (rig, old, new)
}

#[test]
fn a_node_without_the_journal_continues_the_chain_with_the_frames_of_a_peer() {
    let (mut rig, old, new) = chain_that_one_node_cannot_continue();
    let before = rig.store.list("").unwrap();
    rig.backups.options.increment_bytes = 1_000;
    let error = rig.bridge(&new, &old).unwrap_err();
    assert!(
        matches!(&error, BackupError::Peer(why) if why.contains("more than an increment")),
        "{error}"
    );
    assert_eq!(rig.store.list("").unwrap(), before);

    rig.backups.options.increment_bytes = u64::MAX;
    rig.bridge(&new, &old).unwrap();
    let bridged = rig.backups.list().unwrap().newest().unwrap().clone();
    assert_eq!(bridged.as_of_micros, bridged.end.wall_time_micros);
    assert_eq!(rig.full(&new), None);

    let ranges = rig.backups.list().unwrap().restorable();
    assert_eq!(ranges.len(), 1);
    let mut moments = old.workload.moments.clone();
    moments.retain(|moment| moment.txn_id.0 >= ranges[0].first_txn);
    assert!(moments.len() > 40);
    for moment in moments.iter().step_by(7) {
        assert_eq!(rig.restore(moment.txn_id).unwrap(), moment.digest.0);
    }
}

#[test]
fn the_frames_of_a_peer_that_lags_or_has_diverged_are_refused_and_the_gap_is_reported() {
    let (rig, _, new) = chain_that_one_node_cannot_continue();
    let before = rig.store.list("").unwrap();
    let lagging = Twin::new();
    let mut diverged = Twin::new();
    diverged.diverge();
    diverged.change(40);
    for peer in [lagging, diverged] {
        assert!(matches!(rig.bridge(&new, &peer), Err(BackupError::Peer(_))));
        assert_eq!(rig.store.list("").unwrap(), before);
    }

    assert!(rig.full(&new).unwrap().contains("the journal begins with"));
    assert_eq!(rig.backups.list().unwrap().restorable().len(), 2);
}

#[test]
fn a_journal_beyond_the_limit_of_an_increment_begins_a_new_chain() {
    let mut rig = Rig::new();
    rig.backups.options.increment_bytes = 1_000;
    let mut twin = Twin::new();
    rig.full(&twin);
    twin.change(5);
    let report = rig.backups.incremental(twin.engine(), &mut ignore_progress);
    let report = report.unwrap();
    let why = report.full_because.unwrap();
    assert!(matches!(why, WhyFull::JournalIsLong { .. }));
    assert_eq!(report.gap_because, Some(why.to_string()));
}

#[test]
fn a_lost_increment_takes_only_its_own_moments_and_expires_with_its_time() {
    let rig = Rig::new();
    let mut twin = Twin::new();
    let mut ends = Vec::new();
    for _ in 0..3 {
        rig.full(&twin);
        ends.push(twin.workload.now().clone());
        twin.change(3);
    }
    let second_chain = &rig.backups.list().unwrap().chains[1];
    let lost = second_chain.newest().manifest.backup_id();
    rig.store.delete(&lost.part_name(1)).unwrap();

    let ranges = rig.backups.list().unwrap().restorable();
    let txns: Vec<_> = ranges
        .iter()
        .map(|one| (one.first_txn, one.last_txn))
        .collect();
    let [first, second, third] = std::array::from_fn(|number| ends[number].txn_id.0);
    assert_eq!(txns, [(first, second), (third, third)]);
    for end in &ends {
        assert_eq!(rig.restore(end.txn_id).unwrap(), end.digest.0);
    }
    assert!(rig.restore(TxnId(second + 1)).is_err());

    let problems_after_keeping = |chains| {
        let keep = Keep {
            chains: Some(chains),
            ..Keep::default()
        };
        rig.backups.expire(keep, false).unwrap();
        rig.backups.list().unwrap().problems.len()
    };
    assert_eq!([3, 2, 1].map(problems_after_keeping), [1, 1, 0]);
}
