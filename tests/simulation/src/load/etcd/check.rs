//! Builds the history from the writes, and compares all that the clients have seen with it.

use std::collections::{BTreeMap, BTreeSet};

use calamus_proto::etcd::etcdserverpb::request_op::Request;
use calamus_proto::etcd::etcdserverpb::response_op::Response;
use calamus_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use calamus_proto::etcd::etcdserverpb::{RangeResponse, WatchCreateRequest};
use calamus_proto::etcd::mvccpb::event::EventType;
use calamus_proto::etcd::mvccpb::{Event, KeyValue};

use super::model::{Revision, is_in_span, pair_of};
use super::watches::Delivery;
use super::writes::Write;
use super::{FIRST_REVISION, Records};
use crate::trace::{self, require};

type History = BTreeMap<i64, Revision>;

pub fn compare(records: &Records) {
    let history = build_history(records);
    for write in &records.writes {
        check_answer(&history, write);
    }
    for (id, lease) in &records.leases {
        let Some(revoked_at) = lease.revoked_at else {
            continue;
        };
        for (number, revision) in history.range(revoked_at..) {
            require!(
                revision.keys.values().all(|pair| pair.lease != *id),
                "etcd's lease {id} was revoked at revision {revoked_at}, and has keys at {number}"
            );
        }
    }
    for read in &records.reads {
        let expected = history[&read.revision].range(&read.request);
        require!(
            read.response == expected,
            "etcd's API has answered {:?} at revision {} with {}, and not with {}",
            read.request,
            read.revision,
            describe_range(&read.response),
            describe_range(&expected)
        );
    }
    for delivery in &records.deliveries {
        check_delivery(&history, delivery);
    }
    trace::count("etcd's revisions", records.recorded.len() as u64);
}

/// Explains each revision that the recorder has seen: by an answered write, by a write without an
/// answer, or by the end of a lease.
fn build_history(records: &Records) -> History {
    let mut answered = BTreeMap::new();
    let mut unanswered = Vec::new();
    for write in &records.writes {
        match &write.answer {
            Some(answer) if answer.has_changed() => {
                let other = answered.insert(answer.revision, write);
                let revision = answer.revision;
                require!(
                    other.is_none(),
                    "two writes have etcd's revision {revision}"
                );
            }
            Some(_) => {}
            None => unanswered.push(write),
        }
    }

    let mut history = History::from([(FIRST_REVISION, Revision::first())]);
    let mut ended_leases = BTreeSet::new();
    for number in FIRST_REVISION + 1..=records.last_recorded() {
        let Some((seen_at, events)) = records.recorded.get(&number) else {
            trace::fail(format!("etcd's watch has left out revision {number}"));
        };
        let before = &history[&(number - 1)];
        let next = if let Some(write) = answered.get(&number) {
            before.after_write(&write.operations).0
        } else if let Some(next) = take_matching(&mut unanswered, before, events) {
            trace::count("etcd's writes that ran without an answer", 1);
            next
        } else {
            let id = events[0].prev_kv.as_ref().map_or(0, |pair| pair.lease);
            let Some(lease) = records.leases.get(&id) else {
                let events = describe_events(events);
                trace::fail(format!("no write explains etcd's events {events}"));
            };
            require!(
                lease.may_be_revoked || *seen_at >= lease.promised_until,
                "etcd's lease {id} has ended early, at revision {number}"
            );
            ended_leases.insert(id);
            trace::count("etcd's leases that ended with keys", 1);
            before.after_end_of_lease(id)
        };
        require!(
            next.events == *events,
            "etcd's watch has delivered {}, and not {}",
            describe_events(events),
            describe_events(&next.events)
        );
        require!(
            next.keys
                .values()
                .all(|pair| !ended_leases.contains(&pair.lease)),
            "at etcd's revision {number}, a key has a lease that has ended"
        );
        history.insert(number, next);
    }
    history
}

