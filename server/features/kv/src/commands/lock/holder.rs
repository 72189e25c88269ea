//! The holder, while the command runs: it answers the keeper, passes signals on, and watches the
//! lock.

use std::pin::pin;
use std::time::Duration;

use calamus_client::Lock;
use calamus_commands::credentials::{DATABASE_VARIABLE, chosen_database};
use calamus_host::failure::Failure;
use calamus_host::process::output;
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use tokio::process::Child;
use tokio::time::{Instant, sleep};

use super::keeper::{self, KILL_SHARE};
use super::link::{Link, Listener, Order, Report};
use super::{Forwarded, LockArgs, cannot_run, family, has_own_group, lock_child};

/// How long killed processes may take to end. One that has become another user's never does.
const KILL_PATIENCE: Duration = Duration::from_secs(10);
const KILL_PAUSE: Duration = Duration::from_millis(5);

const LATE: &str = "its lease could not be renewed in time";
const NO_KEEPER: &str = "the process that keeps watch over the command has ended";

/// How the command has ended.
pub(super) enum Ending {
    /// By itself, with this exit code. None of its processes is left.
    Exited(i32),
    /// With the lock. None of its processes is left.
    Lost { why: String },
    /// The lock was lost, and these processes still run.
    Survivors { why: String, ids: Vec<i32> },
}

/// Runs the command to its end, or ends it.
pub(super) async fn supervise(
    args: &LockArgs,
    lock: &Lock,
    signals: &mut Forwarded,
) -> Result<Ending, Failure> {
    // A shell that has become this process may have left children, which are not the command's.
    let strangers: Vec<Pid> = family::descendants(&[])
        .unwrap_or_default()
        .iter()
        .map(|process| process.id)
        .collect();
    family::adopt_orphans();
    let link_id = rand::random();
    let listener = Listener::bind(link_id).map_err(cannot_run)?;
    let mut keeper = start_keeper(args, lock, link_id).map_err(cannot_run)?;
    let keeper_id = keeper.id();
    let ended = tokio::select! {
        link = listener.accept(keeper_id) => {
            let link = link.map_err(cannot_run)?;
            serve(args, lock, link, signals).await
        }
        _ = keeper.wait() => Err(NO_KEEPER.to_owned()),
    };
    let why = match ended {
        Ok(code) => {
            let _ = keeper.wait().await;
            return Ok(Ending::Exited(code));
        }
        Err(why) => why,
    };
    let ids = kill_all(&mut keeper, &strangers).await;
    Ok(if ids.is_empty() {
        Ending::Lost { why }
    } else {
        Ending::Survivors { why, ids }
    })
}

fn start_keeper(args: &LockArgs, lock: &Lock, link_id: u64) -> std::io::Result<Child> {
    let kill_after = Duration::from_secs_f64(args.kill_after);
    let mut command = lock_child(keeper::NAME)?;
    command
        .arg(format!("--link={link_id}"))
        .arg(format!("--ttl-ms={}", lock.lease().ttl().as_millis()))
        .arg(format!("--kill-after-ms={}", kill_after.as_millis()))
        .arg("--")
        .args(&args.command)
        .env("CALAMUS_FENCE", lock.fence().to_string())
        .env("CALAMUS_LOCK_TREE", &args.tree)
        .env("CALAMUS_LOCK_KEY", &*String::from_utf8_lossy(lock.key()))
        .env("CALAMUS_LEASE", lock.lease().id().to_string());
    // The lease and the fence mean nothing in another database.
    match chosen_database() {
        Some(name) => command.env(DATABASE_VARIABLE, name),
        None => command.env_remove(DATABASE_VARIABLE),
    };
    tokio::process::Command::from(command).spawn()
}

/// Returns the command's exit code once all its processes are gone, or else why they must be
/// killed.
async fn serve(
    args: &LockArgs,
    lock: &Lock,
    mut link: Link,
    signals: &mut Forwarded,
) -> Result<i32, String> {
    let lease = lock.lease();
    let mut lost = pin!(lock.lost());
    loop {
        tokio::select! {
            biased;
            report = link.receive() => match report {
                Some(Report::Question) => link.send(&Order::TimeLeft(lease.remaining())),
                Some(Report::LeftBehind(ids)) => output::complain(&format!(
                    "calamus: the command has ended, but not its processes {ids:?}; the lock is \
                     held until they are gone; they get TERM, and KILL after {} s (--kill-after)",
                    args.kill_after
                )),
                Some(Report::Exited(code)) => return Ok(code),
                Some(Report::Late) => return Err(LATE.to_owned()),
                None => return Err(NO_KEEPER.to_owned()),
            },
            failure = &mut lost => return Err(failure.to_string()),
            () = lease.ends_within(lease.ttl() / KILL_SHARE) => return Err(LATE.to_owned()),
            signal = signals.next() => {
                // A terminal sends these to the whole group.
                if has_own_group() || ![Signal::INT, Signal::QUIT].contains(&signal) {
                    link.send(&Order::Signal(signal.as_raw()));
                }
            }
        }
    }
}

/// Kills the keeper and all processes of the command. Returns those that have not ended in time.
///
/// Where the system lists no processes, the keeper ends them, because its link is closed.
async fn kill_all(keeper: &mut Child, strangers: &[Pid]) -> Vec<i32> {
    let began = Instant::now();
    loop {
        let keeper_id = keeper.id().map(u32::cast_signed);
        let is_keeper_gone = !matches!(keeper.try_wait(), Ok(None));
        let left = family::descendants(strangers).unwrap_or_default();
        if left.is_empty() && is_keeper_gone {
            return Vec::new();
        }
        if began.elapsed() > KILL_PATIENCE {
            return if left.is_empty() {
                keeper_id.into_iter().collect()
            } else {
                family::ids(&left)
            };
        }
        for process in left {
            process.signal(Signal::KILL);
            if is_keeper_gone {
                let _ = waitpid(Some(process.id), WaitOptions::NOHANG);
            }
        }
        sleep(KILL_PAUSE).await;
    }
}
