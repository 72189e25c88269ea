//! What each request makes of the catalog. The rules are pure: each returns the entry to store.
//!
//! The store commits an entry only if it has not changed since the rule saw it, and checks its name
//! and routes. A request that names its database by the id may be repeated, and then changes
//! nothing. Times are microseconds since 1970.

mod create;
#[cfg(test)]
mod drops_test;
mod input;
pub mod rewind;
#[cfg(test)]
mod rules_test;
#[cfg(test)]
mod settings_test;

use std::time::Duration;

use calamus_commands::databases::state_word;
use calamus_host::catalog::{
    AT_ONCE, Catalog, Claim, Entry, EntryRules, Stage, State, no_such_database,
};
use calamus_proto::v1::{
    ConfigureDatabaseRequest, DropDatabaseRequest, MoveDatabaseRequest, UndropDatabaseRequest,
};
use calamus_proto::{DEFAULT_DATABASE, is_database_id};
use calamus_replication::error::{TxnError, reason};

pub use self::create::{create, draft, folder_of};
use crate::nodes::{Nodes, new_holder};

pub const DEFAULT_KEEP_SECONDS: u64 = 24 * 3600;
const MAX_KEEP_SECONDS: u64 = 366 * DEFAULT_KEEP_SECONDS;

fn invalid(text: impl Into<String>) -> TxnError {
    TxnError::invalid(reason::INVALID, text)
}

fn refused(text: impl Into<String>) -> TxnError {
    TxnError::invalid(reason::REFUSED, text)
}

fn wrong_state(entry: &Entry, next: &str) -> TxnError {
    let state = state_word(entry.state());
    refused(format!(
        "the database {:?} is in the state `{state}`; nothing was changed; {next}",
        entry.name
    ))
}

/// The entries with this name or id. There is at least one.
pub fn matching<'a>(catalog: &'a Catalog, database: &str) -> Result<Vec<&'a Entry>, TxnError> {
    if database == DEFAULT_DATABASE {
        return Err(invalid(
            "the database `default` is on every member, and cannot be dropped, moved or limited; \
             `calamus cluster` shows and changes the members",
        ));
    }
    let entries = catalog.entries().map(|entry| &**entry);
    let found: Vec<_> = entries
        .filter(|entry| entry.id == database || entry.name == database)
        .collect();
    if found.is_empty() {
        return Err(no_such_database(database));
    }
    Ok(found)
}

/// The entry that has this name now, or else the only one with this name or id.
pub fn find<'a>(catalog: &'a Catalog, database: &str) -> Result<&'a Entry, TxnError> {
    match catalog.owner_of(&Claim::Name(database.to_owned())) {
        Some(owner) => Ok(owner),
        None => only_one(&matching(catalog, database)?, database),
    }
}

fn only_one<'a>(entries: &[&'a Entry], name: &str) -> Result<&'a Entry, TxnError> {
    if let [entry] = entries {
        return Ok(entry);
    }
    Err(refused(format!(
        "{} dropped databases are called {name:?}; nothing was changed; give the id of one, which \
         `calamus database list {name}` shows",
        entries.len()
    )))
}

fn checked_keep(seconds: Option<u64>) -> Result<u64, TxnError> {
    let seconds = seconds.unwrap_or(DEFAULT_KEEP_SECONDS);
    if seconds > MAX_KEEP_SECONDS {
        return Err(invalid(
            "keep: a dropped database is kept for at most 366 days; back it up instead",
        ));
    }
    Ok(seconds)
}

