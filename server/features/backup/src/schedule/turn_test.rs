//! Turns that cannot be claimed, renewed or released.

use calamus_kernel::simulated;
use calamus_proto::v1::RunKind;
use tokio::time::sleep;

use super::*;
use crate::job::Purpose;
use crate::rig_test::{CLIENT, Rig, TARGET, logged};
use crate::schedule::record;

async fn claim(rig: &Rig) -> Turn<'_> {
    let turn = Turn::claim(&rig.node, TARGET, rig.record().await).await;
    turn.unwrap()
}

#[simulated]
async fn a_request_needs_no_turn_while_the_group_commits_no_claim() {
    let rig = Rig::scheduled("1h").await;
    let txn_id = rig.put(1).await;
    rig.node.freeze(true).await;
    rig.request(CLIENT).await.unwrap();
    assert_eq!(rig.saved_txn(), Some(txn_id));
    assert_eq!(rig.record().await.version, 0);
}

#[simulated]
async fn a_request_gives_up_on_a_holder_that_keeps_renewing() {
    let rig = Rig::scheduled("1h").await;
    rig.claim_for_other_node().await;
    let renewing = async {
        loop {
            sleep(RENEW).await;
            rig.claim_for_other_node().await;
        }
    };
    let began = Instant::now();
    let result = tokio::select! {
        never = renewing => never,
        result = rig.request(CLIENT) => result,
    };
    assert!(matches!(result, Err(RunError::Busy { target }) if target == TARGET));
    assert_eq!(began.elapsed().as_secs(), WAIT_LIMIT.as_secs());
    assert_eq!(rig.record().await.record.running.unwrap().name, "n2");
    assert_eq!(rig.saved_txn(), None);
}

#[simulated]
async fn a_turn_that_meets_another_run_or_a_shutdown_records_no_failure() {
    let rig = Rig::scheduled("1h").await;
    let before = rig.record().await.record;
    let take = async || {
        let job = rig.job(RunKind::Full, Purpose::Schedule);
        let result = claim(&rig).await.take(job, &rig.runs, None).await;
        assert_eq!(rig.record().await.record, before);
        result
    };

    let manual = rig.runs.begin(TARGET, RunKind::Full, || false).unwrap();
    assert!(matches!(take().await, Err(RunError::Busy { .. })));
    drop(manual);
    rig.runs.end(Duration::ZERO);
    assert!(matches!(take().await, Err(RunError::Ending)));
}

#[simulated]
async fn work_outlasts_failed_renewals_but_stops_well_before_the_lease_ends() {
    let rig = Rig::scheduled("1h").await;
    let mut turn = claim(&rig).await;
    let is_over = turn.is_over();
    let began = Instant::now();
    let work = move || {
        while !is_over() {
            std::thread::sleep(Duration::from_millis(100));
        }
    };

    rig.node.freeze(true).await;
    turn.hold_during(work).await.unwrap();
    let worked = began.elapsed();
    assert!(worked >= GIVE_UP - RELEASE_RETRY, "{worked:?}");
    assert!(worked <= GIVE_UP + 2 * RENEW, "{worked:?}");
}

#[simulated]
async fn a_release_outlasts_a_short_outage_and_leaves_the_claim_after_a_long_one() {
    let rig = Rig::scheduled("1h").await;
    let mut turn = claim(&rig).await;
    rig.refuse_writes_for(RELEASE_TIMEOUT / 4).await;
    turn.release(|record| record.success_micros = Some(1)).await;
    let record = rig.record().await.record;
    assert_eq!((record.running, record.success_micros), (None, Some(1)));

    let mut turn = claim(&rig).await;
    let claimed = rig.record().await.record;
    rig.refuse_writes_for(2 * RELEASE_TIMEOUT).await;
    turn.release(|record| record.success_micros = Some(2)).await;
    assert_eq!(rig.record().await.record, claimed);
    assert_eq!(logged("could not be recorded").len(), 1);
}

#[simulated]
async fn of_two_claims_on_one_version_only_the_first_succeeds() {
    let rig = Rig::scheduled("1h").await;
    // The record is missing in the first round, and exists in the second.
    for _ in 0..2 {
        let stale = rig.record().await;
        rig.claim_for_other_node().await;
        assert!(Turn::claim(&rig.node, TARGET, stale).await.is_none());
        assert_eq!(rig.record().await.record.running.unwrap().name, "n2");
    }
}

