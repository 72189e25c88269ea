use calamus_proto::copies::v1::{BackupFacts, CopyFacts, LocationFacts, Voter};
use calamus_proto::v1::DatabaseQuota;
use calamus_proto::v1::HealthLevel::{Degraded, Failing, Healthy, Unknown};

use super::*;
use crate::catalog::{CopyReport, Holder, Stage, copy_state};

const ID: &str = "id";

/// A cluster in which `shop` is closed and sound. The node `nN` has the raft id N.
struct Scene {
    members: Vec<Member>,
    entry: Entry,
    reports: Reports,
}

fn report(id: &str, facts: CopyFacts) -> (String, CopyReport) {
    let report = CopyReport {
        id: id.to_owned(),
        facts: Some(facts),
        ..CopyReport::default()
    };
    (id.to_owned(), report)
}

impl Scene {
    fn new(nodes: u64, copies: u64) -> Scene {
        let mut quota = DatabaseQuota::default();
        quota.max_bytes = 10 << 20;
        let mut scene = Scene {
            members: Vec::new(),
            entry: Entry {
                id: ID.to_owned(),
                name: "shop".to_owned(),
                state: State::Ready.into(),
                is_settled: true,
                wanted_copies: copies as u32,
                quota: Some(quota),
                ..Entry::default()
            },
            reports: Reports::new(),
        };
        for raft_id in 1..=nodes {
            let node = format!("n{raft_id}");
            scene.members.push(Member {
                name: node.clone(),
                raft_id,
                voter: true,
                ..Member::default()
            });
            let closed = CopyFacts {
                raft_id,
                ..CopyFacts::default()
            };
            let running = CopyFacts {
                is_in_use: true,
                is_current: true,
                leads: raft_id == 1,
                ..closed.clone()
            };
            let reports = [report(DEFAULT_DATABASE, running), report(ID, closed)];
            scene.reports.insert(node.clone(), reports.into());
            if raft_id <= copies {
                scene.entry.holders.push(Holder {
                    node,
                    raft_id,
                    ..Holder::default()
                });
            }
        }
        scene
    }

    fn report(&mut self, node: &str) -> &mut CopyReport {
        self.reports.get_mut(node).unwrap().get_mut(ID).unwrap()
    }

    fn facts(&mut self, node: &str) -> &mut CopyFacts {
        self.report(node).facts.as_mut().unwrap()
    }

    /// Opens the three copies, and lets n1 lead.
    fn open(&mut self) {
        for node in ["n1", "n2", "n3"] {
            self.facts(node).is_in_use = true;
            self.facts(node).is_current = true;
        }
        self.facts("n1").leads = true;
    }

    fn silence(&mut self, node: &str) {
        self.reports.remove(node);
    }

    fn downgrade(&mut self, node: &str) {
        self.report(node).facts = None;
        self.reports.get_mut(node).unwrap().remove(DEFAULT_DATABASE);
    }

    /// Begins a move from n1 to n4, whose copy does not vote yet.
    fn begin_move(&mut self) {
        self.entry.is_settled = false;
        self.entry.holders[0].set_stage(Stage::Leaving);
        self.entry.holders.push(Holder {
            node: "n4".to_owned(),
            raft_id: 4,
            ..Holder::default()
        });
        let voter = |raft_id| Voter {
            node: format!("n{raft_id}"),
            raft_id,
        };
        self.facts("n2").voters = [1, 2, 3].map(voter).into();
        self.facts("n4").hindrance = "seeding".to_owned();
    }

    fn back_up(&mut self, backup: BackupFacts) {
        self.schedule_on("n2");
        self.facts("n2").backups.push(backup);
        // The newest copy is on a node without that target.
        self.facts("n1").applied_txn = 9;
    }

    fn schedule_on(&mut self, node: &str) {
        let default = self
            .reports
            .get_mut(node)
            .unwrap()
            .get_mut(DEFAULT_DATABASE);
        let facts = default.unwrap().facts.as_mut().unwrap();
        facts.backups.push(BackupFacts::default());
    }

    fn assess(&self) -> HealthResponse {
        let seen = Observations {
            members: &self.members,
            reports: &self.reports,
        };
        seen.assess_all(&Catalog::from_iter([self.entry.clone()]))
    }
}

type Change = fn(&mut Scene);

