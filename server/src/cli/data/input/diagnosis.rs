//! Why a text is no JSON: what people, spreadsheets and other languages write in its place, and what to do about it.

/// What is wrong, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli::data) struct Cause {
    pub what: String,
    pub next: String,
}

/// What belongs where something else is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli::data) enum Wanted {
    /// A name in quotes, in an object.
    Name,
    /// A value.
    Value,
    /// A comma, a colon or a bracket. What is unknown then has a cause without a text.
    Mark,
    /// The object that is a document.
    Document,
}

const PYTHON: &str = "write the file with json.dumps, not with str() or print()";
const MONGODB: &str = "export with mongoexport, which writes JSON";
const QUOTES: &str = "replace it by \"; word processors change quotes";
const NO_NUMBER: &str = "JSON has no such number: write null, or a text in quotes";
const BLANKS: &str = "replace it by an ordinary blank";

/// What may be there, what it is, and what to do about it. The first that fits counts.
const KNOWN: &[(&str, &str, &str)] = &[
    ("//", "a comment", "JSON has no comments: remove it"),
    ("/*", "a comment", "JSON has no comments: remove it"),
    ("#", "a comment", "JSON has no comments: remove it"),
    ("<!--", "a comment", "JSON has no comments: remove it"),
    ("```", "a code fence", "remove the lines that begin with ```"),
    ("~~~", "a code fence", "remove the lines that begin with ~~~"),
    ("'", "a single quote where JSON has \"", PYTHON),
    ("`", "a backquote where JSON has \"", "replace it by \""),
    ("\u{201c}", "the typographic quote \u{201c} where JSON has \"", QUOTES),
    ("\u{201d}", "the typographic quote \u{201d} where JSON has \"", QUOTES),
    ("\u{201e}", "the typographic quote \u{201e} where JSON has \"", QUOTES),
    ("\u{2018}", "the typographic quote \u{2018} where JSON has \"", QUOTES),
    ("\u{2019}", "the typographic quote \u{2019} where JSON has \"", QUOTES),
    ("\u{201a}", "the typographic quote \u{201a} where JSON has \"", QUOTES),
    ("\u{ab}", "the typographic quote \u{ab} where JSON has \"", QUOTES),
    ("\u{bb}", "the typographic quote \u{bb} where JSON has \"", QUOTES),
    ("\u{2033}", "the sign \u{2033} where JSON has \"", QUOTES),
    ("\u{ff02}", "the full-width quote \u{ff02} where JSON has \"", QUOTES),
    ("NaN", "the value NaN", NO_NUMBER),
    ("nan", "the value nan", NO_NUMBER),
    ("Infinity", "the value Infinity", NO_NUMBER),
    ("-Infinity", "the value -Infinity", NO_NUMBER),
    ("inf", "the value inf", NO_NUMBER),
    ("-inf", "the value -inf", NO_NUMBER),
    ("None", "Python's None", PYTHON),
    ("True", "Python's True", PYTHON),
    ("False", "Python's False", PYTHON),
    ("datetime", "a date of Python", PYTHON),
    ("Decimal", "a number of Python", PYTHON),
    ("ISODate", "a date of MongoDB's shell", MONGODB),
    ("ObjectId", "an id of MongoDB's shell", MONGODB),
    ("NumberLong", "a number of MongoDB's shell", MONGODB),
    ("NumberInt", "a number of MongoDB's shell", MONGODB),
    ("NumberDecimal", "a number of MongoDB's shell", MONGODB),
    ("TRUE", "TRUE in capital letters", "write it as true"),
    ("FALSE", "FALSE in capital letters", "write it as false"),
    ("NULL", "NULL in capital letters", "write it as null"),
    ("undefined", "JavaScript's undefined", "write null, or leave the field out"),
    ("...", "an ellipsis: the text was shortened when it was printed", "write all of it to the file"),
    ("\u{2026}", "an ellipsis: the text was shortened when it was printed", "write all of it to the file"),
    ("\\\"", "a backslash before a quote: this is JSON within a text", "take it out of its text first: jq -r ."),
    ("\u{1b}", "the colours of a terminal", "write the file without colours (jq -M, --color=never)"),
    (
        "\0",
        "a NUL byte: the file is damaged, or UTF-16 was appended to it, as PowerShell does with >>",
        "write the file again, all of it as UTF-8",
    ),
    // The bytes of `{"`, read as UTF-16.
    ("\u{227b}", "UTF-8 that was appended to a file in UTF-16", "write the file again, all of it as UTF-8"),
    ("\u{a0}", "a no-break space (U+00A0)", BLANKS),
    ("\u{200b}", "an invisible character (U+200B)", "remove it"),
    ("\u{feff}", "a byte-order mark within the document", "remove it"),
    ("\u{3000}", "a full-width blank (U+3000)", BLANKS),
    ("\u{2028}", "the line separator U+2028", BLANKS),
];

