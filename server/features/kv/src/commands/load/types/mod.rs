//! The types of a table's columns. A column is text unless the user asks for more.

mod detect;
mod number;
#[cfg(test)]
mod types_test;

use std::collections::BTreeMap;

use calamus_commands::bytes::{escape, push_json_string, shorten};
use calamus_commands::input::csv::Table;
use calamus_commands::input::json::{self, ScanError};
use calamus_commands::input::{Diagnosis, InputError};
use clap::{Args, ValueEnum};
use xxhash_rust::xxh3::xxh3_64;

pub(super) use self::detect::Detected;
use self::number::{Decimal, Refusal};
use crate::commands::dump::format::{LONG_TEXT_BYTES, escaped_bytes};
use crate::commands::dump::left_out::shell_word;

// The options of `load` for typed columns.
#[derive(Clone, Debug, Default, Args)]
#[command(group = clap::ArgGroup::new("typed").multiple(true).requires("key").conflicts_with_all(["entries", "multi_value"]))]
pub(super) struct TypeArgs {
    /// Load a column of a table as number, boolean, json or text (the default), such as
    /// `price=number`. Repeat it for each column. An empty cell becomes null, unless it is text.
    #[arg(long = "type", group = "typed", value_parser = column_and_type, value_name = "COLUMN=TYPE")]
    types: Vec<(String, Type)>,
    /// Load each column as numbers if all its cells are. Postcodes, phone numbers and the key stay
    /// text. This reads the file twice.
    #[arg(long, group = "typed")]
    pub detect_numbers: bool,
    /// The table's numbers are written as 1234,5 or 1.234,5.
    #[arg(long, requires = "typed")]
    decimal_comma: bool,
    /// The table's numbers are written as 1234.5 or 1,234.5.
    #[arg(long, requires = "typed", conflicts_with = "decimal_comma")]
    decimal_point: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Type {
    #[value(alias = "string")]
    Text,
    Number,
    #[value(alias = "bool")]
    Boolean,
    Json,
}

fn column_and_type(text: &str) -> Result<(String, Type), &'static str> {
    let form =
        "write COLUMN=TYPE, such as price=number; the types are number, boolean, json and text";
    let (column, name) = text.rsplit_once('=').ok_or(form)?;
    if column.trim().is_empty() {
        return Err(form);
    }
    let kind = Type::from_str(name.trim(), true).map_err(|_| form)?;
    Ok((column.to_owned(), kind))
}

impl TypeArgs {
    pub fn is_given(&self) -> bool {
        self.detect_numbers || !self.types.is_empty()
    }

    /// Adds the columns that were detected as numbers.
    pub fn add(&mut self, detected: &Detected) {
        let numbers = detected.numbers.iter();
        self.types
            .extend(numbers.map(|name| (name.clone(), Type::Number)));
    }

    /// Identifies the types in a position file, so that a resumed load cannot mix two of them in a
    /// column. Empty if all is text.
    pub fn fingerprint(&self) -> String {
        let mut typed: Vec<_> = self
            .types
            .iter()
            .filter(|(_, kind)| *kind != Type::Text)
            .collect();
        if typed.is_empty() {
            return String::new();
        }
        typed.sort();
        typed.dedup();
        let mut text = String::new();
        for (name, kind) in typed {
            let kind = kind.to_possible_value().expect("each type has a name");
            text += &format!(" --type {}={}", escape(name.as_bytes()), kind.get_name());
        }
        // `--decimal-point` changes no number that loads without it.
        if self.decimal_comma {
            text += " --decimal-comma";
        }
        if text.len() > 400 {
            return format!(" with the types {:016x}", xxh3_64(text.as_bytes()));
        }
        text
    }

    /// Returns all named columns of the table.
    pub fn columns(&self, table: &Table) -> Result<Vec<Column>, InputError> {
        let stated = self.by_column(table).map_err(|cause| InputError::Line {
            line: table.header_line,
            what: cause.what,
            next: cause.next,
        })?;
        let decimal = self.decimal(table);
        let column = |(at, name): (usize, &str)| Column {
            at,
            name: name.to_owned(),
            kind: stated.get(&at).copied(),
            decimal,
        };
        Ok(table.columns().map(column).collect())
    }

    fn by_column(&self, table: &Table) -> Result<BTreeMap<usize, Type>, Diagnosis> {
        let by_name: BTreeMap<&str, usize> = table.columns().map(|(at, name)| (name, at)).collect();
        let mut stated = BTreeMap::new();
        for (name, kind) in &self.types {
            let exact = by_name.get(name.as_str()).copied();
            let Some(at) = exact.or_else(|| table.find_column(name)) else {
                let names: Vec<_> = table
                    .columns()
                    .take(20)
                    .map(|(_, name)| shown(name))
                    .collect();
                return Err(Diagnosis::new(
                    format!(
                        "--type names `{}`, but there is no such column",
                        shown(name)
                    ),
                    format!(
                        "give each column its own --type; this row has: {}",
                        names.join(", ")
                    ),
                ));
            };
            if stated
                .insert(at, *kind)
                .is_some_and(|earlier| earlier != *kind)
            {
                let what = format!("--type gives column `{}` two types", shown(name));
                return Err(Diagnosis::new(what, "leave one of them out"));
            }
        }
        Ok(stated)
    }

