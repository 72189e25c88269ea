//! Turns the input into keys and values, whatever its format.

use calamus_commands::bytes::push_json_string;
use calamus_commands::input::csv::{Columns, Recognised, Row, Table};
use calamus_commands::input::{Buffer, Diagnosis, Documents, InputError, InputSource, TextOffset};
use calamus_commands::spreadsheet::{MULTI_VALUE_COLUMN, PLAIN_COLUMN, unguard};
use calamus_engine::tree::btree::{MAX_KEY_BYTES, MAX_VALUE_BYTES, TreeKind};

use super::batch::Document;
use super::beginning::Beginning;
use super::document;
use super::entries::{self, Line};
use super::types::{Column, TypeArgs};
use crate::commands::dump::attached::Attached;

/// What the user has said about the input.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading<'a> {
    /// The field or column of the key; `None` for entries.
    pub key: Option<&'a str>,
    pub separator: Option<u8>,
    /// Whether cells have the apostrophes of `dump --for-spreadsheet`.
    pub is_guarded: bool,
    /// Whether the entries are for a multi-value tree, even if the input does not say so.
    pub is_multi_value: bool,
    /// The user has said nothing about the keys, so only what `dump` writes is taken.
    pub must_be_dump: bool,
    /// The types of a table's columns, if any are asked for.
    pub types: Option<&'a TypeArgs>,
}

/// A source of keys and values.
pub(super) enum Reader {
    /// JSON objects, each with its key in this field.
    Documents {
        documents: Documents,
        field: String,
    },
    /// JSON entries. For `in_dump`, see [`TextOffset`].
    Entries {
        documents: Documents,
        in_dump: Option<u64>,
        attached: Attached,
        kind: TreeKind,
    },
    Table {
        table: Table,
        layout: Layout,
    },
}

impl Reader {
    /// Recognises the format, and moves to `place`.
    pub fn open(
        mut text: Buffer,
        source: &InputSource,
        how: Reading<'_>,
        place: TextOffset,
    ) -> Result<Reader, InputError> {
        let beginning = match Beginning::of(&mut text)? {
            Beginning::DatabaseDump => {
                let what = "this is the dump of a whole database, not of one tree";
                return Err(wrong_input(
                    what,
                    "load it with `calamus database load FILE`",
                ));
            }
            _ if how.key.is_some() => Beginning::Other,
            beginning => beginning,
        };
        let is_of_multi_value_tree = matches!(
            beginning,
            Beginning::MultiValueDump | Beginning::MultiValueTable
        );
        let kind = if how.is_multi_value || is_of_multi_value_tree {
            TreeKind::Multi
        } else {
            TreeKind::Plain
        };
        let columns = match how.key {
            Some(name) => Columns::Including(name),
            None if beginning == Beginning::MultiValueTable => Columns::KeyAndMultiValue,
            None => Columns::KeyAndValue,
        };
        let mut text = match Table::recognise(text, source, columns, how.separator)? {
            Recognised::Other(text) => text,
            Recognised::Table(mut table) => {
                table.text.skip_to(place)?;
                return Ok(Reader::Table {
                    layout: Layout::new(&table, how, columns, kind)?,
                    table,
                });
            }
        };
        if how.must_be_dump && !matches!(beginning, Beginning::Dump | Beginning::MultiValueDump) {
            let what = "this is not a dump, so the load must be told where the keys are";
            let next = "for documents, name the field of the key with --key FIELD; for keys with \
                        values, add --entries";
            return Err(wrong_input(what, next));
        }
        if how.types.is_some() && !text.rest().trim_ascii().is_empty() {
            let what = "this is not a table with a header, so it has no columns to give types to";
            let next = "leave out --type and --detect-numbers: JSON documents keep their own types";
            return Err(wrong_input(what, next));
        }
        text.skip_to(place)?;
        // An object may exceed the value limit, to allow for whitespace, escapes and hex digits.
        let documents =
            |values: usize| Documents::new(text, source.clone(), values * MAX_VALUE_BYTES);
        Ok(match how.key {
            Some(field) => Reader::Documents {
                documents: documents(4),
                field: field.to_owned(),
            },
            None => Reader::Entries {
                documents: documents(9),
                in_dump: place.in_dump,
                attached: Attached::default(),
                kind,
            },
        })
    }

    /// The kind of tree that the input is for.
    pub fn kind(&self) -> TreeKind {
        match self {
            Reader::Documents { .. } => TreeKind::Plain,
            Reader::Entries { kind, .. } => *kind,
            Reader::Table { layout, .. } => layout.kind,
        }
    }

    /// What the dumps that have ended so far record besides their entries.
    pub fn attached(&self) -> Attached {
        match self {
            Reader::Entries { attached, .. } => attached.clone(),
            Reader::Documents { .. } | Reader::Table { .. } => Attached::default(),
        }
    }

