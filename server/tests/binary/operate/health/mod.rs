//! Each kind of trouble, in each display, for `default` and for an open, a closed and a dropped
//! database. The console shows the answer of `Cluster.Health`, as `status` does, and the alerts show
//! the metric of the findings.

mod displays;
mod scene;

use std::time::{Duration, Instant};

use rustix::process::Signal;

use self::displays::{Agrees, DISPLAYS, Observer};
use self::scene::Scene;

const DATABASES: [&str; 4] = ["default", "open", "closed", "dropped"];
/// The time from a trouble until all displays show it.
const AGREEMENT_LIMIT: Duration = Duration::from_secs(10);
/// Most checks start a process. Without a pause between them, the nodes would get too little CPU time.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

struct Trouble {
    name: &'static str,
    begin: fn(&mut Scene),
    /// The level of each of [`DATABASES`].
    levels: [&'static str; 4],
    /// A kind of finding that each database has if it is not healthy.
    kind: &'static str,
    tolerates: i64,
    /// Whether `cluster wait --all-databases` passes. It waits only for copies.
    is_complete: bool,
}

const fn no_trouble(name: &'static str, begin: fn(&mut Scene)) -> Trouble {
    Trouble {
        name,
        begin,
        levels: ["healthy"; 4],
        kind: "",
        tolerates: 1,
        is_complete: true,
    }
}

/// Each begins where the last has left the cluster.
const TROUBLES: [Trouble; 16] = [
    no_trouble("none", |_| {}),
    Trouble {
        name: "a node hangs",
        begin: |scene| scene.signal(2, Signal::STOP),
        levels: ["degraded"; 4],
        kind: "node",
        tolerates: 0,
        is_complete: false,
    },
    no_trouble("it continues", |scene| scene.signal(2, Signal::CONT)),
    Trouble {
        name: "a node is down",
        begin: |scene| scene.end(2, Signal::KILL),
        levels: ["degraded"; 4],
        kind: "node",
        tolerates: 0,
        is_complete: false,
    },
    Trouble {
        name: "two nodes are down",
        begin: |scene| scene.end(1, Signal::KILL),
        levels: ["failing"; 4],
        kind: "no_quorum",
        tolerates: -1,
        is_complete: false,
    },
    no_trouble("both are back", |scene| scene.restart(&[1, 2], &[])),
    no_trouble("a lost copy is replaced", Scene::lose_dropped_copy),
    Trouble {
        name: "the leaders are frozen",
        begin: |scene| scene.freeze(true),
        levels: ["failing", "failing", "healthy", "healthy"],
        kind: "frozen",
        tolerates: 1,
        is_complete: true,
    },
    no_trouble("they are thawed", |scene| scene.freeze(false)),
    Trouble {
        name: "etcd's alarms are raised",
        begin: |scene| scene.set_alarms("ACTIVATE"),
        levels: ["failing", "failing", "failing", "healthy"],
        kind: "alarm",
        tolerates: 1,
        is_complete: true,
    },
    no_trouble("they are disarmed", |scene| scene.set_alarms("DEACTIVATE")),
    Trouble {
        name: "a node is short of space",
        begin: |scene| scene.restart_last(&["--space-high-mib=1000000000"]),
        levels: ["degraded", "degraded", "degraded", "healthy"],
        kind: "disk_space",
        tolerates: 1,
        is_complete: true,
    },
    no_trouble("it has space again", |scene| scene.restart_last(&[])),
    Trouble {
        name: "quotas are reached",
        begin: |scene| scene.fill(),
        levels: ["healthy", "failing", "failing", "healthy"],
        kind: "quota",
        tolerates: 1,
        is_complete: true,
    },
    no_trouble("they are raised", |scene| scene.set_quotas("--max-mib=100")),
    Trouble {
        name: "backups fail",
        begin: |scene| scene.break_backups(),
        levels: ["degraded", "degraded", "degraded", "healthy"],
        kind: "backup_location",
        tolerates: 1,
        is_complete: true,
    },
];

/// The name keeps other tests off its processor: see `tests/run`.
#[test]
#[ignore = "long"]
fn all_displays_of_a_loaded_cluster_agree_on_each_trouble_of_each_kind_of_database() {
    let mut scene = Scene::start();
    for trouble in &TROUBLES {
        (trouble.begin)(&mut scene);
        let began = Instant::now();
        let observer = &scene.observer;
        std::thread::scope(|threads| {
            for (name, agrees) in DISPLAYS {
                threads.spawn(move || await_agreement(observer, trouble, name, agrees));
            }
        });
        println!("{}: {:.1?}", trouble.name, began.elapsed());
    }
}

/// Looks at the display `name` until it shows the trouble. A look counts if it has begun in time.
fn await_agreement(observer: &Observer, trouble: &Trouble, name: &str, agrees: Agrees) {
    let began = Instant::now();
    loop {
        let is_last_look = began.elapsed() > AGREEMENT_LIMIT;
        if agrees(observer, trouble) {
            return;
        }
        assert!(
            !is_last_look,
            "{}: {name} differs\n{}",
            trouble.name,
            observer.text(&["status"])
        );
        std::thread::sleep(LOOK_INTERVAL);
    }
}
