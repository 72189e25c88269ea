//! The keeper: runs the command, and ends all its processes before the lock can pass to another
//! holder.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use calamus_host::failure::Failure;
use calamus_host::process::{parent, signals};
use clap::Args;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, setpgid, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep, sleep_until};

use super::link::{Link, Order, Report};
use super::{Forwarded, cannot_run, code_of_signal, family, has_own_group, lock_child};

/// The keeper's name in lists of processes. It differs from the holder's, so that a kill by name
/// leaves one of them.
pub(super) const NAME: &str = "lock-keeper";
/// The processes get TERM while this share of the time to live remains.
const TERM_SHARE: u32 = 4;
/// They get KILL while this share remains.
pub(super) const KILL_SHARE: u32 = 10;
const QUESTIONS_PER_TTL: u32 = 20;
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How long processes may outlast the command before they count as left behind. A `tee` still
/// writes the last lines.
const LINGER: Duration = Duration::from_secs(1);
/// The most process ids that a report names.
const NAMED: usize = 10;

#[derive(Clone, Debug, Args)]
pub(super) struct KeeperArgs {
    /// The id of the holder's socket.
    #[arg(long, required = false)]
    link: u64,
    #[arg(long, required = false)]
    ttl_ms: u64,
    #[arg(long, required = false)]
    kill_after_ms: u64,
}

/// What the keeper knows from the holder.
struct Holder {
    link: Link,
    ttl: Duration,
    /// The lease lives at least until then.
    lease_end: Instant,
    /// When the unanswered question was sent.
    asked: Option<Instant>,
    next_question: Instant,
}

enum News {
    LeaseEnd,
    Signal(Signal),
    HolderIsGone,
}

impl Holder {
    /// Cancel safe.
    async fn news(&mut self) -> News {
        loop {
            let order = tokio::select! {
                order = self.link.receive() => order,
                () = sleep_until(self.next_question), if self.asked.is_none() => {
                    self.asked = Some(Instant::now());
                    self.link.send(&Report::Question);
                    continue;
                }
            };
            match order {
                None => return News::HolderIsGone,
                Some(Order::Signal(number)) => {
                    if let Some(signal) = Signal::from_named_raw(number) {
                        return News::Signal(signal);
                    }
                }
                Some(Order::TimeLeft(left)) => {
                    if let Some(asked) = self.asked.take() {
                        self.lease_end = self.lease_end.max(asked + left);
                        self.next_question =
                            asked + LONGEST_PAUSE.min(self.ttl / QUESTIONS_PER_TTL);
                        return News::LeaseEnd;
                    }
                }
            }
        }
    }

    /// The time until only `1 / share` of the time to live remains.
    fn time_until(&self, share: u32) -> Duration {
        let left = self.lease_end.saturating_duration_since(Instant::now());
        left.saturating_sub(self.ttl / share)
    }
}

/// The command and its descendants.
struct Job {
    command: Pid,
    has_own_group: bool,
    /// The command's exit code, once it has ended.
    code: Option<i32>,
    /// Whether the command's group has had TERM. Many programs take a second one as an order to
    /// skip their clean-up.
    group_had_term: bool,
    all_had_term: bool,
}

impl Job {
    fn start(arguments: &[OsString]) -> std::io::Result<Job> {
        let has_own_group = has_own_group();
        let mut command = lock_child("calamus")?;
        command
            .arg("--")
            .args(arguments)
            .env(parent::VARIABLE, std::process::id().to_string());
        if has_own_group {
            command.process_group(0);
        }
        // The tie is to the thread that starts the child. This is the main thread.
        let command = Pid::from_child(&command.spawn()?);
        Ok(Job {
            command,
            has_own_group,
            code: None,
            group_had_term: false,
            all_had_term: false,
        })
    }

    /// Collects the children that have ended. Returns whether any descendant is left.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((child, status))) if child == self.command && self.code.is_none() => {
                    self.code = status
                        .exit_status()
                        .or(status.terminating_signal().map(code_of_signal));
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Passes on a signal that the holder has got.
    fn forward(&mut self, signal: Signal) {
        if self.code.is_some() {
            return self.signal_all(signal);
        }
        self.signal_command(signal);
        self.group_had_term |= self.has_own_group && signal == Signal::TERM;
    }

    /// This fails only if the processes have ended, or have become another user's.
    fn signal_command(&self, signal: Signal) {
        if self.has_own_group {
            let _ = kill_process_group(self.command, signal);
        } else if self.code.is_none() {
            let _ = kill_process(self.command, signal);
        }
    }

