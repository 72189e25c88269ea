//! `calamus lock NAME -- COMMAND`: runs a command while holding a lock.
//!
//! ```text
//! holder: `calamus lock`       renews the lease
//!   keeper                     knows until when the lease lives at least, and adopts orphans
//!     the command              starts as `calamus lock-child`, which ties it to the keeper
//!       its children           in any group or session
//! ```
//!
//! # Why no process outlives the lock
//!
//! Linux hands an orphan to its nearest ancestor that adopts orphans. The keeper and the holder
//! both do. So a process can leave its group and its session, but it stays their descendant.
//!
//! | event | who ends the processes |
//! | --- | --- |
//! | the command ends, and leaves some | the keeper; the holder releases the lock only when the keeper has no child left |
//! | renewals fail, or the holder is stopped | the keeper, before the lease can end; it needs no message for that |
//! | the holder is killed | the keeper, when their socket closes; it is in a group of its own, with another name |
//! | the keeper is killed, or the lock is taken away | the holder |
//! | the keeper is stopped | the holder, which keeps the lock until then |
//!
//! If both are killed at once, Linux kills the command, but not its children.
//!
//! | file | role |
//! | --- | --- |
//! | `elect` | `calamus elect`: the same, with a value that others can read |
//! | `queue` | waiting for the lock, and saying who holds it |
//! | `holder` | the holder, while the command runs |
//! | `keeper` | the keeper |
//! | `link` | the messages between the two |
//! | `family` | finding and ending descendants |

pub(crate) mod elect;
mod family;
mod holder;
mod keeper;
mod link;
mod queue;

use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::task::Poll;

use calamus_commands::args::seconds;
use calamus_commands::common::block_on;
use calamus_host::failure::{Exit, Failure};
use calamus_host::process::{output, parent, signals};
use clap::Args;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use self::holder::Ending;
use self::keeper::KeeperArgs;
use super::DataArgs;

/// Options of `lock`.
#[derive(Clone, Debug, Args)]
#[command(
    after_help = "The command gets CALAMUS_FENCE (the fencing number), CALAMUS_LOCK_TREE, \
                  CALAMUS_LOCK_KEY and CALAMUS_LEASE. The exit code is the command's; 4 if --wait \
                  ran out; 3 if the lock was lost and the command was ended. No process that the \
                  command starts outlives the lock."
)]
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
    /// Give up if the lock is not free within this time; 0 to try once. By default there is no
    /// limit.
    #[arg(long, value_parser = seconds_or_zero, value_name = "SECONDS")]
    wait: Option<f64>,
    /// Processes that the command leaves behind get TERM, and KILL after this time. The lock is
    /// held until they are gone.
    #[arg(long, default_value_t = 10.0, value_parser = seconds_or_zero, value_name = "SECONDS")]
    kill_after: f64,
    #[command(flatten)]
    data: DataArgs,
}

/// Options of `lock-child`.
#[derive(Clone, Debug, Args)]
pub struct LockChildArgs {
    /// With these options it is the keeper.
    #[command(flatten)]
    keeper: Option<KeeperArgs>,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

fn seconds_or_zero(text: &str) -> Result<f64, String> {
    if text.parse() == Ok(0.0) {
        Ok(0.0)
    } else {
        seconds(text).map_err(|what| format!("0, or {what}"))
    }
}

/// The signals that are passed on to the command.
struct Forwarded(Vec<(Signal, unix::Signal)>);

impl Forwarded {
    fn new() -> Result<Forwarded, Failure> {
        let take = |number: Signal| {
            signals::take(SignalKind::from_raw(number.as_raw())).map(|taken| (number, taken))
        };
        let numbers = [
            Signal::TERM,
            Signal::INT,
            Signal::QUIT,
            Signal::HUP,
            Signal::USR1,
            Signal::USR2,
        ];
        numbers
            .into_iter()
            .map(take)
            .collect::<Result<_, _>>()
            .map(Forwarded)
    }

    async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            for (number, taken) in &mut self.0 {
                if taken.poll_recv(cx).is_ready() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

pub(crate) async fn run(args: LockArgs) -> Result<Exit, Failure> {
    hold(args, None).await
}

/// Takes the lock, runs the command, and releases the lock. In an election, `value` is published
/// meanwhile.
async fn hold(args: LockArgs, value: Option<&[u8]>) -> Result<Exit, Failure> {
    let client = args.data.connect().await?;
    let mut signals = Forwarded::new()?;
    let lock = queue::take(&args, value, &client, &mut signals).await?;
    let ending = holder::supervise(&args, &lock, &mut signals).await;

    let lost = format!("the lock {:?} was lost", args.name);
    if let Ok(Ending::Survivors { why, ids }) = &ending {
        // Dropping the lock would release it. This way it lasts for the rest of its time to live.
        std::mem::forget(lock);
        let what = format!("{lost}, and the processes {ids:?} could not be ended");
        let next = "end them as their owner, because they may run beside the next holder";
        return Err(Failure::new(what, why, next).with_exit(Exit::Unknown));
    }
    // After the time to live, the lock is free anyway.
    let left = lock.lease().remaining();
    let released = tokio::time::timeout(left, lock.release()).await;
    let is_released = matches!(released, Ok(Ok(())));
    match ending? {
        Ending::Exited(code) => {
            if !is_released {
                output::complain(
                    "calamus: the lock could not be released; it ends after its time to live",
                );
            }
            exit_with(code)
        }
        Ending::Lost { why } | Ending::Survivors { why, .. } => {
            let next = "check what the command has done, and `calamus cluster status`; a longer \
                        --ttl outlasts longer outages";
            Err(
                Failure::new(format!("{lost}, and the command was ended"), why, next)
                    .with_exit(Exit::Unknown),
            )
        }
    }
}

/// Exits with a code that is not an [`Exit`].
fn exit_with(code: i32) -> ! {
    output::finish();
    std::process::exit(code)
}

/// The exit code that a shell reports for a process that this signal has ended.
fn code_of_signal(signal: i32) -> i32 {
    128 + signal
}

/// Whether the command gets a process group of its own. With a terminal as stdin it stays in the
/// holder's group, or it could not read.
fn has_own_group() -> bool {
    !io::stdin().is_terminal()
}

/// Prepares `calamus lock-child`, under the name `name`.
fn lock_child(name: &str) -> io::Result<Command> {
    // This path still works if an upgrade has replaced the program during the wait for the lock.
    let running = PathBuf::from("/proc/self/exe");
    let program = if running.exists() {
        running
    } else {
        std::env::current_exe()?
    };
    let mut command = Command::new(program);
    command.arg0(name).arg("lock-child");
    Ok(command)
}

fn cannot_run(error: io::Error) -> Failure {
    Failure::resource_limit("cannot run the command", error)
}

/// Becomes the keeper, or the command. The exit codes for a command that cannot be run are those of
/// a shell.
pub(crate) fn run_child(args: &LockChildArgs) -> ! {
    if let Some(keeper) = &args.keeper {
        if let Err(failure) = block_on(keeper::run(keeper, &args.command)) {
            output::complain(&failure.to_string());
            exit_with(126);
        }
        exit_with(0);
    }
    parent::tie();
    let (program, arguments) = args.command.split_first().expect("required by clap");
    let error = Command::new(program)
        .args(arguments)
        .env_remove(parent::VARIABLE)
        .exec();
    let failure = Failure::new(
        format!("cannot run {}", program.display()),
        &error,
        "check its path and permissions",
    );
    output::complain(&failure.to_string());
    let code = if error.kind() == ErrorKind::NotFound {
        127
    } else {
        126
    };
    exit_with(code)
}
