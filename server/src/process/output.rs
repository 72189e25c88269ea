//! What a long-running command writes to stdout and stderr.
//!
//! A closed terminal, a pipe that nobody reads and a full disk must not stop a node. So no task of a node writes to them
//! itself: it queues lines, and one thread for each of the two writes them. Lines are lost where the queue is full or a
//! write fails. How many, and why, is the next line that gets through.
//!
//! Commands that end by themselves do not call [`start`]: they write directly, and say so when that fails.

use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::process::getpgrp;
use rustix::termios::{LocalModes, tcgetattr, tcgetpgrp};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

use crate::failure::Failure;

/// What waits to be written, at most, in bytes.
const QUEUE_BYTES: usize = 1 << 20;
/// What one write takes at most, if lines are not longer: a pipe takes so much as a whole, so that lines of two writers
/// do not mix.
const PIECE_BYTES: usize = 4096;
/// How often it is tried to tell of lost lines.
const TELL_AGAIN: Duration = Duration::from_secs(1);
/// The pause before a write that would block is tried again, where another program made the pipe or terminal non-blocking.
const WOULD_BLOCK: Duration = Duration::from_millis(20);
/// At the end of the process: a reader that takes nothing for so long does not read.
const STUCK: Duration = Duration::from_millis(300);
/// How long the last lines may take in all.
const FINISH: Duration = Duration::from_secs(5);

static STDOUT: OnceLock<Lines> = OnceLock::new();
static STDERR: OnceLock<Lines> = OnceLock::new();

/// Makes the text that tells of so many lost lines, and why they are lost; without the end of the line.
pub type Notice = fn(u64, &str) -> String;

/// From here on nothing that is written to stdout or stderr through this module waits or fails, and panics are written so,
/// too. `notice` is for stdout; stderr has lines of a log.
///
/// # Errors
/// When no thread can be started.
pub fn start(notice: Notice) -> Result<(), Failure> {
    let cannot = |error| Failure::new("cannot start threads", error, "check the limits of this user (`ulimit -a`)");
    let stdout = Lines::start("stdout", Unlocked(io::stdout()), notice).map_err(cannot)?;
    let stderr = Lines::start("stderr", Unlocked(io::stderr()), log_notice).map_err(cannot)?;
    // A second start changes nothing.
    let _ = (STDOUT.set(stdout), STDERR.set(stderr));
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let trace = std::backtrace::Backtrace::capture();
        let mut text = format!("thread '{}' {panic}", thread.name().unwrap_or("without a name"));
        if trace.status() == std::backtrace::BacktraceStatus::Captured {
            text = format!("{text}\n{trace}");
        }
        complain(&text);
        // This may be the last that the process does.
        finish();
    }));
    Ok(())
}

/// Writes a line to stdout. A reader that has gone is no failure.
pub fn say(line: &str) {
    match STDOUT.get() {
        Some(lines) => lines.push(format!("{line}\n").as_bytes()),
        None => drop(writeln!(io::stdout(), "{line}")),
    }
}

/// Writes a line to stderr. A reader that has gone is no failure.
pub fn complain(line: &str) {
    match STDERR.get() {
        Some(lines) => lines.push(format!("{line}\n").as_bytes()),
        None => drop(writeln!(io::stderr(), "{line}")),
    }
}

/// Waits until all is written, but not for a reader that does not read.
pub fn finish() {
    for lines in [&STDOUT, &STDERR].into_iter().filter_map(OnceLock::get) {
        lines.finish(STUCK, FINISH);
    }
}

/// Where `tracing` writes: one call for each event.
pub struct Log;

impl Write for Log {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        match STDERR.get() {
            Some(lines) => lines.push(event),
            None => drop(io::stderr().write_all(event)),
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn log_notice(lost: u64, why: &str) -> String {
    let mut now = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut now));
    format!("{now}  WARN {}: {lost} lines of this log are lost here: {why}", module_path!())
}

/// A standard stream, without the lock of the standard library: a write that does not return would keep it.
struct Unlocked<T>(T);

