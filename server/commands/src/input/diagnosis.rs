//! Explains JSON syntax errors by recognising what people, spreadsheets and other languages
//! commonly write instead.

/// A problem with the input, and its remedy. `next` may use the placeholders of
/// [`super::InputSource::advice`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis {
    pub what: String,
    pub next: String,
    pub finding: Finding,
}

/// What the input was recognised as, as far as that decides anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// A table, where JSON was expected.
    Table,
    /// Another format, which the advice converts to JSON lines.
    Convertible,
    Other,
}

impl Diagnosis {
    pub fn new(what: impl Into<String>, next: impl Into<String>) -> Diagnosis {
        Diagnosis {
            what: what.into(),
            next: next.into(),
            finding: Finding::Other,
        }
    }

    /// The same diagnosis, for an input that was recognised as `finding`.
    #[must_use]
    pub fn found(self, finding: Finding) -> Diagnosis {
        Diagnosis { finding, ..self }
    }
}

/// The token that the parser expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// A quoted field name.
    Name,
    Value,
    /// A comma, colon or bracket. If the text is not recognised, the diagnosis is empty and the
    /// parser words its own.
    Punctuation,
    /// A top-level object.
    Document,
}

const PYTHON: &str = "write the file with json.dumps, not with str() or print()";
const MONGODB: &str = "export with mongoexport, which writes JSON";
const QUOTES: &str = "replace it with \"; word processors change quotes";
const NO_NUMBER: &str = "JSON has no such number: write null, or a string";
const BLANKS: &str = "replace it with an ordinary space";

/// Common mistakes as (prefix, description, remedy). The first match wins.
const KNOWN: &[(&str, &str, &str)] = &[
    ("//", "a comment", "JSON has no comments: remove it"),
    ("/*", "a comment", "JSON has no comments: remove it"),
    ("#", "a comment", "JSON has no comments: remove it"),
    ("<!--", "a comment", "JSON has no comments: remove it"),
    (
        "```",
        "a code fence",
        "remove the lines that begin with ```",
    ),
    (
        "~~~",
        "a code fence",
        "remove the lines that begin with ~~~",
    ),
    ("'", "a single quote where JSON has \"", PYTHON),
    ("`", "a backquote where JSON has \"", "replace it with \""),
    ("\u{2033}", "the sign \u{2033} where JSON has \"", QUOTES),
    (
        "\u{ff02}",
        "the full-width quote \u{ff02} where JSON has \"",
        QUOTES,
    ),
    ("NaN", "the value NaN", NO_NUMBER),
    ("nan", "the value nan", NO_NUMBER),
    ("Infinity", "the value Infinity", NO_NUMBER),
    ("-Infinity", "the value -Infinity", NO_NUMBER),
    ("inf", "the value inf", NO_NUMBER),
    ("-inf", "the value -inf", NO_NUMBER),
    ("None", "Python's None", PYTHON),
    ("True", "Python's True", PYTHON),
    ("False", "Python's False", PYTHON),
    ("datetime", "a Python date", PYTHON),
    ("Decimal", "a Python decimal", PYTHON),
    ("ISODate", "a date from MongoDB's shell", MONGODB),
    ("ObjectId", "an id from MongoDB's shell", MONGODB),
    ("NumberLong", "a number from MongoDB's shell", MONGODB),
    ("NumberInt", "a number from MongoDB's shell", MONGODB),
    ("NumberDecimal", "a number from MongoDB's shell", MONGODB),
    ("TRUE", "TRUE in capital letters", "write it as true"),
    ("FALSE", "FALSE in capital letters", "write it as false"),
    ("NULL", "NULL in capital letters", "write it as null"),
    (
        "undefined",
        "JavaScript's undefined",
        "write null, or leave the field out",
    ),
    (
        "...",
        "an ellipsis: the text was shortened when it was printed",
        "write all of it to the file",
    ),
    (
        "\u{2026}",
        "an ellipsis: the text was shortened when it was printed",
        "write all of it to the file",
    ),
    (
        "\\\"",
        "a backslash before a quote: this is JSON within a string",
        "unquote it first: jq -r .",
    ),
    (
        "\u{1b}",
        "a terminal colour code",
        "write the file without colours (jq -M, --color=never)",
    ),
    (
        "\0",
        "a NUL byte: the file is damaged, or UTF-16 was appended to it, as PowerShell does with >>",
        "write the file again, all of it as UTF-8",
    ),
    // The bytes of `{"`, read as UTF-16.
    (
        "\u{227b}",
        "UTF-8 that was appended to a file in UTF-16",
        "write the file again, all of it as UTF-8",
    ),
    ("\u{a0}", "a no-break space (U+00A0)", BLANKS),
    ("\u{200b}", "an invisible character (U+200B)", "remove it"),
    (
        "\u{feff}",
        "a byte-order mark within the document",
        "remove it",
    ),
    ("\u{3000}", "a full-width space (U+3000)", BLANKS),
    ("\u{2028}", "the line separator U+2028", BLANKS),
];

