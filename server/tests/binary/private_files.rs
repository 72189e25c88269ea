//! Whatever holds data is private to its owner under any umask, and existing directories keep their
//! modes.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use calamus_harness::process::clean_command;
use rustix::process::Signal;

use crate::common::{BINARY, Node, Process, free_address, stderr, text};

/// A command line in which `calamus` runs in `dir` without a umask.
fn without_umask(dir: &Path, line: &str) -> Command {
    let mut bash = clean_command("bash");
    bash.args([
        "-e",
        "-c",
        &format!("umask 0; {}", line.replace("calamus ", "\"$0\" ")),
        BINARY,
    ])
    .current_dir(dir);
    bash
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// The files and directories below `dir` on which others have any right.
fn open_below(dir: &Path) -> Vec<PathBuf> {
    let mut open = Vec::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() {
            open.extend(open_below(&path));
        }
        if mode(&path) & 0o077 != 0 {
            open.push(path);
        }
    }
    open
}

#[test]
fn all_files_are_private_without_a_umask() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("made");
    fs::create_dir(&dir).unwrap();
    let config = format!(
        "[backup.targets.near]\nurl = '{}'\n",
        text(&dir.join("backups"))
    );
    fs::write(temp.path().join("node.toml"), config).unwrap();
    let address = free_address();
    let serve = format!(
        "exec calamus serve --dir n1 --name n1 --listen {address} --bootstrap --etcd --config \
         ../node.toml"
    );
    let mut node = Node::listening(Process::spawn(
        without_umask(&dir, &serve),
        &temp.path().join("log"),
    ))
    .when_ready();
    let works = |line: &str| {
        let output = without_umask(&dir, line)
            .env("CALAMUS_ENDPOINTS", &address)
            .output()
            .unwrap();
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    };
    works("calamus put t k v");
    works("calamus put t s v --session session");
    works(&format!(
        "calamus backup full --target near --node {address}"
    ));
    works("calamus backup key key");
    works("calamus dump t t.dump");
    works(
        "calamus load t.dump --tree copy --entries --position loaded --acknowledged acknowledged",
    );
    works("calamus etcd export snapshot.db");
    works("calamus restore --from backups --to restored");
    node.process.stop(Signal::TERM);
    works("calamus salvage n1 salvaged");
    assert_eq!(open_below(&dir), Vec::<PathBuf>::new());
}

#[test]
fn an_open_directory_keeps_its_mode_and_open_data_is_reported() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("n1");
    fs::create_dir(&dir).unwrap();
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
    Node::bootstrap(&dir).process.stop(Signal::TERM);
    assert_eq!(open_below(&dir), Vec::<PathBuf>::new());
    let warns = || {
        let mut node = Node::start(&dir, &[]);
        node.process.stop(Signal::TERM);
        node.process.read_log().contains("chmod -R go-rwx")
    };
    assert!(!warns());
    assert!(
        Command::new("chmod")
            .args(["-R", "a+rX", text(&dir)])
            .status()
            .unwrap()
            .success()
    );
    assert!(warns());
    assert_eq!(mode(&dir), 0o755);
    assert_eq!(mode(&dir.join("g1/data")), 0o644);
}
