//! `load` and `txn` with files as people, Windows, spreadsheets and other languages save them.

use std::fmt::Write;
use std::fs;

use calamus_host::failure::Exit;

use crate::commands::data_test::run;
use crate::commands::fake_test::Fake;

const LINES: &str = "{\"id\":\"a\",\"city\":\"Zürich\",\"n\":1.50}\n{\"id\":184467440737095516160,\"city\":\"Łódź 👩‍💻\"}\n";

fn utf16(text: &str, big_endian: bool) -> Vec<u8> {
    text.encode_utf16()
        .flat_map(|unit| {
            if big_endian {
                unit.to_be_bytes()
            } else {
                unit.to_le_bytes()
            }
        })
        .collect()
}

fn gzip(text: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut encoder, text).unwrap();
    encoder.finish().unwrap()
}

/// Loads a file into an empty tree. Returns the tree's entries, and the error message if the load
/// failed.
pub(super) async fn load(
    fake: &Fake,
    content: &[u8],
    more: &[&str],
) -> (Vec<(String, String)>, Option<String>) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cities.json");
    fs::write(&file, content).unwrap();
    fake.state.lock().unwrap().map.clear();
    let line = ["load", file.to_str().unwrap(), "--tree", "t"];
    let more = if more.is_empty() {
        &["--key", "id"][..]
    } else {
        more
    };
    let message = run(fake, &[&line, more].concat())
        .await
        .err()
        .map(|failure| failure.to_string());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let state = fake.state.lock().unwrap();
    (
        state
            .map
            .iter()
            .map(|((_, key), (value, _))| (text(key), text(value)))
            .collect(),
        message,
    )
}

#[tokio::test]
async fn all_encodings_and_layouts_load_the_same_documents() {
    let fake = Fake::start().await;
    let (first, second) = LINES.trim_end().split_once('\n').unwrap();
    let expected = vec![
        ("184467440737095516160".to_owned(), second.to_owned()),
        ("a".to_owned(), first.to_owned()),
    ];
    let pretty = |text: &str| {
        text.replace("{", "{\n    ")
            .replace(",\"", ",\n    \"")
            .replace("\":", "\": ")
            .replace("}", "\n}")
    };
    let array = format!("[{first},{second}]");
    let marked = |text: &str| format!("\u{feff}{text}").into_bytes();
    let files: Vec<(&str, Vec<u8>)> = vec![
        ("as it is", LINES.into()),
        ("no last line end", LINES.trim_end().into()),
        ("CRLF", LINES.replace('\n', "\r\n").into()),
        ("CR", LINES.replace('\n', "\r").into()),
        ("LF, then CRLF", LINES.replacen('\n', "\n\r\n", 1).into()),
        (
            "blank lines",
            format!("\n  \n{}\n\t\n", LINES.replace('\n', "\n\n")).into(),
        ),
        ("a mark", marked(LINES)),
        (
            "two files with marks, put together",
            [marked(first), marked(second)].concat(),
        ),
        (
            "UTF-16, little endian",
            utf16(&format!("\u{feff}{}", LINES.replace('\n', "\r\n")), false),
        ),
        (
            "UTF-16, big endian",
            utf16(&format!("\u{feff}{LINES}"), true),
        ),
        ("UTF-16 without a mark", utf16(LINES, false)),
        ("UTF-16, big endian, without a mark", utf16(LINES, true)),
        ("gzip", gzip(LINES.as_bytes())),
        (
            "gzip, two parts",
            [gzip(first.as_bytes()), gzip(second.as_bytes())].concat(),
        ),
        (
            "UTF-16 in gzip",
            gzip(&utf16(&format!("\u{feff}{LINES}"), false)),
        ),
        ("NUL padding", [LINES.as_bytes(), &[0; 5000]].concat()),
        (
            "as DOS ends it",
            format!("{}\u{1a}", LINES.replace('\n', "\r\n")).into(),
        ),
        (
            "as `jq --seq` writes it",
            format!("\u{1e}{first}\n\u{1e}{second}\n").into(),
        ),
        ("an array on one line", array.clone().into()),
        ("an array, pretty", pretty(&array).into()),
        (
            "an array, pretty, saved by Notepad",
            utf16(
                &format!("\u{feff}{}", pretty(&array).replace('\n', "\r\n")),
                false,
            ),
        ),
        (
            "an array a line",
            format!("[{first}]\n[]\n[{second}]\n").into(),
        ),
        (
            "pretty documents",
            format!("{}\n{}\n", pretty(first), pretty(second)).into(),
        ),
        (
            "documents without a line end between them",
            format!("{first}{second}").into(),
        ),
    ];
    for (what, content) in files {
        assert_eq!(
            load(&fake, &content, &[]).await,
            (expected.clone(), None),
            "{what}"
        );
    }
}

