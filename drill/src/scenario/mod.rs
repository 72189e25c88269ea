//! Scenarios: the faults that a drill injects into a cluster under load.
//!
//! A scenario's script is one round. It injects a fault, checks that the cluster keeps working,
//! removes the fault, and waits until all replicas have recovered. [`run`] repeats the script on
//! one cluster under a continuous load, and then checks the load's records.
//!
//! ```text
//! list      the scenarios by name
//! stage     the interface for scripts
//! kills, cuts, disks, changes   the scripts, by kind of fault
//! endure    the script that counts elections while no node fails
//! calm      its conditions and measurements; `spinners` loads the machine
//! sizes     the script that grows and shrinks a cluster
//! secure    the script that moves a cluster to TLS, and replaces its certificates
//! lost_parent, lost_site   the scripts for replicas and for stand-by nodes
//! retries   the script that checks transactions that retry
//! run       runs a scenario on a scratch cluster
//! running   drills a cluster that is in use
//! check     compares the clients' records with the final data
//! watch     polls the roles of the nodes
//! ```

mod calm;
mod changes;
mod check;
mod cuts;
mod disks;
mod endure;
mod kills;
mod list;
mod lost_parent;
mod lost_site;
mod monitoring;
mod retries;
mod run;
mod running;
mod secure;
mod sizes;
mod spinners;
mod stage;
mod watch;

use std::time::Duration;

pub use calm::Calm;
pub(crate) use calm::{Condition, SLOW_SYNC_MS, far_link};
pub use check::violations;
pub(crate) use list::{LeaderFault, Measure};
pub use list::{Scenario, all, compared, find, standard};
pub use monitoring::Monitoring;
pub use run::{Extras, Measured, Settings, run, run_measured, run_monitored, run_prepared};
pub use running::{RunningCluster, run_running, run_running_as};
pub use stage::Stage;

/// How long the load runs before the first fault and after the last.
pub(crate) const QUIET: Duration = Duration::from_secs(1);
/// The pause between rounds, which separates them in a plot.
pub(crate) const STEADY: Duration = Duration::from_millis(400);
/// How long a freeze or partition lasts: longer than the longest default election timeout.
const OUTAGE: Duration = Duration::from_millis(2_500);
/// How long the fault of a leader outlasts the failover from the second round on, so that a hundred
/// rounds take only a few minutes. A leader that returns sooner counts as slow and not as lost, and
/// the followers would wait longer for the next one.
pub(crate) const SHORT_OUTAGE: Duration = Duration::from_secs(1);
/// How long the condition of a calm scenario lasts by default.
pub const CALM_TIME: Duration = Duration::from_secs(10);
