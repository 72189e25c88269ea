//! Watches against scripted nodes. Like version 0.1.0, these have no `WatchBatches`.

use calamus_kernel::simulated;
use calamus_proto::v1::watch_change::Kind;
use calamus_proto::v1::{
    PutChange, WatchBatch, WatchBatchList, WatchBegin, WatchChange, WatchNotHeld, WatchPosition,
    WatchProgress, WatchResponse, WatchTransaction,
};

use super::*;
use crate::scripted_test::{Answer, Fake, cluster, lead};
use crate::{Options, PositionError};

#[test]
fn a_position_is_read_as_it_was_written() {
    let whole = Position {
        database_id: "0123456789abcdef0123456789abcdef".to_owned(),
        timeline: 7,
        txn_id: 42,
    };
    for position in [whole, Position::after_txn(9)] {
        assert_eq!(format!("{position}\n").parse(), Ok(position));
    }
    for bad in [
        "",
        "7",
        "/1/",
        "/1/x",
        "0123/1/2",
        "x123456789abcdef0123456789abcdef/1/2",
        "/1/2/3",
        "/-1/2",
    ] {
        assert_eq!(bad.parse::<Position>(), Err(PositionError), "{bad}");
    }
}

#[test]
fn errors_say_where_to_resume() {
    let position = Position {
        database_id: String::new(),
        timeline: 1,
        txn_id: 5,
    };
    let oldest = Box::new(Position {
        txn_id: 70,
        ..position.clone()
    });
    let unasked = vec![("n3".to_owned(), "c:3".to_owned())];
    let asked = vec!["a:1".to_owned(), "b:2".to_owned()];
    let text = WatchError::NotHeld {
        position: position.clone(),
        oldest,
        asked,
        unasked,
    }
    .to_string();
    assert!(
        text.contains("a:1, b:2") && text.contains("txn 70") && text.contains("n3 (c:3)"),
        "{text}"
    );
    let other = |forked_at_txn| {
        let position = position.clone();
        let database_id = "ab".to_owned();
        WatchError::OtherTimeline {
            position,
            database_id,
            timeline: 9,
            forked_at_txn,
        }
        .to_string()
    };
    assert!(
        other(Some(8)).contains("continue after txn 8"),
        "{}",
        other(Some(8))
    );
    assert!(
        other(Some(4)).contains("lacks the later changes"),
        "{}",
        other(Some(4))
    );
    assert!(other(None).contains("begin from a scan"));
}

const DATABASE: &str = "0123456789abcdef0123456789abcdef";

fn at(txn_id: u64) -> WatchPosition {
    WatchPosition {
        database_id: DATABASE.to_owned(),
        timeline: 3,
        txn_id,
    }
}

fn response(event: Event) -> WatchResponse {
    WatchResponse { event: Some(event) }
}

fn begin(txn_id: u64) -> WatchResponse {
    response(Event::Begin(WatchBegin {
        position: Some(at(txn_id)),
        ..WatchBegin::default()
    }))
}

fn progress(txn_id: u64) -> WatchResponse {
    response(Event::Progress(WatchProgress {
        txn_id,
        read_point: None,
    }))
}

fn part(follows: u64, txn_id: u64, keys: &[&'static str], more: bool) -> WatchResponse {
    let put = |key: &&'static str| {
        let put = PutChange {
            key: (*key).into(),
            value: "v".into(),
        };
        WatchChange {
            tree: 0,
            kind: Some(Kind::Put(put)),
        }
    };
    let trees = vec!["t".to_owned()];
    let changes = keys.iter().map(put).collect();
    response(Event::Transaction(WatchTransaction {
        txn_id,
        follows,
        trees,
        changes,
        more,
        ..WatchTransaction::default()
    }))
}

fn txn(follows: u64, txn_id: u64) -> WatchResponse {
    part(follows, txn_id, &["k"], false)
}

fn without_a_name(follows: u64, txn_id: u64) -> WatchResponse {
    let changes = vec![WatchChange {
        tree: 1,
        kind: None,
    }];
    let trees = vec!["t".to_owned()];
    response(Event::Transaction(WatchTransaction {
        txn_id,
        follows,
        trees,
        changes,
        ..WatchTransaction::default()
    }))
}

