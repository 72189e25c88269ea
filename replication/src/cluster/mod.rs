//! The background tasks and operator requests that keep a cluster's members and their copies whole.
//! Who leads is decided in `election`.
//!
//! | module | role |
//! | --- | --- |
//! | [`membership`] | adds, promotes, replaces and removes members |
//! | `trimming` | purges the log after checkpoints |
//! | `repair` | fetches damaged pages and frames from peers |
//! | [`seeding`] | copies the database to a new or lagging node |
//! | `discovery` | finds members whose addresses have changed |
//! | `introduce` | checks at startup that the directory was not rolled back |

pub(crate) mod discovery;
pub(crate) mod introduce;
#[cfg(test)]
mod introduce_test;
pub mod membership;
pub(crate) mod repair;
pub mod seeding;
pub(crate) mod trimming;

#[doc(hidden)]
pub use introduce::{REFUSAL_FILE, stored_refusal};

use calamus_engine::replica::Engine;
use futures::FutureExt;
use futures::future::BoxFuture;
use tracing::Instrument;

use self::membership::ChangeLock;
use crate::election::leader_contact::LeaderContact;
use crate::raft::core::Core;

/// The tasks to spawn. Each ends when the core stops.
pub(crate) fn tasks(
    engine: &Engine,
    core: &Core,
    change_lock: &ChangeLock,
    leader_contact: &LeaderContact,
) -> [BoxFuture<'static, ()>; 5] {
    let promoting = membership::promote_learners(core.clone(), change_lock.clone());
    let repairing = repair::run(engine.clone(), core.clone());
    // The span of a named database puts its name into a task's lines.
    [
        promoting.in_current_span().boxed(),
        repairing.in_current_span().boxed(),
        trimming::run(engine.clone(), core.clone()).boxed(),
        membership::removal::watch(core.clone()).boxed(),
        discovery::run(core.clone(), leader_contact.clone()).boxed(),
    ]
}
