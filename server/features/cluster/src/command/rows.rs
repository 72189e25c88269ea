//! The narrow (80 columns) and wide tables of `calamus cluster status`.

use std::iter;

use calamus_commands::table::{self, position, role_word};
use calamus_proto::v1::{Aim, NodeStatus, Role};

use super::node_status::{lag, version};

/// The maximum line length of the narrow table, in characters.
const WIDTH: usize = 80;
/// The maximum length of a state in the narrow table. Longer states are printed below the table.
const STATE_WIDTH: usize = 19;

/// The columns of the narrow table. Trailing columns are dropped until it fits; a dropped address
/// is printed below it.
const NARROW: [&str; 7] = ["node", "role", "state", "lag", "address", "free", "txn"];

/// Draws the narrow table, followed by the details that do not fit into it.
pub(super) fn narrow(members: &[NodeStatus]) -> String {
    let cells: Vec<_> = members
        .iter()
        .map(|node| narrow_row(node, members))
        .collect();
    let draw = |columns: usize| {
        let mut rows = table::new(&NARROW[..columns]);
        for cells in &cells {
            rows.add_row(&cells[..columns]);
        }
        rows.to_string()
    };
    let fits = |text: &String| {
        text.lines()
            .all(|line| line.trim_end().chars().count() <= WIDTH)
    };
    let mut columns = NARROW.len();
    let mut text = draw(columns);
    while columns > 4 && !fits(&text) {
        columns -= 1;
        text = draw(columns);
    }

    let mut text: String = text
        .lines()
        .flat_map(|line| [line.trim_end(), "\n"])
        .collect();
    for node in members {
        if columns < 5 && !node.address.is_empty() {
            text += &format!("{} is at {}\n", node.name, node.address);
        }
        text += &remarks(node);
    }
    text
}

/// The lines for what the narrow table cannot hold about a node.
pub(crate) fn remarks(node: &NodeStatus) -> String {
    let mut text = String::new();
    if node.unreachable {
        text += &format!("{} does not answer: {}\n", node.name, node.state);
    } else if brief(&state(node)) != state(node) {
        text += &format!("{}: {}\n", node.name, state(node));
    }
    if !matches!(node.space_level.as_str(), "normal" | "") {
        text += &format!(
            "{} is short of space ({}): {} free\n",
            node.name,
            node.space_level,
            free(node)
        );
    }
    text
}

/// Wraps lines longer than [`WIDTH`] at word boundaries, and indents the continuation lines.
pub(crate) fn fold(text: &str) -> String {
    let mut folded = String::new();
    for mut line in text.lines() {
        let mut width = WIDTH;
        while let Some((end, _)) = line.char_indices().nth(width) {
            let at = line[..end].rfind(' ').filter(|at| *at > 0).unwrap_or(end);
            folded.extend([&line[..at], "\n  "]);
            line = line[at..].trim_start();
            width = WIDTH - 2;
        }
        folded.extend([line, "\n"]);
    }
    folded
}

/// The cells of [`NARROW`].
pub(crate) fn narrow_row(node: &NodeStatus, members: &[NodeStatus]) -> [String; 7] {
    let if_reachable = |text: String| {
        if node.unreachable {
            "-".to_owned()
        } else {
            text
        }
    };
    [
        node.name.clone(),
        if node.unreachable {
            "?".to_owned()
        } else {
            role(node).to_owned()
        },
        if node.unreachable {
            "no answer".to_owned()
        } else {
            brief(&state(node))
        },
        table::or_dash(lag(node, members)),
        node.address.clone(),
        if_reachable(free(node)),
        if_reachable(node.applied_txn.to_string()),
    ]
}

fn free(node: &NodeStatus) -> String {
    table::bytes(node.free_disk_bytes)
}

/// Shortens a state to fit a cell by dropping the reason that follows it.
fn brief(state: &str) -> String {
    let fits = |text: &str| text.chars().count() <= STATE_WIDTH;
    let first = state.split([':', ',']).next().unwrap_or(state);
    match (fits(state), fits(first)) {
        (true, _) => state.to_owned(),
        (_, true) => first.to_owned(),
        _ => "see below".to_owned(),
    }
}

fn state(node: &NodeStatus) -> String {
    if node.frozen {
        format!("{}, frozen", node.state)
    } else {
        node.state.clone()
    }
}

/// Draws the table with all columns, followed by the errors of unreachable nodes.
pub(super) fn wide(members: &[NodeStatus]) -> String {
    let mut rows = table::new(&[
        "node",
        "address",
        "role",
        "state",
        "lag",
        "term",
        "last log",
        "applied",
        "txn",
        "checkpoint",
        "data",
        "journal",
        "disk",
        "version",
    ]);
    for node in members {
        rows.add_row(wide_row(node, members));
    }
    let silent = members.iter().filter(|node| node.unreachable);
    let silent = silent.map(|node| format!("{} does not answer: {}\n", node.name, node.state));
    iter::once(format!("{rows}\n")).chain(silent).collect()
}

