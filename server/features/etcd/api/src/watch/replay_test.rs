//! Which watchers one pass serves, and how much it holds for them.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use calamus_memory::Account;
use calamus_proto::etcd::importpb::import_step::Step;
use futures::FutureExt;

use super::batch::RESPONSE_BYTES;
use super::mailbox::{Mail, Mailbox};
use super::pass::{Order, REFERENCES_PER_REVISION, Wanted};
use super::replay::Replay;
use super::subscription::{Subscription, Token};
use crate::Options;
use crate::error::Refusal;
use crate::layer::Command;
use crate::rig::{Rig, import, put};
use crate::span::Span;

#[derive(Debug, PartialEq)]
enum Got {
    /// The revisions of its events, and the last one that was read for it.
    Events(Vec<i64>, i64),
    Joined(Vec<i64>),
    Behind(i64),
    Compacted(i64),
}

/// The order of one stream.
struct Placed {
    mailbox: Arc<Mailbox>,
    subscriptions: Vec<Arc<Subscription>>,
}

/// Places an order of watchers, each with a prefix and a revision.
fn place(rig: &Rig, replay: &Replay, watchers: &[(&str, i64)]) -> Placed {
    place_filtered(rig, replay, watchers, true)
}

fn place_filtered(
    rig: &Rig,
    replay: &Replay,
    watchers: &[(&str, i64)],
    wants_puts: bool,
) -> Placed {
    let mailbox = Arc::<Mailbox>::default();
    let mut subscriptions = Vec::new();
    let mut wanted = Vec::new();
    for &(prefix, from) in watchers {
        let span = Span::new(&prefix.to_owned().into(), &format!("{prefix}~").into());
        let mut subscription = Subscription::new(rig.etcd.hub().new_watcher(), span);
        subscription.wants_puts = wants_puts;
        let subscription = Arc::new(subscription);
        subscriptions.push(subscription.clone());
        wanted.push(Wanted { subscription, from });
    }
    replay.place(Order {
        mailbox: mailbox.clone(),
        account: Account::default(),
        watchers: wanted,
    });
    Placed {
        mailbox,
        subscriptions,
    }
}

impl Placed {
    /// What its watchers have got, in their order. `None` while the order waits.
    fn answer(&self) -> Option<Vec<Got>> {
        let mut answers = BTreeMap::<Token, Got>::new();
        let round = self.mailbox.round();
        loop {
            let (token, got) = match self.mailbox.pop(round)? {
                Mail::Replayed {
                    token,
                    mut batch,
                    has_joined,
                    ..
                } => {
                    let events = std::iter::from_fn(|| batch.pop());
                    let revisions = events.map(|event| event.kv.unwrap().mod_revision).collect();
                    if has_joined {
                        (token, Got::Joined(revisions))
                    } else {
                        (token, Got::Events(revisions, batch.through))
                    }
                }
                Mail::Behind(token, next) => (token, Got::Behind(next)),
                Mail::Compacted(token, oldest) => (token, Got::Compacted(oldest)),
                Mail::Changes(..) => panic!("nothing is written meanwhile"),
                Mail::OrderEnded(result) => {
                    result.unwrap();
                    return Some(answers.into_values().collect());
                }
            };
            assert!(answers.insert(token, got).is_none());
        }
    }
}

/// Puts these keys at the revisions from 2 on.
async fn put_each(rig: &Rig, keys: &[&str], value_bytes: usize) {
    for key in keys {
        rig.call(put(&[key], value_bytes)).await.unwrap();
    }
}

