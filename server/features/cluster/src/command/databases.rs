//! The named databases in the status.

use calamus_commands::bytes::escape;
use calamus_commands::credentials::chosen_database;
use calamus_commands::databases::{
    self, as_json, hindrance, is_in_use, lacks_quorum, nodes, state, works,
};
use calamus_proto::v1::{DatabaseInfo, DatabaseState, StatusResponse};
use serde_json::{Value, json};
use tonic::Status;

use super::node_status::leader;
use super::version::versioned_node;

const TROUBLES_SHOWN: usize = 10;

/// The databases besides `default`, or why they are unknown.
pub(super) type Listed = Result<Vec<DatabaseInfo>, Status>;

/// Whether this is the status of `default`, from a member.
pub(super) fn has_catalog(found: &StatusResponse) -> bool {
    let asked = found.node.as_ref().map(|node| node.raft_id);
    let is_member = found.members.iter().any(|node| Some(node.raft_id) == asked);
    is_member && chosen_database().is_none()
}

/// Lists the databases of the cluster whose status `endpoint` has given.
pub(super) async fn fetch(endpoint: &str, found: &StatusResponse) -> Listed {
    if !has_catalog(found) {
        return Err(Status::unavailable(format!("{endpoint} is no member")));
    }
    // The list needs a quorum, and must not delay the status in an outage.
    if leader(&found.members).is_none() {
        return Err(Status::unavailable("`default` has no leader"));
    }
    // An older node drops the states that the others report.
    databases::fetch(versioned_node(endpoint, found).unwrap_or(endpoint)).await
}

fn is_gone(info: &DatabaseInfo) -> bool {
    matches!(
        info.state(),
        DatabaseState::Dropped | DatabaseState::Deleting
    )
}

/// The worst that an operator should know of a database.
fn trouble(info: &DatabaseInfo) -> Option<String> {
    if is_gone(info) {
        return None;
    }
    if info.state() == DatabaseState::Failed {
        return Some(format!("failed: {}", info.failure));
    }
    let what = if state(info) != "ready" {
        state(info)
    } else if is_in_use(info) && info.leader.is_empty() {
        "no leader"
    } else if !info.copies.iter().all(works) {
        "lacks a copy"
    } else {
        let mut copies = info.copies.iter();
        return copies.find_map(|copy| Some(format!("{}: {}", copy.node, hindrance(copy)?)));
    };
    Some(format!("{what}, on {}", nodes(info)))
}

/// A count, and a line for each database with trouble. Empty if there is only `default`.
pub(super) fn to_lines(listed: &Listed) -> String {
    let mut all: Vec<&DatabaseInfo> = match listed {
        Ok(all) => all.iter().filter(|info| !is_gone(info)).collect(),
        Err(error) => {
            let why = escape(error.message().as_bytes());
            return format!("other databases, if any, are not checked: {why}\n");
        }
    };
    if all.is_empty() {
        return String::new();
    }
    all.sort_by_key(|info| !lacks_quorum(info));
    let describe =
        |info: &&DatabaseInfo| Some(format!("database {}: {}", info.name, trouble(info)?));
    let troubles: Vec<String> = all.iter().filter_map(describe).collect();

    let well = all.len() - troubles.len();
    let mut text = format!(
        "databases besides `default`: {well} of {} well\n",
        all.len()
    );
    for line in troubles.iter().take(TROUBLES_SHOWN) {
        text += &format!("{}\n", escape(line.as_bytes()));
    }
    if troubles.len() > TROUBLES_SHOWN {
        text += &format!("and {} more\n", troubles.len() - TROUBLES_SHOWN);
    }
    if !troubles.is_empty() {
        text += "`calamus database list NAME` says more\n";
    }
    text
}

pub(super) fn to_json(all: &[DatabaseInfo]) -> Value {
    let describe = |info| {
        let mut document = as_json(info);
        document["trouble"] = json!(trouble(info));
        document
    };
    all.iter().map(describe).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use calamus_host::catalog::copy_state::{CLOSED, NO_FILES, READY};
    use calamus_proto::v1::DatabaseCopy;

    use super::*;

    pub const SILENT: &str = "silent";

    /// A database whose copies on n1, n2 and n3 have these states.
    pub fn shop(leader: &str, states: [&str; 3]) -> DatabaseInfo {
        let mut info = DatabaseInfo::default();
        info.name = "shop".into();
        info.leader = leader.into();
        info.set_state(DatabaseState::Ready);
        for (node, state) in ["n1", "n2", "n3"].into_iter().zip(states) {
            let mut copy = DatabaseCopy::default();
            copy.node = node.into();
            if state != SILENT {
                copy.is_reachable = true;
                copy.is_open = ![CLOSED, NO_FILES].contains(&state);
                copy.state = state.into();
            }
            info.copies.push(copy);
        }
        info
    }

    #[test]
    fn the_worst_trouble_of_a_database_is_named() {
        for (leader, states, expected) in [
            ("", [CLOSED; 3], ""),
            ("n1", [READY, "", READY], ""),
            ("n1", [READY, "seeding", READY], "n2: seeding"),
            ("", [CLOSED, CLOSED, SILENT], "lacks a copy"),
            ("", ["", "", SILENT], "no leader"),
            ("", [CLOSED, NO_FILES, SILENT], "no quorum"),
        ] {
            let found = trouble(&shop(leader, states)).unwrap_or_default();
            assert_eq!(found.split(',').next(), Some(expected), "{states:?}");
        }
    }

    #[test]
    fn a_lost_quorum_comes_first_and_a_dropped_database_does_not_count() {
        let mut all = vec![shop("", [CLOSED, CLOSED, SILENT]); 12];
        all[0].set_state(DatabaseState::Dropped);
        all.extend([shop("", [CLOSED; 3]), shop("", [SILENT; 3])]);
        let text = to_lines(&Ok(all));
        assert!(
            text.contains("1 of 13 well\ndatabase shop: no quorum"),
            "{text}"
        );
        assert!(text.contains("\nand 2 more\n"), "{text}");
        assert_eq!(to_lines(&Ok(Vec::new())), "");
    }
}
