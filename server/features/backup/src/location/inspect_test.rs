//! What a node concludes from its looks at a location.

use std::fs;

use calamus_host::backups::findings::Standing;
use calamus_host::backups::marker::{self, MARKER};
use calamus_kernel::simulated;
use tokio::time::sleep;

use super::*;
use crate::rig_test::{CLIENT, Rig, TARGET, assert_says};

async fn look(rig: &Rig) -> Contents {
    Subject::of(&rig.site, TARGET)
        .inspect(&rig.site, TARGET)
        .await;
    rig.site.found(TARGET).inspection.unwrap().found.unwrap()
}

#[simulated]
async fn a_lost_increment_between_two_chains_leaves_the_ranges_at_once_and_is_reported_once() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    rig.back_up_unchecked();
    rig.put(1).await;
    rig.back_up_unchecked();
    assert_eq!(look(&rig).await.ranges.len(), 1);

    let closing = rig.catalog().chains[0].newest().manifest.id.clone();
    fs::remove_dir_all(rig.path_of(&closing)).unwrap();
    let gap = || rig.site.found(TARGET).gap;
    assert_eq!(look(&rig).await.ranges.len(), 2);
    assert_eq!(gap(), None, "an expiry may be under way");
    look(&rig).await;
    let reported = gap().unwrap();
    assert_says(&reported.1, "cannot be restored");
    sleep(Duration::from_secs(1)).await;
    look(&rig).await;
    assert_eq!(gap(), Some(reported));
}

#[simulated]
async fn a_slow_look_does_not_replace_a_later_one() {
    let rig = Rig::scheduled("1h").await;
    rig.back_up_unchecked();
    look(&rig).await;
    let slow = rig.site.found(TARGET).inspection.unwrap();
    let later = Inspection {
        began: slow.began + Duration::from_millis(1),
        found: Ok(Contents::default()),
        ..slow.clone()
    };
    for looks in [[&slow, &later], [&later, &slow]] {
        let mut state = OfDatabase::default();
        for one in looks {
            record(&mut state, one.clone());
        }
        assert_eq!(state.inspection.unwrap().defect(), Some(Defect::Missing));
    }
}

#[simulated]
async fn backups_that_have_gone_with_their_marker_are_not_replaced() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    let folder = rig.path_of(&rig.back_up_unchecked().id);
    look(&rig).await;
    fs::remove_dir_all(folder).unwrap();
    marker::remove(&rig.location, MARKER).unwrap();
    look(&rig).await;
    assert_eq!(rig.site.standing(TARGET), Standing::Unknown);
    assert_eq!(rig.site.found(TARGET).gap, None);
    assert_eq!(repair_due(&rig.site, TARGET), None);
}

#[simulated]
async fn the_backups_of_another_cluster_offer_no_moment() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    rig.back_up_unchecked();
    let recovered = Subject {
        cluster_id: "another".to_owned(),
        ..Subject::of(&rig.site, TARGET)
    };
    recovered.inspect(&rig.site, TARGET).await;
    let contents = rig.site.found(TARGET).inspection.unwrap().found.unwrap();
    assert_says(contents.damage.unwrap(), "from before a recovery");
    assert!(contents.ranges.is_empty());
}

#[simulated]
async fn a_chain_is_exposed_from_the_first_frame_that_the_journal_lacks() {
    let rig = Rig::scheduled("1h").await;
    rig.own_location().await;
    rig.request(CLIENT).await.unwrap();
    let next_index = look(&rig).await.newest.unwrap().next_index;
    rig.purge(next_index).await;
    assert_eq!(repair_due(&rig.site, TARGET), Some(Repair::Exposed));

    let oldest = rig.engine().oldest_frame();
    for (lacking, repair) in [(0, None), (1, Some(Repair::Exposed))] {
        rig.site.findings().change_database(TARGET, "", |state| {
            let contents = state.inspection.as_mut().unwrap().found.as_mut().unwrap();
            contents.newest.as_mut().unwrap().next_index.0 = oldest.0 - lacking;
        });
        assert_eq!(repair_due(&rig.site, TARGET), repair);
    }
}