#[tokio::test]
async fn one_pass_serves_the_watchers_of_all_streams_from_their_own_revisions() {
    let rig = Rig::start(Options::default(), true).await;
    rig.run(async {
        put_each(&rig, &["a", "b", "a", "b"], 600).await;
        let replay = Replay::default();
        let watchers = [("a", 2), ("b", 4), ("", 3), ("c", 2), ("a", 9)];
        let streams: Vec<_> = (0..200).map(|_| place(&rig, &replay, &watchers)).collect();
        assert!(replay.serve_with_one_pass(&rig.etcd).await);
        let events = [vec![2, 4], vec![5], vec![3, 4, 5], vec![], vec![]];
        let expected = events.map(Got::Joined);
        for stream in streams {
            assert_eq!(stream.answer().unwrap(), expected);
        }
        assert_eq!(rig.etcd.hub().behind(), 0);
    })
    .await;
}

#[tokio::test]
async fn a_watcher_before_the_start_of_a_pass_waits_for_a_later_one() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        put_each(&rig, &["a", "a", "a", "a"], 1).await;
        rig.call(Command::Compact(3)).await.unwrap();
        let replay = Replay::default();
        let first = place(&rig, &replay, &[("a", 2), ("a", 5), ("a", 4)]);
        let second = place(&rig, &replay, &[("a", 3)]);

        replay.serve_with_one_pass(&rig.etcd).await;
        let expected = [Got::Compacted(3), Got::Joined(vec![5]), Got::Behind(4)];
        assert_eq!(first.answer().unwrap(), expected);
        assert_eq!(second.answer(), None);

        let third = place(&rig, &replay, &[("a", 4)]);
        replay.serve_with_one_pass(&rig.etcd).await;
        assert_eq!(second.answer().unwrap(), [Got::Joined(vec![3, 4, 5])]);
        assert_eq!(third.answer().unwrap(), [Got::Joined(vec![4, 5])]);
    })
    .await;
}

#[tokio::test]
async fn new_watchers_of_its_stream_do_not_cost_an_old_watcher_its_place() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        put_each(&rig, &["a", "a", "a", "a"], 1).await;
        let replay = Replay::default();
        let _earlier = place(&rig, &replay, &[("a", 5)]);
        let shared = place(&rig, &replay, &[("a", 2), ("a", 5)]);
        replay.serve_with_one_pass(&rig.etcd).await;
        assert_eq!(shared.answer(), None);

        let later = place(&rig, &replay, &[("a", 5)]);
        replay.serve_with_one_pass(&rig.etcd).await;
        let expected = [Got::Joined(vec![2, 3, 4, 5]), Got::Joined(vec![5])];
        assert_eq!(shared.answer().unwrap(), expected);
        assert_eq!(later.answer().unwrap(), [Got::Joined(vec![5])]);
    })
    .await;
}

#[tokio::test]
async fn a_full_order_closes_between_two_revisions_and_holds_up_no_other() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        put_each(&rig, &["a1", "a2", "a3", "b"], RESPONSE_BYTES / 2).await;
        let replay = Replay::default();
        // A change counts once for an order, however many of its watchers get it.
        let full = place(&rig, &replay, &[("a", 2), ("a", 2), ("b", 2), ("a", 4)]);
        let other = place(&rig, &replay, &[("b", 2)]);
        replay.serve_with_one_pass(&rig.etcd).await;
        let expected = [
            Got::Events(vec![2, 3], 3),
            Got::Events(vec![2, 3], 3),
            Got::Events(vec![], 3),
            Got::Behind(4),
        ];
        assert_eq!(full.answer().unwrap(), expected);
        assert_eq!(other.answer().unwrap(), [Got::Joined(vec![5])]);
    })
    .await;
}

#[tokio::test]
async fn a_watcher_that_has_ended_since_its_order_does_not_join() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        put_each(&rig, &["a"], 1).await;
        let replay = Replay::default();
        let stream = place(&rig, &replay, &[("a", 2), ("a", 2)]);
        rig.etcd.hub().end_watcher(&stream.subscriptions[0]);
        replay.serve_with_one_pass(&rig.etcd).await;
        assert_eq!(stream.answer().unwrap(), [Got::Joined(vec![2])]);
    })
    .await;
}

