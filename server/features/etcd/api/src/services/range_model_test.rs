//! Random ranges, by each way that answers them, against a copy of every revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::kv_server::Kv;
use calamus_proto::etcd::etcdserverpb::range_request::SortOrder;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::response_op::Response as Done;
use calamus_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest,
};
use calamus_proto::etcd::mvccpb::KeyValue;
use futures::TryStreamExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tonic::Request;

use crate::layer::Command;
use crate::layer::order_test::write;
use crate::rig::Rig;
use crate::store::{has_filter, is_sorted, order_by};

const KEYS: usize = 60;
/// It takes ten bytes in a message.
const LEASE: i64 = -7;
/// A value of 8,140 bytes fills a page with its trailer. Of 8,141 to 8,175, the trailer is divided.
const VALUE_BYTES: [usize; 10] = [0, 3, 700, 4096, 8140, 8141, 8175, 8176, 20_000, 250_000];

type Keys = BTreeMap<Bytes, KeyValue>;

/// The first three keys change often enough to get marks.
fn key(random: &mut SmallRng) -> Bytes {
    let among = if random.random_bool(0.5) { 3 } else { KEYS };
    format!("k{:02}", random.random_range(0..among)).into()
}

/// Makes one change, in the node and in `keys`. Returns whether that has taken a revision.
async fn change(rig: &Rig, random: &mut SmallRng, keys: &mut Keys, revision: i64) -> bool {
    let key = key(random);
    if random.random_ratio(1, 12) {
        let delete = DeleteRangeRequest {
            key: key.clone(),
            ..DeleteRangeRequest::default()
        };
        let command = write(Operation::RequestDeleteRange(delete));
        rig.call(command).await.unwrap();
        return keys.remove(&key).is_some();
    }
    let value_bytes = *VALUE_BYTES.choose(random).unwrap();
    let put = PutRequest {
        key: key.clone(),
        value: vec![random.random::<u8>(); value_bytes].into(),
        lease: if random.random_bool(0.3) { LEASE } else { 0 },
        ..PutRequest::default()
    };
    let previous = keys.get(&key);
    let pair = KeyValue {
        key: key.clone(),
        create_revision: previous.map_or(revision, |pair| pair.create_revision),
        mod_revision: revision,
        version: previous.map_or(1, |pair| pair.version + 1),
        value: put.value.clone(),
        lease: put.lease,
    };
    keys.insert(key, pair);
    rig.call(write(Operation::RequestPut(put))).await.unwrap();
    true
}

fn request(random: &mut SmallRng, newest: i64) -> RangeRequest {
    let ends = [Bytes::new(), key(random), "l".into(), "\0".into()];
    let mut request = RangeRequest {
        key: key(random),
        range_end: ends.choose(random).unwrap().clone(),
        limit: *[0, 0, 1, 2, 7, 100].choose(random).unwrap(),
        keys_only: random.random_bool(0.4),
        count_only: random.random_bool(0.1),
        ..RangeRequest::default()
    };
    if random.random_bool(0.6) {
        request.revision = random.random_range(1..=newest);
    }
    if random.random_bool(0.3) {
        request.sort_target = random.random_range(0..5);
        request.sort_order = random.random_range(0..3);
    }
    if random.random_bool(0.2) {
        request.min_mod_revision = random.random_range(1..=newest);
    }
    request
}

fn expected(request: &RangeRequest, keys: &Keys) -> RangeResponse {
    let is_inside = |pair: &&KeyValue| match &request.range_end[..] {
        [] => pair.key == request.key,
        [0] => pair.key >= request.key,
        end => pair.key >= request.key && pair.key < end,
    };
    let mut kvs: Vec<_> = keys.values().filter(is_inside).cloned().collect();
    let count = kvs.len() as i64;
    if request.count_only {
        kvs.clear();
    }
    let limit = match request.limit {
        0 => KEYS,
        limit => limit as usize,
    };
    if request.sort_order() == SortOrder::None && !has_filter(request) {
        kvs.truncate(limit + 1);
    }
    kvs.retain(|pair| pair.mod_revision >= request.min_mod_revision);
    kvs.sort_by(|a, b| match request.sort_order() {
        SortOrder::Descend => order_by(request.sort_target(), b, a),
        _ => order_by(request.sort_target(), a, b),
    });
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    if request.keys_only {
        for pair in &mut kvs {
            pair.value.clear();
        }
    }
    RangeResponse {
        header: None,
        kvs,
        more,
        count,
    }
}

async fn by_txn(rig: &Rig, request: RangeRequest) -> RangeResponse {
    let request = Some(Operation::RequestRange(request));
    let txn = TxnRequest {
        success: vec![RequestOp { request }],
        ..TxnRequest::default()
    };
    let mut response = rig.etcd.txn(Request::new(txn)).await.unwrap().into_inner();
    match response.responses.remove(0).response {
        Some(Done::ResponseRange(range)) => range,
        other => panic!("{other:?}"),
    }
}

/// Joins the parts, of which only the last may have more than pairs.
async fn by_stream(rig: &Rig, request: RangeRequest) -> RangeResponse {
    let parts = rig.etcd.range_stream(Request::new(request)).await.unwrap();
    let parts: Vec<_> = parts.into_inner().try_collect().await.unwrap();
    let mut whole = RangeResponse::default();
    for part in parts {
        assert_eq!((whole.header, whole.count, whole.more), (None, 0, false));
        let part = part.range_response.unwrap();
        whole.kvs.extend_from_slice(&part.kvs);
        whole = RangeResponse {
            kvs: whole.kvs,
            ..part
        };
    }
    whole
}

/// Set `SEED` to repeat a run.
#[tokio::test]
async fn every_way_to_read_a_range_gives_the_keys_of_its_revision() {
    let seed = std::env::var("SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let rig = Rig::start_with_cache(calamus_disk::RealDisk::new(), 2 << 20).await;
    let grant = LeaseGrantRequest {
        id: LEASE,
        ttl: 100_000,
    };
    rig.call(Command::Grant(grant)).await.unwrap();

    // Its index is the revision.
    let mut history = vec![Keys::new(); 2];
    for _ in 0..4 {
        for _ in 0..60 {
            let mut keys = history.last().unwrap().clone();
            if change(&rig, &mut random, &mut keys, history.len() as i64).await {
                history.push(keys);
            }
        }
        if random.random_bool(0.7) {
            rig.etcd.node().engine().checkpoint().unwrap();
        }

        let newest = history.len() as i64 - 1;
        for _ in 0..25 {
            let request = request(&mut random, newest);
            let listed = match request.revision {
                0 => newest,
                revision => revision,
            };
            let expected = expected(&request, &history[listed as usize]);
            let direct = rig.etcd.range(Request::new(request.clone())).await;
            let mut answers = vec![direct.unwrap().into_inner()];
            answers.push(by_txn(&rig, request.clone()).await);
            if !is_sorted(&request) && !has_filter(&request) {
                answers.push(by_stream(&rig, request.clone()).await);
            }
            for (way, mut answer) in answers.into_iter().enumerate() {
                assert_eq!(answer.header.take().unwrap().revision, newest);
                assert!(answer == expected, "way {way} of {request:?}");
            }
        }
    }
    rig.etcd.node().shutdown(false).await.unwrap();
}