fn not_held(oldest: u64) -> WatchResponse {
    let members = vec![Member {
        name: "n9".to_owned(),
        address: "far:9".to_owned(),
        ..Member::default()
    }];
    let why = Some(watch_end::Why::NotHeld(WatchNotHeld {
        oldest: Some(at(oldest)),
        members,
    }));
    response(Event::End(WatchEnd { why }))
}

fn will_send(fake: &Fake, watches: impl IntoIterator<Item = Vec<WatchResponse>>) {
    fake.script.lock().unwrap().watches.extend(watches);
}

/// The start positions that a node was asked for.
fn starts(fake: &Fake) -> Vec<Option<Start>> {
    fake.script
        .lock()
        .unwrap()
        .watch_requests
        .iter()
        .map(|request| request.start.clone())
        .collect()
}

async fn watch(fakes: &[Fake], from: WatchFrom) -> Watch {
    let addresses: Vec<String> = fakes.iter().map(|fake| fake.address.clone()).collect();
    let options = Options {
        deadline: Duration::from_secs(3),
        ..Options::default()
    };
    let client = Client::connect(addresses, options).await.unwrap();
    client.watch(
        "t",
        WatchOptions {
            from,
            ..WatchOptions::default()
        },
    )
}

#[simulated]
async fn a_watch_resumes_when_a_stream_breaks() {
    let fakes = cluster(1);
    // The second stream breaks within a transaction, whose first part must be discarded.
    will_send(
        &fakes[0],
        [
            vec![begin(5), txn(5, 7), progress(9)],
            vec![begin(9), part(9, 11, &["a"], true)],
            vec![
                begin(9),
                part(9, 11, &["a"], true),
                part(9, 11, &["b", "c"], false),
                txn(11, 12),
            ],
        ],
    );
    let mut watch = watch(&fakes, WatchFrom::Oldest).await;
    let mut found = Vec::new();
    for _ in 0..3 {
        let txn = watch.next().await.unwrap();
        assert!(txn.changes.iter().all(|(tree, _)| tree == "t"));
        found.push((
            txn.txn_id,
            txn.changes.len(),
            watch.position().unwrap().txn_id,
        ));
    }
    assert_eq!(found, [(7, 1, 7), (11, 3, 11), (12, 1, 12)]);
    assert_eq!(
        starts(&fakes[0]),
        [
            Some(Start::Oldest(WatchOldest {})),
            Some(Start::After(at(9))),
            Some(Start::After(at(9)))
        ]
    );
    let error = watch.next().await.unwrap_err();
    assert!(matches!(error, WatchError::Unavailable(_)), "{error}");
    // The next call resumes.
    will_send(&fakes[0], [vec![begin(12), txn(12, 13)]]);
    assert_eq!(watch.next().await.unwrap().txn_id, 13);
}

/// An application needs a position to save before the first transaction. Otherwise a restart would
/// skip changes.
#[simulated]
async fn a_watch_reports_its_start_before_the_first_transaction() {
    let fakes = cluster(1);
    will_send(&fakes[0], [vec![begin(7), progress(8), txn(8, 9)]]);
    let mut watch = watch(&fakes, WatchFrom::Now).await;
    let mut found = Vec::new();
    for _ in 0..3 {
        let event = watch.next_event().await.unwrap();
        found.push((
            matches!(event, WatchEvent::Txn(_)),
            watch.position().unwrap().txn_id,
        ));
        assert!(
            found.len() > 1 || event == WatchEvent::Began(at(7).into()),
            "{event:?}"
        );
    }
    assert_eq!(found, [(false, 7), (false, 8), (true, 9)]);
}

