//! Whom a parent admits, and what it sends: applied frames, and proofs that claim no more than it knows.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boot_time::Instant;
use calamus_engine::replica::LogId;
use calamus_engine::txn::format;
use calamus_proto::relay::v1::refusal::Reason;
use calamus_proto::relay::v1::{
    Confirmation, Down, Mark, Report, Up, Wish as FeedRequest, down, up,
};
use calamus_replication::types::frame_from_wire;
use calamus_tls::Dialer;
use futures::FutureExt;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::child::offset_micros;
use super::{Confirm, Feeder};
use crate::links::Links;
use crate::rig_test::{ScriptedParent, Site};
use crate::tree::SlotLimits;
use crate::{history, registry};

const MEMBER: SlotLimits = SlotLimits::Member {
    spares_itself: false,
};

/// A parent whose applied entry and quorum rounds the test controls.
struct Parent {
    feeder: Arc<Feeder>,
    applied: watch::Sender<Option<LogId>>,
    /// Each round that has begun, and the way to end it.
    rounds: mpsc::UnboundedReceiver<oneshot::Sender<Mark>>,
}

impl Parent {
    fn new(site: &Site) -> Parent {
        let applied = watch::Sender::new(site.engine.applied().log_id);
        let (begun, rounds) = mpsc::unbounded_channel();
        let confirm: Confirm = Box::new(move || {
            let (end, ended) = oneshot::channel();
            begun.send(end).unwrap();
            ended.map(Result::ok).boxed()
        });
        let feeder = Feeder::new(site.engine.clone(), applied.subscribe(), confirm);
        feeder.outlook.send_modify(|outlook| {
            outlook.standing.is_rooted = true;
            outlook.slot_limits = MEMBER;
        });
        Parent {
            feeder,
            applied,
            rounds,
        }
    }

    /// Feeds a child that has so many entries. It returns after the first beacon.
    async fn feed(&self, entries: u64, must_be_chosen: bool) -> FedChild {
        let (outlet, down) = mpsc::channel(16);
        let mut slot = self.feeder.admit(wish(&Site::new(0)), outlet).unwrap();
        slot.must_be_chosen = must_be_chosen;

        // Only a server can make the stream that a slot reads.
        let (server, address) = ScriptedParent::start().await;
        server.keeps_feeding.store(true, Ordering::Relaxed);
        let (up, messages) = mpsc::channel(16);
        up.try_send(Up::default()).unwrap();
        let links = Links::to_nodes(Dialer::default());
        let mut client = links.connect(&address).await.unwrap();
        let call = client.follow(ReceiverStream::new(messages)).await.unwrap();
        tokio::spawn(slot.feed(server.from_children.lock().remove(0)));

        let mut child = FedChild {
            up,
            down,
            _call: call.into_inner(),
        };
        child.send(up::Kind::Report(Report {
            entries,
            ..Report::default()
        }));
        assert!(matches!(child.next().await, Ok(down::Kind::Welcome(_))));
        assert!(matches!(child.next().await, Ok(down::Kind::Beacon(_))));
        child
    }
}

struct FedChild {
    up: mpsc::Sender<Up>,
    down: mpsc::Receiver<Result<Down, Status>>,
    _call: Streaming<Down>,
}

impl FedChild {
    fn send(&self, kind: up::Kind) {
        self.up.try_send(Up { kind: Some(kind) }).unwrap();
    }

    async fn next(&mut self) -> Result<down::Kind, Status> {
        Ok(self.down.recv().await.unwrap()?.kind.unwrap())
    }

    /// The indexes in the next message, which must have frames.
    async fn next_frames(&mut self) -> Vec<u64> {
        let message = self.next().await;
        let Ok(down::Kind::Frames(message)) = message else {
            panic!("{message:?}");
        };
        let index = |raw| frame_from_wire(raw).unwrap().log_id().index.0;
        message.frames.into_iter().map(index).collect()
    }
}

fn wish(child: &Site) -> FeedRequest {
    FeedRequest {
        history: Some(history::of(&child.engine)),
        name: "child".to_owned(),
        ..FeedRequest::default()
    }
}

fn mark(index: u64) -> Mark {
    Mark {
        index,
        ..Mark::default()
    }
}

#[tokio::test]
async fn a_child_gets_each_frame_after_its_own_once_the_parent_has_applied_it() {
    let site = Site::applying(&Site::new(6), 3);
    let parent = Parent::new(&site);
    let mut child = parent.feed(1, false).await;
    assert_eq!(child.next_frames().await, [1, 2]);
    for index in 3..5 {
        let frame = site.frame(index);
        site.engine.apply(&frame).unwrap();
        parent.applied.send_replace(Some(frame.log_id()));
        assert_eq!(child.next_frames().await, [index]);
    }
}