    /// The line of the header, if the input is a table.
    pub fn header_line(&self) -> Option<u64> {
        if let Reader::Table { table, .. } = self {
            Some(table.header_line)
        } else {
            None
        }
    }

    /// Whether the input had only whitespace.
    pub fn is_empty(&self) -> bool {
        match self {
            Reader::Documents { documents, .. } | Reader::Entries { documents, .. } => {
                documents.is_empty
            }
            Reader::Table { .. } => false,
        }
    }

    /// Whether the input is an idle pipe, and no further line is buffered.
    pub fn is_idle(&mut self) -> bool {
        match self {
            Reader::Documents { documents, .. } | Reader::Entries { documents, .. } => {
                documents.is_idle()
            }
            Reader::Table { table, .. } => table.text.is_idle(),
        }
    }

    /// Returns the next document and the point after it, or `None` at the end. After an error, the
    /// caller must stop.
    pub fn next(&mut self) -> Result<Option<(Document, TextOffset)>, InputError> {
        match self {
            Reader::Documents { documents, field } => next_document(documents, field),
            Reader::Entries {
                documents,
                in_dump,
                attached,
                kind,
            } => next_entry(documents, in_dump, attached, *kind),
            Reader::Table { table, layout } => table.next(|row| layout.document(&row)),
        }
    }
}

/// The error for an input that the flags do not fit.
fn wrong_input(what: &str, next: &str) -> InputError {
    InputError::Line {
        line: 1,
        what: what.to_owned(),
        next: next.to_owned(),
    }
}

fn next_document(
    documents: &mut Documents,
    field: &str,
) -> Result<Option<(Document, TextOffset)>, InputError> {
    let Some(found) = documents.next(field)? else {
        return Ok(None);
    };
    let line = found.line;
    let document = document::entry(field, found)
        .and_then(|(key, value)| checked(key, value, line, ("field", field)));
    let document = document.map_err(|cause| documents.invalid(line, cause))?;
    Ok(Some((document, documents.place())))
}

fn next_entry(
    documents: &mut Documents,
    in_dump: &mut Option<u64>,
    attached: &mut Attached,
    kind: TreeKind,
) -> Result<Option<(Document, TextOffset)>, InputError> {
    loop {
        let (line, parsed) = match documents.next_line(|text| Line::parse(text).ok()) {
            Some((line, parsed)) => (line, Ok(parsed)),
            None => match documents.next("")? {
                Some(found) => (found.line, Line::parse(&found.text)),
                None => {
                    let ended = entries::check_ended(*in_dump);
                    return ended
                        .map(|()| None)
                        .map_err(|cause| documents.invalid(documents.last_line, cause));
                }
            },
        };
        let invalid = |cause| documents.invalid(line, cause);
        let parsed = parsed.map_err(invalid)?;
        let Some(entry) = parsed.entry(in_dump, attached, kind).map_err(invalid)? else {
            continue;
        };

        check_value(&entry.value, kind).map_err(invalid)?;
        let mut document =
            checked(entry.key, entry.value, line, ("field", "key")).map_err(invalid)?;
        document.lifetime_ms = entry.lifetime_ms;
        let place = TextOffset {
            in_dump: *in_dump,
            ..documents.place()
        };
        return Ok(Some((document, place)));
    }
}

/// How a row becomes a key and a value.
pub(super) struct Layout {
    key: usize,
    key_name: String,
    value: Value,
    kind: TreeKind,
    is_guarded: bool,
    /// Whether the user has left open what an apostrophe before a formula means.
    may_be_guarded: bool,
}

enum Value {
    /// The cell of this column.
    Cell(usize),
    /// A JSON object. Each column has the text that precedes its cell: `{"id":` or `,"name":`.
    Object(Vec<(Column, Vec<u8>)>),
}

impl Layout {
    fn new(
        table: &Table,
        how: Reading<'_>,
        columns: Columns<'_>,
        kind: TreeKind,
    ) -> Result<Layout, InputError> {
        let member = |(number, column): (usize, Column)| {
            let mut before = vec![if number == 0 { b'{' } else { b',' }];
            push_json_string(&mut before, &column.name);
            before.push(b':');
            (column, before)
        };
        let value = match columns {
            Columns::Including(_) | Columns::Named { .. } => {
                let typed = how.types.unwrap_or(&TypeArgs::default()).columns(table)?;
                Value::Object(typed.into_iter().enumerate().map(member).collect())
            }
            Columns::KeyAndValue => Value::Cell(table.column(PLAIN_COLUMN)),
            Columns::KeyAndMultiValue => Value::Cell(table.column(MULTI_VALUE_COLUMN)),
        };
        let key_name = how.key.unwrap_or("key");
        Ok(Layout {
            key: table.column(key_name),
            key_name: key_name.to_owned(),
            value,
            kind,
            is_guarded: how.is_guarded,
            may_be_guarded: how.must_be_dump && !how.is_guarded,
        })
    }

