//! The calls of children and of other sites that a node refuses, and the roles that it does not take.

use std::sync::Arc;

use calamus_engine::txn::format;
use calamus_proto::relay::v1::refusal::Reason;
use calamus_proto::relay::v1::relay_server::Relay as _;
use calamus_proto::relay::v1::{
    FenceRequest, Report, SeedRequest, Up, Wish as FeedRequest, down, up,
};
use calamus_proto::v1::change_role_request::Change as Wanted;
use calamus_replication::layer::Layers;
use calamus_replication::{Node, NodeConfig, NodeError};
use calamus_tls::Dialer;
use futures::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::{Code, Request, Status};

use super::member_test::unjoined_node;
use super::service::Service;
use super::{CertifiedReplica, Relay, SEEDS_AT_ONCE, SeedLimits, promotion_fence};
use crate::follow::Follower;
use crate::links::{Links, SAVED_FOR_METADATA};
use crate::rig_test::{Site, listen, settings};
use crate::role::{Change, Memory};
use crate::tree::SlotLimits;
use crate::{history, registry};

pub(super) const LIMITS: SeedLimits = SeedLimits {
    bytes_per_second: 0,
    hold_bytes: u64::MAX,
};

fn relay_of(site: &Site, follower: Arc<Follower>) -> Arc<Relay> {
    let engine = site.engine.clone();
    let config = NodeConfig::default();
    let node = Node::start_outside(engine, config, Layers::default(), follower.clone());
    let directory = site.directory.clone();
    Relay::new(&node.unwrap(), Some(follower), directory, LIMITS)
}

fn replica(site: &Site, memory: Memory) -> Arc<Relay> {
    relay_of(site, site.follow(memory, settings()))
}

pub(super) fn standby(site: &Site) -> Arc<Relay> {
    let memory = Memory {
        is_standby: true,
        ..Memory::default()
    };
    replica(site, memory)
}

/// A replica that offers slots. It has no task that would change its standing.
fn parent(site: &Site, is_rooted: bool) -> Arc<Relay> {
    parent_with(site, Memory::default(), is_rooted)
}

fn parent_with(site: &Site, memory: Memory, is_rooted: bool) -> Arc<Relay> {
    let follower = site.follow(memory, settings());
    follower.abort();
    follower.feeder.outlook.send_modify(|outlook| {
        outlook.standing.is_rooted = is_rooted;
        outlook.slot_limits = SlotLimits::Replica { branches: 1 };
    });
    relay_of(site, follower)
}

fn wish_of(child: &Site) -> FeedRequest {
    FeedRequest {
        history: Some(history::of(&child.engine)),
        name: "child".to_owned(),
        address: "127.0.0.1:2".to_owned(),
        ..FeedRequest::default()
    }
}

/// Asks for a slot with a replica's certificate, and answers the welcome with `reply`. Returns the
/// error that ends the stream. No frame may come before it.
async fn follow(relay: &Arc<Relay>, wish: FeedRequest, reply: up::Kind) -> Result<!, Status> {
    let certify = |mut request: Request<()>| {
        let certificate = CertifiedReplica("child".into());
        request.extensions_mut().insert(certificate);
        Ok(request)
    };
    let service = InterceptedService::new(relay.server(), certify);
    let (address, connections) = listen().await;
    tokio::spawn(Server::builder().serve_with_incoming(service, connections));

    let links = Links::to_nodes(Dialer::default());
    let mut client = links.connect(&address).await.unwrap();
    let (sender, messages) = mpsc::channel(2);
    let send = |kind| sender.try_send(Up { kind: Some(kind) }).unwrap();
    send(up::Kind::Wish(wish));
    let opened = client.follow(ReceiverStream::new(messages)).await?;
    let mut stream = opened.into_inner();
    loop {
        match stream.message().await?.unwrap().kind {
            Some(down::Kind::Welcome(_)) => send(reply.clone()),
            Some(down::Kind::Beacon(_)) => {}
            other => panic!("{other:?}"),
        }
    }
}

fn news_of_promotion() -> FenceRequest {
    FenceRequest {
        forks: history::forks(&Site::promoted(1).engine).unwrap(),
        ..FenceRequest::default()
    }
}

