//! The nodes of a run, and the supervisor that restarts them.
//!
//! | file | job |
//! | --- | --- |
//! | `member` | one machine: its process, and how that starts and ends |
//! | `disk` | its disk, which takes time, and can cut the power at a chosen call |
//! | `queue` | the journal's queued writes, which can outlive their process |
//! | `renames` | the rules for a rename that is not durable yet |
//! | `overwrites` | the same for a write that goes back in a journal |
//! | `share` | the location of the scheduled backups, as each machine has it mounted |
//! | `rot` | flips bits |
//! | `probe` | a feature in each node that reports its state, and takes backups |
//! | `ledger` | the rules that hold between all nodes at all times |
//! | `named` | the same for the catalog and the named databases |
//! | `last_copy` | no node gives up the last or the newest copy of a named database |
//! | `chores` | sees the work that a named database does by itself |
//! | `roles` | the rules for changes of role and forced promotions |
//! | `fences` | a promoted site fences each old member |
//! | `steps` | power cuts after the steps of a copy |
//! | `waiting` | the operator of a node whose log has an uncertain end |
//! | `tickets` | a layer that nodes gain in a rolling upgrade |

pub mod chores;
mod disk;
pub mod fences;
pub mod last_copy;
mod ledger;
mod member;
pub mod named;
mod overwrites;
mod probe;
mod queue;
mod renames;
pub mod roles;
mod rot;
pub mod share;
pub mod steps;
pub mod tickets;
mod waiting;

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use calamus_disk::SimDisk;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

pub use self::disk::{DiskFaults, Trap};
use self::ledger::Ledger;
pub use self::member::{Member, directory};
pub use self::probe::backups;
pub use self::rot::CopyRot;
use crate::kernel::{self, Link, MachineId};
use crate::plan::Plan;
use crate::trace::require;

/// The machine of the clients, and of everything that directs a run.
pub const CLIENTS: MachineId = MachineId(0);
/// A run adds nodes until it has used this many machines.
const MOST_NODES: usize = 9;
const POLL: Duration = Duration::from_millis(20);

pub struct Cluster {
    pub plan: Plan,
    /// The fail points of all nodes, separated by commas.
    planted: String,
    /// One for each machine, whether it serves or not.
    pub machines: Vec<Member>,
    pub ledger: Mutex<Ledger>,
    pub register: Mutex<named::Register>,
    /// Where the backups go. It has no faults.
    backup_disk: SimDisk,
    pub share: Mutex<share::Share>,
    /// Set once a backup is complete.
    pub has_backup: AtomicBool,
    /// Set when the loads are to end.
    pub is_ending: AtomicBool,
}

static CLUSTER: OnceLock<Cluster> = OnceLock::new();

/// The cluster of this run, which all simulated processes share.
pub fn cluster() -> &'static Cluster {
    CLUSTER.get().expect("the run has created its cluster")
}

/// The names of all machines, in the order of their ids.
pub fn machine_names() -> Vec<String> {
    let nodes = (1..=MOST_NODES).map(|number| format!("n{number}"));
    std::iter::once("clients".to_owned()).chain(nodes).collect()
}

/// Waits until `condition` holds. If that takes longer than `limit`, the run fails.
pub async fn wait_until(what: &str, limit: Duration, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + limit;
    while !condition() {
        require!(
            Instant::now() < deadline,
            "waited {limit:?} in vain until {what}{}",
            cluster().describe()
        );
        sleep(POLL).await;
    }
}

impl Cluster {
    /// Starts the nodes, and waits until they all vote.
    pub async fn found(plan: Plan, planted: String) -> &'static Cluster {
        let names = machine_names();
        let link = Link {
            cuts: 0,
            latency: plan.latency,
            jitter: plan.latency / 2,
            loss: plan.loss,
            largest_packet: None,
        };
        for from in 0..names.len() {
            for to in 0..names.len() {
                kernel::call(|kernel| *kernel.link(MachineId(from), MachineId(to)) = link);
            }
        }

        let machines = names.into_iter().enumerate().skip(1);
        let machines = machines.map(|(number, name)| Member::new(MachineId(number), name, &plan));
        let cluster = CLUSTER.get_or_init(|| Cluster {
            machines: machines.collect(),
            plan: plan.clone(),
            planted,
            ledger: Mutex::default(),
            register: Mutex::default(),
            backup_disk: SimDisk::new(0),
            share: Mutex::default(),
            has_backup: AtomicBool::new(false),
            is_ending: AtomicBool::new(false),
        });
        calamus_engine::limits::tune_with(|name, usual| {
            self::cluster().plan.lowered.get(name, usual)
        });
        cluster.machines[0].state().is_founder = true;
        for member in &cluster.machines[..plan.voters] {
            member.state().serves = true;
        }
        tokio::spawn(cluster.supervise());
        let limit = Duration::from_secs(30);
        wait_until("the cluster has formed", limit, || cluster.is_settled()).await;
        cluster.machines[0].state().is_founder = false;
        cluster
    }

    /// Forgets the log and the catalog of `default`, before a restored or recovered node starts.
    pub fn begin_timeline(&self) {
        *self.ledger.lock() = Ledger::default();
        self.register.lock().go_back();
    }

    async fn supervise(&'static self) {
        loop {
            for member in &self.machines {
                member.supervise();
            }
            sleep(POLL).await;
        }
    }

    /// The machines that are meant to run a node.
    pub fn members(&'static self) -> Vec<&'static Member> {
        let serving = self.machines.iter().filter(|member| member.state().serves);
        serving.collect()
    }

    pub fn addresses(&'static self) -> Vec<String> {
        self.members().into_iter().map(Member::address).collect()
    }

    /// The node that believes to lead the latest term.
    pub fn leader(&'static self) -> Option<&'static Member> {
        let mut leaders = self.members();
        leaders.retain(|member| member.state().leads.is_some());
        leaders
            .into_iter()
            .max_by_key(|member| member.state().leads)
    }

    /// Whether each node last reported that the members are exactly these nodes, and all vote.
    /// Nodes that began as replicas are left out.
    pub fn is_settled(&'static self) -> bool {
        let mut members = self.members();
        members.retain(|member| member.state().replica_flags.is_none());
        let mut views = Vec::new();
        for member in &members {
            match member.state().view.clone() {
                Some(view) => views.push(view),
                None => return false,
            }
        }
        let ids: BTreeSet<u64> = views.iter().map(|view| view.status.raft_id).collect();
        views.iter().all(|view| {
            let listed: BTreeSet<u64> = view.members.iter().map(|entry| entry.raft_id).collect();
            listed == ids && view.members.iter().all(|entry| entry.voter)
        })
    }

    /// One line for each node and each copy, for the message of a violation.
    pub fn describe(&'static self) -> String {
        let lines = self.members().into_iter().map(Member::describe);
        let nodes: String = lines.map(|line| format!("\n    {line}")).collect();
        nodes + &named::describe()
    }
}
