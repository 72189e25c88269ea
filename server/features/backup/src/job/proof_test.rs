//! A backup claims no time up to which its node may lack a commit.

use calamus_kernel::simulated;
use futures::FutureExt;

use super::*;
use crate::rig_test::{CLIENT, Rig};

const HOUR: Duration = Duration::from_secs(3600);

#[simulated]
async fn a_proof_has_the_time_at_which_its_read_began() {
    let rig = Rig::start().await;
    let proof = Proof::new(&rig.node);
    let last_record_micros = rig.engine().applied().wall_time_micros;
    assert_eq!(proof.clock().micros(), last_record_micros);

    sleep(Duration::from_secs(1)).await;
    let before_micros = rig.node.wall_clock().micros();
    let mut renewing = Box::pin(proof.clone().renew());
    assert_eq!((&mut renewing).now_or_never(), None);
    let during_micros = rig.node.wall_clock().micros();
    assert_eq!(proof.clock().micros(), last_record_micros);
    rig.set_clock_ahead(HOUR);
    assert!(renewing.await);
    assert!((before_micros..=during_micros).contains(&proof.clock().micros()));
}

#[simulated]
async fn without_a_quorum_a_backup_claims_only_the_time_of_its_last_record() {
    let rig = Rig::start().await;
    let claimed_micros = || rig.catalog().restorable()[0].until_micros;
    sleep(Duration::from_secs(1)).await;
    let asked_micros = rig.node.wall_clock().micros();
    rig.request(CLIENT).await.unwrap();
    assert!(claimed_micros() >= asked_micros);

    rig.put(1).await;
    rig.node.halt();
    rig.set_clock_ahead(HOUR);
    rig.request(CLIENT).await.unwrap();
    assert_eq!(claimed_micros(), rig.engine().applied().wall_time_micros);
}