#[tokio::test]
async fn a_child_that_cannot_be_fed_learns_why_and_keeps_no_slot() {
    let site = Site::seeded(2).await;
    let relay = parent(&site, true);
    let report = up::Kind::Report(Report::default());
    let cases = [
        (
            true,
            report.clone(),
            Code::PermissionDenied,
            "a stand-by needs a node's certificate",
        ),
        (
            false,
            up::Kind::Question(1),
            Code::InvalidArgument,
            "a report must follow the welcome",
        ),
        (
            false,
            report,
            Code::OutOfRange,
            "it has purged this replica's next frame",
        ),
    ];
    for (is_standby, reply, code, why) in cases {
        let wish = FeedRequest {
            is_standby,
            ..wish_of(&site)
        };
        let Err(status) = follow(&relay, wish, reply).await;
        assert_eq!((status.code(), status.message()), (code, why));
        assert_eq!(relay.figures().children, 0);
    }
}

#[tokio::test]
async fn a_replica_that_is_cut_off_draws_no_child_to_its_promotion() {
    let promoted = Site::promoted(1);
    let child = Site::new(2);
    for (is_rooted, reason) in [(false, Reason::NotNow), (true, Reason::Superseded)] {
        let (outlet, _) = mpsc::channel(1);
        let admitted = parent(&promoted, is_rooted)
            .feeder
            .admit(wish_of(&child), outlet);
        let refusal = admitted.map(drop).unwrap_err();
        assert_eq!(refusal.reason(), reason);
        assert_eq!(refusal.fork.is_some(), is_rooted);
    }
}

#[test]
fn a_node_that_has_missed_a_promotion_does_not_call_its_replicas_foreign() {
    let child = history::of(&Site::promoted(1).engine);
    let refusal = history::compare(&Site::new(5).engine, &child).unwrap_err();
    assert_eq!(refusal.reason(), Reason::NotNow);
    assert_eq!(refusal.why, "it has not heard of the last promotion");
}

#[tokio::test]
async fn no_copy_comes_from_the_past_or_beyond_the_limit_of_streams() {
    let site = Site::new(2);
    let empty = history::of(&Site::new(0).engine);
    let seed = async |relay: &Arc<Relay>, era| {
        let request = Request::new(SeedRequest {
            history: Some(empty.clone()),
            name: "child".to_owned(),
            resume: None,
            era,
        });
        Service(relay.clone()).seed(request).await
    };
    let relay = parent(&site, true);
    let delayed = Memory {
        delay_seconds: 60,
        ..Memory::default()
    };
    for (source, era) in [(&replica(&Site::new(2), delayed), 0), (&relay, 1)] {
        let status = seed(source, era).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "it feeds no replicas now");
    }

    let mut unread = Vec::new();
    for _ in 0..SEEDS_AT_ONCE {
        unread.push(seed(&relay, 0).await.unwrap().into_inner());
    }
    let status = seed(&relay, 0).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    while let Some(chunk) = unread[0].next().await {
        chunk.unwrap();
    }
    seed(&relay, 0).await.unwrap();
}

#[tokio::test]
async fn a_refused_role_is_not_recorded() {
    let timeline = Site::new(1).engine.timeline().0;
    let cases = [
        (false, Wanted::Join(true), "without --standby"),
        (true, Wanted::Join(true), "lags"),
        (
            true,
            Wanted::PromoteFromTimeline(timeline + 1),
            "another timeline by now",
        ),
        (
            true,
            Wanted::PromoteFromTimeline(timeline),
            "no usable copy",
        ),
    ];
    for (is_standby, wanted, reason) in cases {
        let site = Site::new(1);
        let memory = Memory {
            is_standby,
            ..Memory::default()
        };
        let relay = replica(&site, memory);
        let changed = relay.change_role(wanted).await;
        let end = format!("{reason}; nothing was changed");
        assert!(
            matches!(&changed, Err(NodeError::Refused(why)) if why.ends_with(&end)),
            "{changed:?}"
        );
        assert_eq!(site.directory.next_role().unwrap(), None);
        assert!(relay.must_restart().now_or_never().is_none());
    }
}

