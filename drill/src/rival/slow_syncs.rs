//! Delays the syncs of etcd, which has no switch for that, with `strace`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use crate::scenario::SLOW_SYNC_MS;

/// Delays each sync of one process, until it is dropped.
pub(super) struct SlowSyncs {
    strace: Child,
}

impl SlowSyncs {
    /// Returns once `strace` has attached to `process`.
    ///
    /// # Errors
    /// With the reason, if `strace` is missing or may not attach.
    pub(super) fn of(process: u32) -> Result<SlowSyncs, String> {
        let delay_micros = SLOW_SYNC_MS * 1000;
        let started = Command::new("strace")
            .args(["-f", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e"])
            .arg(format!("inject=fsync,fdatasync:delay_exit={delay_micros}"))
            .args(["-p", &process.to_string()])
            .env("LC_ALL", "C")
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .spawn();
        let strace = started.map_err(|error| format!("cannot run strace ({error}): install it"))?;
        let mut slow_syncs = SlowSyncs { strace };

        let messages = slow_syncs.strace.stderr.as_mut().expect("it is piped");
        let mut first_line = String::new();
        let read = BufReader::new(messages).read_line(&mut first_line);
        read.map_err(|error| format!("cannot read the output of strace: {error}"))?;
        if !first_line.contains(" attached") {
            let why = first_line.trim();
            return Err(format!(
                "strace cannot attach ({why}): run the drill as root"
            ));
        }
        Ok(slow_syncs)
    }

    /// Ends the delays. Returns whether they were in force until now.
    pub(super) fn has_lasted(mut self) -> bool {
        matches!(self.strace.try_wait(), Ok(None))
    }
}

impl Drop for SlowSyncs {
    /// The kernel lets a traced process continue when its tracer ends.
    fn drop(&mut self) {
        let _ = self.strace.kill();
        let _ = self.strace.wait();
    }
}
