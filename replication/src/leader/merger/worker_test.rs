//! How the worker begins a term.

use calamus_disk::ids::Term;

use super::session_rig_test::SessionRig;
use super::worker::term_before;
use crate::test_requests::{put, txn, until};
use crate::tests::engines;

/// A wrong term would let the leader trust idle times that an older release has not kept.
#[test]
fn the_previous_term_is_that_of_the_entry_before_the_leaders_first() {
    let root = tempfile::tempdir().unwrap();
    let engine = engines::engine(root.path(), "n1");
    assert_eq!(term_before(&engine, Term(1)), None);

    let terms = [1, 2, 2, 2, 3, 5, 5, 6, 9, 9, 9, 9];
    let frames = engines::blank_frames(&terms);
    engines::append(&engine, frames.clone());
    for (place, frame) in frames.iter().enumerate() {
        engine.apply(frame).unwrap();
        let term = terms[place];
        let previous = terms[..place].iter().copied().rfind(|other| *other < term);
        assert_eq!(term_before(&engine, Term(term)), previous.map(Term));
        assert_eq!(term_before(&engine, Term(term + 2)), Some(Term(term)));
    }
}

#[tokio::test]
async fn a_write_that_is_admitted_before_the_worker_hears_of_its_term_commits() {
    let rig = SessionRig::new().await;
    rig.doubt().await;

    rig.consensus.confirm_unannounced();
    let write = rig.client(txn(vec![put("t", "early", "v")]), None);
    until(|| write.is_finished() || rig.merger.stats().queued == 1).await;
    rig.consensus.confirm();

    let answer = rig.consensus.pump(write).await.unwrap();
    answer.expect("the node led when it admitted the write");
}
