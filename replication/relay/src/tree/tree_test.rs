use std::time::Duration;

use calamus_proto::relay::v1::gossip_request::Kind;

use super::{Action, Applicant, ChildKind, MAX_DEPTH, Overlay, Parents, SlotLimits, Standing};

fn at(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn standing(path: &str, entries: u64) -> Standing {
    Standing {
        path: path.split(' ').map(Into::into).collect(),
        is_rooted: true,
        entries,
    }
}

fn asked(overlay: &mut Overlay) -> Vec<String> {
    let address_of = |action| match action {
        Action::Ask { address, .. } => Some(address.to_string()),
        _ => None,
    };
    overlay
        .take_actions()
        .into_iter()
        .filter_map(address_of)
        .collect()
}

/// The replica `me`, below `parent`, below `member`.
fn attached() -> Overlay {
    let mut overlay = Overlay::new("me".into(), Parents::ByGossip, vec!["member".into()], 1);
    overlay.tick(at(0));
    overlay.refused(&"member".into(), vec!["parent".into()], false, at(0));
    assert_eq!(asked(&mut overlay), ["member", "parent"]);
    assert!(overlay.welcomed(
        "parent".into(),
        standing("member parent", 5),
        Vec::new(),
        at(0)
    ));
    overlay
}

#[test]
fn a_silent_parent_is_left_unless_it_has_announced_a_large_frame() {
    let mut overlay = attached();
    overlay.hear_parent(at(0), at(1000));
    overlay.tick(at(2400));
    assert!(overlay.parent().is_some());
    overlay.tick(at(2500));
    assert!(overlay.parent().is_none());
    overlay.tick(at(2600));
    assert_eq!(asked(&mut overlay), ["member"]);
}

#[test]
fn a_cycle_and_a_path_that_is_too_long_are_broken() {
    for path in ["other me parent", "m 1 2 3 4 5 6 7 8 9 10 11 parent"] {
        let mut overlay = attached();
        overlay.hear_beacon(standing(path, 5), at(1));
        assert_eq!(overlay.take_actions(), [Action::LeaveParent]);
    }
}

#[test]
fn only_a_neighbour_that_stays_ahead_is_asked() {
    for (entries_of_parent, expected) in [(8, vec!["other"]), (9, vec![])] {
        let mut overlay = attached();
        overlay.hear_gossip(standing("member other", 9), Kind::Accept.into(), at(0));
        overlay.hear_beacon(standing("member parent", 5), at(500));
        assert!(asked(&mut overlay).is_empty());
        overlay.hear_beacon(standing("member parent", entries_of_parent), at(1000));
        assert_eq!(asked(&mut overlay), expected);
    }
}

#[test]
fn a_seed_comes_from_a_replica_before_a_member() {
    let mut overlay = Overlay::new("me".into(), Parents::ByReferral, vec!["member".into()], 1);
    overlay.tick(at(0));
    overlay.refused(&"member".into(), vec!["other".into()], true, at(0));
    overlay.refused(&"other".into(), Vec::new(), true, at(0));
    let from = vec!["other".into(), "member".into()];
    assert_eq!(overlay.take_actions().pop(), Some(Action::Seed { from }));
}

#[test]
fn the_source_of_a_copy_is_asked_first() {
    let mut overlay = Overlay::new("me".into(), Parents::ByReferral, vec!["member".into()], 1);
    overlay.tick(at(0));
    overlay.refused(&"member".into(), vec!["other".into()], true, at(0));
    overlay.refused(&"other".into(), Vec::new(), true, at(0));
    assert_eq!(asked(&mut overlay), ["member", "other"]);
    overlay.leave_parent(at(1000));
    overlay.seeded_by("other".into());
    overlay.tick(at(2000));
    assert_eq!(asked(&mut overlay), ["other"]);
}

#[test]
fn all_fixed_sources_are_asked_in_their_order_before_another_copy() {
    let names = ["a", "b", "c", "d", "e"];
    let sources = names.into_iter().map(Into::into).collect();
    let mut overlay = Overlay::new("me".into(), Parents::Fixed, sources, 1);
    overlay.seeded_by("e".into());
    overlay.tick(at(0));
    for name in ["a", "b", "c", "d"] {
        overlay.refused(&name.into(), Vec::new(), true, at(0));
    }
    assert_eq!(asked(&mut overlay), names);
}

#[test]
fn each_kind_of_parent_has_its_slots() {
    let count = |limits: SlotLimits, kind, insists| {
        let applicant = Applicant {
            address: "me".into(),
            place: kind,
            entries: 0,
            insists,
            needs_root: false,
        };
        let admits = |taken: &usize| limits.admit(&standing("it", 0), &applicant, *taken).is_ok();
        (0..1000).take_while(admits).count()
    };
    let leader = SlotLimits::Member {
        spares_itself: true,
    };
    assert_eq!(count(leader, ChildKind::Branch, false), 0);
    assert_eq!(count(leader, ChildKind::Branch, true), 4);
    assert_eq!(count(leader, ChildKind::Standby, false), 16);
    let replica = SlotLimits::Replica { branches: 8 };
    assert_eq!(count(replica, ChildKind::Leaf, false), 64);
    assert_eq!(count(replica, ChildKind::Standby, true), 0);
}

#[test]
fn a_parent_that_lags_or_is_too_deep_takes_no_child() {
    let admit = |depth: usize, entries| {
        let applicant = Applicant {
            address: "me".into(),
            place: ChildKind::Leaf,
            entries,
            insists: true,
            needs_root: false,
        };
        let own = standing(&vec!["it"; depth].join(" "), 5);
        SlotLimits::Replica { branches: 8 }.admit(&own, &applicant, 0)
    };
    assert_eq!(admit(MAX_DEPTH, 1005), Ok(()));
    assert_eq!(admit(MAX_DEPTH, 1006), Err("it lags"));
    let too_deep = admit(MAX_DEPTH + 1, 1005);
    assert_eq!(too_deep, Err("it is too far from the members"));
}
