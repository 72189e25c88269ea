//! A text that may still be written while it is read: one of a pipe or a terminal.

use std::io::{self, Read};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

/// After so long without a byte, what is there is all for now.
const SILENCE: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 64 << 10;

/// What is read.
pub(in crate::cli::data) enum Text {
    /// All of it is there.
    Whole(Box<dyn Read + Send>),
    Live(Live),
}

/// Read by a thread of its own, so that others can see whether something comes.
pub(in crate::cli::data) struct Live {
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: Vec<u8>,
    given: usize,
    error: Option<io::Error>,
}

impl Text {
    pub fn live(input: Box<dyn Read + Send>) -> Text {
        let (give, chunks) = sync_channel(4);
        thread::spawn(move || pump(input, &give));
        Text::Live(Live { chunks, chunk: Vec::new(), given: 0, error: None })
    }

    /// Whether nothing comes for now; then some time has passed. Never at the end.
    pub fn waits(&mut self) -> bool {
        match self {
            Text::Whole(_) => false,
            Text::Live(live) => live.waits(),
        }
    }
}

/// Passes on what comes, up to the end or an error.
fn pump(mut input: Box<dyn Read + Send>, give: &SyncSender<io::Result<Vec<u8>>>) {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = input.read(&mut chunk);
        if read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
            continue;
        }
        let is_last = !matches!(read, Ok(1..));
        let chunk = read.map(|count| {
            chunk.truncate(count);
            chunk
        });
        if give.send(chunk).is_err() || is_last {
            return;
        }
    }
}

impl Live {
    fn waits(&mut self) -> bool {
        if self.given < self.chunk.len() || self.error.is_some() {
            return false;
        }
        match self.chunks.recv_timeout(SILENCE) {
            Ok(Ok(chunk)) => (self.chunk, self.given) = (chunk, 0),
            Ok(Err(error)) => self.error = Some(error),
            Err(RecvTimeoutError::Timeout) => return true,
            Err(RecvTimeoutError::Disconnected) => {}
        }
        false
    }
}

impl Read for Live {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        if self.given == self.chunk.len() {
            // A chunk without bytes is the end; after it there are none.
            (self.chunk, self.given) = (self.chunks.recv().unwrap_or_else(|_| Ok(Vec::new()))?, 0);
        }
        let count = into.len().min(self.chunk.len() - self.given);
        into[..count].copy_from_slice(&self.chunk[self.given..self.given + count]);
        self.given += count;
        Ok(count)
    }
}

impl Read for Text {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Text::Whole(text) => text.read(into),
            Text::Live(live) => live.read(into),
        }
    }
}
