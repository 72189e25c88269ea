//! Machines, and the life of their processes.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::time::Duration;

use super::scheduler::{self, Signal, ThreadId};
use super::{Kernel, MachineId, call, shown_now};

/// What every wall clock shows at the start: the first of January 2030.
const WALL_CLOCK_AT_START: Duration = Duration::from_secs(1_893_456_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessId(pub(super) usize);

/// The environment of a process.
pub type Variables = BTreeMap<CString, CString>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProcessState {
    Running,
    /// Its threads do not run, but its machine still accepts connections and data for it.
    Frozen,
    Ended,
    /// It has ended by `exec`, and asks to be started again with this environment.
    Replaced(Variables),
}

pub(super) struct Machine {
    pub name: String,
    /// The wall clock minus the simulated time.
    wall_clock_offset: Duration,
    /// How long a thread that wakes up may have to wait for a processor.
    pub longest_delay: Duration,
}

impl Machine {
    pub fn new(name: &str) -> Machine {
        Machine {
            name: name.to_owned(),
            wall_clock_offset: WALL_CLOCK_AT_START,
            longest_delay: Duration::ZERO,
        }
    }

    pub fn wall_clock(&self) -> Duration {
        self.wall_clock_offset + shown_now()
    }
}

pub(super) struct Process {
    pub machine: MachineId,
    pub state: ProcessState,
    pub variables: Variables,
    /// Whether it runs the body of a test. It then sees the real files.
    pub is_test: bool,
    /// The threads that could run if it were not frozen.
    pub held_back: Vec<ThreadId>,
}

/// Ends the calling thread's process, unless it has ended already.
pub fn exit() -> ! {
    call(|kernel| kernel.kill(kernel.current_process()));
    loop {
        scheduler::wait(Signal::None, None);
    }
}

/// Whether the calling thread's process runs the body of a test.
pub(super) fn is_test() -> bool {
    call(|kernel| kernel.process(kernel.current_process()).is_test)
}

impl Kernel {
    pub(super) fn process(&mut self, id: ProcessId) -> &mut Process {
        &mut self.processes[id.0]
    }

    pub(super) fn machine_of(&self, id: ProcessId) -> &Machine {
        &self.machines[self.processes[id.0].machine.0]
    }

    pub fn state_of(&self, id: ProcessId) -> ProcessState {
        self.processes[id.0].state.clone()
    }

    /// Starts a process, which ends when `main` returns.
    pub fn start_process(
        &mut self,
        machine: MachineId,
        variables: Variables,
        main: impl FnOnce() + 'static,
    ) -> ProcessId {
        let id = ProcessId(self.processes.len());
        self.processes.push(Process {
            machine,
            state: ProcessState::Running,
            variables,
            is_test: false,
            held_back: Vec::new(),
        });
        self.network.set_power(machine, true);
        self.spawn(id, || {
            main();
            exit();
        });
        id
    }

    /// Like `kill -9`: no thread of the process runs again, and its sockets close. A caller that
    /// kills its own process must call [`exit`] next.
    pub fn kill(&mut self, id: ProcessId) {
        let state = &mut self.process(id).state;
        if matches!(state, ProcessState::Running | ProcessState::Frozen) {
            *state = ProcessState::Ended;
            self.close_all_of(id);
        }
    }

    /// Like [`Self::kill`], but the machine says nothing to its peers. It is silent until its next
    /// process starts.
    pub fn cut_power(&mut self, id: ProcessId) {
        let machine = self.process(id).machine;
        self.send_packets();
        self.network.set_power(machine, false);
        // The listeners close first, which removes their unfinished handshakes. After a reset, the
        // stack would keep such a connection for ever, and ignore the packets of its peer.
        self.kill(id);
        self.reset_connections_of(machine);
        self.send_packets();
        self.retransmit_to(machine);
    }

    /// Like SIGSTOP and SIGCONT.
    pub fn set_frozen(&mut self, id: ProcessId, is_frozen: bool) {
        let process = self.process(id);
        match (&process.state, is_frozen) {
            (ProcessState::Running, true) => process.state = ProcessState::Frozen,
            (ProcessState::Frozen, false) => {
                process.state = ProcessState::Running;
                for thread in std::mem::take(&mut process.held_back) {
                    self.make_runnable(thread);
                }
            }
            _ => {}
        }
    }

    /// Makes the machine's wall clock wrong by this many milliseconds.
    pub fn set_clock_error(&mut self, machine: MachineId, millis: i64) {
        let error = Duration::from_millis(millis.unsigned_abs());
        self.machines[machine.0].wall_clock_offset = if millis < 0 {
            WALL_CLOCK_AT_START - error
        } else {
            WALL_CLOCK_AT_START + error
        };
    }

    /// Makes some of the machine's threads wait for a processor, for up to `longest_delay`.
    pub fn set_busy(&mut self, machine: MachineId, longest_delay: Duration) {
        self.machines[machine.0].longest_delay = longest_delay;
    }
}
