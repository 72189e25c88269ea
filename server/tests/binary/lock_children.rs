//! While one program runs under `calamus lock`, no child of an earlier holder runs.

use std::path::PathBuf;
use std::time::Duration;

use calamus_harness::process::state;
use rustix::process::{Pid, Signal, kill_process};

use crate::clocks;
use crate::common::{DONE, Node, Process, calamus, is_alive, run, run_ok, stderr, wait_for};
use crate::leases::RENEWAL_STEP;
use crate::lock::{AFTER_KILL, HOUR};

/// Leaves an orphan in a session of its own, which ignores TERM. It prints its id, and the id of
/// the keeper.
const DETACH: &str =
    r#"(setsid sh -c 'trap "" TERM HUP; echo "ids $$ $0"; exec sleep 120' $PPID &)"#;

struct Bed {
    temp: tempfile::TempDir,
    node: Node,
}

/// A `calamus lock` whose command has detached a worker.
struct Holder {
    process: Process,
    worker: u32,
    keeper: Pid,
    lease: String,
}

impl Holder {
    fn freeze(&self) {
        self.process.signal(Signal::STOP);
        let is_frozen = || state(self.process.id()) == Some('T');
        wait_for("a frozen holder", || is_frozen().then_some(()));
    }
}

impl Bed {
    fn new() -> Bed {
        let temp = tempfile::tempdir().unwrap();
        let node = Node::bootstrap(&temp.path().join("n1"));
        Bed { temp, node }
    }

    fn log(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    fn arguments<'a>(&'a self, flags: &[&'a str], script: &'a str) -> Vec<&'a str> {
        [
            &["lock", "l", "--endpoints", &self.node.address],
            flags,
            &["--", "sh", "-c", script],
        ]
        .concat()
    }

    fn holder(&self, flags: &[&str], then: &str) -> Holder {
        let script = format!("echo $CALAMUS_LEASE; {DETACH}; {then}");
        let mut command = calamus(&self.arguments(flags, &script));
        command.envs(clocks::environment(self.temp.path()));
        let mut process = Process::spawn(command, &self.log("holder.log"));
        let lease = process.line("its lease", |line| Some(line.to_owned()));
        let (worker, keeper) = process.line("process ids", |line| {
            let (worker, keeper) = line.strip_prefix("ids ")?.split_once(' ')?;
            Some((worker.parse().ok()?, Pid::from_raw(keeper.parse().ok()?)?))
        });
        Holder {
            process,
            worker,
            keeper,
            lease,
        }
    }

    /// Ends the lease in place of its expiry. Fails unless it has outlived the worker.
    fn end_lease_after_worker(&self, lease: &str, worker: u32) {
        wait_for("the end of the worker", || {
            (!is_alive(worker)).then_some(())
        });
        self.node.end_lease(lease);
    }

    /// Joins the queue with a command that fails if the worker of `holder` exists.
    fn successor(&self, holder: &Holder) -> Process {
        let script = format!("! kill -0 {}", holder.worker);
        let log = self.log(&format!("after-{}.log", holder.worker));
        let successor = Process::start(&self.arguments(&["--ttl", HOUR], &script), &log);
        let keys = || run_ok(&["count", "locks", "--endpoints", &self.node.address]);
        wait_for("a queue", || (keys() == "2\n").then_some(()));
        successor
    }
}

#[test]
#[ignore = "long"]
fn the_lock_is_held_until_what_the_command_leaves_behind_is_gone() {
    let bed = Bed::new();
    let mut holder = bed.holder(&["--ttl", "600", "--kill-after", "0.5"], "exec sleep 120");
    let mut successor = bed.successor(&holder);
    assert_eq!(holder.process.end(Signal::TERM).code(), Some(143));
    assert_eq!(successor.wait().code(), DONE);
    assert!(
        holder
            .process
            .read_log()
            .contains(&format!("[{}]", holder.worker))
    );
}

#[test]
#[ignore = "long"]
fn a_child_gets_one_term_and_the_time_to_finish() {
    let bed = Bed::new();
    let go = bed.log("go");
    let worker = format!(
        r#"trap "echo term" TERM; echo ready; until [ -e {} ]; do sleep 0.05; done; echo finished"#,
        go.display()
    );
    let script = format!("sh -c '{worker}'; true");
    let arguments = bed.arguments(&["--ttl", "600", "--kill-after", "600"], &script);
    let mut holder = Process::start(&arguments, &bed.log("holder.log"));
    let next_line = |holder: &mut Process| holder.line("any text", |line| Some(line.to_owned()));
    assert_eq!(next_line(&mut holder), "ready");
    holder.signal(Signal::TERM);
    assert_eq!(next_line(&mut holder), "term");
    holder.wait_for_log("the lock is held until they are gone");
    assert_eq!(
        run(&bed.arguments(&["--wait", "0"], "true")).status.code(),
        Some(4)
    );
    std::fs::write(go, "").unwrap();
    assert_eq!(next_line(&mut holder), "finished");
    assert_eq!(holder.wait().code(), Some(143));
}

#[test]
#[ignore = "long"]
fn children_end_if_the_holder_is_killed_or_stopped() {
    for signal in [Signal::KILL, Signal::STOP] {
        let bed = Bed::new();
        let mut holder = bed.holder(&["--ttl", HOUR], "exec sleep 120");
        let mut successor = bed.successor(&holder);
        if signal == Signal::STOP {
            holder.freeze();
            clocks::set_ahead(bed.temp.path(), AFTER_KILL);
        } else {
            holder.process.signal(signal);
        }
        bed.end_lease_after_worker(&holder.lease, holder.worker);
        assert_eq!(successor.wait().code(), DONE, "after {signal:?}");
        if signal == Signal::STOP {
            assert_eq!(holder.process.end(Signal::CONT).code(), Some(3));
        }
    }
}

