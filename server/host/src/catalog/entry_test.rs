//! What an entry means, for each state and for each set of holders.

use super::recovery::can_adopt;
use super::*;

const STATES: [State; 6] = [
    State::Creating,
    State::Ready,
    State::Dropping,
    State::Dropped,
    State::Deleting,
    State::Failed,
];
const STAGES: [Stage; 3] = [Stage::Wanted, Stage::Leaving, Stage::Removed];

/// Every choice of `count` holders, in no particular order. The node of each is `in` or `out` of the
/// cluster, and it has confirmed the first drop or the second.
fn all_holders(count: usize) -> Vec<Vec<Holder>> {
    let mut kinds = Vec::new();
    for stage in STAGES {
        for (node, raft_id, confirmed_drops) in
            [("in", 1, 1), ("in", 0, 1), ("in", 1, 2), ("out", 1, 1)]
        {
            kinds.push(Holder {
                node: node.to_owned(),
                stage: stage.into(),
                raft_id,
                confirmed_drops,
                ..Holder::default()
            });
        }
    }
    choices(&kinds, count)
}

fn choices(kinds: &[Holder], count: usize) -> Vec<Vec<Holder>> {
    if count == 0 {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for (place, kind) in kinds.iter().enumerate() {
        for mut holders in choices(&kinds[place..], count - 1) {
            holders.push(kind.clone());
            all.push(holders);
        }
    }
    all
}

fn shop(state: State) -> Entry {
    let mut entry = Entry {
        id: "id".to_owned(),
        name: "shop".to_owned(),
        state: state.into(),
        founding: Some(Founding::default()),
        drops: 2,
        delete_at_micros: 1,
        ..Entry::default()
    };
    let routes = entry.etcd.get_or_insert_default();
    routes.ports = vec![1, 2];
    routes.server_names = vec!["a".to_owned(), "b".to_owned()];
    routes.certificates = vec!["c".to_owned(), "d".to_owned()];
    entry
}

#[test]
fn a_drop_is_complete_exactly_when_the_copies_that_may_run_cannot_be_a_quorum() {
    for holders in (0..=5).flat_map(all_holders) {
        let count = |counts: fn(&&Holder) -> bool| holders.iter().filter(counts).count();
        let voters = count(|one| one.stage() == Stage::Wanted);
        let running = count(|one| {
            one.stage() != Stage::Removed && one.node == "in" && one.confirmed_drops == 1
        });
        // During a move, any one copy may be the only voter.
        for (is_settled, may_commit) in [(true, 2 * running > voters), (false, running > 0)] {
            let mut entry = Entry {
                state: State::Dropping.into(),
                holders: holders.clone(),
                is_settled,
                drops: 2,
                reserved: Some(Default::default()),
                ..Entry::default()
            };
            entry.complete_drop(|node| node == "in");
            assert_eq!(entry.state() == State::Dropping, may_commit, "{entry:?}");
            assert_eq!(entry.reserved.is_some(), may_commit, "{entry:?}");
        }
    }
}

#[test]
fn a_majority_is_more_than_half_of_the_copies_that_have_files_and_are_in_the_group() {
    for holders in (0..=4).flat_map(all_holders) {
        let mut lead = 0;
        for holder in &holders {
            if holder.raft_id != 0 && holder.stage() != Stage::Removed {
                lead += if holder.node == "in" { 1 } else { -1 };
            }
        }
        let entry = Entry {
            holders,
            ..Entry::default()
        };
        assert_eq!(
            has_majority(&entry, |node| node == "in"),
            lead > 0,
            "{entry:?}"
        );
    }
}

#[test]
fn a_late_confirmation_or_failure_changes_no_other_state() {
    for state in STATES {
        let mut confirmed = shop(state);
        confirmed.complete_drop(|_| false);
        assert_eq!(confirmed != shop(state), state == State::Dropping);
        let mut failed = shop(state);
        failed.fail("why".to_owned(), 0);
        assert_eq!(failed != shop(state), state == State::Creating);
    }
}

#[test]
fn only_a_listed_copy_in_a_live_group_runs() {
    for state in STATES {
        for holders in all_holders(1) {
            for repaired_drop in 0..=2 {
                let holder = holders[0].clone();
                let entry = Entry {
                    holders: holders.clone(),
                    repaired_drop,
                    ..shop(state)
                };
                let is_live = match state {
                    State::Creating | State::Ready => true,
                    State::Dropped => repaired_drop == 2,
                    _ => false,
                };
                let is_in_group = holder.raft_id != 0 && holder.stage() != Stage::Removed;
                assert_eq!(
                    entry.runs_on(&holder.node),
                    is_live && is_in_group,
                    "{entry:?}"
                );
            }
        }
    }
}

#[test]
fn a_database_has_all_its_claims_until_it_is_dropped_and_adopts_files_until_it_is_deleted() {
    let claims = [
        Claim::Name("shop".to_owned()),
        Claim::ClusterId(String::new()),
        Claim::Port(1),
        Claim::Port(2),
        Claim::ServerName("a".to_owned()),
        Claim::ServerName("b".to_owned()),
        Claim::Certificate("c".to_owned()),
        Claim::Certificate("d".to_owned()),
    ];
    for state in STATES {
        let may_commit = matches!(state, State::Creating | State::Ready | State::Dropping);
        let mut suspended = shop(state);
        suspended.is_suspended = true;
        let mut orphan = shop(state);
        orphan.takeover.get_or_insert_default();
        for entry in [shop(state), suspended, orphan] {
            let catalog = Catalog::from_iter([entry]);
            for claim in &claims {
                assert_eq!(
                    catalog.owner_of(claim).is_some(),
                    may_commit,
                    "{state:?}, {claim}"
                );
            }
        }
        let can_serve = matches!(state, State::Ready | State::Dropping | State::Dropped);
        assert_eq!(can_adopt(&shop(state)), can_serve, "{state:?}");
    }
}

#[test]
fn a_conflict_is_found_also_behind_claims_that_are_free_or_its_own() {
    let mut other = Entry {
        id: "other".to_owned(),
        state: State::Ready.into(),
        ..Entry::default()
    };
    other.etcd.get_or_insert_default().certificates = vec!["d".to_owned()];
    let mut before = shop(State::Ready);
    before.etcd.as_mut().unwrap().certificates.clear();
    let catalog = Catalog::from_iter([before, other]);
    catalog.check_claims(&shop(State::Ready)).unwrap_err();
}

#[test]
fn a_change_that_replaces_one_route_of_several_reserves_the_former_ones() {
    let changes: [fn(&mut Entry); 4] = [
        |entry| entry.name.push('2'),
        |entry| entry.etcd.as_mut().unwrap().ports = vec![1, 3, 4],
        |entry| entry.etcd.as_mut().unwrap().server_names[1].push('2'),
        |entry| entry.etcd.as_mut().unwrap().certificates[1].push('2'),
    ];
    for change in changes {
        let mut before = shop(State::Ready);
        before.incarnation = 4;
        let mut after = before.clone();
        change(&mut after);
        assert!(loses_claim(&before, &after), "{after:?}");
        begin_incarnation(&before, &mut after).unwrap();
        assert_eq!(after.incarnation, 5);
        let reserved = after.reserved.unwrap();
        assert_eq!((reserved.name, reserved.etcd), (before.name, before.etcd));
    }
}

#[test]
fn a_rewind_reserves_the_name_while_it_lasts_and_gets_its_callers_only_while_it_switches() {
    let name = Claim::Name("shop".to_owned());
    for state in [State::Creating, State::Failed, State::Deleting] {
        for is_switching in [false, true] {
            let mut new = shop(state);
            new.rewind.get_or_insert_default().is_switching = is_switching;
            let catalog = Catalog::from_iter([new]);
            let third = Entry {
                id: "third".to_owned(),
                founding: None,
                ..shop(State::Creating)
            };
            let lasts = state == State::Creating;
            assert_eq!(catalog.owner_of(&name), None);
            assert_eq!(catalog.check_claims(&third).is_err(), lasts);
            assert_eq!(catalog.heir_of(&name).is_some(), lasts && is_switching);
        }
    }
}

#[test]
fn a_promotion_takes_all_holders_and_fails_only_a_creation() {
    for state in STATES {
        let mut entry = shop(state);
        entry.holders = all_holders(3).remove(0);
        entry.is_settled = true;
        entry.takeover.get_or_insert_default().heir = "of an earlier promotion".to_owned();
        entry.orphan();
        assert!(entry.holders.is_empty() && !entry.is_settled && entry.was_taken_over);
        assert_eq!(entry.takeover, Some(Takeover::default()));
        if state == State::Creating {
            assert_eq!(entry.state(), State::Failed);
        } else {
            assert_eq!((entry.state(), entry.delete_at_micros), (state, 1));
        }
    }
}
