//! A follower seeds a joining node. When the follower is killed, another node resumes the seeding.

use calamus_tests::acknowledged::{Load, values};
use calamus_tests::cluster::Cluster;
use calamus_tests::wait::{LIMIT, share, until};

use super::{LOAD_LIMIT, setup};

const WRITERS: usize = 4;
const VALUE_BYTES: usize = 30_000;

/// Waits until `node` has received a quarter of its pages. Returns the name of its source.
async fn a_quarter_has_come(cluster: &mut Cluster, node: usize) -> String {
    until("a quarter of the pages have come", LIMIT, async || {
        cluster.assert_running();
        let status = cluster.status(node).await?;
        assert_eq!(
            status.generation, 1,
            "seeding finished too quickly for this test"
        );
        let seeding = status.seeding?;
        (seeding.total_bytes > 0 && seeding.received_bytes > seeding.total_bytes / 4)
            .then_some(seeding.from)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn the_source_of_a_joining_node_is_killed_during_the_seeding() {
    // Only the first source is slow. A limit on the next one would let a fast load outrun it.
    let source = 1;
    let slow_down = |cluster: &mut Cluster| {
        cluster.set_environment(source, &[("CALAMUS_SEED_MIB_S", "4")]);
    };
    let setup = setup().flag("--retention-mib", 16).steady();
    let mut cluster = Cluster::start_with(setup, slow_down).await;
    let mut load = Load::begin(&cluster.addresses(), WRITERS, values("value", VALUE_BYTES)).await;
    load.reach(share(1_200, 8_000), LOAD_LIMIT).await;
    let leader = cluster.leader().await;
    until("the journal's beginning is purged", LIMIT, async || {
        load.progress(1, LIMIT).await;
        cluster.status(leader).await?.purged
    })
    .await;
    assert_ne!(source, leader, "the source is a follower");
    let preferred = format!("node:{}", cluster.name(source));
    let joins = cluster.add_node().expect("a free port");
    cluster
        .first_start(joins, Some(leader), &["--seed-from", &preferred])
        .expect("the node starts");
    assert_eq!(
        a_quarter_has_come(&mut cluster, joins).await,
        cluster.name(source),
        "the operator's choice"
    );
    cluster.kill(source);
    until("another source takes over", LIMIT, async || {
        let status = cluster.status(joins).await?;
        let from = status.seeding.map(|seeding| seeding.from);
        (status.generation > 1 || from.is_some_and(|from| from != cluster.name(source)))
            .then_some(())
    })
    .await;
    load.progress(50, LOAD_LIMIT).await;
    cluster.restart(source);
    cluster.voters().await;
    let ledger = load.stop(LOAD_LIMIT).await;
    let status = cluster.status_now(joins).await;
    assert!(status.generation > 1, "the node was not seeded");
    assert_eq!(status.seedings_begun, 1, "pages were sent twice");
    assert!(status.seedings_resumed > 0, "the seeding was not resumed");
    assert!(
        !cluster.directory(joins).join("seed-from").exists(),
        "the preferred source is cleared after seeding"
    );
    cluster.close(&ledger).await;
}