/// The read point of the scripted nodes is txn 7 of timeline 1.
#[simulated]
async fn a_watch_from_now_sees_the_clients_next_write() {
    let fakes = cluster(1);
    let late = Duration::from_millis(150);
    let begun = Instant::now();
    let client = Client::connect([fakes[0].address.clone()], Options::default())
        .await
        .unwrap();
    fakes[0].answer([Answer::Late(late)]);
    let mut watch = client.watch("t", WatchOptions::default());
    client.put("t", "k", "v").await.unwrap();
    assert!(
        begun.elapsed() >= late,
        "the write must wait for the start position"
    );
    will_send(&fakes[0], [vec![begin(7), txn(7, 8)]]);
    assert_eq!(watch.next().await.unwrap().txn_id, 8);
    let after = WatchPosition {
        database_id: String::new(),
        timeline: 1,
        txn_id: 7,
    };
    assert_eq!(starts(&fakes[0]), [Some(Start::After(after))]);
    // A dropped watch does not block writes.
    fakes[0].answer([Answer::Hang]);
    drop(client.watch("t", WatchOptions::default()));
    fakes[0].script.lock().unwrap().answers.clear();
    client.put("t", "k", "v").await.unwrap();
}

#[simulated]
async fn a_repeated_late_or_skipped_transaction_is_an_error() {
    let bad = [
        vec![begin(5), txn(5, 7), txn(5, 7)],
        vec![begin(5), txn(5, 7), txn(7, 7)],
        vec![begin(5), txn(5, 7), txn(8, 9)],
        vec![begin(5), txn(5, 7), txn(7, 6)],
        vec![begin(5), txn(5, 7), progress(6)],
        vec![
            begin(5),
            txn(5, 7),
            part(7, 8, &["a"], true),
            part(7, 9, &["a"], false),
        ],
        vec![begin(5), txn(5, 7), part(7, 8, &["a"], true), progress(8)],
        vec![begin(5), txn(5, 7), without_a_name(7, 8)],
    ];
    for messages in bad {
        let fakes = cluster(1);
        will_send(&fakes[0], [messages.clone()]);
        let mut watch = watch(&fakes, WatchFrom::After(Position::after_txn(5))).await;
        assert_eq!(watch.next().await.unwrap().txn_id, 7);
        let error = watch.next().await.unwrap_err();
        assert!(
            matches!(error, WatchError::OutOfOrder { .. }),
            "{messages:?}: {error}"
        );
    }
    let fakes = cluster(1);
    will_send(&fakes[0], [vec![begin(5)]]);
    let mut watch = watch(&fakes, WatchFrom::After(Position::after_txn(4))).await;
    assert!(
        matches!(watch.next().await, Err(WatchError::OutOfOrder { .. })),
        "a gap at the beginning"
    );
}

#[simulated]
async fn a_purged_position_is_tried_on_all_other_nodes() {
    let fakes = cluster(3);
    for (fake, oldest) in fakes.iter().zip([90, 70, 80]) {
        will_send(fake, [vec![not_held(oldest)]]);
    }
    let mut refused = watch(&fakes, WatchFrom::After(Position::after_txn(5))).await;
    match refused.next().await.unwrap_err() {
        WatchError::NotHeld {
            oldest,
            asked,
            unasked,
            ..
        } => {
            assert_eq!((oldest.txn_id, asked.len()), (70, 3));
            assert_eq!(unasked, [("n9".to_owned(), "far:9".to_owned())]);
        }
        other => panic!("{other}"),
    }
    assert!(
        fakes.iter().all(|fake| starts(fake).len() == 1),
        "each of them once"
    );
    will_send(&fakes[0], [vec![not_held(90)], vec![not_held(90)]]);
    will_send(&fakes[1], [vec![not_held(70)], vec![not_held(70)]]);
    will_send(&fakes[2], [vec![begin(5), txn(5, 6)]]);
    let mut watch = watch(&fakes, WatchFrom::After(Position::after_txn(5))).await;
    assert_eq!(watch.next().await.unwrap().txn_id, 6);
    assert_eq!(watch.node(), Some(fakes[2].address.as_str()));
}

/// Unpacks `batch` for a watch at txn 5, and returns the txn ids.
fn unpacked(follows: u64, batch: &WatchBatch) -> Result<Vec<u64>, OrderViolation> {
    let mut unpacker = Unpacker::default();
    let mut cursor = Cursor::at(Some(at(5).into()));
    let mut ids = Vec::new();
    unpacker.load(WatchBatchList {
        follows,
        batches: vec![prost::Message::encode_to_vec(batch).into()],
    });
    while let Some((follows, txn)) = unpacker.next()? {
        cursor.batched(follows, txn)?;
        ids.push(cursor.position_or_start().txn_id);
    }
    Ok(ids)
}

