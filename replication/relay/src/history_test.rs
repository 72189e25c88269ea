//! The verdict on every pair of logs from one family of histories.

use calamus_proto::relay::v1::History;
use calamus_proto::relay::v1::refusal::Reason;

use crate::history;
use crate::rig_test::Site;

/// The promotions of the family, and the logs that ask for a parent.
struct Family {
    trunk: Site,
    /// It is promoted after two entries of the trunk, and has then written one more.
    first: Site,
    /// It is promoted after three entries of the trunk.
    rival: Site,
    /// It is promoted after four entries of `first`.
    second: Site,
    /// A member that knew two of its three entries of the trunk to be committed.
    member: Site,
    children: Vec<(&'static str, History)>,
}

impl Family {
    fn new() -> Family {
        let trunk = Site::of_terms(&[1, 1, 2, 2]);
        let first = Site::behind(&trunk, 2).promote(1);
        first.write("t");
        let rival = Site::behind(&trunk, 3).promote(1);
        let second = Site::behind(&first, 4).promote(2);
        let member = Site::applying(&Site::behind(&trunk, 3), 2);
        let member = member.vote(2).promote(1);
        let of = |site: &Site| history::of(&site.engine);
        let children = vec![
            ("an empty log", of(&Site::new(0))),
            ("two entries", of(&Site::behind(&trunk, 2))),
            ("three entries", of(&Site::behind(&trunk, 3))),
            ("four entries", of(&trunk)),
            ("another third entry", of(&Site::of_terms(&[1, 1, 3]))),
            ("four entries of term 1", of(&Site::of_terms(&[1; 4]))),
            ("the first promotion", of(&Site::behind(&first, 4))),
            ("an entry after it", of(&first)),
            ("the rival", of(&rival)),
            ("the second promotion", of(&second)),
        ];
        Family {
            trunk,
            first,
            rival,
            second,
            member,
            children,
        }
    }

    /// `expected` has a word for each child. A promotion's name says that it has superseded the child.
    fn check(&self, parent: &Site, expected: &str) {
        let expected: Vec<&str> = expected.split(' ').collect();
        assert_eq!(expected.len(), self.children.len());
        let last_era = history::era(parent.engine.applied().log_id);
        for ((name, child), expected) in self.children.iter().zip(expected) {
            let refusal = history::compare(&parent.engine, child).err();
            let fork = refusal.as_ref().and_then(|refusal| refusal.fork);
            let verdict = match refusal.as_ref().map(|refusal| refusal.reason()) {
                None => "follow",
                Some(Reason::NotNow) => "later",
                Some(Reason::Purged) => "purged",
                Some(Reason::Foreign) => "foreign",
                Some(Reason::Superseded) => self.name_of(fork.unwrap().timeline),
            };
            assert_eq!(verdict, expected, "for {name}");
            assert!(fork.is_none_or(|fork| fork.last_era == last_era));
            let has_parted = refusal.as_ref().is_some_and(history::has_parted);
            assert_eq!(has_parted, verdict == "foreign", "for {name}");

            let entries = child.last.map_or(0, |last| last.index + 1);
            let is_prefix = verdict == "follow" && entries <= parent.applied_entries();
            let loses_nothing = is_prefix || verdict == "purged";
            let gets_copy = |saved_for| {
                history::check_copy(&parent.engine, child, last_era, Some(saved_for)).is_ok()
            };
            assert_eq!(gets_copy(0), loses_nothing, "for {name}");
            for (promotion, timeline) in self.timelines() {
                let is_safe = loses_nothing || promotion == verdict;
                assert_eq!(gets_copy(timeline), is_safe, "for {name} and {promotion}");
            }
        }
    }

    fn timelines(&self) -> [(&'static str, u64); 4] {
        let promotions = [
            ("first", &self.first),
            ("rival", &self.rival),
            ("second", &self.second),
            ("member", &self.member),
        ];
        promotions.map(|(name, site)| (name, site.engine.timeline().0))
    }

    fn name_of(&self, timeline: u64) -> &'static str {
        let mut timelines = self.timelines().into_iter();
        timelines.find(|(_, other)| *other == timeline).unwrap().0
    }
}

#[test]
fn a_parent_continues_only_its_own_history() {
    let family = Family::new();
    let of_trunk = "follow follow follow follow foreign foreign later later later later";
    family.check(&family.trunk, of_trunk);
    family.check(&Site::behind(&family.trunk, 3), of_trunk);
    let of_first = "follow follow first first first first follow follow foreign later";
    family.check(&family.first, of_first);
    family.check(&Site::behind(&family.first, 4), of_first);
    let of_rival = "follow follow follow rival foreign rival foreign foreign follow later";
    family.check(&family.rival, of_rival);
    let of_second = "follow follow first first first first follow second foreign follow";
    family.check(&family.second, of_second);
    let of_member = "follow follow follow member member member foreign foreign foreign later";
    family.check(&family.member, of_member);
}

#[test]
fn entries_that_a_parent_has_not_applied_decide_nothing() {
    let family = Family::new();
    let expected = "follow follow follow follow follow follow later later later later";
    family.check(&Site::applying(&family.trunk, 2), expected);
    family.check(&Site::applying(&family.first, 2), expected);
}

#[tokio::test]
async fn a_parent_that_has_purged_its_log_still_knows_the_promotions() {
    let family = Family::new();
    let of_first = "purged purged first first first first purged follow foreign later";
    family.check(&family.first.copy().await, of_first);
    let of_second = "purged purged first first first first purged second foreign follow";
    family.check(&family.second.copy().await, of_second);
}

#[test]
fn another_cluster_or_another_database_gets_neither_frames_nor_a_copy() {
    let parent = Site::new(2);
    let other_id = format!("{:032x}", 9);
    for entries in [0, 2] {
        let own = history::of(&Site::behind(&parent, entries).engine);
        let of_other_cluster = History {
            cluster_id: other_id.clone(),
            ..own.clone()
        };
        let of_other_database = History {
            database_id: other_id.clone(),
            ..own
        };
        for child in [of_other_cluster, of_other_database] {
            let refusal = history::compare(&parent.engine, &child).unwrap_err();
            assert_eq!(refusal.reason(), Reason::Foreign);
            assert!(!history::has_parted(&refusal));
            history::check_copy(&parent.engine, &child, 0, None).unwrap_err();
        }
    }
}

#[test]
fn a_log_names_the_timeline_of_its_last_entry_or_none() {
    let second = Site::promoted(2).promote(2);
    let timeline = second.engine.timeline().0;
    for applied in 1..=6 {
        let site = Site::applying(&second, applied);
        let named = history::of(&site.engine);
        assert_eq!(named.last.unwrap().index, 5);
        assert_eq!(named.chain, second.engine.last_chain());

        let is_stored = applied < 5;
        assert_eq!(history::has_stored_promotion(&site.engine), is_stored);
        if is_stored {
            assert_eq!(named.timeline, 0);
            assert_eq!(history::stored_timeline(&site.engine), Some(timeline));
        } else {
            assert_eq!(named.timeline, timeline);
        }
    }
}
