//! New disks, read-only disks, and disks that lose data.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use calamus_engine::Database;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::common::{
    BINARY, DONE, FAILED, Node, THREE, members, run, stderr, text, voters, wait_for,
};

/// A temporary directory and an unprivileged user. If the tests run as root, commands run as
/// uid 65534.
struct User(TempDir);

impl User {
    fn new() -> User {
        let user = User(tempfile::tempdir().unwrap());
        // That user may have no access to the build directory.
        let from = BINARY;
        let to = user.path("calamus");
        assert!(
            fs::hard_link(from, &to).is_ok()
                || Command::new("cp")
                    .arg(from)
                    .arg(&to)
                    .status()
                    .unwrap()
                    .success()
        );
        fs::set_permissions(user.0.path(), Permissions::from_mode(0o755)).unwrap();
        user
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn chmod(&self, arguments: &str) {
        assert!(
            Command::new("chmod")
                .args(arguments.split(' '))
                .current_dir(self.0.path())
                .status()
                .unwrap()
                .success()
        );
    }

    /// Runs the binary in the directory and returns its stderr.
    #[track_caller]
    fn run(&self, arguments: &str, code: Option<i32>) -> String {
        let mut command = Command::new(self.path("calamus"));
        if rustix::process::geteuid().is_root() {
            command.uid(65_534).gid(65_534);
        }
        let output = command
            .args(arguments.split(' '))
            .env_clear()
            .current_dir(self.0.path())
            .output()
            .unwrap();
        assert_eq!(
            output.status.code(),
            code,
            "{arguments}: {}",
            stderr(&output)
        );
        stderr(&output)
    }
}

impl Drop for User {
    fn drop(&mut self) {
        self.chmod("-R u+rwX .");
    }
}

#[test]
fn new_disks_are_empty_and_read_only_ones_can_be_read() {
    let user = User::new();
    let disks = ["node", "backups", "restored", "saved", "embedded"];
    for disk in disks {
        for name in ["lost+found", ".snapshot"] {
            fs::create_dir_all(user.path(&format!("mnt/{disk}/{name}"))).unwrap();
        }
    }
    let config = user.path("calamus.toml");
    fs::write(
        &config,
        format!(
            "[backup.targets.near]\nurl = {:?}\n",
            text(&user.path("mnt/backups"))
        ),
    )
    .unwrap();
    let flags = [
        "--name",
        "n1",
        "--listen",
        "127.0.0.1:0",
        "--bootstrap",
        "--config",
        text(&config),
    ];
    let mut node = Node::start(&user.path("mnt/node"), &flags);
    node.put("k", "v");
    assert_eq!(
        run(&[
            "backup",
            "full",
            "--target",
            "near",
            "--node",
            &node.address
        ])
        .status
        .code(),
        DONE
    );
    node.process.stop(Signal::TERM);
    let open = Database::open(&user.path("mnt/embedded")).unwrap();
    user.chmod("a=r mnt/embedded/lock");
    user.chmod("-R a=rX mnt/node mnt/backups");
    user.chmod("777 mnt/restored mnt/saved mnt/embedded");
    disks
        .iter()
        .for_each(|disk| user.chmod(&format!("0 mnt/{disk}/lost+found")));
    // Simulate mount points: the parent directory allows no creation or rename.
    user.chmod("111 mnt");

    assert!(user.run("check mnt/embedded", FAILED).contains("in use"));
    drop(open);
    user.run("cluster recover --dir mnt/node", Some(4));
    for command in [
        "check mnt/node",
        "journal mnt/node",
        "page mnt/node 0",
        "salvage mnt/node mnt/saved",
        "check mnt/saved",
        "backup list --at mnt/backups",
        "backup verify --at mnt/backups",
        "backup expire --at mnt/backups --keep-chains 1",
        "restore --from mnt/backups --to mnt/restored",
        "check mnt/restored",
    ] {
        user.run(command, DONE);
    }
    assert!(
        user.path("mnt/saved/lost+found").exists()
            && !user.path("mnt/saved/unfinished.salvage").exists()
    );
    assert!(
        user.run("salvage mnt/node mnt/saved", FAILED)
            .contains("not empty")
    );
    assert!(
        user.run("serve --dir mnt/node", FAILED)
            .contains("is read-only")
    );
    // A copy that lacks its lock file.
    user.chmod("u+w mnt/node");
    fs::remove_file(user.path("mnt/node/lock")).unwrap();
    user.chmod("u-w mnt/node");
    user.run("check mnt/node", DONE);
}

/// Three nodes that hold the key `k`; the last one is stopped, with all of its pages in its data
/// file.
fn with_one_stopped(temp: &Path) -> ([PathBuf; 3], [Node; 3], File) {
    let dirs = ["n1", "n2", "n3"].map(|name| temp.join(name));
    let mut nodes = Node::cluster(temp, THREE);
    nodes[0].put("k", "v");
    wait_until_it_has(&nodes[2], "k");
    wait_for("the file `cluster` is there", || {
        dirs[2].join("cluster").exists().then_some(())
    });
    nodes[2].process.stop(Signal::TERM);
    let data = calamus_harness::compare::data_file(&dirs[2]);
    (
        dirs,
        nodes,
        File::options().write(true).open(data.unwrap()).unwrap(),
    )
}

fn has(node: &Node, key: &str) -> bool {
    run(&[
        "get",
        "t",
        key,
        "--local",
        "--timeout",
        "1",
        "--endpoints",
        &node.address,
    ])
    .stdout
        == b"v"
}

fn wait_until_it_has(node: &Node, key: &str) {
    wait_for("the node has the key", || has(node, key).then_some(()));
}

#[test]
fn a_root_is_repaired_with_the_scrub_turned_off() {
    let temp = tempfile::tempdir().unwrap();
    let (dirs, _nodes, data) = with_one_stopped(temp.path());
    data.write_all_at(b"damage", 2 * 8192 + 4000).unwrap();
    let node = Node::start(&dirs[2], &["--scrub-mib-s", "0"]);
    wait_for("a repair", || {
        (has(&node, "k") && members(&node.address)?[2]["damage_repaired"] == 1).then_some(())
    });
    assert!(!dirs[2].join("damaged-1").exists());
}

#[test]
#[ignore = "long"]
fn a_node_is_reseeded_if_no_peer_has_the_page_version_it_needs() {
    let temp = tempfile::tempdir().unwrap();
    let (dirs, mut nodes, data) = with_one_stopped(temp.path());
    data.write_all_at(b"damage", 2 * 8192 + 4000).unwrap();
    nodes[0].put("later", "v");
    // The peers' shutdown checkpoints overwrite the page version that n3 needs.
    for node in 0..2 {
        wait_until_it_has(&nodes[node], "later");
        nodes[node].process.stop(Signal::TERM);
        nodes[node] = Node::start(&dirs[node], &[]);
    }
    nodes[2] = Node::spawn(&dirs[2], &[]);
    wait_for("the files are set aside", || {
        dirs[2].join("damaged-1").exists().then_some(())
    });
    wait_until_it_has(&nodes[2], "later");
    voters(&nodes[0].address, 3);
}

#[test]
#[ignore = "long"]
fn a_truncated_data_file_is_reseeded_at_the_next_start() {
    let temp = tempfile::tempdir().unwrap();
    let (dirs, _nodes, data) = with_one_stopped(temp.path());
    let mut node = Node::start(&dirs[2], &["--scrub-mib-s", "0"]);
    wait_until_it_has(&node, "k");
    data.set_len(2 * 8192).unwrap();
    assert!(has(&node, "k"), "its pages are cached");
    node.process.end(Signal::KILL);
    wait_until_it_has(&Node::start(&dirs[2], &[]), "k");
    assert!(dirs[2].join("damaged-1").exists());
}

#[test]
fn a_leader_does_not_replicate_a_page_corrupted_after_it_was_read() {
    let temp = tempfile::tempdir().unwrap();
    let (dirs, nodes, data) = with_one_stopped(temp.path());
    let leader = Node::start(&dirs[2], &["--scrub-mib-s", "0"]);
    let succeeds = |line: &[&str]| {
        run(&[line, &["--endpoints", &leader.address]].concat())
            .status
            .success()
            .then_some(())
    };
    wait_until_it_has(&leader, "k");
    for page in 2..data.metadata().unwrap().len() / 8192 {
        data.write_all_at(b"damage", page * 8192 + 4000).unwrap();
    }
    wait_for("it leads", || succeeds(&["cluster", "transfer", "n3"]));
    wait_for("a write into the same page", || {
        succeeds(&["put", "t", "next", "v"])
    });
    for follower in &nodes[..2] {
        wait_until_it_has(follower, "next");
        assert!(!follower.process.read_log().contains("differs"));
    }
    // The leader has changed the pages that it had cached, and not those of the file.
    assert!(has(&leader, "k") && has(&leader, "next"));
}

#[test]
#[ignore = "long"]
fn a_member_with_a_damaged_home_file_is_reseeded() {
    let temp = tempfile::tempdir().unwrap();
    let (dirs, _nodes, _) = with_one_stopped(temp.path());
    fs::write(dirs[2].join("home"), "damage").unwrap();
    wait_until_it_has(&Node::start(&dirs[2], &[]), "k");
    assert!(dirs[2].join("damaged-1").exists());
}
