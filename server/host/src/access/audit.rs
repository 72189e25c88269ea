//! The audit log: one JSON line for each sign-in, refusal and administrative call, and for writes
//! if wanted.
//!
//! A thread writes the file, so that a slow disk delays no call. If it cannot keep up or cannot
//! write, lines are lost, and a later line counts them. Refusals and sign-ins need no right, so
//! they have rate limits: a flood of them must not rotate other lines away.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde::Serialize;

use crate::config::security::SecurityConfig;
use crate::failure::Failure;

const QUEUED_LINES: usize = 16_384;
const OLD_FILES: u32 = 9;
/// For successful sign-ins, and for failed ones together with refusals.
const LINES_PER_SECOND: u32 = 200;
/// A longer name is cut.
const WHO_BYTES: usize = 256;
/// A longer description is cut.
const WHAT_BYTES: usize = 2048;
/// How long a stopping node waits for the file.
const FLUSH_LIMIT: Duration = Duration::from_secs(2);

/// One event. The names of the fields are the JSON format.
#[derive(Serialize)]
pub struct Event<'a> {
    /// Empty if the caller gave no name.
    pub who: &'a str,
    /// "certificate", "token", "password", "node" or "nothing".
    pub by: &'a str,
    pub from: SocketAddr,
    pub call: &'a str,
    pub what: &'a str,
    /// "ok", "refused", "failed" or "unknown".
    pub outcome: &'a str,
    pub reason: &'a str,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    /// Absent for `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<&'a str>,
    #[serde(flatten)]
    event: Event<'a>,
    /// The lines that are missing before this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    lost_before: Option<u64>,
}

#[derive(Clone, Default)]
enum Sink {
    #[default]
    Off,
    Log,
    File(SyncSender<Job>),
}

enum Job {
    /// A line, and the number of lost lines that it reports.
    Line(String, u64),
    Flush(SyncSender<()>),
}

/// The start of the current second, and its lines.
type Second = Option<(Instant, u32)>;

#[derive(Clone, Default)]
pub struct Audit {
    database: Option<String>,
    sink: Sink,
    pub(super) has_writes: bool,
    lost: Arc<AtomicU64>,
    /// For failures and for successes.
    limited: Arc<Mutex<[Second; 2]>>,
}

impl Audit {
    pub fn open(config: &SecurityConfig, has_tls: bool) -> Result<Audit, Failure> {
        let lost = Arc::<AtomicU64>::default();
        let sink = match config.audit.as_deref() {
            None if has_tls || config.audit_writes => Sink::Log,
            Some(word) if word == Path::new("log") => Sink::Log,
            Some(path) if path != Path::new("off") => {
                let max_bytes = u64::from(config.audit_mib) << 20;
                Sink::File(start_writer(path, max_bytes, lost.clone())?)
            }
            _ => Sink::Off,
        };
        let has_writes = config.audit_writes && !matches!(sink, Sink::Off);
        Ok(Audit {
            database: None,
            sink,
            has_writes,
            lost,
            limited: Arc::default(),
        })
    }

    /// The same log with the same rate limits, for lines that name a database.
    pub fn for_database(&self, name: &str) -> Audit {
        Audit {
            database: Some(name.to_owned()),
            ..self.clone()
        }
    }

    pub fn is_on(&self) -> bool {
        !matches!(self.sink, Sink::Off)
    }

    pub fn record(&self, mut event: Event<'_>) {
        if !self.is_on() {
            return;
        }
        let needs_no_right =
            event.outcome == "refused" || ["connect", "Auth.SignIn"].contains(&event.call);
        if needs_no_right && !self.is_within_rate(event.outcome == "ok") {
            self.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }

        event.who = &event.who[..event.who.floor_char_boundary(WHO_BYTES)];
        event.what = &event.what[..event.what.floor_char_boundary(WHAT_BYTES)];
        let lost = self.lost.swap(0, Ordering::Relaxed);
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let line = Line {
            time,
            database: self.database.as_deref(),
            event,
            lost_before: (lost > 0).then_some(lost),
        };
        let line = serde_json::to_string(&line).expect("strings and numbers are always JSON");
        match &self.sink {
            Sink::File(jobs) => {
                if jobs.try_send(Job::Line(line + "\n", lost)).is_err() {
                    self.lost.fetch_add(lost + 1, Ordering::Relaxed);
                }
            }
            Sink::Log => tracing::info!(target: "audit", "{line}"),
            Sink::Off => {}
        }
    }

