//! Applies the fault to one direction of a connection.
//!
//! A reader moves pieces from one socket into a bounded queue. A writer sends each piece to the
//! other socket when the fault allows it. The end of the stream and errors are queued too, so they
//! neither overtake bytes nor bypass a hold.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::fault::{Fault, Flow};

/// The maximum size of one read.
const PIECE_BYTES: usize = 16 << 10;
/// The capacity of the queue: at most 2 MiB.
const PIECES: usize = 128;
/// A throttled direction writes the budget for this much time at once.
const THROTTLE_STEP: Duration = Duration::from_millis(20);

/// The result of one read.
#[derive(Debug)]
pub(super) enum Piece {
    /// The bytes, their arrival time, and their jitter factor from -1 to 1.
    Bytes(Vec<u8>, Instant, f64),
    /// The end of the stream.
    End,
    /// The connection broke.
    Broken,
}

pub(super) fn queue() -> (mpsc::Sender<Piece>, mpsc::Receiver<Piece>) {
    mpsc::channel(PIECES)
}

/// The fault state of one direction, shared by all connections of a proxy.
#[derive(Clone, Debug)]
pub(super) struct Direction {
    /// Selects this direction's part of a fault.
    select: fn(&Fault) -> Flow,
    fault: watch::Receiver<Fault>,
    /// The time until which the throttled bandwidth is reserved.
    reserved_until: Arc<Mutex<Instant>>,
}

impl Direction {
    pub(super) fn new(fault: watch::Receiver<Fault>, select: fn(&Fault) -> Flow) -> Direction {
        Direction {
            select,
            fault,
            reserved_until: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Returns the current flow and marks it as seen for `changed`.
    fn flow(&mut self) -> Flow {
        (self.select)(&self.fault.borrow_and_update())
    }

    /// Waits for the next fault. If the proxy is gone, this task is about to be aborted and must
    /// not continue.
    async fn changed(&mut self) {
        if self.fault.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Waits until the direction is not held.
    pub(super) async fn not_held(&mut self) {
        while self.flow() == Flow::Hold {
            self.changed().await;
        }
    }

    /// Waits until the fault allows a write. Returns how many of the bytes may be written.
    async fn turn(&mut self, bytes: usize, arrived: Instant, jitter_part: f64) -> usize {
        loop {
            let (due, bytes) = match self.flow() {
                Flow::Pass => return bytes,
                Flow::Hold => {
                    self.changed().await;
                    continue;
                }
                Flow::Delay { delay, jitter } => {
                    (arrived + delayed(delay, jitter, jitter_part), bytes)
                }
                Flow::Throttle { bytes_per_second } => {
                    self.reserve_bandwidth(bytes, bytes_per_second.get())
                }
            };
            tokio::select! {
                () = sleep_until(due) => return bytes,
                () = self.changed() => {}
            }
        }
    }

    /// Reserves bandwidth for one step, and for at least one byte. Returns the due time and the
    /// number of bytes.
    fn reserve_bandwidth(&self, bytes: usize, bytes_per_second: u64) -> (Instant, usize) {
        let step = (THROTTLE_STEP.as_secs_f64() * bytes_per_second as f64) as usize;
        let bytes = bytes.min(step.max(1));
        let mut reserved_until = self.reserved_until.lock();
        let through = (*reserved_until).max(Instant::now())
            + Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        *reserved_until = through;
        (through, bytes)
    }
}

fn delayed(delay: Duration, jitter: Duration, part: f64) -> Duration {
    let shift = jitter.mul_f64(part.abs());
    if part < 0.0 {
        delay.saturating_sub(shift)
    } else {
        delay + shift
    }
}

/// Reads a socket into the queue until the stream ends. `number` seeds the jitter, which makes it
/// repeatable.
pub(super) async fn read_all(mut from: ReadHalf<'_>, queue: mpsc::Sender<Piece>, number: u64) {
    let mut random = StdRng::seed_from_u64(number);
    let mut buffer = vec![0; PIECE_BYTES];
    loop {
        let piece = match from.read(&mut buffer).await {
            Ok(0) => Piece::End,
            Ok(read) => {
                let part = random.random_range(-1.0..=1.0);
                Piece::Bytes(buffer[..read].to_vec(), Instant::now(), part)
            }
            Err(_) => Piece::Broken,
        };
        let is_last = matches!(piece, Piece::End | Piece::Broken);
        // The queue closes when the connection is being reset.
        let is_closed = queue.send(piece).await.is_err();
        if is_closed || is_last {
            return;
        }
    }
}

/// Writes the queued pieces to a socket until the stream ends.
///
/// # Errors
/// If either socket fails. The error is delayed while the direction that would carry the reset is
/// held.
pub(super) async fn write_all(
    mut queue: mpsc::Receiver<Piece>,
    mut to: WriteHalf<'_>,
    mut direction: Direction,
    mut reverse: Direction,
    count: &AtomicU64,
) -> io::Result<()> {
    while let Some(piece) = queue.recv().await {
        let written = match piece {
            Piece::Bytes(bytes, arrived, jitter_part) => {
                write(&bytes, arrived, jitter_part, &mut to, &mut direction, count).await
            }
            Piece::End => {
                direction.not_held().await;
                return to.shutdown().await;
            }
            Piece::Broken => {
                direction.not_held().await;
                return Err(io::ErrorKind::ConnectionReset.into());
            }
        };
        if written.is_err() {
            // The receiver's reset travels in the reverse direction.
            reverse.not_held().await;
            return written;
        }
    }
    Ok(())
}

async fn write(
    mut bytes: &[u8],
    arrived: Instant,
    jitter_part: f64,
    to: &mut WriteHalf<'_>,
    direction: &mut Direction,
    count: &AtomicU64,
) -> io::Result<()> {
    while !bytes.is_empty() {
        let turn = direction.turn(bytes.len(), arrived, jitter_part).await;
        let mut now = &bytes[..turn];
        while !now.is_empty() {
            let written = tokio::select! {
                // A blocked write must not complete after a hold has begun.
                biased;
                () = direction.changed() => break,
                written = to.write(now) => written?,
            };
            count.fetch_add(written as u64, Ordering::Relaxed);
            now = &now[written..];
            bytes = &bytes[written..];
        }
    }
    Ok(())
}
