//! The steps of a move, for each state of a small group.

use calamus_disk::ids::{ClusterId, RaftId};
use calamus_engine::replica::NodeIdentity;

use super::*;
use crate::catalog::Founding;
use crate::copies::prepare::list;
use crate::copies::rig_test::Rig;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// What the catalog and the group may say about one node. The copy of today has the raft id
/// `listed`, and a lost one had `listed + 10`.
fn situations(node: &str, listed: u64) -> Vec<(Holder, Vec<Member>)> {
    let member = |raft_id, voter| Member {
        name: node.to_owned(),
        raft_id,
        voter,
        ..Member::default()
    };
    let lost = member(listed + 10, true);
    let memberships = [
        vec![],
        vec![member(listed, false)],
        vec![member(listed, true)],
        vec![lost.clone()],
        vec![lost, member(listed, true)],
    ];
    let mut all = Vec::new();
    for (stage, raft_id) in [
        (Stage::Wanted, listed),
        (Stage::Wanted, 0),
        (Stage::Leaving, listed),
    ] {
        let holder = Holder {
            node: node.to_owned(),
            raft_id,
            stage: stage.into(),
            ..Holder::default()
        };
        all.extend(memberships.clone().map(|members| (holder.clone(), members)));
    }
    all
}

fn check_step(entry: &Entry, members: &[Member]) {
    let votes = |holder: &Holder| {
        let mut voters = members.iter().filter(|member| member.voter);
        voters.any(|member| member.raft_id == holder.raft_id)
    };
    let wanted = entry.wanted().count();
    let all_vote = wanted > 0 && entry.wanted().all(votes);
    let is_wanted = |node: &str| entry.holder(node).unwrap().stage() == Stage::Wanted;
    let step = next_step(entry, members, NODES[0]);
    let is_right = match &step {
        Some(Step::Add(holder)) => is_wanted(&holder.node) && holder.raft_id != 0 && !votes(holder),
        Some(Step::HandOver) => all_vote && !is_wanted(NODES[0]),
        Some(Step::Remove(node)) => all_vote && is_wanted(NODES[0]) && !is_wanted(node),
        Some(Step::Report) => all_vote && members.len() == wanted,
        None => !all_vote || members.len() > wanted,
    };
    assert!(is_right, "{step:?} for {:?} and {members:?}", entry.holders);
}

#[test]
fn no_member_leaves_before_all_wanted_copies_vote_and_only_the_exact_group_is_reported() {
    for first in situations(NODES[0], 1) {
        for second in situations(NODES[1], 2) {
            for third in situations(NODES[2], 3) {
                let mut entry = Entry::default();
                let mut members = Vec::new();
                for (holder, of_node) in [&first, &second, &third] {
                    entry.holders.push(holder.clone());
                    members.extend_from_slice(of_node);
                }
                check_step(&entry, &members);
            }
        }
    }
}

fn held_by_first(state: State, stage: Stage) -> Entry {
    let holder = Holder {
        node: NODES[0].to_owned(),
        raft_id: 1,
        stage: stage.into(),
        ..Holder::default()
    };
    Entry {
        state: state.into(),
        holders: vec![holder],
        ..Entry::default()
    }
}

#[test]
fn a_report_is_void_after_any_change_of_a_holder() {
    let changes: [fn(&mut Holder); 3] = [
        |holder| holder.raft_id = 2,
        |holder| holder.address.push('2'),
        |holder| holder.set_stage(Stage::Leaving),
    ];
    let seen = held_by_first(State::Ready, Stage::Wanted);
    for change in changes {
        let mut before = seen.clone();
        change(&mut before.holders[0]);
        let mut after = before.clone();
        report(&mut after, &seen);
        assert_eq!(after, before);
    }
}

#[test]
fn a_report_ends_a_creation_and_forgets_its_first_user_but_ends_no_rewind() {
    for (is_rewind, state) in [(false, State::Ready), (true, State::Creating)] {
        let mut seen = held_by_first(State::Creating, Stage::Wanted);
        seen.rewind = is_rewind.then(Default::default);
        seen.first_policy = "policy".into();
        let mut entry = seen.clone();
        report(&mut entry, &seen);
        assert_eq!(entry.state(), state);
        assert!(entry.is_settled && entry.first_policy.is_empty());
    }
}

#[test]
fn new_files_are_listed_only_for_a_wanted_holder_of_their_own_live_group_and_unsettle_it() {
    let this = NodeIdentity {
        cluster_id: ClusterId(1),
        raft_id: RaftId(1),
        name: NODES[0].to_owned(),
        listen: "listen".to_owned(),
        advertise: "advertise".to_owned(),
    };
    let ids = |cluster_id: &str, raft_id| Founding {
        cluster_id: cluster_id.to_owned(),
        raft_id,
        ..Founding::default()
    };
    for (state, stage, files, is_listed) in [
        (State::Ready, Stage::Wanted, ids("c", 2), true),
        (State::Creating, Stage::Wanted, ids("c", 2), true),
        (State::Ready, Stage::Wanted, ids("c", 1), false),
        (State::Ready, Stage::Wanted, ids("other", 2), false),
        (State::Ready, Stage::Leaving, ids("c", 2), false),
        (State::Dropping, Stage::Wanted, ids("c", 2), false),
        (State::Dropped, Stage::Wanted, ids("c", 2), false),
    ] {
        let mut entry = held_by_first(state, stage);
        entry.founding = Some(ids("c", 1));
        entry.is_settled = true;
        let mut expected = entry.clone();
        if is_listed {
            expected.holders[0].raft_id = 2;
            expected.holders[0].address.clone_from(&this.advertise);
            expected.is_settled = false;
        }
        list(&mut entry, &this, &files);
        assert_eq!(entry, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_another_has_succeeded_adds_none_of_its_holders() {
    let rig = Rig::start().await;
    let _hold = rig.create().await;
    let open = rig.copy.open().unwrap();
    let mut successor = Entry::clone(&rig.entry());
    successor.holders[0].raft_id ^= 1;
    rig.put(&successor).await;

    let node = &open.database.node;
    let refusal = rig
        .copies
        .advance(node, &successor, true)
        .await
        .unwrap_err();
    assert!(format!("{refusal:?}").contains("no longer lists this copy"));
    assert_eq!(node.members().len(), 1);
    rig.stop().await;
}
