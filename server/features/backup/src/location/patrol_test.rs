use std::fs;

use calamus_host::backups::findings::{Contents, Defect};
use calamus_kernel::simulated;

use super::*;
use crate::rig_test::{Rig, TARGET, assert_says, logged, until};

#[simulated]
async fn a_read_marks_a_damaged_chain_and_none_that_is_only_unreachable() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    let part = format!("{}/part-000001", rig.back_up_unchecked().id);
    let reads = Reads::default();
    let order_read = || {
        let subject = Subject::of(&rig.site, TARGET);
        reads.waiting.lock().insert(String::new(), subject);
        reads.added.notify_one();
    };
    let defect = || rig.site.found(TARGET).inspection?.defect();

    let story = async {
        // No listing gets past a link to itself.
        let link = rig.path_of("loop");
        std::os::unix::fs::symlink(&link, &link).unwrap();
        order_read();
        let has_failed = || !logged("cannot read a chain").is_empty();
        until("the read fails", has_failed).await;
        fs::remove_file(link).unwrap();
        assert!(rig.catalog().problems.is_empty());

        let mut bytes = fs::read(rig.path_of(&part)).unwrap();
        bytes[1000] ^= 1;
        fs::write(rig.path_of(&part), bytes).unwrap();
        assert!(rig.catalog().problems.is_empty(), "a listing misses it");
        order_read();
        until("the node knows the damage", || defect().is_some()).await;
        assert!(matches!(defect(), Some(Defect::Damaged(_))));
        assert!(rig.catalog().problem_of_newest().is_some());
        assert_says(&logged("a backup is damaged")[0], &part);
    };
    tokio::select! {
        never = keep_reading(&rig.site, TARGET, &reads) => never,
        () = story => {}
    }
}

#[simulated]
async fn a_look_is_repeated_after_a_backup_a_founding_or_the_return_of_a_troubled_location() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    let subject = Subject::of(&rig.site, TARGET);
    subject.clone().inspect(&rig.site, TARGET).await;
    let sound = rig.site.found(TARGET).inspection.unwrap();
    let [empty, failed] = [Ok(Contents::default()), Err("down".to_owned())].map(|found| {
        let began = sound.began;
        Inspection {
            began,
            expected_txn: 0,
            found,
        }
    });
    let outdated = |saved_txn, since, founded| {
        let subject = Subject {
            saved_txn,
            ..subject.clone()
        };
        let location = OfLocation {
            since,
            founded,
            ..OfLocation::default()
        };
        [&sound, &empty, &failed].map(|last| is_outdated(last, &subject, &location))
    };

    let before = Some(sound.began);
    let after = Some(sound.began + Duration::from_millis(1));
    assert_eq!(outdated(0, before, before), [false; 3]);
    assert_eq!(outdated(1, before, before), [true; 3]);
    assert_eq!(outdated(0, after, after), [true; 3]);
    assert_eq!(outdated(0, after, before), [false, true, true]);
}

#[simulated]
async fn the_loop_notices_a_loss_within_a_round() {
    let rig = Rig::scheduled("3s").await;
    rig.own_location().await;
    let folder = rig.path_of(&rig.back_up_unchecked().id);
    let story = async {
        let has_looked = || rig.site.found(TARGET).inspection.is_some();
        until("the node has looked", has_looked).await;
        fs::remove_dir_all(folder).unwrap();
        tokio::time::sleep(LOOK_PAUSE + 2 * SHORTEST_TICK).await;
        assert!(rig.site.findings().lacks_backup(TARGET, ""));
        assert_says(rig.site.found(TARGET).gap.unwrap().1, "have disappeared");
    };
    tokio::select! {
        never = keep(&rig.site, TARGET) => never,
        () = story => {}
    }
}
