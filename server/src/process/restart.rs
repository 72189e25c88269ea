//! A node whose consensus has stopped starts again by itself, as soon as it can work.
//!
//! A consensus stops for good where storage fails: what a failed write left is only known after a recovery. So the process
//! replaces itself by a new one of the same program, which keeps its process id: to a supervisor, or to `calamus dev`, nothing
//! has ended. For the directory it is as if the process was killed and started again, which may happen at any time.
//!
//! | when | what happens |
//! | --- | --- |
//! | the consensus has stopped | a try every few seconds: the database is there, files can be opened, written and synced |
//! | that works | the process starts again: after a pause, which doubles with each time in a row, up to a minute |
//! | it stopped on damage that was not repaired | the new process first asks the others to fill it anew: see `startup::refill` |
//! | such a start fails | the same again, after such a pause; the tenth time in a row the process ends with its error, exit code 1 |
//! | the node then works for ten minutes | the next time is a first one |

use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use calamus_engine::Engine;
use calamus_engine::env::{Disk, OpenMode};
use calamus_engine::error::StorageError;
use rustix::io::Errno;
use tracing::{info, warn};

use crate::config::NodeConfig;
use crate::failure::Failure;
use crate::process::output;

/// How many times in a row this process has started again by itself, and how many of the last of these starts failed.
const VARIABLE: &str = "CALAMUS_STARTED_AGAIN";
/// The damage that stopped the consensus before this start.
const DAMAGE_VARIABLE: &str = "CALAMUS_STOPPED_BY_DAMAGE";
/// The file that is written to see whether the disk works.
const TRY_FILE: &str = "try.new";
/// Its length. More than the disk can have left by chance, and no more than a start writes.
const TRY_BYTES: usize = 64 << 10;
/// As many files as a new segment of the journal and a few connections need.
const TRY_FILES: usize = 16;
/// Between two tries, at most.
const TRY_PAUSE: Duration = Duration::from_secs(4);
/// The pause before the first start, and the longest.
const PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// So many starts in a row that failed are enough.
const MOST_FAILED: u32 = 10;
/// A node that has worked for so long does not stop because of what stopped it before.
const CALM: Duration = Duration::from_secs(600);

/// What this process knows of its earlier starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Before {
    /// How many times in a row it has started again by itself.
    times: u32,
    /// How many starts before this one failed, in a row.
    failed: u32,
}

impl Before {
    fn of_this_process() -> Before {
        std::env::var(VARIABLE).ok().and_then(|text| Before::parse(&text)).unwrap_or_default()
    }

    fn parse(text: &str) -> Option<Before> {
        let (times, failed) = text.split_once(' ')?;
        Some(Before { times: times.parse().ok()?, failed: failed.parse().ok()? })
    }
}

/// Whether this process has started again by itself, and was not started by anyone else.
#[must_use]
pub fn is_so() -> bool {
    Before::of_this_process().times > 0
}

/// The damage that a start would only meet again, if that is `why` the consensus stopped.
#[must_use]
pub fn lasting_damage(engine: &Engine, why: &str, began: Instant) -> Option<String> {
    if names_damage(why) {
        return Some(why.to_owned());
    }
    // The second stop in a row with open damage: the disk may be refusing the write that would repair it.
    let damage = engine.damaged().into_iter().next().filter(|_| is_so() && began.elapsed() <= CALM)?;
    Some(format!("{} is damaged: {}", damage.part, damage.what))
}

/// The consensus hands errors on as text only.
fn names_damage(why: &str) -> bool {
    why.contains(" is damaged")
}

/// What [`lasting_damage`] found before this process started again.
#[must_use]
pub fn damage_before() -> Option<String> {
    std::env::var(DAMAGE_VARIABLE).ok().filter(|damage| is_so() && !damage.is_empty())
}

/// Gives this process the name of its program, which one that was started through `/proc` lacks. On the main thread.
pub fn keep_name() {
    let _ = std::fs::write("/proc/self/comm", "calamus");
}

/// What a node is told that starts again by itself: nothing that was meant for one start. Its directory remembers where it
/// listens, which port 0 would change.
#[must_use]
pub fn of_this_node(config: &NodeConfig) -> NodeConfig {
    NodeConfig {
        name: None,
        listen: None,
        advertise: None,
        bootstrap: false,
        join_as: None,
        // The flag is for one start, the variable for all.
        directory_was_moved: config.directory_was_moved && std::env::var_os("CALAMUS_DIRECTORY_WAS_MOVED").is_some(),
        ..config.clone()
    }
}

fn pause(times: u32) -> Duration {
    PAUSE.saturating_mul(1 << times.min(16)).min(LONGEST_PAUSE)
}

/// Starts this process again as soon as the directory of the node can be worked with. `began` is when this process was started.
/// `damage` is handed on to the new one. Returns only when that cannot be done.
pub async fn when_possible(disk: &Arc<dyn Disk>, directory: &Path, began: Instant, damage: Option<&str>) -> Failure {
    let times = if began.elapsed() > CALM { 0 } else { Before::of_this_process().times };
    let mut next = pause(times);
    let mut said = String::new();
    loop {
        tokio::time::sleep(next).await;
        let (disk, directory) = (Arc::clone(disk), directory.to_path_buf());
        // A disk that hangs is waited for.
        let tried = tokio::task::spawn_blocking(move || try_directory(&*disk, &directory)).await;
        match tried {
            Ok(Ok(())) => return start(Before { times: times + 1, failed: 0 }, damage),
            Ok(Err(error)) => {
                let why = error.to_string();
                if why != said {
                    warn!(why, "this node cannot start again yet; it tries every few seconds");
                    said = why;
                }
            }
            Err(error) => warn!(%error, "this node could not try its disk"),
        }
        next = (next * 2).clamp(PAUSE, TRY_PAUSE);
    }
}

