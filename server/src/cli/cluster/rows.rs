//! The rows of `calamus cluster status`: in 80 columns, or with everything.

use std::iter;

use calamus_proto::v1::{Aim, NodeStatus, Role};

use super::status::lag;
use crate::cli::table::{self, position, role_word};

/// How long a line of the narrow table may be, in characters.
const WIDTH: usize = 80;
/// How long a state in a cell of the narrow table may be; longer ones are told below it.
const STATE: usize = 19;

/// The columns of the narrow table. Where a line is too long, they are left out from the end on; the address is told below.
const NARROW: [&str; 7] = ["node", "role", "state", "lag", "address", "free", "txn"];

/// What a user wants to know first, in lines of at most 80 characters; below the table, what does not fit into it.
pub(super) fn narrow(members: &[NodeStatus]) -> String {
    let cells: Vec<_> = members.iter().map(|node| short(node, members)).collect();
    let draw = |columns: usize| {
        let mut rows = table::new(&NARROW[..columns]);
        for cells in &cells {
            rows.add_row(&cells[..columns]);
        }
        rows.to_string()
    };
    let fits = |text: &String| text.lines().all(|line| line.trim_end().chars().count() <= WIDTH);
    let (columns, text) = (4..=NARROW.len())
        .rev()
        .map(|columns| (columns, draw(columns)))
        .find(|(columns, text)| *columns == 4 || fits(text))
        .expect("four columns are always taken");
    let mut text: String = text.lines().flat_map(|line| [line.trim_end(), "\n"]).collect();
    for node in members {
        if columns < 5 && !node.address.is_empty() {
            text += &format!("{} is at {}\n", node.name, node.address);
        }
        if node.unreachable {
            text += &format!("{} does not answer: {}\n", node.name, node.state);
        } else if brief(&state(node)) != state(node) {
            text += &format!("{}: {}\n", node.name, state(node));
        }
        if !matches!(node.space_level.as_str(), "normal" | "") {
            text += &format!("{} is short of space ({}): {} free\n", node.name, node.space_level, free(node));
        }
    }
    text
}

/// Breaks lines of more than 80 characters between words, and indents the rest.
pub(super) fn fold(text: &str) -> String {
    let mut folded = String::new();
    for mut line in text.lines() {
        let mut room = WIDTH;
        while let Some((end, _)) = line.char_indices().nth(room) {
            let at = line[..end].rfind(' ').filter(|at| *at > 0).unwrap_or(end);
            folded.extend([&line[..at], "\n  "]);
            (line, room) = (line[at..].trim_start(), WIDTH - 2);
        }
        folded.extend([line, "\n"]);
    }
    folded
}

/// The cells of [`NARROW`].
fn short(node: &NodeStatus, members: &[NodeStatus]) -> [String; 7] {
    let told = |text: String| if node.unreachable { "-".to_owned() } else { text };
    [
        node.name.clone(),
        if node.unreachable { "?".to_owned() } else { role(node).to_owned() },
        if node.unreachable { "no answer".to_owned() } else { brief(&state(node)) },
        lag(node, members).map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        node.address.clone(),
        told(free(node)),
        told(node.applied_txn.to_string()),
    ]
}

/// What a node has free on its disk.
fn free(node: &NodeStatus) -> String {
    table::bytes(node.free_disk_bytes)
}

/// A state that fits into a cell: its first words, up to where the reason begins.
fn brief(state: &str) -> String {
    let fits = |text: &str| text.chars().count() <= STATE;
    let first = state.split([':', ',']).next().unwrap_or(state);
    match (fits(state), fits(first)) {
        (true, _) => state.to_owned(),
        (_, true) => first.to_owned(),
        _ => "see below".to_owned(),
    }
}

fn state(node: &NodeStatus) -> String {
    if node.frozen { format!("{}, frozen", node.state) } else { node.state.clone() }
}

/// Everything that fits into a row of any length.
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
    ]);
    for node in members {
        rows.add_row(long(node, members));
    }
    let silent = members.iter().filter(|node| node.unreachable);
    let silent = silent.map(|node| format!("{} does not answer: {}\n", node.name, node.state));
    iter::once(format!("{rows}\n")).chain(silent).collect()
}

fn long(node: &NodeStatus, members: &[NodeStatus]) -> Vec<String> {
    let name_and_address = [node.name.clone(), node.address.clone()];
    if node.unreachable {
        return name_and_address.into_iter().chain(["?".to_owned(), "no answer".to_owned()]).collect();
    }
    let rest = [
        role(node).to_owned(),
        state(node),
        lag(node, members).map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
        node.term.to_string(),
        position(node.last_log.as_ref()),
        position(node.applied.as_ref()),
        node.applied_txn.to_string(),
        position(node.checkpointed.as_ref()),
        table::bytes(node.page_count.saturating_sub(node.free_pages) * 8192),
        table::bytes(node.journal_bytes),
        disk(node),
    ];
    name_and_address.into_iter().chain(rest).collect()
}

/// What a member is, in words.
fn role(node: &NodeStatus) -> &'static str {
    match (node.role(), node.aim()) {
        (Role::Learner, Aim::Observer) => "observer",
        (Role::Learner, Aim::Learner) => "learner, held",
        (role, _) => role_word(role),
    }
}

/// How short of space a node is, and what it has.
fn disk(node: &NodeStatus) -> String {
    let free = format!("{} free", free(node));
    match node.space_level.as_str() {
        // A node of an earlier version says nothing.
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
            folded.starts_with("short\nwörd ") && folded.lines().all(|line| line.chars().count() <= WIDTH),
            "{folded}"
        );
        assert_eq!(folded.replace([' ', '\n'], ""), text.replace([' ', '\n'], ""));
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
        text.lines().map(|line| line.chars().count()).max().unwrap_or(0)
    }

    #[test]
    fn lines_fit_80_columns_however_long_a_name_an_address_or_a_number_is() {
        let usual = [node("n1", "127.0.0.1:7001", "ready"), node("n2", "127.0.0.1:7002", "no leader known")];
        let text = narrow(&usual);
        assert!(widest(&text) <= WIDTH && text.contains("TXN") && text.contains("127.0.0.1:7002"), "{text}");
        let host = "calamus-0.calamus.production.svc.cluster.local:7001";
        let text = narrow(&[node("calamus-0", host, "ready")]);
        assert!(widest(&text) <= WIDTH && text.contains(&format!("calamus-0 is at {host}\n")), "{text}");
        let held = NodeStatus { role: Role::Learner.into(), aim: Aim::Learner.into(), ..usual[0].clone() };
        assert!(narrow(&[held]).contains("learner, held"));
    }

    #[test]
    fn what_does_not_fit_into_a_cell_is_told_whole_below_the_table() {
        let states = [
            "stopped: File too large (os error 27)",
            "seeding from n1, 3 MiB received",
            "a page of the data file is damaged",
        ];
        for state in states {
            let text = narrow(&[node("n1", "127.0.0.1:7001", state)]);
            assert!(text.ends_with(&format!("n1: {state}\n")), "{text}");
            assert!(text.lines().nth(1).expect("a row").chars().count() <= WIDTH, "{text}");
        }
        let silent = NodeStatus { unreachable: true, ..node("n1", "127.0.0.1:7001", "Connection refused") };
        assert!(narrow(&[silent]).ends_with("n1 does not answer: Connection refused\n"));
        let short = NodeStatus { space_level: "no growth".to_owned(), ..node("n1", "127.0.0.1:7001", "ready") };
        assert!(narrow(&[short]).ends_with("n1 is short of space (no growth): 500 GiB free\n"));
    }
}
