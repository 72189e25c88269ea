//! The conclusions of node 2, which follows node 1.

use super::followed::{Followed, Voters};
use crate::transport::pulse::{Verdict, WHOLE_QUORUM};
use crate::types::RaftVote;

fn vote() -> RaftVote {
    RaftVote::new_committed(7, 1)
}

fn named(sets: &[[u64; 3]]) -> Voters {
    Voters {
        this: 2,
        sets: sets.iter().map(|set| (*set).into()).collect(),
        names: (1..=4).map(|id| (id, format!("n{id}"))).collect(),
        is_default: false,
    }
}

fn default_database() -> Voters {
    Voters {
        is_default: true,
        ..named(&[[1, 2, 3]])
    }
}

/// The verdict on a leader that hears all nodes but `unheard`.
fn missing(unheard: &[u64]) -> Verdict {
    let reports = (2..=4).map(|id| (format!("n{id}"), unheard.contains(&id)));
    Verdict {
        unheard: reports.collect(),
        default_vote: Some(vote()),
        ..Verdict::default()
    }
}

fn silent() -> Verdict {
    Verdict {
        is_silent: true,
        ..missing(&[])
    }
}

fn judge(followed: &mut Followed, voters: &Voters, verdict: Verdict) {
    followed.judge(vote(), voters, &[("n1".to_owned(), verdict)].into());
}

fn after(voters: &Voters, verdicts: &[Verdict]) -> Followed {
    let mut followed = Followed::default();
    for verdict in verdicts {
        judge(&mut followed, voters, verdict.clone());
    }
    followed
}

fn suspects(voters: &Voters, verdicts: &[Verdict]) -> bool {
    after(voters, verdicts).suspected(false) == Some(vote())
}

#[test]
fn a_node_is_deaf_only_in_the_databases_whose_quorum_it_misses() {
    let verdicts = [missing(&[2, 3])];
    assert!(suspects(&named(&[[1, 2, 3]]), &verdicts));
    assert!(!suspects(&named(&[[1, 2, 4]]), &verdicts));
    assert!(suspects(&named(&[[1, 2, 4], [1, 2, 3]]), &verdicts));
}

#[test]
fn silence_counts_for_a_voter_that_has_had_pulses_and_gets_no_heartbeats() {
    let voters = named(&[[1, 2, 3]]);
    let verdicts = [missing(&[]), silent()];
    assert!(suspects(&voters, &verdicts));
    assert_eq!(after(&voters, &verdicts).suspected(true), None);
    assert!(!suspects(&voters, &[silent()]));
    assert!(!suspects(&named(&[[1, 3, 4]]), &verdicts));
}

#[test]
fn the_pulses_of_an_older_release_count_only_for_the_default_database() {
    let older = |is_silent, is_deaf| Verdict {
        is_silent,
        unheard: [(WHOLE_QUORUM.to_owned(), is_deaf)].into(),
        default_vote: Some(vote()),
        is_older: true,
    };
    assert!(!suspects(&default_database(), &[older(false, false)]));
    for last in [older(true, false), older(false, true)] {
        let verdicts = [older(false, false), last];
        assert!(suspects(&default_database(), &verdicts));
        assert!(!suspects(&named(&[[1, 2, 3]]), &verdicts));
    }
}

/// The question to the leader finds one that has resigned.
#[test]
fn the_pulses_of_a_node_count_alike_for_all_its_databases() {
    let resigned = Verdict {
        default_vote: None,
        ..missing(&[])
    };
    for voters in [default_database(), named(&[[1, 2, 3]])] {
        assert!(!suspects(&voters, &[missing(&[]), resigned.clone()]));
        assert!(suspects(&voters, &[resigned.clone(), silent()]));
    }
}

#[test]
fn a_deaf_leader_is_refused_only_while_it_is_given_up_and_deaf() {
    let voters = default_database();
    let mut followed = after(&voters, &[missing(&[2, 3])]);
    assert!(!followed.refuses(&vote()));
    followed.give_up();
    judge(&mut followed, &voters, missing(&[2, 3]));
    assert!(followed.refuses(&vote()));
    assert!(!followed.refuses(&RaftVote::new_committed(8, 1)));
    for verdict in [missing(&[2]), missing(&[2, 3])] {
        judge(&mut followed, &voters, verdict);
        assert!(!followed.refuses(&vote()));
    }
}
