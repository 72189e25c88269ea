//! Members that start with the same `--initial-cluster`.

use rustix::process::Signal;

use super::{Bed, Identity, initial_cluster, members_when, ready, voters};

const WAITS: &str = "waiting for a majority";

#[tokio::test]
#[ignore = "long"]
async fn members_that_start_at_once_found_one_cluster_and_keep_it() {
    let bed = Bed::new();
    let identities = ["a", "b", "c"].map(Identity::new);
    let list = initial_cluster(&identities.each_ref());
    let start_all = || {
        let mut processes = identities
            .each_ref()
            .map(|identity| bed.spawn(identity, &[&list]));
        processes.iter_mut().for_each(ready);
        processes
    };
    let processes = start_all();
    let ids = voters(identities[0].channel(), 3).await;
    identities[0].put("k").await;
    drop(processes);

    let _processes = start_all();
    for identity in &identities {
        assert_eq!(voters(identity.channel(), 3).await, ids);
        assert!(identity.has("k").await);
    }
}

#[tokio::test]
#[ignore = "long"]
async fn any_majority_serves_and_a_late_member_takes_its_place() {
    let bed = Bed::new();
    let [a, b, c] = ["a", "b", "c"].map(Identity::new);
    let list = initial_cluster(&[&a, &b, &c]);
    // Each of the two proposes while the other is down, so one must give way.
    let mut alone = bed.spawn(&c, &[&list]);
    alone.wait_for_log(WAITS);
    alone.end(Signal::KILL);
    let mut second = bed.spawn(&b, &[&list, "--snapshot-count=1"]);
    second.wait_for_log(WAITS);
    let third = bed.start(&c, &[&list]);
    assert!(third.read_log().contains("starts over"));
    let name = std::fs::read_to_string(format!("/proc/{}/comm", third.id()));
    assert_eq!(name.unwrap(), "etcd\n");
    ready(&mut second);
    b.put("k").await;

    let before = members_when(b.channel(), |members| members.len() == 3).await;
    let unstarted = before
        .iter()
        .find(|member| member.name.is_empty())
        .expect("a is listed");
    assert_eq!(
        (&unstarted.peer_ur_ls[..], unstarted.is_learner),
        (&[a.peer_url()][..], false)
    );
    let _first = bed.start(&a, &[&list]);
    assert_eq!(
        voters(a.channel(), 3).await,
        before.iter().map(|member| member.id).collect::<Vec<_>>()
    );
    drop(second);
    assert!(a.has("k").await, "the late member counts for the quorum");
}

#[tokio::test]
#[ignore = "long"]
async fn a_wiped_member_founds_no_second_cluster() {
    let bed = Bed::new();
    let identities = ["a", "b", "c"].map(Identity::new);
    let list = initial_cluster(&identities.each_ref());
    let mut processes = identities
        .each_ref()
        .map(|identity| bed.spawn(identity, &[&list]));
    processes.iter_mut().for_each(ready);
    let [a, b, c] = &identities;
    voters(a.channel(), 3).await;
    a.put("k").await;
    drop(processes);

    std::fs::remove_dir_all(bed.path("a")).unwrap();
    let mut wiped = bed.spawn(a, &[&list]);
    wiped.wait_for_log(WAITS);
    let _others = [b, c].map(|identity| bed.spawn(identity, &[&list]));
    ready(&mut wiped);
    assert!(a.has("k").await);
    voters(a.channel(), 3).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_member_with_another_token_stays_out() {
    let bed = Bed::new();
    let [a, b, c] = ["a", "b", "c"].map(Identity::new);
    let list = initial_cluster(&[&a, &b, &c]);
    let mut stranger = bed.spawn(&a, &[&list, "--initial-cluster-token=other"]);
    stranger.wait_for_log(WAITS);
    let second = bed.spawn(&b, &[&list]);
    second.wait_for_log("a has another --initial-cluster or --initial-cluster-token");
    let _third = bed.start(&c, &[&list]);
    assert!(!stranger.wait().success());
    assert!(
        stranger
            .read_log()
            .contains("does not found a second cluster")
    );

    let _corrected = bed.start(&a, &[&list]);
    voters(a.channel(), 3).await;
}

#[tokio::test]
#[ignore = "long"]
async fn a_new_token_rebuilds_a_cluster_in_place() {
    let bed = Bed::new();
    let identities = ["a", "b"].map(Identity::new);
    let all @ [a, b] = identities.each_ref();
    let list = initial_cluster(&all);
    let mut old = all.map(|identity| bed.spawn(identity, &[&list]));
    old.iter_mut().for_each(ready);
    a.put("k").await;

    let rebuild = |identity: &Identity, process| {
        drop(process);
        std::fs::remove_dir_all(bed.path(identity.name)).unwrap();
        bed.spawn(identity, &[&list, "--initial-cluster-token=new"])
    };
    let [old_a, old_b] = old;
    let mut first = rebuild(a, old_a);
    first.wait_for_log("b belongs to another cluster");
    let _second = rebuild(b, old_b);
    ready(&mut first);
    assert!(!a.has("k").await);
}

#[test]
fn a_list_that_does_not_fit_the_member_changes_nothing() {
    let bed = Bed::new();
    let [a, b] = ["a", "b"].map(Identity::new);
    assert!(
        bed.refusal(&a, &[&initial_cluster(&[&b])])
            .contains("no member called a")
    );
    assert!(
        bed.refusal(&a, &[&initial_cluster(&[&Identity::new("a"), &b])])
            .contains("this node advertises")
    );
    assert!(
        bed.refusal(&a, &["--initial-cluster-state=existing"])
            .contains("no other member")
    );
    assert!(!bed.path("a").exists());
}
