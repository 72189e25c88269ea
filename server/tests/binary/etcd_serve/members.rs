//! etcd's calls that change the members.

use calamus_etcd::Refusal;
use calamus_harness::Wait;
use calamus_proto::etcd::etcdserverpb::cluster_client::ClusterClient;
use calamus_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest,
};
use rustix::process::Signal;
use tonic::Status;
use tonic::transport::Channel;

use super::{Bed, Identity, initial_cluster, members_when, voters};
use crate::common::{free_address, wait_for};

pub const EXISTING: &str = "--initial-cluster-state=existing";

/// Repeats the addition while the voters have not been connected for long enough, as kubeadm does.
pub async fn add(channel: Channel, url: &str, is_learner: bool) -> Result<Member, Status> {
    let wait = Wait::until("the cluster is healthy");
    loop {
        match add_once(channel.clone(), url, is_learner).await {
            Err(status) if Refusal::UNHEALTHY.is(&status) => wait.pause().await.unwrap(),
            answer => return answer,
        }
    }
}

async fn add_once(channel: Channel, url: &str, is_learner: bool) -> Result<Member, Status> {
    let request = MemberAddRequest {
        peer_ur_ls: vec![url.to_owned()],
        is_learner,
    };
    let answer = ClusterClient::new(channel)
        .member_add(request)
        .await?
        .into_inner();
    let member = answer.member.unwrap();
    assert!(answer.members.contains(&member), "{:?}", answer.members);
    Ok(member)
}

/// Repeats the promotion while the learner lags, as kubeadm does.
pub async fn promote(channel: Channel, id: u64) {
    let mut cluster = ClusterClient::new(channel);
    let wait = Wait::until("the learner is promoted");
    while let Err(status) = cluster.member_promote(MemberPromoteRequest { id }).await {
        assert!(Refusal::LEARNER_BEHIND.is(&status), "{status}");
        wait.pause().await.unwrap();
    }
}

async fn update(through: &Identity, id: u64, url: &str) -> Result<Vec<Member>, Status> {
    let request = MemberUpdateRequest {
        id,
        peer_ur_ls: vec![url.to_owned()],
    };
    Ok(through
        .cluster()
        .member_update(request)
        .await?
        .into_inner()
        .members)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(answer: Result<T, Status>, expected: Refusal) {
    let status = answer.unwrap_err();
    assert!(expected.is(&status), "{status}");
}

#[tokio::test]
#[ignore = "long"]
async fn a_learner_keeps_its_id_and_waits_for_its_promotion() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let _first = bed.start(&a, &[]);
    a.put("k").await;
    let added = add(a.channel(), &b.peer_url(), true).await.unwrap();
    let id = added.id;
    assert_eq!(
        added,
        Member {
            id,
            peer_ur_ls: vec![b.peer_url()],
            is_learner: true,
            ..Member::default()
        }
    );
    assert_refused(
        a.cluster()
            .member_promote(MemberPromoteRequest { id })
            .await,
        Refusal::LEARNER_BEHIND,
    );

    let flags = [&initial_cluster(&[&a, &b]), EXISTING];
    let mut second = bed.start(&b, &flags);
    assert!(b.has("k").await);
    second.stop(Signal::TERM);
    assert_refused(
        a.cluster()
            .member_promote(MemberPromoteRequest { id })
            .await,
        Refusal::LEARNER_BEHIND,
    );
    let _second = bed.start(&b, &flags);

    // A voter that is added later shows that the leader has had its turn to promote, and has
    // remembered no refused call.
    let c = Identity::new("c");
    let voter = add(b.channel(), &c.peer_url(), false).await.unwrap();
    assert!(!voter.is_learner);
    let _third = bed.start(&c, &[&initial_cluster(&[&a, &b, &c]), EXISTING]);
    let votes = |member: &Member| member.id == voter.id && member.name == "c" && !member.is_learner;
    let members = members_when(a.channel(), |members| members.iter().any(votes)).await;
    assert!(
        members
            .iter()
            .any(|member| member.id == id && member.name == "b" && member.is_learner),
        "{members:?}"
    );

    promote(c.channel(), id).await;
    assert!(voters(b.channel(), 3).await.contains(&id));
    assert_refused(
        a.cluster()
            .member_promote(MemberPromoteRequest { id })
            .await,
        Refusal::NOT_A_LEARNER,
    );
}

