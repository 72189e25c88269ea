//! Saves a history as JSON lines, so that a failed one can be checked again.
//!
//! The first line is the header `{"calamus_history":1,"kind":"keys"}`. The other kind is
//! `"transactions"`. Each further line is one operation, in invocation order. Moments are in
//! nanoseconds.
//!
//! ```text
//! {"client":3,"invoked":1200,"ended":1900,"call":{"key":7,"action":{"write":41}},"outcome":{"ok":"done"}}
//! {"client":1,"invoked":2000,"ended":null,"call":{"key":7,"action":"delete"},"outcome":"unknown"}
//! ```

use std::collections::HashSet;
use std::io::{self, BufRead, Write};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Call, History, KeyHistory, MalformedOperation, Operation, TransactionHistory};

/// The version of the format.
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    calamus_history: u32,
    kind: String,
}

/// A history of either kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnyHistory {
    /// Operations on single keys.
    Keys(KeyHistory),
    /// Transactions on lists.
    Transactions(TransactionHistory),
}

/// Why a history could not be read.
#[derive(Debug, Error)]
pub enum ReadHistoryError {
    /// The file could not be read.
    #[error("the history could not be read")]
    Io(#[from] io::Error),
    /// The file is not a history, or has another format version.
    #[error(
        "line 1 is not a history header ({found:?}): expected \
         {{\"calamus_history\":{FORMAT},\"kind\":KIND}} with the kind \"keys\" or \
         \"transactions\"; give a history saved by a drill"
    )]
    Header { found: String },
    /// A line that is not an operation.
    #[error("line {line} is not an operation of this history: {source}")]
    Syntax {
        line: usize,
        source: serde_json::Error,
    },
    /// An operation whose fields contradict each other.
    #[error("line {line} is malformed: {source}")]
    Malformed {
        line: usize,
        source: MalformedOperation,
    },
    /// Two events have the same moment.
    #[error(
        "line {line} repeats the moment of an earlier line ({nanoseconds} ns), so their order is \
         unknown"
    )]
    SameMoment { line: usize, nanoseconds: u64 },
}

/// Writes a history.
///
/// # Errors
/// If the writer fails.
pub fn write<C: Call>(history: &History<C>, mut to: impl Write) -> io::Result<()> {
    let header = Header {
        calamus_history: FORMAT,
        kind: C::KIND.to_string(),
    };
    serde_json::to_writer(&mut to, &header)?;
    to.write_all(b"\n")?;
    for operation in history.operations() {
        serde_json::to_writer(&mut to, operation)?;
        to.write_all(b"\n")?;
    }
    to.flush()
}

/// Reads a history of either kind.
///
/// # Errors
/// If reading fails or a line is invalid. The error names the line.
pub fn read(mut from: impl BufRead) -> Result<AnyHistory, ReadHistoryError> {
    let mut first = String::new();
    from.read_line(&mut first)?;
    let header = serde_json::from_str::<Header>(&first)
        .ok()
        .filter(|header| header.calamus_history == FORMAT);
    match header.map(|header| header.kind).as_deref() {
        Some(super::KeyCall::KIND) => Ok(AnyHistory::Keys(operations(from)?)),
        Some(super::TransactionCall::KIND) => Ok(AnyHistory::Transactions(operations(from)?)),
        _ => Err(ReadHistoryError::Header {
            found: first.trim_end().chars().take(80).collect(),
        }),
    }
}

fn operations<C: Call>(from: impl BufRead) -> Result<History<C>, ReadHistoryError> {
    let mut operations: Vec<Operation<C>> = Vec::new();
    let mut moments = HashSet::new();
    for (number, text) in from.lines().enumerate() {
        // The header is line 1.
        let line = number + 2;
        let text = text?;
        let operation: Operation<C> = serde_json::from_str(&text)
            .map_err(|source| ReadHistoryError::Syntax { line, source })?;
        operation
            .validate()
            .map_err(|source| ReadHistoryError::Malformed { line, source })?;
        for moment in std::iter::once(operation.invoked).chain(operation.ended) {
            let is_new = moments.insert(moment);
            if !is_new {
                return Err(ReadHistoryError::SameMoment {
                    line,
                    nanoseconds: moment.0,
                });
            }
        }
        operations.push(operation);
    }
    Ok(History::new(operations))
}
