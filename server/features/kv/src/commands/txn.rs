//! `calamus txn [FILE]`

use std::path::PathBuf;

use calamus_client::Txn;
use calamus_commands::input::{Buffer, Documents, Input, InputError, InputSource};
use calamus_host::failure::{Exit, Failure};
use clap::Args;

use super::DataArgs;
use super::put::read_all;
use super::session::{self, SessionArgs};
use super::txn_json::{self, Description};

const FORM: &str = "`calamus txn --help` shows the format";

/// Options of `txn`.
#[derive(Clone, Debug, Args)]
pub struct TxnArgs {
    /// The file with the transaction; `-` (or nothing) reads it from stdin.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Print bytes as hex digits.
    #[arg(long)]
    hex: bool,
    /// Retry after an unknown outcome. Use only if running the transaction twice is harmless.
    #[arg(long)]
    idempotent: bool,
    #[command(flatten)]
    session: SessionArgs,
    #[command(flatten)]
    data: DataArgs,
}

pub(super) async fn run(args: TxnArgs) -> Result<Exit, Failure> {
    let input = Input::open(&args.file, "txn")?;
    let name = input.source.name.clone();
    let txn = parse(&name, &read_all(&mut input.text(), &name)?)?;
    let txn = if args.idempotent {
        txn.idempotent()
    } else {
        txn
    };
    session::run(&args.data, &args.session, "txn", txn, |done| {
        let document = txn_json::answer(done, args.hex);
        // Results are nested, so the default output is JSON too, but indented.
        let text = if args.data.json() {
            serde_json::to_string(&document)
        } else {
            serde_json::to_string_pretty(&document)
        };
        let text = text.expect("all keys are strings");
        let exit = if done.guards_held {
            Exit::Done
        } else {
            Exit::No
        };
        (text, exit)
    })
    .await
}

/// Parses a transaction from a text that holds exactly one JSON object.
pub(super) fn parse(name: &str, text: &[u8]) -> Result<Txn, Failure> {
    let malformed = |what: String, next: &str| {
        Failure::new(
            what,
            "it does not describe a transaction; nothing was sent",
            next,
        )
        .with_exit(Exit::Usage)
    };
    let at =
        |line: u64, what: &str, next: &str| malformed(format!("{name}, line {line}: {what}"), next);
    let source = InputSource::new(name.to_owned(), "txn");
    let mut documents = Documents::new(Buffer::of(text), source, text.len());
    let mut next = || {
        documents.next("").map_err(|bad| match bad {
            InputError::Line { line, what, next } => at(line, &what, &next),
            InputError::Io { line, error } => at(line, &error.to_string(), ""),
        })
    };
    let Some(found) = next()? else {
        return Err(malformed(format!("{name} is empty"), FORM));
    };
    if let Some(second) = next()? {
        let advice =
            "run each by itself, or put all operations into one: {\"operations\": [ ... ]}";
        return Err(at(second.line, "a second transaction begins here", advice));
    }
    // Each copy of the text may have 16 MiB, so it goes before the operations take their memory.
    drop(documents);
    let first_line = found.line;
    let quoted = quote_integers(&found.text);
    drop(found);
    let description: Description = serde_json::from_slice(&quoted).map_err(|error| {
        // serde_json counts lines from the start of the document.
        let line = first_line + error.line().max(1) as u64 - 1;
        let (what, next) = reword(&error);
        at(line, &what, next)
    })?;
    drop(quoted);
    description
        .into_txn()
        .map_err(|why| malformed(format!("{name}: {why}"), FORM))
}

/// Says what is wrong with a description, and what to do. Only the text of serde_json's errors
/// tells them apart.
fn reword(error: &serde_json::Error) -> (String, &'static str) {
    let text = error.to_string();
    let what = text
        .rsplit_once(" at line ")
        .map_or(text.as_str(), |(what, _)| what);
    // The syntax is already checked, so these serde_json messages would mislead.
    let what = match what {
        "expected value" => {
            "an operation or version with several names, or none; each needs a { } of its own"
        }
        _ if what.ends_with("expected i64") => {
            "`amount` must be an integer from -9223372036854775808 to 9223372036854775807"
        }
        _ => what,
    };
    let is_bare = what.starts_with("invalid type") && what.ends_with("expected a string");
    let next = if is_bare {
        "keys and values are strings: put it in quotes, and write inner quotes as \\\""
    } else {
        FORM
    };
    (what.to_owned(), next)
}

/// Quotes the integers that serve as keys or values, so that they keep every digit. `json` must be
/// well formed.
fn quote_integers(mut json: &[u8]) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(json.len());
    let mut name = &b""[..];
    while let Some(first) = json.first() {
        let mut values =
            serde_json::Deserializer::from_slice(json).into_iter::<serde::de::IgnoredAny>();
        let is_value =
            matches!(first, b'"' | b'-' | b'0'..=b'9') && matches!(values.next(), Some(Ok(_)));
        let (token, rest) = json.split_at(if is_value { values.byte_offset() } else { 1 });
        let is_integer = token.iter().all(|byte| matches!(byte, b'-' | b'0'..=b'9'));
        let holds_bytes = matches!(
            name,
            b"key" | b"value" | b"has_value" | b"lacks_value" | b"prefix" | b"start" | b"end"
        );
        if is_integer && holds_bytes {
            quoted.extend([b"\"", token, b"\""].concat());
        } else {
            quoted.extend(token);
        }
        if let [b'"', text @ .., b'"'] = token {
            name = text;
        }
        json = rest;
    }
    quoted
}