#[tokio::test]
#[ignore = "long"]
async fn changes_are_refused_with_the_errors_of_etcd() {
    let bed = Bed::new();
    let [a, b, c, d] = ["a", "b", "c", "d"].map(Identity::new);
    let _first = bed.start(&a, &[]);
    let own_id = voters(a.channel(), 1).await[0];
    let remove = async |id| a.cluster().member_remove(MemberRemoveRequest { id }).await;
    for url in [
        "",
        "b:1",
        "http://b",
        "http://b:1/path",
        "unix://b:1",
        "http://user@b:1",
    ] {
        assert_refused(add(a.channel(), url, true).await, Refusal::BAD_MEMBER_URLS);
    }
    assert_refused(
        add(a.channel(), &a.peer_url(), true).await,
        Refusal::PEER_URL_EXISTS,
    );
    assert_refused(remove(own_id).await, Refusal::NOT_ENOUGH_STARTED);
    assert_refused(
        update(&a, 1, &b.peer_url()).await,
        Refusal::MEMBER_NOT_FOUND,
    );

    let url = b.peer_url();
    let (one, other) = tokio::join!(add(a.channel(), &url, false), add(a.channel(), &url, true));
    let (added, refused) = if one.is_ok() {
        (one, other)
    } else {
        (other, one)
    };
    assert_refused(refused, Refusal::PEER_URL_EXISTS);
    remove(added.unwrap().id).await.unwrap();

    let learner = add(a.channel(), &b.peer_url(), true).await.unwrap();
    assert_refused(
        add(a.channel(), &c.peer_url(), true).await,
        Refusal::TOO_MANY_LEARNERS,
    );
    let voter = add(a.channel(), &c.peer_url(), false).await.unwrap();
    a.put("an unstarted voter does not take the quorum").await;
    assert_refused(
        add(a.channel(), &d.peer_url(), false).await,
        Refusal::NOT_ENOUGH_STARTED,
    );
    assert_refused(
        update(&a, learner.id, &c.peer_url()).await,
        Refusal::PEER_URL_EXISTS,
    );
    for id in [learner.id, voter.id] {
        remove(id).await.unwrap();
        assert_refused(remove(id).await, Refusal::MEMBER_NOT_FOUND);
    }

    assert!(
        bed.refusal(&b, &[&initial_cluster(&[&a, &b]), EXISTING])
            .contains("etcdctl member add b")
    );
    assert_eq!(voters(a.channel(), 1).await, [own_id]);
}

#[tokio::test]
#[ignore = "long"]
async fn a_member_moves_by_an_update_before_or_after_its_start() {
    let bed = Bed::new();
    let [a, mut b] = ["a", "b"].map(Identity::new);
    let _first = bed.start(&a, &[]);
    let id = add(a.channel(), &format!("http://{}", free_address()), true)
        .await
        .unwrap()
        .id;
    update(&a, id, &b.peer_url()).await.unwrap();
    let mut second = bed.start(&b, &[&initial_cluster(&[&a, &b]), EXISTING]);

    b.peer = free_address();
    let has_moved = |member: &Member| {
        member.id == id && member.name == "b" && member.peer_ur_ls == [b.peer_url()]
    };
    assert!(
        update(&a, id, &b.peer_url())
            .await
            .unwrap()
            .iter()
            .any(has_moved)
    );
    second.stop(Signal::TERM);
    let _second = bed.start(&b, &[]);
    promote(a.channel(), id).await;
    b.put("k").await;
    members_when(b.channel(), |members| members.iter().any(has_moved)).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_running_member_does_not_undo_its_update() {
    let bed = Bed::new();
    let a = Identity::new("a");
    let mut first = bed.start(&a, &[]);
    let id = voters(a.channel(), 1).await[0];
    let alias = a.peer_url().replace("127.0.0.1", "localhost");
    update(&a, id, &alias).await.unwrap();
    first.wait_for_log("this member's address was changed");
    wait_for("the address is stored", || {
        let meta = std::fs::read(bed.path("a/member/calamus/node.meta")).ok()?;
        memchr::memmem::find(&meta, b"localhost")
    });
    first.stop(Signal::TERM);
    let _first = bed.start(&a, &["--initial-advertise-peer-urls="]);
    a.put("k").await;
    assert_eq!(
        members_when(a.channel(), |_| true).await[0].peer_ur_ls,
        [alias]
    );
}

#[tokio::test]
#[ignore = "long"]
async fn a_wiped_learner_returns_under_a_new_id_and_is_listed_once() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let _first = bed.start(&a, &[]);
    let old_id = add(a.channel(), &b.peer_url(), true).await.unwrap().id;
    let flags = [&initial_cluster(&[&a, &b]), EXISTING];
    drop(bed.start(&b, &flags));
    std::fs::remove_dir_all(bed.path("b")).unwrap();

    let _second = bed.start(&b, &flags);
    let members = members_when(a.channel(), |members| {
        members.iter().all(|member| member.id != old_id)
    })
    .await;
    let learners: Vec<_> = members.iter().filter(|member| member.is_learner).collect();
    assert_eq!((members.len(), learners.len()), (2, 1));
    promote(a.channel(), learners[0].id).await;
}

#[tokio::test]
#[ignore = "long"]
async fn only_the_strict_check_refuses_a_member_while_another_is_down() {
    let bed = Bed::new();
    let [a, b, c, d] = ["a", "b", "c", "d"].map(Identity::new);
    let list = initial_cluster(&[&a, &b, &c]);
    let _strict = bed.spawn(&a, &[&list]);
    let _lenient = bed.spawn(&b, &[&list, "--strict-reconfig-check=false"]);
    let mut third = bed.start(&c, &[&list]);
    voters(a.channel(), 3).await;
    voters(b.channel(), 3).await;
    third.stop(Signal::TERM);

    let url = d.peer_url();
    assert_refused(add_once(a.channel(), &url, false).await, Refusal::UNHEALTHY);
    add_once(b.channel(), &url, false).await.unwrap();
}