#[test]
#[ignore = "long"]
fn children_end_if_the_keeper_is_killed() {
    let bed = Bed::new();
    let mut holder = bed.holder(&["--ttl", "600"], "exec sleep 120");
    let mut successor = bed.successor(&holder);
    kill_process(holder.keeper, Signal::KILL).unwrap();
    assert_eq!(successor.wait().code(), DONE);
    assert_eq!(holder.process.wait().code(), Some(3));
}

#[test]
#[ignore = "long"]
fn a_successor_waits_for_a_holder_that_has_not_noticed_the_loss_of_its_key() {
    let bed = Bed::new();
    let mut holder = bed.holder(
        &["--ttl", HOUR],
        r#"echo "$CALAMUS_LOCK_KEY" >&2; exec sleep 120"#,
    );
    let mut successor = bed.successor(&holder);
    let key = wait_for("the key", || {
        holder.process.read_log().lines().next().map(str::to_owned)
    });
    successor.wait_for_log("waiting for the lock");
    holder.freeze();
    run_ok(&["del", "locks", &key, "--endpoints", &bed.node.address]);
    // A successor that does not wait meets the worker in this time.
    std::thread::sleep(Duration::from_secs(4));
    clocks::set_ahead(bed.temp.path(), AFTER_KILL);
    bed.end_lease_after_worker(&holder.lease, holder.worker);
    assert_eq!(successor.wait().code(), DONE);
    assert_eq!(holder.process.end(Signal::CONT).code(), Some(3));
}

#[test]
#[ignore = "long"]
fn renewals_keep_the_command_running_beyond_the_time_to_live() {
    let bed = Bed::new();
    let home = bed.temp.path();
    let script = "trap 'echo alive' USR1; echo $CALAMUS_LEASE; while :; do sleep 0.05; done";
    let mut command = calamus(&bed.arguments(&["--ttl", HOUR], script));
    command.envs(clocks::environment(home));
    command.stdin(std::process::Stdio::null());
    let mut holder = Process::spawn(command, &bed.log("holder.log"));
    let lease = holder.line("its lease", |line| Some(line.to_owned()));
    for renewal in 1..=4 {
        let ahead = renewal * RENEWAL_STEP;
        bed.node
            .expect_renewal(&lease, || clocks::set_ahead(home, ahead));
        // The keeper asks for the time left once a second. A signal takes the same path as the
        // holder's answers, so the clock cannot outrun them.
        for second in 1..=4 {
            clocks::set_ahead(home, ahead + second);
            holder.signal(Signal::USR1);
            holder.line("a sign of life", |line| (line == "alive").then_some(()));
        }
    }
    assert_eq!(holder.end(Signal::TERM).code(), Some(143));
}

#[test]
#[ignore = "long"]
fn an_election_shows_its_leader_and_ends_its_children_before_the_next_one_runs() {
    let bed = Bed::new();
    let elect = ["elect", "l", "--endpoints", &bed.node.address];
    let show = [&elect[..], &["--show"]].concat();
    assert_eq!(run(&show).status.code(), Some(4));

    let script = format!("echo $CALAMUS_LEASE; {DETACH}; exec sleep 120");
    let arguments = [
        &elect[..],
        &["--value", "first", "--ttl", HOUR, "--", "sh", "-c", &script],
    ]
    .concat();
    let mut first = Process::start(&arguments, &bed.log("first.log"));
    let lease = first.line("its lease", |line| Some(line.to_owned()));
    let worker: u32 = first.line("process ids", |line| {
        line.strip_prefix("ids ")?.split_once(' ')?.0.parse().ok()
    });
    assert_eq!(run_ok(&show), "first\n");

    let script = format!("kill -0 {worker} || echo alone; echo started; exec sleep 120");
    let arguments = [
        &elect[..],
        &[
            "--value", "second", "--ttl", HOUR, "--", "sh", "-c", &script,
        ],
    ]
    .concat();
    let mut second = Process::start(&arguments, &bed.log("second.log"));
    second.wait_for_log(&format!("held by process {} on ", first.id()));
    assert_eq!(run_ok(&show), "first\n");
    first.signal(Signal::KILL);
    bed.end_lease_after_worker(&lease, worker);
    assert_eq!(
        second.line("any text", |line| Some(line.to_owned())),
        "alone"
    );
    assert_eq!(run_ok(&show), "second\n");

    assert_eq!(second.end(Signal::TERM).code(), Some(143));
    assert_eq!(run(&show).status.code(), Some(4));
    assert_eq!(
        run(&elect).status.code(),
        Some(2),
        "it needs a value and a command, or --show"
    );
}

#[test]
#[ignore = "long"]
fn a_waiter_is_told_who_holds_the_lock() {
    let bed = Bed::new();
    let mut holder = bed.holder(&["--ttl", "600", "--kill-after", "0"], "exec sleep 120");
    let who = format!("held by process {} on ", holder.process.id());
    let mut waiter = bed.successor(&holder);
    waiter.wait_for_log(&who);
    for wait in ["0", "0.2"] {
        let said = stderr(&run(&bed.arguments(&["--wait", wait], "true")));
        let (_, last_words) = said.split_once("was not taken").unwrap();
        assert!(
            last_words.contains(&who) && last_words.contains("1 more"),
            "{said}"
        );
    }
    assert_eq!(waiter.end(Signal::INT).code(), Some(130));
    assert_eq!(waiter.read_log().matches(&who).count(), 2);
    holder.process.end(Signal::TERM);
}
