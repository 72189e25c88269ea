//! Options that several data commands share.

use std::time::Duration;

use calamus_client::{Client, KeyRange, Position, Range, ReadAs, SeenTxn, Tree};
use calamus_host::failure::{Exit, Failure};
use clap::Args;

use crate::bytes;
use crate::common::say_if_not_there_yet;
use crate::credentials::warn;

pub const EMPTY_PREFIX: &str = "--prefix is empty, so it selects all keys";

/// A range of keys.
#[derive(Clone, Debug, Default, Args)]
pub struct RangeArgs {
    /// Only keys with this prefix.
    #[arg(long, conflicts_with_all = ["from", "to"], allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Start at this key.
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    from: Option<String>,
    /// Stop before this key.
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    to: Option<String>,
}

impl RangeArgs {
    pub fn is_given(&self) -> bool {
        self.given().next().is_some()
    }

    pub fn range(&self, hex: bool) -> Result<KeyRange, Failure> {
        self.bounds(hex).map(KeyRange::from)
    }

    /// The bounds that are given, each with its flag.
    pub fn given(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let all = [
            ("--prefix", &self.prefix),
            ("--from", &self.from),
            ("--to", &self.to),
        ];
        all.into_iter()
            .filter_map(|(flag, text)| Some((flag, text.as_deref()?)))
    }

    /// As [`Self::range`], but refuses an empty upper bound. It usually comes from a variable that
    /// is not set, and a node would take it as no bound.
    pub fn range_to_delete(&self, hex: bool) -> Result<KeyRange, Failure> {
        if self.to.as_deref() == Some("") {
            let next = "give --to a key; to delete to the end of the tree, omit it";
            return Err(
                Failure::new("nothing was deleted", "--to is empty", next).with_exit(Exit::Usage)
            );
        }
        self.range(hex)
    }

    /// Passes the bounds on unchanged, so that the node rejects a start after the end. Warns about
    /// empty ones.
    pub fn bounds(&self, hex: bool) -> Result<Range, Failure> {
        for (text, warning) in [
            (&self.prefix, EMPTY_PREFIX),
            (
                &self.from,
                "--from is empty, so the range begins at the first key",
            ),
            (
                &self.to,
                "--to is empty, so the range ends with the last key",
            ),
        ] {
            if text.as_deref() == Some("") {
                warn(warning);
            }
        }
        let parse =
            |text: &Option<String>, what| bytes::parse(text.as_deref().unwrap_or(""), hex, what);
        let start = parse(&self.from, "--from")?.into();
        let end = parse(&self.to, "--to")?.into();
        Ok(Range {
            start,
            end,
            prefix: parse(&self.prefix, "--prefix")?.into(),
        })
    }
}

/// The options of reads.
#[derive(Clone, Debug, Default, Args)]
pub struct ReadArgs {
    /// Read the node's own state without a quorum round. The data may be stale; `get --json`
    /// reports its age.
    #[arg(long)]
    local: bool,
    /// With --local: wait until the node has applied this transaction, as reported by `put`, `del`,
    /// `txn` or an earlier read.
    #[arg(long, requires = "local", value_name = "TXN")]
    at_least_txn: Option<u64>,
    /// The timeline of that transaction. Rejects a txn id from before a restore.
    #[arg(long, requires = "at_least_txn", value_name = "N")]
    timeline: Option<u64>,
    /// Accept data that misses at most the commits of this time, such as `2s`. A replica then
    /// answers without asking its cluster.
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    max_age: Option<Duration>,
}

impl ReadArgs {
    /// Returns a handle that reads with these options. Warns concurrently if `--at-least-txn` does
    /// not exist yet.
    pub fn tree(&self, client: &Client, name: &str) -> Tree {
        if let Some(txn_id) = self.at_least_txn {
            let advice = "the read waits for it; check --at-least-txn";
            tokio::spawn(say_if_not_there_yet(client.clone(), txn_id, advice));
        }
        let at_least = self.at_least_txn.map(|txn_id| Position {
            timeline: self.timeline.unwrap_or(0),
            ..Position::after_txn(txn_id)
        });
        let client = self.with_max_age(client);
        if self.local {
            client.tree(name).local(at_least)
        } else {
            client.tree(name)
        }
    }

    /// The client, with `--max-age` if that is given.
    pub fn with_max_age(&self, client: &Client) -> Client {
        match self.max_age {
            Some(max_age) => client.with_max_age(max_age),
            None => client.clone(),
        }
    }

    /// These options for the client's low-level calls.
    pub fn read_as(&self) -> ReadAs {
        if !self.local {
            return ReadAs::linearizable();
        }
        let txn_id = self.at_least_txn.unwrap_or(0);
        let timeline = self.timeline.unwrap_or(0);
        ReadAs::local().at_least(SeenTxn { txn_id, timeline })
    }
}

/// Parses the lifetime of a key or a lease. A bare number means seconds, as in `lock --ttl`.
pub fn lifetime(text: &str) -> Result<Duration, &'static str> {
    let time = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    };
    time.filter(|time| time.as_millis() > 0)
        .ok_or("expected a time of at least 1ms, such as 90s, 10m or 7d")
}

/// Parses a time limit.
pub fn seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds > 0.0 && seconds <= 1e6 => Ok(seconds),
        _ => Err("a number of seconds above 0 and at most 1000000".to_owned()),
    }
}
