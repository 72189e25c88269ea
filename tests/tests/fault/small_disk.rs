//! Nodes without flags on disks that hold their data only once.

use calamus_client::{Client, Txn};
use calamus_tests::acknowledged::{DOCUMENTS, Ledger, value};
use calamus_tests::cluster::{Cluster, Setup};
use calamus_tests::wait::{LIMIT, until};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 64 * MIB;
/// Half of the disk.
const VALUES: u64 = 128;
const VALUE_BYTES: usize = 256 << 10;
const SPACE_LIMIT: &str = "CALAMUS_DISK_SPACE_LIMIT";

async fn write_all(client: &Client, ledger: &mut Ledger, round: u64) {
    for key in 0..VALUES {
        let value = value(round * VALUES + key, VALUE_BYTES);
        let put = Txn::new()
            .put(DOCUMENTS, key.to_string(), value.clone())
            .idempotent();
        let done = client
            .txn(put)
            .await
            .unwrap_or_else(|error| panic!("round {round}, key {key}: {error}"));
        ledger.note(key.to_string(), &value, done.txn_id);
    }
}

/// The follower misses more than the others retain, and its disk cannot hold the seed beside its
/// own data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn data_is_rewritten_and_a_follower_that_missed_it_returns() {
    let setup = Setup::new(env!("CARGO_BIN_EXE_calamus-fault")).losing();
    let mut cluster = Cluster::start(setup.environment(SPACE_LIMIT, &DISK_BYTES.to_string())).await;
    let client = cluster.client().await;
    let mut ledger = Ledger::default();
    write_all(&client, &mut ledger, 0).await;
    write_all(&client, &mut ledger, 1).await;

    let follower = cluster.follower().await;
    let before = cluster.status_now(follower).await;
    cluster.kill(follower);
    write_all(&client, &mut ledger, 2).await;
    // The limit counts from the start of a process.
    cluster.set_environment(
        follower,
        &[(SPACE_LIMIT, &before.free_disk_bytes.to_string())],
    );
    cluster.restart(follower);
    until(
        "the follower votes again, under a new raft id",
        LIMIT,
        async || {
            cluster
                .status(follower)
                .await
                .filter(|status| status.voter && status.raft_id != before.raft_id)
        },
    )
    .await;
    assert!(
        !cluster.directory(follower).join("damaged-1").exists(),
        "the outdated files are kept"
    );
    cluster.voters().await;
    write_all(&client, &mut ledger, 3).await;
    cluster.close(&ledger).await;
}
