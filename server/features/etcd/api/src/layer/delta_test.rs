//! A history of deltas and parts reads like one of whole values.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use calamus_proto::etcd::etcdserverpb::request_op::Request as Operation;
use calamus_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use calamus_replication::Node;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::Command;
use super::order_test::{call, layer, start_with, upgrade, write};
use crate::front::Snapshot;
use crate::span::Span;
use crate::store::{Budget, Change, LOG, MARKS, Position, Record};

const REVISIONS: i64 = 400;

/// Mostly small edits of three objects. Now and then one is deleted, or replaced by a short value.
fn operations(seed: u64) -> Vec<Operation> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut objects = BTreeMap::<&str, Vec<u8>>::new();
    let mut next = |_| {
        let name = ["a", "a\0", "b"][random.random_range(0..3)];
        let key = Bytes::from(name);
        if random.random_ratio(1, 70) && objects.remove(name).is_some() {
            return Operation::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..Default::default()
            });
        }
        let object = objects
            .entry(name)
            .or_insert_with(|| (0..4096).map(|_| random.random()).collect());
        object.insert(random.random_range(0..4096), random.random());
        let length = if random.random_ratio(1, 70) {
            // The second is long enough for a delta, but not for a search of its matches.
            [10, 300][random.random_range(0..2)]
        } else {
            object.len()
        };
        let value = Bytes::copy_from_slice(&object[..length]);
        Operation::RequestPut(PutRequest {
            key,
            value,
            ..Default::default()
        })
    };
    (1..REVISIONS).map(&mut next).collect()
}

/// All changes, and the records and the count at each revision.
fn history(node: &Node) -> (Vec<Change>, Vec<Record>, Vec<i64>) {
    let snapshot = Snapshot::new(node.engine().read()).unwrap();
    // Enough to expand each change twice, but not for a way back from each.
    let budget = Budget::new(false, REVISIONS as usize * 20_000);
    let view = snapshot.view(&budget);
    let mut changes = Vec::new();
    let collect = |change| {
        changes.push(change);
        Ok(ControlFlow::Continue(()))
    };
    view.changes(Position::default(), |_| true, collect)
        .unwrap();

    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    let all = Span::new(&"a".into(), &"z".into());
    let mut records = Vec::new();
    let mut counts = Vec::new();
    for revision in 1..=REVISIONS {
        let collect = |_, record| {
            records.push(record);
            Ok(ControlFlow::Continue(()))
        };
        view.scan(&all, revision, collect).unwrap();
        counts.push(view.count(&all, revision).unwrap());
    }
    (changes, records, counts)
}

#[tokio::test]
#[ignore = "long"]
async fn deltas_give_the_same_history_in_a_tenth_of_the_space() {
    for seed in 0..2 {
        let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let whole = start_with(&homes[0], layer()).await;
        let deltas = start_with(&homes[1], layer().with_deltas(true)).await;
        for operation in operations(seed) {
            call(&whole, write(operation.clone())).await.unwrap();
            call(&deltas, write(operation)).await.unwrap();
        }
        assert!(history(&deltas) == history(&whole), "seed {seed}");

        let pages = |node: &Node| node.engine().read().tree(LOG).unwrap().unwrap().pages;
        assert!(pages(&deltas) * 10 < pages(&whole), "seed {seed}");
        // Older versions refuse any format but 1.
        let format = |node: &Node| Snapshot::new(node.engine().read()).unwrap().state.format;
        assert_eq!([format(&whole), format(&deltas)], [1, 2]);
        whole.shutdown(false).await.unwrap();
        deltas.shutdown(false).await.unwrap();
    }
}

#[tokio::test]
async fn deltas_wait_for_the_last_older_member_while_writes_continue() {
    let home = tempfile::tempdir().unwrap();
    let node = start_with(&home, layer().with_deltas(true)).await;
    let mut member = calamus_proto::v1::OlderNode::default();
    member.version = 2;
    for (older, format) in [(vec![member], 1), (Vec::new(), 2)] {
        let listing = calamus_replication::version::listing(older);
        node.system_txn(listing).await.unwrap();
        call(&node, write(operations(0).remove(0))).await.unwrap();
        let snapshot = Snapshot::new(node.engine().read()).unwrap();
        assert_eq!(snapshot.state.format, format);
    }
    upgrade(&node).await;
    call(&node, write(operations(0).remove(0))).await.unwrap();
    assert_eq!(Snapshot::new(node.engine().read()).unwrap().state.format, 3);
    node.shutdown(false).await.unwrap();
}

/// Checks that the changes of `k` from revision `from` on have written `values`, whose index is the
/// revision.
fn check_versions(node: &Node, from: usize, values: &[Bytes]) {
    let snapshot = Snapshot::new(node.engine().read()).unwrap();
    assert_eq!(snapshot.state.revision as usize, values.len() - 1);
    let budget = Budget::unlimited();
    let view = snapshot.view(&budget);
    let mut revision = from;
    let check = |change: Change| {
        assert_eq!(change.at.revision as usize, revision);
        assert!(change.new.unwrap().value == values[revision]);
        assert!(change.previous.unwrap_or_default().value == values[revision - 1]);
        let request = RangeRequest {
            key: change.key,
            revision: change.at.revision,
            ..RangeRequest::default()
        };
        let found = view.range(&request, snapshot.state.revision, &mut (1 << 20))?;
        assert!(found.kvs[0].value == values[revision]);
        revision += 1;
        Ok(ControlFlow::Continue(()))
    };
    view.changes(Position::default(), |_| true, check).unwrap();
    assert_eq!(revision, values.len());
}

#[tokio::test]
async fn after_the_upgrade_whole_values_fill_their_pages_and_are_swept_whole() {
    let home = tempfile::tempdir().unwrap();
    let node = start_with(&home, layer()).await;
    let tree = |name: &str| node.engine().read().tree(name).unwrap().unwrap();
    let mut random = SmallRng::seed_from_u64(1);
    let mut values = vec![Bytes::new(); 2];
    let mut put_all = async |lengths: &[usize]| {
        for length in lengths {
            let mut value = vec![0_u8; *length];
            random.fill(&mut value[..]);
            let put = PutRequest {
                key: "k".into(),
                value: value.into(),
                ..PutRequest::default()
            };
            values.push(put.value.clone());
            call(&node, write(Operation::RequestPut(put)))
                .await
                .unwrap();
        }
    };
    put_all(&[4096; 3]).await;
    assert_eq!(tree(LOG).entries, 3, "an older program reads no parts");
    upgrade(&node).await;
    let pages_before = tree(LOG).pages;
    put_all(&[4096; 64]).await;
    let revision_bytes = (tree(LOG).pages - pages_before) * 8192 / 64;
    assert!(revision_bytes <= 5000, "{revision_bytes}");
    // Beside an empty value, the first two give the longest whole entry and the shortest last part.
    put_all(&[910, 0, 911, 0, 60_000, 60_000, 70_000, 4096, 4096]).await;
    check_versions(&node, 2, &values);

    call(&node, Command::Compact(40)).await.unwrap();
    let mut applied = node.applied();
    let first_change = || {
        let snapshot = Snapshot::new(node.engine().read()).unwrap();
        snapshot.view(&Budget::unlimited()).first_change().unwrap()
    };
    while first_change() < Some(Position::start_of(40)) {
        applied.changed().await.unwrap();
    }
    check_versions(&node, 40, &values);
    assert_eq!(tree(MARKS).entries, 1);
    node.shutdown(false).await.unwrap();
}
