//! A machine that can run a node: how its process starts, ends and starts again.
//!
//! The process runs the same function as `calamus serve`, with all of the program's features.

use std::collections::BTreeSet;
use std::ffi::{CString, OsString};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use calamus_disk::ids::Term;
use calamus_disk::{CrashChoice, SimDisk};
use calamus_host::catalog::CopyReport;
use calamus_host::config::faults::FaultGate;
use calamus_host::config::flags;
use calamus_host::failure::Failure;
use calamus_host::feature::Features;
use calamus_relay::role::Directory;
use parking_lot::{Mutex, MutexGuard};

use super::cluster;
use super::disk::{DiskFaults, NodeDisk};
use super::named::ETCD_PORT;
use super::probe::{self, View};
use super::queue::RunningWrites;
use super::renames::Rename;
use super::rot::JournalWrites;
use super::share::Mount;
use crate::kernel::{self, MachineId, ProcessId, ProcessState, Variables};
use crate::plan::{Plan, one_of, time_between};
use crate::trace::{self, require};

const PORT: u16 = 7001;
/// The supervisor's pause after a process has failed.
const RESTART_PAUSE: Duration = Duration::from_millis(500);

/// The directory of a node, on its own disk.
pub fn directory() -> &'static Path {
    Path::new(kernel::DIRECTORY.to_str().expect("it is ASCII"))
}

pub struct Member {
    pub machine: MachineId,
    pub name: String,
    state: Mutex<State>,
}

/// Simulated processes share this, so no thread may wait while it holds the lock.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct State {
    /// Whether the supervisor keeps a node running here.
    pub serves: bool,
    pub process: Option<ProcessId>,
    /// The supervisor starts no process before this time.
    pub down_until: Duration,
    /// When the supervisor is to cut the power.
    pub power_ends_at: Option<Duration>,
    pub disk: SimDisk,
    pub disk_faults: DiskFaults,
    pub(super) journal_writes: JournalWrites,
    pub(super) running_writes: RunningWrites,
    /// The renames that are not durable yet.
    pub(super) renames: Vec<Rename>,

    pub is_founder: bool,
    /// Set if its first start is that of a replica.
    pub replica_flags: Option<String>,
    /// The name of its node, if that is not the name of the machine.
    pub alias: Option<String>,
    /// Whether its next process has the layer of `tickets`.
    pub is_upgraded: bool,
    /// Whether its next process scrubs everything within seconds.
    pub scrubs_fast: bool,
    /// Requests to the probe.
    pub is_asked_to_stop: bool,
    pub is_asked_for_backup: bool,
    pub is_asked_to_verify: bool,
    /// Whether the probe has told the running process to stop.
    pub(super) is_stopping: bool,
    /// When the last process ended that was told to stop.
    pub stopped_at: Duration,

    /// The last report of a probe, perhaps of an earlier process.
    pub view: Option<View>,
    /// Whether that report is of the running process.
    pub has_reported: bool,
    /// How often in a row the node has restarted itself. Its pause doubles each time.
    pub own_restarts: u32,
    /// How many processes have failed since the last report.
    pub failed_starts: u32,
    /// What the running process has last reported about its named databases.
    pub copies: Vec<CopyReport>,
    /// The term that the running process believes to lead.
    pub leads: Option<Term>,
    /// Whether a node with this directory has ever been a member. Until then its start may fail.
    pub has_joined: bool,
    /// Rot excuses failed starts and refills.
    pub had_rot: bool,
    pub had_full_disk: bool,
    pub(super) process_had_full_disk: bool,
    /// Whether the running process replaces one whose full disk had no space for a seed.
    pub(super) process_is_outdated: bool,
    /// Whether such a process has begun a refill. That excuses one new raft id.
    pub(super) refills_for_space: bool,
    /// The ids of the copies that went with a disk, or that a process with a full disk has deleted.
    /// Each may get one new raft id.
    pub(super) lost_copies: BTreeSet<String>,
    /// Whether a sync has hung for long enough to stop the running process. It excuses only a restart.
    pub(super) process_had_long_hang: bool,
    /// The ids of the named databases whose copies had rot. `had_rot` is about `default`.
    pub rotten_copies: BTreeSet<String>,
    /// Whether a refill of `default` has begun.
    pub has_set_aside: bool,
    /// Whether its disk was ever replaced or rolled back.
    pub has_lost_directory: bool,
    /// Whether the operator takes it to be gone for good.
    pub is_abandoned: bool,
    /// A request to the probe: the names of the nodes that this one is to stop waiting for.
    pub losses_to_accept: BTreeSet<String>,
    /// When it has carried out such requests.
    pub accepted_losses: Vec<Duration>,
}

