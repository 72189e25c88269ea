//! Which news of a promotion deposes a node, how the news travels, and what is durable before a
//! node answers it or takes a new role.

use std::sync::Arc;
use std::time::Duration;

use calamus_disk::CrashChoice;
use calamus_proto::TERMS_PER_ERA;
use calamus_proto::relay::v1::relay_server::Relay as _;
use calamus_proto::relay::v1::{FenceRequest, FenceResponse};
use calamus_proto::v1::Standby;
use calamus_proto::v1::change_role_request::Change as Wanted;
use calamus_replication::{Node, NodeConfig, NodeError};
use calamus_tls::Dialer;
use futures::FutureExt;
use tokio::time::timeout;
use tonic::{Code, Request};

use super::member_test::lone_member;
use super::promotion_fence::{self, deposing_change};
use super::refusal_test::{LIMITS, standby};
use super::service::Service;
use super::{Relay, ask_before_start};
use crate::history;
use crate::registry::{self, Records};
use crate::rig_test::{ScriptedParent, Site, directory_on};
use crate::role::Change;

/// Only a test that fails waits this long.
const PATIENCE: Duration = Duration::from_secs(30);
const RAFT_ID: u64 = 0xA_0000_0001;

fn news_of(promoted: &Site) -> FenceRequest {
    FenceRequest {
        cluster_id: promoted.engine.identity().cluster_id.to_string(),
        forks: history::forks(&promoted.engine).unwrap(),
        ..FenceRequest::default()
    }
}

/// The change of a member that has missed the promotion with this number, or has followed a rival.
fn deposed(news: &FenceRequest, missed: Option<usize>) -> Option<Change> {
    Some(Change::StandBy {
        sources: news.sources.clone(),
        fork: missed.map(|number| news.forks[number].into()),
        is_planned: false,
    })
}

fn durable_change(site: &Site) -> Option<Change> {
    let disk = site.disk.crash(CrashChoice::LoseAll);
    directory_on(&disk).next_role().unwrap()
}

/// A node of the name "s1" that answers each call with `news`.
async fn other_site(news: Option<FenceRequest>) -> (Arc<ScriptedParent>, String) {
    let (other, address) = ScriptedParent::start().await;
    *other.fence_answer.lock() = FenceResponse {
        name: "s1".to_owned(),
        raft_id: RAFT_ID,
        news,
    };
    (other, address)
}

async fn list(node: &Node, standby: Standby) {
    let record = (registry::standby_key(&standby.name), Some(standby));
    let records = Records::read(node.engine()).unwrap();
    assert!(records.change(node, vec![record]).await.unwrap());
}

#[test]
fn a_member_is_deposed_by_each_promotion_that_outranks_its_own() {
    let first = Site::new(2).promote(20);
    let second = Site::behind(&first, 4).promote(10);
    let earlier = Site::new(2).promote(19);
    let later = Site::new(2).promote(21);
    let old = Site::new(3).vote(1);
    let replaying = Site::new(1).vote(TERMS_PER_ERA);
    let not_applied = Site::applying(&first, 2).vote(TERMS_PER_ERA);
    // The outer option says whether it is deposed.
    let cases = [
        (&old, &old, None),
        (&old, &first, Some(Some(0))),
        (&old, &second, Some(Some(0))),
        (&first, &old, None),
        (&first, &first, None),
        (&first, &second, Some(Some(1))),
        (&first, &earlier, None),
        (&first, &later, Some(None)),
        (&second, &first, None),
        (&second, &second, None),
        (&second, &later, None),
        (&later, &second, Some(None)),
        (&replaying, &first, None),
        (&replaying, &second, Some(Some(1))),
        (&not_applied, &first, None),
        (&not_applied, &second, Some(Some(1))),
    ];
    for (number, (member, caller, verdict)) in cases.into_iter().enumerate() {
        let news = news_of(caller);
        let expected = verdict.and_then(|missed| deposed(&news, missed));
        let change = deposing_change(&member.engine, &news);
        assert_eq!(change, expected, "case {number}");
    }
}