fn wide_row(node: &NodeStatus, members: &[NodeStatus]) -> Vec<String> {
    let name_and_address = [node.name.clone(), node.address.clone()];
    if node.unreachable {
        return name_and_address
            .into_iter()
            .chain(["?".to_owned(), "no answer".to_owned()])
            .collect();
    }
    let rest = [
        role(node).to_owned(),
        state(node),
        table::or_dash(lag(node, members)),
        node.term.to_string(),
        position(node.last_log.as_ref()),
        position(node.applied.as_ref()),
        node.applied_txn.to_string(),
        position(node.checkpointed.as_ref()),
        table::bytes(node.page_count.saturating_sub(node.free_pages) * 8192),
        table::bytes(node.journal_bytes),
        disk(node),
        version(node).to_owned(),
    ];
    name_and_address.into_iter().chain(rest).collect()
}

fn role(node: &NodeStatus) -> &'static str {
    match (node.role(), node.aim()) {
        (Role::Learner, Aim::Observer) => "observer",
        (Role::Learner, Aim::Learner) => "learner, held",
        (role, _) => role_word(role),
    }
}

/// Formats the free space of a node, with its space level if that is not normal.
fn disk(node: &NodeStatus) -> String {
    let free = format!("{} free", free(node));
    match node.space_level.as_str() {
        // Older versions report no level.
        "normal" | "" => free,
        level => format!("{level}, {free}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_are_folded_and_lose_nothing() {
        let text = format!("short\n{}{}\n", "wörd ".repeat(30), "x".repeat(200));
        let folded = fold(&text);
        assert!(
            folded.starts_with("short\nwörd ")
                && folded.lines().all(|line| line.chars().count() <= WIDTH),
            "{folded}"
        );
        assert_eq!(
            folded.replace([' ', '\n'], ""),
            text.replace([' ', '\n'], "")
        );
    }

    fn node(name: &str, address: &str, state: &str) -> NodeStatus {
        NodeStatus {
            name: name.to_owned(),
            address: address.to_owned(),
            role: Role::Follower.into(),
            state: state.to_owned(),
            applied_txn: 123_456_789_012,
            free_disk_bytes: 500 << 30,
            ..NodeStatus::default()
        }
    }

    fn widest(text: &str) -> usize {
        text.lines()
            .map(|line| line.chars().count())
            .max()
            .unwrap_or(0)
    }

    #[test]
    fn lines_fit_80_columns_however_long_a_name_an_address_or_a_number_is() {
        let usual = [
            node("n1", "127.0.0.1:7001", "ready"),
            node("n2", "127.0.0.1:7002", "no leader known"),
        ];
        let text = narrow(&usual);
        assert!(
            widest(&text) <= WIDTH && text.contains("TXN") && text.contains("127.0.0.1:7002"),
            "{text}"
        );
        let host = "calamus-0.calamus.production.svc.cluster.local:7001";
        let text = narrow(&[node("calamus-0", host, "ready")]);
        assert!(
            widest(&text) <= WIDTH && text.contains(&format!("calamus-0 is at {host}\n")),
            "{text}"
        );
        let held = NodeStatus {
            role: Role::Learner.into(),
            aim: Aim::Learner.into(),
            ..usual[0].clone()
        };
        assert!(narrow(&[held]).contains("learner, held"));
    }

    #[test]
    fn long_states_are_printed_in_full_below_the_table() {
        let states = [
            "stopped: File too large (os error 27)",
            "seeding from n1, 3 MiB received",
            "a page of the data file is damaged",
        ];
        for state in states {
            let text = narrow(&[node("n1", "127.0.0.1:7001", state)]);
            assert!(text.ends_with(&format!("n1: {state}\n")), "{text}");
            assert!(
                text.lines().nth(1).expect("a row").chars().count() <= WIDTH,
                "{text}"
            );
        }
        let silent = NodeStatus {
            unreachable: true,
            ..node("n1", "127.0.0.1:7001", "Connection refused")
        };
        assert!(narrow(&[silent]).ends_with("n1 does not answer: Connection refused\n"));
        let short = NodeStatus {
            space_level: "no growth".to_owned(),
            ..node("n1", "127.0.0.1:7001", "ready")
        };
        assert!(narrow(&[short]).ends_with("n1 is short of space (no growth): 500 GiB free\n"));
    }
}