/// A database that was never ready is deleted at once. A further drop can only shorten the time.
/// `stamp` is the cluster's counted time, if it could be stored.
pub fn drop_database(
    catalog: &Catalog,
    request: &DropDatabaseRequest,
    now: u64,
    stamp: Option<Duration>,
) -> Result<Entry, TxnError> {
    let keep_seconds = checked_keep(request.keep_seconds)?;
    let keep_micros = keep_seconds * 1_000_000;
    let (date, count) = match keep_seconds {
        0 => (AT_ONCE, None),
        _ => (
            now + keep_micros,
            stamp.map(|stamp| stamp.as_micros() as u64 + keep_micros),
        ),
    };
    let mut entry = find(catalog, &request.database)?.clone();
    if entry
        .pending_rewind()
        .is_some_and(|rewind| rewind.is_switching)
    {
        let next = "its rewind can no longer be cancelled; wait for its end, and then undo it";
        return Err(wrong_state(&entry, next));
    }
    match entry.state() {
        State::Ready => {
            entry.set_state(State::Dropping);
            entry.drops += 1;
            entry.delete_at_micros = date;
            entry.delete_at_counted_micros = count;
        }
        State::Creating | State::Failed => entry.set_state(State::Deleting),
        State::Dropping | State::Dropped if request.keep_seconds.is_some() => {
            let is_earlier = match (count, entry.delete_at_counted_micros) {
                (Some(new), Some(old)) => new < old,
                _ => date < entry.delete_at_micros,
            };
            if is_earlier {
                entry.delete_at_micros = date;
                entry.delete_at_counted_micros = count;
            }
        }
        _ => {}
    }
    Ok(entry)
}

pub fn undrop(
    catalog: &Catalog,
    nodes: &Nodes,
    request: &UndropDatabaseRequest,
) -> Result<Entry, TxnError> {
    let UndropDatabaseRequest {
        database, new_name, ..
    } = request;
    let mut dropped = matching(catalog, database)?;
    dropped.retain(|entry| matches!(entry.state(), State::Dropping | State::Dropped));
    if dropped.is_empty() {
        let entry = find(catalog, database)?;
        let is_back = entry.state() == State::Ready && entry.drops > 0;
        let has_name = new_name.is_empty() || *new_name == entry.name;
        if is_database_id(database) && is_back && has_name {
            return Ok(entry.clone());
        }
        return Err(wrong_state(entry, "only a dropped one can be brought back"));
    }

    let mut entry = only_one(&dropped, database)?.clone();
    // Any other time is over only when the planner says so, because a clock may be wrong.
    if entry.state() == State::Dropped && entry.delete_at_micros == AT_ONCE {
        let next = "its time is over, so restore it from its backups";
        return Err(wrong_state(&entry, next));
    }
    let has_copy = entry.holders.iter().any(|holder| {
        holder.raft_id != 0 && holder.stage() != Stage::Removed && nodes.is_member(&holder.node)
    });
    if !has_copy && entry.takeover.is_none() {
        let next = "all its nodes have left the cluster, so restore it from its backups";
        return Err(wrong_state(&entry, next));
    }
    if !new_name.is_empty() {
        input::check_name(new_name)?;
        entry.name.clone_from(new_name);
    }
    entry.set_state(State::Ready);
    entry.delete_at_micros = 0;
    entry.delete_at_counted_micros = None;
    Ok(entry)
}

pub fn move_database(
    catalog: &Catalog,
    nodes: &Nodes,
    request: &MoveDatabaseRequest,
    now: u64,
) -> Result<Entry, TxnError> {
    input::check_nodes(&request.nodes)?;
    let before = find(catalog, &request.database)?;
    if before.state() != State::Ready {
        return Err(wrong_state(before, "only a ready one can move"));
    }
    if before.takeover.is_some() {
        let next = "a promotion has left it without a copy in service, so it cannot move";
        return Err(wrong_state(before, next));
    }
    let mut entry = before.clone();
    entry.is_pinned = !request.nodes.is_empty();
    if !entry.is_pinned {
        return Ok(entry);
    }

    entry.wanted_copies = request.nodes.len() as u32;
    for node in &request.nodes {
        match before.holder(node).map(|holder| holder.stage()) {
            Some(Stage::Wanted) => {}
            Some(stage) => return Err(still_leaving(node, stage)),
            None => {
                check_takes_copy(nodes, node)?;
                entry.holders.push(new_holder(node));
            }
        }
    }
    for holder in &mut entry.holders {
        if holder.stage() == Stage::Wanted && !request.nodes.contains(&holder.node) {
            holder.set_stage(Stage::Leaving);
        }
    }
    let is_wanted = |node: &String| entry.wanted().any(|holder| holder.node == *node);
    assert!(
        request.nodes.iter().all(is_wanted)
            && entry
                .wanted()
                .all(|holder| request.nodes.contains(&holder.node)),
        "a move wants exactly the chosen nodes"
    );
    if entry.holders != before.holders {
        entry.is_settled = false;
        entry.moved_micros = now;
    }
    Ok(entry)
}