#[test]
fn of_two_promotions_at_the_same_moment_exactly_one_deposes_the_other() {
    let (one, other) = (Site::promoted(1), Site::promoted(1));
    let one_loses = deposing_change(&one.engine, &news_of(&other)).is_some();
    let other_loses = deposing_change(&other.engine, &news_of(&one)).is_some();
    assert_ne!(one_loses, other_loses);
}

#[tokio::test]
async fn a_member_answers_a_fence_once_it_is_frozen_and_its_new_role_is_durable() {
    let node = lone_member().await;
    let site = Site::new(0);
    let relay = Relay::new(&node, None, site.directory.clone(), LIMITS);
    let service = Service(relay.clone());
    let news = news_of(&Site::promoted(1));
    let question = FenceRequest {
        is_question: true,
        ..news.clone()
    };
    let answer = service.fence(Request::new(question)).await.unwrap();
    assert_eq!(answer.into_inner().news.unwrap().forks, []);
    let foreign = FenceRequest {
        cluster_id: format!("{:032x}", 9),
        ..news.clone()
    };
    let status = service.fence(Request::new(foreign)).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(!node.status().frozen && !relay.is_changing_role().await);

    for _ in 0..2 {
        let answer = service.fence(Request::new(news.clone())).await.unwrap();
        assert_eq!(answer.get_ref().raft_id, node.engine().identity().raft_id.0);
        assert!(node.status().frozen);
        assert_eq!(durable_change(&site), deposed(&news, Some(0)));
        assert!(relay.must_restart().now_or_never().is_some());
    }
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_member_that_cannot_record_its_new_role_stops_but_confirms_no_fence() {
    let node = lone_member().await;
    let site = Site::new(0);
    site.disk.crash_after(0);
    let relay = Relay::new(&node, None, site.directory.clone(), LIMITS);
    let news = news_of(&Site::promoted(1));
    for _ in 0..2 {
        let answer = promotion_fence::answer(&relay, news.clone()).await;
        assert_eq!(answer.unwrap_err().code(), Code::Unavailable);
        assert!(node.status().frozen);
        assert!(relay.must_restart().now_or_never().is_some());
    }
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_member_that_is_taking_another_role_confirms_no_fence() {
    let node = lone_member().await;
    let site = Site::new(0);
    let relay = Relay::new(&node, None, site.directory.clone(), LIMITS);
    let refused = relay.change_role(Wanted::StandBy(true)).await;
    assert!(matches!(refused, Err(NodeError::Refused(_))), "it votes");

    let timeline = node.engine().timeline().0;
    let promotion = Wanted::PromoteFromTimeline(timeline);
    relay.change_role(promotion).await.unwrap();
    let answer = promotion_fence::answer(&relay, news_of(&Site::promoted(1))).await;
    assert_eq!(answer.unwrap_err().code(), Code::Unavailable);
    assert!(matches!(
        durable_change(&site),
        Some(Change::Promote { .. })
    ));
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_stand_by_answers_a_fence_once_its_role_or_its_log_has_the_promotion_durably() {
    let promoted = Site::promoted(1);
    let news = news_of(&promoted);
    let site = Site::behind(&promoted, 1);
    let relay = standby(&site);
    promotion_fence::answer(&relay, news.clone()).await.unwrap();
    assert_eq!(site.after_power_cut().memory().fork, news.forks[0].into());

    let site = Site::behind(&promoted, 1);
    site.follow_lazily(&promoted);
    let relay = standby(&site);
    promotion_fence::answer(&relay, news.clone()).await.unwrap();
    assert_eq!(site.after_power_cut().stored_entries(), 3);

    // The promotion reaches the log while the fence waits for the replica's task.
    let site = Site::behind(&promoted, 1);
    let relay = standby(&site);
    let mut answer = promotion_fence::answer(&relay, news).boxed();
    assert!((&mut answer).now_or_never().is_none());
    site.engine.append_lazily(vec![promoted.frame(1)]).unwrap();
    answer.await.unwrap();
    assert_eq!(site.after_power_cut().stored_entries(), 2);
}

#[tokio::test]
async fn a_stand_by_that_has_followed_a_rival_or_has_stopped_confirms_no_fence() {
    let promoted = Site::new(1).promote(20);
    for ordered_at_micros in [19, 21] {
        let relay = standby(&Site::behind(&promoted, 3));
        let news = news_of(&Site::new(1).promote(ordered_at_micros));
        let status = promotion_fence::answer(&relay, news).await.unwrap_err();
        assert_eq!(status.code(), Code::FailedPrecondition);
    }

    let relay = standby(&Site::new(1));
    relay.follower().unwrap().abort();
    let answer = promotion_fence::answer(&relay, news_of(&promoted)).await;
    assert_eq!(answer.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn a_stand_by_records_a_new_role_only_with_a_usable_copy_that_is_durable() {
    let source = Site::promoted(1);
    let timeline = source.engine.timeline().0;
    for wanted in [Wanted::Join(true), Wanted::PromoteFromTimeline(timeline)] {
        let site = Site::behind(&source, 1);
        site.follow_lazily(&source);
        let relay = standby(&site);
        let follower = relay.follower().unwrap();
        follower.abort();
        let refused = relay.change_role(wanted).await;
        assert!(matches!(refused, Err(NodeError::Refused(_))), "{refused:?}");

        follower.pose_as_current();
        relay.change_role(wanted).await.unwrap();
        assert!(durable_change(&site).is_some());
        assert_eq!(site.after_power_cut().stored_entries(), 3);
    }
}

#[tokio::test]
async fn a_leader_calls_each_node_that_it_must_fence_and_no_other() {
    let node = lone_member().await;
    let (fenced, fenced_address) = other_site(None).await;
    let (old, old_address) = other_site(None).await;
    list(
        &node,
        registry::new_standby(node.engine(), "s0", &fenced_address, 1),
    )
    .await;
    let mut duty = registry::new_standby(node.engine(), "s1", &old_address, RAFT_ID);
    duty.must_be_fenced = true;
    list(&node, duty).await;

    let has_no_duty = || {
        let standbys = registry::standbys(node.engine()).unwrap();
        standbys.iter().all(|standby| !standby.must_be_fenced)
    };
    let mut applied = node.applied();
    tokio::select! {
        never = promotion_fence::tell_old_site(&node) => never,
        ended = timeout(PATIENCE, applied.wait_for(|_| has_no_duty())) => drop(ended.unwrap()),
    }
    let request = old.fence_requests.lock().remove(0);
    assert!(!request.is_question && !request.is_passed_on);
    assert_eq!(request.sources, [node.engine().identity().advertise]);
    assert!(fenced.fence_requests.lock().is_empty());
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_leader_asks_its_stand_by_and_obeys_its_news() {
    let node = lone_member().await;
    let mut news = news_of(&Site::promoted(1));
    let (other, address) = other_site(Some(news.clone())).await;
    list(
        &node,
        registry::new_standby(node.engine(), "s1", &address, RAFT_ID),
    )
    .await;
    let site = Site::new(0);
    let relay = Relay::new(&node, None, site.directory.clone(), LIMITS);
    tokio::select! {
        never = promotion_fence::look_for_promotion(&relay) => never,
        ended = timeout(PATIENCE, relay.must_restart()) => ended.unwrap(),
    }
    news.sources.push(address);
    assert_eq!(durable_change(&site), deposed(&news, Some(0)));
    assert!(node.status().frozen);
    assert!(other.fence_requests.lock()[0].is_question);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn the_winner_of_two_promotions_calls_the_loser_back() {
    let site = Site::new(1).promote(21);
    let node = Node::start(site.engine.clone(), NodeConfig::default());
    let node = node.await.unwrap();
    let relay = Relay::new(&node, None, site.directory.clone(), LIMITS);
    let (loser, address) = other_site(None).await;
    let mut news = news_of(&Site::new(1).promote(20));
    news.sources.push(address);
    // A call back that takes longer than a beat is given up, and the loser then calls again.
    for _ in 0..60 {
        let answer = promotion_fence::answer(&relay, news.clone()).await;
        assert_eq!(answer.unwrap_err().code(), Code::FailedPrecondition);
        if !loser.fence_requests.lock().is_empty() {
            break;
        }
    }
    let request = loser.fence_requests.lock().remove(0);
    assert_eq!(request.forks, news_of(&site).forks);
    assert!(!request.is_question && !relay.is_changing_role().await);
    node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_starting_member_asks_each_stand_by_in_its_log_whether_applied_or_not() {
    let mut news = news_of(&Site::promoted(1));
    let (_, uninformed) = other_site(Some(news_of(&Site::new(0)))).await;
    let (_, informed) = other_site(Some(news.clone())).await;
    let source = Site::new(1);
    source.list(&registry::new_standby(&source.engine, "s0", &uninformed, 1));
    source.list(&registry::new_standby(
        &source.engine,
        "s1",
        &informed,
        RAFT_ID,
    ));
    news.sources.push(informed);
    let dialer = Dialer::default();
    for applied in 1..=3 {
        let site = Site::applying(&source, applied).vote(1);
        // A start gives up after a second, which a busy machine may take.
        let mut change = None;
        for _ in 0..30 {
            let asked = ask_before_start(&site.engine, &site.directory, &dialer).await;
            change = asked.unwrap();
            if change.is_some() {
                break;
            }
        }
        assert_eq!(change, deposed(&news, Some(0)), "{applied} are applied");
        assert_eq!(durable_change(&site), change);
    }
}

/// A member whose only peer is at `address` and casts no votes, so that it finds no leader.
async fn leaderless_member(address: &str) -> (Site, Arc<Relay>) {
    let site = Site::new(0);
    let own = site.engine.identity();
    let own = (own.raft_id.0, &*own.name, &*own.advertise);
    site.set_members(&[own, (RAFT_ID, "s1", address)]);
    let site = site.vote(1);
    let node = Node::start(site.engine.clone(), NodeConfig::default());
    let relay = Relay::new(&node.await.unwrap(), None, site.directory.clone(), LIMITS);
    (site, relay)
}

#[tokio::test]
async fn a_member_without_a_leader_asks_its_peers_and_obeys_their_news() {
    let mut news = news_of(&Site::promoted(1));
    let (_, address) = other_site(Some(news.clone())).await;
    let (site, relay) = leaderless_member(&address).await;
    tokio::select! {
        never = promotion_fence::look_for_promotion(&relay) => never,
        ended = timeout(PATIENCE, relay.must_restart()) => ended.unwrap(),
    }
    news.sources.push(address);
    assert_eq!(durable_change(&site), deposed(&news, Some(0)));
    relay.node.shutdown(false).await.unwrap();
}

#[tokio::test]
async fn a_deposed_member_passes_a_fence_on_to_its_peers_only_once() {
    let news = news_of(&Site::promoted(1));
    let passed_on = FenceRequest {
        is_passed_on: true,
        ..news.clone()
    };
    let (peer, address) = other_site(None).await;
    let (_, relay) = leaderless_member(&address).await;
    let answer = promotion_fence::answer(&relay, passed_on.clone()).await;
    answer.unwrap();
    assert!(peer.fence_requests.lock().is_empty());

    // A call that takes longer than a beat is given up.
    for _ in 0..60 {
        promotion_fence::answer(&relay, news.clone()).await.unwrap();
        if !peer.fence_requests.lock().is_empty() {
            break;
        }
    }
    assert_eq!(peer.fence_requests.lock().first(), Some(&passed_on));
    relay.node.shutdown(false).await.unwrap();
}
