//! Locations that hang, refuse calls or hold something else.

use std::fs;
use std::path::PathBuf;

use calamus_kernel::simulated;
use tokio::time::sleep;

use super::*;
use crate::rig_test::{Rig, TARGET, assert_says, logged};

/// Waits for a period, and has the owner look once. Returns the standing after that.
async fn look(owner: &mut Owner<'_>) -> Standing {
    sleep(owner.period()).await;
    owner.read_claim();
    owner.check().await;
    owner.site.standing(TARGET)
}

#[track_caller]
fn assert_unusable(standing: Standing, part: &str) {
    let Standing::Unusable(why) = standing else {
        panic!("{standing:?}");
    };
    assert_says(why, part);
}

fn stored_marker(rig: &Rig) -> Option<Marker> {
    marker::read_marker(&rig.location).unwrap().intact()
}

/// Makes each write of the marker fail, until the returned directory is removed.
fn obstruct_marker(rig: &Rig) -> PathBuf {
    let partial = rig.path_of(&format!("{MARKER}.partial"));
    fs::create_dir(&partial).unwrap();
    partial
}

#[simulated]
async fn a_location_is_unusable_while_it_hangs() {
    let rig = Rig::scheduled("3s").await;
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    assert_eq!(look(&mut owner).await, Standing::Owner);

    let hanging = owner.ask(|_| std::thread::sleep(ANSWER_LIMIT + 2 * TICK));
    let watching = async {
        sleep(ANSWER_LIMIT - TICK).await;
        assert_eq!(rig.site.standing(TARGET), Standing::Owner);
        sleep(2 * TICK).await;
        assert_unusable(rig.site.standing(TARGET), "does not answer");
    };
    tokio::join!(hanging, watching);
    assert_eq!(look(&mut owner).await, Standing::Owner);
}

#[simulated]
async fn the_own_marker_on_another_mount_counts_only_beside_backups() {
    let rig = Rig::scheduled("3s").await;
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    assert_eq!(look(&mut owner).await, Standing::Owner);
    let marker = stored_marker(&rig);

    rig.remember_other_mount().await;
    assert_unusable(look(&mut owner).await, "seems not to be mounted");
    assert_eq!(stored_marker(&rig), marker);

    rig.back_up_unchecked();
    assert_eq!(look(&mut owner).await, Standing::Owner);
}

#[simulated]
async fn a_failed_renewal_keeps_the_location_and_its_token_is_written_again() {
    let rig = Rig::scheduled("3s").await;
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    look(&mut owner).await;
    let founded = stored_marker(&rig).unwrap().serial;

    let obstacle = obstruct_marker(&rig);
    for failures in 1..=2 {
        assert_eq!(look(&mut owner).await, Standing::Owner);
        assert_eq!(logged("cannot renew the marker").len(), failures);
        assert_eq!(owner.claim.serial, founded + 1);
    }

    fs::remove_dir(obstacle).unwrap();
    assert_eq!(look(&mut owner).await, Standing::Owner);
    assert_eq!(stored_marker(&rig), Some(owner.claim.marker(TARGET)));
}

#[simulated]
async fn a_second_writer_is_not_forgotten_while_its_notice_is_unreadable() {
    let rig = Rig::scheduled("3s").await;
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    let rival = || rig.site.findings().of_location(TARGET).rival;
    look(&mut owner).await;
    let refusal = Refusal {
        node: "stranger".to_owned(),
        ..Refusal::default()
    };
    marker::write_refusal(&rig.location, &refusal).unwrap();
    look(&mut owner).await;
    assert_says(rival().unwrap(), "the node stranger");

    let path = rig.path_of(REFUSAL);
    fs::remove_file(&path).unwrap();
    fs::create_dir(&path).unwrap();
    look(&mut owner).await;
    assert_says(rival().unwrap(), "the node stranger");

    fs::remove_dir(&path).unwrap();
    look(&mut owner).await;
    assert_eq!(rival(), None);
}

#[simulated]
async fn no_location_is_founded_beside_the_backups_of_another_database() {
    let rig = Rig::scheduled("3s").await;
    let foreign = rig.other_database().await.back_up_unchecked();
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    assert_unusable(look(&mut owner).await, "a folder or prefix of its own");
    assert_eq!(stored_marker(&rig), None);
    assert_eq!(Claim::read(rig.engine(), TARGET), None);

    fs::remove_dir_all(rig.path_of(&foreign.id)).unwrap();
    assert_eq!(look(&mut owner).await, Standing::Owner);
}

/// A new claim would otherwise suggest that another member sees the location.
#[simulated]
async fn a_founding_that_cannot_be_written_is_reported_and_repeated() {
    let rig = Rig::scheduled("3s").await;
    rig.add_absent_member().await;
    let obstacle = obstruct_marker(&rig);
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    for _ in 0..2 {
        let standing = look(&mut owner).await;
        assert_unusable(standing, "cannot write to the backup location");
    }

    fs::remove_dir(obstacle).unwrap();
    sleep(owner.silence_limit()).await;
    assert_eq!(look(&mut owner).await, Standing::Owner);
    assert_eq!(stored_marker(&rig), Some(owner.claim.marker(TARGET)));
}

