//! Waiting for the lock, and saying who holds it.

use std::cell::RefCell;
use std::io::IsTerminal;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use calamus_client::{Client, Contender, Leadership, Lock, Tree};
use calamus_host::failure::{Exit, Failure};
use calamus_host::process::output;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use super::{Forwarded, LockArgs, code_of_signal, exit_with};
use crate::commands::next_step;

/// How the description of each `calamus lock` begins.
const SIGNATURE: &str = "process ";
/// The most characters of another contender's description that are shown.
const SHOWN_CHARS: usize = 300;
/// How long a contender that has given up tries to learn the newest holder.
const LAST_LOOK: Duration = Duration::from_secs(2);
/// How long a contender waits before it says so, and between its looks at the holder. A short wait
/// leaves nothing in a log, and causes no mail from cron.
const QUIET_IN_LOG: Duration = Duration::from_secs(8);
const QUIET_IN_TERMINAL: Duration = Duration::from_secs(1);
const POLL_PAUSE: Duration = Duration::from_millis(50);

/// Waits for the lock, and publishes `value` with it in an election. Exits if a signal arrives
/// meanwhile.
pub(super) async fn take(
    args: &LockArgs,
    value: Option<&[u8]>,
    client: &Client,
    signals: &mut Forwarded,
) -> Result<Lock, Failure> {
    let tree = client.tree(&args.tree);
    let not_run = format!(
        "the lock {:?} was not taken, and the command did not run",
        args.name
    );
    let mut give_up = pin!(give_up(args, signals));
    let mut interrupted = None;

    let ahead = RefCell::new(Vec::new());
    let on_wait = |now_ahead: &[Contender]| *ahead.borrow_mut() = now_ahead.to_vec();
    let ttl = Duration::from_secs_f64(args.ttl);
    let description = describe_self(args);
    let patience = async { interrupted = give_up.as_mut().await };
    let acquire = async {
        let Some(value) = value else {
            return tree
                .lock_as(&args.name, ttl, &description, on_wait, patience)
                .await;
        };
        let leadership = tree
            .election(&args.name)
            .campaign_as(value, ttl, &description, on_wait, patience)
            .await?;
        Ok(leadership.map(Leadership::into_lock))
    };
    let taken = tokio::select! {
        taken = acquire => taken,
        never = report_holders(&tree, &args.name, &ahead) => match never {},
    };
    let mut ahead = ahead.into_inner();
    let taken = taken.map_err(|error| {
        Failure::new(
            &not_run,
            error.failure(),
            next_step(&error.failure().reason),
        )
    })?;

    if let Some(lock) = taken {
        tokio::select! {
            biased;
            () = outwait(client, ahead.last(), ttl) => return Ok(lock),
            signal = give_up => interrupted = signal,
        }
        // If this fails, the lease expires.
        let _ = timeout(lock.lease().remaining(), lock.release()).await;
    } else if let Ok(Ok(newest)) = timeout(LAST_LOOK, tree.contenders(&args.name)).await
        && !newest.is_empty()
    {
        ahead = newest;
    }
    let why = who_holds(&ahead);
    if let Some(signal) = interrupted {
        output::complain(&format!("calamus: {not_run}: {why}"));
        exit_with(code_of_signal(signal.as_raw()));
    }
    let next = format!(
        "wait longer with --wait, or end the holder; `calamus scan {} --prefix {}/` lists the \
         queue",
        args.tree, args.name
    );
    Err(Failure::new(not_run, why, next).with_exit(Exit::No))
}

/// Names each holder that keeps this contender waiting. `ahead` is the queue before it, as last
/// seen.
async fn report_holders(tree: &Tree, name: &str, ahead: &RefCell<Vec<Contender>>) -> ! {
    let pause = if std::io::stderr().is_terminal() {
        QUIET_IN_TERMINAL
    } else {
        QUIET_IN_LOG
    };
    let mut reported = None;
    loop {
        sleep(pause).await;
        let Some(last_fence) = ahead.borrow().last().map(|previous| previous.fence) else {
            continue;
        };
        // The contender itself wakes only when the one before it leaves.
        let Ok(mut queue) = tree.contenders(name).await else {
            continue;
        };
        queue.retain(|contender| contender.fence <= last_fence);
        let holder = queue.first().map(|holder| holder.fence);
        if holder.is_some() && holder != reported {
            output::complain(&format!(
                "calamus: waiting for the lock {name:?}: {}",
                who_holds(&queue)
            ));
            reported = holder;
        }
    }
}

/// Completes with a signal, or without one when `--wait` has run out.
async fn give_up(args: &LockArgs, signals: &mut Forwarded) -> Option<Signal> {
    let wait = args.wait.map(Duration::from_secs_f64);
    tokio::select! {
        signal = signals.next() => Some(signal),
        () = sleep(wait.unwrap_or_default()), if wait.is_some() => None,
    }
}

/// Waits until the previous holder has ended its command.
///
/// If its key was deleted, it may not know that yet. It revokes its lease when all its processes
/// are gone, and ends them before the lease can expire. Other programs may keep their leases, so
/// only a `calamus lock` is waited for.
async fn outwait(client: &Client, previous: Option<&Contender>, own_ttl: Duration) {
    let Some(previous) = previous.filter(|previous| previous.description.starts_with(SIGNATURE))
    else {
        return;
    };
    let began = Instant::now();
    let mut limit = own_ttl;
    while began.elapsed() < limit {
        match client.describe_lease(previous.lease_id).await {
            Ok(None) => return,
            Ok(Some(lease)) => limit = lease.ttl,
            // Another user's lease is refused for as long as it exists.
            Err(_) => {}
        }
        sleep(POLL_PAUSE).await;
    }
}

/// What other contenders are told. It omits the command's arguments, which may hold secrets.
fn describe_self(args: &LockArgs) -> String {
    let host =
        std::fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| std::env::var("HOSTNAME"));
    let host = host.unwrap_or_else(|_| "an unknown host".to_owned());
    let program = Path::new(&args.command[0]).file_name().unwrap_or_default();
    let started = humantime::format_rfc3339_seconds(SystemTime::now().max(SystemTime::UNIX_EPOCH));
    format!(
        "{SIGNATURE}{} on {}, for {}, started {started}",
        std::process::id(),
        host.trim(),
        program.display()
    )
}

/// `contenders` begins with the holder.
fn who_holds(contenders: &[Contender]) -> String {
    let Some((holder, waiting)) = contenders.split_first() else {
        return "its queue could not be read".to_owned();
    };
    let description: String = holder
        .description
        .chars()
        .filter(|char| !char.is_control())
        .take(SHOWN_CHARS)
        .collect();
    let who = if description.is_empty() {
        "a client"
    } else {
        &description
    };
    let mut text = format!(
        "it is held by {who} (lease {}, fence {})",
        holder.lease_id, holder.fence
    );
    if !waiting.is_empty() {
        text += &format!(", with {} more in its queue", waiting.len());
    }
    text
}
