//! Tables as spreadsheets and people save them, and broken ones.

use std::io::{self, Cursor, Read};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::input::Text;
use crate::spreadsheet::SEPARATORS;

/// Returns a few bytes per read.
struct Few(Cursor<Vec<u8>>, usize);

impl Read for Few {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let limit = into.len().min(self.1);
        self.0.read(&mut into[..limit])
    }
}

/// Reads a table with a column `id`, in reads of `few` bytes. Returns its names and rows.
fn read(text: &[u8], few: usize) -> Result<Vec<Vec<String>>, InputError> {
    let buffer = Buffer::new(
        Text::Whole(Box::new(Few(Cursor::new(text.to_owned()), few))),
        None,
    );
    let source = InputSource::new("in.csv".to_owned(), "load");
    let Recognised::Table(mut table) =
        Table::recognise(buffer, &source, Columns::Including("id"), None)?
    else {
        panic!("{:?} is not recognised", String::from_utf8_lossy(text))
    };
    let (columns, names): (Vec<usize>, _) = table
        .columns()
        .map(|(column, name)| (column, name.to_owned()))
        .unzip();
    let cells = |row: Row<'_>| {
        Ok(columns
            .iter()
            .map(|at| String::from_utf8(row.cell(*at).into()).unwrap())
            .collect())
    };
    let mut rows = vec![names];
    while let Some((row, _)) = table.next(cells)? {
        rows.push(row);
    }
    Ok(rows)
}

#[test]
fn all_layouts_give_the_same_rows() {
    for text in [
        "id,city\n1,Bern\n2,\n",
        "id,city\n1,Bern\n2,",
        "\u{feff}id;city\r\n1;Bern\r\n2;\r\n\u{1a}",
        "id\tcity\r1\tBern\r2\t\r",
        "id|city\n1|Bern\n2|\n\0\0\0",
        "sep=;\nid;city\n1;Bern\n2;\n",
        "\u{feff}\"sep=:\"\nid:city\n1:Bern\n2:\n",
        "\"id\",\"city\"\n\"1\",\"Bern\"\n\"2\",\"\"\n",
        "id, city\n1, \"Bern\" \n2, \n",
        "\n;;;\nid;city;;\n;;;\n1;Bern;;\n  \n2;\n\n",
        ",id,city\n,1,Bern\n,2,\n",
        "Cities, towns; and more\nExported:,2024-01-01\n\nid,city\n1,Bern\n2,\n",
        "\"Cities\" of the world\n\"Two\nlines\",\nid,city\n1,Bern\n2,\n",
        "[Report]\nid\nid,city\n1,Bern\n2,\n",
    ] {
        for few in [1, 4096] {
            assert_eq!(
                read(text.as_bytes(), few).expect(text),
                [["id", "city"], ["1", "Bern"], ["2", ""]],
                "{text:?}"
            );
        }
    }
    assert_eq!(
        read(b"id,size\n1,5\" disk; used \n", 9).unwrap()[1],
        ["1", "5\" disk; used "]
    );
    assert_eq!(
        read(b"ID,city\nid,Bern\n", 9).unwrap(),
        [["ID", "city"], ["id", "Bern"]]
    );
    assert_eq!(read(b"id\n1\n\n2\n", 9).unwrap(), [["id"], ["1"], ["2"]]);
}

#[test]
fn ambiguous_and_broken_tables_name_the_line_and_the_cause() {
    let cases: &[(&[u8], u64, &str)] = &[
        (b"id,city\n1,\"a\nb\"\n2,Z\xfcrich\n", 4, "Windows-1252"),
        (b"id,Gr\xf6\xdfe\n1,2\n", 1, "Windows-1252"),
        (b"id,city\r\n1,\"Bern\r\n2,Graz\r\n", 2, "cut off"),
        (b"id,city\n1,\"Bern\n2,\"Graz\"\n", 2, "not closed"),
        (b"id,city\n1,\"a \\\"b\\\"\"\n", 2, "twice"),
        (
            b"nr,kind,note\n1,a,x\n2,ID,card\n3,b,y\n",
            1,
            "has no column `id`",
        ),
        (
            b"Sorted by;id;\nid;name;\n1;Ann;\n",
            1,
            "either may be the header",
        ),
        (
            b"Title\nid,city,city\n1,2,3\n",
            2,
            "two columns are named `city`",
        ),
        (
            b"id,city\r1,Bern\r2,Graz,AT\r",
            3,
            "3 cells, but the header has 2",
        ),
        (b"id,city\n1,Bern\n\nTotal\n", 4, "only 1 of the header's 2"),
        (b",id\n0,1\n", 2, "column 1 has text"),
        (
            b"id,city\n1,Bern\n\xef\xbb\xbfid,city\n",
            3,
            "repeats the header",
        ),
        (b"a,id,b;id;c\n", 1, "--separator"),
        (b"```csv\nid,city\n1,Bern\n```\n", 4, "a code fence"),
        (b"Cities\n\nname;n\nBern;1,5\n", 3, "this row has: name, n"),
    ];
    for (text, expected, cause) in cases {
        let shown = String::from_utf8_lossy(text);
        let Err(InputError::Line { line, what, next }) = read(text, 3) else {
            panic!("{shown:?} was accepted")
        };
        assert!(
            line == *expected && format!("{what} {next}").contains(cause),
            "{shown:?}: {line}: {what}; {next}"
        );
    }
}

/// Writes a table with `csv_core`, an independent implementation.
fn write(rows: &[Vec<String>], rng: &mut SmallRng) -> Vec<u8> {
    use csv_core::{QuoteStyle, Terminator, WriterBuilder};
    let mut writer = WriterBuilder::new()
        .delimiter(*SEPARATORS.choose(rng).unwrap())
        .terminator(
            *[
                Terminator::CRLF,
                Terminator::Any(b'\n'),
                Terminator::Any(b'\r'),
            ]
            .choose(rng)
            .unwrap(),
        )
        .quote_style(
            *[QuoteStyle::Always, QuoteStyle::Necessary]
                .choose(rng)
                .unwrap(),
        )
        .build();
    let mut text = vec![0; 4096];
    let mut length = 0;
    for row in rows {
        for (column, cell) in row.iter().enumerate() {
            length += if column > 0 {
                writer.delimiter(&mut text[length..]).1
            } else {
                0
            };
            length += writer.field(cell.as_bytes(), &mut text[length..]).2;
        }
        length += writer.terminator(&mut text[length..]).1;
    }
    text.truncate(length);
    text
}

#[test]
fn random_tables_are_read_as_they_were_written() {
    const PARTS: &[&str] = &[
        ",", ";", "\t", "|", "\"", "\r", "\n", "\r\n", " ", "\u{feff}", "{", "é", "a",
    ];
    let seed = rand::random();
    println!("seed {seed}");
    let rng = &mut SmallRng::seed_from_u64(seed);
    for _ in 0..300 {
        let mut rows = vec![["a", "id", "b"].map(str::to_owned).to_vec()];
        for number in 0..rng.random_range(0..8) {
            let mut text = || {
                (0..rng.random_range(0..5))
                    .map(|_| *PARTS.choose(rng).unwrap())
                    .collect()
            };
            rows.push(vec![text(), format!("{number}"), text()]);
        }
        let text = write(&rows, rng);
        assert_eq!(
            read(&text, rng.random_range(1..40)).unwrap(),
            rows,
            "{:?}",
            String::from_utf8_lossy(&text)
        );
    }
}
