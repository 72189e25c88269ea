//! Finds the columns of numbers. It reads the whole table first, so that a column has one type.

use calamus_commands::input::InputError;
use calamus_commands::input::csv::{Row, Table};
use calamus_commands::spreadsheet::unguard;
use serde::Serialize;

use super::number::{self, Refusal};
use super::{Column, TypeArgs, shown};

/// Programs that read JSON into floating point would change a longer integer.
const MAX_DIGITS: usize = 15;
/// A column holds codes if a word of its name is one of these. Many postcodes have no leading zero.
const WORDS_OF_CODES: &[&str] = &[
    "zip",
    "zipcode",
    "postcode",
    "postal",
    "postalcode",
    "plz",
    "pincode",
    "cep",
    "npa",
    "postnummer",
    "postnr",
    "postleitzahl",
    "code",
    "phone",
    "phonenumber",
    "telephone",
    "telefon",
    "tel",
    "fax",
    "mobile",
    "isbn",
    "ean",
];
/// How many columns the text of the summary names in a line.
const NAMED_IN_TEXT: usize = 20;

/// What `--detect-numbers` has decided.
#[derive(Debug, Default, Serialize)]
pub(in crate::commands::load) struct Detected {
    pub numbers: Vec<String>,
    /// The columns that have numbers, but stay text.
    kept_as_text: Vec<Kept>,
}

#[derive(Debug, Serialize)]
struct Kept {
    column: String,
    why: String,
}

impl Detected {
    /// Reads all rows. The column `key` and those with a `--type` are not examined.
    pub fn in_table(
        mut table: Table,
        args: &TypeArgs,
        key: &str,
        is_guarded: bool,
    ) -> Result<Detected, InputError> {
        let key_at = table.column(key);
        let mut columns = args.columns(&table)?;
        columns.retain(|column| column.kind.is_none() && column.at != key_at);
        let mut candidates: Vec<_> = columns.into_iter().map(Candidate::new).collect();
        let mut examine = |row: Row<'_>| {
            for candidate in &mut candidates {
                let cell = row.cell(candidate.column.at);
                let cell = if is_guarded { unguard(&cell) } else { &cell };
                let cell = str::from_utf8(cell).expect("a row is UTF-8");
                candidate.examine(cell.trim(), row.line);
            }
            Ok(())
        };
        while table.next(&mut examine)?.is_some() {}

        let mut detected = Detected::default();
        for candidate in candidates.into_iter().filter(|one| one.has_number) {
            let column = candidate.column.name;
            match (candidate.why_text, candidate.ambiguity) {
                (Some(why), _) => detected.kept_as_text.push(Kept { column, why }),
                (None, Some(error)) => return Err(error),
                (None, None) => detected.numbers.push(column),
            }
        }
        Ok(detected)
    }

    /// Its lines of the summary.
    pub fn text(&self) -> String {
        let numbers = self.numbers.iter().map(|name| shown(name));
        let mut text = format!("numbers            {}\n", list(numbers.collect()));
        if !self.kept_as_text.is_empty() {
            let explained = |kept: &Kept| format!("{} ({})", shown(&kept.column), kept.why);
            let kept = self.kept_as_text.iter().map(explained).collect();
            text += &format!("kept as text       {}\n", list(kept));
        }
        text
    }
}

fn list(mut names: Vec<String>) -> String {
    if names.is_empty() {
        return "none".to_owned();
    }
    if names.len() > NAMED_IN_TEXT {
        names.truncate(NAMED_IN_TEXT);
        names.push("... (--json names more)".to_owned());
    }
    names.join(", ")
}

/// What the cells of a column have shown so far.
struct Candidate {
    column: Column,
    has_number: bool,
    why_text: Option<String>,
    /// The first cell that depends on the decimal sign. It matters only if no cell is text.
    ambiguity: Option<InputError>,
}

impl Candidate {
    fn new(column: Column) -> Candidate {
        Candidate {
            why_text: names_codes(&column.name).then(|| "by its name".to_owned()),
            column,
            has_number: false,
            ambiguity: None,
        }
    }

    fn examine(&mut self, cell: &str, line: u64) {
        let is_decided = self.has_number && self.why_text.is_some();
        if cell.is_empty() || is_decided {
            return;
        }
        let refusal = number::to_json(cell, self.column.decimal).err();
        let is_number = refusal != Some(Refusal::NoNumber);
        self.has_number |= is_number;
        if !is_number || is_like_code(cell) {
            self.why_text
                .get_or_insert_with(|| format!("`{}` in line {line}", shown(cell)));
        } else if let Some(refusal) = refusal
            && self.ambiguity.is_none()
        {
            let cause = self.column.bad_number(cell, refusal);
            self.ambiguity = Some(InputError::Line {
                line,
                what: cause.what,
                next: cause.next,
            });
        }
    }
}

fn names_codes(name: &str) -> bool {
    // A word also ends within `homePhone`.
    let mut words = String::new();
    for c in name.chars() {
        if c.is_uppercase() && words.ends_with(char::is_lowercase) {
            words.push(' ');
        }
        words.push(c);
    }
    let words = words.to_lowercase();
    words
        .split(|c: char| !c.is_alphabetic())
        .any(|word| WORDS_OF_CODES.contains(&word.trim_end_matches('s')))
}

/// Whether a number is written as codes are: `01234`, `+4131`, `612 345 678`, `12E3`, or the
/// number of a card.
fn is_like_code(cell: &str) -> bool {
    let unsigned = cell.trim_start_matches('-');
    if matches!(unsigned.as_bytes(), [b'0', b'0'..=b'9', ..]) {
        return true;
    }
    let has_fraction = unsigned.contains(['.', ',']);
    let has_bare_exponent = unsigned.contains(['e', 'E']) && !unsigned.contains(['+', '-']);
    let is_like_phone = unsigned.starts_with('+') || unsigned.contains(' ');
    !has_fraction && (is_like_phone || has_bare_exponent || unsigned.len() > MAX_DIGITS)
}