/// The level, the kind of the worst finding, and the tolerated failures.
type Expected = (HealthLevel, &'static str, Option<i32>);

fn assert_cases(cases: &[(&str, Change, Expected)]) {
    for (case, change, expected) in cases {
        let mut scene = Scene::new(5, 3);
        change(&mut scene);
        let found = scene.assess();
        let shop = &found.databases[1];
        let worst = shop.findings.first().map_or("", |finding| &finding.kind);
        assert_eq!((shop.level(), worst, shop.tolerates), *expected, "{case}");
        assert!(severity(found.level()) >= severity(shop.level()), "{case}");
    }
}

#[test]
fn each_state_of_the_copies_has_its_level_and_tolerance() {
    let lacks_one = (Degraded, kind::COPY, Some(0));
    let lacks_node = (Degraded, kind::NODE, Some(0));
    assert_cases(&[
        ("closed", |_| {}, (Healthy, "", Some(1))),
        ("open", Scene::open, (Healthy, "", Some(1))),
        ("silent", |scene| scene.silence("n3"), lacks_node),
        ("refilled", |scene| scene.facts("n3").raft_id = 9, lacks_one),
        ("removed", |scene| drop(scene.members.remove(2)), lacks_node),
        (
            "failed",
            |scene| scene.report("n3").problem = "broken".to_owned(),
            lacks_one,
        ),
        (
            "lagged at the closing",
            |scene| scene.facts("n1").lagging = vec!["n3".to_owned()],
            lacks_one,
        ),
        (
            "closed while the others run",
            |scene| {
                scene.open();
                scene.facts("n3").is_current = false;
            },
            lacks_one,
        ),
        (
            "two are silent",
            |scene| ["n2", "n3"].iter().for_each(|node| scene.silence(node)),
            (Failing, kind::NO_QUORUM, Some(-1)),
        ),
        (
            "only this node cannot reach two",
            |scene| {
                scene.open();
                scene.silence("n2");
                scene.silence("n3");
            },
            lacks_node,
        ),
        (
            "the leader's entries reach no one",
            |scene| {
                scene.open();
                scene.facts("n1").lagging = vec!["n2".to_owned(), "n3".to_owned()];
            },
            (Failing, kind::NO_QUORUM, Some(-1)),
        ),
        (
            "no leader",
            |scene| scene.facts("n1").is_in_use = true,
            (Failing, kind::NO_LEADER, Some(1)),
        ),
        ("moving", Scene::begin_move, (Healthy, "", Some(1))),
        (
            "a copy that joins does not make up for a silent one",
            |scene| {
                scene.begin_move();
                scene.facts("n4").hindrance.clear();
                scene.silence("n3");
            },
            lacks_node,
        ),
        (
            "too few",
            |scene| drop(scene.entry.holders.pop()),
            (Degraded, kind::TOO_FEW_COPIES, Some(0)),
        ),
        (
            "orphaned",
            |scene| crate::catalog::EntryRules::orphan(&mut scene.entry),
            (Failing, kind::NO_QUORUM, Some(-1)),
        ),
        (
            "dropped, and a copy is lost",
            |scene| {
                scene.entry.set_state(State::Dropped);
                scene.entry.delete_at_micros = 1;
                scene.facts("n3").hindrance = copy_state::NO_FILES.to_owned();
            },
            lacks_one,
        ),
    ]);
}

#[test]
fn an_older_member_is_found_although_it_does_not_vote() {
    let mut scene = Scene::new(4, 3);
    scene.members[3].voter = false;
    assert!(!super::has_older_node(&scene.assess()));
    scene.downgrade("n4");
    let found = scene.assess();
    assert!(super::has(&found.databases[0], kind::OLDER_RELEASE));
    assert_eq!(found.tolerates, Some(1));
}

#[test]
fn what_is_not_checked_is_unknown() {
    let unknown = (Unknown, kind::UNCHECKED, None);
    assert_cases(&[
        (
            "older release",
            |scene| scene.downgrade("n3"),
            (Unknown, kind::OLDER_RELEASE, None),
        ),
        (
            "crashed",
            |scene| scene.facts("n3").doubt = "crashed".to_owned(),
            unknown,
        ),
        (
            "no slot",
            |scene| {
                scene.report("n3").problem = "no slot".to_owned();
                scene.facts("n3").doubt = "no slot".to_owned();
            },
            unknown,
        ),
        (
            "a target that no copy has reported",
            |scene| scene.schedule_on("n2"),
            (Unknown, kind::UNCHECKED, Some(1)),
        ),
        (
            "backups that no node has listed",
            |scene| {
                scene.back_up(BackupFacts {
                    was_backed_up: true,
                    ..BackupFacts::default()
                })
            },
            (Unknown, kind::UNCHECKED, Some(1)),
        ),
        (
            "dropped before a promotion",
            |scene| {
                scene.entry.set_state(State::Dropped);
                scene.entry.delete_at_micros = 1;
                crate::catalog::EntryRules::orphan(&mut scene.entry);
            },
            (Unknown, kind::NOT_SERVING, None),
        ),
        ("unsettled", |scene| scene.entry.is_settled = false, unknown),
        (
            "hung disks",
            |scene| {
                for node in ["n1", "n2", "n3"] {
                    scene.facts(node).is_incomplete = true;
                }
            },
            (Unknown, kind::UNCHECKED, Some(1)),
        ),
    ]);

    let mut without_members = Scene::new(3, 3);
    without_members.members.clear();
    assert_eq!(without_members.assess().databases[0].level(), Unknown);
}

#[test]
fn a_copy_beside_older_nodes_counts_only_once_it_votes_and_follows() {
    let counts = |change: Change| {
        let mut scene = Scene::new(3, 3);
        scene.downgrade("n2");
        scene.downgrade("n3");
        change(&mut scene);
        scene.assess().databases[1].counting == ["n1"]
    };
    assert!(counts(|_| {}));
    assert!(!counts(|scene| scene.entry.is_settled = false));
    assert!(!counts(|scene| scene.report("n2").leads = true));
}

#[test]
fn what_refuses_writes_fails_and_what_soon_may_degrades() {
    assert_cases(&[
        (
            "near the quota",
            |scene| scene.report("n1").bytes = 9 << 20,
            (Degraded, kind::QUOTA, Some(1)),
        ),
        (
            "a page below the quota",
            |scene| scene.report("n1").bytes = (10 << 20) - 8192,
            (Failing, kind::QUOTA, Some(1)),
        ),
        (
            "an alarm that a newer copy has seen disarmed",
            |scene| {
                scene.facts("n1").alarms.push("NOSPACE".to_owned());
                scene.facts("n2").applied_txn = 9;
            },
            (Healthy, "", Some(1)),
        ),
        (
            "an alarm",
            |scene| {
                scene.facts("n2").alarms.push("NOSPACE".to_owned());
                scene.facts("n2").applied_txn = 9;
            },
            (Failing, kind::ALARM, Some(1)),
        ),
        (
            "many sessions",
            |scene| scene.facts("n1").load.get_or_insert_default().sessions = 8_999,
            (Healthy, "", Some(1)),
        ),
        (
            "nearly too many sessions",
            |scene| scene.facts("n1").load.get_or_insert_default().sessions = 9_000,
            (Degraded, kind::SESSIONS, Some(1)),
        ),
        (
            "a follower's disk",
            |scene| scene.facts("n2").is_short_of_space = true,
            (Degraded, kind::DISK_SPACE, Some(1)),
        ),
        (
            "the leader's disk",
            |scene| {
                scene.open();
                scene.facts("n1").is_short_of_space = true;
            },
            (Failing, kind::DISK_SPACE, Some(1)),
        ),
        (
            "frozen",
            |scene| {
                scene.open();
                scene.facts("n1").is_frozen = true;
            },
            (Failing, kind::FROZEN, Some(1)),
        ),
        (
            "damage",
            |scene| scene.facts("n2").damage.push("page 7".to_owned()),
            (Degraded, kind::DAMAGE, Some(1)),
        ),
        (
            "a failed test restore",
            |scene| {
                scene.back_up(BackupFacts {
                    is_test_failing: true,
                    ..BackupFacts::default()
                });
            },
            (Degraded, kind::RESTORE_TEST_FAILED, Some(1)),
        ),
        (
            "an overdue backup",
            |scene| {
                scene.back_up(BackupFacts {
                    age_seconds: 3 * 3600,
                    interval_seconds: 3600,
                    ..BackupFacts::default()
                });
            },
            (Degraded, kind::BACKUP_OVERDUE, Some(1)),
        ),
    ]);
}

#[test]
fn backups_are_judged_by_what_their_location_holds() {
    fn listed(scene: &mut Scene, change: fn(&mut BackupFacts, &mut LocationFacts)) {
        let mut backup = BackupFacts {
            was_backed_up: true,
            ..BackupFacts::default()
        };
        let mut found = LocationFacts::default();
        change(&mut backup, &mut found);
        backup.found = Some(found);
        scene.back_up(backup);
    }
    let degraded = |kind| (Degraded, kind, Some(1));
    assert_cases(&[
        (
            "sound",
            |scene| listed(scene, |_, _| ()),
            (Healthy, "", Some(1)),
        ),
        (
            "a target on a node without a copy",
            |scene| scene.schedule_on("n5"),
            degraded(kind::BACKUP_MISSING),
        ),
        (
            "lost",
            |scene| listed(scene, |_, found| found.defect = "gone".into()),
            degraded(kind::BACKUP_MISSING),
        ),
        (
            "a former key",
            |scene| {
                listed(scene, |_, found| {
                    found.defect = "old".into();
                    found.is_of_former_key = true;
                })
            },
            degraded(kind::BACKUP_KEY),
        ),
        (
            "a gap",
            |scene| listed(scene, |backup, _| backup.gap = "an hour".into()),
            degraded(kind::BACKUP_GAP),
        ),
        (
            "unmounted",
            |scene| listed(scene, |backup, _| backup.location_problem = "empty".into()),
            degraded(kind::BACKUP_LOCATION),
        ),
    ]);

    let mut scene = Scene::new(5, 3);
    listed(&mut scene, |_, _| ());
    assert_eq!(scene.assess().databases[1].restorable.len(), 1);
    let error = calamus_engine::backup::BackupError::OtherHistory("id".to_owned());
    scene.facts("n2").backups[0].error = error.to_string();
    assert_eq!(scene.assess().databases[1].restorable, []);
}

/// Each of five copies is sound, silent, refilled or without files.
#[test]
fn losing_as_many_nodes_as_are_tolerated_leaves_a_majority_and_one_more_may_not() {
    for copies in 1..=5 {
        for states in 0..4_u32.pow(copies) {
            let mut scene = Scene::new(5, copies.into());
            let mut sound = 0;
            for place in 0..copies {
                let node = format!("n{}", place + 1);
                match states / 4_u32.pow(place) % 4 {
                    0 => sound += 1,
                    1 => scene.silence(&node),
                    2 => scene.facts(&node).raft_id = 9,
                    _ => scene.facts(&node).hindrance = copy_state::NO_FILES.to_owned(),
                }
            }
            let found = scene.assess();
            let shop = &found.databases[1];
            let left = sound - shop.tolerates.unwrap();
            assert!(2 * left > copies as i32, "{shop:?}");
            assert!(2 * (left - 1) <= copies as i32, "{shop:?}");
            assert!(found.tolerates <= shop.tolerates, "{found:?}");
            assert_eq!(shop.level() == Healthy, sound == copies as i32, "{shop:?}");
        }
    }
}

/// Puts the node `nN` into the zone that is the Nth letter.
fn in_zones(mut scene: Scene, zones: &str) -> Scene {
    for (reports, zone) in scene.reports.values_mut().zip(zones.chars()) {
        let of_default = reports.get_mut(DEFAULT_DATABASE).unwrap();
        of_default.node.get_or_insert_default().zone = zone.into();
    }
    scene
}

#[test]
fn a_zone_may_be_lost_only_if_the_others_hold_a_majority() {
    let verdict = |scene: &Scene| {
        let found = scene.assess();
        let is_reported = has(&found.databases[1], kind::ZONE);
        (found.survives_zone_loss, is_reported)
    };
    let spread = |zones| in_zones(Scene::new(6, 3), zones);
    assert_eq!(verdict(&spread("abcabc")), (Some(true), false));
    assert_eq!(verdict(&spread("aabbcc")), (Some(false), true));
    assert_eq!(verdict(&spread("ababab")), (Some(false), false));
    assert_eq!(verdict(&spread("")), (None, false));
    assert_eq!(verdict(&spread("abcab")), (None, false));

    let mut with_one_down = spread("abcabc");
    with_one_down.silence("n2");
    assert_eq!(verdict(&with_one_down), (Some(false), false));
}
