//! What a joining node is filled from, as its operator says.

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{BackupBed, Node, members, run, run_ok, stderr, text, wait_for};
use crate::s3::S3Server;

/// Little journal, so that a node that joins has to be filled.
const FLAGS: [&str; 6] = ["--checkpoint-mib", "1", "--retention-mib", "0", "--reserve-mib", "8"];

/// A cluster of one, with backups in a target that is called `near`, and with commits behind them.
struct Bed {
    home: BackupBed,
    first: Option<Node>,
}

impl Bed {
    fn new(home: BackupBed) -> Bed {
        let mut bed = Bed { home, first: None };
        bed.first = Some(bed.start("n1", &["--bootstrap"]).when_ready());
        for number in 0..40 {
            bed.put(number);
        }
        run_ok(&["backup", "full", "--target", "near", "--node", bed.address()]);
        bed.put(40);
        run_ok(&["backup", "incremental", "--target", "near", "--node", bed.address()]);
        bed.put(41);
        wait_for("the journal is purged, so that a new node needs pages", || {
            bed.status("n1")?["purged"]["index"].as_u64()
        });
        bed
    }

    fn in_a_directory() -> Bed {
        Bed::new(BackupBed::new(""))
    }

    fn address(&self) -> &str {
        &self.first.as_ref().expect("it runs as long as the test").address
    }

    fn put(&self, number: u32) {
        let value = format!("{number:08}").repeat(15_000);
        run_ok(&["put", "t", &format!("key{number}"), &value, "--endpoints", self.address()]);
    }

    /// A node that listens; it may not be ready yet.
    fn start(&self, name: &str, more: &[&str]) -> Node {
        self.home.spawn(name, &[&FLAGS, more].concat())
    }

    /// What the cluster says of a node.
    fn status(&self, name: &str) -> Option<Value> {
        members(self.address())?.into_iter().find(|node| node["name"] == name && node["unreachable"] == false)
    }

    /// Waits until a node votes, and has applied what the first one has. Returns what it says.
    fn is_member(&self, name: &str) -> Value {
        wait_for(&format!("{name} is a voter with all that there is"), || {
            let (first, found) = (self.status("n1")?, self.status(name)?);
            let same = found["digest"] == first["digest"] && found["applied"] == first["applied"];
            (found["voter"] == true && same).then_some(found)
        })
    }
}

/// Fills a node from the backups of `bed`, and compares it with the first one.
fn is_filled_from_backups(bed: &Bed, wish: &str) {
    let mut node = bed.start("n2", &["--join", bed.address(), "--seed-from", wish]);
    node.ready();
    let found = bed.is_member("n2");
    assert_eq!(found["seedings_begun"], 0, "pages came from a node: {found}");
    assert!(found["seedings_resumed"].as_u64() > Some(0) && found["generation"].as_u64() > Some(1), "{found}");
    assert!(!bed.home.dir("n2/seed-from").exists(), "the wish was fulfilled");
    let scan = |address: &str| run_ok(&["scan", "t", "--endpoints", address]);
    assert_eq!(scan(&node.address), scan(bed.address()));
}

#[test]
fn a_node_is_filled_from_a_backup_target_of_its_configuration() {
    is_filled_from_backups(&Bed::in_a_directory(), "backup:near");
}

#[test]
fn a_node_is_filled_from_a_place_with_backups() {
    let bed = Bed::in_a_directory();
    let place = format!("backup:{}", text(&bed.home.dir("backups")));
    is_filled_from_backups(&bed, &place);
}

/// One answer in ten of the bucket fails, or is cut.
#[test]
fn a_node_is_filled_from_a_bucket() {
    let server = S3Server::start(11);
    let bed = Bed::new(BackupBed::in_bucket(&server, "calamus"));
    server.go_wrong(10);
    is_filled_from_backups(&bed, "backup:near");
}

/// Where the wish cannot be met, the node is filled all the same.
#[test]
fn backups_that_are_not_there_are_passed_over() {
    let bed = Bed::in_a_directory();
    std::fs::remove_dir_all(bed.home.dir("backups")).expect("it was made");
    let mut node = bed.start("n2", &["--join", bed.address(), "--seed-from", "backup:near"]);
    node.ready();
    let found = bed.is_member("n2");
    assert_eq!(found["seedings_begun"], 1, "{found}");
}

#[test]
fn what_cannot_be_meant_is_refused_and_changes_nothing() {
    let bed = Bed::in_a_directory();
    let dir = bed.home.dir("n9");
    for (wish, why) in [("follower", "`leader`"), ("node:a b", "node name"), ("backup:gs://x/y", "`gs`")] {
        let output = run(&["serve", "--dir", text(&dir), "--join", bed.address(), "--seed-from", wish]);
        assert!(!output.status.success() && stderr(&output).contains(why), "{wish}: {}", stderr(&output));
        assert!(!dir.exists(), "{wish}");
    }
    let mut node = bed.start("n2", &["--join", bed.address()]);
    node.ready();
    bed.is_member("n2");
    let wished = bed.home.dir("n2/seed-from");
    let add = |wish: &str| run(&["cluster", "add", &node.address, "--seed-from", wish, "--endpoints", bed.address()]);
    for (wish, why) in [("backup:far", "near"), ("backup:/etc", "serve --seed-from")] {
        let output = add(wish);
        assert!(!output.status.success() && stderr(&output).contains(why), "{wish}: {}", stderr(&output));
        assert!(!wished.exists(), "{wish}");
    }
    // A wish for the next time is kept; the last one counts.
    for wish in ["backup:near", "node:n1", "leader"] {
        let output = add(wish);
        assert!(output.status.success(), "{wish}: {}", stderr(&output));
        assert_eq!(std::fs::read_to_string(&wished).expect("it is noted").trim(), wish);
    }
    assert!(add("any").status.success() && !wished.exists());
    // One of another time, which the configuration does not know any more, keeps nobody from starting.
    node.process.stop(Signal::TERM);
    std::fs::write(&wished, "backup:gone\n").expect("it may be written");
    bed.start("n2", &[]).ready();
}

#[test]
fn a_node_that_is_being_filled_leads_its_clients_to_the_others() {
    let mut bed = Bed::in_a_directory();
    bed.first = None;
    bed.first.insert(bed.start("n1", &["--seed-mib-s", "1"])).ready();
    (42..100).for_each(|number| bed.put(number));
    let node = bed.start("n2", &["--join", bed.address()]);
    wait_for("it names the other node while it is filled", || {
        let all: Value =
            serde_json::from_str(&run_ok(&["cluster", "status", "--json", "--endpoints", &node.address])).ok()?;
        (all["nodes"][0]["name"] == "n1" && all["nodes"][1]["seeding"].is_object()).then_some(())
    });
    assert!(run_ok(&["get", "t", "key1", "--endpoints", &node.address]).starts_with("00000001"));
}
