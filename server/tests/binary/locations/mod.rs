//! Scheduled backups whose location loses them, gets a second writer, or a new key, and rewinds. The
//! simulation has the same faults among failing nodes.

mod budget;
mod rewind;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    BackupBed, CLOSING, Node, calamus, open_databases, stderr, stdout, text, wait_for,
};
use crate::s3::S3Server;

const FREQUENT: &str = "incremental_every = \"1s\"\nfull_every = \"1h\"\n";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
fn call(node: &Node, line: &str) -> String {
    let output = try_call(node, line);
    assert!(output.status.success(), "{line}: {output:?}");
    stdout(&output).trim_end().to_owned()
}

fn try_call(node: &Node, line: &str) -> Output {
    let mut command = calamus(&words(line));
    command
        .args(["--endpoints", &node.address])
        .output()
        .unwrap()
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn health_of(node: &Node, database: &str) -> Value {
    let all = wait_for("the health is known", || {
        let listed = json(&try_call(node, "cluster status --json"));
        let all = listed["health"]["databases"].as_array()?;
        (!all.is_empty()).then(|| all.clone())
    });
    let found = all
        .into_iter()
        .find(|one| one["name"] == database && one["dropped"] != true);
    found.unwrap_or_default()
}

/// Waits for a finding of this kind, and returns its text.
fn finding(node: &Node, database: &str, kind: &str) -> String {
    wait_for(&format!("health finds {kind}"), || {
        let health = health_of(node, database);
        let found = health["findings"]
            .as_array()?
            .iter()
            .find(|one| one["kind"] == kind)?;
        Some(found["text"].as_str()?.to_owned())
    })
}

/// Writes a key, and waits until health reports that write as restorable.
fn put_and_await_backup(node: &Node, database: &str, value: &str) {
    let put = json(&try_call(
        node,
        &format!("put t k {value} --database {database} --json"),
    ));
    let txn = put["txn_id"].as_u64().unwrap();
    wait_for("the write is backed up", || {
        let health = health_of(node, database);
        let newest = health["restorable"][0]["ranges"].as_array()?.last()?;
        (newest["last_txn"].as_u64()? >= txn).then_some(())
    });
}

fn await_closing(node: &Node) {
    wait_for("all databases are closed", || {
        open_databases(node).is_empty().then_some(())
    });
}

impl BackupBed {
    fn command(&self, line: &str) -> Output {
        calamus(&words(line))
            .envs(self.environment.clone())
            .output()
            .unwrap()
    }

    /// Starts a node at a new address. A clone that reaches its original would refuse to start.
    fn start_elsewhere(&self, directory: &str) -> Node {
        let flags = format!(
            "--directory-was-moved --listen 127.0.0.1:0 --config {}",
            text(&self.config)
        );
        Node::spawn_with(&self.dir(directory), &words(&flags), &self.environment).when_ready()
    }

    fn list(&self, flags: &str) -> Value {
        json(&self.command(&format!("backup list --at {} --json {flags}", self.place)))
    }

    /// The value of the key in a restore of the newest state; `None` if that fails.
    fn restored_value(&self, flags: &str) -> Option<String> {
        let temp = tempfile::tempdir().unwrap();
        let to = temp.path().join("restored");
        let restore = format!("restore --from {} --to {} {flags}", self.place, text(&to));
        if !self.command(&restore).status.success() {
            return None;
        }
        let database = calamus_engine::Database::open(&to).unwrap();
        let state = database.read();
        let value = state.get("t", b"k").unwrap()?.value.to_vec().unwrap();
        String::from_utf8(value).ok()
    }

    /// The only folder of a named database in the directory `backups`.
    fn only_folder(&self) -> PathBuf {
        let mut folders = fs::read_dir(self.dir("backups/databases")).unwrap();
        folders.next().unwrap().unwrap().path()
    }
}

fn copy_directory(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.unwrap().success());
}

