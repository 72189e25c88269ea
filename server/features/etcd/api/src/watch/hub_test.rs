//! What the hub reads, and what it puts into mailboxes.

use std::sync::Arc;
use std::time::Instant;

use super::hub::{Candidate, Hub, Read};
use super::mailbox::{MAIL_LIFE, Mail, Mailbox, Round};
use super::subscription::{Subscription, Token};
use crate::Options;
use crate::rig::{Rig, put};
use crate::span::Span;
use crate::store::{Budget, Change, Position};

/// A hub at revision 1, and one stream.
#[derive(Default)]
struct Bed {
    hub: Hub,
    mailbox: Arc<Mailbox>,
}

impl Bed {
    fn try_join(&self, span: Span, from: i64) -> Option<Arc<Subscription>> {
        let subscription = Arc::new(Subscription::new(self.hub.new_watcher(), span));
        let candidate = Candidate {
            subscription: &subscription,
            mailbox: &self.mailbox,
            seen: 1,
            from,
        };
        let has_joined = self.hub.join(candidate, |joined| joined);
        has_joined.then_some(subscription)
    }

    fn join(&self, span: Span) -> Arc<Subscription> {
        self.try_join(span, 2).unwrap()
    }

    fn delete_k(&self, revision: i64) {
        assert!(self.hub.begin_read(Position::start_of(revision), revision));
        self.hub.hand_out(deletion_of_k(revision));
    }

    /// The revisions in each letter of a round.
    fn take(&self, round: Round) -> Vec<(Token, Vec<i64>)> {
        let mut letters = Vec::new();
        while let Some(mail) = self.mailbox.pop(round) {
            let Mail::Changes(token, runs) = mail else {
                panic!("a letter has no changes");
            };
            let changes = runs.iter().flat_map(|run| run.iter());
            letters.push((token, changes.map(|shared| shared.revision()).collect()));
        }
        letters.sort();
        letters
    }

    fn take_all(&self) -> Vec<(Token, Vec<i64>)> {
        self.take(self.mailbox.round())
    }
}

fn deletion_of_k(revision: i64) -> Read {
    let change = Change {
        at: Position::start_of(revision),
        key: "k".into(),
        new: None,
        previous: None,
    };
    Read::Changes {
        changes: vec![change],
        next: Position::start_of(revision + 1),
        is_part: false,
    }
}

fn key(name: &'static str) -> Span {
    Span::key(&name.into())
}

#[test]
fn a_watcher_that_ends_leaves_the_others_of_its_span() {
    let bed = Bed::default();
    let range = Span::new(&"k".into(), &"l".into());
    let spans = [key("k"), range.clone(), key("k"), range];
    let mut watchers: Vec<_> = spans.map(|span| bed.join(span)).into();
    for revision in 2..6 {
        bed.delete_k(revision);
        let expected = watchers.iter().map(|one| (one.token, vec![revision]));
        assert_eq!(bed.take_all(), expected.collect::<Vec<_>>());
        bed.hub.end_watcher(&watchers.remove(0));
    }
    assert_eq!(bed.hub.count(), 0);
}

#[test]
fn watchers_of_one_span_share_their_changes_and_the_encoding() {
    let bed = Bed::default();
    bed.join(key("k"));
    bed.join(key("k"));
    bed.delete_k(2);
    let round = bed.mailbox.round();
    let runs = [(); 2].map(|()| match bed.mailbox.pop(round) {
        Some(Mail::Changes(_, mut runs)) => runs.remove(0),
        _ => panic!("each has a letter with changes"),
    });
    assert!(Arc::ptr_eq(&runs[0], &runs[1]));
    let heads = runs
        .each_ref()
        .map(|run| run[0].segments(false)[0].as_ptr());
    assert_eq!(heads[0], heads[1]);
}

