use std::fs;

use calamus_host::backups::marker;
use calamus_kernel::simulated;
use tokio::time::sleep;

use super::*;
use crate::rig_test::{Rig, TARGET, assert_says, logged};
use crate::schedule::{LEADER_DELAY, LEASE};

#[simulated]
async fn a_failed_extension_of_the_chain_releases_the_claim_and_is_not_repeated() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    let known = rig.record().await;
    let record = Record {
        success_micros: Some(rig.node.wall_clock().micros()),
        ..known.record.clone()
    };
    let replacing = known.replace(&rig.node, TARGET, record.clone());
    replacing.await.unwrap();
    // Only a writer notices that this chain has another database id.
    let foreign = rig.other_database().await.back_up_unchecked();
    rig.purge(foreign.end.next_index()).await;

    let ages = AgeClock::new(rig.engine());
    let mut chores = Chores::new(&rig.site, TARGET, rig.home(), &rig.runs, &ages);
    assert_eq!(chores.do_due_work().await, Some(()));
    assert_eq!(chores.do_due_work().await, None);
    let warnings = logged("cannot fetch the frames after the newest backup");
    assert_eq!(warnings.len(), 1);
    assert_says(&warnings[0], "the existing backups belong to database");
    assert_eq!(rig.record().await.record, record);
    assert_eq!(rig.catalog().newest(), Some(&foreign));
}

const HOUR: Duration = Duration::from_secs(3600);

/// Does the due work of a node that has just started, and so knows no earlier turn of its own.
async fn work_after_start(rig: &Rig) -> Option<()> {
    let ages = AgeClock::new(rig.engine());
    let mut chores = Chores::new(&rig.site, TARGET, rig.home(), &rig.runs, &ages);
    chores.do_due_work().await
}

/// The time for which a node polls until it takes the first backup.
async fn time_until_backup(rig: &Rig) -> Duration {
    let ages = AgeClock::new(rig.engine());
    let mut chores = Chores::new(&rig.site, TARGET, rig.home(), &rig.runs, &ages);
    let began = Instant::now();
    loop {
        let waited = began.elapsed();
        if chores.do_due_work().await.is_some() {
            assert!(rig.saved_txn().is_some());
            return waited;
        }
        assert!(waited < 2 * LEASE, "the node takes no backup");
        sleep(Duration::from_secs(1)).await;
    }
}

#[simulated]
async fn a_node_takes_over_the_backup_of_a_silent_holder_after_the_lease() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    rig.claim_for_other_node().await;
    let waited = time_until_backup(&rig).await;
    assert!(waited >= LEASE, "{waited:?}");
    assert!(waited <= LEASE + Duration::from_secs(2), "{waited:?}");
    assert_eq!(rig.record().await.record.running, None);
}

#[simulated]
async fn a_leader_takes_the_backup_that_its_followers_leave() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    rig.add_absent_member().await;
    let waited = time_until_backup(&rig).await;
    assert_eq!(waited.as_secs(), LEADER_DELAY.as_secs());
}

#[simulated]
async fn only_the_owner_of_a_location_writes_there() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    let ages = AgeClock::new(rig.engine());
    let mut chores = Chores::new(&rig.site, TARGET, rig.home(), &rig.runs, &ages);
    let why = || "mount the share".to_owned();
    for standing in [
        Standing::Starting,
        Standing::Unknown,
        Standing::LeftToOthers(why()),
    ] {
        rig.set_standing(standing.clone());
        sleep(FOUNDING_PATIENCE).await;
        assert_eq!(chores.do_due_work().await, None, "{standing:?}");
    }

    // A clone has renewed the marker since this node's last look.
    let stored = marker::read_marker(&rig.location).unwrap();
    let mut renewed = stored.intact().unwrap();
    renewed.serial += 1;
    renewed.token = "of a clone".to_owned();
    marker::write_marker(&rig.location, &renewed).unwrap();
    rig.set_standing(Standing::Owner);
    assert_eq!(chores.do_due_work().await, None);
    assert_eq!(rig.site.standing(TARGET), Standing::Unknown);
    assert_eq!(rig.record().await.version, 0);

    rig.set_standing(Standing::Unusable(why()));
    chores.do_due_work().await;
    assert_eq!(rig.record().await.record.error, why());
    assert_eq!(rig.saved_txn(), None);
}

