//! Databases as text and as JSON.

use calamus_commands::bytes::escape;
use calamus_commands::table::{self, or_dash};
use calamus_commands::words::{moment, non_empty};
use calamus_proto::v1::{DatabaseCopy, DatabaseInfo, DatabaseState};
use serde_json::{Value, json};

use crate::info::state_word;

fn non_zero(number: impl Into<u64>) -> Option<u64> {
    Some(number.into()).filter(|number| *number != 0)
}

fn state(info: &DatabaseInfo) -> &'static str {
    let works = |copy: &&DatabaseCopy| copy.is_reachable && copy.problem.is_empty();
    let has_majority = info.copies.iter().filter(works).count() > info.copies.len() / 2;
    if info.state() == DatabaseState::Ready && !has_majority && info.leader.is_empty() {
        "no quorum"
    } else if info.is_moving {
        "moving"
    } else {
        state_word(info.state())
    }
}

fn nodes(info: &DatabaseInfo) -> String {
    let node = |copy: &DatabaseCopy| {
        let note = if !copy.is_reachable {
            " (silent)"
        } else if !copy.problem.is_empty() {
            " (problem)"
        } else if copy.is_leaving {
            " (leaving)"
        } else {
            ""
        };
        format!("{}{note}", copy.node)
    };
    let mut nodes: Vec<_> = info.copies.iter().map(node).collect();
    nodes.sort();
    nodes.join(", ")
}

/// One line for the result of a change.
pub fn summary(info: &DatabaseInfo) -> String {
    let name = &info.name;
    match info.state() {
        DatabaseState::Ready => format!("database `{name}` is ready on {}\n", nodes(info)),
        DatabaseState::Dropped => format!(
            "database `{name}` is dropped, and its files are kept until {}\n",
            moment(info.delete_at_micros)
        ),
        DatabaseState::Deleting => format!("database `{name}` is being deleted\n"),
        _ => format!("database `{name}`: {}\n", state(info)),
    }
}

pub fn list(databases: &[DatabaseInfo]) -> String {
    if databases.is_empty() {
        return "there is only `default`; `calamus database create NAME` adds a database\n".into();
    }
    let mut rows = table::new(&["database", "state", "size", "quota", "leader", "nodes"]);
    for info in databases {
        let quota = non_zero(info.quota.unwrap_or_default().max_bytes);
        // The name of a dropped database may mean another by now.
        let name = match info.state() {
            DatabaseState::Dropped => format!("{} ({})", info.name, info.id),
            _ => info.name.clone(),
        };
        rows.add_row([
            name,
            state(info).to_owned(),
            table::bytes(info.bytes),
            or_dash(quota.map(table::bytes)),
            or_dash(non_empty(&info.leader)),
            nodes(info),
        ]);
    }
    format!("{rows}\n")
}

/// All that is known of one database, with a line for each fact.
pub fn details(info: &DatabaseInfo) -> String {
    let quota = info.quota.unwrap_or_default();
    let max_bytes = non_zero(quota.max_bytes).map(table::bytes);
    let routes = info.etcd.clone().unwrap_or_default();
    let ports: Vec<_> = routes.ports.iter().map(u32::to_string).collect();
    let pinned = if info.is_pinned { ", pinned" } else { "" };
    let kept_until = non_zero(info.delete_at_micros).map(moment);
    let mut facts = vec![
        ("database", info.name.clone()),
        ("id", info.id.clone()),
        ("cluster id", info.cluster_id.clone()),
        ("state", state(info).to_owned()),
        ("failure", info.failure.clone()),
        ("created", moment(info.created_micros)),
        ("kept until", kept_until.unwrap_or_default()),
        ("copies", format!("{}{pinned}", info.wanted_copies)),
        ("nodes", nodes(info)),
        ("leader", or_dash(non_empty(&info.leader))),
        ("size", table::bytes(info.bytes)),
        ("max size", or_dash(max_bytes)),
        ("max writes", or_dash(non_zero(quota.max_writes_per_second))),
        ("etcd ports", ports.join(", ")),
        ("etcd server names", routes.server_names.join(", ")),
        ("etcd certificates", routes.certificates.join(", ")),
    ];
    for copy in info.copies.iter().filter(|copy| !copy.problem.is_empty()) {
        facts.push(("problem", format!("{}: {}", copy.node, copy.problem)));
    }
    let mut text = String::new();
    for (name, value) in facts.iter().filter(|(_, value)| !value.is_empty()) {
        text += &format!("{name:19}{}\n", escape(value.as_bytes()));
    }
    text
}

pub fn as_json(info: &DatabaseInfo) -> Value {
    let quota = info.quota.unwrap_or_default();
    let routes = info.etcd.clone().unwrap_or_default();
    let copy = |copy: &DatabaseCopy| {
        json!({
            "node": copy.node,
            "address": copy.address,
            "leaving": copy.is_leaving,
            "reachable": copy.is_reachable,
            "open": copy.is_open,
            "problem": non_empty(&copy.problem),
        })
    };
    json!({
        "name": info.name,
        "id": info.id,
        "cluster_id": non_empty(&info.cluster_id),
        "state": state_word(info.state()),
        "moving": info.is_moving,
        "pinned": info.is_pinned,
        "wanted_copies": info.wanted_copies,
        "copies": info.copies.iter().map(copy).collect::<Vec<_>>(),
        "leader": non_empty(&info.leader),
        "bytes": info.bytes,
        "max_bytes": non_zero(quota.max_bytes),
        "max_writes_per_second": non_zero(quota.max_writes_per_second),
        "etcd": {
            "ports": routes.ports,
            "server_names": routes.server_names,
            "certificates": routes.certificates,
        },
        "created": moment(info.created_micros),
        "delete_at": non_zero(info.delete_at_micros).map(moment),
        "failure": non_empty(&info.failure),
    })
}
