//! The requests for leases that the leader refuses, and the stored state that it does not trust.

use std::time::Duration;

use calamus_proto::v1::operation::Kind as OperationKind;
use calamus_proto::v1::{Operation, Put, PutLeased};
use prost::Message;

use super::{
    DISOWNED_AT_ONCE, Disown, IDLE, Kind, Leases, MAX_LEASES, Request, Response, Stored, TREE,
};
use crate::error::{TxnError, reason};
use crate::layer::Layers;
use crate::leader::rig::Rig;
use crate::test_requests::{op, txn};

#[test]
fn a_request_of_a_later_release_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    let error = rig.call::<Leases>(&Request { kind: None }).unwrap_err();
    assert_eq!(error.reason, reason::LAYER_REFUSED);
    assert!(error.message.contains("does not know"), "{error}");
}

#[test]
fn no_lease_is_granted_beyond_the_limit_until_one_is_revoked() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    let lease = Stored::new(1_000, 0);
    let store = |id: &u64| {
        op(OperationKind::Put(Put {
            tree: TREE.to_owned(),
            key: id.to_be_bytes().to_vec().into(),
            value: lease.encode_to_vec().into(),
            ..Put::default()
        }))
    };
    let ids: Vec<u64> = (1..MAX_LEASES).collect();
    for part in ids.chunks(10_000) {
        rig.txn(&txn(part.iter().map(store).collect())).unwrap();
    }

    let mut ask = |kind| rig.call::<Leases>(&Request { kind: Some(kind) });
    let last = ask(Kind::Grant(lease)).unwrap().state.lease_id;
    let error = ask(Kind::Grant(lease)).unwrap_err();
    assert_eq!(error.reason, reason::TOO_MANY_LEASES);
    assert!(error.message.contains("revoke some"), "{error}");
    ask(Kind::Revoke(last)).unwrap();
    ask(Kind::Grant(lease)).unwrap();
}

fn ask(rig: &mut Rig, kind: Kind) -> Result<Response, TxnError> {
    rig.call::<Leases>(&Request { kind: Some(kind) })
}

fn put(tree: &str, key: &[u8], value: Vec<u8>) -> Put {
    Put {
        tree: tree.to_owned(),
        key: key.to_vec().into(),
        value: value.into(),
        ..Put::default()
    }
}

fn stored_lease(id: u64, ttl_millis: u64) -> Operation {
    let value = Stored::new(ttl_millis, 0).encode_to_vec();
    op(OperationKind::Put(put(TREE, &id.to_be_bytes(), value)))
}

fn leased_key(lease_id: u64) -> Operation {
    let put = Some(put("t", &lease_id.to_be_bytes(), Vec::new()));
    op(OperationKind::PutLeased(PutLeased { put, lease_id }))
}

#[test]
fn a_lease_that_has_begun_to_end_serves_no_client_and_ends_alone() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    for id in 1..=3 {
        let operations = vec![stored_lease(id, 1_000), leased_key(id)];
        rig.txn(&txn(operations)).unwrap();
    }
    rig.txn(&txn(vec![stored_lease(2, 0)])).unwrap();
    rig.change_leader(Layers::default());

    let refusals = [
        ask(&mut rig, Kind::Renew(2)).unwrap_err(),
        ask(&mut rig, Kind::Describe(2)).unwrap_err(),
        rig.txn(&txn(vec![leased_key(2)])).unwrap_err(),
    ];
    assert_eq!(
        refusals.map(|error| error.reason),
        [reason::NO_SUCH_LEASE; 3]
    );
    rig.chores();
    let has_key = |id: u64| rig.read().get("t", &id.to_be_bytes()).unwrap().is_some();
    assert_eq!([1, 2, 3].map(has_key), [true, false, true]);
}

#[test]
fn exactly_the_leases_up_to_the_restored_transaction_are_disowned() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(directory.path(), Layers::default());
    let restored = DISOWNED_AT_ONCE as u64 + 2;
    let leases = (1..=restored).map(|id| stored_lease(id, 1_000));
    rig.txn(&txn(leases.collect())).unwrap();
    let up_to_txn = rig.read().txn_id().0;
    rig.txn(&txn(vec![stored_lease(restored + 1, 1_000)]))
        .unwrap();

    let mut next_id = Some(0);
    while let Some(from_id) = next_id {
        let step = Disown { up_to_txn, from_id };
        next_id = ask(&mut rig, Kind::Disown(step)).unwrap().next_id;
    }
    let state = rig.read();
    for id in 1..=restored + 1 {
        let lease = Stored::read(state.get(TREE, &id.to_be_bytes()).unwrap());
        assert_eq!(lease.unwrap().unwrap().is_disowned, id <= restored, "{id}");
    }
}

/// The note of the idle times, as a leader stores it.
#[derive(Message)]
struct Note {
    #[prost(uint64, tag = "1")]
    led_micros: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(fixed64, tag = "3")]
    timeline: u64,
}

#[test]
fn idle_times_are_trusted_only_from_the_previous_term_of_this_timeline() {
    const TTL_MILLIS: u64 = 10_000;
    for (term, is_foreign, idle_millis) in [(2, false, 4_000), (1, false, 0), (2, true, 0)] {
        let directory = tempfile::tempdir().unwrap();
        let mut rig = Rig::new(directory.path(), Layers::default());
        rig.change_leader(Layers::default());
        let note = Note {
            led_micros: 5_000_000,
            term,
            timeline: rig.read().view().superblock.timeline.0 + u64::from(is_foreign),
        };
        let mark = 1_000_000_u64.to_be_bytes().to_vec();
        let operations = vec![
            stored_lease(1, TTL_MILLIS),
            op(OperationKind::Put(put(IDLE, &1_u64.to_be_bytes(), mark))),
            op(OperationKind::Put(put(IDLE, b"time", note.encode_to_vec()))),
        ];
        rig.txn(&txn(operations)).unwrap();

        // The second leader reads what the first has stored.
        for led_millis in [0, 500] {
            rig.change_leader(Layers::default());
            let remaining = ask(&mut rig, Kind::Describe(1)).unwrap().state.remaining_ms;
            let expected = TTL_MILLIS - idle_millis - led_millis;
            assert_eq!(remaining, expected, "term {term}, foreign: {is_foreign}");
            rig.now += Duration::from_millis(500);
            while rig.chores() {}
        }
    }
}