#[tokio::test]
async fn the_rows_of_a_table_become_objects_of_strings() {
    let fake = Fake::start().await;
    let table = "Cities;;\r\n;;\r\nid;city;n\r\n007;\"Zürich\r\n\"\"ZH\"\"\";1,50\r\n";
    let expected = vec![(
        "007".to_owned(),
        r#"{"id":"007","city":"Zürich\r\n\"ZH\"","n":"1,50"}"#.to_owned(),
    )];
    for content in [
        table.into(),
        utf16(&format!("\u{feff}{table}"), false),
        gzip(table.as_bytes()),
    ] {
        assert_eq!(load(&fake, &content, &[]).await, (expected.clone(), None));
    }
}

#[tokio::test]
async fn a_table_resumes_after_a_corrected_row() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let position = dir.path().join("position");
    let flags = [
        "--entries",
        "--batch",
        "1",
        "--position",
        position.to_str().unwrap(),
    ];
    let (held, message) = load(&fake, b"key;value\na;\"1\n\"\nb;2;3\n", &flags).await;
    assert!(
        held.len() == 1 && message.as_ref().unwrap().contains("line 4"),
        "{message:?}"
    );
    let resumed = load(&fake, b"key;value\na;\"1\n\"\nb;2\n", &flags).await;
    assert_eq!(resumed, (vec![("b".to_owned(), "2".to_owned())], None));
}

#[tokio::test]
async fn a_dump_that_is_not_whole_is_refused() {
    let fake = Fake::start().await;
    let begin = "{\"calamus_dump\":{\"format\":1}}\n";
    let entry = "{\"key\":\"a\",\"value\":\"\"}\n";
    let end = "{\"calamus_dump_end\":{\"entries\":1}}\n";
    assert_eq!(
        load(
            &fake,
            [begin, entry, end].concat().repeat(2).as_bytes(),
            &["--entries"]
        )
        .await
        .1,
        None
    );
    for (lines, cause) in [
        (
            &[begin, entry][..],
            "line 2: the dump is cut off after 1 entries",
        ),
        (
            &[begin, entry, begin, entry, end],
            "line 3: the dump is cut off",
        ),
        (&[begin, end], "written with 1 entries, but has 0"),
        (&[entry, end], "its first line is missing"),
        (&[&begin.replace('1', "4")], "has format 4"),
    ] {
        let message = load(&fake, lines.concat().as_bytes(), &["--entries"])
            .await
            .1
            .unwrap();
        assert!(message.contains(cause), "{message}");
    }
}

/// Counts the line numbers in a message.
fn lines_named(message: &str) -> usize {
    message
        .split("line ")
        .skip(1)
        .filter(|after| after.starts_with(|c: char| c.is_ascii_digit()))
        .count()
}

