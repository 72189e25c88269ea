//! A replica claims no age that it has not proven.
//!
//! The ages use the machine's clock. So each test compares them with readings of that clock before
//! and after a step, which holds however slowly the test runs.

use std::sync::Arc;
use std::time::Duration;

use boot_time::Instant;
use calamus_proto::raft::v1::SeedFrames;
use calamus_proto::relay::v1::{Beacon, Confirmation, Down, Mark, down, up};
use calamus_replication::layer::Layers;
use calamus_replication::node::Upstream;
use calamus_replication::types::frame_to_wire;
use calamus_replication::{Node, NodeConfig};
use futures::FutureExt;

use super::LAG_LIMIT;
use super::driver::Driver;
use super::freshness::{Marks, Questions};
use super::intake::Trouble;
use super::rig_test::{adopt_parent, driver, with_delay};
use crate::history::Fork;
use crate::rig_test::Site;
use crate::role::Memory;

const SECOND: Duration = Duration::from_secs(1);
const NO_LIMIT: Duration = Duration::from_secs(3600);

fn mark(source: &Site, index: u64) -> Mark {
    let frame = source.frame(index);
    Mark {
        index,
        chain: source.engine.chain_at(frame.log_id().index).unwrap(),
        txn_id: index + 1,
        wall_micros: 0,
    }
}

fn answer(question: u64, mark: Mark) -> Confirmation {
    Confirmation {
        question,
        mark: Some(mark),
    }
}

/// Says that `mark` was current so many seconds after the report of `sent_seconds`.
fn beacon(mark: Mark, sent_seconds: u64, offset_seconds: i64) -> down::Kind {
    down::Kind::Beacon(Beacon {
        mark: Some(mark),
        sent_micros: sent_seconds * 1_000_000,
        offset_micros: offset_seconds * 1_000_000,
        ..Beacon::default()
    })
}

fn frame(source: &Site, index: u64) -> down::Kind {
    let frames = vec![frame_to_wire(&source.frame(index))];
    down::Kind::Frames(SeedFrames { frames })
}

async fn hear(driver: &mut Driver, kind: down::Kind) -> Result<(), Trouble> {
    driver.hear_parent(Ok(Down { kind: Some(kind) })).await
}

fn fresh_at(driver: &Driver) -> Option<Instant> {
    driver.follower.progress().fresh_at
}

#[test]
fn a_mark_counts_exactly_when_the_log_has_its_entry() {
    let source = Site::new(4);
    let began = Instant::now();
    let moment = |index: u64| began + SECOND * index as u32;
    for entries in 0..=4 {
        let site = Site::behind(&source, entries);
        for first in 0..4 {
            let mut marks = Marks::default();
            for index in first..4 {
                marks.add(mark(&source, index), moment(index));
            }
            let expected = (first < entries).then(|| moment(entries - 1));
            assert_eq!(marks.reach(&site.engine, entries), Ok(expected));
            let rest = (entries < 4).then(|| moment(3));
            assert_eq!(marks.reach(&source.engine, 4), Ok(rest));
        }
    }
}

#[test]
fn a_replica_that_lags_by_many_marks_gives_none_the_moment_of_a_later_one() {
    let site = Site::new(0);
    let began = Instant::now();
    let moment = |index: u64| began + SECOND * index as u32;
    let mut marks = Marks::default();
    for index in 0..1000 {
        let mark = Mark {
            index,
            ..Mark::default()
        };
        marks.add(mark, moment(index));
    }
    for index in 0..1000 {
        let reached = marks.reach(&site.engine, index + 1).unwrap();
        assert!(reached.is_none_or(|at| at == moment(index)), "{index}");
        if index == 0 || index == 999 {
            assert!(reached.is_some(), "the oldest and the newest are kept");
        }
    }
}

#[test]
fn a_read_takes_no_answer_to_a_question_that_was_sent_before_it() {
    let source = Site::new(2);
    let (earlier, later) = (mark(&source, 0), mark(&source, 1));
    let questions = Arc::<Questions>::default();
    assert_eq!(questions.next(), None);
    let mut first = questions.clone().confirm().boxed();
    assert_eq!((&mut first).now_or_never(), None);
    assert_eq!(questions.next(), Some(1));

    let mut second = questions.clone().confirm().boxed();
    assert_eq!((&mut second).now_or_never(), None);
    assert_eq!(questions.next(), None);
    questions.answer(answer(1, earlier)).unwrap();
    assert_eq!(first.now_or_never(), Some(Some(earlier)));
    assert_eq!((&mut second).now_or_never(), None);

    // The second question is not sent yet, so nothing can answer it.
    assert_eq!(questions.answer(answer(2, earlier)), None);
    assert_eq!(questions.next(), Some(2));
    assert_eq!(questions.answer(answer(1, earlier)), None);
    assert_eq!(questions.answer(answer(3, earlier)), None);
    assert_eq!((&mut second).now_or_never(), None);

    // A new parent gets a new question, and the answer of the old one no longer counts.
    questions.repeat();
    assert_eq!(questions.answer(answer(2, earlier)), None);
    assert_eq!(questions.next(), Some(3));
    assert_eq!(questions.answer(answer(2, earlier)), None);
    questions.answer(answer(3, later)).unwrap();
    assert_eq!(second.now_or_never(), Some(Some(later)));
    assert_eq!(questions.next(), None);
}