#[test]
fn a_waiting_letter_grows_until_progress_is_settled() {
    let bed = Bed::default();
    let early = bed.join(key("k")).token;
    let late = bed.try_join(key("k"), 3).unwrap().token;
    bed.delete_k(2);
    bed.delete_k(3);
    let (round, revision) = bed.hub.settle(&bed.mailbox);
    bed.delete_k(4);
    bed.delete_k(5);
    assert_eq!(revision, 3);
    assert_eq!(bed.take(round), [(early, vec![2, 3]), (late, vec![3])]);
    assert_eq!(bed.take_all(), [(early, vec![4, 5]), (late, vec![4, 5])]);
}

#[test]
fn no_watcher_joins_for_a_revision_that_is_being_read() {
    let bed = Bed::default();
    bed.join(key("other"));
    assert!(bed.hub.begin_read(Position::start_of(2), 3));
    assert!(bed.try_join(key("k"), 3).is_none());
    assert!(bed.try_join(key("k"), 4).is_some());
}

#[test]
fn a_read_for_watchers_that_have_all_left_is_dropped() {
    let bed = Bed::default();
    let first = bed.join(key("other"));
    assert!(bed.hub.begin_read(Position::start_of(2), 2));
    bed.hub.end_watcher(&first);
    let second = bed.join(key("k"));
    // The read has skipped the change of `k`.
    bed.hub.hand_out(Read::Changes {
        changes: Vec::new(),
        next: Position::start_of(3),
        is_part: false,
    });
    bed.delete_k(2);
    assert_eq!(bed.take_all(), [(second.token, vec![2])]);
}

#[test]
fn a_watcher_whose_mail_is_set_aside_continues_at_its_first_undelivered_revision() {
    let bed = Bed::default();
    let busy = bed.join(key("k")).token;
    bed.join(key("other"));
    bed.delete_k(2);
    assert_eq!(bed.take_all(), [(busy, vec![2])]);
    bed.delete_k(3);
    bed.hub.settle(&bed.mailbox);
    bed.delete_k(4);

    let later = Instant::now() + MAIL_LIFE;
    bed.hub.set_aside_stale(&bed.mailbox, later);
    bed.delete_k(5);
    let round = bed.mailbox.round();
    assert!(matches!(bed.mailbox.pop(round), Some(Mail::Behind(token, 3)) if token == busy));
    assert!(bed.mailbox.pop(round).is_none());
    assert_eq!(bed.hub.behind(), 1);
}

#[test]
fn a_mailbox_that_was_set_aside_is_not_stale_again_at_once() {
    let bed = Bed::default();
    bed.join(key("k"));
    bed.join(key("other"));
    bed.delete_k(2);
    let later = Instant::now() + MAIL_LIFE;
    bed.hub.set_aside_stale(&bed.mailbox, later);

    bed.try_join(key("k"), 3).unwrap();
    bed.delete_k(3);
    assert!(!bed.mailbox.has_stale_changes(later));
    assert!(bed.mailbox.has_stale_changes(later + MAIL_LIFE));
}

#[tokio::test]
async fn a_read_keeps_only_the_changes_that_are_watched() {
    let rig = Rig::start(Options::default(), true).await;
    rig.run(async {
        rig.call(put(&["a", "k", "z"], 600)).await.unwrap();
        let bed = Bed::default();
        bed.join(Span::new(&"j".into(), &"l".into()));
        let snapshot = rig.etcd.applied().unwrap();
        let budget = Budget::unlimited();
        let view = snapshot.view(&budget);
        let read = bed.hub.read(&view, &snapshot.state, Position::start_of(2));
        let Read::Changes { changes, .. } = read.unwrap() else {
            panic!("nothing is compacted");
        };
        let [change] = &changes[..] else {
            panic!("one key is watched, but it read {changes:?}");
        };
        assert_eq!(change.key, "k");
        assert_eq!(change.new.as_ref().unwrap().value.len(), 600);
    })
    .await;
}