#[tokio::test]
async fn invalid_input_reports_one_line_and_one_cause_and_writes_nothing() {
    let fake = Fake::start().await;
    let cp1252 = |text: &str| {
        text.chars()
            .map(|c| u8::try_from(c).unwrap())
            .collect::<Vec<u8>>()
    };
    let second = |line: &str| format!("{{\"id\":1}}\n{line}\n{{\"id\":3}}\n").into_bytes();
    let files: Vec<(Vec<u8>, &str, &str)> = vec![
        (second("// two"), "line 2", "a comment"),
        (second("{\"id\":2} // two"), "line 2", "a comment"),
        (
            second("{\"id\":2, /* two */ \"n\":1}"),
            "line 2",
            "a comment",
        ),
        (second("{\"id\":2,}"), "line 2", "a comma before `}`"),
        (second("{\"id\":2},"), "line 2", "a comma after a document"),
        (second("{\"id\":2,\"n\":NaN}"), "line 2", "NaN"),
        (second("{\"id\":2,\"n\":-Infinity}"), "line 2", "-Infinity"),
        (second("{'id':2}"), "line 2", "single quote"),
        (second("{“id”:2}"), "line 2", "typographic quote"),
        (second("{\"id\":2,\"n\":None}"), "line 2", "Python's None"),
        (second("{\"id\":2,\"n\":True}"), "line 2", "Python's True"),
        (second("{id:2}"), "line 2", "the name id without quotes"),
        (
            second("{\"id\":2,\"n\":yes}"),
            "line 2",
            "the text yes without quotes",
        ),
        (
            second("{\"id\":2,\"n\":007}"),
            "line 2",
            "`007`, which is not a JSON number",
        ),
        (
            second("{\"id\":2,\"n\":1,5}"),
            "line 2",
            "`5` where the name of a field belongs",
        ),
        (
            second("{\"id\":2,\"n\":\"a}"),
            "line 2",
            "does not end on its line",
        ),
        (
            second("{\"id\":2,\"n\":\"C:\\Users\"}"),
            "line 2",
            "backslash",
        ),
        (second("{\"id\":2,\"n\":\"a\tb\"}"), "line 2", "a tab"),
        (
            second("{\"id\":2,\"n\":\"say \"hi\"\"}"),
            "line 2",
            "ends before `h`",
        ),
        (second("{\"id\":2"), "line 2", "`}` is missing"),
        (second("{\"id\" 2}"), "line 2", "`:` is missing"),
        (
            second("{\"id\":2,\u{a0}\"n\":1}"),
            "line 2",
            "no-break space",
        ),
        (second("{\\\"id\\\":2}"), "line 2", "JSON within a string"),
        (
            second("\"{\\\"id\\\":2}\""),
            "line 2",
            "a string that holds JSON",
        ),
        (second("7"), "line 2", "a number where a document"),
        (
            second("[[{\"id\":2}]]"),
            "line 2",
            "an array within an array",
        ),
        (second("...and more"), "line 2", "an ellipsis"),
        (second("\0\0"), "line 2", "a NUL byte"),
        (second("{\"ID\":2}"), "line 2", "there is `ID`"),
        (second("{\"id\":null}"), "line 2", "is null"),
        (second("{\"id\":true}"), "line 2", "is true or false"),
        (second("{\"id\":{}}"), "line 2", "is an object"),
        (second("{\"id\":\"\"}"), "line 2", "is empty"),
        (second("{\"id\":2.5}"), "line 2", "with a fraction"),
        (
            second("{\"id\":2.0}"),
            "line 2",
            "jq -c '.id |= (if . == floor",
        ),
        (
            second("{\"id\":{\"$oid\":\"5f\"}}"),
            "line 2",
            "jq -c '.id = .id.\"$oid\"'",
        ),
        (second("{\"id\":{\"0\":1,\"1\":2}}"), "line 2", "orient"),
        (
            second("{\"type\":\"Feature\",\"properties\":{\"id\":2}}"),
            "line 2",
            "jq -c '.id = .properties.id'",
        ),
        (second("{\"\u{feff}id\":2}"), "line 2", "byte-order mark"),
        (second("{\"id\":2};"), "line 2", "a `;` after"),
        (second("{\"id\":2}}"), "line 2", "a `}` without"),
        (
            second("{\"id\":2,\"n\":TRUE}"),
            "line 2",
            "write it as true",
        ),
        (
            second("{\"id\":2,\"n\":ISODate(\"2024-01-01\")}"),
            "line 2",
            "mongoexport",
        ),
        (
            b"\x82\xa2id\xa1a\xa1n\x01".into(),
            "line 1",
            "a binary file",
        ),
        (b"[[1,\"Bern\"]]".into(), "line 1", "{id: .[0]"),
        (
            b"{\"hits\":{\"n\":1,\"hits\":[{\"n\":1}]}}".into(),
            "line 1",
            "jq -c '.hits.hits[]'",
        ),
        (b"{\"id\":\"Z\x81rich\"}".into(), "line 1", "iconv -l"),
        (
            b"[{\"id\":{\"$oid\":\"5f\"}}]".into(),
            "line 1",
            "jq -c '.[] | .id = .id",
        ),
        (
            [LINES.as_bytes(), &gzip(LINES.as_bytes())].concat(),
            "line 3",
            "zcat -f",
        ),
        (
            b"{\"a\":{\"n\":1},\"b\":{\"n\":2}}".into(),
            "line 1",
            "to_entries[]",
        ),
        (second("{\"id\":\"\\ud800\"}"), "line 2", "half a character"),
        (
            second(&format!("{{\"id\":\"{}\"}}", "k".repeat(5000))),
            "line 2",
            "the limit of a key",
        ),
        (
            format!("```json\n{LINES}```\n").into(),
            "line 1",
            "a code fence",
        ),
        (
            "[\n{\"id\":1},\n{\"id\":2},\n]".to_owned().into(),
            "line 3",
            "a comma before `]`",
        ),
        (
            "[\n{\"id\":1}\n{\"id\":2}\n]".to_owned().into(),
            "line 2",
            "a comma is missing",
        ),
        (b"[\n{\"id\":1}".into(), "line 2", "within an array"),
        (b"{\"id\":1}\n{\"id\":2,\"n\"".into(), "line 2", "no end"),
        (
            b"{\"data\":[{\"id\":1}],\"next\":2}".into(),
            "line 1",
            "jq -c '.data[]'",
        ),
        (
            cp1252("{\"id\":1}\n{\"id\":\"Zürich\"}\n"),
            "line 2",
            "Windows-1252",
        ),
        (
            [LINES.as_bytes(), &cp1252("{\"id\":\"Zürich\"}")].concat(),
            "line 3",
            "though other letters",
        ),
        (b"name,city\na,Bern\n".into(), "line 1", "no column `id`"),
        (
            utf16("\u{feff}id\tcity\r\na\tBern\r\n\tGraz\r\n", false),
            "line 3",
            "column `id` is empty",
        ),
        (
            b"INSERT INTO t (n, id, city) VALUES (1, 2, 3);\n".into(),
            "line 1",
            "SQL",
        ),
        (
            b"// cities\n{\n  \"fields\": [\"n\", \"id\", \"city\"]\n}".into(),
            "line 1",
            "a comment",
        ),
        (
            b"{\"calamus_dump\":{\"format\":1}}\n".into(),
            "line 1",
            "--entries",
        ),
        (
            b"<!DOCTYPE html>\n<html><body>502 Bad Gateway".into(),
            "line 1",
            "a web page",
        ),
        (b"- id: a\n  city: Bern\n".into(), "line 1", "YAML"),
    ];
    for (content, line, cause) in files {
        let shown = String::from_utf8_lossy(&content[..content.len().min(60)]).into_owned();
        let (held, message) = load(&fake, &content, &[]).await;
        let message = message.unwrap_or_else(|| panic!("{shown:?} was accepted"));
        assert!(
            message.contains(line) && message.contains(cause) && lines_named(&message) == 1,
            "{shown:?}: {message}"
        );
        assert!(
            message.contains("next:") && message.contains("nothing was written") && held.is_empty(),
            "{shown:?}: {message}"
        );
    }
    assert_eq!(
        fake.state.lock().unwrap().sessions,
        0,
        "no session was opened either"
    );
    for (content, what) in [
        (&b"SQLite format 3\0..."[..], "SQLite"),
        (b"PK\x03\x04....xl/workbook.xml", "Excel"),
        (&[0; 99], "NUL"),
    ] {
        let (_, message) = load(&fake, content, &[]).await;
        assert!(
            message
                .as_ref()
                .is_some_and(|message| message.contains(what) && message.contains("next:")),
            "{message:?}"
        );
    }
}

