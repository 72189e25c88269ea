//! `dump` against a fake node whose scans break, and its formats against the readers of `load`.

use std::fs;
use std::path::Path;

use clap::Parser;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::position::Mark;
use super::*;
use crate::commands::data_test;
use crate::commands::fake_test::Fake;

#[derive(Parser)]
struct DumpCli {
    #[command(flatten)]
    args: DumpArgs,
}

async fn dump(fake: &Fake, file: &Path, more: &[&str]) -> Result<Exit, Failure> {
    let line = [
        "dump",
        "t",
        file.to_str().unwrap(),
        "--endpoints",
        &fake.address,
    ];
    run(DumpCli::parse_from([&line, more].concat()).args).await
}

fn put(fake: &Fake, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
    fake.state.lock().unwrap().map.insert(
        ("t".to_owned(), key.into().into()),
        (value.into().into(), 1),
    );
}

fn tree(fake: &Fake, name: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
    let state = fake.state.lock().unwrap();
    let entries = state.map.iter().filter(|((tree, _), _)| tree == name);
    entries
        .map(|((_, key), (value, _))| (key.to_vec(), value.to_vec()))
        .collect()
}

/// A fake node with eight entries. Every second one completes a piece of the output.
async fn large() -> Fake {
    let fake = Fake::start().await;
    (0..8).for_each(|number| put(&fake, format!("k{number}"), vec![b'a' + number; 600_000]));
    fake
}

#[tokio::test]
async fn every_text_survives_every_lossless_format() {
    const PARTS: &[&str] = &[
        ",",
        ";",
        "\t",
        "|",
        "\"",
        "\r",
        "\n",
        "\r\n",
        " ",
        "'",
        "=",
        "+",
        "-",
        "@",
        "\0",
        "\u{1a}",
        "\u{feff}",
        "\\",
        "{",
        "é",
        "👩‍💻",
        "key",
        "value",
        "sep=",
    ];
    let seed = rand::random();
    println!("seed {seed}");
    let mut rng = SmallRng::seed_from_u64(seed);
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let mut text = |least| {
        (0..rng.random_range(least..5))
            .map(|_| *PARTS.choose(&mut rng).unwrap())
            .collect::<String>()
    };
    (0..2_000).for_each(|_| put(&fake, text(1), text(0)));
    [("key", "value"), ("\u{feff}key", "value"), (" ", "")]
        .into_iter()
        .for_each(|(key, value)| put(&fake, key, value));
    for (name, out, back) in [
        ("a.dump", &[][..], &[][..]),
        ("b.csv", &[], &[]),
        ("c.tsv", &[], &[]),
        ("d", &["--separator", "|"], &[]),
        (
            "e",
            &["--for-spreadsheet", "--separator", ";"],
            &["--from-spreadsheet"],
        ),
    ] {
        let file = dir.path().join(name);
        dump(&fake, &file, out).await.unwrap();
        let line = ["load", file.to_str().unwrap(), "--tree", name, "--entries"];
        data_test::run(&fake, &[&line, back].concat())
            .await
            .unwrap();
        assert!(tree(&fake, name) == tree(&fake, "t"), "{name}");
    }
}

#[tokio::test]
async fn a_broken_scan_is_continued_from_the_last_mark() {
    let fake = large().await;
    let dir = tempfile::tempdir().unwrap();
    let [whole, broken] = ["whole.csv", "broken.csv"].map(|name| dir.path().join(name));
    fake.state.lock().unwrap().broken_scans = [3, 4].into();
    dump(&fake, &broken, &["--prefix", "k"]).await.unwrap();
    assert_eq!(
        fake.state.lock().unwrap().scanned,
        3 + 4 + 5,
        "the later scans start at k1 and k3"
    );
    dump(&fake, &whole, &[]).await.unwrap();
    assert!(fs::read(whole).unwrap() == fs::read(broken).unwrap());
}

#[tokio::test]
async fn a_dump_that_gives_up_leaves_the_old_file_and_nothing_else() {
    let fake = large().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("t.csv");
    fs::write(&file, "old").unwrap();
    fake.state.lock().unwrap().broken_scans = [2; 6].into();
    let failure = dump(&fake, &file, &[]).await.unwrap_err();
    assert!(
        failure.to_string().contains("gave up after 6 broken scans"),
        "{failure}"
    );
    assert_eq!(
        (
            fs::read_to_string(file).unwrap().as_str(),
            fs::read_dir(&dir).unwrap().count()
        ),
        ("old", 1)
    );
}