/// Runs a write that gives these events. One that puts a value can run only once. Deletes stay in the
/// list, because several may give the same events.
fn take_matching(
    writes: &mut Vec<&Write>,
    before: &Revision,
    events: &[Event],
) -> Option<Revision> {
    for (place, write) in writes.iter().enumerate() {
        let (next, _) = before.after_write(&write.operations);
        if next.events != events {
            continue;
        }
        let is_put = |operation| matches!(operation, &Request::RequestPut(_));
        if write.operations.iter().any(is_put) {
            writes.remove(place);
        }
        return Some(next);
    }
    None
}

fn check_answer(history: &History, write: &Write) {
    let Some(answer) = &write.answer else {
        return;
    };
    let before = &history[&(answer.revision - i64::from(answer.has_changed()))];
    let (_, expected) = before.after_write(&write.operations);
    let describe = |responses: &[Response]| Vec::from_iter(responses.iter().map(describe_response));
    require!(
        answer.responses == expected,
        "etcd's API has answered the write of revision {} with {:?}, and not with {:?}",
        answer.revision,
        describe(&answer.responses),
        describe(&expected)
    );
}

fn wants(watcher: &WatchCreateRequest, event: &Event) -> bool {
    let filter = match event.r#type() {
        EventType::Put => FilterType::Noput,
        EventType::Delete => FilterType::Nodelete,
    };
    let is_watched = is_in_span(&pair_of(event).key, &watcher.key, &watcher.range_end);
    is_watched && !watcher.filters.contains(&filter.into())
}

fn check_delivery(history: &History, delivery: &Delivery) {
    let watcher = &delivery.watcher;
    let revisions = history.range(delivery.after + 1..=delivery.through);
    let events = revisions.flat_map(|(_, revision)| &revision.events);
    let mut expected: Vec<Event> = events
        .filter(|event| wants(watcher, event))
        .cloned()
        .collect();
    for (event, delivered) in expected.iter_mut().zip(&delivery.events) {
        // A compaction at the event's revision takes the previous value with it.
        let may_lack_previous = pair_of(event).mod_revision <= delivery.perhaps_compacted;
        if !watcher.prev_kv || (may_lack_previous && delivered.prev_kv.is_none()) {
            event.prev_kv = None;
        }
    }
    require!(
        delivery.events == expected,
        "from revision {} to {}, etcd's watcher {watcher:?} has got {}, and not {}",
        delivery.after + 1,
        delivery.through,
        describe_events(&delivery.events),
        describe_events(&expected)
    );
}

/// The values are too long to print.
fn describe_pairs<'a>(pairs: impl IntoIterator<Item = &'a KeyValue>) -> String {
    let describe = |pair: &KeyValue| {
        let sum: u32 = pair.value.iter().copied().map(u32::from).sum();
        format!(
            "{}@{} (created {}, version {}, lease {}, {} bytes with sum {sum})",
            pair.key.escape_ascii(),
            pair.mod_revision,
            pair.create_revision,
            pair.version,
            pair.lease,
            pair.value.len()
        )
    };
    Vec::from_iter(pairs.into_iter().map(describe)).join(", ")
}

fn describe_events(events: &[Event]) -> String {
    let describe = |event: &Event| {
        let pair = describe_pairs(&event.kv);
        let previous = describe_pairs(&event.prev_kv);
        format!("{:?} {pair} after [{previous}]", event.r#type())
    };
    format!(
        "[{}]",
        Vec::from_iter(events.iter().map(describe)).join("; ")
    )
}

fn describe_range(range: &RangeResponse) -> String {
    let pairs = describe_pairs(&range.kvs);
    format!("[{pairs}] of {} keys, more: {}", range.count, range.more)
}

fn describe_response(response: &Response) -> String {
    match response {
        Response::ResponseRange(range) => describe_range(range),
        Response::ResponsePut(put) => format!("put after [{}]", describe_pairs(&put.prev_kv)),
        Response::ResponseDeleteRange(delete) => {
            let pairs = describe_pairs(&delete.prev_kvs);
            format!("deleted {} [{pairs}]", delete.deleted)
        }
        Response::ResponseTxn(_) => "a transaction".to_owned(),
    }
}