    fn decimal(&self, table: &Table) -> Decimal {
        if self.decimal_comma {
            Decimal::Comma
        } else if self.decimal_point {
            Decimal::Point
        } else if table.separator() == b';' {
            Decimal::Doubtful
        } else {
            Decimal::Unstated
        }
    }
}

/// A column that becomes a field of the documents.
pub(super) struct Column {
    /// Its place in a row.
    pub at: usize,
    pub name: String,
    /// `None` if the user has not named it.
    kind: Option<Type>,
    decimal: Decimal,
}

impl Column {
    /// About the size of a cell in a document, to refuse a huge one before it is converted.
    pub fn least_bytes(&self, cell: &str) -> usize {
        let is_text = matches!(self.kind, None | Some(Type::Text));
        if is_text && cell.len() > LONG_TEXT_BYTES {
            return escaped_bytes(cell);
        }
        cell.len()
    }

    /// Appends a cell as a JSON value.
    pub fn push(&self, out: &mut Vec<u8>, cell: &str) -> Result<(), Diagnosis> {
        let trimmed = cell.trim();
        match self.kind.unwrap_or(Type::Text) {
            Type::Text => push_json_string(out, cell),
            _ if trimmed.is_empty() => out.extend_from_slice(b"null"),
            Type::Number | Type::Boolean if is_missing(trimmed) => out.extend_from_slice(b"null"),
            Type::Number => {
                let number = number::to_json(trimmed, self.decimal);
                let number = number.map_err(|refusal| self.bad_number(cell, refusal))?;
                out.extend_from_slice(number.as_bytes());
            }
            Type::Boolean => {
                let next = "write true or false, yes or no, or 1 or 0";
                let word = boolean(trimmed).ok_or_else(|| self.bad(cell, "is no boolean", next))?;
                out.extend_from_slice(word.as_bytes());
            }
            Type::Json => {
                let bad = |why| self.bad(cell, &format!("is no JSON: {why}"), "correct the cell");
                check_json(trimmed).map_err(bad)?;
                out.extend(json::on_one_line(trimmed.into()));
            }
        }
        Ok(())
    }

    fn bad_number(&self, cell: &str, refusal: Refusal) -> Diagnosis {
        if refusal == Refusal::NeedsDecimalSign {
            let next =
                "add --decimal-comma for numbers such as 1.234,5, or --decimal-point for 1,234.5";
            return self.bad(cell, "depends on the decimal sign", next);
        }
        let fault = match self.decimal {
            Decimal::Comma => "is no number with a decimal comma",
            Decimal::Point => "is no number with a decimal point",
            Decimal::Unstated | Decimal::Doubtful => "is no number",
        };
        self.bad(
            cell,
            fault,
            "write it without a unit, or leave the cell empty",
        )
    }

    fn bad(&self, cell: &str, fault: &str, next: &str) -> Diagnosis {
        let name = shown(&self.name);
        // In advice, `FILE` would stand for the input. Names of columns may differ in case.
        let as_text = shell_word(&format!("{name}=text")).replace("FILE", "file");
        Diagnosis::new(
            format!("`{}` in column `{name}` {fault}", shown(cell)),
            format!("{next}; or use --type {as_text}"),
        )
    }
}

/// Whether a cell is what programs write for a missing value.
fn is_missing(cell: &str) -> bool {
    let words = ["NA", "N/A", "#N/A", "NaN", "null", "None"];
    words.iter().any(|word| cell.eq_ignore_ascii_case(word))
}

fn boolean(cell: &str) -> Option<&'static str> {
    let is_among = |words: [&str; 5]| words.iter().any(|word| cell.eq_ignore_ascii_case(word));
    if is_among(["true", "t", "yes", "y", "1"]) {
        return Some("true");
    }
    is_among(["false", "f", "no", "n", "0"]).then_some("false")
}

/// Checks that a cell is exactly one value, and not too deep for a field of a document.
fn check_json(cell: &str) -> Result<(), String> {
    let document = format!("{{\"\":{cell}}}");
    match json::object(document.as_bytes(), "", true) {
        Ok(json::Object {
            field: Some(value), ..
        }) if value.len() == cell.len() => Ok(()),
        Ok(_) => Err("it is not exactly one value".to_owned()),
        Err(ScanError::Incomplete) => Err("it has no end".to_owned()),
        Err(ScanError::Bad { cause, .. }) => Err(cause.what),
    }
}

/// The start of a name or a cell, for a message.
fn shown(text: &str) -> String {
    escape(shorten(text).as_bytes())
}
