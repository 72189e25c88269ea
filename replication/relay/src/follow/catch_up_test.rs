//! A replica gives up no entry that a promotion has lost before it has saved it.

use std::time::Duration;

use calamus_replication::node::Upstream;

use super::driver::Driver;
use super::intake::Trouble;
use super::rig_test::{adopt_parent, driver, with_delay};
use super::trouble_test::full_backup;
use super::{Settings, seeding};
use crate::history::{self, Fork};
use crate::rig_test::{ScriptedParent, Site, keys, settings};
use crate::role::Memory;

/// It is only recorded, and never called.
const NEW_MEMBER: &str = "127.0.0.1:1";

fn first_fork(promoted: &Site) -> Fork {
    history::forks(&promoted.engine).unwrap()[0].into()
}

fn knowing(fork: Fork) -> Memory {
    Memory {
        fork,
        ..with_delay(0)
    }
}

/// The ways in which a replica comes to take a copy.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Node,
    Damage,
    Backups,
}

const WAYS: [Way; 3] = [Way::Node, Way::Damage, Way::Backups];

/// Offers a copy of `source`, and returns whether `site` has taken it.
async fn offer_copy(site: &Site, memory: Memory, source: &Site, way: Way) -> bool {
    let settings = Settings {
        backups: (way == Way::Backups).then(|| full_backup(source)),
        ..settings()
    };
    let follower = site.follow(memory, settings);
    follower.abort();
    let mut driver = Driver::new(follower);
    let (parent, address) = ScriptedParent::start().await;
    let whole = source.chunks().await;
    parent.seeds.lock().push_back(whole);
    match way {
        Way::Node => drop(driver.seed(&[address.into()]).await),
        Way::Damage => _ = driver.replace_damaged(Some(address.into())).await,
        Way::Backups => drop(driver.seed(&[]).await),
    }
    let applied = site.engine.applied().log_id;
    assert_eq!(*driver.follower.applied.borrow(), applied);
    applied == source.engine.applied().log_id
}

#[tokio::test]
async fn a_replica_remembers_only_a_promotion_that_is_news_to_it() {
    let fork = |era, last_era, timeline| Fork {
        era,
        last_era,
        timeline,
        ..Fork::default()
    };
    let known = fork(2, 3, 7);
    let promoted = Site::promoted(1);
    let cases = [
        (fork(1, 4, 8), false),
        (fork(2, 2, 8), false),
        (fork(2, 3, 8), true),
        (fork(2, 4, 7), true),
    ];
    for (heard, is_news) in cases {
        // Its log has the first era, although it has not applied that.
        let site = Site::applying(&promoted, 1);
        let mut driver = driver(&site, knowing(known));
        let sources = vec![NEW_MEMBER.to_owned()];
        driver.hear_of_promotion(heard, sources).await.unwrap();
        let expected = if is_news { heard } else { known };
        assert_eq!(driver.follower.memory.borrow().fork, expected);
        if is_news {
            let memory = site.after_power_cut().memory();
            assert_eq!(memory.fork, heard);
            assert_eq!(memory.roots, [NEW_MEMBER]);
        }
    }
}

#[tokio::test]
async fn a_replica_that_has_applied_a_lost_entry_neither_serves_nor_feeds() {
    let source = Site::new(3);
    let promoted = Site::behind(&source, 2).promote(1);
    let cases = [
        (Site::behind(&source, 1), true),
        (Site::applying(&source, 2), true),
        (Site::behind(&source, 3), false),
        (Site::behind(&promoted, 3), true),
    ];
    for (site, is_sound) in cases {
        let follower = driver(&site, knowing(first_fork(&promoted))).follower;
        assert_eq!(follower.check_readable().is_ok(), is_sound);
        assert_eq!(follower.feeds() > 0, is_sound);
    }
}

#[tokio::test]
async fn lost_entries_are_saved_and_cut_unless_one_of_them_is_applied() {
    let source = Site::new(4);
    for shared in 1..4 {
        let promoted = Site::behind(&source, shared).promote(1);
        for applied in 1..=4 {
            let site = Site::applying(&source, applied);
            let memory = Memory {
                paused_at: Some(applied),
                ..with_delay(60)
            };
            let mut driver = driver(&site, memory);
            driver.intake.apply_due().await.unwrap();
            let fork = first_fork(&promoted);
            let is_cut = driver.give_up_lost(fork, NEW_MEMBER).await.unwrap();
            assert_eq!(is_cut, applied <= shared);
            if !is_cut {
                assert_eq!(site.stored_entries(), 4);
                continue;
            }
            assert_eq!(site.after_power_cut().lost_keys(), keys(shared..4));
            assert!(driver.follower.status().has_lost_txns);

            let next = promoted.frame(shared);
            driver.intake.take(vec![next.clone()]).await.unwrap();
            driver.intake.apply_all().await.unwrap();
            assert_eq!(site.engine.applied().log_id, Some(next.log_id()));
        }
    }
}

#[tokio::test]
async fn the_log_is_not_cut_for_outdated_news_or_while_its_end_cannot_be_saved() {
    let source = Site::new(3);
    let promoted = Site::behind(&source, 1).promote(1);
    let fork = first_fork(&promoted);
    let winner = Fork {
        era: 2,
        last_era: 2,
        timeline: 5,
        ..fork
    };
    for (log, known) in [(&source, winner), (&promoted, fork)] {
        let site = Site::applying(log, 1);
        let mut driver = driver(&site, knowing(known));
        assert!(!driver.give_up_lost(fork, NEW_MEMBER).await.unwrap());
        assert_eq!(site.stored_entries(), 3);
    }

    let site = Site::applying(&source, 1);
    let mut driver = driver(&site, knowing(fork));
    site.disk.set_space_limit(Some(0));
    let given_up = driver.give_up_lost(fork, NEW_MEMBER).await;
    assert!(matches!(given_up, Err(Trouble::Waiting(_))), "{given_up:?}");
    assert_eq!(site.stored_entries(), 3);
}