impl<T: AsFd> Write for Unlocked<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if would_stop(&self.0) {
            return Err(io::Error::other("the terminal takes no output of a job in the background (`stty tostop`)"));
        }
        Ok(rustix::io::write(&self.0, bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a write to this terminal, if it is one, would stop the process (SIGTTOU).
fn would_stop(stream: &impl AsFd) -> bool {
    tcgetattr(stream).is_ok_and(|terminal| terminal.local_modes.contains(LocalModes::TOSTOP))
        && tcgetpgrp(stream).is_ok_and(|foreground| foreground != getpgrp())
}

/// Lines on their way to one place.
struct Lines {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    /// There is something to write.
    filled: Condvar,
    /// Something was written, or lost.
    moved: Condvar,
}

#[derive(Default)]
struct Queue {
    text: Vec<u8>,
    /// Lines that came after `text` and found no room.
    refused: u64,
    /// The thread has taken text that is not written yet.
    writing: bool,
    /// How often something was written, or lost.
    moves: u64,
}

impl Lines {
    fn start(name: &str, to: impl Write + Send + 'static, notice: Notice) -> io::Result<Lines> {
        let lines = Lines { shared: Arc::default() };
        let shared = Arc::clone(&lines.shared);
        std::thread::Builder::new().name(name.to_owned()).spawn(move || shared.write_on(to, notice))?;
        Ok(lines)
    }

    /// Queues whole lines. Never waits for the reader.
    fn push(&self, text: &[u8]) {
        let mut queue = self.shared.queue.lock();
        // Once a line is lost, all are until the thread has come so far: what is there stays in order.
        if queue.refused > 0 || queue.text.len() + text.len() > QUEUE_BYTES {
            queue.refused += count(text);
        } else {
            queue.text.extend_from_slice(text);
        }
        self.shared.filled.notify_one();
    }

    /// Waits until everything is written, for `limit` at most, and only while something moves every `stuck`.
    fn finish(&self, stuck: Duration, limit: Duration) {
        let until = Instant::now() + limit;
        let mut queue = self.shared.queue.lock();
        while (queue.writing || !queue.text.is_empty() || queue.refused > 0) && Instant::now() < until {
            let moves = queue.moves;
            if self.shared.moved.wait_for(&mut queue, stuck).timed_out() && queue.moves == moves {
                return;
            }
        }
    }
}

/// Lines that were lost and not told of.
#[derive(Default)]
struct Lost {
    lines: u64,
    why: String,
    /// The last write ended within a line.
    torn: bool,
}

impl Shared {
    /// The thread.
    fn write_on(&self, mut to: impl Write, notice: Notice) {
        let mut lost = Lost::default();
        loop {
            let (text, refused) = self.take(lost.lines > 0);
            if lost.lines > 0 {
                let end = if lost.torn { "\n" } else { "" };
                let told = self.write(&mut to, format!("{end}{}\n", notice(lost.lines, &lost.why)).as_bytes());
                match told {
                    Ok(()) => lost = Lost::default(),
                    Err((written, _)) => lost.torn |= written > 0,
                }
            }
            if lost.lines > 0 {
                lost.lines += count(&text);
            } else if let Err((written, error)) = self.write(&mut to, &text) {
                let torn = written > 0 && text[written - 1] != b'\n';
                lost = Lost { lines: count(&text[written..]), why: error.to_string(), torn };
            }
            if refused > 0 {
                lost.lines += refused;
                if lost.why.is_empty() {
                    "the reader of it was too slow".clone_into(&mut lost.why);
                }
            }
            let mut queue = self.queue.lock();
            queue.writing = false;
            queue.moves += 1;
            self.moved.notify_all();
        }
    }

    /// What waits, and how many lines were refused after it. With `debt` it may be nothing, after a while.
    fn take(&self, debt: bool) -> (Vec<u8>, u64) {
        let mut queue = self.queue.lock();
        while queue.text.is_empty() && queue.refused == 0 {
            if !debt {
                self.filled.wait(&mut queue);
            } else if self.filled.wait_for(&mut queue, TELL_AGAIN).timed_out() {
                break;
            }
        }
        queue.writing = true;
        (std::mem::take(&mut queue.text), std::mem::take(&mut queue.refused))
    }

    /// Writes all of `text`; else how much of it was written, and why no more.
    fn write(&self, to: &mut impl Write, text: &[u8]) -> Result<(), (usize, io::Error)> {
        let mut written = 0;
        while written < text.len() {
            match to.write(piece(&text[written..])) {
                Ok(0) => return Err((written, ErrorKind::WriteZero.into())),
                Ok(more) => written += more,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(WOULD_BLOCK);
                    continue;
                }
                Err(error) => return Err((written, error)),
            }
            self.queue.lock().moves += 1;
            self.moved.notify_all();
        }
        Ok(())
    }
}

/// Whole lines that one write takes, or a part of one that is longer.
fn piece(text: &[u8]) -> &[u8] {
    let most = &text[..text.len().min(PIECE_BYTES)];
    let end = most.iter().rposition(|byte| *byte == b'\n').map_or(most.len(), |at| at + 1);
    &most[..end]
}

fn count(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    /// A place that says what each write does, and what it got.
    #[derive(Clone, Default)]
    struct Place(Arc<(Mutex<State>, Condvar)>);

    #[derive(Default)]
    struct State {
        got: Vec<u8>,
        blocked: bool,
        room: Option<usize>,
    }

    impl Place {
        fn set(&self, change: impl FnOnce(&mut State)) {
            change(&mut self.0.0.lock());
            self.0.1.notify_all();
        }

        /// Waits until `wanted` stands in what it got.
        fn has(&self, wanted: &str) -> String {
            let mut state = self.0.0.lock();
            loop {
                let got = String::from_utf8_lossy(&state.got).into_owned();
                if got.contains(wanted) {
                    return got;
                }
                assert!(!self.0.1.wait_for(&mut state, LONG).timed_out(), "no {wanted:?} in {got:?}");
            }
        }
    }

    impl Write for Place {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let mut state = self.0.0.lock();
            while state.blocked {
                self.0.1.wait(&mut state);
            }
            let most = state.room.unwrap_or(usize::MAX).min(bytes.len());
            if most == 0 {
                return Err(ErrorKind::StorageFull.into());
            }
            state.room = state.room.map(|room| room - most);
            state.got.extend_from_slice(&bytes[..most]);
            self.0.1.notify_all();
            Ok(most)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn notice(lost: u64, _: &str) -> String {
        format!("{lost} lost")
    }

    #[test]
    fn a_reader_that_does_not_read_holds_up_nobody_and_hears_what_it_missed() {
        let place = Place::default();
        place.set(|state| state.blocked = true);
        let lines = Lines::start("test", place.clone(), notice).unwrap();
        let line = [b"x".repeat(999), b"\n".to_vec()].concat();
        let sent = 3 * QUEUE_BYTES as u64 / 1000;
        // If the thread took its first text from a full queue, there would be two gaps.
        lines.push(&line);
        while !lines.shared.queue.lock().writing {
            std::thread::yield_now();
        }
        for _ in 1..sent {
            lines.push(&line);
        }
        lines.finish(Duration::from_millis(1), LONG);
        place.set(|state| state.blocked = false);
        let got = place.has(" lost\n");
        let lost: u64 = got.lines().last().unwrap().split(' ').next().unwrap().parse().unwrap();
        assert_eq!(got.lines().count() as u64 - 1 + lost, sent);
        lines.push(b"after\n");
        assert!(place.has("after\n").ends_with("lost\nafter\n"));
    }

    #[test]
    fn a_full_disk_loses_lines_and_the_next_ones_begin_on_a_line_of_their_own() {
        let place = Place::default();
        place.set(|state| state.room = Some(8));
        let lines = Lines::start("test", place.clone(), notice).unwrap();
        lines.push(b"first\nsecond\n");
        lines.finish(LONG, LONG);
        lines.push(b"third\n");
        lines.finish(LONG, LONG);
        place.set(|state| state.room = None);
        assert_eq!(place.has("lost\n"), "first\nse\n2 lost\n", "it is said without a further line");
    }
}
