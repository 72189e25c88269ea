use calamus_host::catalog::CopyReport;

use super::*;
use crate::nodes::new_holder;

/// Adds a holder to `entry`, and its report to `survey`.
fn add_copy(entry: &mut Entry, survey: &mut Survey, access_control: Option<bool>, leads: bool) {
    let node = format!("n{}", entry.holders.len());
    entry.holders.push(new_holder(&node));
    let report = CopyReport {
        access_control,
        leads,
        ..CopyReport::default()
    };
    survey.reports.insert(node, by_id(vec![report]));
}

#[test]
fn without_a_leader_only_a_majority_without_dissent_shows_that_a_database_is_open_to_all() {
    const WORDS: [Option<bool>; 3] = [None, Some(false), Some(true)];
    for (copies, majority) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)] {
        for number in 0..WORDS.len().pow(copies) {
            let word_of = |place| WORDS[number / WORDS.len().pow(place) % WORDS.len()];
            let words: Vec<_> = (0..copies).map(word_of).collect();
            let mut entry = Entry::default();
            let mut survey = Survey::default();
            for word in &words {
                add_copy(&mut entry, &mut survey, *word, false);
            }
            let mut expected = None;
            if words.contains(&Some(true)) {
                expected = Some(true);
            } else if words.iter().flatten().count() >= majority {
                expected = Some(false);
            }
            assert_eq!(survey.access_control(&entry), expected, "{words:?}");

            // A node that is silent counts as one that does not know.
            survey
                .reports
                .retain(|_, reports| reports[""].access_control.is_some());
            assert_eq!(survey.access_control(&entry), expected, "{words:?}");

            // A copy outside the group may be of any age.
            add_copy(&mut entry, &mut survey, Some(false), true);
            entry.holders.last_mut().unwrap().set_stage(Stage::Removed);
            assert_eq!(survey.access_control(&entry), expected, "{words:?}");
        }
    }
}

#[test]
fn a_leader_that_knows_its_access_control_outweighs_the_other_copies() {
    for (of_leader, of_others, expected) in [
        (Some(true), false, true),
        (Some(false), true, false),
        (None, true, true),
    ] {
        for leader in 0..3 {
            let mut entry = Entry::default();
            let mut survey = Survey::default();
            for place in 0..3 {
                let leads = place == leader;
                let word = if leads { of_leader } else { Some(of_others) };
                add_copy(&mut entry, &mut survey, word, leads);
            }
            assert_eq!(survey.access_control(&entry), Some(expected));
        }
    }
}