#[tokio::test]
async fn the_last_line_of_a_key_wins_however_many_clients_send() {
    let fake = Fake::start().await;
    let mut text = String::new();
    for n in 0..100 {
        writeln!(
            text,
            "{{\"id\":{n},\"state\":\"old\",\"text\":\"{}\"}}",
            "x".repeat(500)
        )
        .unwrap();
    }
    for n in 0..100 {
        writeln!(text, "{{\"id\":{n},\"state\":\"new\"}}").unwrap();
    }
    fake.state.lock().unwrap().slow_above = Some(2500);
    let (held, message) = load(
        &fake,
        text.as_bytes(),
        &["--key", "id", "--batch", "10", "--clients", "16"],
    )
    .await;
    assert_eq!((held.len(), message), (100, None));
    assert!(
        held.iter().all(|(_, value)| value.contains("new")),
        "{held:?}"
    );
}

#[tokio::test]
async fn piped_documents_are_loaded_while_the_pipe_is_open() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let pipe = dir.path().join("pipe");
    let for_us = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &pipe,
        rustix::fs::FileType::Fifo,
        for_us,
        0,
    )
    .unwrap();
    let (proceed, next) = std::sync::mpsc::channel();
    let to_pipe = pipe.clone();
    let writer = std::thread::spawn(move || {
        let mut pipe = fs::OpenOptions::new().write(true).open(to_pipe).unwrap();
        std::io::Write::write_all(&mut pipe, b"{\"id\":1}\n{\"id\"").unwrap();
        if next
            .recv_timeout(std::time::Duration::from_secs(20))
            .is_ok()
        {
            std::io::Write::write_all(&mut pipe, b":2}").unwrap();
        }
    });
    let line = ["load", pipe.to_str().unwrap(), "--tree", "t", "--key", "id"];
    let first = async {
        fake.answered.notified().await;
        proceed.send(()).unwrap();
    };
    let (ended, ()) = tokio::join!(run(&fake, &line), first);
    assert_eq!(ended.unwrap(), Exit::Done);
    assert_eq!(fake.state.lock().unwrap().map.len(), 2);
    writer.join().unwrap();
}