#[tokio::test]
async fn a_resumed_dump_keeps_only_what_is_proven() {
    let damage_file = |_: &Fake, partial: &Path| {
        let mut bytes = fs::read(partial).unwrap();
        bytes[1_500_000] = b'!';
        fs::write(partial, bytes).unwrap();
    };
    // The fake node has no watches, like a node whose journal is purged.
    let change_tree = |fake: &Fake, _: &Path| {
        put(fake, "k0", "new");
        fake.state.lock().unwrap().txns += 1;
    };
    for disturb in [damage_file as fn(&Fake, &Path), change_tree] {
        let fake = large().await;
        let dir = tempfile::tempdir().unwrap();
        let [whole, file, position] =
            ["whole.csv", "t.csv", "position"].map(|name| dir.path().join(name));
        let flags = ["--position", position.to_str().unwrap()];
        put(&fake, "k7", [0xff]);
        let failure = dump(&fake, &file, &flags).await.unwrap_err().to_string();
        assert!(
            ["`k7`", "--format entries", "to resume"]
                .iter()
                .all(|words| failure.contains(words)),
            "{failure}"
        );
        let other = dump(&fake, &file, &[&flags[..], &["--from", "k1"]].concat())
            .await
            .unwrap_err();
        assert!(other.to_string().contains("another range"), "{other}");

        put(&fake, "k7", "text");
        disturb(&fake, &dir.path().join("t.csv.partial"));
        dump(&fake, &file, &flags).await.unwrap();
        dump(&fake, &whole, &[]).await.unwrap();
        assert!(fs::read(whole).unwrap() == fs::read(file).unwrap() && !position.exists());
    }
}

#[test]
fn a_terabyte_has_few_marks_and_no_large_gap() {
    let (cluster_id, tree, start, end) = Default::default();
    let mut progress = Progress::new(Job {
        cluster_id,
        tree,
        start,
        end,
        output: Format::Entries,
    });
    (1..=1 << 20).for_each(|pieces: u64| {
        progress.add(Mark {
            offset: pieces << 20,
            ..Mark::default()
        })
    });
    assert!(progress.marks.len() < 300 && progress.marks.last().unwrap().offset == 1 << 40);
    assert!(
        progress
            .marks
            .windows(2)
            .all(|pair| pair[1].offset - pair[0].offset <= pair[0].offset / 16 + (1 << 20))
    );
}

#[test]
fn a_prefix_becomes_bounds() {
    let of = |prefix: &'static [u8]| bounds(&calamus_client::range::prefix(prefix)).unwrap();
    let backwards = calamus_client::Range {
        start: "z".into(),
        end: "a".into(),
        prefix: "".into(),
    };
    assert_eq!(
        bounds(&backwards).unwrap_err().exit,
        calamus_host::failure::Exit::Usage
    );
    assert_eq!(of(b"a\xff"), (b"a\xff".to_vec(), b"b".to_vec()));
    assert_eq!(of(b"\xff"), (b"\xff".to_vec(), Vec::new()));
}

#[tokio::test]
async fn a_dump_from_an_older_node_says_what_it_cannot_know() {
    let fake = Fake::start().await;
    let args = DumpCli::parse_from(["dump", "t", "--endpoints", &fake.address]).args;
    let client = args.data.connect().await.unwrap();
    let (found, left_out) = attached::Attached::find(&client, args.read_as(), "t", None).await;
    assert_eq!(found, attached::Attached::default());
    assert_eq!(left_out.len(), 1);
    assert_eq!(json!(left_out)[0]["kind"], "unknown");
}

#[test]
fn the_position_of_a_dump_with_lifetimes_has_its_own_format() {
    const GOLDEN: &str = concat!(
        r#"{"dump_format":2,"job":{"cluster_id":"c","tree":"t","start":"","end":"","#,
        r#""output":"entries"},"timeline":1,"txn_id":7,"#,
        r#""marks":[{"key":"61","entries":1,"bytes":2,"lifetimes":1,"offset":9,"hash":3}]}"#
    );
    let mut progress: Progress = serde_json::from_str(GOLDEN).unwrap();
    progress.set_has_lifetimes(true);
    assert_eq!(serde_json::to_string(&progress).unwrap(), GOLDEN);
    progress.set_has_lifetimes(false);
    assert!(progress.marks.is_empty());
    assert_eq!(json!(progress)["dump_format"], 1);
}