#[tokio::test]
async fn a_linearizable_read_waits_until_the_entry_of_its_mark_is_applied() {
    let source = Site::new(3);
    let other = Site::of_terms(&[1, 1, 2]);
    let cases = [
        (Some(mark(&source, 2)), true),
        (Some(mark(&other, 2)), false),
        (None, false),
    ];
    for (mark, is_served) in cases {
        let site = Site::behind(&source, 1);
        let mut driver = driver(&site, with_delay(0));
        let follower = driver.follower.clone();
        let outlook = &follower.feeder.outlook;
        outlook.send_modify(|outlook| outlook.standing.is_rooted = true);
        let mut read = follower.barrier(NO_LIMIT);
        assert!((&mut read).now_or_never().is_none());
        let question = follower.questions.next().unwrap();
        follower.questions.answer(Confirmation { question, mark });
        for index in 1..3 {
            assert!(mark.is_none() || (&mut read).now_or_never().is_none());
            driver.intake.take(vec![source.frame(index)]).await.unwrap();
        }
        assert_eq!(read.await.is_ok(), is_served);
    }
}

#[tokio::test]
async fn a_replica_has_no_age_and_serves_no_read_until_it_has_reached_a_mark() {
    let source = Site::new(3);
    let site = Site::behind(&source, 1);
    let mut driver = driver(&site, Memory::default());
    let _reports = adopt_parent(&mut driver).await;
    let follower = driver.follower.clone();
    let news = beacon(mark(&source, 2), 0, 0);
    for kind in [news, frame(&source, 1)] {
        hear(&mut driver, kind).await.unwrap();
        assert_eq!(follower.age(), None);
        assert!(!follower.status().is_current);
        follower.check_readable().unwrap_err();
    }

    hear(&mut driver, frame(&source, 2)).await.unwrap();
    assert!(follower.age().is_some());
    follower.check_readable().unwrap();
    // A restart serves reads at once, so it must have the users and rights of that state.
    let restarted = site.after_power_cut();
    assert!(restarted.memory().was_current);
    assert_eq!(restarted.applied_entries(), 3);
}

#[tokio::test]
async fn the_age_counts_from_the_moment_that_the_beacon_names() {
    let site = Site::new(1);
    let mark = mark(&site, 0);
    let mut driver = driver(&site, with_delay(0));
    let before = Instant::now();
    let _reports = adopt_parent(&mut driver).await;
    let after = Instant::now();

    // These moments are in the future, so a clock has jumped.
    for (sent, offset) in [(0, 3600), (3600, 0), (7200, -3600)] {
        hear(&mut driver, beacon(mark, sent, offset)).await.unwrap();
        assert_eq!(fresh_at(&driver), None);
    }
    // The last beacon proves less than the one before it.
    for (sent, offset, age_seconds) in [(0, -20, 20), (3, -15, 12), (0, -14, 12)] {
        hear(&mut driver, beacon(mark, sent, offset)).await.unwrap();
        let age = SECOND * age_seconds;
        let moment = fresh_at(&driver).unwrap();
        assert!(before - age <= moment && moment <= after - age);
        assert!(driver.follower.age().unwrap() >= age);
        assert!(age > LAG_LIMIT && !driver.follower.status().is_current);
    }
}

#[tokio::test]
async fn an_answer_proves_the_moment_at_which_its_question_was_sent() {
    let source = Site::new(2);
    let site = Site::behind(&source, 1);
    let mut driver = driver(&site, with_delay(0));
    let _reports = adopt_parent(&mut driver).await;
    let before = Instant::now();
    driver.send_question().unwrap();
    let after = Instant::now();

    let unasked = down::Kind::Confirmation(answer(2, mark(&source, 0)));
    let asked = down::Kind::Confirmation(answer(1, mark(&source, 1)));
    for kind in [unasked, asked] {
        hear(&mut driver, kind).await.unwrap();
        assert_eq!(fresh_at(&driver), None);
    }
    hear(&mut driver, frame(&source, 1)).await.unwrap();
    let moment = fresh_at(&driver).unwrap();
    assert!(before <= moment && moment <= after);
}

