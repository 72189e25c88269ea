//! Calls through a generated client, against a scripted node: which failures lead to a repeat.

use calamus_kernel::simulated;
use calamus_proto::v1::kv_client::KvClient;
use calamus_proto::v1::{GetRequest, TxnRequest, TxnResponse};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::scripted_test::{Fake, cluster, refuse};
use crate::{Client, Options, Outcome};

async fn connect(fake: &Fake) -> Client {
    Client::connect([fake.address.clone()], Options::default())
        .await
        .unwrap()
}

async fn send_txn(
    channel: Channel,
    request: Request<TxnRequest>,
) -> Result<Response<TxnResponse>, Status> {
    KvClient::new(channel).txn(request).await
}

#[simulated]
async fn a_write_is_repeated_after_a_refusal_but_not_after_an_unknown_outcome() {
    let fakes = cluster(1);
    let client = connect(&fakes[0]).await;
    fakes[0].answer([
        refuse(false, "no_leader", "", true),
        refuse(true, "leader_lost", "", false),
    ]);

    let result = client.call_write(TxnRequest::default(), send_txn).await;

    assert_eq!(Outcome::of(&result), Outcome::Unknown);
    let cluster_id = client.topology().cluster_id;
    let received = fakes[0].script.lock().unwrap().cluster_ids.clone();
    assert_eq!(received, [cluster_id.clone(), cluster_id]);
}

#[simulated]
async fn an_idempotent_call_is_repeated_after_an_unknown_outcome() {
    let fakes = cluster(1);
    let client = connect(&fakes[0]).await;
    fakes[0].answer([refuse(true, "leader_lost", "", false)]);

    let result = client
        .call_idempotent(TxnRequest::default(), send_txn)
        .await;

    assert_eq!(Outcome::of(&result), Outcome::Committed);
    assert_eq!(fakes[0].script.lock().unwrap().txns.len(), 2);
}

#[simulated]
async fn a_read_is_repeated_until_a_refusal_is_final() {
    let fakes = cluster(1);
    let client = connect(&fakes[0]).await;
    fakes[0].answer([
        refuse(false, "no_leader", "", true),
        refuse(false, "no_such_tree", "", false),
    ]);

    let send = |channel, request| async { KvClient::new(channel).get(request).await };
    let result = client.call_read(GetRequest::default(), send).await;

    let failure = result.unwrap_err().0;
    assert_eq!(failure.reason, "no_such_tree");
    assert_eq!(failure.attempts, 2);
}
