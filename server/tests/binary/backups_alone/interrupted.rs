//! What commands and backups leave when a signal ends them.

use std::fs;
use std::path::Path;

use calamus_harness::proxy::{AtHeal, Directions, Fault, FaultProxy};
use calamus_harness::serve::first_start;
use rustix::process::Signal;

use super::{back_up, hang};
use crate::common::{BackupBed, Node, Process, free_address, run, run_ok, text, wait_for};

fn count(folder: &Path) -> usize {
    fs::read_dir(folder).unwrap().count()
}

#[test]
#[ignore = "long"]
fn a_deep_verification_leaves_nothing_after_a_signal_and_the_next_one_clears_up_after_a_kill() {
    let temp = tempfile::tempdir().unwrap();
    let [hung, scratch, log] = ["hung", "scratch", "log"].map(|name| temp.path().join(name));
    hang(&hung);
    fs::create_dir(&scratch).unwrap();
    let start = || {
        let process = Process::start(
            &[
                "backup",
                "verify",
                "--deep",
                "--at",
                text(&hung),
                "--scratch",
                text(&scratch),
            ],
            &log,
        );
        wait_for("the command is ready for a signal", || {
            handles_term(&process).then_some(())
        });
        assert_eq!(count(&scratch), 1);
        process
    };
    assert!(!start().end(Signal::TERM).success());
    assert_eq!(count(&scratch), 0);

    start().end(Signal::KILL);
    assert_eq!(count(&scratch), 1);
    run(&[
        "backup",
        "verify",
        "--deep",
        "--at",
        text(&temp.path().join("empty")),
        "--scratch",
        text(&scratch),
    ]);
    assert_eq!(count(&scratch), 0);
}

fn handles_term(process: &Process) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap();
    let caught = status
        .lines()
        .find_map(|line| line.strip_prefix("SigCgt:"))
        .unwrap();
    u64::from_str_radix(caught.trim(), 16).unwrap() & (1 << (Signal::TERM.as_raw() - 1)) != 0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_without_a_position_removes_its_partial_file() {
    let temp = tempfile::tempdir().unwrap();
    let [input, dump, partial] =
        ["in.csv", "t.dump", "t.dump.partial"].map(|name| temp.path().join(name));
    let listen = free_address();
    let proxy = FaultProxy::start(&listen).await.unwrap();
    let address = proxy.address().to_string();
    let mut flags = first_start("n1", &listen, None);
    flags.extend(["--advertise", &address]);
    let _node = Node::start(&temp.path().join("n1"), &flags);
    let rows: String = (0..40)
        .map(|number| format!("k{number},{}\n", "x".repeat(500_000)))
        .collect();
    fs::write(&input, format!("key,value\n{rows}")).unwrap();
    run_ok(&[
        "load",
        text(&input),
        "--tree",
        "t",
        "--entries",
        "--endpoints",
        &address,
    ]);
    // The dump gets its first rows slowly, and the others never.
    let slow = Fault::throttle((1 << 20).try_into().unwrap());
    proxy.set(slow).await.unwrap();
    let arguments = ["dump", "t", text(&dump), "--endpoints", &address];
    let mut process = Process::start(&arguments, &temp.path().join("dump.log"));
    wait_for("the dump begins", || {
        partial.metadata().ok().filter(|found| found.len() > 0)
    });
    let held = Fault::blackhole(Directions::ToClient, AtHeal::Deliver);
    proxy.set(held).await.unwrap();
    process.end(Signal::TERM);
    assert!(!partial.exists() && !dump.exists());
}

#[test]
fn the_next_backup_removes_an_interrupted_one_that_cannot_resume() {
    let bed = BackupBed::new("");
    let node = bed.bootstrap("n1", &[]);
    let interrupted = bed.dir("backups/20200101t000000.000000z-00000000");
    fs::create_dir_all(&interrupted).unwrap();
    for name in ["progress", "part-000001", "part-000002.partial"] {
        fs::write(interrupted.join(name), "x").unwrap();
    }
    back_up(&node);
    assert!(!interrupted.exists());
    assert_eq!(count(&bed.dir("backups")), 1);
}
