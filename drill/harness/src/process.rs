//! Child processes that do not outlive their parent.
//!
//! Dropping a [`Process`] kills the child, even a frozen one. If the parent dies instead, the
//! kernel kills every Calamus node, because a node requests that when `CALAMUS_PARENT` is set.
//! Other programs do not. The kernel treats the forking *thread* as the parent, so one thread that
//! never exits forks all children.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{LazyLock, mpsc};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::Wait;

/// Names the process that a node must not outlive.
const PARENT_VARIABLE: &str = "CALAMUS_PARENT";
/// How much of a log an error quotes.
const TAIL_BYTES: u64 = 6 << 10;
/// The longest wait for SIGSTOP to take effect.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);
/// The unit of the times in `/proc`, in milliseconds.
const TICK_MS: u64 = 10;

type ForkRequest = (Command, PathBuf, mpsc::Sender<io::Result<Process>>);

static FORKER: LazyLock<mpsc::Sender<ForkRequest>> = LazyLock::new(|| {
    let (sender, requests) = mpsc::channel::<ForkRequest>();
    let run = move || {
        for (mut command, log, reply) in requests {
            // If the caller is gone, the `Process` is dropped here, which kills the child.
            let _ = reply.send(command.spawn().map(|child| Process { child, log }));
        }
    };
    std::thread::Builder::new()
        .name("forker".into())
        .spawn(run)
        .expect("a thread can be started");
    sender
});

/// Creates a command that inherits no `CALAMUS_*` variable from this process.
pub fn clean_command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CALAMUS_") {
            command.env_remove(name);
        }
    }
    command
}

/// A child process. Dropping it kills the child and waits until it is gone.
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Runs a [`clean_command`] with [`Process::spawn`].
    ///
    /// # Errors
    /// If the program cannot be started or the log cannot be opened.
    pub fn start(
        binary: &Path,
        arguments: &[String],
        environment: &[(String, String)],
        log: &Path,
    ) -> io::Result<Self> {
        let mut command = clean_command(binary);
        command.args(arguments).envs(environment.iter().cloned());
        Self::spawn(command, log)
    }

    /// Starts a background process and appends its output to `log`.
    ///
    /// # Errors
    /// If the program cannot be started or the log cannot be opened.
    pub fn spawn(mut command: Command, log: &Path) -> io::Result<Self> {
        let output = File::options().create(true).append(true).open(log)?;
        // In its own process group the child misses Ctrl-C, so the parent can stop its children in
        // order.
        command
            .stdout(output.try_clone()?)
            .stderr(output)
            .process_group(0);
        Self::spawn_redirected(command, log)
    }

    /// Starts a command whose output the caller has already redirected. [`Process::log_tail`] reads
    /// `log`.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn spawn_redirected(mut command: Command, log: &Path) -> io::Result<Self> {
        let names_a_parent = command
            .get_envs()
            .any(|(name, value)| name == PARENT_VARIABLE && value.is_some());
        if !names_a_parent {
            command.env(PARENT_VARIABLE, std::process::id().to_string());
        }
        command.stdin(Stdio::null());
        let (reply, process) = mpsc::channel();
        FORKER
            .send((command, log.to_owned(), reply))
            .expect("the forking thread never exits");
        process.recv().expect("the forking thread replies")
    }

    /// The process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, if the child has exited.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Sends SIGKILL and waits until the process is gone.
    pub fn kill(&mut self) {
        // Both calls do nothing if the child was already reaped.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGSTOP and waits until the process is frozen.
    ///
    /// # Errors
    /// If the process is gone or does not freeze.
    pub async fn freeze(&self) -> io::Result<()> {
        self.signal(Signal::STOP)?;
        self.is_frozen().await
    }

    /// Waits until an earlier SIGSTOP has taken effect.
    ///
    /// # Errors
    /// If the process does not freeze.
    pub async fn is_frozen(&self) -> io::Result<()> {
        let wait = Wait::until(format!("process {} is frozen", self.id()))
            .at_most(FREEZE_TIMEOUT)
            .every_ms(5);
        while state(self.id()) != Some('T') {
            wait.pause().await?;
        }
        Ok(())
    }

    /// Resumes a frozen process.
    ///
    /// # Errors
    /// If the process is gone.
    pub fn thaw(&self) -> io::Result<()> {
        self.signal(Signal::CONT)
    }

    /// Waits until the process exits.
    ///
    /// # Errors
    /// If it still runs after `limit`.
    pub async fn end(&mut self, limit: Duration) -> io::Result<ExitStatus> {
        let wait = Wait::until(format!("process {} exits", self.id()))
            .at_most(limit)
            .every_ms(2);
        while self.try_wait().is_none() {
            wait.pause().await?;
        }
        self.child.wait()
    }

    /// The end of the process's log.
    #[must_use]
    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }
}

/// The state of a process according to `/proc`: `T` if frozen, `Z` if not yet reaped, `None` if
/// gone.
pub fn state(process: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // The state follows the program name, which is in parentheses and can contain any character.
    stat.rsplit_once(") ")?.1.chars().next()
}

/// The processor time that all threads of a process have used, in steps of 10 ms.
///
/// # Errors
/// If the process is gone.
pub fn processor_time(process: u32) -> io::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    let time = processor_time_in(&stat);
    time.ok_or_else(|| io::Error::other(format!("cannot understand {stat:?}")))
}

/// The processor time in the text of a process's or a thread's `stat` file in `/proc`. It is the
/// sum of the user and system times, which are the 12th and 13th fields after the name.
#[must_use]
pub fn processor_time_in(stat: &str) -> Option<Duration> {
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(Duration::from_millis((user + system) * TICK_MS))
}

/// The machine's load average over one minute.
///
/// # Errors
/// If `/proc` does not report it.
pub fn load_average() -> io::Result<f64> {
    let text = std::fs::read_to_string("/proc/loadavg")?;
    let first = text.split(' ').next().unwrap_or_default();
    first.parse().map_err(io::Error::other)
}

/// The resident anonymous memory of a process in bytes, or 0 if the process is gone.
#[must_use]
pub fn anonymous_bytes(process: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.map_or(0, |kib| kib << 10)
}

/// The last few kilobytes of a log. Empty if it cannot be read.
#[must_use]
pub fn tail(log: &Path) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(log).and_then(|mut file| {
        let start = file.metadata()?.len().saturating_sub(TAIL_BYTES);
        file.seek(SeekFrom::Start(start))?;
        file.take(TAIL_BYTES).read_to_end(&mut bytes)
    });
    String::from_utf8_lossy(&bytes).into_owned()
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_time_is_that_of_the_process_without_its_children() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 500 0 3 0 120 45 900 800 20 0 9 0";
        assert_eq!(processor_time_in(stat), Some(Duration::from_millis(1650)));
        assert_eq!(processor_time_in("7 (a) S 1"), None);
    }
}