#[tokio::test]
async fn each_answer_comes_from_a_round_that_has_begun_after_its_question() {
    let site = Site::new(1);
    let mut parent = Parent::new(&site);
    let mut child = parent.feed(1, false).await;
    child.send(up::Kind::Question(1));
    let first_round = parent.rounds.recv().await.unwrap();

    // The report shows when the parent has read the question before it.
    child.send(up::Kind::Question(2));
    child.send(up::Kind::Report(Report {
        replicas: 1,
        ..Report::default()
    }));
    while parent.feeder.below().replicas == 0 {
        tokio::task::yield_now().await;
    }
    let answer = |question, mark| down::Kind::Confirmation(Confirmation { question, mark });
    first_round.send(mark(1)).unwrap();
    assert_eq!(child.next().await.unwrap(), answer(1, Some(mark(1))));

    // The second round fails, and the mark of the first must not take its place.
    tokio::select! {
        round = parent.rounds.recv() => drop(round),
        early = child.next() => panic!("{early:?}"),
    }
    assert_eq!(child.next().await.unwrap(), answer(2, None));
}

#[tokio::test]
async fn a_beacon_measures_its_mark_from_the_arrival_of_the_report_that_it_names() {
    let site = Site::new(1);
    let parent = Parent::new(&site);
    let mut child = parent.feed(1, false).await;
    for (sent_micros, age_seconds) in [(7, 0), (8, 20)] {
        let before = Instant::now();
        parent.feeder.children()[0].note_report(Report {
            sent_micros,
            ..Report::default()
        });
        let after = Instant::now();
        let current_at = Instant::now() - Duration::from_secs(age_seconds);
        let fresh = Some((mark(sent_micros), current_at));
        let outlook = &parent.feeder.outlook;
        outlook.send_modify(|outlook| outlook.fresh = fresh);

        let Ok(down::Kind::Beacon(beacon)) = child.next().await else {
            panic!("each new outlook sends a beacon");
        };
        assert_eq!(beacon.mark, Some(mark(sent_micros)));
        assert_eq!(beacon.sent_micros, sent_micros);
        let possible = offset_micros(after, current_at)..=offset_micros(before, current_at);
        assert!(possible.contains(&beacon.offset_micros), "{beacon:?}");
    }
}

#[test]
fn an_offset_is_a_lower_bound_also_if_both_clocks_are_slewed_by_a_twelfth() {
    let earlier = Instant::now();
    for nanos in [0, 1, 999, 1_001, 1_000_000, 500_000_000, 60_000_000_000] {
        let later = earlier + Duration::from_nanos(nanos);
        let measured = nanos as i64;
        let forward = offset_micros(earlier, later) * 1000;
        assert!(forward * 13 <= measured * 11, "{nanos} ns");
        assert!(forward >= measured / 2 - 2000, "{nanos} ns");
        let backward = offset_micros(later, earlier) * 1000;
        assert!(backward * 11 <= -measured * 13, "{nanos} ns");
        assert!(backward >= -measured * 2 - 2000, "{nanos} ns");
    }
}

#[tokio::test]
async fn a_running_stream_sends_nothing_after_the_child_has_lost_its_right() {
    for reason in ["revoked", "revoked in default", "not chosen"] {
        for has_frames in [true, false] {
            let (site, default) = (Site::new(1), Site::new(1));
            site.write(format::NEWEST_MARKER);
            let parent = Parent::new(&site);
            let default_engine = &parent.feeder.default_engine;
            default_engine.get_or_init(|| default.engine.clone());
            let mut child = parent.feed(1, true).await;
            assert_eq!(child.next_frames().await, [1]);

            match reason {
                "revoked" => site.put(registry::TREE, "revoked/child", b""),
                "revoked in default" => default.put(registry::TREE, "revoked/child", b""),
                _ => site.put("$auth", "policy", b"\x08\x01"),
            }
            if has_frames {
                site.write("t");
                parent.applied.send_replace(site.engine.applied().log_id);
            } else {
                parent.feeder.outlook.send_modify(|_| {});
            }
            let status = child.next().await.unwrap_err();
            assert_eq!(status.code(), Code::PermissionDenied, "{reason}");
        }
    }
}

#[test]
fn a_parent_takes_no_child_that_knows_a_later_era_than_it_has_applied() {
    let promoted = Site::promoted(1);
    let child = Site::behind(&promoted, 1);
    for (applied, era, is_admitted) in [(1, 0, true), (1, 1, false), (2, 1, true), (2, 2, false)] {
        let parent = Parent::new(&Site::applying(&promoted, applied));
        let request = FeedRequest {
            era,
            ..wish(&child)
        };
        let admitted = parent.feeder.admit(request, mpsc::channel(1).0);
        let reason = admitted.err().map(|refusal| refusal.reason());
        assert_eq!(reason, (!is_admitted).then_some(Reason::NotNow));
    }
}

#[test]
fn only_a_member_feeds_a_stand_by() {
    let site = Site::new(1);
    let parent = Parent::new(&site);
    for (limits, is_admitted) in [(MEMBER, true), (SlotLimits::Replica { branches: 8 }, false)] {
        let outlook = &parent.feeder.outlook;
        outlook.send_modify(|outlook| outlook.slot_limits = limits);
        let request = FeedRequest {
            is_standby: true,
            ..wish(&site)
        };
        let admitted = parent.feeder.admit(request, mpsc::channel(1).0);
        assert_eq!(admitted.is_ok(), is_admitted);
    }
}
