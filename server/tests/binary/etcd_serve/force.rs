//! `--force-new-cluster` on a directory of Calamus.

use std::process::Command;

use calamus_proto::etcd::etcdserverpb::RangeRequest;
use calamus_proto::etcd::etcdserverpb::kv_client::KvClient;
use rustix::process::Signal;

use super::members::{EXISTING, add, promote};
use super::removal::assert_exits_as_removed;
use super::{Bed, Identity, initial_cluster, members_when, voters};
use crate::common::Process;

pub const FORCE: &str = "--force-new-cluster";

fn copy(bed: &Bed, from: &str, to: &str) {
    let mut copy = Command::new("cp");
    copy.arg("-R").args([bed.path(from), bed.path(to)]);
    assert!(copy.status().unwrap().success());
}

async fn revision(identity: &Identity) -> i64 {
    let request = RangeRequest {
        key: "any".into(),
        ..RangeRequest::default()
    };
    let answer = KvClient::new(identity.channel())
        .range(request)
        .await
        .unwrap();
    answer.into_inner().header.unwrap().revision
}

/// Adds `new` to the cluster of `first` as a learner, and starts it. Returns its id too.
pub async fn start_learner(bed: &Bed, first: &Identity, new: &Identity) -> (Process, u64) {
    let added = add(first.channel(), &new.peer_url(), true).await.unwrap();
    let process = bed.start(new, &[&initial_cluster(&[first, new]), EXISTING]);
    (process, added.id)
}

#[tokio::test]
#[ignore = "long"]
async fn a_survivor_that_lags_repeats_no_revision_and_turns_the_old_member_away() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let first = bed.start(&a, &[]);
    a.put("kept").await;
    let (mut learner, _) = start_learner(&bed, &a, &b).await;
    learner.stop(Signal::TERM);
    a.put("lost").await;
    let seen = revision(&a).await;
    drop(first);

    let mut survivor = bed.start(&b, &[FORCE]);
    let ids = voters(b.channel(), 1).await;
    assert!(b.has("kept").await && !b.has("lost").await);
    let recovered = revision(&b).await;
    assert!(recovered > seen);
    for flags in [&[FORCE][..], &[]] {
        survivor.stop(Signal::TERM);
        survivor = bed.start(&b, flags);
        assert_eq!(voters(b.channel(), 1).await, ids);
        assert_eq!(revision(&b).await, recovered);
    }

    // The old member is a quorum by itself.
    assert_exits_as_removed(bed.spawn(&a, &[]));
    std::fs::remove_dir_all(bed.path("a")).unwrap();
    let (_first, id) = start_learner(&bed, &b, &a).await;
    promote(b.channel(), id).await;
    assert!(a.has("kept").await);
}

#[tokio::test]
#[ignore = "long"]
async fn a_flag_that_is_left_on_drops_the_others_only_after_their_loss() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let mut first = bed.start(&a, &[FORCE]);
    let (second, id) = start_learner(&bed, &a, &b).await;
    promote(a.channel(), id).await;
    let ids = voters(a.channel(), 2).await;

    first.stop(Signal::USR1);
    let mut first = bed.start(&a, &[FORCE]);
    assert_eq!(voters(a.channel(), 2).await, ids);
    first.stop(Signal::USR1);
    drop(second);

    let mut automatic_restart = bed.command(&a, &[FORCE]);
    automatic_restart.env("CALAMUS_STARTED_AGAIN", "1 0");
    let first = bed.run(automatic_restart);
    assert_eq!(voters(a.channel(), 2).await, ids);
    first.wait_for_log("start one survivor with --force-new-cluster");
    assert!(!first.read_log().contains("--join"));
    drop(first);

    let _first = bed.start(&a, &[FORCE]);
    voters(a.channel(), 1).await;
    a.put("k").await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_copy_becomes_a_cluster_under_another_name_and_address() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    let mut original = bed.start(&a, &[]);
    a.put("k").await;
    original.stop(Signal::TERM);
    copy(&bed, "a", "b");

    bed.start(&b, &[FORCE]).stop(Signal::TERM);
    let _copy = bed.start(&b, &[]);
    assert!(b.has("k").await);
    let members = members_when(b.channel(), |members| members.len() == 1).await;
    assert_eq!(members[0].name, "b");
    assert_eq!(members[0].peer_ur_ls, [b.peer_url()]);
}

#[tokio::test]
#[ignore = "long"]
async fn only_the_copy_of_a_single_member_starts_without_the_flag() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    bed.start(&a, &[]).stop(Signal::TERM);
    copy(&bed, "a", "single");
    let mut first = bed.start(&a, &["--name=another-host"]);
    first.wait_for_log("this one stays a");
    let ids = voters(a.channel(), 1).await;
    let (_learner, _) = start_learner(&bed, &a, &b).await;
    a.put("later").await;
    let seen = revision(&a).await;
    first.stop(Signal::USR1);

    copy(&bed, "a", "grown");
    let on = |name| format!("--data-dir={}", bed.path(name).display());
    let log = bed.refusal(&a, &[&on("grown")]);
    assert!(log.contains("CALAMUS_DIRECTORY_WAS_MOVED=true"), "{log}");
    assert!(log.contains(EXISTING) && !log.contains("JOIN"), "{log}");

    let _copy = bed.start(&a, &[&on("single")]);
    assert_ne!(voters(a.channel(), 1).await, ids);
    assert!(revision(&a).await > seen);
    let dismisses_peers = bed.path("single/member/calamus/forced").exists();
    assert!(!dismisses_peers);
}
