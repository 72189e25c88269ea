//! `dump` and `load` against a real node: round trips, interrupted dumps and spreadsheets.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::Output;

use calamus_harness::process::clean_command;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{BINARY, DONE, FAILED, Node, stderr, stdout};

/// A node, and a directory in which command lines run.
struct Bed {
    node: Node,
    temp: tempfile::TempDir,
}

impl Bed {
    fn new() -> Bed {
        let temp = tempfile::tempdir().unwrap();
        Bed {
            node: Node::bootstrap(&temp.path().join("n1")),
            temp,
        }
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
        bash.args([
            "-e",
            "-o",
            "pipefail",
            "-c",
            &line.replace("calamus ", "\"$0\" "),
            BINARY,
        ]);
        bash.current_dir(&self.temp)
            .env("CALAMUS_ENDPOINTS", &self.node.address)
            .output()
            .unwrap()
    }

    /// Runs a command line that must succeed, and returns its stdout.
    #[track_caller]
    fn works(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.status.code(), DONE, "{line}: {}", stderr(&output));
        stdout(&output)
    }

    /// Runs a command line with `--json`, and returns its answer.
    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.works(&format!("{line} --json"))).unwrap()
    }

    /// The kinds of state that a dump or a load says it has left out.
    #[track_caller]
    fn left_out(&self, line: &str) -> Value {
        let summary = self.json(line);
        let all = summary["left_out"].as_array().unwrap();
        all.iter().map(|one| one["kind"].clone()).collect()
    }

    /// The lifetime of a key, rounded to days.
    #[track_caller]
    fn days_left(&self, tree: &str, key: &str) -> Option<u64> {
        const DAY_MS: u64 = 86_400_000;
        let answer = self.json(&format!("calamus ttl {tree} {key}"));
        Some((answer["remaining_ms"].as_u64()? + DAY_MS / 2) / DAY_MS)
    }

    /// Runs a command line that must end with `code`, and say `words`.
    #[track_caller]
    fn fails(&self, line: &str, code: Option<i32>, words: &str) {
        let output = self.run(line);
        assert!(
            output.status.code() == code && stderr(&output).contains(words),
            "{line}: {}",
            stderr(&output)
        );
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
#[ignore = "long"]
fn any_bytes_round_trip_and_a_truncated_dump_does_not_pass() {
    let bed = Bed::new();
    let all: String = (0..=255).map(|byte| format!("{byte:02x}")).collect();
    bed.works(&format!(
        "calamus put t {all} {all} --hex; calamus put t a ''; calamus put t b $'\"\\r\\né'"
    ));
    let summary: Value = serde_json::from_str(&bed.works("calamus dump t t.dump --json")).unwrap();
    assert_eq!(
        (&summary["entries"], &summary["bytes"]),
        (&3.into(), &519.into())
    );
    assert_eq!(
        bed.works("calamus dump t --json"),
        bed.read("t.dump"),
        "the summary stays out of the dump"
    );
    bed.works(
        "calamus load t.dump --tree file --entries; calamus dump t | gzip | calamus load --tree \
         pipe --entries",
    );
    bed.assert_equal_trees("t", "file");
    bed.assert_equal_trees("t", "pipe");

    bed.fails(
        "head -n 4 t.dump | calamus load --tree cut --entries",
        FAILED,
        "cut off after 3 entries",
    );
    bed.fails(
        "head -c 100 t.dump | calamus load --tree cut --entries",
        FAILED,
        "cut off",
    );
    bed.fails("calamus dump t t.csv", FAILED, "the key is not UTF-8");
    bed.fails("calamus dump t t.jsonl --from a", FAILED, "key `a`");
    bed.fails("calamus dump missing t.csv", Some(4), "calamus trees");
    bed.fails("calamus dump t --position p", Some(2), "regular file");
    assert!(!bed.path("t.csv").exists() && !bed.path("t.csv.partial").exists());
    assert_eq!(
        bed.works("calamus dump t --format csv --from a"),
        "key,value\r\na,\r\nb,\"\"\"\r\né\"\r\n"
    );
}

#[test]
#[ignore = "long"]
fn a_table_loads_from_stdin_and_dumps_as_documents() {
    let bed = Bed::new();
    let said =
        bed.works(r"printf 'Cities;\r\nid;n\r\n007;1,5\r\n' | calamus load --tree t --key id");
    assert!(said.starts_with("header             line 2"), "{said}");
    bed.works("calamus dump t t.jsonl; calamus load t.jsonl --tree copy --key id");
    assert_eq!(bed.read("t.jsonl"), "{\"id\":\"007\",\"n\":\"1,5\"}\n");
    bed.assert_equal_trees("t", "copy");
}

#[test]
#[ignore = "long"]
fn formulas_stay_text_for_a_spreadsheet_and_come_back_exactly() {
    let bed = Bed::new();
    let rows = "+1,-2\r\n@a,\"=A1,B1\"\r\nb,'=1\r\nc,'tis\r\nd,\"\t=1\"\r\n";
    fs::write(bed.path("in.csv"), format!("key,value\r\n{rows}")).unwrap();
    bed.works(
        "calamus load in.csv --tree t --entries; calamus dump t plain.csv; calamus dump t s.csv \
         --for-spreadsheet",
    );
    assert_eq!(bed.read("plain.csv"), bed.read("in.csv"));
    let guarded =
        "\u{feff}key,value\r\n'+1,'-2\r\n'@a,\"'=A1,B1\"\r\nb,''=1\r\nc,'tis\r\nd,\"'\t=1\"\r\n";
    assert_eq!(bed.read("s.csv"), guarded);
    bed.works("calamus load s.csv --tree copy --entries --from-spreadsheet");
    bed.assert_equal_trees("t", "copy");
}

#[test]
#[ignore = "long"]
fn a_killed_dump_resumes_to_the_tree_at_one_txn() {
    let bed = Bed::new();
    // Every second entry completes a piece of the output.
    let rows: String = (1..=6)
        .map(|number| format!("k{number},{}\n", "x".repeat(600_000)))
        .collect();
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
        assert_eq!(
            killed.status.signal(),
            Some(Signal::XFSZ.as_raw()),
            "{}",
            stderr(&killed)
        );
        assert!(bed.read("t.csv") == before && bed.path("t.csv.partial").exists());

        bed.works(meanwhile);
        let summary = |line| serde_json::from_str::<Value>(&bed.works(line)).unwrap();
        let resumed = summary("calamus dump t t.csv --position p --json");
        let whole = summary("calamus dump t whole.csv --json");
        assert!(bed.read("t.csv") == bed.read("whole.csv"), "{meanwhile}");
        assert_eq!(
            (&resumed["txn_id"], &resumed["entries"]),
            (&whole["txn_id"], &whole["entries"])
        );
        assert_eq!(
            resumed["resumed_after_entries"] != 0,
            is_kept,
            "{meanwhile}"
        );
        assert!(!bed.path("p").exists() && !bed.path("t.csv.partial").exists());
    }

    // A refused entry stops the dump after two pieces. Only the second has a change, so the first
    // is kept.
    bed.works("calamus load in.csv --tree v --entries; calamus put v 6b36 ff --hex");
    bed.fails(
        "calamus dump v v.csv --position p",
        FAILED,
        "run the same command to resume",
    );
    let said =
        bed.works("calamus del v k6; calamus put v k3 new; calamus dump v v.csv --position p");
    assert!(said.contains("resumed after entry 2\n"), "{said}");
    assert!(bed.read("v.csv") == bed.works("calamus dump v --format csv"));
}

