//! A separate test program, because a fork briefly shares the sockets that the proxy tests expect
//! to be closed.

use std::path::Path;

use calamus_harness::process::{Process, state};

#[tokio::test]
async fn dropping_the_handle_kills_even_a_frozen_child() {
    let dir = tempfile::tempdir().unwrap();
    let process = Process::start(
        Path::new("sleep"),
        &["1000".to_owned()],
        &[],
        &dir.path().join("log"),
    )
    .unwrap();
    process.freeze().await.unwrap();
    let pid = process.id();
    drop(process);
    assert_eq!(state(pid), None);
}