/// A stage never goes back, because the group may have removed that copy already.
fn still_leaving(node: &str, stage: Stage) -> TxnError {
    let text = format!(
        "nodes: {node} still has a copy that is leaving; nothing was changed; ask again once that \
         copy is deleted"
    );
    TxnError {
        retryable: stage == Stage::Removed,
        ..refused(text)
    }
}

/// Checks a node that an operator has chosen for a new copy.
fn check_takes_copy(nodes: &Nodes, node: &str) -> Result<(), TxnError> {
    if !nodes.is_member(node) {
        return Err(invalid(format!(
            "nodes: no member is called {node:?}; `calamus cluster status` shows the members"
        )));
    }
    if !nodes.stays(node) {
        return Err(refused(format!(
            "nodes: {node} is being removed from the cluster; choose another"
        )));
    }
    if !nodes.is_live(node) {
        let text = format!("nodes: {node} does not answer; start it, or choose another");
        return Err(TxnError::not_committed(reason::REFUSED, text));
    }
    Ok(())
}

/// A dropped database can be changed too, so that it gives up a route that blocks its return.
pub fn configure(catalog: &Catalog, request: &ConfigureDatabaseRequest) -> Result<Entry, TxnError> {
    let mut entry = find(catalog, &request.database)?.clone();
    if matches!(entry.state(), State::Deleting | State::Failed) {
        return Err(wrong_state(&entry, "create it again"));
    }
    if let Some(max_bytes) = request.max_bytes {
        entry.quota.get_or_insert_default().max_bytes = max_bytes;
    }
    if let Some(rate) = request.max_writes_per_second {
        entry.quota.get_or_insert_default().max_writes_per_second = rate;
    }
    if let Some(routes) = &request.etcd {
        entry.etcd = Some(input::checked_routes(routes)?);
    }
    if let Some(is_suspended) = request.suspended {
        entry.is_suspended = is_suspended;
    }
    Ok(entry)
}

/// Adds holders on the emptiest voters, or lets those on silent and full nodes leave.
pub fn set_copies(entry: &mut Entry, copies: u32, nodes: &Nodes, now: u64) -> Result<(), TxnError> {
    let wanted = copies as usize;
    let most = nodes.count_voters().min(input::MAX_COPIES);
    if !(1..=most).contains(&wanted) {
        return Err(invalid(format!(
            "copies: a database has 1 to {most} in this cluster, with at most one on each voter; \
             nothing was changed"
        )));
    }
    if entry.state() != State::Ready || entry.takeover.is_some() {
        return Err(wrong_state(
            entry,
            "only one in service can change its copies",
        ));
    }
    if entry.is_pinned && entry.wanted_copies != copies {
        return Err(refused(
            "copies: its nodes were chosen by hand; nothing was changed; use `calamus database move` \
             with --to or --unpin",
        ));
    }

    let holders_before = entry.holders.clone();
    entry.wanted_copies = copies;
    // The planner adds those that cannot be placed now.
    while entry.wanted().count() < wanted
        && let Some(node) = nodes.free_voter(entry)
    {
        entry.holders.push(new_holder(node));
    }
    let mut staying: Vec<_> = entry.holders.iter_mut().collect();
    staying.retain(|holder| holder.stage() == Stage::Wanted);
    staying.sort_by_key(|holder| {
        let works = nodes.is_live(&holder.node) && nodes.stays(&holder.node) && holder.raft_id != 0;
        (!works, nodes.copies_on(&holder.node))
    });
    for holder in staying.into_iter().skip(wanted) {
        holder.set_stage(Stage::Leaving);
    }
    assert!(
        entry.wanted().count() <= wanted,
        "the copies beyond the wanted number leave"
    );
    if entry.holders != holders_before {
        entry.is_settled = false;
        entry.moved_micros = now;
    }
    Ok(())
}
