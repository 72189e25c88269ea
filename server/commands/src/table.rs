//! Tables and value formatting for command output.

use std::time::Duration;

use calamus_engine::replica::LogId;
use calamus_proto::v1::{Position, Role};
use comfy_table::{ContentArrangement, Table, presets};
use serde_json::{Value, json};

/// Creates a borderless table whose cells never wrap.
pub fn new(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().map(|name| name.to_uppercase()));
    table
}

/// The name of a role.
pub fn role_word(role: Role) -> &'static str {
    match role {
        Role::Unspecified => "unknown",
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Outside => "outside",
    }
}

/// Formats a log id as `term.index`, or `-` for `None`.
pub fn position(position: Option<&Position>) -> String {
    or_dash(position.map(|at| LogId::new(at.term, at.index)))
}

/// Formats a value, or `-` for `None`.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// A log id as a JSON object, or `null` for `None`.
pub fn log_id_json(at: impl Into<Option<LogId>>) -> Value {
    at.into().map_or(
        Value::Null,
        |at| json!({ "term": at.term.0, "index": at.index.0 }),
    )
}

/// Formats a byte count with up to three digits and a binary unit.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = count as f64;
    let mut unit = 0;
    while value >= 1000.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 {
        format!("{count} B")
    } else {
        format!("{value:.*} {}", usize::from(value < 100.0), UNITS[unit])
    }
}

/// Formats a remaining time in whole seconds, rounded down: `9m 58s`.
pub fn time_left(time: Duration) -> String {
    let whole_seconds = Duration::from_secs(time.as_secs());
    humantime::format_duration(whole_seconds).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_three_digits() {
        let cases = [
            (0, "0 B"),
            (999, "999 B"),
            (1536, "1.5 KiB"),
            (8 << 20, "8.0 MiB"),
            (500 << 30, "500 GiB"),
        ];
        for (count, text) in cases {
            assert_eq!(bytes(count), text);
        }
    }
}