#[test]
#[ignore = "long"]
fn load_recognises_what_dump_writes_and_names_the_right_flag_for_the_rest() {
    let bed = Bed::new();
    bed.works(r#"calamus put t a '{"id":"a"}'; calamus put t +b '{"id":"+b"}'"#);
    for (tree, dump, load) in [
        ("file", "calamus dump t t.dump", "t.dump"),
        ("csv", "calamus dump t t.csv", "t.csv"),
        ("tsv", "calamus dump t t.tsv", "t.tsv"),
        ("zipped", "calamus dump t | gzip > t.gz", "- < t.gz"),
        (
            "windows",
            r"(printf '\xef\xbb\xbf'; sed 's/$/\r/' t.dump) > saved",
            "saved",
        ),
        (
            "sheet",
            "calamus dump t s.csv --for-spreadsheet --separator ';'",
            "s.csv --from-spreadsheet",
        ),
    ] {
        bed.works(&format!("{dump}; calamus load {load} --tree {tree}"));
        bed.assert_equal_trees("t", tree);
    }

    bed.works(
        "calamus dump t t.jsonl; calamus scan t --json > scanned; printf 'id,city\\n1,Bern\\n' > \
         table.csv",
    );
    bed.fails("calamus load t.jsonl --tree wrong", Some(2), "--key FIELD");
    bed.fails(
        "calamus load table.csv --tree wrong",
        Some(2),
        "--key COLUMN",
    );
    bed.fails("calamus load scanned --tree wrong", Some(2), "--entries");
    bed.fails(
        "calamus load s.csv --tree wrong",
        FAILED,
        "--from-spreadsheet",
    );
    bed.fails(
        "calamus load t.jsonl --tree wrong --entries",
        FAILED,
        "--key FIELD",
    );
    for file in ["t.dump", "t.csv", "scanned"] {
        bed.fails(
            &format!("calamus load {file} --tree wrong --key id"),
            FAILED,
            "with --entries",
        );
    }
    assert!(!bed.works("calamus trees").contains("wrong"));
}

#[test]
#[ignore = "long"]
fn a_multi_value_tree_round_trips_and_is_never_taken_for_a_plain_one() {
    let bed = Bed::new();
    bed.works(
        "calamus values add m heron lake brook 'a,b'; calamus values add m key multi_value; \
         calamus put p k v",
    );
    let listed = |tree: &str| bed.works(&format!("calamus values list {tree} --hex"));
    for (tree, write, load) in [
        ("file", "calamus dump m m.dump", "m.dump"),
        ("flag", "true", "m.dump --entries"),
        ("csv", "calamus dump m m.csv", "m.csv"),
        (
            "sheet",
            "calamus dump m s.csv --for-spreadsheet --separator ';'",
            "s.csv --from-spreadsheet",
        ),
        (
            "edited",
            "grep -v calamus_dump m.dump > edited",
            "edited --multi-value",
        ),
        (
            "list",
            "calamus values list m --json > list",
            "list --multi-value",
        ),
    ] {
        let said = bed.works(&format!("{write}; calamus load {load} --tree {tree}"));
        assert!(!said.contains("same key"), "{said}");
        assert_eq!(listed(tree), listed("m"), "{tree}");
    }
    assert!(
        bed.read("m.dump")
            .starts_with(r#"{"calamus_dump":{"format":2,"#),
        "older versions refuse it"
    );
    assert_eq!(
        bed.works("calamus dump m --format csv --from i"),
        "key,multi_value\r\n\"key\",multi_value\r\n"
    );

    bed.works(
        "calamus values add m 00ff 00 ff --hex; calamus dump m | calamus load --tree bytes; \
         calamus dump p p.dump",
    );
    assert_eq!(listed("bytes"), listed("m"));
    bed.fails(
        "cat p.dump m.dump | calamus load --tree mixed",
        FAILED,
        "is of a multi-value tree",
    );
    bed.fails(
        "cat m.dump p.dump | calamus load --tree mixed",
        FAILED,
        "is of a plain tree",
    );
    bed.fails(
        "head -n 3 m.dump | calamus load --tree cut",
        FAILED,
        "cut off after 2 entries",
    );
    bed.fails(
        r"printf 'key,multi_value\nk,\n' | calamus load --tree empty",
        FAILED,
        "line 2: the value has 0 bytes",
    );
    bed.fails("calamus load m.dump --tree p", FAILED, "name a new tree");
    bed.fails(
        "calamus load edited --tree m --entries",
        FAILED,
        "--multi-value",
    );
    bed.fails("calamus put m k v", FAILED, "calamus values");
}

#[test]
#[ignore = "long"]
fn a_dump_of_a_multi_value_tree_resumes_only_after_a_whole_key() {
    let bed = Bed::new();
    // Each key has 1.2 MB of values, so every piece of the output ends within a key.
    let rows: String = (0..1800)
        .map(|number| format!("k{},{number:02000}\n", number / 600))
        .collect();
    fs::write(bed.path("in.csv"), format!("key,multi_value\n{rows}")).unwrap();
    bed.works("calamus load in.csv --tree m");
    for (meanwhile, kept) in [
        ("calamus values add m k1 0", 600),
        ("calamus values add m k0 0", 0),
    ] {
        let killed = bed.run("ulimit -c 0 -f 2200; exec calamus dump m m.dump --position p");
        assert_eq!(
            killed.status.signal(),
            Some(Signal::XFSZ.as_raw()),
            "{}",
            stderr(&killed)
        );
        bed.works(meanwhile);
        let resumed: Value =
            serde_json::from_str(&bed.works("calamus dump m m.dump --position p --json")).unwrap();
        assert_eq!(resumed["resumed_after_entries"], kept);
        assert!(
            bed.read("m.dump") == bed.works("calamus dump m"),
            "{meanwhile}"
        );
    }
    bed.works("calamus load m.dump --tree copy --position q");
    assert!(bed.works("calamus values list copy") == bed.works("calamus values list m"));
}

#[test]
#[ignore = "long"]
fn lifetimes_go_through_a_dump_and_only_they_change_its_format() {
    let bed = Bed::new();
    let long = "m".repeat(300);
    bed.works(&format!(
        "calamus put t a 1 --ttl 2d; calamus put t ended 1 --ttl 2d; calamus put t ended 2
         calamus put t {long}1 1; calamus put t {long}2 1 --ttl 3653d; calamus put t z 1
         calamus put other z 1 --ttl 2d
         calamus dump t | calamus load --tree piped
         calamus dump t --local | calamus load --tree local"
    ));
    for tree in ["piped", "local"] {
        bed.assert_equal_trees("t", tree);
        let keys = ["a", "ended", &format!("{long}2"), "z"];
        assert_eq!(
            keys.map(|key| bed.days_left(tree, key)),
            [Some(2), None, Some(3653), None]
        );
    }
    for (range, format) in [
        ("--to b", 3),
        (&format!("--from b --to {long}2"), 1),
        (&format!("--from {long}2"), 3),
        (&format!("--from {long}3"), 1),
    ] {
        let dump = bed.works(&format!("calamus dump t {range}"));
        assert!(
            dump.starts_with(&format!(r#"{{"calamus_dump":{{"format":{format},"#)),
            "{dump}"
        );
        assert!(!dump.contains("attached"));
    }
    bed.fails("calamus dump t t.csv", DONE, "lifetimes of 2 keys");
}

#[test]
#[ignore = "long"]
fn a_resumed_dump_has_all_lifetimes() {
    let bed = Bed::new();
    let row = |number| format!("k{number},{}\n", "x".repeat(600_000));
    let rows: String = (1..=4).map(row).collect();
    fs::write(bed.path("in.csv"), format!("key,value\n{rows}")).unwrap();
    bed.works("calamus load in.csv --tree t");
    for (before, meanwhile, is_kept) in [
        // The first line was written for a tree without lifetimes.
        ("true", "calamus put t z 1 --ttl 2d", false),
        // Only the kept part has one.
        ("calamus put t a 1 --ttl 2d", "calamus del t z", true),
    ] {
        bed.works(before);
        let killed = bed.run("ulimit -c 0 -f 2000; exec calamus dump t t.dump --position p");
        assert_eq!(killed.status.signal(), Some(Signal::XFSZ.as_raw()));
        bed.works(meanwhile);
        let resumed = bed.json("calamus dump t t.dump --position p");
        assert_eq!(resumed["resumed_after_entries"] != 0, is_kept);
        assert_eq!(resumed["lifetimes"], 1);
        assert!(
            bed.read("t.dump")
                .starts_with(r#"{"calamus_dump":{"format":3,"#)
        );
        assert_eq!(bed.json("calamus load t.dump --tree copy")["lifetimes"], 1);
    }
}

/// Format 3, with all that a last line can record.
const GOLDEN: &str = concat!(
    r#"{"calamus_dump":{"format":3,"tree":"t"}}
{"key":"a","value":"{\"mail\":\"ann\"}","lifetime_ms":172800000}
{"key":"b","value":"{\"mail\":\"birds\"}"}
{"calamus_dump_end":{"attached":{"indexes":["#,
    r#"{"index":{"fields":[{"descending":true,"path":"mail"}],"name":"by_mail","#,
    r#""skip_other_values":false,"unique":true}},"#,
    r#"{"text":{"fields":["mail"],"language":"english","name":"words","skip_other_values":true}}],"#,
    r#""keeps_previous":true,"leased_keys":1,"other_indexes":0},"entries":2,"timeline":1,"txn_id":7}}"#,
);

#[test]
#[ignore = "long"]
fn what_is_attached_to_a_tree_is_copied_or_named() {
    let bed = Bed::new();
    fs::write(bed.path("golden"), GOLDEN).unwrap();
    // The tree counts as new also in the run that resumes.
    let load = "calamus load in --tree t --position p --batch 1";
    bed.fails(&format!("head -n 2 golden > in; {load}"), FAILED, "cut off");
    assert_eq!(
        bed.left_out(&format!("cp golden in; {load}")),
        json!(["leases"])
    );
    assert_eq!(bed.days_left("t", "a"), Some(2));
    bed.fails(r#"calamus put t c '{"mail":"ann"}'"#, FAILED, "by_mail");

    bed.works(
        "lease=$(calamus lease grant 1d); calamus put other b {} --lease $lease
         calamus put t b {} --lease $lease; calamus put t c {} --lease $lease; calamus put t c {}",
    );
    assert_eq!(bed.left_out("calamus dump t t.dump --from c"), json!([]));
    assert_eq!(bed.left_out("calamus dump t t.dump"), json!(["leases"]));
    let attached = |dump: &str| {
        let last: Value = serde_json::from_str(dump.lines().last().unwrap()).unwrap();
        last["calamus_dump_end"]["attached"].clone()
    };
    assert_eq!(attached(&bed.read("t.dump")), attached(GOLDEN));
    assert_eq!(
        bed.left_out("calamus dump t t.jsonl"),
        json!([
            "leases",
            "lifetimes",
            "index",
            "text_index",
            "keep_previous"
        ])
    );

    // An existing tree gets only the entries, and the commands for the rest.
    bed.works("calamus put old z {}");
    let loaded = bed.json("calamus load golden --tree old");
    assert_eq!(bed.works("calamus index export old"), "");
    for left_out in &loaded["left_out"].as_array().unwrap()[1..] {
        bed.works(left_out["next"].as_str().unwrap());
    }
    let mut expected = attached(GOLDEN);
    expected["leased_keys"] = 0.into();
    assert_eq!(attached(&bed.works("calamus dump old")), expected);
}