fn new_disk(plan: &Plan) -> SimDisk {
    SimDisk::with_unit(rand::random(), plan.sector_bytes)
}

impl Member {
    pub(super) fn new(machine: MachineId, name: String, plan: &Plan) -> Member {
        let state = State {
            serves: false,
            process: None,
            down_until: Duration::ZERO,
            power_ends_at: None,
            disk: new_disk(plan),
            disk_faults: DiskFaults::default(),
            journal_writes: JournalWrites::default(),
            running_writes: RunningWrites::default(),
            renames: Vec::new(),
            is_founder: false,
            replica_flags: None,
            alias: None,
            is_upgraded: !plan.upgrades_layers && !plan.has_replicas && !plan.has_databases,
            scrubs_fast: plan.damages_files() && !plan.has_databases,
            is_asked_to_stop: false,
            is_asked_for_backup: false,
            is_asked_to_verify: false,
            is_stopping: false,
            stopped_at: Duration::ZERO,
            view: None,
            has_reported: false,
            own_restarts: 0,
            failed_starts: 0,
            copies: Vec::new(),
            leads: None,
            has_joined: false,
            had_rot: false,
            had_full_disk: false,
            process_had_full_disk: false,
            process_is_outdated: false,
            refills_for_space: false,
            lost_copies: BTreeSet::new(),
            process_had_long_hang: false,
            rotten_copies: BTreeSet::new(),
            has_set_aside: false,
            has_lost_directory: false,
            is_abandoned: false,
            losses_to_accept: BTreeSet::new(),
            accepted_losses: Vec::new(),
        };
        Member {
            machine,
            name,
            state: Mutex::new(state),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The last report of its probe. Panics before the first report.
    pub fn view(&self) -> View {
        self.state().view.clone().expect("it has reported")
    }

    pub fn address(&self) -> String {
        format!("{}:{PORT}", self.machine.address())
    }

    /// Kills the process. Its unsynced writes stay readable, and a queued write continues.
    pub fn kill(&self) {
        let mut state = self.state();
        if let Some(process) = state.process {
            kernel::call(|kernel| kernel.kill(process));
        }
        let write_time = cluster().plan.sync_time + state.disk_faults.sync_delay;
        state.running_writes.orphan(write_time);
        let disk = state.disk.kill();
        state.forget_process(disk);
    }

    /// Cuts the power for `time`. Unsynced writes are kept, torn or lost.
    pub fn cut_power(&self, time: Duration) {
        let seeded = CrashChoice::Seeded(rand::random());
        let choice = one_of(&[CrashChoice::LoseAll, seeded, seeded]);
        let mut state = self.state();
        if let Some(process) = state.process {
            kernel::call(|kernel| kernel.cut_power(process));
        }
        let disk = state.disk.clone();
        state.running_writes.interrupt(&disk);
        state.renames.clear();
        let disk = disk.crash(choice);
        state.forget_process(disk);
        state.down_until = state.down_until.max(kernel::now() + time);
    }

    /// Cuts the power for a short time, because a trap on the disk has sprung.
    pub(super) fn spring_trap(&self) {
        trace::note(format_args!(
            "FAULT the trap cuts the power of {}",
            self.name
        ));
        trace::count("power cuts by a trap", 1);
        self.cut_power(time_between(1.0, 500.0));
    }

    /// Replaces the machine's disk with an empty one.
    pub fn wipe(&self) {
        self.cut_power(Duration::ZERO);
        let catalog = super::named::catalog();
        let mut state = self.state();
        state.disk_faults.space_limit = None;
        state.forget_process(new_disk(&cluster().plan));
        state.view = None;
        state.has_joined = false;
        state.had_rot = false;
        state.rotten_copies.clear();
        state.has_set_aside = false;
        state.has_lost_directory = true;
        state.had_full_disk = false;
        state.refills_for_space = false;
        state.lost_copies = catalog.entries().map(|entry| entry.id.clone()).collect();
    }

    pub fn set_frozen(&self, is_frozen: bool) {
        if let Some(process) = self.state().process {
            kernel::call(|kernel| kernel.set_frozen(process, is_frozen));
        }
    }

    /// Notices the end of the process, and starts the next one when it is due.
    pub(super) fn supervise(&'static self) {
        let power_ends_at = self.state().power_ends_at;
        if power_ends_at.is_some_and(|at| at <= kernel::now()) {
            self.spring_trap();
        }

        self.state().end_due_writes();

        let process = self.state().process;
        match process.map(|process| kernel::call(|kernel| kernel.state_of(process))) {
            Some(ProcessState::Running | ProcessState::Frozen) => {}
            Some(ProcessState::Ended) => self.kill(),
            Some(ProcessState::Replaced(variables)) => {
                let state = self.state();
                require!(
                    state.has_excuse()
                        || state.process_had_long_hang
                        || state
                            .directory()
                            .next_role()
                            .is_ok_and(|change| change.is_some()),
                    "{} has restarted itself, although its disk is sound",
                    self.name
                );
                let cause = variables.get(c"CALAMUS_STOP_CAUSE").map(CString::as_c_str);
                let is_outdated = state.process_had_full_disk && cause == Some(c"outdated");
                drop(state);
                trace::count("restarts of a node by itself", 1);
                self.kill();
                self.state().process_is_outdated = is_outdated;
                self.state().own_restarts += 1;
                self.start(variables);
            }
            None => {
                let state = self.state();
                let is_due = state.serves && state.down_until <= kernel::now();
                drop(state);
                if is_due {
                    self.state().own_restarts = 0;
                    let planted = CString::new(&*cluster().planted).expect("it is an argument");
                    self.start(Variables::from([(c"CALAMUS_MUTANTS".into(), planted)]));
                }
            }
        }
    }

    fn start(&'static self, variables: Variables) {
        let main = || {
            trace::note("the process starts");
            if let Err(failure) = self.serve() {
                self.note_failure(&failure);
            }
        };
        let process = kernel::call(|kernel| kernel.start_process(self.machine, variables, main));
        self.state().process = Some(process);
    }

    fn serve(&'static self) -> Result<(), Failure> {
        static FEATURES: LazyLock<Features> = LazyLock::new(|| {
            let mut all = calamus_server::features().0.to_vec();
            all.push(probe::feature);
            Features(all.leak())
        });
        let declared = FEATURES.serve_flags();
        let mut config = flags::resolve(&declared, &self.flags(), flags::Variables::Ignore)?;
        let sizes = cluster().plan.sizes;
        config.overrides.adjust_engine = Some(Arc::new(move |options| sizes.apply(options)));
        let limits = &cluster().plan.lowered;
        config.overrides.adjust_consensus = Some(Arc::new(|options| limits.apply(options)));
        config.overrides.disk = Some(Arc::new(NodeDisk::of(self)));
        config.overrides.backup_disk = Some(Arc::new(Mount(self.machine)));
        config.overrides.on_step = Some(Arc::new(move |step| self.after_step(step)));
        calamus_host::serve::run(config, *FEATURES, FaultGate::Shut)
    }

    fn flags(&self) -> Vec<OsString> {
        let plan = &cluster().plan;
        let is_founder = self.state().is_founder;
        let replica_flags = self.state().replica_flags.clone();
        let entry = if let Some(flags) = replica_flags {
            flags
        } else if is_founder {
            "--bootstrap".to_owned()
        } else {
            format!("--join={}", Self::ways_in().join(","))
        };
        let alias = self.state().alias.clone();
        let idle_s = plan.limits.idle_s;
        let open_databases = plan.limits.open_databases;
        let mut scrub_pass_s = plan.limits.scrub_pass_s;
        if self.state().scrubs_fast {
            scrub_pass_s = 2;
        }
        // Before version 5, the history then changes its format when this node first leads.
        let deltas = if rand::random() { "--etcd-deltas" } else { "" };
        let for_routes = if plan.has_databases && !plan.has_replicas {
            format!(
                "--etcd-databases-listen={}:{ETCD_PORT}",
                self.machine.address()
            )
        } else {
            String::new()
        };
        let flags = format!(
            "--dir={} --name={} --listen={} {entry} --etcd --workers={} --election-timeout-ms={} \
             --scrub-pass-s={scrub_pass_s} --memory-mib={} --reserve-mib=2 --space-low-mib=1 \
             --space-high-mib=2 --database-idle-s={idle_s} --open-databases={open_databases} \
             --etcd-progress-ms={} {deltas} {for_routes} {}",
            directory().display(),
            alias.as_ref().unwrap_or(&self.name),
            self.address(),
            plan.workers,
            plan.election_timeout_ms,
            plan.memory_mib,
            plan.progress_ms,
            plan.flags,
        );
        let mut flags: Vec<_> = flags.split_whitespace().map(OsString::from).collect();
        flags.extend(plan.schedule.map(|file| format!("--config={file}").into()));
        flags
    }

    /// The addresses of the members. A node that is still joining would only make this one wait.
    fn ways_in() -> Vec<String> {
        let mut members = cluster().members();
        members.retain(|member| {
            let state = member.state();
            (state.has_joined || state.is_founder) && state.replica_flags.is_none()
        });
        members.into_iter().map(Member::address).collect()
    }

    fn note_failure(&self, failure: &Failure) {
        trace::note(format_args!("the process exits: {failure}"));
        let mut state = self.state();
        require!(
            state.has_excuse() || !state.has_joined || crate::rollback::explains(self, failure),
            "{} has failed, although its disk is sound: {failure}",
            self.name
        );
        state.failed_starts += 1;
        state.down_until = state.down_until.max(kernel::now() + RESTART_PAUSE);
    }

    pub(super) fn describe(&self) -> String {
        let state = self.state();
        let Some(View {
            status, members, ..
        }) = &state.view
        else {
            return format!("{} has never reported", self.name);
        };
        let running = if state.process.is_some() {
            "runs"
        } else {
            "is down"
        };
        let members = members.iter().map(|member| (&member.name, member.voter));
        format!(
            "{} {running}; it last reported {:?} in term {}, {:?}, log {:?}, applied {:?}, voters {:?}",
            self.name,
            status.role(),
            status.term,
            status.state,
            status.last_log.map(|last| last.index),
            status.applied.map(|applied| applied.index),
            members.collect::<Vec<_>>(),
        )
    }
}

impl State {
    /// Its directory, for a look that takes no time and springs no trap.
    pub fn directory(&self) -> Directory {
        Directory {
            disk: Arc::new(self.disk.crash(CrashChoice::KeepAll)),
            path: directory().to_owned(),
        }
    }

    /// Whether the node has a reason to replace its copy of a named database. A lack of space counts
    /// only once.
    pub(super) fn take_excuse_for_copy(&mut self, id: &str) -> bool {
        let was_lost = self.lost_copies.remove(id);
        was_lost || self.rotten_copies.contains(id)
    }

    fn end_due_writes(&mut self) {
        if !self.disk_faults.hangs {
            self.running_writes.end_due_orphans(&self.disk);
        }
    }

    /// Whether the running process may fail. An error or a full disk excuses no later process,
    /// except during the refill that it has caused.
    fn has_excuse(&self) -> bool {
        let had_error = self.disk.faults_happened() > 0;
        self.had_rot || had_error || self.process_had_full_disk || self.refills_for_space
    }

    /// Records that the process is gone, and has left `disk`.
    fn forget_process(&mut self, disk: SimDisk) {
        disk.set_space_limit(self.disk_faults.space_limit);
        self.disk = disk;
        self.journal_writes = JournalWrites::default();
        self.process = None;
        self.process_had_full_disk = self.disk_faults.space_limit.is_some();
        self.process_is_outdated = false;
        self.process_had_long_hang = false;
        self.has_reported = false;
        self.power_ends_at = None;
        self.leads = None;
        self.copies.clear();
        self.is_asked_to_stop = false;
        self.is_asked_for_backup = false;
        self.losses_to_accept.clear();
        if self.is_stopping {
            self.is_stopping = false;
            self.stopped_at = kernel::now();
        }
    }
}