/// The pause before a start that failed is tried again, if it was this process that wanted it and there is hope.
#[must_use]
pub fn pause_after_failure() -> Option<Duration> {
    let before = Before::of_this_process();
    (before.times > 0 && before.failed + 1 < MOST_FAILED).then(|| pause(before.times))
}

/// Starts once more after a start that failed. Returns only when that cannot be done.
#[must_use]
pub fn once_more() -> Failure {
    let before = Before::of_this_process();
    start(Before { times: before.times + 1, failed: before.failed + 1 }, None)
}

/// Looks for the database, opens files, and writes and syncs one. What only this process is short of is no error: a start is
/// the cure.
fn try_directory(disk: &dyn Disk, directory: &Path) -> Result<(), StorageError> {
    if std::fs::File::open("/dev/null").is_err_and(|error| error.raw_os_error() == Some(Errno::MFILE.raw_os_error())) {
        return Ok(());
    }
    if !Engine::exists(disk, directory)? {
        let lost = io::Error::new(
            ErrorKind::NotFound,
            "the database is not there; if it has a disk of its own, is that mounted?",
        );
        return Err(StorageError::io(directory, 0, "look into", &lost));
    }
    let file = directory.join(TRY_FILE);
    if disk.exists(&file)? {
        disk.remove_file(&file)?;
    }
    let tried = (|| {
        let first = disk.open(&file, OpenMode::CreateNew)?;
        let _more = (0..TRY_FILES).map(|_| disk.open(&file, OpenMode::Read)).collect::<Result<Vec<_>, _>>()?;
        first.write_at(&[IoSlice::new(&[1; TRY_BYTES])], 0)?;
        first.sync_data()?;
        disk.sync_dir(directory)
    })();
    let removed = disk.remove_file(&file);
    tried.and(removed)
}

/// Replaces this process by a new one of the same program and with the same arguments. Returns only when that fails.
fn start(before: Before, damage: Option<&str>) -> Failure {
    info!(times = before.times, "this node starts again by itself");
    output::finish();
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program());
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    command.env(DAMAGE_VARIABLE, damage.unwrap_or_default());
    let error = command.args(arguments).env(VARIABLE, format!("{} {}", before.times, before.failed)).exec();
    Failure::new("this node could not start again by itself", error, "start it again")
}

/// The program of this process, also where its file was replaced or removed since: the version changes when an operator wants it to.
fn program() -> PathBuf {
    const THIS: &str = "/proc/self/exe";
    match std::env::current_exe() {
        // The name of a process comes from here, so the real path is better where it still is that file.
        Ok(path) if path.exists() => path,
        Ok(_) | Err(_) => PathBuf::from(THIS),
    }
}

#[cfg(test)]
mod tests {
    use calamus_engine::env::{Fault, SimDisk, Trouble};

    use super::*;

    #[test]
    fn a_directory_is_tried_without_a_trace_and_a_failure_is_seen() {
        let disk = SimDisk::new(1);
        let directory = Path::new("/node");
        disk.create_dir_all(directory).unwrap();
        assert!(try_directory(&disk, directory).unwrap_err().to_string().contains("mounted"));
        disk.open(&directory.join("node.meta"), OpenMode::CreateNew).unwrap();
        for fault in [Fault::FailWrite, Fault::FailSync] {
            disk.plan(Trouble::new(fault).of(TRY_FILE).times(1));
            assert!(try_directory(&disk, directory).is_err(), "{fault:?}");
            try_directory(&disk, directory).unwrap();
            assert_eq!(disk.list_dir(directory).unwrap(), ["node.meta"]);
        }
    }

    #[test]
    fn what_is_known_of_earlier_starts_is_handed_on() {
        assert_eq!(Before::parse("12 3"), Some(Before { times: 12, failed: 3 }));
        assert_eq!(Before::parse("yes"), None);
    }

    #[test]
    fn the_errors_of_damage_are_recognised_by_their_text() {
        use calamus_engine::{ApplyError, LogId, PageNumber};
        let (page, log_id) = (PageNumber(3), LogId::new(1, 2));
        let errors: [ApplyError; 4] = [
            StorageError::corrupted("data", 0, "").into(),
            StorageError::DamagedPage { file: "data".into(), offset: 0, page, what: String::new() }.into(),
            StorageError::DamagedFrame { file: "1.seg".into(), offset: 0, log_id, what: String::new() }.into(),
            ApplyError::PageDiffers { log_id, page, expected: 1, found: 2 },
        ];
        assert!(errors.iter().all(|error| names_damage(&error.to_string())));
        assert!(!names_damage(&StorageError::io("data", 0, "sync", &Errno::IO.into()).to_string()));
    }

    #[test]
    fn pauses_double_up_to_a_minute() {
        assert_eq!(pause(0), PAUSE);
        assert_eq!(pause(1), PAUSE * 2);
        assert_eq!(pause(1000), LONGEST_PAUSE);
    }
}