/// It may return as a member of the old site, so the fence must be repeated.
#[tokio::test]
async fn a_stand_by_that_is_changing_its_role_confirms_no_fence() {
    let site = Site::new(1);
    let relay = standby(&site);
    let news = news_of_promotion();
    promotion_fence::answer(&relay, news.clone()).await.unwrap();

    relay.record(Change::Join).await.unwrap();
    let status = promotion_fence::answer(&relay, news).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.message(), "this node is restarting in another role");
}

/// It may be about to join the promoted cluster.
#[tokio::test]
async fn a_fence_does_not_depose_a_node_that_has_not_joined() {
    let node = unjoined_node().await;
    let relay = Relay::new(&node, None, Site::new(0).directory, LIMITS);
    let answer = promotion_fence::answer(&relay, news_of_promotion()).await;
    let status = answer.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.message(), "this node has not joined yet");
    assert!(!relay.is_changing_role().await);
    node.shutdown(false).await.unwrap();
}

/// A request of `child` for a copy, with the certificate of the replica "child".
fn certified_seed_request(child: &Site) -> Request<SeedRequest> {
    let mut request = Request::new(SeedRequest {
        history: Some(history::of(&child.engine)),
        name: "another".to_owned(),
        resume: None,
        era: 0,
    });
    let certificate = CertifiedReplica("child".into());
    request.extensions_mut().insert(certificate);
    request
}

#[tokio::test]
async fn a_copy_crosses_a_promotion_only_if_the_replica_has_saved_for_that_one() {
    let promoted = Site::promoted(1);
    let timeline = promoted.engine.timeline().0;
    let service = Service(parent(&promoted, true));
    for saved_for in [0, timeline ^ 1, timeline] {
        let mut request = certified_seed_request(&Site::new(2));
        request.get_mut().era = 1;
        let metadata = request.metadata_mut();
        metadata.insert(SAVED_FOR_METADATA, saved_for.into());
        assert_eq!(service.seed(request).await.is_ok(), saved_for == timeline);
    }
}

#[tokio::test]
async fn no_copy_comes_from_a_node_that_has_only_stored_the_promotion() {
    let service = Service(parent(&Site::applying(&Site::promoted(1), 1), true));
    let mut request = certified_seed_request(&Site::new(0));
    request.get_mut().era = 1;
    let status = service.seed(request).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
}

/// The writes by which the replica "child" loses its right to a named database.
const LOSSES_OF_RIGHT: [(&str, &str, &[u8]); 2] = [
    (registry::TREE, "revoked/child", b""),
    ("$auth", "policy", b"\x08\x01"),
];

/// A [`parent`] that follows a named database of version 5.
fn named_parent() -> (Site, Arc<Relay>) {
    let site = Site::new(1);
    site.write(format::NEWEST_MARKER);
    let memory = Memory {
        catalog_id: Some("7".to_owned()),
        ..Memory::default()
    };
    let relay = parent_with(&site, memory, true);
    (site, relay)
}

#[tokio::test]
async fn a_copy_ends_when_the_name_in_the_certificate_loses_its_right() {
    let child = Site::new(0);
    for (tree, key, value) in LOSSES_OF_RIGHT {
        let (site, relay) = named_parent();
        let service = Service(relay);
        let opened = service.seed(certified_seed_request(&child)).await;
        site.put(tree, key, value);
        let first = opened.unwrap().into_inner().next().await.unwrap();
        assert_eq!(first.unwrap_err().code(), Code::PermissionDenied, "{key}");

        let again = service.seed(certified_seed_request(&child)).await;
        assert_eq!(again.unwrap_err().code(), Code::PermissionDenied, "{key}");
    }
}

#[tokio::test]
async fn a_feed_ends_when_the_name_in_the_certificate_loses_its_right() {
    for (tree, key, value) in LOSSES_OF_RIGHT {
        let (site, relay) = named_parent();
        let wish = FeedRequest {
            name: "another".to_owned(),
            ..wish_of(&site)
        };
        let report = up::Kind::Report(Report {
            entries: site.stored_entries(),
            ..Report::default()
        });
        let mut feed = follow(&relay, wish, report).boxed_local();
        while relay.figures().children == 0 {
            assert!((&mut feed).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        site.put(tree, key, value);
        relay.feeder.outlook.send_modify(|_| {});
        let Err(status) = feed.await;
        assert_eq!(status.code(), Code::PermissionDenied, "{key}");
    }
}
