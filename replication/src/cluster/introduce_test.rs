//! The evidence of a rollback.

use calamus_disk::RealDisk;
use calamus_disk::ids::{ClusterId, RaftId, Term};
use calamus_engine::replica::Vote;

use super::introduce::{REFUSAL_FILE, stored_refusal};
use crate::promises::forgotten_candidacy;

#[test]
fn a_damaged_refusal_still_counts_and_one_for_other_ids_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let is_refused = |content: &[u8]| {
        std::fs::write(directory.path().join(REFUSAL_FILE), content).unwrap();
        let stored = stored_refusal(&RealDisk::new(), directory.path(), ClusterId(7), RaftId(9));
        stored.unwrap().is_some()
    };
    let file = |cluster: u128, id: u64| format!("{cluster:032x} {id:016x}\nwhy\n").into_bytes();
    let intact = file(7, 9);
    assert!(is_refused(&intact));
    assert!(is_refused(&vec![0; intact.len()]));
    for place in 0..intact.len() {
        assert!(is_refused(&intact[..place]), "{place} bytes are left");
        let mut damaged = intact.clone();
        damaged[place] ^= 1;
        assert!(is_refused(&damaged), "byte {place} is damaged");
    }
    assert!(!is_refused(&file(0xabcd, 9)));
    assert!(!is_refused(&file(7, 0xabcd)));
}

#[test]
fn a_vote_for_a_peer_proves_that_the_peer_has_reached_that_term() {
    let vote = |term, node, committed| Vote {
        term: Term(term),
        node: Some(RaftId(node)),
        committed,
    };
    for committed in [false, true] {
        for (reported, is_rolled_back) in [
            (None, true),
            (Some(vote(4, 2, true)), true),
            (Some(vote(5, 2, false)), false),
            (Some(vote(5, 3, true)), false),
            (Some(vote(6, 3, false)), false),
        ] {
            let own = Some(vote(5, 2, committed));
            let found = forgotten_candidacy(own, RaftId(2), reported);
            assert_eq!(found.is_some(), is_rolled_back, "{reported:?}");
            assert_eq!(forgotten_candidacy(own, RaftId(3), reported), None);
        }
    }
}
