//! Sees a named database empty a tree by itself. A client could not see that without opening it.

use std::collections::BTreeMap;
use std::time::Duration;

use calamus_engine::ReadError;
use calamus_engine::replica::Engine;
use parking_lot::Mutex;

use crate::kernel;

#[derive(Clone, Copy)]
struct Chore {
    tree: &'static str,
    /// The transaction after which the tree is to become empty.
    given_by: u64,
    done_at: Option<Duration>,
}

/// By the id of the database.
static CHORES: Mutex<BTreeMap<String, Chore>> = Mutex::new(BTreeMap::new());

/// Has the open copies of the database `id` look at `tree`, once they have applied `given_by`.
pub fn watch(id: &str, tree: &'static str, given_by: u64) {
    let chore = Chore {
        tree,
        given_by,
        done_at: None,
    };
    CHORES.lock().insert(id.to_owned(), chore);
}

/// When a copy first found the tree empty.
pub fn done_at(id: &str) -> Option<Duration> {
    CHORES.lock().get(id)?.done_at
}

/// Runs in the probe of an open copy.
pub(super) fn report(id: &str, engine: &Engine) {
    let chore = CHORES.lock().get(id).copied();
    let Some(chore) = chore.filter(|chore| chore.done_at.is_none()) else {
        return;
    };
    if is_done(chore, engine).unwrap_or(false)
        && let Some(chore) = CHORES.lock().get_mut(id)
    {
        chore.done_at.get_or_insert(kernel::now());
    }
}

fn is_done(chore: Chore, engine: &Engine) -> Result<bool, ReadError> {
    let state = engine.read();
    if state.txn_id().0 < chore.given_by {
        return Ok(false);
    }
    let Some(mut cursor) = state.cursor(chore.tree)? else {
        return Ok(true);
    };
    let has_entry = cursor.first()?;
    Ok(!has_entry)
}
