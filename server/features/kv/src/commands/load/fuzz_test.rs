//! The fuzz targets of `load`.

use calamus_client::Position;
use calamus_commands::input::{Buffer, InputSource, TextOffset};
use calamus_engine::tree::btree::TreeKind;
use calamus_fuzz::Fuzz;
use clap::{Args, Command, FromArgMatches};

use super::reader::{Reader, Reading};
use super::types::TypeArgs;
use crate::commands::dump::attached::Attached;
use crate::commands::dump::format::Format;

type Pair = (Vec<u8>, Vec<u8>);

const FORMATS: [Format; 3] = [
    Format::Entries,
    Format::Csv {
        separator: b',',
        for_spreadsheet: false,
    },
    Format::Csv {
        separator: b';',
        for_spreadsheet: true,
    },
];

/// The entries from `place` on, each with the place after it.
fn load(text: &[u8], how: Reading<'_>, place: TextOffset) -> Option<Vec<(Pair, TextOffset)>> {
    let source = InputSource::new("in".to_owned(), "load");
    let mut reader = Reader::open(Buffer::of(text), &source, how, place).ok()?;
    let mut entries = Vec::new();
    while let Some((document, place)) = reader.next().ok()? {
        entries.push(((document.key.into(), document.value.into()), place));
    }
    Some(entries)
}

/// Also checks that a load which resumes after the first entry gets the others.
fn load_and_resume(text: &[u8], how: Reading<'_>) -> Option<Vec<Pair>> {
    let entries = load(text, how, TextOffset::default())?;
    let (pairs, places): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
    if let Some(place) = places.first() {
        let rest = load(text, how, *place).expect("it resumes");
        assert!(rest.iter().map(|(pair, _)| pair).eq(&pairs[1..]));
    }
    Some(pairs)
}

/// `None` if the format cannot hold an entry.
fn dump(format: Format, kind: TreeKind, pairs: &[Pair]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    format.begin(&mut text, "tree", kind, false);
    for (key, value) in pairs {
        format.entry(&mut text, key, value, None).ok()?;
    }
    let attached = Attached {
        keeps_previous: true,
        ..Attached::default()
    };
    format.end(
        &mut text,
        pairs.len() as u64,
        &Position::after_txn(7),
        &attached,
    );
    Some(text)
}

/// The input is a dump of a tree. Its entries are loaded again from a dump in each format.
#[test]
fn fuzz_tree_dump() {
    let pairs = [("a", "=1"), ("key", "value"), (" é\"", "\r\n")]
        .map(|(key, value)| (key.into(), value.into()));
    let mut samples = Vec::new();
    for kind in [TreeKind::Plain, TreeKind::Multi] {
        samples.extend(FORMATS.map(|format| dump(format, kind, &pairs).unwrap()));
    }
    samples.push(br#"{"key_hex":"ff00","value":"v","value_hex":"76","lifetime_ms":5}"#.into());
    let fuzz = Fuzz::new(samples).words(["\u{feff}", "\u{1a}", "\\u0000", "'"]);
    fuzz.mutations(300).max_bytes(8192).run(|text| {
        let pairs = load_and_resume(text, Reading::default())?;
        for (format, is_guarded) in FORMATS.into_iter().zip([false, false, true]) {
            let Some(dumped) = dump(format, TreeKind::Plain, &pairs) else {
                continue;
            };
            let how = Reading {
                is_guarded,
                ..Reading::default()
            };
            let again = load_and_resume(&dumped, how);
            assert_eq!(again.as_ref(), Some(&pairs), "{format:?}");
        }
        Some(())
    });
}

/// The input is a table or JSON. Each value is one JSON object.
#[test]
fn fuzz_load_documents() {
    let command = Command::new("load")
        .args(["key", "entries", "multi_value"].map(|id| clap::Arg::new(id).long(id)));
    let flags = "load --key id --type n=number --type b=boolean --type j=json --decimal-comma";
    let given = TypeArgs::augment_args(command).get_matches_from(flags.split(' '));
    let types = TypeArgs::from_arg_matches(&given).unwrap();
    let samples = [
        "id;n;b;j\n1;-1.234,5e3;TRUE;\"{\"\"a\"\": [1]}\"\n2;1 000;;null\n",
        "[{\"id\": \"a\\n\",\n \"b\": 1}, {\"id\": 12}]",
    ];
    Fuzz::new(samples).max_bytes(8192).run(|text| {
        let mut accepted = None;
        for types in [None, Some(&types)] {
            let how = Reading {
                key: Some("id"),
                types,
                ..Reading::default()
            };
            let Some(pairs) = load_and_resume(text, how) else {
                continue;
            };
            for (_, value) in pairs {
                let json = String::from_utf8(value).unwrap();
                assert!(json.starts_with('{'), "{json}");
                serde_json::from_str::<serde::de::IgnoredAny>(&json).expect(&json);
            }
            accepted = Some(());
        }
        accepted
    });
}