#[tokio::test]
async fn entries_come_back_byte_for_byte() {
    let fake = Fake::start().await;
    let lines = "{\"key\":\"a\",\"key_hex\":\"61\",\"value\":null,\"value_hex\":\"00ff\",\"version\":7}\n{\"key\":\"b\",\"value\":\"x\"}\n";
    let (held, message) = load(&fake, lines.as_bytes(), &["--entries"]).await;
    assert_eq!((held.len(), message), (2, None));
    let state = fake.state.lock().unwrap();
    let values: Vec<&[u8]> = state.map.values().map(|(value, _)| &value[..]).collect();
    assert_eq!(values, [&b"\0\xff"[..], b"x"]);
}

#[tokio::test]
async fn txn_accepts_the_same_encodings() {
    let fake = Fake::start().await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("txn.json");
    let text = "{\r\n \"operations\": [{\"put\": {\"tree\": \"t\", \"key\": \"é\", \"value\": \"1\"}}]\r\n}\r\n";
    let marked = format!("\u{feff}{text}");
    let files = [
        marked.clone().into_bytes(),
        utf16(&marked, false),
        utf16(&marked, true),
        utf16(text, false),
        gzip(text.as_bytes()),
        format!("[{text}]").into_bytes(),
        format!("{text}\0\0\0").into_bytes(),
    ];
    for content in files {
        fs::write(&file, &content).unwrap();
        fake.state.lock().unwrap().map.clear();
        assert_eq!(
            run(&fake, &["txn", file.to_str().unwrap()]).await.unwrap(),
            Exit::Done
        );
        assert!(
            fake.state
                .lock()
                .unwrap()
                .map
                .contains_key(&("t".to_owned(), "é".into()))
        );
    }
    fs::write(&file, "%PDF-1.7").unwrap();
    let failure = run(&fake, &["txn", file.to_str().unwrap()])
        .await
        .unwrap_err();
    assert!(
        failure.exit == Exit::Usage && failure.to_string().contains("a PDF document"),
        "{failure}"
    );
}

