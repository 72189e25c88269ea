//! The fuzz targets of the input of commands.

use std::io::{Cursor, Read, Write};

use calamus_fuzz::Fuzz;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;

use super::csv::{Columns, Recognised, Row, Table};
use super::{Buffer, Documents, InputSource, Text, decode, json};
use crate::spreadsheet::push_cell;

/// Other formats, and the mistakes that get a diagnosis of their own.
const FOREIGN: [&str; 12] = [
    "<?xml ",
    "---\n",
    "INSERT INTO ",
    "PK\x03\x04",
    "sep=;\n",
    "// ",
    "/*",
    "NaN",
    "'",
    "\u{201c}",
    "\\ud800",
    "\u{1a}",
];

/// A buffer whose first read ends in the middle of the text.
fn in_halves(text: &[u8]) -> Buffer {
    let (first, second) = text.split_at(text.len() / 2);
    let halves = Cursor::new(first.to_vec()).chain(Cursor::new(second.to_vec()));
    Buffer::new(Text::Whole(Box::new(halves)), None)
}

fn documents_in(text: Buffer) -> Option<Vec<super::RawDocument>> {
    let source = InputSource::new("in.json".to_owned(), "load");
    let mut documents = Documents::new(text, source, 1 << 20);
    let next = || documents.next("id").transpose();
    std::iter::from_fn(next).collect::<Result<_, _>>().ok()
}

/// The reference is `serde_json`.
#[test]
fn fuzz_json_documents() {
    let samples = [
        "{\"id\":\"a\\u00e9\\n\",\"b\":[-1.5e3,true,null,{}]}\n{\"i\\u0064\":2}\r\n\0",
        "\u{feff}[{\n  \"id\": 1\n}, {\"a\": {\"id\": false}}]",
        r#"{"id": {"a": ["\ud83d\ude00", 0]}}"#,
    ];
    Fuzz::new(samples).words(FOREIGN).run(|text| {
        let documents = documents_in(Buffer::of(text));
        assert_eq!(documents_in(in_halves(text)), documents);
        if let Ok(Value::Object(_)) = serde_json::from_slice(text) {
            assert_eq!(documents.as_ref().map(Vec::len), Some(1));
        }
        for document in documents? {
            serde_json::from_slice::<serde::de::IgnoredAny>(&document.text).unwrap();
            // A number may be too large for `serde_json`.
            let Ok(value) = serde_json::from_slice::<Value>(&document.text) else {
                continue;
            };
            let read = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap();
            let field = document.field.map(|at| read(&document.text[at]));
            assert_eq!(field.as_ref(), value.get("id"));
            assert_eq!(read(&json::on_one_line(document.text)), value);
        }
        Some(())
    });
}

/// The rows of a table with a column `id`, and before them the names of its columns.
fn rows_in(text: Buffer, separator: Option<u8>) -> Option<Vec<Vec<Vec<u8>>>> {
    let source = InputSource::new("in.csv".to_owned(), "load");
    let recognised = Table::recognise(text, &source, Columns::Including("id"), separator);
    let Recognised::Table(mut table) = recognised.ok()? else {
        return None;
    };
    let named = table.columns().map(|(at, name)| (at, name.into()));
    let (columns, names): (Vec<usize>, Vec<Vec<u8>>) = named.unzip();
    let cells = |row: Row<'_>| Ok(columns.iter().map(|at| row.cell(*at).into()).collect());
    let mut rows = vec![names];
    while let Some((row, _)) = table.next(cells).ok()? {
        rows.push(row);
    }
    Some(rows)
}

/// The cells are text, and are read again from a table that quotes them all.
#[test]
fn fuzz_csv() {
    let samples = [
        "id,city\n1,\"Bern, \"\"BE\"\"\n\"\n2,\n",
        "\u{feff}sep=;\r\nid;city;\r\n1;Zürich;\r\n;;\r\n\u{1a}",
        "A title\n\nid\tcity\r1\tBern\r",
        "id, city\n1, \"Bern\"\n",
    ];
    let fuzz = Fuzz::new(samples).words(FOREIGN).words(["|", "id"]);
    fuzz.max_bytes(8192).run(|text| {
        rows_in(in_halves(text), None);
        let rows = rows_in(Buffer::of(text), None)?;
        // The first column keeps a row from being blank, or from repeating the header.
        let mut quoted = Vec::new();
        for (number, row) in rows.iter().enumerate() {
            write!(quoted, "row number {number}").unwrap();
            for cell in row {
                assert!(str::from_utf8(cell).is_ok());
                quoted.push(b',');
                push_cell(&mut quoted, cell, false, true);
            }
            quoted.push(b'\n');
        }
        let mut again = rows_in(Buffer::of(&quoted), Some(b','))?;
        for row in &mut again {
            row.remove(0);
        }
        assert_eq!(again[1..], rows[1..]);
        Some(())
    });
}

fn decoded(bytes: &[u8]) -> Option<Vec<u8>> {
    const MAX_BYTES: u64 = 1 << 20;
    let input = Box::new(Cursor::new(bytes.to_vec()));
    let (reader, ..) = decode(input).ok()?.ok()?;
    let mut text = Vec::new();
    reader.take(MAX_BYTES).read_to_end(&mut text).ok()?;
    Some(text)
}

/// The reference for UTF-16 is the standard library.
#[test]
fn fuzz_encodings() {
    let text = "\u{feff}{\"a\":\"é\u{1f600}\"}\n";
    let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&little).unwrap();
    let samples = [
        big[2..].to_vec(),
        big,
        little,
        gzip.finish().unwrap(),
        text.into(),
    ];
    Fuzz::new(samples).words(FOREIGN).run(|bytes| {
        let text = decoded(bytes)?;
        let units = &bytes[..bytes.len() / 2 * 2];
        if bytes.starts_with(b"\xff\xfe") {
            assert_eq!(String::from_utf16le(units).unwrap().as_bytes(), text);
        } else if bytes.starts_with(b"\xfe\xff") {
            assert_eq!(String::from_utf16be(units).unwrap().as_bytes(), text);
        } else if !bytes.contains(&0) && !bytes.starts_with(b"\x1f\x8b") {
            assert_eq!(text, bytes);
        }
        Some(())
    });
}
