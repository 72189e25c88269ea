//! The choice of an heir among three nodes, and when a database counts as stranded or arrived.

use calamus_host::catalog::by_id;
use calamus_proto::v1::{Position, ReplicaStatus};

use super::*;
use crate::test_cluster::names;

const NOW: u64 = 1_000_000_000;

/// The term and the index of a copy's last entry; `None` if the copy cannot continue the database.
type Log = Option<(u64, u64)>;

fn held_by(nodes: &str) -> Entry {
    let holder = |node| Holder {
        node,
        raft_id: 1,
        ..Holder::default()
    };
    Entry {
        state: State::Ready.into(),
        holders: names(nodes).into_iter().map(holder).collect(),
        wanted_copies: 3,
        is_settled: true,
        ..Entry::default()
    }
}

fn orphan(heir: &str) -> Entry {
    let mut entry = held_by("xyz");
    entry.orphan();
    entry.takeover.as_mut().unwrap().heir = heir.to_owned();
    entry
}

/// A promotion of `site`, whose nodes have measured these logs. No other node answers.
fn promotion(site: &[String], logs: [Log; 3]) -> Gathering<'_> {
    let reports = logs.map(|log| {
        let status = log.map(|(term, index)| {
            let mut status = ReplicaStatus::default();
            status.last_log = Some(Position { term, index });
            status
        });
        by_id(vec![CopyReport {
            status,
            is_measured: true,
            ..CopyReport::default()
        }])
    });
    Gathering {
        nodes: site,
        accepts_loss: true,
        can_orphan: true,
        reports: site.iter().cloned().zip(reports).collect(),
        now_micros: NOW,
        inherited: BTreeMap::new(),
    }
}

fn order_in(progress: Progress) -> Takeover {
    let Progress::Needs(entry) = progress else {
        panic!("{progress:?}");
    };
    entry.takeover.unwrap()
}

#[test]
fn the_heir_has_the_newest_log_however_many_databases_it_has_inherited() {
    const LOGS: [Log; 4] = [None, Some((1, 8)), Some((1, 9)), Some((2, 3))];
    let site = names("abc");
    for number in 1..64 {
        let logs = [number % 4, number / 4 % 4, number / 16].map(|digit| LOGS[digit]);
        let mut gathering = promotion(&site, logs);
        for _ in 0..4 {
            let order = order_in(gathering.progress_of(&orphan("")));
            let heir = site.iter().position(|node| *node == order.heir).unwrap();
            assert_eq!(Some(&logs[heir]), logs.iter().max(), "{logs:?}");
            assert_eq!(order.ordered_at_micros, NOW);
        }
    }
}

#[test]
fn no_heir_is_chosen_while_any_node_of_the_site_has_not_measured_its_copy() {
    type Reports = BTreeMap<String, BTreeMap<String, CopyReport>>;
    let spoilers: [fn(&mut Reports, &str); 3] = [
        |reports, node| _ = reports.remove(node),
        |reports, node| reports.get_mut(node).unwrap().clear(),
        |reports, node| {
            let report = reports.get_mut(node).unwrap().get_mut("").unwrap();
            report.is_measured = false;
            report.problem.push_str("the disk fails");
        },
    ];
    let site = names("abc");
    for node in &site {
        for spoil in spoilers {
            let mut gathering = promotion(&site, [Some((1, 9)); 3]);
            spoil(&mut gathering.reports, node);
            let progress = gathering.progress_of(&orphan(""));
            assert!(matches!(progress, Progress::HeldUp(_)), "{progress:?}");
        }
    }
}

#[test]
fn an_order_stays_unless_its_heir_cannot_continue_the_database() {
    let site = names("abc");
    let mut gathering = promotion(&site, [Some((1, 8)), Some((1, 9)), None]);
    let progress = gathering.progress_of(&orphan("a"));
    assert!(matches!(progress, Progress::HeldUp(_)), "{progress:?}");
    for heir in ["c", "z"] {
        assert_eq!(order_in(gathering.progress_of(&orphan(heir))).heir, "b");
    }

    let mut dropped = orphan("");
    dropped.set_state(State::Dropped);
    dropped.takeover = Some(order_in(gathering.progress_of(&dropped)));
    assert_eq!(gathering.progress_of(&dropped), Progress::Arrived);
}

#[test]
fn a_promotion_orphans_no_database_that_may_have_a_quorum() {
    let site = names("abc");
    // The node `w` is outside the site, and answers. A move has the given age.
    for (holders, move_age, is_stranded) in [
        ("abx", None, false),
        ("awx", None, false),
        ("axy", None, true),
        ("abxy", None, true),
        ("abx", Some(ELECTION_MICROS - 1), false),
        ("abx", Some(ELECTION_MICROS), true),
        ("axy", Some(0), true),
        ("abw", Some(ELECTION_MICROS), false),
    ] {
        let mut entry = held_by(holders);
        entry.is_settled = move_age.is_none();
        entry.moved_micros = NOW - move_age.unwrap_or(0);
        let mut gathering = promotion(&site, [None; 3]);
        gathering.reports.insert("w".to_owned(), BTreeMap::new());
        let progress = gathering.progress_of(&entry);
        if !is_stranded {
            assert_eq!(progress, Progress::Waiting, "{holders}, {move_age:?}");
            continue;
        }
        assert_eq!(order_in(progress), Takeover::default());
        gathering.can_orphan = false;
        assert_eq!(gathering.progress_of(&entry), Progress::WithoutCopy);
    }
}

#[test]
fn a_switch_waits_until_the_group_is_complete_and_within_the_site() {
    let site = names("abc");
    let mut gathering = promotion(&site, [None; 3]);
    gathering.accepts_loss = false;
    gathering.reports.insert("w".to_owned(), BTreeMap::new());
    for (holders, last_stage, is_settled, expected) in [
        ("abc", Stage::Wanted, true, Progress::Arrived),
        ("abc", Stage::Wanted, false, Progress::Waiting),
        ("ab", Stage::Wanted, true, Progress::Waiting),
        ("abcx", Stage::Wanted, true, Progress::Waiting),
        ("abcx", Stage::Leaving, true, Progress::Waiting),
        ("abcx", Stage::Removed, true, Progress::Arrived),
        ("abcw", Stage::Removed, true, Progress::Waiting),
    ] {
        let mut entry = held_by(holders);
        entry.holders.last_mut().unwrap().set_stage(last_stage);
        entry.is_settled = is_settled;
        assert_eq!(gathering.progress_of(&entry), expected, "{entry:?}");
    }
}
