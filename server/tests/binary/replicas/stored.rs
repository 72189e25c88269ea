//! The directories of `fixtures/promoted.sh`, which every later version must open.

use std::process::Command;

use super::{Bed, Read, get, ok, state_has};
use crate::common::run;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_promotion_its_lost_transactions_and_a_pause_are_read_from_stored_files() {
    let bed = Bed::new();
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/fixtures/promoted.tar.gz"
    );
    let unpacked = Command::new("tar")
        .args(["-xzf", archive])
        .current_dir(bed.dir(""))
        .status();
    assert!(unpacked.unwrap().success());
    let moved = "--directory-was-moved --listen 127.0.0.1:0";

    let new = bed.restart("new", moved).when_ready();
    let value = get(&new, "k", Read::Linearizable).await.unwrap();
    assert_eq!(value.unwrap(), "promoted");

    let following = format!("{moved} --replica-of {}", new.address);
    let old = bed.restart("old", &following).when_ready();
    assert!(ok(&format!("standby lost {}", old.address)).contains(r#""value":"lost""#));

    // A backup without lines must not read as "nothing was lost".
    std::fs::create_dir(bed.dir("new/lost-7.backup")).unwrap();
    let export = run(&["standby", "lost", &new.address]);
    let complaint = String::from_utf8_lossy(&export.stderr);
    assert!(complaint.contains("lost-*.backup"), "{complaint}");

    let late = bed.restart("late", &following);
    state_has(&late, "paused; following");
    assert_eq!(get(&late, "k", Read::Local).await.unwrap().unwrap(), "kept");
    bed.end([new, old]).await;
}