fn a_clone_stops_and_both_sides_say_so(bed: &BackupBed) {
    bed.schedule(FREQUENT);
    let mut original = bed.bootstrap("n1", &[]);
    put_and_await_backup(&original, "default", "common");
    original.process.stop(Signal::TERM);
    copy_directory(&bed.dir("n1"), &bed.dir("clone"));
    let original = bed.start_elsewhere("n1");
    put_and_await_backup(&original, "default", "original");

    let clone = bed.start_elsewhere("clone");
    clone.put("k", "clone");
    assert!(finding(&clone, "default", "backup_location").contains("is a clone"));
    assert!(finding(&original, "default", "backup_shared").contains(&clone.address));
    assert_eq!(
        health_of(&clone, "default")["restorable"],
        serde_json::json!([])
    );
    let by_command = bed.command(&format!(
        "backup full --target near --node {}",
        clone.address
    ));
    assert!(
        stderr(&by_command).contains("another history"),
        "{by_command:?}"
    );

    let verified = bed.command(&format!("backup verify --deep --at {}", bed.place));
    assert!(
        verified.status.success() && stderr(&verified).contains("was refused"),
        "{verified:?}"
    );
    assert_eq!(bed.restored_value("").as_deref(), Some("original"));
}

#[test]
#[ignore = "long"]
fn a_clone_leaves_a_directory_alone() {
    a_clone_stops_and_both_sides_say_so(&BackupBed::new(""));
}

#[test]
#[ignore = "long"]
fn a_clone_leaves_a_bucket_alone() {
    let server = S3Server::start(1);
    a_clone_stops_and_both_sides_say_so(&BackupBed::in_bucket(&server, "shared"));
}

#[test]
#[ignore = "long"]
fn a_clone_that_starts_with_its_original_takes_no_backup_by_command() {
    let bed = BackupBed::new("incremental_every = \"5s\"\n");
    let mut original = bed.bootstrap("n1", &[]);
    put_and_await_backup(&original, "default", "common");
    original.process.stop(Signal::TERM);
    copy_directory(&bed.dir("n1"), &bed.dir("clone"));
    let original = bed.start_elsewhere("n1");
    let clone = bed.start_elsewhere("clone");

    // Either may get the location, but not both.
    let mut winners = Vec::new();
    for (node, name) in [(&clone, "clone"), (&original, "original")] {
        node.put("k", name);
        let taken = bed.command(&format!(
            "backup incremental --target near --node {}",
            node.address
        ));
        if taken.status.success() {
            winners.push((node, name));
        }
    }
    let [(owner, name)] = winners[..] else {
        panic!("{} of the two have taken a backup", winners.len());
    };
    assert_eq!(bed.restored_value("").as_deref(), Some(name));
    finding(owner, "default", "backup_shared");
    put_and_await_backup(owner, "default", "later");
}

#[test]
#[ignore = "long"]
fn a_closed_database_gets_a_new_backup_after_each_kind_of_loss() {
    let bed = BackupBed::new(FREQUENT);
    let node = bed.bootstrap("n1", &words(CLOSING));
    call(&node, "database create shop");
    let backups = || {
        let mut all: Vec<_> = fs::read_dir(bed.only_folder())
            .unwrap()
            .map(|one| one.unwrap().path())
            .collect();
        all.sort();
        all
    };
    let losses: [(&str, &dyn Fn()); 4] = [
        ("newest", &|| {
            fs::remove_dir_all(backups().last().unwrap()).unwrap()
        }),
        ("part", &|| {
            fs::remove_file(backups().last().unwrap().join("part-000001")).unwrap()
        }),
        ("folder", &|| fs::remove_dir_all(bed.only_folder()).unwrap()),
        ("location", &|| {
            fs::rename(bed.dir("backups"), bed.dir("gone")).unwrap()
        }),
    ];
    put_and_await_backup(&node, "shop", "first");
    for (loss, lose) in losses {
        put_and_await_backup(&node, "shop", loss);
        await_closing(&node);
        lose();
        wait_for(&format!("a repair after the loss of the {loss}"), || {
            bed.restored_value("--database shop")
                .filter(|value| value == loss)
        });
    }
}