#[simulated]
async fn each_kind_of_loss_is_replaced_before_the_next_backup_is_due() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    work_after_start(&rig).await.unwrap();
    let txn_id = rig.put(1).await;
    rig.set_clock_ahead(HOUR);
    work_after_start(&rig).await.unwrap();
    assert_eq!(rig.catalog().chains[0].backups.len(), 2);

    let newest = || rig.path_of(&rig.catalog().newest().unwrap().id);
    let lose_increment = || fs::remove_dir_all(newest()).unwrap();
    let lose_all = || {
        while rig.catalog().newest().is_some() {
            fs::remove_dir_all(newest()).unwrap();
        }
    };
    let lose_part = || {
        let part = newest().join("part-000001");
        fs::remove_file(part).unwrap();
    };
    let losses: [(&str, &dyn Fn()); 3] = [
        ("an increment", &lose_increment),
        ("all", &lose_all),
        ("a part", &lose_part),
    ];
    for (lost, lose) in losses {
        assert_eq!(work_after_start(&rig).await, None, "nothing is due");
        lose();
        Subject::of(&rig.site, TARGET)
            .inspect(&rig.site, TARGET)
            .await;
        assert!(rig.site.findings().lacks_backup(TARGET, ""), "{lost}");
        // Each repair doubles the pause before the next one.
        sleep(Duration::from_secs(4)).await;
        work_after_start(&rig).await.expect(lost);
        assert!(rig.saved_txn() >= Some(txn_id), "{lost}");
        assert_eq!(rig.catalog().problem_of_newest(), None, "{lost}");
        assert!(!rig.site.findings().lacks_backup(TARGET, ""), "{lost}");
    }
}

#[simulated]
async fn a_database_rests_exactly_while_its_backups_hold_every_change() {
    let rig = Rig::resting("1h").await;
    rig.own_location().await;
    let is_saved = async || rest::is_saved(&rig.node, TARGET, &rig.record().await.record);
    assert!(!is_saved().await);
    for hours in [2, 4] {
        work_after_start(&rig).await.unwrap();
        assert!(is_saved().await);
        rig.set_clock_ahead(hours * HOUR);
        assert_eq!(work_after_start(&rig).await, None);

        // A transaction that fails its guard must not cancel out a change.
        let stale = VersionedRecord::default();
        let refused = stale.replace(&rig.node, TARGET, Record::default()).await;
        assert!(refused.unwrap().is_none());
        rig.put(hours as usize).await;
        assert!(!is_saved().await);
    }

    work_after_start(&rig).await.unwrap();
    let failed = Record {
        failed_micros: 1,
        ..rig.record().await.record
    };
    assert!(!rest::is_saved(&rig.node, TARGET, &failed));
}

#[simulated]
async fn a_change_during_a_backup_is_not_counted_as_saved() {
    let rig = Rig::resting("1h").await;
    rig.own_location().await;
    work_after_start(&rig).await.unwrap();
    let record = rig.record().await.record;
    let saved_txn = rig.saved_txn().unwrap();
    assert_eq!(rest::saved_txn(rig.engine(), TARGET), saved_txn);

    rig.put(1).await;
    let later = rest::changes(&rig.node).unwrap();
    rest::note_saved(&rig.node, &rig.runs, TARGET, later).await;
    assert!(!rest::is_saved(&rig.node, TARGET, &record));

    // The last run has reached this state, but in another target.
    let reached = rest::changes(&rig.node).unwrap();
    rig.request(Purpose::CatchUp).await.unwrap();
    rest::note_saved(&rig.node, &rig.runs, "warm", reached).await;
    assert!(!rest::is_saved(&rig.node, "warm", &record));
}
