//! `calamus series`, as a user runs it.

use std::io::Write;
use std::process::Stdio;

use calamus_client::{Resolution, Selection, Series};
use calamus_tests::acknowledged::Ledger;
use calamus_tests::cluster::{Cluster, Setup};
use serde_json::{Value, json};

pub const BINARY: &str = env!("CARGO_BIN_EXE_calamus-fault");

const WEATHER: &str = "time,city,temp,rain
2024-01-30 06:00,Oslo,-7.5,0
2024-01-30 18:00,Oslo,-3.5,NA
2024-01-31 06:00,Oslo,-2,1.5
2024-01-31 18:00,Oslo,1,4
2024-01-30 06:00,Rome,4,0
2024-01-31 18:00,Rome,11.5,0
";

/// Runs commands in the cluster's directory.
pub struct Terminal<'a>(pub &'a Cluster);

impl Terminal<'_> {
    /// Checks the exit code, and returns stdout followed by stderr.
    #[track_caller]
    fn piped(&self, line: &str, input: &str, exit: i32) -> String {
        let mut child = calamus_harness::process::clean_command(BINARY)
            .args(line.split(' '))
            .env("CALAMUS_ENDPOINTS", self.0.addresses().join(","))
            .current_dir(self.0.home())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A command that fails may not read all of it.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(exit), "{line}: {text}");
        text
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        self.piped(line, "", 0)
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }

    #[track_caller]
    fn says(&self, line: &str, exit: i32, expected: &str) {
        let text = self.piped(line, "", exit);
        assert!(text.contains(expected), "{line}: {text}");
    }

    fn save(&self, content: impl AsRef<[u8]>) {
        std::fs::write(self.0.home().join("in.csv"), content).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_table_is_imported_queried_changed_and_dropped() {
    let cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let user = Terminal(&cluster);
    user.save(WEATHER);
    let summary = "imported 11 samples from 6 rows; skipped 1 cell without a value\n";
    assert_eq!(user.run("series import w in.csv --label city"), summary);
    assert_eq!(
        user.run("series list w city=~R.*"),
        "temp{city=\"Rome\"}\nrain{city=\"Rome\"}\n"
    );
    assert_eq!(
        user.run("series export w temp,city=Oslo --by day --from 2024-01-31"),
        "series,start,count,mean,minimum,maximum,sum,variance\r\n\
         \"temp{city=\"\"Oslo\"\"}\",2024-01-31T00:00:00Z,2,-0.5,-2,1,-1,2.25\r\n"
    );
    assert_eq!(user.run("series query w --limit 5").lines().count(), 6);

    user.run("series add w wind -1.5 --at 2024-02-01");
    let expected = json!({
        "labels": { "__name__": "wind" },
        "time": "2024-02-01T00:00:00Z",
        "time_ms": 1_706_745_600_000_i64,
        "value": -1.5,
    });
    assert_eq!(user.json("series query w wind"), expected);
    assert_eq!(user.json("series list")["collections"][0]["series"], 5);

    user.says("series delete w ", 2, "expected a name");
    user.says(
        "series delete w {} --from now --to now-1h",
        2,
        "the span is empty",
    );
    assert_eq!(
        user.json("series delete w city=Rome --to 2024-01-31T18:00")["deleted"],
        2
    );
    assert_eq!(user.json("series query w temp,city=Rome")["value"], 11.5);

    user.says("series retention w --samples 30", 2, "with its unit");
    user.run("series retention w --samples 30d");
    assert_eq!(
        user.run("series retention w --rollups 90d"),
        "samples: 30d\nrollups: 90d\n"
    );
    user.says("series add w wind 1 --at 2020-01-01", 4, "older than");

    user.says("series drop w", 2, "--yes");
    user.run("series drop w --yes");
    for line in [
        "series drop w --yes",
        "series export w",
        "series retention w",
    ] {
        user.says(line, 4, "there is no collection");
    }
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_export_restores_the_same_samples() {
    let cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let client = cluster.client().await;
    let user = Terminal(&cluster);
    let stale = f64::from_bits(0x7ff0_0000_0000_0002);
    let values = [-0.0, 0.1 + 0.2, 1e300, f64::NEG_INFINITY, f64::NAN, stale];
    let odd = vec![
        Series::named("=1+1")
            .label("a;b", " \"Tromsø\",\r\n\\")
            .samples((-3..).zip(values)),
        Series::new([("value", "NA")]).sample(0, 1.0),
    ];
    // More than a page of the export, and more than a batch of the import.
    let long = vec![Series::named("long").samples((0..60_000).map(|time| (time, time as f64)))];
    let exactly = |all: &[Series]| -> Vec<_> {
        let bits = |&(time, value): &(i64, f64)| (time, value.to_bits());
        all.iter()
            .map(|one| {
                (
                    one.labels.clone(),
                    Vec::from_iter(one.samples.iter().map(bits)),
                )
            })
            .collect()
    };
    for (name, series, export_flags, import_flags) in [
        ("long", &long, "", ""),
        ("odd", &odd, "", ""),
        (
            "sheet",
            &odd,
            " --for-spreadsheet --separator ; --decimal-comma",
            " --decimal-comma",
        ),
    ] {
        client.series(name).append(series.clone()).await.unwrap();
        let exported = user.run(&format!("series export {name}{export_flags}"));
        assert_eq!(exported.contains(";'-Inf"), name == "sheet");
        user.piped(
            &format!("series import {name}2 -{import_flags}"),
            &exported,
            0,
        );
        let copy = client
            .series(format!("{name}2"))
            .query(Selection::all())
            .await;
        assert!(exactly(&copy.unwrap()) == exactly(series), "{name}");
    }
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_file_is_read_as_it_was_meant_or_changes_nothing() {
    let cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let user = Terminal(&cluster);
    // These rows fill more than a batch.
    let rows: String = (0..2_100)
        .map(|city| format!("2024-01-31,{city},1\n"))
        .collect();
    let good = format!("time,city,temp\n{rows}");
    let long_label = format!("2024-01-31,{},1", "x".repeat(20_000));
    for (row, expected) in [
        ("2024-01-31,a,warm", "the column \"temp\" has \"warm\""),
        ("2024-01-31,a,\"1,234\"", "--decimal-comma"),
        ("01/02/2024,a,1", "--time-format"),
        ("2024-01-31,a", "line 2102 of in.csv"),
        (&long_label, "with \"city\""),
    ] {
        user.save(format!("{good}{row}\n"));
        user.says("series import w in.csv --label city", 1, expected);
    }
    user.says("series import w in.csv --label town", 1, "no column `town`");
    assert_eq!(user.json("series list"), json!({ "collections": [] }));
    let partly = user.piped(
        "series import p - --label city",
        &format!("{good}x,a,1\n"),
        3,
    );
    assert!(partly.contains("are written"), "{partly}");

    let german = "\u{feff}Wetter\r\n\r\nZeit;temp\r\n31.01.2024 19:00;-1,5\r\n;\r\n";
    user.save(Vec::from_iter(
        german.encode_utf16().flat_map(u16::to_le_bytes),
    ));
    user.run("series import w in.csv --time zeit --time-format %d.%m.%Y%t%R --utc-offset +01:00 --decimal-comma");
    user.says("series query w", 0, "temp\t2024-01-31T18:00:00Z\t-1.5\n");

    user.save(WEATHER);
    user.says(
        "series import w in.csv --value temp",
        0,
        "at least 2 samples replaced",
    );
    cluster.close(&Ledger::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn slips_are_named_and_a_retention_is_taken_back_after_a_restart() {
    let mut cluster = Cluster::start(Setup::new(BINARY).steady()).await;
    let user = Terminal(&cluster);
    user.save("Year,Month,city,guests\n2023,Nov,Oslo,1\n2023,Dec,Oslo,2\n2024,Jan,Rome,3\n");
    user.run("series import w in.csv --time year --time month --label city");
    let whole = user.run("series export w");
    assert!(whole.contains("2023-12-01T00:00:00Z,2"), "{whole}");
    user.says("series delete w cty!=Oslo", 1, "ambiguous");
    user.says("series delete w cty=Oslo", 0, "no series has the label");
    user.says("series retention w --samples 6m", 0, "removes 2 samples");
    user.says(
        "series export w",
        0,
        "expired samples before 2023-12-31T23:54",
    );

    cluster.kill_all().await;
    cluster.restart_all();
    cluster.leader().await;
    let user = Terminal(&cluster);
    user.says("series retention w", 0, "--samples forever");
    user.run("series retention w --samples forever");
    assert_eq!(user.run("series export w"), whole);

    user.says(
        "series retention w --samples 40d --at-once",
        0,
        "cannot be taken back",
    );
    user.run("series retention w --samples forever");
    user.says(
        "series delete w cty!=Oslo --allow-unknown-labels",
        0,
        "deleted 2 samples",
    );
    user.says("series retention w --local --samples 1d", 2, "--local");

    let collection = cluster.client().await.series("copy");
    collection
        .append([Series::named("a").sample(0, 1.0)])
        .await
        .unwrap();
    let days = collection
        .query(Selection::all().resolution(Resolution::Days))
        .await;
    let refusal = collection.append(days.unwrap()).await.unwrap_err();
    assert!(refusal.failure().message.contains("rollups"), "{refusal}");
    cluster.close(&Ledger::default()).await;
}
