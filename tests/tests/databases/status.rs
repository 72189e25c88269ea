//! `calamus status` and `calamus cluster wait` with named databases.

use std::fs;

use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, until};

use super::start;

async fn until_status_says(cluster: &Cluster, line: &str) {
    until(line, LIMIT, async || {
        let text = String::from_utf8(cluster.run("status").await.stdout).unwrap();
        text.contains(line).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_status_and_the_wait_cover_all_databases_and_open_none() {
    let mut cluster = start(&[("--database-idle-s", "1")]).await;
    cluster.create("busy").await;
    cluster.json("database create shop --nodes n3").await;
    let shop = cluster.settled("shop").await;
    cluster.all_closed().await;
    cluster.json("cluster wait --all-databases").await;
    until_status_says(&cluster, "health: healthy; 3 of 3 databases").await;
    let copy = until("the copy is listed", LIMIT, async || {
        let status = cluster.json("status").await;
        let copy = &status["databases"][1]["copies"][0];
        (copy["reachable"] == true).then(|| copy.clone())
    })
    .await;
    assert_eq!(copy["state"], "closed");
    let both = cluster.run("status --all-databases --database shop").await;
    assert_eq!(both.status.code(), Some(2), "{both:?}");

    let mut load = cluster.load("busy").await;
    cluster.kill(2);
    until_status_says(&cluster, "database shop is failing: no quorum; n3 does not").await;
    until_status_says(&cluster, "database busy is degraded: n3 does not answer").await;
    load.progress(10, LIMIT).await;
    cluster.restart(2);
    cluster
        .json("cluster wait --all-databases --ready --caught-up n3")
        .await;
    let copies = until("all copies answer", LIMIT, async || {
        let copies = cluster.settled("busy").await.copies;
        let all_answer = copies.iter().all(|copy| copy.is_reachable);
        all_answer.then_some(copies)
    })
    .await;
    assert!(
        copies.iter().all(|copy| copy.last_index >= 10),
        "{copies:?}"
    );
    cluster.assert_holds("busy", &load.stop(LIMIT).await).await;

    // All nodes work, and only the database is lost.
    cluster.kill(2);
    fs::remove_dir_all(cluster.folder(2, &shop)).unwrap();
    cluster.restart(2);
    until("the wait names what it leaves out", LIMIT, async || {
        let output = cluster.run("cluster wait").await;
        assert!(output.status.success(), "{output:?}");
        let warning = String::from_utf8(output.stderr).unwrap();
        warning.contains("not busy, shop").then_some(())
    })
    .await;
    let output = cluster.run("cluster wait --all-databases --for 1").await;
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    until_status_says(&cluster, "database shop is failing: no quorum").await;
    cluster.abandon();
}