    fn is_within_rate(&self, succeeded: bool) -> bool {
        let second = &mut self.limited.lock()[usize::from(succeeded)];
        second.take_if(|(began, _)| began.elapsed() >= Duration::from_secs(1));
        let (_, count) = second.get_or_insert_with(|| (Instant::now(), 0));
        *count = count.saturating_add(1);
        *count <= LINES_PER_SECOND
    }

    /// Waits a limited time until all lines are in the file.
    pub fn flush(&self) {
        let Sink::File(jobs) = &self.sink else {
            return;
        };
        let (done, flushed) = mpsc::sync_channel(1);
        if jobs.try_send(Job::Flush(done)).is_ok() {
            let _ = flushed.recv_timeout(FLUSH_LIMIT);
        }
    }
}

/// Opens the file, and starts the thread that writes it.
fn start_writer(
    path: &Path,
    max_bytes: u64,
    lost: Arc<AtomicU64>,
) -> Result<SyncSender<Job>, Failure> {
    let file = Rotating::open(path, max_bytes).map_err(|error| {
        let what = format!("cannot open the audit file {}", path.display());
        let next = "create its directory, or pass another file or `log` to --audit";
        Failure::new(what, error, next)
    })?;

    let (sender, jobs) = mpsc::sync_channel(QUEUED_LINES);
    std::thread::Builder::new()
        .name("audit".into())
        .spawn(move || file.run(&jobs, &lost))
        .map_err(|error| Failure::resource_limit("cannot start a thread", error))?;
    Ok(sender)
}

/// A file that moves to `FILE.1` when it is full.
struct Rotating {
    path: PathBuf,
    file: File,
    max_bytes: u64,
}

impl Rotating {
    fn open(path: &Path, max_bytes: u64) -> io::Result<Rotating> {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        Ok(Rotating {
            path: path.to_owned(),
            file,
            max_bytes,
        })
    }

    fn run(mut self, jobs: &Receiver<Job>, lost: &AtomicU64) {
        let mut is_failing = false;
        for job in jobs {
            match job {
                Job::Flush(done) => {
                    let _ = self.file.sync_data();
                    let _ = done.send(());
                }
                Job::Line(line, reported) => match self.append(line.as_bytes()) {
                    Ok(()) => is_failing = false,
                    Err(error) => {
                        lost.fetch_add(reported + 1, Ordering::Relaxed);
                        if !is_failing {
                            let file = self.path.display();
                            tracing::error!(%file, %error, "audit lines are being lost");
                        }
                        is_failing = true;
                    }
                },
            }
        }
    }

