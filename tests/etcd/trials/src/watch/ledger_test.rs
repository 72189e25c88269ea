//! Feeds the ledger right and wrong histories.

use super::{Judge, Ledger};
use crate::api::*;
use crate::model::Store;

/// Revision 2 puts `a`, 3 puts `a` and `b`, 4 deletes `a`, and 5 puts `b`.
fn store(compacted: Option<i64>) -> Store {
    let mut store = Store::default();
    store.apply(&Request::Put(put("a", "1")));
    store.apply(&Request::Txn(all_of(
        [put("a", "2"), put("b", "2")].map(Op::RequestPut),
    )));
    store.apply(&Request::Delete(Span::prefix(b"a").delete()));
    store.apply(&Request::Put(put("b", "3")));
    compacted.map(|revision| {
        store.apply(&Request::Compact(CompactionRequest {
            revision,
            physical: false,
        }))
    });
    store
}

fn response() -> WatchResponse {
    WatchResponse {
        header: header(5),
        ..WatchResponse::default()
    }
}

/// A response with the events at these places of the history.
fn events(places: &[usize]) -> WatchResponse {
    let all: Vec<Event> = store(None).events(0, 5).cloned().collect();
    WatchResponse {
        events: places.iter().map(|place| all[*place].clone()).collect(),
        ..response()
    }
}

fn without_previous(mut response: WatchResponse) -> WatchResponse {
    response.events[0].prev_kv = None;
    response
}

fn progress(revision: i64) -> WatchResponse {
    WatchResponse {
        header: header(revision),
        watch_id: -1,
        ..response()
    }
}

fn compacted(compact_revision: i64) -> WatchResponse {
    WatchResponse {
        canceled: true,
        compact_revision,
        ..response()
    }
}

/// Whether a watcher of everything is served rightly and completely.
fn passes(compacted: Option<i64>, start_revision: i64, responses: &[WatchResponse]) -> bool {
    let store = store(compacted);
    let mut judge = Judge::default();
    let mut ledger = Ledger::default();
    let request = WatchCreateRequest {
        range_end: "\0".into(),
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    ledger.create(&store, request, true);
    ledger
        .receive(
            &store,
            &mut judge,
            &WatchResponse {
                created: true,
                ..response()
            },
        )
        .unwrap();
    responses
        .iter()
        .all(|response| ledger.receive(&store, &mut judge, response).is_ok())
        && ledger.is_all_served(&store)
}

#[test]
fn events_come_once_in_order_and_by_whole_revisions() {
    let with = |responses: &[&[usize]]| {
        passes(
            None,
            1,
            &responses.iter().map(|one| events(one)).collect::<Vec<_>>(),
        )
    };
    assert!(with(&[&[0, 1, 2, 3, 4]]) && with(&[&[0], &[1, 2], &[3, 4]]));
    assert!(!with(&[&[0], &[3, 4]]), "missed");
    assert!(!with(&[&[0, 1, 2, 3]]), "the last is missed");
    assert!(!with(&[&[0], &[0], &[1, 2, 3, 4]]), "doubled");
    assert!(!with(&[&[0, 2, 1, 3, 4]]), "out of order");
    assert!(!with(&[&[0, 1], &[2, 3, 4]]), "split");
    assert!(
        !passes(
            None,
            1,
            &[
                WatchResponse {
                    fragment: true,
                    ..events(&[0, 1])
                },
                events(&[2, 3, 4])
            ]
        ),
        "not asked"
    );
    assert!(
        !passes(None, 0, &[events(&[4])]),
        "from before the creation"
    );
    assert!(!passes(None, 5, &[without_previous(events(&[4]))]));
    assert!(!passes(
        None,
        5,
        &[WatchResponse {
            header: header(4),
            ..events(&[4])
        }]
    ));
}

#[test]
fn progress_is_never_early_and_never_goes_back() {
    assert!(passes(
        None,
        4,
        &[events(&[3]), progress(4), events(&[4]), progress(5)]
    ));
    assert!(!passes(None, 4, &[progress(4), events(&[3, 4])]));
    assert!(!passes(None, 4, &[events(&[3, 4]), progress(4)]));
    assert!(!passes(None, 4, &[events(&[3, 4]), progress(6)]));
    assert!(!passes(None, 9, &[progress(5)]), "before the start");
}

#[test]
fn compaction_shows_only_below_its_revision() {
    assert!(passes(Some(4), 3, &[compacted(4)]));
    assert!(passes(Some(4), 4, &[without_previous(events(&[3, 4]))]));
    assert!(!passes(Some(4), 3, &[]));
    assert!(!passes(Some(4), 3, &[events(&[1, 2, 3, 4])]));
    assert!(!passes(Some(4), 3, &[compacted(5)]));
    assert!(!passes(Some(4), 4, &[compacted(4)]));
    assert!(
        !passes(Some(4), 4, &[events(&[4])]),
        "the delete at the compacted revision is missed"
    );
    assert!(
        !passes(None, 1, &[compacted(0)]),
        "cancelled without a reason"
    );
}
