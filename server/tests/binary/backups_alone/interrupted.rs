//! What commands and backups leave when a signal ends them.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use super::{back_up, hang};
use crate::common::{BackupBed, Node, Process, run, run_ok, text, wait_for};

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

#[test]
fn a_dump_without_a_position_removes_its_partial_file() {
    let temp = tempfile::tempdir().unwrap();
    let [input, dump, partial] =
        ["in.csv", "t.dump", "t.dump.partial"].map(|name| temp.path().join(name));
    let node = Node::bootstrap(&temp.path().join("n1"), "n1");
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
        &node.address,
    ]);
    let arguments = ["dump", "t", text(&dump), "--endpoints", &node.address];
    wait_for("a dump is interrupted before its end", || {
        let _ = fs::remove_file(&dump);
        let mut process = Process::start(&arguments, &temp.path().join("dump.log"));
        let has_begun = || dump.exists() || partial.metadata().is_ok_and(|found| found.len() > 0);
        wait_for("the dump begins", || has_begun().then_some(()));
        process.end(Signal::TERM);
        assert!(!partial.exists());
        (!dump.exists()).then_some(())
    });
}

#[test]
fn the_next_backup_removes_an_interrupted_one_that_cannot_resume() {
    let bed = BackupBed::new("");
    let node = bed.node("n1", &["--bootstrap"]);
    let interrupted = bed.dir("backups/20200101t000000.000000z-00000000");
    fs::create_dir_all(&interrupted).unwrap();
    for name in ["progress", "part-000001", "part-000002.partial"] {
        fs::write(interrupted.join(name), "x").unwrap();
    }
    back_up(&node);
    assert!(!interrupted.exists());
    assert_eq!(count(&bed.dir("backups")), 1);
}
