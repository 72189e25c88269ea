//! Reads a pipe or terminal on a separate thread, so that the loader can detect idle input and send
//! a partial batch.

use std::io::{self, Cursor, Read};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

/// The input counts as idle after this long without data.
const IDLE_AFTER: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 64 << 10;

/// The decoded input.
pub enum Text {
    /// A file, which is never idle.
    Whole(Box<dyn Read + Send>),
    /// The chunks from the reading thread, and the current one. An empty chunk marks the end.
    Pipe {
        chunks: Receiver<io::Result<Vec<u8>>>,
        chunk: io::Result<Cursor<Vec<u8>>>,
    },
}

impl Text {
    pub fn pipe(input: Box<dyn Read + Send>) -> Text {
        let (sender, chunks) = sync_channel(4);
        thread::spawn(move || pump(input, &sender));
        Text::Pipe {
            chunks,
            chunk: Ok(Cursor::default()),
        }
    }

    /// Waits briefly for data, and returns `true` if nothing arrives. An input that has ended is
    /// not idle.
    pub fn is_idle(&mut self) -> bool {
        let Text::Pipe { chunks, chunk } = self else {
            return false;
        };
        if is_consumed(chunk) {
            match chunks.recv_timeout(IDLE_AFTER) {
                Ok(next) => *chunk = next.map(Cursor::new),
                Err(error) => return error == RecvTimeoutError::Timeout,
            }
        }
        false
    }
}

/// Forwards chunks until the input ends or fails.
fn pump(mut input: Box<dyn Read + Send>, sender: &SyncSender<io::Result<Vec<u8>>>) {
    loop {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = input.read(&mut chunk);
        if let Err(error) = &read
            && error.kind() == io::ErrorKind::Interrupted
        {
            continue;
        }
        let is_last = !matches!(read, Ok(1..));
        let chunk = read.map(|count| {
            chunk.truncate(count);
            chunk
        });
        if sender.send(chunk).is_err() || is_last {
            return;
        }
    }
}

fn is_consumed(chunk: &io::Result<Cursor<Vec<u8>>>) -> bool {
    chunk
        .as_ref()
        .is_ok_and(|chunk| chunk.position() == chunk.get_ref().len() as u64)
}

impl Read for Text {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Text::Whole(text) => text.read(into),
            Text::Pipe { chunks, chunk } => {
                if is_consumed(chunk) {
                    *chunk = chunks.recv().unwrap_or(Ok(Vec::new())).map(Cursor::new);
                }
                match chunk {
                    Ok(chunk) => chunk.read(into),
                    Err(_) => std::mem::replace(chunk, Ok(Cursor::default())).map(|_| 0),
                }
            }
        }
    }
}
