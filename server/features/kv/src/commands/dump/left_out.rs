//! Tells the user what a dump or a load has left out.

use std::io::{self, Write};

use calamus_commands::bytes::{escape, shorten};
use serde::Serialize;

use super::indexes::Definition;

/// One thing that a copy lacks. The summaries in JSON list these as `left_out`.
#[derive(Debug, Serialize)]
pub(in crate::commands) struct LeftOut {
    kind: Kind,
    /// The number of keys or indexes, if it is known.
    count: Option<u64>,
    /// The name of an index.
    name: Option<String>,
    message: String,
    next: String,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::commands) enum Kind {
    Lifetimes,
    Leases,
    Index,
    TextIndex,
    KeepPrevious,
    /// The dump could not find out what it lacks.
    Unknown,
}

impl LeftOut {
    pub fn new(kind: Kind, message: impl Into<String>, next: impl Into<String>) -> LeftOut {
        LeftOut {
            kind,
            count: None,
            name: None,
            message: message.into(),
            next: next.into(),
        }
    }

    pub fn counting(mut self, count: u64) -> LeftOut {
        self.count = Some(count);
        self
    }

    /// `fate` continues the sentence "the index NAME".
    pub fn index(index: &Definition, fate: &str, next: impl Into<String>) -> LeftOut {
        let (kind, noun) = match index {
            Definition::Index { unique: true, .. } => (Kind::Index, "unique index"),
            Definition::Index { .. } => (Kind::Index, "index"),
            Definition::Text { .. } => (Kind::TextIndex, "text index"),
        };
        let name = shorten(&escape(index.name().as_bytes()));
        let mut left_out = LeftOut::new(kind, format!("the {noun} `{name}` {fate}"), next);
        left_out.name = Some(index.name().to_owned());
        left_out.counting(1)
    }

    pub fn print(&self) {
        warn(&format!("{}\n  next: {}", self.message, self.next));
    }
}

pub(in crate::commands) fn warn(text: &str) {
    // A failed write to stderr must not fail the command.
    let _ = writeln!(io::stderr(), "calamus: warning: {text}");
}

/// "1 key" or "2 keys".
pub(in crate::commands) fn keys(count: u64) -> String {
    let noun = if count == 1 { "key" } else { "keys" };
    format!("{count} {noun}")
}

/// Quotes a text for a shell, unless it needs no quotes.
pub(in crate::commands) fn shell_word(text: &str) -> String {
    if text
        .chars()
        .all(|c| c.is_alphanumeric() || "._-/=".contains(c))
    {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}
