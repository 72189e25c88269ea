//! The named databases and the backup of `fixtures/databases.sh`, which every later version must open.

use std::process::Command;

use crate::common::{Node, run_ok, text};

#[test]
fn a_catalog_its_copies_and_their_backups_are_read_from_stored_files() {
    let home = tempfile::tempdir().unwrap();
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/fixtures/databases.tar.gz"
    );
    let unpacked = Command::new("tar")
        .args(["-xzf", archive])
        .current_dir(home.path())
        .status();
    assert!(unpacked.unwrap().success());
    let config = home.path().join("node.toml");
    let target = format!("backup.targets.cold.url = '{}/backups'", text(home.path()));
    std::fs::write(&config, target).unwrap();

    let flags = [
        "--directory-was-moved",
        "--listen",
        "127.0.0.1:0",
        "--config",
        text(&config),
    ];
    let node = Node::start(&home.path().join("node"), &flags);
    let ask = |line: &str| {
        let mut words: Vec<_> = line.split(' ').collect();
        words.extend(["--endpoints", &node.address]);
        run_ok(&words)
    };
    ask("restore --as past --target cold --database open");
    for name in ["closed", "open", "past"] {
        assert_eq!(ask(&format!("get t k --database {name}")), name);
        ask(&format!("put t k later --database {name}"));
    }
    let listed = ask("database list closed --json");
    assert!(
        listed.contains("67108864") && listed.contains("\"plane\""),
        "{listed}"
    );
}