/// What `rest` begins with, where something else belongs.
pub(super) fn unexpected(rest: &[u8], wanted: Wanted) -> Cause {
    let rest = match std::str::from_utf8(rest) {
        Ok(rest) => rest,
        Err(error) => std::str::from_utf8(&rest[..error.valid_up_to()]).expect("valid up to there"),
    };
    let known = |(begin, ..): &&(&str, &str, &str)| {
        let is_word = begin.ends_with(|last: char| last.is_ascii_alphabetic());
        rest.strip_prefix(begin).is_some_and(|after| !(is_word && after.starts_with(char::is_alphanumeric)))
    };
    if let Some((_, what, next)) = KNOWN.iter().find(known) {
        return Cause { what: (*what).to_owned(), next: (*next).to_owned() };
    }
    let (what, next) = unknown(rest, wanted);
    Cause { what, next }
}

/// The same, with control characters as their numbers.
fn visible(text: impl Iterator<Item = char>) -> String {
    let one = |c: char| if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    text.map(one).collect()
}

fn unknown(rest: &str, wanted: Wanted) -> (String, String) {
    let ends = |c: char| c.is_whitespace() || matches!(c, ',' | ':' | '{' | '}' | '[' | ']' | '"' | '\'' | '=' | ';');
    let word = visible(rest.split(ends).next().unwrap_or_default().chars().take(24));
    let first = visible(rest.chars().take(1));
    let is_number = |word: &str| word.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
    match wanted {
        // Right after a text: it most likely ended too early.
        Wanted::Mark => (String::new(), String::new()),
        Wanted::Name if is_number(&word) => {
            let next = "names are texts in quotes; a number has a point, not a comma";
            (format!("`{word}` where the name of a field belongs"), next.to_owned())
        }
        Wanted::Name if !word.is_empty() => {
            (format!("the name {word} without quotes"), format!("write it as \"{word}\""))
        }
        Wanted::Value if is_number(&word) => {
            let next = "write it as a plain decimal number, or as a text in quotes";
            (format!("`{word}`, which is no number in JSON"), next.to_owned())
        }
        Wanted::Value if !word.is_empty() => {
            (format!("the text {word} without quotes"), format!("write it as \"{word}\""))
        }
        Wanted::Document if !word.is_empty() => {
            let next = "give it JSON: a document is an object, { ... }";
            (format!("`{word}` where a document belongs"), next.to_owned())
        }
        _ => {
            let belongs = match wanted {
                Wanted::Name => "the name of a field belongs",
                Wanted::Value => "a value belongs",
                _ => "a document belongs",
            };
            (format!("`{first}` where {belongs}"), "write what is missing, or remove it".to_owned())
        }
    }
}

/// The word at the first byte that is not UTF-8, as it is in Windows-1252 or Latin-1, which agree on letters. Empty if it has
/// signs that are letters in neither; `None` if other letters of the text are UTF-8, or all is.
pub(super) fn old_word(text: &[u8]) -> Option<String> {
    let error = std::str::from_utf8(text).err().filter(|error| error.error_len().is_some())?;
    let is_utf8 = text.utf8_chunks().any(|chunk| !chunk.valid().is_ascii());
    (!is_utf8).then(|| word(text, error.valid_up_to()))
}

fn word(text: &[u8], at: usize) -> String {
    let is_word = |byte: &u8| *byte >= 0x80 || byte.is_ascii_alphanumeric();
    let begin = at - text[..at].iter().rev().take(20).take_while(|byte| is_word(byte)).count();
    let word: String =
        text[begin..].iter().take(24).take_while(|byte| is_word(byte)).map(|byte| char::from(*byte)).collect();
    if word.chars().any(char::is_control) { String::new() } else { word }
}

/// The bytes from `at` on are not UTF-8. What else is in `text` tells whether the rest is.
pub(super) fn encoding(text: &[u8], at: usize) -> Cause {
    let (byte, word) = (text[at], word(text, at));
    if text.utf8_chunks().any(|chunk| !chunk.valid().is_ascii()) {
        let what = format!("the byte {byte:02x} in `{word}` is not UTF-8, though other letters of the file are");
        return Cause { what, next: "write that word again as UTF-8".to_owned() };
    }
    let what = format!("the byte {byte:02x} is not UTF-8: the file is in another encoding");
    if word.is_empty() {
        let next =
            "save it as UTF-8, or convert it from its encoding (`iconv -l` lists all): iconv -f NAME -t UTF-8 FILE";
        return Cause { what, next: next.to_owned() };
    }
    let what = format!("{what}, for example Windows-1252 or Latin-1 (then it is in `{word}`)");
    Cause { what, next: "save it as UTF-8, or convert it: iconv -f WINDOWS-1252 -t UTF-8 FILE".to_owned() }
}