    fn append(&mut self, line: &[u8]) -> io::Result<()> {
        // Another program, such as logrotate, may have moved, removed or replaced the file.
        let found = fs::metadata(&self.path).ok();
        let open = self.file.metadata()?;
        let is_open = |found: &Metadata| (found.dev(), found.ino()) == (open.dev(), open.ino());
        let is_in_place = found.as_ref().is_some_and(is_open);
        let is_full = found.is_some_and(|found| found.len() + line.len() as u64 > self.max_bytes);
        if is_full {
            let old = |number: u32| self.path.with_added_extension(number.to_string());
            // A failed rotation leaves a gap. The files after it have moved already.
            let gap = (1..OLD_FILES).find(|number| !old(*number).exists());
            for number in (1..gap.unwrap_or(OLD_FILES)).rev() {
                fs::rename(old(number), old(number + 1))?;
            }
            fs::rename(&self.path, old(1))?;
        }
        if is_full || !is_in_place {
            *self = Rotating::open(&self.path, self.max_bytes)?;
        }
        self.file.write_all(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_cannot_be_written_passes_its_count_of_lost_lines_on() {
        let (sender, jobs) = mpsc::sync_channel(1);
        let lost = AtomicU64::new(0);
        sender.send(Job::Line("{}\n".to_owned(), 4)).unwrap();
        drop(sender);
        Rotating::open(Path::new("/dev/full"), u64::MAX)
            .unwrap()
            .run(&jobs, &lost);
        assert_eq!(lost.into_inner(), 5);
    }

    #[test]
    fn rotation_keeps_the_newest_lines_in_order() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("audit.jsonl");
        let mut file = Rotating::open(&path, 6).unwrap();
        (10..50).for_each(|number| file.append(format!("{number}\n").as_bytes()).unwrap());
        let old = (1..=OLD_FILES)
            .rev()
            .map(|number| path.with_added_extension(number.to_string()));
        let kept: String = old
            .chain([path.clone()])
            .map(|path| fs::read_to_string(path).unwrap())
            .collect();
        assert_eq!(
            kept,
            (30..50)
                .map(|number| format!("{number}\n"))
                .collect::<String>()
        );
        assert_eq!(fs::read_dir(&temp).unwrap().count(), 10);
    }

    #[test]
    fn the_next_line_goes_to_the_file_that_logrotate_has_created() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("audit.jsonl");
        let mut file = Rotating::open(&path, u64::MAX).unwrap();
        file.append(b"1").unwrap();
        fs::rename(&path, path.with_added_extension("1")).unwrap();
        fs::write(&path, "").unwrap();
        file.append(b"2").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "2");
    }

    #[test]
    fn a_rotation_that_failed_at_its_last_rename_drops_no_further_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("audit.jsonl");
        let old = |number: u32| path.with_added_extension(number.to_string());
        fs::write(&path, "1").unwrap();
        for number in 2..=OLD_FILES {
            fs::write(old(number), number.to_string()).unwrap();
        }
        Rotating::open(&path, 1).unwrap().append(b"0").unwrap();
        for number in 1..=OLD_FILES {
            assert_eq!(fs::read_to_string(old(number)).unwrap(), number.to_string());
        }
    }

    #[test]
    fn every_refusal_of_a_flood_is_written_or_counted_and_text_stays_text() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("audit.jsonl");
        let audit = Audit::open(
            &SecurityConfig {
                audit: Some(path.clone()),
                ..Default::default()
            },
            true,
        )
        .unwrap();
        let from = ([127, 0, 0, 1], 1).into();
        let who = "a\"}\n{";
        let event = |outcome| Event {
            who,
            by: "password",
            from,
            call: "",
            what: "",
            outcome,
            reason: "",
        };
        (0..5000).for_each(|_| audit.record(event("refused")));
        (0..5000).for_each(|_| {
            audit.record(Event {
                call: "Auth.SignIn",
                ..event("failed")
            })
        });
        audit.record(event("ok"));
        let count = || {
            audit.flush();
            let text = fs::read_to_string(&path).unwrap();
            text.ends_with("}\n").then(|| {
                text.lines()
                    .map(|line| serde_json::from_str(line).unwrap())
                    .collect()
            })
        };
        let is_complete = |lines: &Vec<serde_json::Value>| lines.last().unwrap()["outcome"] == "ok";
        let lines = std::iter::repeat_with(count)
            .flatten()
            .find(is_complete)
            .unwrap();
        let lost: u64 = lines
            .iter()
            .filter_map(|line| line["lost_before"].as_u64())
            .sum();
        assert!(lost > 5000 && lines.iter().all(|line| line["who"] == who));
        assert_eq!(lost + lines.len() as u64, 10_001);
    }
}