#[simulated]
async fn a_turn_that_was_taken_over_stops_at_its_next_renewal_and_records_nothing() {
    let rig = Rig::scheduled("1h").await;
    let mut turn = claim(&rig).await;
    rig.claim_for_other_node().await;
    let taken_over = rig.record().await;
    let is_over = turn.is_over();
    let work = move || {
        std::thread::sleep(RENEW + Duration::from_secs(1));
        is_over()
    };
    assert_eq!(turn.hold_during(work).await, Some(true));
    turn.release(|record| record.success_micros = Some(1)).await;
    assert_eq!(rig.record().await.version, taken_over.version);
}

#[simulated]
async fn the_time_to_give_up_counts_from_the_last_renewal() {
    let rig = Rig::scheduled("1h").await;
    let mut turn = claim(&rig).await;
    sleep(GIVE_UP).await;
    let before = rig.record().await.version;
    assert!(turn.renew().await);
    assert!(rig.record().await.version > before);

    rig.node.freeze(true).await;
    assert!(turn.renew().await);
    sleep(GIVE_UP).await;
    assert!(!turn.renew().await);
}

#[simulated]
async fn a_renewal_with_an_unknown_outcome_keeps_the_claim_but_does_not_extend_it() {
    let rig = Rig::scheduled("1h").await;
    let mut turn = claim(&rig).await;
    for (pause, may_continue) in [(GIVE_UP / 2, true), (GIVE_UP / 2, false)] {
        sleep(pause).await;
        let known = rig.record().await;
        let mut renewed = known.record.clone();
        renewed.running.as_mut().unwrap().renewed += 1;
        known.replace(&rig.node, TARGET, renewed).await.unwrap();
        assert_eq!(turn.renew().await, may_continue);
    }
}

#[simulated]
async fn a_record_has_the_beginning_and_the_kind_of_the_last_backup_that_has_succeeded() {
    let rig = Rig::scheduled("1h").await;
    let take = async |hindrance: Option<&str>| {
        let turn = claim(&rig).await;
        let began_micros = turn.began_micros;
        sleep(Duration::from_secs(1)).await;
        let job = rig.job(RunKind::Incremental, Purpose::Schedule);
        let result = turn
            .take(job, &rig.runs, hindrance.map(str::to_owned))
            .await;
        assert_eq!(result.is_ok(), hindrance.is_none());
        (Some(began_micros), rig.record().await.record)
    };

    let (first, record) = take(None).await;
    assert_eq!((record.full_micros, record.success_micros), (first, first));
    let saved_txn = rig.saved_txn();

    let (_, record) = take(Some("mount the share")).await;
    assert_eq!((record.full_micros, record.success_micros), (first, first));
    assert!(record.failed_micros > 0);
    assert_eq!(rig.saved_txn(), saved_txn);

    let (last, record) = take(None).await;
    assert_eq!((record.full_micros, record.success_micros), (first, last));
    assert_eq!((record.failed_micros, record.error.as_str()), (0, ""));
    assert_eq!(record.running, None);
}

#[simulated]
async fn the_record_of_another_cluster_counts_for_nothing() {
    let rig = Rig::scheduled("1h").await;
    let former = Record {
        cluster_id: "former".to_owned(),
        running: Some(Claim::default()),
        success_micros: Some(1),
        ..Record::default()
    };
    let known = rig.record().await;
    known.replace(&rig.node, TARGET, former).await.unwrap();

    assert_eq!(rig.record().await.record, known.record);
    assert_eq!(record::local(rig.engine(), TARGET), Record::default());
    assert!(record::all(&rig.node).await.is_empty());
    claim(&rig).await;
}

#[simulated]
async fn the_silence_of_a_holder_adds_up_over_restarts_and_ends_with_its_renewal() {
    let rig = Rig::scheduled("1h").await;
    rig.claim_for_other_node().await;
    let count_for = async |seconds| {
        let mut restarted = Silence::default();
        let known = rig.record().await;
        restarted.measure(&rig.node, TARGET, &known).await;
        sleep(Duration::from_secs(seconds)).await;
        let counted = restarted.measure(&rig.node, TARGET, &known).await;
        counted.as_secs()
    };
    assert_eq!(count_for(3).await, 3);
    assert_eq!(count_for(4).await, 7);
    assert_eq!(count_for(0).await, 7);
    rig.claim_for_other_node().await;
    assert_eq!(count_for(2).await, 2);
    assert_eq!(count_for(2).await, 4);
}
