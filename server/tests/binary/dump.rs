//! `dump` and `load` against a real node: round trips, interrupted dumps and spreadsheets.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Output;

use calamus_harness::process::clean_command;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{BINARY, DONE, FAILED, Node, stderr, stdout};

/// A node, and a directory in which command lines run.
struct Bed {
    node: Node,
    temp: tempfile::TempDir,
}

impl Bed {
    fn new() -> Bed {
        let temp = tempfile::tempdir().unwrap();
        Bed { node: Node::bootstrap(&temp.path().join("n1"), "n1"), temp }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// Runs a command line in bash.
    fn run(&self, line: &str) -> Output {
        let mut bash = clean_command("bash");
        bash.args(["-e", "-o", "pipefail", "-c", &line.replace("calamus ", "\"$0\" "), BINARY]);
        bash.current_dir(&self.temp).env("CALAMUS_ENDPOINTS", &self.node.address).output().unwrap()
    }

    /// Runs a command line that must succeed, and returns its stdout.
    #[track_caller]
    fn works(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.status.code(), DONE, "{line}: {}", stderr(&output));
        stdout(&output)
    }

    /// Runs a command line that must end with `code`, and say `words`.
    #[track_caller]
    fn fails(&self, line: &str, code: Option<i32>, words: &str) {
        let output = self.run(line);
        assert!(output.status.code() == code && stderr(&output).contains(words), "{line}: {}", stderr(&output));
    }

    #[track_caller]
    fn assert_equal_trees(&self, one: &str, other: &str) {
        assert_eq!(
            self.works(&format!("calamus scan {one} --hex")),
            self.works(&format!("calamus scan {other} --hex"))
        );
    }
}

#[test]
fn any_bytes_round_trip_and_a_truncated_dump_does_not_pass() {
    let bed = Bed::new();
    let all: String = (0..=255).map(|byte| format!("{byte:02x}")).collect();
    bed.works(&format!("calamus put t {all} {all} --hex; calamus put t a ''; calamus put t b $'\"\\r\\né'"));
    let summary: Value = serde_json::from_str(&bed.works("calamus dump t t.dump --json")).unwrap();
    assert_eq!((&summary["entries"], &summary["bytes"]), (&3.into(), &519.into()));
    assert_eq!(bed.works("calamus dump t --json"), bed.read("t.dump"), "the summary stays out of the dump");
    bed.works("calamus load t.dump --tree file --entries; calamus dump t | gzip | calamus load --tree pipe --entries");
    bed.assert_equal_trees("t", "file");
    bed.assert_equal_trees("t", "pipe");

    bed.fails("head -n 4 t.dump | calamus load --tree cut --entries", FAILED, "cut off after 3 entries");
    bed.fails("head -c 100 t.dump | calamus load --tree cut --entries", FAILED, "cut off");
    bed.fails("calamus dump t t.csv", FAILED, "the key is not UTF-8");
    bed.fails("calamus dump t t.jsonl --from a", FAILED, "key `a`");
    bed.fails("calamus dump missing t.csv", Some(4), "calamus trees");
    bed.fails("calamus dump t --position p", Some(2), "regular file");
    assert!(!bed.path("t.csv").exists() && !bed.path("t.csv.partial").exists());
    assert_eq!(bed.works("calamus dump t --format csv --from a"), "key,value\r\na,\r\nb,\"\"\"\r\né\"\r\n");
}

#[test]
fn a_table_loads_from_stdin_and_dumps_as_documents() {
    let bed = Bed::new();
    let said = bed.works(r"printf 'Cities;\r\nid;n\r\n007;1,5\r\n' | calamus load --tree t --key id");
    assert!(said.starts_with("header             line 2"), "{said}");
    bed.works("calamus dump t t.jsonl; calamus load t.jsonl --tree copy --key id");
    assert_eq!(bed.read("t.jsonl"), "{\"id\":\"007\",\"n\":\"1,5\"}\n");
    bed.assert_equal_trees("t", "copy");
}

#[test]
fn formulas_stay_text_for_a_spreadsheet_and_come_back_exactly() {
    let bed = Bed::new();
    let rows = "+1,-2\r\n@a,\"=A1,B1\"\r\nb,'=1\r\nc,'tis\r\nd,\"\t=1\"\r\n";
    fs::write(bed.path("in.csv"), format!("key,value\r\n{rows}")).unwrap();
    bed.works(
        "calamus load in.csv --tree t --entries; calamus dump t plain.csv; calamus dump t s.csv --for-spreadsheet",
    );
    assert_eq!(bed.read("plain.csv"), bed.read("in.csv"));
    let guarded = "\u{feff}key,value\r\n'+1,'-2\r\n'@a,\"'=A1,B1\"\r\nb,''=1\r\nc,'tis\r\nd,\"'\t=1\"\r\n";
    assert_eq!(bed.read("s.csv"), guarded);
    bed.works("calamus load s.csv --tree copy --entries --from-spreadsheet");
    bed.assert_equal_trees("t", "copy");
}

#[test]
fn a_killed_dump_resumes_to_the_tree_at_one_txn() {
    let bed = Bed::new();
    // Every second entry completes a piece of the output.
    let rows: String = (1..=6).map(|number| format!("k{number},{}\n", "x".repeat(600_000))).collect();
    fs::write(bed.path("in.csv"), format!("key,value\n{rows}")).unwrap();
    bed.works("calamus load in.csv --tree t --entries; cp in.csv t.csv");
    let rename = r#"{"operations": [{"rename_tree": {"tree": "t", "new_name": "u"}},
                                    {"rename_tree": {"tree": "u", "new_name": "t"}}]}"#;
    for (meanwhile, is_kept) in [
        ("true", true),
        ("calamus put t k9 new; calamus put other k1 new", true),
        ("calamus put t k2 new", false),
        ("calamus put t k0 new", false),
        ("calamus del t k0", false),
        (&format!("calamus txn <<< '{rename}'"), false),
    ] {
        let before = bed.read("t.csv");
        // The kernel kills the dump when its file reaches 2,000 KiB.
        let killed = bed.run("ulimit -c 0 -f 2000; exec calamus dump t t.csv --position p");
        assert_eq!(killed.status.signal(), Some(Signal::XFSZ.as_raw()), "{}", stderr(&killed));
        assert!(bed.read("t.csv") == before && bed.path("t.csv.partial").exists());

        bed.works(meanwhile);
        let summary = |line| serde_json::from_str::<Value>(&bed.works(line)).unwrap();
        let resumed = summary("calamus dump t t.csv --position p --json");
        let whole = summary("calamus dump t whole.csv --json");
        assert!(bed.read("t.csv") == bed.read("whole.csv"), "{meanwhile}");
        assert_eq!((&resumed["txn_id"], &resumed["entries"]), (&whole["txn_id"], &whole["entries"]));
        assert_eq!(resumed["resumed_after_entries"] != 0, is_kept, "{meanwhile}");
        assert!(!bed.path("p").exists() && !bed.path("t.csv.partial").exists());
    }

    // A refused entry stops the dump after two pieces. Only the second has a change, so the first is kept.
    bed.works("calamus load in.csv --tree v --entries; calamus put v 6b36 ff --hex");
    bed.fails("calamus dump v v.csv --position p", FAILED, "run the same command to resume");
    let said = bed.works("calamus del v k6; calamus put v k3 new; calamus dump v v.csv --position p");
    assert!(said.contains("resumed after entry 2\n"), "{said}");
    assert!(bed.read("v.csv") == bed.works("calamus dump v --format csv"));
}