#[test]
fn a_malformed_or_misplaced_batch_is_an_error() {
    let good = WatchBatch {
        wall_time_micros: 1,
        trees: vec!["t".to_owned()],
        txn_ids: vec![7, 9],
        change_counts: vec![2, 1],
        put_trees: vec![1, 0, 1],
        key_lengths: vec![1, 2],
        value_lengths: vec![3, 0],
        keys_and_values: "kvvvkk".into(),
        other_changes: vec![WatchChange::default()],
    };
    assert_eq!(unpacked(5, &good), Ok(vec![7, 9]));
    assert!(unpacked(4, &good).is_err() && unpacked(6, &good).is_err());
    let faults: [fn(&mut WatchBatch); 8] = [
        |batch| batch.txn_ids[1] = 7,
        |batch| batch.txn_ids.truncate(1),
        |batch| batch.change_counts[0] = u32::MAX,
        |batch| batch.put_trees[2] = 2,
        |batch| batch.key_lengths[1] = 3,
        |batch| batch.value_lengths.truncate(1),
        |batch| batch.other_changes.clear(),
        |batch| batch.other_changes[0].tree = 1,
    ];
    for fault in faults {
        let mut bad = good.clone();
        fault(&mut bad);
        assert!(unpacked(5, &bad).is_err(), "{bad:?}");
    }
}

/// A watch that has begun on the first node, which then sends nothing. No timeout ends it.
async fn watch_of_a_silent_leader(fakes: &[Fake], heartbeat: Duration) -> Watch {
    for fake in fakes {
        fake.script.lock().unwrap().watches_hang = true;
    }
    will_send(&fakes[0], [vec![begin(5)]]);
    will_send(&fakes[1], [vec![begin(5), txn(5, 7)]]);
    let options = Options {
        attempt_timeout: Duration::from_secs(3600),
        ..Options::default()
    };
    let addresses = fakes.iter().map(|fake| fake.address.clone());
    let client = Client::connect(addresses, options).await.unwrap();
    let mut watch = client.watch_all(WatchFrom::Oldest).heartbeat(heartbeat);
    let began = watch.next_event().await.unwrap();
    assert_eq!(began, WatchEvent::Began(at(5).into()));
    watch
}

async fn assert_moves_to_the_second(watch: &mut Watch, fakes: &[Fake]) {
    let next = timeout(Duration::from_secs(60), watch.next()).await;
    next.expect("the watch moves").unwrap();
    assert_eq!(watch.node(), Some(fakes[1].address.as_str()));
    assert_eq!(starts(&fakes[1]), [Some(Start::After(at(5)))]);
}

#[simulated]
async fn a_watch_whose_heartbeat_is_late_leaves_a_replaced_leader() {
    let fakes = cluster(3);
    let mut watch = watch_of_a_silent_leader(&fakes, Duration::from_millis(50)).await;
    lead(&fakes[1..], 0, 2, "cluster-1");
    assert_moves_to_the_second(&mut watch, &fakes).await;
}

#[simulated]
async fn a_watch_moves_before_its_heartbeat_if_a_write_has_found_the_new_leader() {
    let fakes = cluster(3);
    let mut watch = watch_of_a_silent_leader(&fakes, Duration::from_secs(600)).await;
    fakes[0].answer([Answer::Hang]);
    lead(&fakes[1..], 0, 2, "cluster-1");
    let write = crate::Txn::new().put("t", "k", "v").idempotent();
    watch.client.txn(write).await.unwrap();
    assert_moves_to_the_second(&mut watch, &fakes).await;
}

#[simulated]
async fn an_option_that_is_set_after_the_start_takes_effect() {
    let node = cluster(1).remove(0);
    let messages = vec![begin(1), txn(1, 2)];
    node.script.lock().unwrap().watches = [messages.clone(), messages].into();
    let client = Client::connect([&node.address], Options::default()).await;
    let mut watch = client.unwrap().watch_all(WatchFrom::Oldest);
    watch.next_event().await.unwrap();

    assert_eq!(watch.keys_only().next().await.unwrap().txn_id, 2);
    let script = node.script.lock().unwrap();
    assert!(script.watch_requests.last().unwrap().keys_only);
}
