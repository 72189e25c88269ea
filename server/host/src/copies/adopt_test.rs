use calamus_disk::ids::{ClusterId, RaftId};

use super::*;
use crate::catalog::State;

const ALL: &[&str] = &["n1", "n2", "n3"];

fn ids(cluster_id: &str) -> Founding {
    Founding {
        cluster_id: cluster_id.into(),
        database_id: "d".into(),
        raft_id: 9,
    }
}

/// Each holder has confirmed each drop.
fn entry(state: State, drops: u64) -> Entry {
    let holder = |node: &&str| Holder {
        node: (*node).to_owned(),
        raft_id: 1,
        confirmed_drops: drops,
        ..Holder::default()
    };
    Entry {
        state: state.into(),
        holders: ALL.iter().map(holder).collect(),
        founding: Some(ids("old")),
        wanted_copies: 3,
        is_settled: true,
        drops,
        ..Entry::default()
    }
}

fn recovered_during(entry: &Entry) -> Candidate {
    let order = Order {
        replaces: ["old".to_owned()].into(),
        database_id: "d".into(),
        occasion: Occasion::in_same_cluster(entry, Timeline(1)),
    };
    Candidate {
        order,
        ids: ids("new"),
        confirmed_drops: 0,
    }
}

fn among(members: &[&str]) -> Situation {
    let this = NodeIdentity {
        cluster_id: ClusterId(5),
        raft_id: RaftId(1),
        name: "n1".into(),
        listen: "a:1".into(),
        advertise: "a:1".into(),
    };
    Situation {
        this,
        timeline: Timeline(1),
        members: members.iter().map(|&name| name.to_owned()).collect(),
    }
}

#[test]
fn only_switched_files_are_adopted_and_only_the_first() {
    let ready = entry(State::Ready, 0);
    let alone = among(&["n1"]);
    let mut copy = recovered_during(&ready);
    let adopted = copy.adopted_by(&ready, &alone).unwrap();
    assert_eq!(adopted.founding, Some(ids("new")));
    copy.adopted_by(&entry(State::Deleting, 1), &alone)
        .unwrap_err();
    copy.ids = ids("rival");
    copy.adopted_by(&adopted, &alone).unwrap_err();
    copy.ids = ids("old");
    copy.adopted_by(&ready, &alone).unwrap_err();
}

#[test]
fn a_member_adopts_only_if_the_other_holders_are_no_quorum() {
    let mut ready = entry(State::Ready, 0);
    let copy = recovered_during(&ready);
    copy.adopted_by(&ready, &among(ALL)).unwrap_err();
    copy.adopted_by(&ready, &among(&["n2"])).unwrap_err();
    copy.adopted_by(&ready, &among(&["n1", "n2"])).unwrap();
    ready.is_settled = false;
    copy.adopted_by(&ready, &among(&["n1", "n2"])).unwrap_err();
}

#[test]
fn only_the_drop_during_which_it_was_recovered_counts() {
    let history = [
        entry(State::Ready, 0),
        entry(State::Dropped, 1),
        entry(State::Ready, 1),
        entry(State::Dropped, 2),
    ];
    for then in &history {
        for now in &history {
            let is_adopted = recovered_during(then).adopted_by(now, &among(ALL)).is_ok();
            assert_eq!(is_adopted, then == now && now.state() == State::Dropped);
        }
    }
}

#[test]
fn a_new_timeline_counts_only_if_the_same_command_has_begun_it() {
    let ready = entry(State::Ready, 0);
    let mut copy = recovered_during(&ready);
    let mut later = among(&["n1"]);
    later.timeline = Timeline(2);
    copy.adopted_by(&ready, &later).unwrap_err();

    let former = Some(later.this.cluster_id.to_string());
    copy.order.occasion = Occasion::NewCluster { former };
    copy.adopted_by(&ready, &later).unwrap_err();
    let mut rejoined = among(ALL);
    rejoined.this.cluster_id = ClusterId(6);
    copy.adopted_by(&ready, &rejoined).unwrap();
}

#[test]
fn a_database_that_a_promotion_has_left_without_copies_waits_for_no_heir() {
    let mut orphan = entry(State::Ready, 0);
    orphan.holders.clear();
    orphan.is_settled = false;
    orphan.takeover.get_or_insert_default();
    let adopted = recovered_during(&orphan).adopted_by(&orphan, &among(ALL));
    assert_eq!(adopted.unwrap().takeover, None);
}

#[test]
fn only_a_pin_to_this_node_alone_stays() {
    for (nodes, stays) in [(0..1, true), (1..2, false), (0..2, false)] {
        let mut pinned = entry(State::Ready, 0);
        pinned.is_pinned = true;
        pinned.wanted_copies = nodes.len() as u32;
        pinned.holders = pinned.holders[nodes].to_vec();
        let adopted = recovered_during(&pinned).adopted_by(&pinned, &among(&["n1"]));
        assert_eq!(adopted.unwrap().is_pinned, stays);
    }
}

#[test]
fn each_other_copy_that_may_run_counts_against_an_adoption() {
    type Amend = fn(&mut Holder);
    // The holder on n2 has missed the drop, so the one on n3 decides.
    let cases: [(Amend, bool); 5] = [
        (|_| (), false),
        (|third| third.confirmed_drops = 2, true),
        (|third| third.raft_id = 0, true),
        (|third| third.set_stage(Stage::Leaving), false),
        (|third| third.set_stage(Stage::Removed), true),
    ];
    for (amend, is_adopted) in cases {
        let mut dropping = entry(State::Dropping, 1);
        dropping.drops = 2;
        amend(&mut dropping.holders[2]);
        let adopted = recovered_during(&dropping).adopted_by(&dropping, &among(ALL));
        assert_eq!(adopted.is_ok(), is_adopted, "{:?}", dropping.holders[2]);
    }
}

#[test]
fn the_adopted_copy_is_the_only_holder_and_no_drop_is_forgotten() {
    let ready = entry(State::Ready, 2);
    for (confirmed_drops, drops) in [(1, 2), (3, 3)] {
        let mut copy = recovered_during(&ready);
        copy.confirmed_drops = confirmed_drops;
        let adopted = copy.adopted_by(&ready, &among(&["n1"])).unwrap();
        let [holder] = &adopted.holders[..] else {
            panic!("{adopted:?}");
        };
        assert_eq!((&*holder.node, holder.raft_id), ("n1", 9));
        assert_eq!((adopted.drops, adopted.is_settled), (drops, false));
    }
}