/// Diagnoses the unexpected token at the start of `rest`.
pub(super) fn unexpected(rest: &[u8], wanted: Expected) -> Diagnosis {
    let rest = rest.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    if let Some(quote @ ('\u{2018}'..='\u{201a}' | '\u{201c}'..='\u{201e}' | '«' | '»')) =
        rest.chars().next()
    {
        return Diagnosis::new(
            format!("the typographic quote {quote} where JSON has \""),
            QUOTES,
        );
    }
    let known = |(begin, ..): &&(&str, &str, &str)| {
        let is_word = begin.ends_with(|last: char| last.is_ascii_alphabetic());
        rest.strip_prefix(begin)
            .is_some_and(|after| !(is_word && after.starts_with(char::is_alphanumeric)))
    };
    match KNOWN.iter().find(known) {
        Some(&(_, what, next)) => Diagnosis::new(what, next),
        None => unknown(rest, wanted),
    }
}

/// Escapes control characters.
fn visible(text: impl Iterator<Item = char>) -> String {
    let one = |c: char| {
        if c.is_control() {
            format!("\\u{:04x}", u32::from(c))
        } else {
            c.to_string()
        }
    };
    text.map(one).collect()
}

fn unknown(rest: &str, wanted: Expected) -> Diagnosis {
    let ends = |c: char| {
        c.is_whitespace()
            || matches!(
                c,
                ',' | ':' | '{' | '}' | '[' | ']' | '"' | '\'' | '=' | ';'
            )
    };
    let word = visible(rest.split(ends).next().unwrap_or_default().chars().take(24));
    let first = visible(rest.chars().take(1));
    let is_number = word.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
    let expected = match wanted {
        Expected::Punctuation => return Diagnosis::new("", ""),
        Expected::Name => "the name of a field",
        Expected::Value => "a value",
        Expected::Document => "a document",
    };
    let misplaced = |token: &str, next: &str| {
        Diagnosis::new(format!("`{token}` where {expected} belongs"), next)
    };
    match wanted {
        _ if word.is_empty() => misplaced(&first, "add the missing part, or remove it"),
        Expected::Name if is_number => misplaced(
            &word,
            "quote field names, and use a decimal point, not a comma",
        ),
        Expected::Name => Diagnosis::new(
            format!("the name {word} without quotes"),
            format!("write it as \"{word}\""),
        ),
        Expected::Value if is_number => Diagnosis::new(
            format!("`{word}`, which is not a JSON number"),
            "write a plain decimal number, or a string",
        ),
        Expected::Value => Diagnosis::new(
            format!("the text {word} without quotes"),
            format!("write it as \"{word}\""),
        ),
        _ => misplaced(&word, "a document must be a JSON object: { ... }"),
    }
}

/// Decodes the word around `at` as Latin-1, which agrees with Windows-1252 on letters. Empty if
/// that gives control characters.
fn word(text: &[u8], at: usize) -> String {
    let is_word = |byte: &u8| *byte >= 0x80 || byte.is_ascii_alphanumeric();
    let before = text[..at].iter().rev().take(20);
    let begin = at - before.take_while(|byte| is_word(byte)).count();
    let word: String = text[begin..]
        .iter()
        .take(24)
        .take_while(|byte| is_word(byte))
        .map(|byte| char::from(*byte))
        .collect();
    if word.chars().any(char::is_control) {
        String::new()
    } else {
        word
    }
}

/// Diagnoses the invalid UTF-8 at `at`. The rest of `text` shows whether the whole file has another
/// encoding.
pub(super) fn encoding(text: &[u8], at: usize) -> Diagnosis {
    let byte = text[at];
    let word = word(text, at);
    if text.utf8_chunks().any(|chunk| !chunk.valid().is_ascii()) {
        let what = format!(
            "the byte {byte:02x} in `{word}` is not UTF-8, though other letters of the file are"
        );
        return Diagnosis::new(what, "write that word again as UTF-8");
    }
    let what = format!("the byte {byte:02x} is not UTF-8: the file is in another encoding");
    if word.is_empty() {
        let next = "save it as UTF-8, or convert it from its encoding (`iconv -l` lists all): \
                    iconv -f NAME -t UTF-8 FILE";
        return Diagnosis::new(what, next);
    }
    let what = format!("{what}, for example Windows-1252 or Latin-1 (then it is in `{word}`)");
    Diagnosis::new(
        what,
        "save it as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 FILE",
    )
}