#[tokio::test]
async fn a_long_pass_that_the_hub_has_overtaken_continues_and_joins() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        let hub = rig.etcd.hub();
        let replay = Replay::default();
        // This watcher keeps the hub reading.
        let _idle = place(&rig, &replay, &[("idle", 2)]);
        replay.serve_with_one_pass(&rig.etcd).await;
        loop {
            let first = rig.call(put(&["a"], 1)).await.unwrap();
            let stream = place(&rig, &replay, &[("a", first); 1000]);
            let mut serving = pin!(replay.serve_with_one_pass(&rig.etcd));
            if serving.as_mut().now_or_never().is_some() {
                // The pass' thread was quicker than this one.
                continue;
            }
            let mut moved = hub.moved();
            let second = rig.call(put(&["a"], 1)).await.unwrap();
            while hub.settle(&Mailbox::default()).1 < second {
                moved.changed().await.unwrap();
            }
            serving.await;
            let answer = stream.answer().unwrap();
            let expected = Got::Joined(vec![first, second]);
            assert_eq!(answer.iter().find(|got| **got != expected), None);
            return;
        }
    })
    .await;
}

#[tokio::test]
async fn a_pass_that_cannot_read_ends_all_its_orders_with_the_error() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        let replay = Replay::default();
        let streams = ["a", "b"].map(|prefix| place(&rig, &replay, &[(prefix, 1)]));
        let begin = import(Step::Begin(Default::default()));
        rig.call(begin).await.unwrap();
        assert!(!replay.serve_with_one_pass(&rig.etcd).await);
        for Placed { mailbox, .. } in streams {
            let Some(Mail::OrderEnded(Err(status))) = mailbox.pop(mailbox.round()) else {
                panic!("the stream would wait for ever");
            };
            assert!(Refusal::IMPORTING.is(&status), "{status}");
        }
    })
    .await;
}

/// A pass halves a crowd of [`CROWD`] watchers once within a revision of so many keys.
const KEYS: usize = 550;
const CROWD: usize = REFERENCES_PER_REVISION / 512;

async fn put_large_revision(rig: &Rig) {
    let keys: Vec<String> = (0..KEYS).map(|number| format!("a{number}")).collect();
    rig.call(put(&keys, 1)).await.unwrap();
}

#[tokio::test]
async fn a_pass_leaves_watchers_of_a_large_revision_to_later_ones() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        put_large_revision(&rig).await;
        let replay = Replay::default();
        let crowd = place(&rig, &replay, &[("a", 2); CROWD]);
        let modest = place(&rig, &replay, &[("a99", 2)]);
        replay.serve_with_one_pass(&rig.etcd).await;

        let mut behind = 0;
        let round = crowd.mailbox.round();
        while let Some(mail) = crowd.mailbox.pop(round) {
            match mail {
                Mail::Behind(_, 2) => behind += 1,
                Mail::Replayed { batch, .. } => assert_eq!(batch.events(), KEYS),
                mail => assert!(matches!(mail, Mail::OrderEnded(Ok(())))),
            }
        }
        assert_eq!(behind, CROWD / 2);
        assert_eq!(modest.answer().unwrap(), [Got::Joined(vec![2])]);
    })
    .await;
}

#[tokio::test]
async fn orders_that_leave_a_pass_lose_their_places_even_if_they_filter_all_its_changes() {
    let rig = Rig::start(Options::default(), false).await;
    rig.run(async {
        put_large_revision(&rig).await;
        let replay = Replay::default();
        let mut crowd = Vec::new();
        for _ in 0..CROWD {
            crowd.push(place_filtered(&rig, &replay, &[("a", 2)], false));
        }
        replay.serve_with_one_pass(&rig.etcd).await;

        let (staying, leaving) = crowd.split_at(CROWD / 2);
        for stream in staying {
            assert_eq!(stream.answer().unwrap(), [Got::Joined(vec![])]);
        }
        for stream in leaving {
            assert_eq!(stream.answer().unwrap(), [Got::Behind(2)]);
        }
    })
    .await;
}