    fn signal_all(&self, signal: Signal) {
        let Some(all) = family::descendants(&[]) else {
            return self.signal_command(signal);
        };
        for process in all {
            process.signal(signal);
        }
    }

    /// Sends TERM to the processes that have not had it.
    fn ask_to_end(&mut self) {
        if self.all_had_term {
            return;
        }
        self.all_had_term = true;
        let Some(all) = family::descendants(&[]) else {
            return self.signal_command(Signal::TERM);
        };
        for process in all {
            let had_term = self.group_had_term && process.group == self.command.as_raw_pid();
            if !had_term {
                process.signal(Signal::TERM);
            }
        }
    }

    /// Returns when no descendant is left.
    async fn kill(&mut self) {
        let mut pause = Duration::from_millis(1);
        while self.reap() {
            self.signal_all(Signal::KILL);
            sleep(pause).await;
            pause = LONGEST_PAUSE.min(2 * pause);
        }
        // Other systems hand orphans to their first process, so only the group reaches them.
        if !cfg!(target_os = "linux") {
            self.signal_command(Signal::KILL);
        }
    }
}

pub(super) async fn run(args: &KeeperArgs, command: &[OsString]) -> Result<(), Failure> {
    // A service manager sends its signals to all processes. The keeper takes orders only from the
    // holder.
    let _ignored = Forwarded::new()?;
    let mut child_ended = signals::take(SignalKind::child())?;
    let _ = std::fs::write("/proc/self/comm", NAME);
    family::adopt_orphans();

    let link = Link::connect(args.link).await.map_err(cannot_run)?;
    let now = Instant::now();
    let ttl = Duration::from_millis(args.ttl_ms);
    let mut holder = Holder {
        link,
        ttl,
        lease_end: now,
        asked: None,
        next_question: now,
    };
    while holder.time_until(TERM_SHARE).is_zero() {
        match holder.news().await {
            News::LeaseEnd => {}
            News::Signal(signal) => {
                holder
                    .link
                    .send(&Report::Exited(code_of_signal(signal.as_raw())));
                return Ok(());
            }
            News::HolderIsGone => return Ok(()),
        }
    }

    let mut job = Job::start(command).map_err(cannot_run)?;
    // The command has inherited the holder's group if it needs that. What stops or kills that group
    // must spare the keeper.
    let _ = setpgid(None, None);
    let kill_after = Duration::from_millis(args.kill_after_ms);
    let is_late = watch(&mut job, &mut holder, &mut child_ended, kill_after).await;
    job.kill().await;
    match job.code {
        Some(code) if !is_late => holder.link.send(&Report::Exited(code)),
        _ => holder.link.send(&Report::Late),
    }
    Ok(())
}

/// Waits until all processes have ended, or must be killed. Returns whether the lease was running
/// out.
async fn watch(
    job: &mut Job,
    holder: &mut Holder,
    child_ended: &mut unix::Signal,
    kill_after: Duration,
) -> bool {
    let mut is_late = false;
    let mut command_ended: Option<Instant> = None;
    let mut is_left_behind = false;
    let linger = LINGER.min(kill_after);
    while job.reap() {
        if job.code.is_some() {
            command_ended.get_or_insert_with(Instant::now);
        }
        if !is_left_behind && command_ended.is_some_and(|ended| ended.elapsed() >= linger) {
            is_left_behind = true;
            let mut left_behind = family::ids(&family::descendants(&[]).unwrap_or_default());
            left_behind.truncate(NAMED);
            holder.link.send(&Report::LeftBehind(left_behind));
            job.ask_to_end();
        }
        // Deadlines are checked before the wait, so that no stream of events can put them off.
        if !is_late && holder.time_until(TERM_SHARE).is_zero() {
            is_late = true;
            job.ask_to_end();
        }
        let mut patience = holder.time_until(if is_late { KILL_SHARE } else { TERM_SHARE });
        if is_late && patience.is_zero() {
            break;
        }
        if let Some(ended) = command_ended {
            let next_step = if is_left_behind {
                linger + kill_after
            } else {
                linger
            };
            let until_next_step = next_step.saturating_sub(ended.elapsed());
            if is_left_behind && until_next_step.is_zero() {
                break;
            }
            patience = patience.min(until_next_step);
        }
        tokio::select! {
            news = holder.news() => match news {
                News::LeaseEnd => {}
                News::Signal(signal) => job.forward(signal),
                News::HolderIsGone => break,
            },
            _ = child_ended.recv() => {}
            () = sleep(patience) => {}
        }
    }
    is_late
}
