//! The scenarios by name.

use calamus_harness::Result;
use futures::future::LocalBoxFuture;

use super::{
    Condition, Stage, changes, cuts, disks, endure, kills, lost_parent, lost_site, retries, secure,
    sizes,
};

/// One round of a scenario.
type Script = for<'s> fn(&'s mut Stage) -> LocalBoxFuture<'s, Result<()>>;

/// A named fault script.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// The name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// Whether the scenario runs by default.
    pub standard: bool,
    /// The default number of rounds.
    pub rounds: u32,
    pub(crate) topology: Topology,
    pub(crate) script: Script,
    /// Present if the scenario can be compared with etcd.
    pub(crate) measure: Option<Measure>,
}

/// What a scenario measures. Its clients then have their default timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Measure {
    /// The gap in writes after this fault.
    Failover(LeaderFault),
    /// The elections and the processor time under this condition.
    Calm(Condition),
}

/// How a leader fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaderFault {
    Killed,
    Frozen,
    CutOff,
    Deaf,
}

impl Scenario {
    /// Whether [`crate::rival`] knows the scenario.
    pub fn is_comparable(&self) -> bool {
        self.measure.is_some()
    }

    /// Whether the scenario runs once for a given time, instead of in rounds.
    pub fn is_calm(&self) -> bool {
        matches!(self.measure, Some(Measure::Calm(_)))
    }
}

/// The initial cluster of a scenario.
#[derive(Clone, Copy)]
pub(crate) struct Topology {
    pub(crate) nodes: usize,
    /// Proxies add a network hop, so only the scenarios that need them have them.
    pub(crate) proxied: bool,
    /// Extra `serve` flags.
    pub(crate) flags: &'static [&'static str],
    /// The clients take TLS as soon as a node offers it.
    pub(crate) moves_to_tls: bool,
    pub(crate) outside: Outside,
}

/// What follows a cluster from outside its membership.
#[derive(Clone, Copy)]
pub(crate) enum Outside {
    Nothing,
    Replicas,
    StandbySite,
}

const DIRECT: Topology = Topology {
    nodes: 3,
    proxied: false,
    flags: &[],
    moves_to_tls: false,
    outside: Outside::Nothing,
};
const TREE: Topology = Topology {
    outside: Outside::Replicas,
    ..DIRECT
};
const TWO_SITES: Topology = Topology {
    outside: Outside::StandbySite,
    ..DIRECT
};
const MOVING: Topology = Topology {
    moves_to_tls: true,
    ..DIRECT
};
const PROXIED: Topology = Topology {
    proxied: true,
    ..DIRECT
};
const ALONE: Topology = Topology { nodes: 1, ..DIRECT };
/// Retains little journal, so that a wiped node must be seeded.
const SHORT_JOURNAL: Topology = Topology {
    flags: &["--checkpoint-mib", "8", "--retention-mib", "8"],
    ..DIRECT
};

/// Keeps the table at two lines per scenario. A scenario of failover also names its fault, and a
/// calm one has a condition instead of a script.
macro_rules! scenarios {
    (
        $(
            $name:literal, $standard:literal, $rounds:literal, $topology:ident, $script:path,
            $about:literal $(, $fault:ident)?;
        )*
        calm:
        $($calm_name:literal, $calm_topology:ident, $condition:ident, $calm_about:literal;)*
    ) => {
        &[
            $(Scenario {
                name: $name,
                about: $about,
                standard: $standard,
                rounds: $rounds,
                topology: $topology,
                script: |stage| Box::pin($script(stage)),
                measure: scenarios!(@measure $($fault)?),
            },)*
            $(Scenario {
                name: $calm_name,
                about: $calm_about,
                standard: false,
                rounds: 1,
                topology: $calm_topology,
                script: |stage| Box::pin(endure::endure(stage, Condition::$condition)),
                measure: Some(Measure::Calm(Condition::$condition)),
            },)*
        ]
    };
    (@measure) => { None };
    (@measure $fault:ident) => { Some(Measure::Failover(LeaderFault::$fault)) };
}

