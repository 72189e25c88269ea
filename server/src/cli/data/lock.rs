//! `calamus lock NAME -- COMMAND`: runs a command while holding a lock.
//!
//! The command must not outlive the lock:
//! - If renewals fail, it gets SIGTERM while a quarter of the time to live remains, and SIGKILL at a tenth.
//! - If the lock is taken away, it gets SIGKILL as soon as that is known.
//! - If this process is killed, Linux kills the command. For that, the child starts as `calamus lock-child`, ties itself to
//!   its parent, and then becomes the command.
//!
//! The command has a process group of its own, so that signals reach its children too. With a terminal as stdin it stays
//! in this group, or it could not read.

use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use calamus_client::Lock;
use clap::Args;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{self, SignalKind};

use super::{DataArgs, next_step, seconds};
use crate::cli::{Exit, Failure};
use crate::process::{output, parent, signals};

/// Options of `lock`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "The command gets CALAMUS_FENCE (the fencing number), CALAMUS_LOCK_TREE, CALAMUS_LOCK_KEY and \
                        CALAMUS_LEASE. The exit code is the command's; 4 if --wait ran out; 3 if the lock was lost and \
                        the command was ended.")]
pub struct LockArgs {
    /// The name of the lock.
    name: String,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    /// The tree that holds the lock's keys.
    #[arg(long, default_value = "locks")]
    tree: String,
    /// How long the lock outlasts a holder that has died; at least 1.
    #[arg(long, default_value_t = 10.0, value_parser = seconds, value_name = "SECONDS")]
    ttl: f64,
    /// Give up if the lock is not free within this time; 0 to try once. By default there is no limit.
    #[arg(long, value_parser = seconds_or_zero, value_name = "SECONDS")]
    wait: Option<f64>,
    #[command(flatten)]
    data: DataArgs,
}

/// Options of `lock-child`.
#[derive(Clone, Debug, Args)]
pub struct LockChildArgs {
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn seconds_or_zero(text: &str) -> Result<f64, String> {
    if text.parse() == Ok(0.0) { Ok(0.0) } else { seconds(text).map_err(|what| format!("0, or {what}")) }
}

/// The signals that are passed on to the command.
struct Forwarded(Vec<(Signal, unix::Signal)>);

impl Forwarded {
    fn new() -> Result<Forwarded, Failure> {
        let take = |number: Signal| signals::take(SignalKind::from_raw(number.as_raw())).map(|taken| (number, taken));
        let numbers = [Signal::TERM, Signal::INT, Signal::QUIT, Signal::HUP, Signal::USR1, Signal::USR2];
        numbers.into_iter().map(take).collect::<Result<_, _>>().map(Forwarded)
    }

    async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            let arrived =
                self.0.iter_mut().find_map(|(number, taken)| taken.poll_recv(cx).is_ready().then_some(*number));
            arrived.map_or(std::task::Poll::Pending, std::task::Poll::Ready)
        })
        .await
    }
}

pub(crate) async fn run(args: LockArgs) -> Result<Exit, Failure> {
    let tree = args.data.connect().await?.tree(&args.tree);
    let (mut signals, mut interrupted) = (Forwarded::new()?, None);
    let give_up = async {
        tokio::select! {
            signal = signals.next() => interrupted = Some(signal),
            () = tokio::time::sleep(Duration::from_secs_f64(args.wait.unwrap_or(0.0))), if args.wait.is_some() => {}
        }
    };
    let not_run = format!("the lock {:?} was not taken, and the command did not run", args.name);
    let lock = tree.lock_unless(&args.name, Duration::from_secs_f64(args.ttl), give_up).await;
    let lock = lock.map_err(|error| Failure::new(&not_run, error.failure(), next_step(&error.failure().reason)))?;
    let Some(lock) = lock else {
        if let Some(signal) = interrupted {
            exit_with(128 + signal.as_raw());
        }
        let next = format!("wait longer with --wait; `calamus scan {} --prefix {}/` lists who", args.tree, args.name);
        return Err(Failure::new(not_run, "others hold it, or are ahead in its queue", next).with_exit(Exit::No));
    };
    let ended = supervise(&args, &lock, &mut signals).await;
    // After the time to live, the lock is free anyway.
    let left = lock.lease().remaining();
    if !matches!(tokio::time::timeout(left, lock.release()).await, Ok(Ok(()))) && ended.is_ok() {
        output::complain("calamus: the lock could not be released; it ends after its time to live");
    }
    let status = ended?;
    exit_with(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
}

/// Exits with a code that is not an [`Exit`].
fn exit_with(code: i32) -> ! {
    output::finish();
    std::process::exit(code)
}

/// Runs the command to its end, or ends it.
async fn supervise(args: &LockArgs, lock: &Lock, signals: &mut Forwarded) -> Result<ExitStatus, Failure> {
    let (lease, has_group) = (lock.lease(), !io::stdin().is_terminal());
    let cannot_run = |error| Failure::resource_limit("cannot run the command", error);
    let mut command = tokio::process::Command::new(std::env::current_exe().map_err(cannot_run)?);
    command.args(["lock-child", "--"]).args(&args.command).envs([
        (parent::VARIABLE, std::process::id().to_string()),
        ("CALAMUS_FENCE", lock.fence().to_string()),
        ("CALAMUS_LOCK_TREE", args.tree.clone()),
        ("CALAMUS_LOCK_KEY", String::from_utf8_lossy(lock.key()).into_owned()),
        ("CALAMUS_LEASE", lease.id().to_string()),
    ]);
    if has_group {
        command.process_group(0);
    }
    // The tie is to the thread that starts the child. This is the main thread.
    let mut child = command.spawn().map_err(cannot_run)?;
    let pid = child.id().and_then(|id| Pid::from_raw(id as i32)).expect("a running process has an id");
    // This fails only if the processes have ended, or have become another user's.
    let send = |signal| if has_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) }.is_ok();
    let (mut lost, mut is_ending) = (pin!(lock.lost()), false);
    let late = || "its lease could not be renewed in time".to_owned();
    let why = loop {
        tokio::select! {
            biased;
            status = child.wait() => {
                if !is_ending {
                    return status.map_err(cannot_run);
                }
                break late();
            }
            failure = &mut lost => break failure.to_string(),
            () = lease.ends_within(lease.ttl() / if is_ending { 10 } else { 4 }) => {
                if std::mem::replace(&mut is_ending, true) {
                    break late();
                }
                send(Signal::TERM);
            }
            signal = signals.next() => {
                // A terminal sends these to the whole group.
                if has_group || ![Signal::INT, Signal::QUIT].contains(&signal) {
                    send(signal);
                }
            }
        }
    };
    if has_group {
        send(Signal::KILL);
    }
    let _ = child.kill().await;
    let what = format!("the lock {:?} was lost, and the command was ended", args.name);
    let next = "check what the command has done, and `calamus cluster status`; a longer --ttl outlasts longer outages";
    Err(Failure::new(what, why, next).with_exit(Exit::Unknown))
}

/// Becomes the command. The exit codes for one that cannot be run are those of a shell.
pub(crate) fn run_child(args: &LockChildArgs) -> ! {
    parent::tie();
    let (program, arguments) = args.command.split_first().expect("required by clap");
    let error = std::process::Command::new(program).args(arguments).env_remove(parent::VARIABLE).exec();
    let failure = Failure::new(format!("cannot run {}", program.display()), &error, "check its path and permissions");
    output::complain(&failure.to_string());
    exit_with(if error.kind() == ErrorKind::NotFound { 127 } else { 126 })
}
