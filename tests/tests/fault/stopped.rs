//! A disk failure stops a node's consensus before the node becomes ready.

use std::time::Duration;

use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};
use rustix::process::Signal;

use super::setup;

/// The shutdown timeout. A shutdown needs only a final checkpoint.
const END: Duration = Duration::from_secs(15);
/// The limit on the number of lines that the failed node logs.
const MOST_LINES: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn a_disk_failure_before_readiness_is_logged_once_and_allows_shutdown() {
    let mut cluster = Cluster::start(setup()).await;
    for node in 0..cluster.len() {
        cluster.terminate(node, Signal::USR1).await;
    }
    let before = std::fs::read(cluster.nodes()[0].log())
        .expect("a log")
        .len();

    let control = cluster.directory(0).with_extension("control");
    std::fs::write(&control, "").expect("a file can be written");
    cluster.set_environment(
        0,
        &[("CALAMUS_DISK_CONTROL", control.to_str().expect("UTF-8"))],
    );
    cluster.restart(0);
    let log = cluster.nodes()[0].log().to_owned();
    let said =
        || String::from_utf8_lossy(&std::fs::read(&log).expect("a log")[before..]).into_owned();
    // Wait before injecting the fault, because a node that cannot write its `pid` file exits
    // immediately.
    until("the node listens", LIMIT, async || {
        said().contains(" listens on ").then_some(())
    })
    .await;
    std::fs::write(&control, "fail_syncs\n").expect("a file can be written");
    until("the disk fails", LIMIT, async || {
        said()
            .contains("the injected disk faults changed")
            .then_some(())
    })
    .await;
    // A lone node writes nothing. Starting a second node forces it to persist a vote.
    cluster.restart(1);
    until("the consensus has stopped", LIMIT, async || {
        said().contains("has stopped").then_some(())
    })
    .await;
    assert!(!said().contains(" is ready"), "{}", said());
    let process = cluster.process(0);
    process.signal(Signal::TERM).expect("the process runs");
    until("the end of the node", END, async || {
        cluster.has_ended(0).then_some(())
    })
    .await;
    let lines = said().lines().count();
    assert!(
        lines < MOST_LINES,
        "{lines} lines:\n{}",
        calamus_harness::process::tail(&log)
    );
    cluster.abandon();
}