#[tokio::test]
async fn each_way_to_a_copy_first_saves_what_the_promotion_has_lost() {
    let source = Site::new(3);
    let promoted = Site::behind(&source, 1).promote(1);
    let memory = knowing(first_fork(&promoted));
    for way in WAYS {
        let site = Site::applying(&source, 2);
        assert!(offer_copy(&site, memory.clone(), &promoted, way).await);
        assert_eq!(site.after_power_cut().lost_keys(), keys(1..3), "{way:?}");

        // The journal lacks the lost entries, so only the database has them.
        for is_standby in [false, true] {
            let site = source.copy().await;
            let memory = Memory {
                is_standby,
                ..memory.clone()
            };
            let is_replaced = offer_copy(&site, memory, &promoted, way).await;
            assert_eq!(is_replaced, !is_standby, "{way:?}");
            let has_backup = site.after_power_cut().directory.has_lost_txns();
            assert_eq!(has_backup, !is_standby, "{way:?}");
        }
    }
}

#[tokio::test]
async fn no_copy_ends_the_past_of_a_replica_that_is_delayed_or_paused() {
    let source = Site::new(3);
    let paused = Memory {
        paused_at: Some(1),
        ..with_delay(0)
    };
    let without_past = Memory {
        was_current: false,
        ..with_delay(3600)
    };
    let cases = [
        (with_delay(3600), false),
        (paused, false),
        (without_past, true),
    ];
    for way in WAYS {
        for (memory, is_replaced) in cases.clone() {
            let site = Site::behind(&source, 1);
            let is_taken = offer_copy(&site, memory, &source, way).await;
            assert_eq!(is_taken, is_replaced, "{way:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_delayed_replica_is_ready_for_a_copy_after_its_whole_delay() {
    let site = Site::applying(&Site::promoted(1), 1);
    let mut driver = driver(&site, with_delay(60));
    // The last step before the copy applies the stored promotion.
    for (seconds, applied) in [(0, 1), (59, 1), (1, 3)] {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        driver.seed(&[]).await.unwrap();
        assert_eq!(site.applied_entries(), applied);
    }
}

#[tokio::test]
async fn a_request_for_a_copy_names_the_timelines_of_the_log_and_of_the_saved_losses() {
    let promoted = Site::promoted(1);
    let site = Site::applying(&promoted, 1);
    let fork = Fork {
        era: 2,
        last_era: 3,
        timeline: 5,
        ..Fork::default()
    };
    let driver = driver(&site, knowing(fork));
    let (parent, address) = ScriptedParent::start().await;
    let mut partial = None;
    let copy = seeding::copy_from_node(&driver.follower, &driver.links, &address, &mut partial);
    copy.await.unwrap_err();
    let (request, saved_for) = parent.seed_requests.lock().remove(0);
    assert_eq!((request.era, saved_for), (3, 5));
    assert_eq!(request.history, Some(history::of(&promoted.engine)));
}

#[tokio::test]
async fn backups_lead_only_forward_and_only_across_the_known_promotion() {
    let old = Site::new(3);
    let promoted = Site::behind(&old, 1).promote(1);
    let fork = first_fork(&promoted);
    let of_rival = Fork {
        timeline: fork.timeline ^ 1,
        ..fork
    };
    let followed_by_another = Fork {
        last_era: 2,
        ..fork
    };
    let cases = [
        (2, Fork::default(), &old, Some(true)),
        (3, Fork::default(), &old, Some(false)),
        (2, fork, &old, Some(false)),
        (2, fork, &promoted, Some(true)),
        (2, followed_by_another, &promoted, Some(false)),
        (2, of_rival, &promoted, None),
    ];
    for (number, (entries, known, source, expected)) in cases.into_iter().enumerate() {
        let site = Site::behind(&old, entries);
        let follower = driver(&site, knowing(known)).follower;
        let plan = seeding::plan(&follower, &full_backup(source)).await;
        let is_used = plan.ok().map(|plan| plan.is_some());
        assert_eq!(is_used, expected, "case {number}");
    }
}

#[tokio::test]
async fn the_wait_for_a_copy_begins_again_after_each_parent() {
    let site = Site::applying(&Site::promoted(1), 1);
    let mut driver = driver(&site, with_delay(3600));
    driver.seed(&[]).await.unwrap();
    let _reports = adopt_parent(&mut driver).await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(3600)).await;
    driver.seed(&[]).await.unwrap();
    assert_eq!(site.applied_entries(), 1);
}

#[tokio::test]
async fn a_request_for_frames_names_the_latest_era_and_the_whole_log() {
    let source = Site::new(3);
    let site = Site::applying(&source, 1);
    let (parent, address) = ScriptedParent::start().await;
    let memory = Memory {
        sources: vec![address],
        is_standby: true,
        paused_at: Some(1),
        ..knowing(Fork {
            era: 2,
            last_era: 3,
            ..Fork::default()
        })
    };
    let _follower = site.follow(memory, settings());
    let mut wishes = parent.last_wish.subscribe();
    let wish = wishes
        .wait_for(Option::is_some)
        .await
        .unwrap()
        .clone()
        .unwrap();
    assert_eq!(wish.era, 3);
    assert_eq!(wish.history, Some(history::of(&source.engine)));
    assert_eq!(wish.raft_id, site.engine.identity().raft_id.0);
    assert!(wish.is_standby);
}
