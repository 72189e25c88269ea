//! The background tasks and operator requests that keep a cluster working.
//!
//! | module | role |
//! | --- | --- |
//! | `leadership` | confirms, publishes and transfers leadership |
//! | [`membership`] | adds, promotes, replaces and removes members |
//! | `failover` | starts an election as soon as a quorum has lost the leader |
//! | `precedence` | keeps two such candidates from splitting the vote |
//! | `pulse` | notices a leader that is frozen, cut off or deaf |
//! | `elections` | says why elections keep failing |
//! | `watchdog` | reacts to a hung, failed, full or damaged disk |
//! | `trimming` | purges the log after checkpoints |
//! | `repair` | fetches damaged pages and frames from peers |
//! | [`seeding`] | copies the database to a new or lagging node |
//! | `discovery` | finds members whose addresses have changed |
//! | `introduce` | checks at startup that the directory was not rolled back |

pub(crate) mod discovery;
pub(crate) mod elections;
pub(crate) mod failover;
pub(crate) mod introduce;
pub(crate) mod leadership;
pub mod membership;
pub(crate) mod precedence;
pub(crate) mod pulse;
pub(crate) mod repair;
pub mod seeding;
pub(crate) mod trimming;
pub(crate) mod watchdog;
