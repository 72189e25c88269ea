//! Describes the requests that remove data, for the report of lost writes.

use calamus_proto::v1::LabelMatcher;
use calamus_proto::v1::label_matcher::Operator;
use serde_json::{Value, json};

use super::Task;

/// A longer value is cut off, so that a delete still fits the small record of a full disk.
const MAX_VALUE_CHARS: usize = 1_000;

/// `None` for chores, and for appends, which `state` reads from their changes.
pub fn of(task: &Task) -> Option<Value> {
    match task {
        Task::Delete(request) => {
            let selection = request.selection.as_ref()?;
            Some(json!({
                "op": "delete_samples",
                "collection": selection.collection,
                "matchers": selection.matchers.iter().map(of_matcher).collect::<Value>(),
                "start_ms": selection.start_ms,
                "end_ms": selection.end_ms,
            }))
        }
        Task::SetRetention(request) => {
            let retention = request.retention.unwrap_or_default();
            Some(json!({
                "op": "set_retention",
                "collection": request.collection,
                "samples_ms": retention.samples_ms,
                "rollups_ms": retention.rollups_ms,
                "at_once": request.at_once,
            }))
        }
        Task::Drop(name) => Some(json!({ "op": "drop_series", "collection": name })),
        _ => None,
    }
}

fn of_matcher(matcher: &LabelMatcher) -> Value {
    let operator = match matcher.operator() {
        Operator::NotEqual => "!=",
        Operator::Matches => "=~",
        Operator::NotMatches => "!~",
        _ => "=",
    };
    let shown: String = matcher.value.chars().take(MAX_VALUE_CHARS).collect();
    let field = if shown == matcher.value {
        "value"
    } else {
        "value_begins"
    };
    json!({ "label": matcher.name, "operator": operator, field: shown })
}
