//! What the hub reads, and what it puts into mailboxes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::event::SharedChange;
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

fn change_of_k(revision: i64) -> Change {
    Change {
        at: Position::start_of(revision),
        key: "k".into(),
        new: None,
        previous: None,
    }
}

fn deletion_of_k(revision: i64) -> Read {
    Read::Changes {
        changes: vec![change_of_k(revision)],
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

/// The ways in which the hub gives up a watcher.
#[derive(Clone, Copy, Debug)]
enum Ending {
    StaleMail,
    FullMailbox,
    PartOfRevision,
    Gap,
}

impl Bed {
    /// Makes the watchers of `k` leave the hub, which is about to read `revision`.
    fn end_by(&self, ending: Ending, revision: i64) {
        let read = match ending {
            Ending::StaleMail => {
                let later = Instant::now() + MAIL_LIFE;
                return self.hub.set_aside_stale(&self.mailbox, later);
            }
            Ending::FullMailbox => {
                let run = [Arc::new(SharedChange::new(change_of_k(1)))].into();
                let now = Instant::now();
                assert!(self.mailbox.put_changes(Token::MAX, run, 1 << 30, now));
                deletion_of_k(revision)
            }
            Ending::PartOfRevision => Read::Changes {
                changes: vec![change_of_k(revision)],
                next: Position { revision, sub: 1 },
                is_part: true,
            },
            Ending::Gap => Read::Gap,
        };
        assert!(self.hub.begin_read(Position::start_of(revision), revision));
        self.hub.hand_out(read);
    }

    /// Takes up to `letters` letters, and checks that each continues where its watcher is. `needs`
    /// has the next revision of each watcher, and whether it has left the hub.
    fn deliver(&self, letters: usize, needs: &mut BTreeMap<Token, (i64, bool)>, case: &str) {
        let round = self.mailbox.round();
        for mail in std::iter::from_fn(|| self.mailbox.pop(round)).take(letters) {
            let (Mail::Changes(token, _) | Mail::Behind(token, _)) = &mail else {
                panic!("the hub sends no other mail");
            };
            let Some((next, has_left)) = needs.get_mut(token) else {
                continue;
            };
            assert!(!*has_left, "a letter follows the last one: {case}");
            if let Mail::Changes(_, runs) = &mail {
                for shared in runs.iter().flat_map(|run| run.iter()) {
                    assert_eq!(shared.revision(), *next, "{case}");
                    *next += 1;
                }
            }
            if let Mail::Behind(_, from) = mail {
                assert_eq!(from, *next, "{case}");
                *has_left = true;
            }
        }
    }
}

#[test]
fn after_any_steps_a_watcher_leaves_the_hub_once_and_at_its_first_undelivered_revision() {
    const STEPS: u32 = 5;
    let endings: [&[Ending]; 5] = [
        &[Ending::StaleMail, Ending::Gap],
        &[Ending::FullMailbox, Ending::StaleMail],
        &[Ending::PartOfRevision, Ending::StaleMail],
        &[Ending::PartOfRevision],
        &[Ending::Gap, Ending::StaleMail],
    ];
    for plan in 0..4_u32.pow(STEPS) {
        let steps: Vec<u32> = (0..STEPS).map(|step| plan / 4_u32.pow(step) % 4).collect();
        for ending in endings {
            let case = format!("{steps:?}, then {ending:?}");
            let bed = Bed::default();
            // This watcher keeps the hub's position.
            bed.join(key("other"));
            let mut needs = BTreeMap::new();
            for from in [2, 4] {
                let token = bed.try_join(key("k"), from).unwrap().token;
                needs.insert(token, (from, false));
            }
            let mut revision = 2;
            for step in &steps {
                // The stream takes a letter or settles, or the hub reads one revision or two.
                match step {
                    0 => bed.deliver(1, &mut needs, &case),
                    1 => assert_eq!(bed.hub.settle(&bed.mailbox).1, revision - 1),
                    _ => {
                        let end = revision + i64::from(step - 1);
                        assert!(bed.hub.begin_read(Position::start_of(revision), end - 1));
                        bed.hub.hand_out(Read::Changes {
                            changes: (revision..end).map(change_of_k).collect(),
                            next: Position::start_of(end),
                            is_part: false,
                        });
                        revision = end;
                    }
                }
            }
            for way in ending {
                bed.end_by(*way, revision);
            }
            bed.deliver(usize::MAX, &mut needs, &case);

            // A watcher that does not need the last revision yet may stay.
            for (next, has_left) in needs.values() {
                assert!(*has_left || *next > revision, "{case}");
                assert!(*next <= revision.max(4), "it has a part: {case}");
            }
            let left = needs.values().filter(|(_, has_left)| *has_left).count();
            let has_gap = ending.iter().any(|way| matches!(way, Ending::Gap));
            assert_eq!(bed.hub.behind(), left + usize::from(has_gap), "{case}");
        }
    }
}

#[test]
fn no_watcher_joins_for_a_revision_that_was_handed_out_in_part_or_whole() {
    let bed = Bed::default();
    bed.join(key("other"));
    bed.delete_k(2);
    assert!(bed.try_join(key("k"), 2).is_none());
    bed.end_by(Ending::PartOfRevision, 3);
    assert!(bed.try_join(key("k"), 3).is_none());
    assert!(bed.try_join(key("k"), 4).is_some());
    assert_eq!(bed.hub.settle(&bed.mailbox).1, 2);
}

#[test]
fn a_watcher_that_has_ended_does_not_join() {
    let bed = Bed::default();
    let subscription = bed.join(key("k"));
    bed.hub.end_watcher(&subscription);
    let candidate = Candidate {
        subscription: &subscription,
        mailbox: &bed.mailbox,
        seen: 1,
        from: 2,
    };
    assert!(!bed.hub.join(candidate, |joined| joined));
}

#[test]
fn an_empty_hub_begins_again_after_the_snapshot_of_its_next_watcher() {
    let bed = Bed::default();
    let first = bed.join(key("k"));
    bed.delete_k(2);
    bed.hub.end_watcher(&first);
    bed.try_join(key("k"), 7).unwrap();
    assert!(!bed.hub.begin_read(Position::start_of(3), 3));
    assert_eq!(bed.hub.settle(&bed.mailbox).1, 1);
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
