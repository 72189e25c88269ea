//! A replica that lags on purpose.

use std::time::{Duration, Instant};

use calamus_client::Txn;
use rustix::process::Signal;

use super::{Bed, client, current, ok, refused, status_when};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_dropped_tree_comes_back_through_restarts() {
    let bed = Bed::new();
    let n1 = bed.bootstrap("n1", "");
    n1.put("early", "1");
    for kind in ["index", "text"] {
        let create = format!("{kind} create t i mail --skip-other-values");
        ok(&format!("{create} --endpoints {}", n1.address));
    }
    let mut late = bed.replica("late", &n1, "--delay 1h");
    let at = late.address.clone();
    let client = client(&n1.address).await;
    let good = client.put("t", "later", "2").await.unwrap().txn_id;
    client.txn(Txn::new().drop_tree("t")).await.unwrap();
    let newest = client.put("other", "k", "v").await.unwrap().txn_id;
    status_when(&late, "it has heard of all", |status| {
        // The pages of the dropped indexes go in later transactions.
        status["newest_txn"].as_u64() >= Some(newest)
    });

    late.process.stop(Signal::TERM);
    late = bed.restart("late", "");
    assert!(current(&late)["applied_txn"].as_u64().unwrap() < good);
    refused(&format!("get t early --endpoints {at}"), "add --local");
    refused(&format!("put t k v --endpoints {at}"), "takes no writes");

    super::state_has(&late, "following");
    refused(
        &format!("replica advance {at} --to-time 2200-01-01T00:00:00Z"),
        "in the future",
    );
    let said = ok(&format!("replica advance {at} --to-txn {good}"));
    assert!(said.contains(&format!("paused at txn {good}")), "{said}");
    refused(
        &format!("replica advance {at} --to-txn 1"),
        "cannot go back",
    );
    late.process.end(Signal::KILL);
    late = bed.restart("late", "--delay 1s");
    for command in ["index export", "index list", "text export", "text list"] {
        let said = ok(&format!("{command} t --local --endpoints {at}"));
        assert!(said.contains("mail"), "{command}: {said}");
    }
    let file = bed.dir("t.entries");
    ok(&format!(
        "dump t {} --local --endpoints {at}",
        file.display()
    ));
    ok(&format!(
        "load {} --tree t --endpoints {}",
        file.display(),
        n1.address
    ));
    assert_eq!(client.tree("t").count(..).await.unwrap(), 2);

    ok(&format!("replica resume {at}"));
    bed.end([n1, late]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_transaction_appears_no_earlier_than_its_delay() {
    let bed = Bed::new();
    let n1 = bed.bootstrap("n1", "");
    let late = bed.replica("late", &n1, "--delay 2s");
    let began = Instant::now();
    let txn_id = client(&n1.address)
        .await
        .put("t", "k", "v")
        .await
        .unwrap()
        .txn_id;
    status_when(&late, "it is applied", |status| {
        status["applied_txn"].as_u64() >= Some(txn_id)
    });
    assert!(began.elapsed() >= Duration::from_secs(2));
    refused(
        &format!("replica pause {}", n1.address),
        "started with --delay",
    );
}