/// All scenarios, in the order in which they run.
pub fn all() -> &'static [Scenario] {
    scenarios! {
        "kill-leader", true, 3, DIRECT, kills::leader,
            "the leader is killed and restarted", Killed;
        "kill-follower", true, 2, DIRECT, kills::follower,
            "a follower is killed and restarted";
        "kill-all", true, 1, DIRECT, kills::all,
            "all nodes lose power at once";
        "freeze-leader", true, 1, DIRECT, kills::freeze_leader,
            "the leader is frozen for longer than an election takes", Frozen;
        "cut-leader", true, 1, PROXIED, cuts::leader,
            "the leader is cut off from the other nodes; clients still reach it", CutOff;
        "cut-follower", true, 1, PROXIED, cuts::follower,
            "a follower is cut off for longer than an election takes, and comes back";
        "cut-one-way", true, 1, PROXIED, cuts::one_way,
            "the leader can receive but not send";
        "deaf-leader", true, 1, PROXIED, cuts::deaf,
            "the leader can send but not receive", Deaf;
        "flap", true, 1, PROXIED, cuts::flap,
            "the connection between the leader and one follower breaks repeatedly";
        "cuts", false, 10, PROXIED, cuts::random,
            "random partitions: one-way, two-way, a minority, the leader, or all nodes";
        "slow-disk", true, 1, DIRECT, disks::slow,
            "every sync of the leader takes 80 ms longer";
        "hung-disk", true, 1, DIRECT, disks::hung,
            "a sync of the leader does not return, for longer than an election takes";
        "full-disk", true, 1, DIRECT, disks::full,
            "the leader's disk is full for a while";
        "lost-directory", true, 1, DIRECT, changes::lost_directory,
            "a follower's directory is lost; it rejoins under its old name";
        "rolling-restart", true, 1, DIRECT, changes::rolling_restart,
            "each node in turn shuts down and restarts";
        "transfer", true, 5, DIRECT, changes::transfer,
            "leadership is handed to another node";
        "replace", true, 1, DIRECT, changes::replace,
            "a node is killed permanently and replaced";
        "seed", true, 1, SHORT_JOURNAL, changes::seed,
            "a wiped node is seeded while writes continue";
        "go-secure", false, 1, MOVING, secure::script,
            "rolling restarts turn TLS on; the authority and all certificates are replaced; \
             a watcher loses its right";
        "grow-and-shrink", false, 1, ALONE, sizes::script,
            "one node becomes three and five, two are replaced, three are left; with kills \
             in between";
        "lost-parent", false, 2, TREE, lost_parent::script,
            "a replica or a member that feeds replicas is killed; they follow another";
        "lost-site", false, 1, TWO_SITES, lost_site::script,
            "all members are killed; the stand-by site is promoted, and they return as stand-by \
             nodes";
        "retries", false, 1, PROXIED, retries::script,
            "transactions that retry stay serializable while answers are lost and nodes are killed";
        calm:
        "busy-machine", DIRECT, BusyMachine,
            "other threads keep all processors busy, for a load average above 20";
        "slow-syncs", DIRECT, SlowSyncs,
            "every sync of every node takes 400 ms longer";
        "far-nodes", PROXIED, FarNodes,
            "each message between nodes takes 80 ms, with 20 ms of jitter";
        "idle", DIRECT, Idle,
            "the clients pause, which shows the processor time of an idle node";
    }
}

/// The scenarios that run by default.
pub fn standard() -> Vec<Scenario> {
    all()
        .iter()
        .copied()
        .filter(|scenario| scenario.standard)
        .collect()
}

/// The scenarios that run by default in a comparison with etcd. The one that loads the whole machine
/// is not among them.
pub fn compared() -> Vec<Scenario> {
    let busy = Some(Measure::Calm(Condition::BusyMachine));
    all()
        .iter()
        .copied()
        .filter(|scenario| scenario.is_comparable() && scenario.measure != busy)
        .collect()
}

/// Finds a scenario by name.
///
/// # Errors
/// If the name is unknown. The message lists the valid names.
pub fn find(name: &str) -> Result<Scenario, String> {
    let names = || {
        all()
            .iter()
            .map(|scenario| scenario.name)
            .collect::<Vec<_>>()
            .join(", ")
    };
    let found = all().iter().find(|scenario| scenario.name == name);
    found
        .copied()
        .ok_or_else(|| format!("there is no scenario `{name}`; there are {}", names()))
}

impl std::fmt::Debug for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_found() {
        for scenario in all() {
            assert_eq!(find(scenario.name).unwrap().about, scenario.about);
            assert_eq!(
                all()
                    .iter()
                    .filter(|other| other.name == scenario.name)
                    .count(),
                1,
                "{scenario:?}"
            );
            assert!(scenario.rounds > 0);
        }
        assert!(find("kill").unwrap_err().contains("kill-leader"));
        assert!(standard().len() < all().len());
    }

    #[test]
    fn the_machine_is_loaded_only_on_request() {
        let names = |list: Vec<Scenario>| list.iter().map(|one| one.name).collect::<Vec<_>>();
        assert!(find("busy-machine").unwrap().is_comparable());
        assert!(!names(standard()).contains(&"busy-machine"));
        assert_eq!(
            names(compared()).join(" "),
            "kill-leader freeze-leader cut-leader deaf-leader slow-syncs far-nodes idle"
        );
    }
}