#[tokio::test]
async fn a_report_names_the_stored_entries_and_no_time_after_its_sending() {
    let site = Site::applying(&Site::new(3), 1);
    let mut driver = driver(&site, with_delay(60));
    let before = Instant::now();
    let mut reports = adopt_parent(&mut driver).await;
    let longest = before.elapsed();
    let first = reports.message().await.unwrap().unwrap();
    let Some(up::Kind::Report(report)) = first.kind else {
        panic!("{first:?}");
    };
    assert_eq!((report.entries, report.lagging), (3, 1));
    assert!(Duration::from_micros(report.sent_micros) <= longest);
}

#[tokio::test]
async fn a_mark_of_another_history_proves_nothing() {
    let source = Site::new(2);
    let foreign = mark(&Site::of_terms(&[1, 2]), 1);
    for entries in [1, 2] {
        let site = Site::behind(&source, entries);
        let mut driver = driver(&site, with_delay(0));
        let _reports = adopt_parent(&mut driver).await;
        let mut heard = hear(&mut driver, beacon(foreign, 0, 0)).await;
        if entries == 1 {
            heard.unwrap();
            heard = hear(&mut driver, frame(&source, 1)).await;
        }
        assert!(matches!(heard, Err(Trouble::Waiting(_))), "{heard:?}");
        assert_eq!(fresh_at(&driver), None);
    }
}

#[tokio::test]
async fn a_stored_entry_gives_no_age_to_the_reads_that_do_not_see_it() {
    let source = Site::new(2);
    for delay_seconds in [0, 60] {
        let site = Site::applying(&source, 1);
        let memory = Memory {
            paused_at: Some(1),
            ..with_delay(delay_seconds)
        };
        let mut driver = driver(&site, memory);
        let _reports = adopt_parent(&mut driver).await;
        let news = beacon(mark(&source, 1), 0, 0);
        hear(&mut driver, news).await.unwrap();
        assert_eq!(site.applied_entries(), 1);
        assert_eq!(driver.follower.age(), None);
        let has_age_of_journal = driver.follower.status().age_micros.is_some();
        assert_eq!(has_age_of_journal, delay_seconds > 0);
    }
}

#[tokio::test]
async fn children_hear_of_the_newest_mark_together_with_its_own_moment() {
    let source = Site::new(3);
    let site = Site::behind(&source, 1);
    let mut driver = driver(&site, with_delay(0));
    let _reports = adopt_parent(&mut driver).await;
    let mut offered = Vec::new();
    for (index, offset) in [(0, -20), (2, -10), (1, -15)] {
        let news = beacon(mark(&source, index), 0, offset);
        hear(&mut driver, news).await.unwrap();
        offered.push(driver.follower.feeder.outlook.borrow().fresh.unwrap());
    }
    let first = fresh_at(&driver).unwrap();
    let newest = (mark(&source, 2), first + 10 * SECOND);
    assert_eq!(offered, [(mark(&source, 0), first), newest, newest]);
}

#[tokio::test]
async fn news_of_a_promotion_ends_each_proof_from_the_old_site() {
    let source = Site::new(2);
    let site = Site::behind(&source, 1);
    let mut driver = driver(&site, with_delay(0));
    let _old_reports = adopt_parent(&mut driver).await;
    for index in 0..2 {
        let news = beacon(mark(&source, index), 0, 0);
        hear(&mut driver, news).await.unwrap();
    }
    assert!(driver.follower.age().is_some());

    let fork = Fork {
        era: 1,
        shared_entries: 2,
        last_era: 1,
        ..Fork::default()
    };
    driver.hear_of_promotion(fork, Vec::new()).await.unwrap();
    assert!(driver.parent.is_none());
    assert_eq!(driver.follower.age(), None);
    assert_eq!(driver.follower.feeder.outlook.borrow().fresh, None);

    let _new_reports = adopt_parent(&mut driver).await;
    hear(&mut driver, frame(&source, 1)).await.unwrap();
    assert_eq!(driver.follower.age(), None);
}

#[tokio::test]
async fn a_limit_of_age_is_met_only_with_a_margin_for_a_slewed_clock() {
    let site = Site::new(1);
    let follower = driver(&site, with_delay(0)).follower;
    let engine = site.engine.clone();
    let config = NodeConfig::default();
    let node = Node::start_outside(engine, config, Layers::default(), follower.clone());
    let node = node.unwrap();
    node.ensure_age(NO_LIMIT).await.unwrap_err();

    // A clock that is slow by a twelfth shows 11 s after 12 s.
    follower.progress.lock().fresh_at = Some(Instant::now() - 11 * SECOND);
    node.ensure_age(12 * SECOND).await.unwrap_err();
    node.ensure_age(NO_LIMIT).await.unwrap();
}