#[tokio::test]
async fn a_load_that_fails_ends_although_its_pipe_stays_open() {
    let fake = Fake::start().await;
    fake.state.lock().unwrap().refuse_after = Some(0);
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::io::Write::write_all(&mut writer, LINES.as_bytes()).unwrap();
    let path = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader));
    let line = ["load", &path, "--tree", "t", "--key", "id"];
    let ended = tokio::time::timeout(std::time::Duration::from_secs(60), run(&fake, &line)).await;
    assert_eq!(
        ended
            .expect("it does not wait for more lines")
            .unwrap_err()
            .exit,
        Exit::Failed
    );
}

#[test]
fn integers_as_keys_and_values_of_a_transaction_keep_their_digits() {
    let parse = |key: &str, value: &str| {
        let put = format!(r#"{{"put": {{"tree": "\"key\": 1", "key": {key}, "value": {value}}}}}"#);
        let text = format!(
            r#"{{"operations": [{put}, {{"add": {{"tree": "t", "key": "key", "amount": 5}}}}]}}"#
        );
        crate::commands::txn::parse("in", text.as_bytes()).map(|txn| txn.request().clone())
    };
    let long = "123456789012345678901234567890";
    assert_eq!(
        parse(long, "-7").unwrap(),
        parse(&format!("\"{long}\""), "\"-7\"").unwrap()
    );
    assert!(parse("1", "1e3").is_err());
}

#[tokio::test]
async fn office_files_and_mixed_encodings_are_recognised() {
    let fake = Fake::start().await;
    let mixed = [
        utf16("\u{feff}{\"id\":1}\r\n", false),
        b"{\"id\":2}\r\n".to_vec(),
    ]
    .concat();
    for (file, named) in [
        (&br#""{""id"":1}""#[..], "spreadsheet"),
        (br"{\rtf1\ansi}", "RTF"),
        (&mixed, "appended"),
        (b"name\n1\n2\n", "this row has: name"),
    ] {
        let message = load(&fake, file, &[]).await.1.unwrap();
        assert!(message.contains(named), "{message}");
    }
}

#[tokio::test]
async fn the_dump_of_a_database_is_sent_to_its_own_command() {
    let fake = Fake::start().await;
    for flags in [&["--key", "id"][..], &["--entries"], &["--clients", "1"]] {
        let (_, error) = load(&fake, b"calamus database dump 1\n\0\x01\xff", flags).await;
        assert!(error.unwrap().contains("calamus database load"));
    }
}

#[tokio::test]
async fn a_lifetime_that_cannot_be_given_stops_the_load() {
    let fake = Fake::start().await;
    let bad = ["0", "-1", "1.5", "\"1h\"", "999999999999999"].map(|millis| (millis, "--entries"));
    for (millis, flag) in bad.into_iter().chain([("5", "--multi-value")]) {
        let line = format!(r#"{{"key":"a","value":"b","lifetime_ms":{millis}}}"#);
        let (entries, error) = load(&fake, line.as_bytes(), &[flag]).await;
        assert!(entries.is_empty() && error.unwrap().contains("`lifetime_ms`"));
    }
}

#[tokio::test]
async fn a_huge_name_or_row_gets_a_short_refusal() {
    let fake = Fake::start().await;
    let long = "x".repeat(100_000);
    for (content, words) in [
        (format!(r#"{{"{long}":1}}"#), "no field `id`"),
        (format!(r#"{{"id":{{"{long}":1}}}}"#), "is an object"),
        (
            format!("id,n\na,1\nb{}\n", ",".repeat(600_000)),
            "524288 cells",
        ),
    ] {
        let error = load(&fake, content.as_bytes(), &[]).await.1.unwrap();
        assert!(error.len() < 1000 && error.contains(words), "{error:.300}");
    }
}
