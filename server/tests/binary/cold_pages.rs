//! A whole node whose pages are not in memory. It runs in the test's process, on a disk that can
//! hold its reads.

use std::ffi::OsString;
use std::sync::Arc;

use bytes::Bytes;
use calamus_client::{Client, Op, Txn};
use calamus_disk::sim::ColdDisk;
use calamus_harness::Wait;
use calamus_host::config::faults::FaultGate;
use calamus_host::config::flags::{self, Variables};
use calamus_proto::etcd::etcdserverpb as etcd;
use calamus_proto::v1;
use futures::future::join_all;
use rustix::process::Signal;
use tonic::transport::Channel;

use crate::common::{Node, channel, client, free_address, text};

/// Keys that are so far apart share no leaf.
const STRIDE: usize = 10;
const AT_ONCE: usize = 10;
const VALUE: &[u8] = &[7; 1000];

#[derive(Clone, Copy, Debug)]
enum Call {
    Get,
    Scan,
    GetInTxn,
    Put,
    EtcdGet,
    EtcdPut,
    EtcdPutWithPrevious,
}

const CALLS: [Call; 7] = [
    Call::Get,
    Call::Scan,
    Call::GetInTxn,
    Call::Put,
    Call::EtcdGet,
    Call::EtcdPut,
    Call::EtcdPutWithPrevious,
];

fn key(number: usize) -> Bytes {
    format!("{number:04}").into()
}

/// Writes the keys in etcd's store, as one transaction.
async fn etcd_put(channel: &Channel, keys: &[Bytes], prev_kv: bool) {
    let mut txn = etcd::TxnRequest::default();
    for key in keys {
        let put = etcd::PutRequest {
            key: key.clone(),
            value: VALUE.into(),
            prev_kv,
            ..Default::default()
        };
        let request = Some(etcd::request_op::Request::RequestPut(put));
        txn.success.push(etcd::RequestOp { request });
    }
    etcd::kv_client::KvClient::new(channel.clone())
        .txn(txn)
        .await
        .unwrap();
}

struct Caller {
    client: Client,
    channel: Channel,
}

impl Caller {
    async fn connect(address: &str) -> Self {
        Self {
            client: client(address).await,
            channel: channel(address),
        }
    }

    /// Uses all keys at once. Writes share a transaction, so that the merger sees them together.
    async fn call(&self, call: Call, keys: &[Bytes]) {
        match call {
            Call::Put => {
                let txn = keys
                    .iter()
                    .fold(Txn::new(), |txn, key| txn.put("t", key.clone(), VALUE));
                self.client.txn(txn).await.unwrap();
            }
            Call::EtcdPut => etcd_put(&self.channel, keys, false).await,
            _ => drop(join_all(keys.iter().map(|key| self.read(call, key.clone()))).await),
        }
    }

    async fn read(&self, call: Call, key: Bytes) {
        let mut kv = v1::kv_client::KvClient::new(self.channel.clone());
        let tree = "t".to_owned();
        match call {
            Call::Get => {
                let answer = kv
                    .get(v1::GetRequest {
                        tree,
                        key,
                        ..Default::default()
                    })
                    .await;
                assert_eq!(answer.unwrap().into_inner().entry.unwrap().value, VALUE);
            }
            Call::Scan => {
                let range = Some(v1::Range {
                    prefix: key,
                    ..Default::default()
                });
                let answer = kv
                    .scan(v1::ScanRequest {
                        tree,
                        range,
                        limit: 1,
                        ..Default::default()
                    })
                    .await;
                let chunk = answer.unwrap().into_inner().message().await.unwrap();
                assert_eq!(chunk.unwrap().entries[0].value, VALUE);
            }
            Call::GetInTxn => {
                let txn = Txn::new().then(Op::get(tree, key));
                kv.txn(txn.request().clone()).await.unwrap();
            }
            Call::EtcdGet => {
                let mut kv = etcd::kv_client::KvClient::new(self.channel.clone());
                let answer = kv
                    .range(etcd::RangeRequest {
                        key,
                        ..Default::default()
                    })
                    .await;
                assert_eq!(answer.unwrap().into_inner().kvs[0].value, VALUE);
            }
            Call::EtcdPutWithPrevious => etcd_put(&self.channel, &[key], true).await,
            Call::Put | Call::EtcdPut => unreachable!("it only writes"),
        }
    }
}

#[tokio::test]
#[ignore = "long"]
async fn cold_calls_read_side_by_side_while_warm_ones_pass() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("n1");
    let address = free_address();
    let mut first = Node::start(
        &dir,
        &["--bootstrap", "--name=n1", "--etcd", "--listen", &address],
    );
    let caller = Caller::connect(&address).await;
    let keys: Vec<Bytes> = (0..(CALLS.len() + 1) * AT_ONCE * STRIDE).map(key).collect();
    for part in keys.chunks(100) {
        caller.call(Call::Put, part).await;
        caller.call(Call::EtcdPut, part).await;
    }
    drop(caller);
    tokio::task::spawn_blocking(move || first.process.stop(Signal::TERM))
        .await
        .unwrap();

    let disk = ColdDisk::default();
    let features = calamus_server::features();
    let arguments = [
        "--dir",
        text(&dir),
        "--etcd",
        "--workers=1",
        "--reserve-mib=8",
    ]
    .map(OsString::from);
    let mut config =
        flags::resolve(&features.serve_flags(), &arguments, Variables::Ignore).unwrap();
    config.overrides.disk = Some(Arc::new(disk.clone()));
    let stop = config.overrides.stop.clone();
    let node =
        std::thread::spawn(move || calamus_host::serve::run(config, features, FaultGate::Shut));
    let wait = Wait::until("the node serves");
    loop {
        let mut kv = v1::kv_client::KvClient::new(channel(&address));
        if kv.list_trees(v1::ListTreesRequest::default()).await.is_ok() {
            break;
        }
        wait.pause().await.unwrap();
    }
    disk.watch(node.thread().id());

    let caller = Caller::connect(&address).await;
    let warm = &keys[..1];
    for (call, part) in CALLS.into_iter().zip(keys.chunks(AT_ONCE * STRIDE).skip(1)) {
        for call in [call, Call::Get, Call::EtcdGet] {
            caller.call(call, warm).await;
        }
        // A scan also reads the leaf after its last entry, so the first key is left out.
        let cold: Vec<Bytes> = part.iter().step_by(STRIDE).skip(1).cloned().collect();
        let gate = disk.hold();
        let meanwhile = async {
            let wait = Wait::until(format!("all reads for {call:?} are in flight"));
            while disk.held() < cold.len() {
                disk.assert_no_watched_read();
                wait.pause().await.unwrap();
            }
            caller.call(Call::Get, warm).await;
            caller.call(Call::EtcdGet, warm).await;
            drop(gate);
        };
        tokio::join!(caller.call(call, &cold), meanwhile);
    }
    disk.assert_no_watched_read();

    drop(caller);
    stop.notify_one();
    let ended = tokio::task::spawn_blocking(move || node.join().unwrap()).await;
    ended.unwrap().unwrap();
}
