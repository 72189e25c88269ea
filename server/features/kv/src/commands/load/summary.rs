//! The summary of a load, as text and as JSON.

use bytes::Bytes;
use calamus_commands::bytes::{escape, shorten, with_bytes};
use hdrhistogram::Histogram;
use serde_json::{Value, json};

use super::types::Detected;
use crate::commands::dump::attached::Attached;
use crate::commands::dump::carried_text;
use crate::commands::dump::left_out::LeftOut;

/// How many duplicate keys the JSON summary lists.
const NAMED: usize = 10_000;
/// Their size together.
const NAMED_BYTES: usize = 2 << 20;
/// How many the text summary lists.
const NAMED_IN_TEXT: usize = 3;

/// A document that replaced an earlier one with the same key.
#[derive(Debug)]
pub(super) struct SameKey {
    pub key: Bytes,
    pub line: u64,
    /// The line of the earlier document, if known.
    pub earlier_line: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Summary {
    pub documents: u64,
    pub transactions: u64,
    pub bytes: u64,
    /// Microseconds from a batch's first attempt to its acknowledgement.
    pub latency: Histogram<u64>,
    pub retries: u64,
    pub unknown_resolved: u64,
    pub seconds: f64,
    /// The number of lines skipped because of the position file.
    pub resumed_after_line: u64,
    /// The number of duplicate keys. `same_key_named` has the first few.
    pub same_key: u64,
    pub same_key_named: Vec<SameKey>,
    named_bytes: usize,
    /// The input had only whitespace.
    pub is_empty: bool,
    /// The line of the header, if the input is a table.
    pub header_line: Option<u64>,
    pub detected: Option<Detected>,
    /// How many of the documents expire.
    pub lifetimes: u64,
    /// What the dump records besides its entries, until that is attached to the tree.
    pub attached: Attached,
    /// The dump's indexes that the tree has now.
    pub indexes: Vec<String>,
    pub left_out: Vec<LeftOut>,
    /// What the tree's indexes say about its documents.
    pub warnings: Vec<String>,
}

impl Summary {
    pub fn new(resumed_after_line: u64) -> Summary {
        Summary {
            documents: 0,
            transactions: 0,
            bytes: 0,
            // Up to an hour. The bounds are explicit, because an auto-resizing histogram does not
            // grow on a saturating record.
            latency: Histogram::new_with_bounds(1, 3_600_000_000, 3)
                .expect("the bounds are allowed"),
            retries: 0,
            unknown_resolved: 0,
            seconds: 0.0,
            resumed_after_line,
            same_key: 0,
            same_key_named: Vec::new(),
            is_empty: false,
            header_line: None,
            named_bytes: 0,
            detected: None,
            lifetimes: 0,
            attached: Attached::default(),
            indexes: Vec::new(),
            left_out: Vec::new(),
            warnings: Vec::new(),
        }
    }

    pub fn note_same_key(&mut self, same: SameKey) {
        self.same_key += 1;
        if self.same_key_named.len() < NAMED && self.named_bytes < NAMED_BYTES {
            // The key may share its memory with its value.
            let key = Bytes::copy_from_slice(&same.key);
            self.named_bytes += key.len();
            self.same_key_named.push(SameKey { key, ..same });
        }
    }

    fn milliseconds(&self, quantile: f64) -> f64 {
        self.latency.value_at_quantile(quantile) as f64 / 1000.0
    }

    pub fn json(&self) -> Value {
        let named = self.same_key_named.iter().map(|same| {
            with_bytes(
                json!({ "line": same.line, "earlier_line": same.earlier_line }),
                "key",
                &same.key,
                false,
            )
        });
        json!({
            "documents": self.documents,
            "transactions": self.transactions,
            "bytes": self.bytes,
            "seconds": self.seconds,
            "p50_ms": self.milliseconds(0.5),
            "p99_ms": self.milliseconds(0.99),
            "retries": self.retries,
            "unknown_outcomes_resolved": self.unknown_resolved,
            "resumed_after_line": self.resumed_after_line,
            "same_key": self.same_key,
            "same_key_named": named.collect::<Vec<Value>>(),
            "empty": self.is_empty,
            "header_line": self.header_line,
            "detected": self.detected,
            "lifetimes": self.lifetimes,
            "indexes": self.indexes,
            "left_out": self.left_out,
            "warnings": self.warnings,
        })
    }

    /// The summary line about duplicate keys; empty if there are none.
    pub fn same_key_text(&self) -> String {
        if self.same_key == 0 {
            return String::new();
        }
        let name = |same: &SameKey| {
            if same.earlier_line == Some(same.line) {
                return format!(
                    "{} (twice in line {})",
                    shorten(&escape(&same.key)),
                    same.line
                );
            }
            let earlier = same
                .earlier_line
                .map_or("an earlier line".to_owned(), |line| format!("line {line}"));
            format!(
                "{} (line {} after {earlier})",
                shorten(&escape(&same.key)),
                same.line
            )
        };
        let named: Vec<String> = self
            .same_key_named
            .iter()
            .take(NAMED_IN_TEXT)
            .map(name)
            .collect();
        let more = if self.same_key > named.len() as u64 {
            ", ... (--json names more)"
        } else {
            ""
        };
        format!(
            "same key           {} replaced an earlier one: {}{more}\n",
            self.same_key,
            named.join(", ")
        )
    }

    pub fn text(&self, file: &str) -> String {
        let rate = self.documents as f64 / self.seconds.max(1e-6);
        let first = match (self.is_empty, self.resumed_after_line) {
            (true, _) => format!("{file} is empty: nothing was loaded\n"),
            (false, 0) if self.documents == 0 => {
                format!("{file} holds no documents: nothing was loaded\n")
            }
            (false, 0) => String::new(),
            (false, line) => format!("resumed after line {line}\n"),
        };
        let header = match self.header_line {
            Some(line) if line > 1 => {
                format!("header             line {line}; all above it is skipped\n")
            }
            _ => String::new(),
        };
        let detected = self
            .detected
            .as_ref()
            .map(Detected::text)
            .unwrap_or_default();
        let carried = carried_text(self.lifetimes, &self.indexes);
        format!(
            "{first}{header}{detected}documents          {} ({:.1} MB in {:.1} s, {rate:.0}/s)\n\
             {carried}{}transactions       {}\n\
             latency            p50 {:.1} ms, p99 {:.1} ms\n\
             retries            {}\n\
             unknown outcomes   {} resolved\n",
            self.documents,
            self.bytes as f64 / 1e6,
            self.seconds,
            self.same_key_text(),
            self.transactions,
            self.milliseconds(0.5),
            self.milliseconds(0.99),
            self.retries,
            self.unknown_resolved,
        )
    }
}