#[test]
#[ignore = "long"]
fn a_new_key_reaches_a_closed_database_and_the_list_names_the_keys() {
    let bed = BackupBed::new("");
    let key = text(&bed.dir("key")).to_owned();
    let draw_key = || {
        let said = stdout(&bed.command(&format!("backup key {key}")));
        said.split("new key is ")
            .nth(1)
            .unwrap()
            .split('.')
            .next()
            .unwrap()
            .to_owned()
    };
    let first = draw_key();
    bed.schedule(&format!("{FREQUENT}key_file = \"{key}\"\n"));
    let node = bed.bootstrap("n1", &words(CLOSING));
    call(&node, "database create shop");
    put_and_await_backup(&node, "shop", "secret");
    await_closing(&node);

    let second = draw_key();
    let flags = format!("--database shop --key-file {key}");
    let listed = wait_for("a chain under the new key", || {
        Some(bed.list(&flags)).filter(|listed| listed["chains"][1].is_array())
    });
    assert_eq!(listed["chains"][0][0]["keys"][0], first.as_str());
    assert_eq!(listed["chains"][1][0]["keys"], serde_json::json!([second]));
    assert_eq!(
        listed["restorable"].as_array().unwrap().len(),
        1,
        "{listed}"
    );
    let by_node = format!(
        "backup list --database shop --target near --node {}",
        node.address
    );
    let table = stdout(&bed.command(&by_node));
    assert!(
        table.contains(&first) && table.contains("restorable from"),
        "{table}"
    );

    let newest_line = fs::read_to_string(&key)
        .unwrap()
        .lines()
        .next()
        .unwrap()
        .to_owned();
    fs::write(&key, newest_line).unwrap();
    assert_eq!(bed.restored_value(&flags).as_deref(), Some("secret"));
}

#[test]
#[ignore = "long"]
fn a_look_at_a_closed_database_takes_one_request_and_opens_nothing() {
    const DATABASES: u64 = 8;
    let server = S3Server::start(1);
    let bed = BackupBed::in_bucket(&server, "idle");
    bed.schedule("full_every = \"1h\"\nincremental_every = \"20s\"\n");
    let node = bed.bootstrap("n1", &words(CLOSING));
    let names: Vec<_> = (0..DATABASES).map(|number| format!("db{number}")).collect();
    for name in &names {
        call(&node, &format!("database create {name}"));
    }
    let look_age =
        |name: &str| health_of(&node, name)["restorable"][0]["checked_seconds_ago"].as_u64();
    wait_for("all have a backup", || {
        let has_range =
            |name: &String| health_of(&node, name)["restorable"][0]["ranges"][0].is_object();
        names.iter().all(has_range).then_some(())
    });
    await_closing(&node);

    let before = server.requests_about("databases");
    let began = std::time::Instant::now();
    for name in &names[..2] {
        wait_for("its turn has come", || {
            assert_eq!(open_databases(&node), Vec::<String>::new());
            (look_age(name)? + 1 < began.elapsed().as_secs()).then_some(())
        });
    }
    let requests = server.requests_about("databases") - before;
    assert!((2..=DATABASES).contains(&requests), "{requests} requests");
}

#[test]
#[ignore = "long"]
fn the_chains_of_earlier_releases_are_continued() {
    for (fixture, database) in [("c825240", "default"), ("databases", "open")] {
        let bed = BackupBed::new("incremental_every = \"1s\"\n");
        let archive = format!(
            "{}/tests/fixtures/{fixture}.tar.gz",
            env!("CARGO_MANIFEST_DIR")
        );
        let unpacked = Command::new("tar")
            .args(["-xzf", &archive])
            .current_dir(bed.dir(""))
            .status();
        assert!(unpacked.unwrap().success());
        let flags = format!("--database {database}");
        let before = bed.list(&flags)["chains"][0].take();

        let node = bed.start_elsewhere("node");
        put_and_await_backup(&node, database, "today");
        let listed = bed.list(&flags);
        let (old, chain) = (
            before.as_array().unwrap(),
            listed["chains"][0].as_array().unwrap(),
        );
        assert!(
            chain.starts_with(old) && chain.len() > old.len(),
            "{listed}"
        );
        assert_eq!(
            listed["restorable"].as_array().unwrap().len(),
            1,
            "{listed}"
        );
        assert_eq!(bed.restored_value(&flags).as_deref(), Some("today"));
    }
}