    fn document(&self, row: &Row<'_>) -> Result<Document, Diagnosis> {
        let owned = |column| self.restored(&row.cell(column)).to_vec();
        let value = match &self.value {
            Value::Cell(column) => owned(*column),
            Value::Object(members) => {
                let mut object = Vec::new();
                for (column, before) in members {
                    let cell = row.cell(column.at);
                    object.extend_from_slice(before);
                    let text = str::from_utf8(self.restored(&cell)).expect("a row is UTF-8");
                    if object.len() + column.least_bytes(text) > MAX_VALUE_BYTES {
                        return Err(too_large("split it"));
                    }
                    column.push(&mut object, text)?;
                }
                object.push(b'}');
                object.shrink_to_fit();
                object
            }
        };
        let key = owned(self.key);
        if self.may_be_guarded && (unguard(&key) != key || unguard(&value) != value) {
            return Err(Diagnosis::new(
                "a cell begins with an apostrophe that `dump --for-spreadsheet` may have added",
                "add --from-spreadsheet to remove such apostrophes, or --entries to keep them",
            ));
        }
        check_value(&value, self.kind)?;
        checked(key, value, row.line, ("column", &self.key_name))
    }

    fn restored<'a>(&self, cell: &'a [u8]) -> &'a [u8] {
        if self.is_guarded { unguard(cell) } else { cell }
    }
}

/// Checks the narrower limits that a value has in a multi-value tree.
fn check_value(value: &[u8], kind: TreeKind) -> Result<(), Diagnosis> {
    if kind != TreeKind::Multi || (1..=MAX_KEY_BYTES).contains(&value.len()) {
        return Ok(());
    }
    let what = format!(
        "the value has {} bytes; in a multi-value tree it has 1 to {MAX_KEY_BYTES}",
        value.len()
    );
    Err(Diagnosis::new(what, "change or remove this entry"))
}

fn too_large(next: &str) -> Diagnosis {
    let what = format!("the document has more than {MAX_VALUE_BYTES} bytes, the limit of a value");
    Diagnosis::new(what, next)
}

/// Checks the limits of a key and a value. The key comes from the `kind` of place with this `name`.
fn checked(
    key: Vec<u8>,
    value: Vec<u8>,
    line: u64,
    (kind, name): (&str, &str),
) -> Result<Document, Diagnosis> {
    let (what, next) = if key.is_empty() {
        (
            format!("{kind} `{name}` is empty"),
            format!("give the document a key, or name another {kind}"),
        )
    } else if key.len() > MAX_KEY_BYTES {
        let what = format!(
            "{kind} `{name}` has {} bytes, the limit of a key is {MAX_KEY_BYTES}",
            key.len()
        );
        (
            what,
            format!("shorten it, or name another {kind} with --key"),
        )
    } else if value.len() > MAX_VALUE_BYTES {
        let list = if kind == "field" {
            "; if it holds the documents in a list: jq -c '.NAME[]' FILE"
        } else {
            ""
        };
        return Err(too_large(&format!("split it{list}")));
    } else {
        return Ok(Document {
            key: key.into(),
            value: value.into(),
            line,
            ..Document::default()
        });
    };
    Err(Diagnosis::new(what, next))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use calamus_commands::input::Input;

    /// Reads the entries after `place`, each as its key, its line and the point after it.
    fn read(content: &[u8], place: TextOffset) -> Vec<(bytes::Bytes, u64, TextOffset)> {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(content).unwrap();
        let input = Input::open(file.path(), "load").unwrap();
        let source = input.source.clone();
        let mut reader = Reader::open(input.buffer(), &source, Reading::default(), place).unwrap();
        std::iter::from_fn(|| reader.next().unwrap())
            .map(|(one, end)| (one.key, one.line, end))
            .collect()
    }

    #[test]
    fn reading_resumes_after_any_entry() {
        let entries = ["a", "b", "c"]
            .map(|key| format!("{{\"key\":\"{key}\",\"value\":\"\"}}\n"))
            .concat();
        let dump = format!(
            "{{\"calamus_dump\":{{\"format\":1}}}}\n{entries}{{\"calamus_dump_end\":{{\"entries\":3}}}}\n"
        );
        for text in [
            dump.as_str(),
            "\u{feff}Title\r\nvalue;key\r\n\"1\n\";a\r\n2;b\r\n;\r\n3;c",
        ] {
            for content in [
                text.as_bytes().to_vec(),
                text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            ] {
                let all = read(&content, TextOffset::default());
                assert_eq!(all.len(), 3);
                for (number, (.., place)) in all.iter().enumerate() {
                    assert_eq!(read(&content, *place), all[number + 1..], "{text}");
                }
            }
        }
    }
}