/// Founds the location, as a process that has ended since.
async fn found_before_restart(rig: &Rig) -> Marker {
    rig.own_location().await;
    rig.site.findings().forget(TARGET);
    stored_marker(rig).unwrap()
}

/// Has the owner look at once, and waits for a tick.
async fn tick(owner: &mut Owner<'_>) -> Standing {
    owner.read_claim();
    owner.check().await;
    sleep(TICK).await;
    owner.site.standing(TARGET)
}

#[simulated]
async fn a_restarted_node_renews_later_than_an_original_would_and_owns_nothing_before() {
    let rig = Rig::scheduled("3s").await;
    let before = found_before_restart(&rig).await;
    let mut start = Start::of(&rig.site, TARGET);
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    let began = Instant::now();
    while began.elapsed() < owner.period() + MARGIN {
        assert_eq!(tick(&mut owner).await, Standing::Starting);
        assert_eq!(stored_marker(&rig).as_ref(), Some(&before));
    }
    assert_eq!(look(&mut owner).await, Standing::Starting);
    assert_eq!(stored_marker(&rig).unwrap().serial, before.serial + 1);
    assert_eq!(look(&mut owner).await, Standing::Owner);
}

#[simulated]
async fn a_clone_gives_way_for_good_once_its_original_has_renewed_the_marker() {
    let rig = Rig::scheduled("3s").await;
    let mut renewed = found_before_restart(&rig).await;
    let claim = Claim::read(rig.engine(), TARGET);
    let mut start = Start::of(&rig.site, TARGET);
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    assert_eq!(look(&mut owner).await, Standing::Starting);

    renewed.serial += 1;
    renewed.token = "of the original".to_owned();
    marker::write_marker(&rig.location, &renewed).unwrap();
    for _ in 0..2 {
        assert_unusable(look(&mut owner).await, "another history of this cluster");
        sleep(owner.silence_limit()).await;
    }
    assert_eq!(stored_marker(&rig), Some(renewed));
    assert_eq!(Claim::read(rig.engine(), TARGET), claim);
    let refusal = marker::read_refusal(&rig.location).unwrap();
    assert_eq!(refusal.intact().unwrap().node, "n1");
}

#[simulated]
async fn no_token_reaches_the_location_before_it_is_committed() {
    let rig = Rig::scheduled("3s").await;
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    for _ in ["a founding", "a renewal"] {
        let before = stored_marker(&rig);
        rig.node.freeze(true).await;
        look(&mut owner).await;
        assert_eq!(stored_marker(&rig), before);

        rig.node.freeze(false).await;
        assert_eq!(look(&mut owner).await, Standing::Owner);
        let committed = Claim::read(rig.engine(), TARGET).unwrap();
        assert_eq!(stored_marker(&rig), Some(committed.marker(TARGET)));
    }
}

#[simulated]
async fn of_two_renewals_of_one_claim_only_the_first_is_committed() {
    let rig = Rig::scheduled("3s").await;
    rig.own_location().await;
    let claim = Claim::read(rig.engine(), TARGET).unwrap();
    let [first, second] = ["n1", "n2"].map(|node| claim.renewed(node, 1));
    assert!(first.commit(&rig.node, TARGET).await.unwrap());
    assert!(!second.commit(&rig.node, TARGET).await.unwrap());
    assert_eq!(Claim::read(rig.engine(), TARGET).unwrap().node, "n1");
}

#[simulated]
async fn an_outdated_marker_is_replaced_only_after_it_has_stopped_changing() {
    let rig = Rig::scheduled("3s").await;
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    look(&mut owner).await;
    let mut outdated = stored_marker(&rig).unwrap();
    look(&mut owner).await;
    look(&mut owner).await;

    for number in 0..6 {
        outdated.token = format!("token {number} of a clone");
        marker::write_marker(&rig.location, &outdated).unwrap();
        assert_unusable(look(&mut owner).await, "lacks the current");
    }
    let changed_at = Instant::now();
    while changed_at.elapsed() + TICK < owner.silence_limit() {
        tick(&mut owner).await;
        assert_eq!(stored_marker(&rig).as_ref(), Some(&outdated));
    }
    assert_eq!(look(&mut owner).await, Standing::Owner);
}

#[simulated]
async fn a_vacant_location_is_not_founded_while_another_node_renews_the_claim() {
    let rig = Rig::scheduled("3s").await;
    rig.add_absent_member().await;
    let mut start = Start::Confirmed;
    let mut owner = Owner::new(&rig.site, TARGET, &rig.location, &mut start);
    look(&mut owner).await;
    marker::remove(&rig.location, MARKER).unwrap();

    for _ in 0..6 {
        let renewed = Claim::read(rig.engine(), TARGET).unwrap().renewed("n2", 1);
        assert!(renewed.commit(&rig.node, TARGET).await.unwrap());
        assert!(matches!(look(&mut owner).await, Standing::LeftToOthers(_)));
        assert_eq!(stored_marker(&rig), None);
    }
    sleep(owner.silence_limit()).await;
    assert_eq!(look(&mut owner).await, Standing::Owner);
}
